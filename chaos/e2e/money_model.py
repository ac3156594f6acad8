"""Prices workloads' journals by the rules of docs/billing.md, without Holdfast's meter.

Times are ticks of 10 ms on the boot clock, and a period is a set of ticks. Each result is a lower and an upper bound.
They differ by the delays that were observed, and by the time that nobody can prove after a fault. The event log only
tells how long a report took, when a stop was requested and when the cluster suspected a healthy node; it never tells
what ran.
"""

from collections.abc import Collection, Iterable
from dataclasses import dataclass, field
from itertools import pairwise
from pathlib import Path
from typing import Any, NamedTuple

SECOND = 100
FREE_STOP = 10 * SECOND
# Two lines of a journal.
RESOLUTION = SECOND // 10
# A node proves this often that it is alive, and is unreachable after this much silence.
HEARTBEAT, SILENCE = SECOND // 2, 3 * SECOND // 2
# The log records the time this often, so the last moments before a crash leave no trace.
LOG_PERIOD = 2 * SECOND
# Less running time than this that only a node saw gets no line on the bill.
UNREPORTED = SECOND
STOP_EVENTS = ("lease-ending", "lease-preempted", "lease-displaced", "placement-abandoned", "allocation-exited")

Period = set[int]


def between(since: int, until: int) -> Period:
    return set(range(since, until))


def union(periods: Iterable[Period]) -> Period:
    return set[int]().union(*periods)


class Bounds(NamedTuple):
    least: int
    most: int


class Event(NamedTuple):
    at: int
    type: str
    data: dict[str, Any]


@dataclass
class Fault:
    """It took hold between `began` and `down`, and was repaired between `repairing` and `recovered`."""

    kind: str
    nodes: set[str]
    began: int
    down: int = 0
    repairing: int = 0
    recovered: int = 0

    @property
    def kills(self) -> bool:
        return self.kind in ("power", "reboot")


@dataclass
class Rank:
    """One process, by its journal."""

    node: str
    forked: int
    first: int
    term: int | None
    last: int
    exited: bool
    # Gaps in the journal, and how much of each it spent waiting for a CPU.
    gaps: list[tuple[int, int, int]]


def read_journals(directory: Path, lease: str) -> dict[tuple[int, int], list[Rank]]:
    """Returns the ranks of each epoch and attempt."""
    attempts: dict[tuple[int, int], list[Rank]] = {}
    for path in sorted(directory.glob(f"{lease}_*.run")):
        _, epoch, attempt, node = path.stem.split("_")
        words = [line.split() for line in path.read_text().split("\n")[:-1]]
        lines = [(event, round(float(at) * SECOND), round(float(waited) * SECOND)) for event, at, waited in words]
        if len(lines) > 1:
            first = {event: at for event, at, _ in reversed(lines)}
            gaps = [(a[1], b[1], b[2] - a[2]) for a, b in pairwise(lines[1:]) if b[1] - a[1] > 2 * RESOLUTION]
            rank = Rank(node, first["fork"], first["run"], first.get("term"), lines[-1][1], "exit" in first, gaps)
            attempts.setdefault((int(epoch), int(attempt)), []).append(rank)
    return attempts


def billed(running: Period, stopping: Period, held: Period) -> int:
    """The time held, less the free part of the stop: `held - min(stopping, FREE_STOP, running)`.

    In this form it grows with each argument, so it maps bounds to bounds.
    """
    return max(len(running), len(held) - FREE_STOP, len(stopping))


def stored(size: int, written: Bounds, deleted: Bounds, since: Bounds, until: Bounds) -> Bounds:
    """The byte-ticks of a file under a price that applied from `since` to `until`. Outages do not reduce them."""
    least = min(deleted.least, until.least) - max(written.most, since.most)
    most = min(deleted.most, until.most) - max(written.least, since.least)
    return Bounds(size * max(least, 0), size * max(most, 0))


@dataclass
class History:
    faults: list[Fault] = field(default_factory=list)
    events: list[Event] = field(default_factory=list)
    # When each probe was due, and when it had finished.
    probes: list[tuple[int, int]] = field(default_factory=list)
    # How far cluster time fell behind the boot clock, which it can when the leader changes.
    lag: int = 0

    def slack(self, at: int) -> int:
        """The uncertainty of a moment, from the machine's load around it."""
        near = [done - due for due, done in self.probes if due - 2 * SECOND < at < done + 2 * SECOND]
        return 2 * RESOLUTION + max(near, default=0) + self.lag

    def faults_of(self, nodes: Collection[str]) -> list[Fault]:
        return [fault for fault in self.faults if not fault.nodes.isdisjoint(nodes)]

    def moment(self, seen: list[int], logged: list[int], nodes: Collection[str]) -> Bounds:
        """Widens a journalled moment by its way to or from the log. A fault of its nodes excuses no delay."""
        since, until = min(seen + logged), max(seen + logged)
        for fault in self.faults_of(nodes):
            if fault.repairing > max(seen):
                until = min(until, max(fault.down, *seen))
            if fault.down < min(seen):
                since = max(since, min(fault.repairing, *seen))
        return Bounds(since - self.slack(since), until + self.slack(until))

    def false_alarms(self, node: str) -> Period:
        """When a healthy node was unreachable or without a leader, through load or another node's fault."""
        found = []
        for at, kind, data in self.events:
            if kind == "node-unreachable" and data["node"] == node:
                back = (
                    e.at for e in self.events if e.type == "node-returned" and e.data["node"] == node and e.at >= at
                )
                found.append((at - SILENCE - LOG_PERIOD - self.slack(at), at, next(back, at)))
            elif kind == "silence-ended":
                electing = any(fault.began < at and data["since"] < fault.recovered for fault in self.faults)
                if electing or self.slack(at) > HEARTBEAT:
                    found.append((data["since"], at, at))
        own = union(between(fault.down, fault.recovered) for fault in self.faults_of([node]))
        return union(between(since, until + self.slack(until)) for since, at, until in found if at not in own)

    def around(self, fault: Fault) -> Period:
        return between(fault.began - LOG_PERIOD - self.slack(fault.began), fault.recovered + RESOLUTION)

    def free(self, rank: Rank, keep: bool) -> tuple[Period, Period]:
        """When a rank certainly made its lease free, and when it may have."""
        certain, possible = set[int](), self.false_alarms(rank.node)
        for since, until, waited in rank.gaps:
            certain |= between(since + waited + self.slack(since), until - self.slack(until))
            if until - since - waited > RESOLUTION:
                possible |= between(since - self.slack(since), until + self.slack(until))
        for fault in self.faults_of([rank.node]):
            if fault.kills or not (keep or fault.kind == "restart"):
                possible |= self.around(fault)
        if cut := self.cut_short(rank):
            since = min(rank.last, cut.down) if cut.kills else rank.last
            certain |= between(since + HEARTBEAT + self.slack(since), cut.repairing)
        return certain, possible

    def cut_short(self, rank: Rank) -> Fault | None:
        """The fault during which a rank was killed, or frozen for good."""
        faults = [fault for fault in self.faults_of([rank.node]) if fault.kind != "restart" and not rank.exited]
        return next((f for f in faults if f.began - self.slack(f.began) <= rank.last <= f.recovered), None)

    def stalled_start(self, nodes: Collection[str], since: int, until: int) -> bool:
        """Whether a gang's node restarted, was down or was suspected between these moments of its start."""
        away = union(between(fault.began - self.lag, fault.recovered) for fault in self.faults_of(nodes))
        return len(nodes) > 1 and not away.union(*map(self.false_alarms, nodes)).isdisjoint(range(since, until))

    def attempt(self, ranks: list[Rank], events: list[Event], keep: bool, grace: int = FREE_STOP) -> Bounds:
        def logged(*types: str) -> list[int]:
            return [event.at for event in events if event.type in types]

        nodes = {rank.node for rank in ranks} | {e.data["node"] for e in events if e.type == "allocation-prepared"}
        began = [min(rank.forked for rank in ranks), min(rank.first for rank in ranks)]
        start = self.moment(began, logged("allocation-started")[:1], nodes)
        last = max(rank.last for rank in ranks)
        stop = end = self.moment([last], [at for at in logged("allocation-exited")[-1:] if at > last], nodes)
        if terms := [rank.term for rank in ranks if rank.term]:
            causes = sorted(logged(*STOP_EVENTS), key=lambda at: abs(at - min(terms)))
            stop = self.moment([min(terms)], causes[:1], nodes)

        cuts = [rank.last for rank in ranks if self.cut_short(rank)]
        most = between(start.least, end.most + HEARTBEAT * bool(cuts))
        least = between(start.most, min([end.least, *cuts]))
        for rank in ranks:
            certain, possible = self.free(rank, keep)
            most, least = most - certain, least - possible
        faults = union(self.around(fault) for fault in self.faults_of(nodes) if fault.kind != "restart")
        troubled = faults | union(map(self.false_alarms, nodes))
        # A start or a stop that a fault may have cut short.
        if start.most in troubled and not logged("lease-activated"):
            least = set()
        if not troubled.isdisjoint(range(stop.least, end.most)):
            least -= between(stop.least, end.most)
        # After a stalled start, a gang is billed only once all ranks run.
        activated = next((at for at in logged("lease-activated") if at >= start.least), end.most)
        if self.stalled_start(nodes, min([start.least, *logged("start-accepted")]), activated):
            least -= between(start.least, activated + self.slack(activated))
        # The grace period counts from the request, however late SIGTERM comes. Only `keep` pays for time beyond it.
        for requested in logged("attempt-ended", "lease-ending")[:1]:
            since = max(requested, end.least - grace) if keep else requested
            least, stop = least - between(since + grace, end.most), Bounds(min(since, stop.least), stop.most)
        # The quote bounds a lease whose SIGTERM comes late.
        for expires in (e.data["expires"] for e in events if e.type == "lease-activated"):
            if expires < stop.least:
                least, stop = least - between(expires, end.most), Bounds(expires, stop.most)
        gaps = troubled | union(map(self.around, self.faults_of(nodes)))
        if len(nodes) > 1 or not gaps.isdisjoint(most):
            least -= set(sorted(at for at in least if at < stop.least)[:UNREPORTED])
        running = {at for at in most if at < stop.most or not terms}
        return Bounds(
            billed({at for at in least if at < stop.least}, {at for at in least if at >= stop.most}, least),
            billed(running, {at for at in most if at >= stop.least}, most),
        )

    def lease(
        self, lease: str, attempts: dict[tuple[int, int], list[Rank]], keep: bool, minimum: int, grace: int = FREE_STOP
    ) -> Bounds:
        """The time to bill for a lease."""
        own = [event for event in self.events if event.data.get("lease") == lease]
        accepted = {(e.data["epoch"], e.data["attempt"]) for e in own if e.type == "allocation-started"}
        least = most = 0
        for epoch, number in accepted | set(attempts):
            events = [e for e in own if (e.data.get("epoch", epoch), e.data.get("attempt", number)) == (epoch, number)]
            if ranks := attempts.get((epoch, number)):
                bounds = self.attempt(ranks, events, keep, grace)
                least, most = least + bounds.least, most + bounds.most
            else:
                # It was killed before it could write.
                reports = [e for e in events if e.type in ("allocation-started", "allocation-exited")]
                since, until = self.moment([reports[0].at], [reports[-1].at], {e.data["node"] for e in reports})
                most += until - since + HEARTBEAT
        return Bounds(least and max(least, minimum), most and max(most, minimum))

    def outage(self, node: str, ranks: list[Rank]) -> tuple[Period, Period]:
        """When a node's GPUs were certainly unavailable, and when they may have been."""
        faults = self.faults_of([node])
        certain = (between(f.down + HEARTBEAT + self.slack(f.down), f.repairing) for f in faults if f.kind != "restart")
        # A GPU serves its workload until that is frozen.
        used = (between(rank.forked, rank.last + self.slack(rank.last)) - self.free(rank, False)[0] for rank in ranks)
        return union(certain) - union(used), union(map(self.around, faults)) | self.false_alarms(node)

    def commitment(self, nodes: list[str], made: Bounds, ended: Bounds, ranks: list[Rank]) -> tuple[Bounds, Bounds]:
        """The GPU time that was served and that was lost, for one GPU on each of `nodes`. `ranks` ran on them."""
        inner = between(made.most + RESOLUTION, ended.least - RESOLUTION)
        outer = between(made.least - RESOLUTION, ended.most + RESOLUTION)
        certain, possible = zip(*(self.outage(node, ranks) for node in nodes), strict=True)
        served = Bounds(sum(len(inner - down) for down in possible), sum(len(outer - down) for down in certain))
        return served, Bounds(sum(len(inner & down) for down in certain), sum(len(outer & down) for down in possible))
