"""Builds the body of `POST /v1/leases` from the arguments of `run` and `quote`."""

import os
import re
from collections.abc import Callable, Mapping, Sequence
from typing import Any, TypedDict

from . import _units
from ._units import Amount, Duration

Command = str | Sequence[str | os.PathLike[str]]


class Options(TypedDict, total=False):
    """Keyword arguments of `run` and `quote`, named after the flags of `holdfast run`. `None` means the default."""

    name: str | None
    tenant: str | None
    image: str | None
    entrypoint: str | None
    args: bool | None
    env: Mapping[str, str] | None
    secrets: Sequence[str] | None
    inputs: Sequence[str] | None
    outputs: Sequence[str] | None
    checkpoints: bool | None
    checkpoint_dir: str | None
    keep_checkpoints: Duration | None
    resume_from: str | None
    retries: int | None
    stall: Duration | None
    grace: Duration | None
    spot: bool | None
    max_price: Amount | None
    cap: Amount | None
    reservation: str | None
    priority: int | None
    nodes: int | None
    zones: Sequence[str] | None
    labels: Sequence[str] | None
    rdma: bool | None
    cpu: Amount | None
    memory: str | None
    gpu_memory: str | None


def strings(value: str | Sequence[str]) -> list[str]:
    """A lone string is one item, not a sequence of letters."""
    return [os.fspath(item) for item in ([value] if isinstance(value, str) else value)]


def _input(text: str) -> dict[str, str]:
    # The last colon, because a key may contain some.
    url, _, path = text.rpartition(":")
    if "://" not in url:
        url, path = text, ""
    return {"url": url, "path": path.removeprefix("/workspace/") or url.rstrip("/").rpartition("/")[2]}


def _output(text: str) -> dict[str, str]:
    path, separator, rest = text.removeprefix("/workspace/").partition(":s3://")
    if "://" in path:
        raise ValueError(f"invalid output {text!r}; expected PATH or PATH:s3://BUCKET/KEY")
    return {"path": path, "url": f"s3://{rest}"} if separator else {"path": path}


def _secret(name: str) -> str:
    if not re.fullmatch(r"[A-Za-z_]\w*", name, re.ASCII):
        raise ValueError("secrets takes names; store their values with `holdfast secret set NAME`")
    return name


def _same(value: object) -> object:
    return value


# Each option's member of the order, and its conversion. The cluster validates the values.
MEMBERS: dict[str, tuple[str, Callable[[Any], object]]] = {
    "name": ("label", _same),
    "tenant": ("tenant", _same),
    "image": ("job.image", lambda name: {"name": name}),
    "entrypoint": ("entrypoint", _same),
    "args": ("image_args", _same),
    "env": ("environment", dict),
    "secrets": ("job.secrets", lambda names: list(map(_secret, strings(names)))),
    "inputs": ("job.inputs", lambda texts: list(map(_input, strings(texts)))),
    "outputs": ("job.outputs", lambda texts: list(map(_output, strings(texts)))),
    "checkpoints": ("checkpoints", _same),
    "checkpoint_dir": ("checkpoint_dir", _same),
    "keep_checkpoints": ("keep_checkpoints_ms", _units.duration_ms),
    "resume_from": ("resume_from", _same),
    "retries": ("retries", _same),
    "stall": ("stall_ms", _units.duration_ms),
    "grace": ("grace_ms", _units.duration_ms),
    "spot": ("plan", lambda spot: "spot" if spot else "on-demand"),
    "max_price": ("spot_ceiling_micros", lambda amount: _units.scaled(amount, 1_000_000, "max_price")),
    "cap": ("cap_micros", lambda amount: _units.scaled(amount, 1_000_000, "cap")),
    "reservation": ("reservation", _same),
    "priority": ("priority", _same),
    "nodes": ("nodes", _same),
    "zones": ("zones", strings),
    "labels": ("labels", strings),
    "rdma": ("rdma", _same),
    "cpu": ("cpu_milli_per_device", lambda cores: _units.scaled(cores, 1_000, "cpu")),
    "memory": ("memory_mib_per_device", lambda size: _units.mebibytes(size, 1024)),
    # A GPU that is sold as 80GB reports less than 80 GiB.
    "gpu_memory": ("device_memory_mib_min", lambda size: _units.mebibytes(size, 1000)),
}


def build(gpus: str, duration: Duration, command: Command, options: Options) -> dict[str, Any]:
    order = _units.gpus(gpus)
    order |= {"duration_ms": _units.duration_ms(duration), "job": {"split_output": True}}
    if not command and not options.get("image"):
        raise ValueError("a command is required")
    words = ["sh", "-c", command] if command and isinstance(command, str) else command
    order["command"] = [os.fspath(word) for word in words]
    for option, value in options.items():
        if option not in MEMBERS:
            raise TypeError(f"unknown option {option!r}; expected one of {', '.join(MEMBERS)}")
        if value is not None:
            member, convert = MEMBERS[option]
            (order["job"] if member.startswith("job.") else order)[member.removeprefix("job.")] = convert(value)
    has_program = order["command"] and not order["command"][0].startswith("-")
    if options.get("image") and (not has_program or order.keys() & {"entrypoint", "image_args"}):
        # The working directory is the image's.
        named = [text for text in strings(options.get("outputs") or []) if text.startswith("/workspace/")]
        order |= {"workspace_outputs": [_output(text)["path"] for text in named]} if named else {}
    if "spot_ceiling_micros" in order and not options.get("spot"):
        raise ValueError("max_price applies only to spot leases; add spot=True")
    # One node needs no even split, so it also suits an elastic lease.
    if order.get("nodes") == 1:
        order["single_node"] = bool(order.pop("nodes"))
    return order
