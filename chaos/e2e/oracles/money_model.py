"""A reference model of billing: computes billable time from workloads' journals, by the rules of docs/billing.md.

A journal is a file in which a workload records when it runs (jobs/journal.py), independently of Holdfast's meter.

Times are ticks of 10 ms on the boot clock, and a period is a set of ticks. Each result is a lower and an upper bound.
They differ by the observed delays, and by running time that the cluster cannot confirm after a fault. The event log
supplies only report latencies, the times of stop requests and false suspicions of healthy nodes, never what ran.
"""

from collections.abc import Collection, Iterable
from dataclasses import dataclass, field
from itertools import pairwise
from pathlib import Path
from typing import Any, NamedTuple

SECOND = 100
# Up to this much of the time between SIGTERM and the exit is not billed.
UNBILLED_STOP_MAX = 10 * SECOND
# A journal gets a line every 50 ms. This is two such intervals.
RESOLUTION = SECOND // 10
# A node's heartbeat interval, and the time without a heartbeat after which it is marked unreachable.
HEARTBEAT, UNREACHABLE_AFTER = SECOND // 2, 3 * SECOND // 2
# The log records the time this often, so the last moments before a crash leave no trace.
LOG_PERIOD = 2 * SECOND
# Running time that is missing from the event log and reported later by its node is not billed if shorter than this.
UNREPORTED = SECOND
# The promised tolerance: billed time may exceed the true time by this much for each infrastructure fault.
FAULT_EXCESS_MAX = 5 * SECOND
STOP_EVENTS = ("lease-ending", "lease-preempted", "lease-displaced", "placement-abandoned", "allocation-exited")
EXPIRY_EVENTS = ("lease-activated", "lease-renewed")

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
    """An injected fault. It took effect between `began` and `down`, and ended between `repairing` and `recovered`."""

    kind: str
    nodes: set[str]
    began: int
    down: int = 0
    repairing: int = 0
    recovered: int = 0

    @property
    def kills_workloads(self) -> bool:
        return self.kind in ("power", "reboot")


@dataclass
class Rank:
    """One process of an attempt, as recorded in its journal."""

    node: str
    forked: int
    first_seen: int
    sigterm: int | None
    last_seen: int
    exited: bool
    # Gaps in the journal: start, end, and the ticks of the gap that the process spent waiting for a CPU.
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


def billable_ticks(running: Period, stopping: Period, held: Period) -> int:
    """The time that GPUs were held, less the unbilled part of the stop.

    That is `held - min(stopping, UNBILLED_STOP_MAX, running)`. The form below is monotonic in each argument, so it maps
    bounds to bounds.
    """
    return max(len(running), len(held) - UNBILLED_STOP_MAX, len(stopping))


def storage_byte_ticks(size: int, written: Bounds, deleted: Bounds, since: Bounds, until: Bounds) -> Bounds:
    """The byte-ticks of a file under a price that applied from `since` to `until`. Outages do not reduce them."""
    least = min(deleted.least, until.least) - max(written.most, since.most)
    most = min(deleted.most, until.most) - max(written.least, since.least)
    return Bounds(size * max(least, 0), size * max(most, 0))


@dataclass
class History:
    """A scenario's faults, events and load. In its methods, `keep` means `--isolation=keep`: never frozen."""

    faults: list[Fault] = field(default_factory=list)
    events: list[Event] = field(default_factory=list)
    # When each scheduling-latency probe was due, and when it finished.
    probes: list[tuple[int, int]] = field(default_factory=list)
    # How far cluster time fell behind the boot clock, which it can when the leader changes.
    clock_lag: int = 0

    def tolerance(self, at: int) -> int:
        """The measurement error at a time: journal resolution, the worst probe latency within 2 s, and clock lag."""
        near = [done - due for due, done in self.probes if due - 2 * SECOND < at < done + 2 * SECOND]
        return 2 * RESOLUTION + max(near, default=0) + self.clock_lag

    def faults_of(self, nodes: Collection[str]) -> list[Fault]:
        return [fault for fault in self.faults if not fault.nodes.isdisjoint(nodes)]

    def time_bounds(self, journalled: list[int], logged: list[int], nodes: Collection[str]) -> Bounds:
        """Bounds the time of something that both a journal and the event log recorded.

        A delay between the two that is due to a fault of `nodes` does not widen the bounds.
        """
        since, until = min(journalled + logged), max(journalled + logged)
        for fault in self.faults_of(nodes):
            if fault.repairing > max(journalled):
                until = min(until, max(fault.down, *journalled))
            if fault.down < min(journalled):
                since = max(since, min(fault.repairing, *journalled))
        return Bounds(since - self.tolerance(since), until + self.tolerance(until))

    def false_suspicions(self, node: str) -> Period:
        """When a healthy node was unreachable or without a leader, through load or another node's fault."""
        found = []
        for at, kind, data in self.events:
            if kind == "node-unreachable" and data["node"] == node:
                returns = (
                    e.at for e in self.events if e.type == "node-returned" and e.data["node"] == node and e.at >= at
                )
                found.append((at - UNREACHABLE_AFTER - LOG_PERIOD - self.tolerance(at), at, next(returns, at)))
            elif kind == "silence-ended":
                electing = any(fault.began < at and data["since"] < fault.recovered for fault in self.faults)
                if electing or self.tolerance(at) > HEARTBEAT:
                    found.append((data["since"], at, at))
        own = union(between(fault.down, fault.recovered) for fault in self.faults_of([node]))
        return union(between(since, until + self.tolerance(until)) for since, at, until in found if at not in own)

    def fault_window(self, fault: Fault) -> Period:
        return between(fault.began - LOG_PERIOD - self.tolerance(fault.began), fault.recovered + RESOLUTION)

    def unbilled_periods(self, rank: Rank, keep: bool) -> tuple[Period, Period]:
        """When a rank's freeze or fault certainly suspended its lease's billing, and when it may have."""
        certain, possible = set[int](), self.false_suspicions(rank.node)
        for since, until, waited in rank.gaps:
            certain |= between(since + waited + self.tolerance(since), until - self.tolerance(until))
            if until - since - waited > RESOLUTION:
                possible |= between(since - self.tolerance(since), until + self.tolerance(until))
        for fault in self.faults_of([rank.node]):
            if fault.kills_workloads or not (keep or fault.kind == "restart"):
                possible |= self.fault_window(fault)
        if fatal_fault := self.terminating_fault(rank):
            since = min(rank.last_seen, fatal_fault.down) if fatal_fault.kills_workloads else rank.last_seen
            certain |= between(since + HEARTBEAT + self.tolerance(since), fatal_fault.repairing)
        return certain, possible

    def terminating_fault(self, rank: Rank) -> Fault | None:
        """The fault during which a rank was killed, or frozen and never thawed."""
        faults = [fault for fault in self.faults_of([rank.node]) if fault.kind != "restart" and not rank.exited]
        return next((f for f in faults if f.began - self.tolerance(f.began) <= rank.last_seen <= f.recovered), None)

    def is_start_stalled(self, nodes: Collection[str], since: int, until: int) -> bool:
        """Whether a gang's node restarted, was down or was suspected during its startup, from `since` to `until`."""
        unavailable = union(between(fault.began - self.clock_lag, fault.recovered) for fault in self.faults_of(nodes))
        return len(nodes) > 1 and not unavailable.union(*map(self.false_suspicions, nodes)).isdisjoint(
            range(since, until)
        )

    def attempt_bounds(
        self, ranks: list[Rank], events: list[Event], keep: bool, grace: int = UNBILLED_STOP_MAX
    ) -> Bounds:
        """The billable ticks of one attempt."""

        def logged(*types: str) -> list[int]:
            return [event.at for event in events if event.type in types]

        nodes = {rank.node for rank in ranks} | {e.data["node"] for e in events if e.type == "allocation-prepared"}
        began = [min(rank.forked for rank in ranks), min(rank.first_seen for rank in ranks)]
        start = self.time_bounds(began, logged("allocation-started")[:1], nodes)
        last = max(rank.last_seen for rank in ranks)
        stop = end = self.time_bounds([last], [at for at in logged("allocation-exited")[-1:] if at > last], nodes)
        # A fault between an exit and its report delays the report, also if it is that of the leader alone.
        reported = max([last, *logged("allocation-exited")])
        if any(last < fault.recovered and fault.began < reported for fault in self.faults):
            stop = end = Bounds(end.least, max(end.most, min(reported, last + FAULT_EXCESS_MAX)))
        if sigterms := [rank.sigterm for rank in ranks if rank.sigterm]:
            causes = sorted(logged(*STOP_EVENTS), key=lambda at: abs(at - min(sigterms)))
            stop = self.time_bounds([min(sigterms)], causes[:1], nodes)

        # `most` holds the ticks that may be billed, and `least` those that must be.
        kill_times = [rank.last_seen for rank in ranks if self.terminating_fault(rank)]
        most = between(start.least, end.most + HEARTBEAT * bool(kill_times))
        least = between(start.most, min([end.least, *kill_times]))
        for rank in ranks:
            certain, possible = self.unbilled_periods(rank, keep)
            most, least = most - certain, least - possible
        faults = union(self.fault_window(fault) for fault in self.faults_of(nodes) if fault.kind != "restart")
        disrupted = faults | union(map(self.false_suspicions, nodes))
        # A start or a stop that a fault may have interrupted need not be billed.
        if start.most in disrupted and not logged("lease-activated"):
            least = set()
        if not disrupted.isdisjoint(range(stop.least, end.most)):
            least -= between(stop.least, end.most)
        # After a stalled start, a gang is billed only once all ranks run. So is one whose report a fault destroys.
        activated = next((at for at in logged("lease-activated") if at >= start.least), end.most)
        is_unreported = len(nodes) > 1 and bool(kill_times)
        if is_unreported or self.is_start_stalled(nodes, min([start.least, *logged("start-accepted")]), activated):
            least -= between(start.least, activated + self.tolerance(activated))
        # The grace period counts from the request, however late SIGTERM comes. Only `keep` pays for time beyond it.
        for requested in logged("attempt-ended", "lease-ending")[:1]:
            since = max(requested, end.least - grace) if keep else requested
            least, stop = least - between(since + grace, end.most), Bounds(min(since, stop.least), stop.most)
        # A lease need not be billed beyond its expiry, even if SIGTERM comes late.
        expires = max((e.data["expires"] or 0 for e in events if e.type in EXPIRY_EVENTS), default=0)
        if 0 < expires < stop.least:
            least, stop = least - between(expires, end.most), Bounds(expires, stop.most)
        gaps = disrupted | union(map(self.fault_window, self.faults_of(nodes)))
        if len(nodes) > 1 or not gaps.isdisjoint(most):
            least -= set(sorted(at for at in least if at < stop.least)[:UNREPORTED])
        running = {at for at in most if at < stop.most or not sigterms}
        return Bounds(
            billable_ticks({at for at in least if at < stop.least}, {at for at in least if at >= stop.most}, least),
            billable_ticks(running, {at for at in most if at >= stop.least}, most),
        )

    def lease_bounds(
        self,
        lease: str,
        attempts: dict[tuple[int, int], list[Rank]],
        keep: bool,
        minimum: int,
        grace: int = UNBILLED_STOP_MAX,
    ) -> Bounds:
        """The billable ticks of all of a lease's attempts. Without a fault, any bill is at least `minimum`."""
        own = [event for event in self.events if event.data.get("lease") == lease]
        accepted = {(e.data["epoch"], e.data["attempt"]) for e in own if e.type == "allocation-started"}
        least = most = 0
        for epoch, number in accepted | set(attempts):
            events = [e for e in own if (e.data.get("epoch", epoch), e.data.get("attempt", number)) == (epoch, number)]
            if ranks := attempts.get((epoch, number)):
                bounds = self.attempt_bounds(ranks, events, keep, grace)
                least, most = least + bounds.least, most + bounds.most
            else:
                # The attempt was killed before it wrote a journal file.
                reports = [e for e in events if e.type in ("allocation-started", "allocation-exited")]
                since, until = self.time_bounds([reports[0].at], [reports[-1].at], {e.data["node"] for e in reports})
                most += until - since + HEARTBEAT
        # After a fault, a bill may fall short by more than any minimum.
        is_interrupted = any(self.terminating_fault(rank) for ranks in attempts.values() for rank in ranks)
        return Bounds(least if is_interrupted else least and max(least, minimum), most and max(most, minimum))

    def outage_periods(self, node: str, ranks: list[Rank]) -> tuple[Period, Period]:
        """When a node's GPUs were certainly unavailable, and when they may have been."""
        faults = self.faults_of([node])
        certain = (
            between(f.down + HEARTBEAT + self.tolerance(f.down), f.repairing) for f in faults if f.kind != "restart"
        )
        # A GPU serves its workload until that is frozen.
        used = (
            between(rank.forked, rank.last_seen + self.tolerance(rank.last_seen))
            - self.unbilled_periods(rank, False)[0]
            for rank in ranks
            if rank.node == node
        )
        return union(certain) - union(used), union(map(self.fault_window, faults)) | self.false_suspicions(node)

    def commitment_bounds(
        self, nodes: list[str], created: Bounds, ended: Bounds, ranks: list[Rank]
    ) -> tuple[Bounds, Bounds]:
        """The GPU time that was served and that was lost, for one GPU on each of `nodes`. `ranks` ran on them."""
        inner = between(created.most + RESOLUTION, ended.least - RESOLUTION)
        outer = between(created.least - RESOLUTION, ended.most + RESOLUTION)
        certain, possible = zip(*(self.outage_periods(node, ranks) for node in nodes), strict=True)
        served = Bounds(sum(len(inner - down) for down in possible), sum(len(outer - down) for down in certain))
        return served, Bounds(sum(len(inner & down) for down in certain), sum(len(outer & down) for down in possible))
