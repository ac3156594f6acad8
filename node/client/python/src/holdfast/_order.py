"""Builds a lease request from the arguments of `run`, `quote` or a workspace's start."""

import os
import re
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, TypedDict

from . import _units
from ._units import Amount, Duration

Command = str | Sequence[str | os.PathLike[str]]


class StartOptions(TypedDict, total=False):
    """Keyword arguments of a workspace's `create` and `start`. `None` means the default."""

    tenant: str | None
    entrypoint: str | None
    args: bool | None
    env: Mapping[str, str] | None
    secrets: Sequence[str] | None
    inputs: Sequence[str] | None
    outputs: Sequence[str] | None
    retries: int | None
    stall: Duration | None
    grace: Duration | None
    spot: bool | None
    max_price: Amount | None
    cap: Amount | None
    reservation: str | None
    priority: int | None
    zones: Sequence[str] | None
    labels: Sequence[str] | None
    rdma: bool | None
    cpu: Amount | None
    memory: str | None
    gpu_memory: str | None
    volumes: Sequence[str] | None
    templates: Sequence[str] | None
    ports: Sequence[int] | None
    public_ports: Sequence[int] | None


class Options(StartOptions, total=False):
    """Keyword arguments of `run` and `quote`, named after the flags of `holdfast run`. `None` means the default."""

    name: str | None
    image: str | None
    checkpoints: bool | None
    checkpoint_dir: str | None
    keep_checkpoints: Duration | None
    resume_from: str | None
    nodes: int | None
    from_workspace: str | None
    notify: bool | None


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


def _volume(text: str) -> dict[str, object]:
    match = re.fullmatch(r"([^:]+)(?::(/[^:]*))?(?::(ro|rw))?", text)
    if not match or not (target := match[2] or match[1]).startswith("/"):
        raise ValueError(f"invalid volume {text!r}; expected NAME:/PATH or /HOST/PATH:/PATH, with an optional :ro")
    return {"source": match[1], "target": target} | ({"writable": match[3] == "rw"} if match[3] else {})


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
    "from_workspace": ("from_workspace", _same),
    "notify": ("notify", _same),
    "volumes": ("job.volumes", lambda texts: list(map(_volume, strings(texts)))),
    "templates": ("templates", strings),
    "ports": ("ports", list),
    "public_ports": ("public_ports", list),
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


def _words(command: Command) -> list[str]:
    return [os.fspath(word) for word in (["sh", "-c", command] if command and isinstance(command, str) else command)]


def _apply(order: dict[str, Any], options: Mapping[str, object], known: Collection[str]) -> None:
    for option, value in options.items():
        if option not in known:
            raise TypeError(f"unknown option {option!r}; expected one of {', '.join(known)}")
        if value is not None:
            member, convert = MEMBERS[option]
            (order["job"] if member.startswith("job.") else order)[member.removeprefix("job.")] = convert(value)
    if "spot_ceiling_micros" in order and not options.get("spot"):
        raise ValueError("max_price applies only to spot leases; add spot=True")


def start(gpus: str | None, duration: Duration | None, command: Command, options: StartOptions) -> dict[str, Any]:
    """Builds a workspace's start. It has only what was given, because the rest repeats the last start."""
    order: dict[str, Any] = {"job": {}}
    order |= {} if gpus is None else _units.gpus(gpus)
    order |= {} if duration is None else {"duration_ms": _units.duration_ms(duration)}
    order |= {"command": _words(command)} if command else {}
    # The tenant is a query parameter.
    _apply(order, {**options, "tenant": None}, StartOptions.__annotations__)
    return order


def build(gpus: str, duration: Duration, command: Command, options: Options) -> dict[str, Any]:
    order = _units.gpus(gpus)
    order |= {"duration_ms": _units.duration_ms(duration), "job": {"split_output": True}}
    if not command and not options.get("image"):
        raise ValueError("a command is required")
    order["command"] = _words(command)
    _apply(order, options, MEMBERS)
    has_program = order["command"] and not order["command"][0].startswith("-")
    if options.get("image") and (not has_program or order.keys() & {"entrypoint", "image_args"}):
        # The working directory is the image's.
        named = [text for text in strings(options.get("outputs") or []) if text.startswith("/workspace/")]
        order |= {"workspace_outputs": [_output(text)["path"] for text in named]} if named else {}
    # One node needs no even split, so it also suits an elastic lease.
    if order.get("nodes") == 1:
        order["single_node"] = bool(order.pop("nodes"))
    return order
