"""Typed views of API responses. Amounts are exact; `raw` is the whole JSON object."""

from dataclasses import dataclass, field, fields
from datetime import datetime, timedelta, timezone
from decimal import Decimal
from typing import Any

Json = dict[str, Any]


def _amount(micros: int) -> Decimal:
    # Built from text, because arithmetic would round to the caller's decimal context.
    whole, fraction = divmod(abs(micros), 1_000_000)
    digits = f"{fraction:06}".rstrip("0").ljust(2, "0")
    return Decimal(f"{'-' if micros < 0 else ''}{whole}.{digits}")


def _time(ms: int) -> datetime:
    return datetime(1970, 1, 1, tzinfo=timezone.utc) + timedelta(milliseconds=ms)


@dataclass(frozen=True)
class Offer:
    """The price of one GPU model, for all requested GPUs and after the tenant's discount."""

    model: str
    per_hour: Decimal
    total: Decimal
    free: int
    """GPUs of this model that are available now."""


@dataclass(frozen=True)
class Quote:
    """What a lease would cost."""

    currency: str
    offers: list[Offer]
    maximum: Decimal
    """The most that the GPU time can cost. Storage, transfer and tax are extra."""
    tax: Decimal
    """The tax on `maximum`."""
    raw: Json = field(repr=False)

    @classmethod
    def from_json(cls, raw: Json) -> "Quote":
        offers = [
            Offer(offer["model"], _amount(offer["micros_per_hour"]), _amount(offer["total_micros"]), offer["free"])
            for offer in raw["offers"]
        ]
        return cls(raw["currency"], offers, _amount(raw["most_micros"]), _amount(raw.get("tax_micros", 0)), raw)


@dataclass(frozen=True)
class Array:
    """The progress of an array, over all its reruns. The five counts add up to `tasks`."""

    indexes: str
    """Such as `0-99%8`."""
    tasks: int
    waiting: int
    running: int
    succeeded: int
    failed: int
    cancelled: int

    @classmethod
    def from_json(cls, raw: Json) -> "Array":
        return cls(**{member.name: raw[member.name] for member in fields(cls)})


@dataclass(frozen=True)
class Task:
    """A task of an array at the time it was read."""

    array: str
    index: int
    status: str
    """`waiting`, `running`, `succeeded`, `failed` or `cancelled`."""
    variables: dict[str, str]
    """Its value of each matrix variable."""
    lease: str | None
    """The ID of its latest lease, once it has one."""
    end_reason: str | None
    exit_code: int | None
    cost: Decimal
    """The cost of its GPU time so far, including earlier runs."""
    raw: Json = field(repr=False)

    @classmethod
    def from_json(cls, array: str, raw: Json) -> "Task":
        copied = {name: raw[name] for name in ("index", "status", "variables", "lease", "end_reason", "exit_code")}
        return cls(array, **copied, cost=_amount(raw["cost_micros"]), raw=raw)


@dataclass(frozen=True)
class Bill:
    """What a lease, or all tasks of an array, have cost so far, before added tax and rounding."""

    currency: str
    cost: Decimal
    """GPU time."""
    other: Decimal
    """Storage and transfer, net of credits and refunds."""
    is_final: bool
    """Whether `cost` is final."""
    raw: Json = field(repr=False)

    @classmethod
    def from_json(cls, raw: Json) -> "Bill":
        micros = raw["total_micros"] + (raw.get("open") or {}).get("so_far_micros", 0)
        return cls(raw["currency"], _amount(micros), _amount(raw.get("other_micros", 0)), raw["is_final"], raw)


@dataclass(frozen=True)
class Lease:
    """A lease at the time it was read."""

    id: str
    name: str | None
    status: str
    """`pending`, `placed`, `starting`, `active`, `frozen`, `migrating`, `ending` or `ended`."""
    end_reason: str | None
    """`completed`, `failed`, `released`, `expired`, `preempted`, `capped` or `not-started`."""
    exit_code: int | None
    waits_because: str | None
    nodes: list[str]
    """The node of each rank."""
    cost: Decimal
    """The cost of its GPU time so far."""
    currency: str
    raw: Json = field(repr=False)
    array: Array | None = None
    """Set if it is an array. Its status and cost then stand for all tasks."""
    ended_because: str | None = None
    """Why it could not start, such as a failed dependency."""

    @classmethod
    def from_json(cls, raw: Json) -> "Lease":
        return cls(
            id=raw["id"],
            name=raw.get("label"),
            status=raw["status"],
            end_reason=raw.get("end_reason"),
            exit_code=raw.get("exit_code"),
            waits_because=raw.get("waits_because"),
            nodes=[member["label"] for member in raw["members"]],
            cost=_amount(raw["so_far_micros"]),
            currency=raw["currency"],
            raw=raw,
            array=Array.from_json(raw["array"]) if raw.get("array") else None,
            ended_because=raw.get("ended_because"),
        )


@dataclass(frozen=True)
class Snapshot:
    """The files of a workspace or a volume at one time."""

    id: int
    kind: str
    """`periodic`, `stop`, `copy` or `recovered`."""
    taken: datetime
    size: int
    """In bytes."""
    is_current: bool
    zones: list[str]
    """The zones of its reachable replicas."""

    @classmethod
    def from_json(cls, raw: Json) -> "Snapshot":
        return cls(raw["id"], raw["kind"], _time(raw["taken_ms"]), raw["bytes"], raw["current"], raw["zones"])


@dataclass(frozen=True)
class Volume:
    """A volume or a saved image at the time it was read."""

    name: str
    tenant: str
    state: str
    """`available`, `in-use`, `saving` or `unsaved`."""
    size: int
    """Bytes in its current snapshot."""
    billed_size: int
    """Bytes in all its snapshots."""
    saved: datetime
    """Its current snapshot has everything that was written before this time."""
    snapshot: Snapshot | None
    warnings: list[str]
    """What needs attention, such as a rollback after the loss of a node."""
    lease: Lease | None = field(repr=False)
    """The last lease that could write it: for a workspace, its last start."""
    raw: Json = field(repr=False)

    @classmethod
    def from_json(cls, raw: Json) -> "Volume":
        return cls(
            name=raw["name"],
            tenant=raw["tenant"],
            state=raw["state"],
            size=raw["bytes"],
            billed_size=raw["billed_bytes"],
            saved=_time(raw["saved_ms"]),
            snapshot=raw["snapshot"] and Snapshot.from_json(raw["snapshot"]),
            warnings=raw["warnings"],
            lease=raw["lease"] and Lease.from_json(raw["lease"]),
            raw=raw,
        )


@dataclass(frozen=True)
class Workspace(Volume):
    """A workspace at the time it was read.

    Its `state` is `queued`, `starting`, `running`, `frozen`, `stopping`, `saving`, `stopped` or `unsaved`.
    """

    image: str | None
    gpus: str | None
    """The GPUs that it has, or else those of its next start, such as `8xh100` or `none`."""
    stopped_because: str | None
    ssh: str | None
    """Its SSH command, which needs a stored public key."""
    links: dict[int, str | None]
    """The URL of each linked port; `None` if the cluster has no link domain."""

    @classmethod
    def from_json(cls, raw: Json) -> "Workspace":
        copied = {name: raw[name] for name in ("image", "gpus", "stopped_because", "ssh")}
        return cls(**vars(Volume.from_json(raw)), **copied, links={link["port"]: link["url"] for link in raw["links"]})


@dataclass(frozen=True)
class LogLine:
    """A line of output with its line end, or a `note` from the cluster with empty `text`."""

    text: str
    rank: int
    epoch: int
    """The placement that wrote it; a failover starts the next one."""
    note: str | None
    task: int | None = None
    """The index of the task that wrote it, in the logs of an array."""


@dataclass(frozen=True)
class Event:
    """A state change."""

    id: str
    """Its position in the log."""
    type: str
    """Such as `lease-ended`."""
    subject: str | None
    time: datetime
    data: Json
    raw: Json = field(repr=False)

    @classmethod
    def from_json(cls, raw: Json) -> "Event":
        kind = raw["type"].removeprefix("holdfast.")
        return cls(raw["id"], kind, raw.get("subject"), _time(raw["timems"]), raw["data"], raw)


@dataclass(frozen=True)
class UsageRow:
    """The usage of one group."""

    group: dict[str, str]
    gpu_time: timedelta
    amount: Decimal
    """Before tax and rounding, net of credits and refunds."""
    currency: str


@dataclass(frozen=True)
class Usage:
    """GPU time and cost over some months."""

    month: str
    through: str
    is_final: bool
    rows: list[UsageRow]
    raw: Json = field(repr=False)

    @classmethod
    def from_json(cls, raw: Json) -> "Usage":
        rows = [
            UsageRow(
                row["group"], timedelta(milliseconds=row["gpu_ms"]), _amount(row["amount_micros"]), row["currency"]
            )
            for row in raw["rows"]
        ]
        return cls(raw["month"], raw["through"], raw["is_final"], rows, raw)
