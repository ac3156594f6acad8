"""Builds a lease request from the arguments of `run`, `quote` or a workspace's start."""

import operator
import os
import re
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from itertools import groupby, islice, pairwise
from typing import Any, Literal, TypedDict

from . import _platform, _units
from ._lookup import LeaseRef
from ._units import Amount, Duration

Command = str | Sequence[str | os.PathLike[str]]

TASKS_MAX = 100_000
MATRIX_VALUES_MAX = 4_096


class StartOptions(TypedDict, total=False):
    """Keyword arguments that jobs and workspaces share. `None` means the default."""

    tenant: str | None
    entrypoint: str | None
    args: bool | None
    env: Mapping[str, str] | None
    secrets: Sequence[str] | None
    inputs: Sequence[str] | None
    outputs: Sequence[str] | None
    retries: int | None
    stall: Duration | None
    failover_after: Duration | None
    grace: Duration | None
    spot: bool | None
    max_price: Amount | None
    cap: Amount | None
    on_demand: bool | None
    reservation: str | None
    priority: int | None
    no_borrow: bool | None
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


class WorkspaceOptions(StartOptions, total=False):
    """Keyword arguments of a workspace's `create` and `start`."""

    on_node_loss: Literal["restart", "stop"] | None


class Options(StartOptions, total=False):
    """Keyword arguments of `run` and `quote`, named after the flags of `holdfast run`. `None` means the default."""

    name: str | None
    image: str | None
    checkpoints: bool | None
    checkpoint_dir: str | None
    keep_checkpoints: Duration | None
    resume_from: str | None
    nodes: int | None
    within: str | None
    from_workspace: str | None
    notify: bool | None
    array: str | Iterable[int] | None
    matrix: Mapping[str, Iterable[object]] | None
    running_max: int | None
    after: LeaseRef | Iterable[LeaseRef] | None
    after_any: LeaseRef | Iterable[LeaseRef] | None
    wait_for_quota: bool | None


def strings(value: str | Sequence[str]) -> list[str]:
    """A lone string is one item, not a sequence of letters."""
    return [_platform.remote_path(item) for item in ([value] if isinstance(value, str) else value)]


def items(value: Any) -> Iterable[Any]:
    """Like `strings`, for items of any type."""
    return value if isinstance(value, Iterable) and not isinstance(value, str) else [value]


def _bounded(values: Iterable[Any], count_max: int, what: str) -> list[Any]:
    if not 1 <= len(taken := list(islice(values, count_max + 1))) <= count_max:
        raise ValueError(f"{what} needs 1 to {count_max} values")
    return taken


def _indexes(array: str | Iterable[int]) -> str:
    """Formats indexes in Slurm's notation."""
    if isinstance(array, str):
        return array
    if not isinstance(array, Iterable):
        raise TypeError(f"invalid array {array!r}; expected indexes such as range(100), [1, 3, 7] or '0-99%8'")
    indexes = sorted(set(map(operator.index, _bounded(array, TASKS_MAX, "array"))))
    if indexes[0] < 0:
        raise ValueError(f"invalid array index {indexes[0]}; indexes start at 0")
    if len(steps := {later - index for index, later in pairwise(indexes)}) == 1:
        return f"{indexes[0]}-{indexes[-1]}:{steps.pop()}"
    # Within a run of consecutive indexes, the index minus its list position is constant.
    runs = ([index for _, index in run] for _, run in groupby(enumerate(indexes), lambda pair: pair[1] - pair[0]))
    return ",".join(f"{run[0]}-{run[-1]}" if run[1:] else str(run[0]) for run in runs)


def _matrix(matrix: Mapping[str, Iterable[object]]) -> list[dict[str, object]]:
    if not isinstance(matrix, Mapping) or not matrix:
        raise ValueError("invalid matrix; expected variables and their values, such as {'LR': [0.001, 0.003]}")
    return [
        {"name": name, "values": list(map(str, _bounded(items(values), MATRIX_VALUES_MAX, f"matrix variable {name}")))}
        for name, values in matrix.items()
    ]


def _lease_input(text: str) -> dict[str, str]:
    if not (match := re.fullmatch(r"([^:]+):(.*?)(?::([^:]*))?", text)):
        raise ValueError(f"invalid input {text!r}; expected s3://BUCKET/KEY:PATH or LEASE:PATH:DESTINATION")
    path = match[2].removeprefix("/workspace/") or "."
    destination = match[3] or path.rstrip("/").rpartition("/")[2]
    return {"lease": match[1], "path": path, "destination": destination.removeprefix("/workspace/")}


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


def _identity(value: object) -> object:
    return value


# Each option's field in the lease request, and its conversion. The cluster validates the values.
OPTION_FIELDS: dict[str, tuple[str, Callable[[Any], object]]] = {
    "name": ("label", _identity),
    "tenant": ("tenant", _identity),
    "image": ("job.image", lambda name: {"name": name}),
    "entrypoint": ("entrypoint", _identity),
    "args": ("image_args", _identity),
    "env": ("environment", dict),
    "secrets": ("job.secrets", lambda names: list(map(_secret, strings(names)))),
    "inputs": ("job.inputs", lambda texts: list(map(_input, strings(texts)))),
    "outputs": ("job.outputs", lambda texts: list(map(_output, strings(texts)))),
    "from_workspace": ("from_workspace", _identity),
    "notify": ("notify", _identity),
    "array": ("array", _indexes),
    "matrix": ("matrix", _matrix),
    "running_max": ("running_max", operator.index),
    "after": ("after", lambda leases: list(items(leases))),
    "after_any": ("after_any", lambda leases: list(items(leases))),
    "wait_for_quota": ("wait_for_quota", _identity),
    "volumes": ("job.volumes", lambda texts: list(map(_volume, strings(texts)))),
    "templates": ("templates", strings),
    "ports": ("ports", list),
    "public_ports": ("public_ports", list),
    "checkpoints": ("checkpoints", _identity),
    "checkpoint_dir": ("checkpoint_dir", _identity),
    "keep_checkpoints": ("keep_checkpoints_ms", _units.duration_ms),
    "resume_from": ("resume_from", _identity),
    "retries": ("retries", _identity),
    "stall": ("stall_ms", _units.duration_ms),
    "failover_after": ("failover_after_ms", lambda wait: 0 if wait in (0, "0") else _units.duration_ms(wait)),
    "on_node_loss": ("on_node_loss", _identity),
    "grace": ("grace_ms", _units.duration_ms),
    # Either chooses the plan if it is true. Otherwise `None` asks for the default, also after a workspace's last start.
    "spot": ("plan", lambda _: None),
    "on_demand": ("plan", lambda _: None),
    "max_price": ("spot_ceiling_micros", lambda amount: _units.scaled(amount, 1_000_000, "max_price")),
    "cap": ("cap_micros", lambda amount: _units.scaled(amount, 1_000_000, "cap")),
    "reservation": ("reservation", _identity),
    "priority": ("priority", _identity),
    "no_borrow": ("no_borrow", _identity),
    "nodes": ("nodes", _identity),
    "within": ("within", _identity),
    "zones": ("zones", strings),
    "labels": ("labels", strings),
    "rdma": ("rdma", _identity),
    "cpu": ("cpu_milli_per_device", lambda cores: _units.scaled(cores, 1_000, "cpu")),
    "memory": ("memory_mib_per_device", lambda size: _units.mebibytes(size, 1024)),
    # A GPU that is sold as 80GB reports less than 80 GiB.
    "gpu_memory": ("device_memory_mib_min", lambda size: _units.mebibytes(size, 1000)),
}


def _argv(command: Command) -> list[str]:
    words = ["sh", "-c", command] if command and isinstance(command, str) else command
    return list(map(_platform.remote_path, words))


def _apply(request: dict[str, Any], options: Mapping[str, object], known: Collection[str]) -> None:
    for option, value in options.items():
        if option not in known:
            raise TypeError(f"unknown option {option!r}; expected one of {', '.join(known)}")
        if value is not None:
            field, convert = OPTION_FIELDS[option]
            (request["job"] if field.startswith("job.") else request)[field.removeprefix("job.")] = convert(value)
    if options.get("spot") and options.get("on_demand"):
        raise ValueError("choose either spot or on_demand")
    request |= {"plan": "spot"} if options.get("spot") else {"plan": "on-demand"} if options.get("on_demand") else {}
    if "spot_ceiling_micros" in request and not options.get("spot"):
        raise ValueError("max_price applies only to spot leases; add spot=True")


def start(
    gpus: str | None, duration: Duration | None, command: Command, image: str | None, options: WorkspaceOptions
) -> dict[str, Any]:
    """Builds a workspace's start. It has only what was given, because the rest repeats the last start."""
    request: dict[str, Any] = {"job": {"image": {"name": image}} if image else {}}
    request |= {} if gpus is None else _units.gpus(gpus)
    request |= {} if duration is None else {"duration_ms": _units.duration_ms(duration)}
    request |= {"command": _argv(command)} if command else {}
    # The tenant is a query parameter.
    _apply(request, {**options, "tenant": None}, WorkspaceOptions.__annotations__)
    return request


def rerun(duration: Duration | None, *, fresh: bool = False, **options: object) -> dict[str, Any]:
    """Builds a rerun. It has only what was given, because the rest repeats the last run."""
    request = {} if duration is None else {"duration_ms": _units.duration_ms(duration)}
    _apply(request, options, OPTION_FIELDS)
    return request | ({"fresh": True} if fresh else {})


def resolve(request: dict[str, Any], lease_id: Callable[[LeaseRef], str]) -> None:
    """Replaces each lease that a request depends on with its ID."""
    for field in ("after", "after_any"):
        if leases := request.pop(field, None):
            request[field] = list(map(lease_id, leases))
    for source in request.get("lease_inputs", []):
        source["lease"] = lease_id(source["lease"])


def build(gpus: str, duration: Duration, command: Command, options: Options) -> dict[str, Any]:
    request = _units.gpus(gpus)
    request |= {"duration_ms": _units.duration_ms(duration), "job": {"split_output": True}}
    if not command and not options.get("image"):
        raise ValueError("a command is required")
    request["command"] = _argv(command)
    inputs = strings(options.get("inputs") or [])
    _apply(request, {**options, "inputs": [text for text in inputs if "://" in text] or None}, Options.__annotations__)
    # Only a workspace has an earlier plan to forget.
    if request.get("plan") is None:
        request.pop("plan", None)
    if lease_inputs := [_lease_input(text) for text in inputs if "://" not in text]:
        request["lease_inputs"] = lease_inputs
    if "running_max" in request:
        if not request.keys() & {"array", "matrix"} or "%" in request.get("array", ""):
            raise ValueError("running_max needs a matrix, or an array without a % limit")
        request["array"] = f"{request.get('array', '')}%{request.pop('running_max')}"
    has_program = request["command"] and not request["command"][0].startswith("-")
    if options.get("image") and (not has_program or request.keys() & {"entrypoint", "image_args"}):
        # The working directory is the image's.
        named = [text for text in strings(options.get("outputs") or []) if text.startswith("/workspace/")]
        request |= {"workspace_outputs": [_output(text)["path"] for text in named]} if named else {}
    # One node needs no even split, so it also suits an elastic lease.
    if request.get("nodes") == 1:
        request["single_node"] = bool(request.pop("nodes"))
    return request
