"""Typed views of API responses. Amounts are exact; `raw` is the whole JSON object."""

from dataclasses import dataclass, field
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
        )


@dataclass(frozen=True)
class LogLine:
    """A line of output with its line end, or a `note` from the cluster with empty `text`."""

    text: str
    rank: int
    epoch: int
    """The placement that wrote it; a failover starts the next one."""
    note: str | None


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
