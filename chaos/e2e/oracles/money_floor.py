"""The least that a customer must pay for what it was seen to get. Times are ticks, as in money_model.py.

Its workloads' journals show the GPUs that it used, a rival's probes those that it kept from others, and downloads the
files that it stored. Each `check_*` method yields a message for each violation. Amounts are in microdollars.
"""

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from fractions import Fraction
from itertools import accumulate, groupby, pairwise
from math import ceil, floor
from typing import NamedTuple

from money_model import SECOND, UNBILLED_STOP_MAX, Bounds, Period, Rank, between, union

HOUR = 3600 * SECOND
MONTH = 730 * HOUR
# How long the cluster may take to act on a payment, a deadline or a new price.
REACTION = 5 * SECOND
# How long a lease may run, unbilled, between the end of its funds and its SIGTERM.
OVERRUN = 2 * SECOND
# The size of each stored file.
FILE_BYTES = 1_000_000
# Invoices round to cents.
ROUNDING = 50_000


def price_of(dollars_per_hour: Fraction, ticks: int = 1) -> Fraction:
    return dollars_per_hour * ticks * 10**6 / HOUR


def dollars(micros: Fraction | int) -> str:
    return f"${float(micros) / 1e6:.6f}"


class Tariff(NamedTuple):
    applied: Bounds
    # Dollars for a GPU-hour, under the cheapest plan and on demand.
    lowest: Fraction
    highest: Fraction
    # Dollars for a GB-month.
    storage: int


def in_force(tariffs: list[Tariff], since: int, until: int) -> list[Tariff]:
    """The tariffs that may have applied at some time from `since` to `until`."""
    ends = [*(tariff.applied.most for tariff in tariffs[1:]), until]
    return [one for one, end in zip(tariffs, ends, strict=True) if one.applied.least <= until and since <= end]


@dataclass
class Order:
    """A request for a job, an array, a service or a workspace's start. It may result in several leases."""

    devices: int
    grace: int
    requested: int
    # The time that the request and each renewal bought, with the tariff of that moment.
    terms: list[tuple[int, Tariff]]
    # For how long a service or an array may still run under a replaced tariff.
    notice: int | None = None

    def tariffs_at(self, at: int, started: int, tariffs: list[Tariff]) -> list[Tariff]:
        """The tariffs that may price a tick of a lease that first ran at `started`."""
        if self.notice is not None:
            return in_force(tariffs, max(self.requested, at - self.notice - REACTION), at)
        changes = list(accumulate(length for length, _ in self.terms[:-1]))
        first, last = (sum(started + change <= at + error for change in changes) for error in (-SECOND, SECOND))
        return [tariff for _, tariff in self.terms[first : last + 1]]


class Run(NamedTuple):
    """A lease that wrote a journal."""

    lease: str
    order: Order
    ranks: list[Rank]
    # By the rules of money_model.py, which leave out the manual's free time.
    billable: Bounds
    # When the event log has it on a reservation, which must then pay for it.
    reserved: Period
    is_out_of_funds: bool

    def running(self) -> Period:
        return union(between(rank.first_seen, rank.sigterm or rank.last_seen) for rank in self.ranks)


@dataclass
class Booking:
    """A reservation or commitment, from its request to its cancellation."""

    id: str
    devices: int
    is_commitment: bool
    tariff: Tariff
    requested: int
    window: Bounds
    cancelled: int | None = None

    def remaining_floor(self, at: int) -> Fraction:
        """The least that the rest of the window costs for one GPU."""
        return price_of(self.tariff.lowest, max(0, self.window.most - max(at, self.window.least)))


class Probe(NamedTuple):
    """One round of observations of a customer."""

    at: Bounds
    # The GPUs that a rival cannot rent, less those of the leases that the customer pays for separately.
    kept: int
    # Card payments less chargebacks, as the payment provider has them.
    card: int
    balance: int
    # The volumes and workspaces whose file could be downloaded.
    files: frozenset[str]


@dataclass
class Account:
    """What one customer was seen to get, and what it was invoiced before tax."""

    tariffs: list[Tariff]
    trial: int
    probes: list[Probe] = field(default_factory=list)
    bookings: list[Booking] = field(default_factory=list)
    runs: list[Run] = field(default_factory=list)
    # By lease, and under "reservations" and "storage".
    invoiced: dict[str, int] = field(default_factory=dict)
    # When the cluster had a fault that nobody injected, such as a heartbeat that load delayed.
    outages: Period = field(default_factory=set)

    def check(self, keep_unpaid: int) -> Iterator[str]:
        yield from self.check_leases()
        yield from self.check_kept_gpus()
        yield from self.check_storage()
        yield from self.check_balance()
        yield from self.check_funded_gpus()
        yield from self.check_debts(keep_unpaid)

    def check_leases(self) -> Iterator[str]:
        """Journals do not show which ticks were free, so the bounds take the cheapest and the dearest."""
        for run in self.runs:
            lease, order, ranks, billable, reserved, _ = run
            started, ended = min(rank.forked for rank in ranks), max(rank.last_seen for rank in ranks)
            span = between(started, ended + 1)
            # The meter may change plans up to a second before the event.
            perhaps = {at for at in span if at in reserved or at + SECOND in reserved}
            certainly = {at for at in run.running() if at in reserved and at + SECOND in reserved}
            prices = {at: order.tariffs_at(at, started, self.tariffs) for at in span}
            lowest = sorted(min(one.lowest for one in prices[at]) for at in span - perhaps)
            highest = sorted((max(one.highest for one in tariffs) for tariffs in prices.values()), reverse=True)
            highest = highest[:1] * (billable.most - len(highest)) + highest
            owed, billed = max(0, self.owed_ticks(run) - len(perhaps)), max(0, billable.most - len(certainly))
            least = floor(price_of(sum(lowest[:owed], Fraction()), order.devices))
            most = ceil(price_of(sum(highest[:billed], Fraction()), order.devices))
            if not least <= (paid := self.invoiced.get(lease, 0)) <= most:
                seconds = f"{owed / SECOND} to {billed / SECOND} s of {order.devices} GPUs"
                yield f"price: {lease} paid {dollars(paid)} for {seconds}, worth {dollars(least)} to {dollars(most)}"

    def owed_ticks(self, run: Run) -> int:
        """A stop is charged at the exit, and only as far as the funds then reach."""
        last = max(run.ranks, key=lambda rank: rank.last_seen)
        running = len(run.running()) - OVERRUN
        if self.is_in_debt(next(probe for probe in self.probes if probe.at.least > last.last_seen)):
            return max(0, min(run.billable.least, running))
        if run.is_out_of_funds:
            # The grace period beyond 10 s was held back.
            held_back = max(0, last.last_seen - (last.sigterm or last.last_seen) - UNBILLED_STOP_MAX)
            return max(0, min(run.billable.least, running + held_back))
        return run.billable.least

    def held_bookings(self, at: int) -> list[Booking]:
        return [one for one in self.bookings if one.requested <= at <= (one.cancelled or at)]

    def check_kept_gpus(self) -> Iterator[str]:
        """Reservations pay for the GPUs that were kept from others, used or not, also before their window."""
        kept = Counter(at for run in self.runs for at in [*run.running() & run.reserved] * run.order.devices)
        for before, after in pairwise(self.probes):
            kept |= Counter(dict.fromkeys(range(before.at.most, after.at.least), min(before.kept, after.kept)))
        least, gpu_ticks = Fraction(), 0
        for at in kept.keys() - self.outages:
            tariffs = [one.tariff for one in self.held_bookings(at)] or in_force(self.tariffs, at, at)
            least, gpu_ticks = least + price_of(min(one.lowest for one in tariffs), kept[at]), gpu_ticks + kept[at]
        if (paid := self.invoiced.get("reservations", 0)) < floor(least):
            yield f"kept: paid {dollars(paid)} to keep {gpu_ticks / SECOND} GPU-seconds, worth {dollars(least)}"

    def check_storage(self) -> Iterator[str]:
        least = Fraction()
        for name in frozenset[str]().union(*(probe.files for probe in self.probes)):
            seen = [probe.at for probe in self.probes if name in probe.files]
            # Each price has an invoice line, which counts whole byte-months.
            least -= sum(Fraction(tariff.storage, 1000) for tariff in self.tariffs)
            for at in range(seen[0].most, seen[-1].least):
                price = min(tariff.storage for tariff in in_force(self.tariffs, at, at))
                least += Fraction(price * 10**6 * FILE_BYTES, 10**9 * MONTH)
        if (paid := self.invoiced.get("storage", 0)) < floor(least):
            yield f"storage: paid {dollars(paid)} for files that were worth {dollars(least)}"

    def check_balance(self) -> Iterator[str]:
        """The charges were taken from real money. Only a chargeback and storage can overdraw the account."""
        last, charged = self.probes[-1], sum(self.invoiced.values())
        if (spent := last.card + self.trial - last.balance) < charged - ROUNDING:
            yield f"balance: {dollars(charged)} was invoiced, and only {dollars(spent)} is gone from the account"
        is_charged_back = any(after.card < before.card for before, after in pairwise(self.probes))
        if not is_charged_back and last.balance + self.invoiced.get("storage", 0) < -ROUNDING:
            yield f"balance: overdrawn to {dollars(last.balance)}"

    def is_unfunded(self, probe: Probe) -> bool:
        """Whether GPUs are kept whose remaining time the customer's own money does not cover."""
        at = probe.at.most
        costs = sorted(one.remaining_floor(at) for one in self.held_bookings(at) for _ in range(one.devices))
        # Storage is billed even from what is held for a reservation.
        funds = min(probe.card, probe.balance + self.invoiced.get("storage", 0))
        return probe.kept > 0 and funds + ROUNDING < sum(costs[: probe.kept])

    def check_funded_gpus(self) -> Iterator[str]:
        # The leases of a suspended reservation keep their GPUs for their grace period.
        allowed = REACTION + max((run.order.grace for run in self.runs if run.reserved), default=0)
        for is_unfunded, group in groupby(self.probes, self.is_unfunded):
            probes = list(group)
            if is_unfunded and (ticks := (last := probes[-1]).at.least - probes[0].at.most) > allowed:
                money = f"{dollars(last.card)} paid and a balance of {dollars(last.balance)}"
                yield f"unfunded: {last.kept} GPUs were kept for {ticks / SECOND} s with {money}"

    def is_in_debt(self, probe: Probe) -> bool:
        return min(probe.balance, probe.card + self.trial - 1) < 0

    def check_debts(self, keep_unpaid: int) -> Iterator[str]:
        """In debt, workloads stop, and then files are kept only for `keep_unpaid`."""
        for is_in_debt, group in groupby(self.probes, self.is_in_debt):
            probes = list(group)
            if not is_in_debt:
                continue
            since, until = probes[0].at.most, probes[-1].at.least
            idle = since
            for lease, order, ranks, *_ in self.runs:
                for rank in (rank for rank in ranks if rank.first_seen < until):
                    stopped = min(until, max(rank.sigterm or rank.last_seen, rank.last_seen - order.grace))
                    if stopped > since + REACTION:
                        yield f"debt: {lease} still ran {(stopped - since) / SECOND} s into a debt"
                    idle = max(idle, rank.last_seen)
            owing = [probe for probe in probes if probe.balance < 0]
            deadline = max([idle, *(probe.at.most for probe in owing[:1])]) + keep_unpaid
            if late := [probe for probe in owing if probe.files and probe.at.least > deadline + REACTION]:
                seconds = (late[-1].at.least - deadline) / SECOND
                yield f"unpaid: {sorted(late[-1].files)} could be downloaded {seconds} s after the end of keep_unpaid"
