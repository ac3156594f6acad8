//! Measures the time in which a reservation does not bill an attempt's GPUs: a rank's node is restarting or
//! unreachable, or the cluster has no quorum. The reservation pays for all other time by itself, so a run time report
//! settles only these gaps, however late it arrives.

use holdfast_proto::billing::runtime::RankReport;
use holdfast_proto::id::{LeaseId, NodeId, ReservationId};
use holdfast_proto::silence::SILENCE_MS_MIN;
use holdfast_proto::time::{Span, Timestamp};
use holdfast_proto::version::RESILIENCE;

use super::runtime::AttemptTab;
use crate::machine::state::State;

/// How many intervals between gaps are stored. Forgetting an older one can only lower a bill.
const INTERVALS_MAX: usize = 3;

/// The gaps of an attempt or of one of its ranks. Its layout is frozen once released.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub(in crate::machine) struct Gaps {
    /// Start of the current gap.
    open: Option<Timestamp>,
    /// End of the previous gap.
    ended: Timestamp,
    /// Total length of the gaps that have ended.
    closed: Span,
    /// Start and end of the latest intervals between gaps that have ended, oldest first.
    between: [(Timestamp, Timestamp); INTERVALS_MAX],
    /// Gap time before the first start report.
    pub before_start: Span,
    /// Gap time that reports have shown to be run time.
    pub settled: Span,
}

/// The part of an attempt's gaps that affected one rank's node. Its layout is frozen once released.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub(in crate::machine) struct RankGaps {
    gaps: Gaps,
    /// When the rank exited, if it reported that late.
    exited_at: Option<Timestamp>,
    /// The rank's frozen time as of the last complete set of reports.
    frozen: Span,
    /// The gap time that those reports covered, less the rank's frozen time.
    pub unfrozen: Span,
}

impl Gaps {
    /// Starts a gap, or backdates the current one.
    fn open(&mut self, at: Timestamp) {
        self.open = Some(self.open.map_or(at, |open| open.min(at)).max(self.ended));
    }

    fn close(&mut self, at: Timestamp) {
        if let Some(open) = self.open {
            if self.ended < open {
                self.between.rotate_left(1);
                self.between[INTERVALS_MAX - 1] = (self.ended, open);
            }
            (self.closed, self.ended, self.open) = (self.total(at), at, None);
        }
    }

    pub(in crate::machine) fn total(&self, at: Timestamp) -> Span {
        Span(self.closed.0 + self.open.map_or(0, |open| at.since(open).0))
    }

    /// Returns a lower bound on the time outside gaps, from `since` to the start of the latest gap.
    fn time_between(&self, since: Timestamp) -> Span {
        // The result must not change when the current gap closes, so skip the interval that this would drop.
        let latest = self.open.filter(|open| self.ended < *open);
        let stored = self.between.into_iter().skip(usize::from(latest.is_some()));
        let intervals = stored.chain(latest.map(|open| (self.ended, open)));
        Span(intervals.map(|(from, until)| until.since(from.max(since)).0).sum())
    }

    /// Returns the end of the latest gap, or `at` during a gap.
    fn last_end(&self, at: Timestamp) -> Timestamp {
        self.open.map_or(self.ended, |_| at)
    }

    fn unsettled(&self, at: Timestamp) -> Span {
        Span(self.total(at).0.saturating_sub(self.settled.0))
    }

    /// Removes a clock jump that was counted as a gap. Settled time cannot have been part of it.
    fn remove(&mut self, jump: Span, at: Timestamp) {
        if self.open.is_some() {
            // Split the current gap, which may contain the jump.
            self.close(at);
            self.open(at);
        }
        self.closed.0 -= jump.min(self.unsettled(at)).0;
        self.before_start = self.before_start.min(self.closed);
    }

    fn timestamps(&mut self) -> impl Iterator<Item = &mut Timestamp> {
        let intervals = self.between.iter_mut().flat_map(|(from, until)| [from, until]);
        intervals.chain(&mut self.open).chain([&mut self.ended])
    }
}

impl AttemptTab {
    /// Starts or backdates a gap on the nodes that are down. A rank that has exited has none: its GPUs are idle.
    pub(in crate::machine) fn open_gaps(&mut self, is_down: impl Fn(NodeId) -> bool, at: Timestamp) {
        let running = self.ranks.iter_mut().filter(|(_, rank)| !rank.exited);
        for (_, rank) in running.filter(|(node, _)| is_down(**node)) {
            rank.own.gaps.open(at);
            self.gaps.open(at);
        }
    }

    /// Records that exactly these nodes are down from `at` on.
    pub(in crate::machine) fn set_down(&mut self, down: &[NodeId], at: Timestamp) {
        self.open_gaps(|node| down.contains(&node), at);
        for (_, rank) in self.ranks.iter_mut().filter(|(node, _)| !down.contains(node)) {
            rank.own.gaps.close(at);
        }
        if down.is_empty() {
            self.gaps.close(at);
        }
    }

    /// Whether the attempt is a gang's, and has a billable gap that no complete set of reports has covered.
    pub(in crate::machine) fn has_unreported_gang_gap(&self, at: Timestamp) -> bool {
        let mut ranks = self.ranks.values();
        let is_unreported = ranks.any(|rank| rank.asked || rank.own.gaps.total(at) > rank.own.gaps.settled);
        self.ranks.len() > 1 && !self.faulted && is_unreported
    }

    /// Records a rank's exit that is reported late, and removes the time after it from the rank's gaps.
    pub(super) fn trim_gaps(&mut self, report: &RankReport, at: Timestamp) {
        if let Some(time) = report.time
            && let Some(ago) = time.exited_ago
            && let Some(rank) = self.ranks.get_mut(&report.node)
        {
            // Cluster time may have stood still for a part of `ago`.
            let earliest = self.started.unwrap_or(self.accepted).plus(time.alive);
            let exited = Timestamp(at.0.saturating_sub(ago.0)).max(earliest);
            rank.own.exited_at = report.exited.then_some(exited);
            let gaps = &mut rank.own.gaps;
            let after_exit = gaps.ended.since(exited).0.saturating_sub(gaps.time_between(exited).0);
            let unsettled = gaps.closed.0.saturating_sub(gaps.settled.0);
            gaps.closed.0 -= after_exit.min(unsettled);
        }
    }

    /// Applies a complete set of reports to each rank's gaps.
    pub(in crate::machine) fn settle_ranks(&mut self, at: Timestamp) {
        for rank in self.ranks.values_mut() {
            let (total, own) = (rank.own.gaps.total(at), &mut rank.own);
            let frozen = rank.frozen.0.saturating_sub(own.frozen.0);
            own.unfrozen = Span(total.0.saturating_sub(own.gaps.settled.0).saturating_sub(frozen));
            (own.gaps.settled, own.frozen) = (total, rank.frozen);
        }
    }

    /// Whether the attempt has no price of its own, as in a reservation. Only then do its gaps affect a bill.
    pub(in crate::machine) fn is_unpriced(&self) -> bool {
        self.micros_per_hour == 0
    }

    /// Removes a clock jump from the gaps. The start moves forward with it, so the time outside gaps is unchanged.
    fn remove_jump(&mut self, jump: Span, at: Timestamp) {
        self.log_gaps.0 -= jump.0;
        self.removed.0 += jump.0;
        self.gaps.remove(jump, at);
        for rank in self.ranks.values_mut() {
            rank.own.gaps.remove(jump, at);
            rank.own.exited_at = None;
        }
        self.accepted = self.accepted.plus(jump);
        self.started = self.started.map(|started| started.plus(jump));
    }

    /// Returns up to `passed` of the removed time to the gaps, because a report has shown that it was no jump.
    fn restore_jump(&mut self, passed: Span, reporter: NodeId) {
        let passed = passed.min(self.removed).0;
        self.removed.0 -= passed;
        let ranks = self
            .ranks
            .iter_mut()
            .filter(|(node, rank)| !rank.exited || **node == reporter);
        for gaps in ranks.map(|(_, rank)| &mut rank.own.gaps).chain([&mut self.gaps]) {
            gaps.closed.0 += passed;
        }
        for start in self.started.iter_mut().chain([&mut self.accepted]) {
            start.0 = start.0.saturating_sub(passed);
        }
    }

    /// Removes the cluster time that, according to a report, never passed on the rank's node. The log records a forward
    /// clock jump as a gap, and later reports would fill that gap with run time that is already billed.
    pub(super) fn reconcile_clock(&mut self, report: &RankReport, at: Timestamp) {
        let rank = self
            .ranks
            .get(&report.node)
            .filter(|rank| !rank.vanished && self.is_unpriced());
        let time = report.time.filter(|time| time.alive > Span(0));
        let (Some(&rank), Some(time), Some(started)) = (rank, time, self.started) else {
            return;
        };
        let measured = started.plus(time.alive).plus(time.exited_ago.unwrap_or_default());
        // A report that was delayed by a quorum loss looks like a jump, until the next one.
        self.restore_jump(measured.since(at), report.node);
        // A slow launch also shortens the lifetime, but the time that the rank was frozen has certainly passed.
        let frozen = time.frozen.0.saturating_sub(rank.own.frozen.0);
        let unexplained = Span(rank.own.gaps.unsettled(at).0.saturating_sub(frozen));
        let jump = at.since(measured).min(self.log_gaps).min(unexplained);
        // A slow report is measured after the last gap. A shorter jump is not logged as a gap.
        if measured >= self.gaps.last_end(at) || jump < Span(SILENCE_MS_MIN) {
            return;
        }
        if !report.exited || self.ranks.len() == 1 {
            self.remove_jump(jump, at);
        } else if let Some(rank) = self.ranks.get_mut(&report.node) {
            // An exit may be measured long before its report, so the time may have passed for the other ranks.
            rank.own.gaps.remove(jump, at);
        }
    }

    /// Applies a rewind of cluster time from `at`, keeping the time inside and outside gaps.
    pub(in crate::machine) fn rewind_gaps(&mut self, at: Timestamp, by: Span) {
        // If the log's gaps are too short for the jump, it preceded the attempt or a report has removed it.
        if self.log_gaps >= by {
            self.remove_jump(by, at);
            // This jump is certain, so no report may restore it.
            self.removed.0 -= by.0;
        }
        let ranks = self.ranks.values_mut().map(|rank| &mut rank.own);
        let of_ranks = ranks.flat_map(|own| own.gaps.timestamps().chain(&mut own.exited_at));
        let start = self.started.iter_mut().chain([&mut self.accepted]);
        for timestamp in of_ranks.chain(self.gaps.timestamps()).chain(start) {
            timestamp.0 = timestamp.0.saturating_sub(by.0);
        }
    }

    /// Returns when the last rank exited, if every rank reported its exit late.
    fn exited_at(&self) -> Option<Timestamp> {
        let mut exits = self.ranks.values().map(|rank| rank.own.exited_at);
        exits.try_fold(Timestamp(0), |last, exited| Some(last.max(exited?)))
    }

    /// Returns the unsettled gap time in which the attempt ran, according to a complete set of reports. `billed` is
    /// the time on its charge lines.
    pub(in crate::machine) fn ran_in_gaps(&self, billed: Span, at: Timestamp) -> Span {
        if self.faulted {
            return Span(0);
        }
        let (gaps, alive) = (&self.gaps, self.alive().0);
        let after_start = gaps.total(at).0.saturating_sub(gaps.before_start.0);
        // Time that the lifetime does not cover may have been the launch, so deduct it from the gaps before the start.
        let launch = at.since(self.accepted).0.saturating_sub(alive);
        let in_gaps = gaps.before_start.0.saturating_sub(launch) + after_start;
        // If the attempt exited during a gap, only its lifetime beyond the time between the gaps is left.
        let started = self.started.unwrap_or(self.accepted);
        let between = gaps.last_end(at).since(started).0.saturating_sub(after_start);
        let unsettled = |between: u64| {
            let alive_in_gaps = in_gaps.min(alive.saturating_sub(between));
            alive_in_gaps
                .saturating_sub(self.frozen.0)
                .saturating_sub(gaps.settled.0)
        };
        // Time between gaps that followed the exit is no part of the lifetime. The lease's meter may have counted it,
        // though, so this correction must not take the charge lines beyond the run time.
        let after_exit = self.exited_at().map_or(0, |exited| gaps.time_between(exited).0);
        let unbilled = alive.saturating_sub(self.frozen.0).saturating_sub(billed.0);
        let corrected = unsettled(between.saturating_sub(after_exit)).min(unbilled);
        Span(unsettled(between).max(corrected))
    }

    /// Returns the time for which a reservation has billed all GPUs of the attempt, up to its stop request.
    pub(in crate::machine) fn reserved_time(&self, at: Timestamp) -> Span {
        let held = self.stopped.unwrap_or(at).since(self.accepted);
        Span(held.0.saturating_sub(self.gaps.unsettled(at).0))
    }
}

impl State {
    /// Whether a reservation pays for a lease, so that its reports settle only gaps.
    pub(in crate::machine) fn settles_gaps(&self, lease: LeaseId) -> bool {
        self.cluster.level >= RESILIENCE
            && self
                .claim_of(lease)
                .is_some_and(|id| self.reservations.contains_key(&id))
    }

    /// Extends a reservation's latest outage while a report is pending, because a report can shorten only that outage.
    pub(in crate::machine) fn continue_unreported_outage(&mut self, id: ReservationId, at: Timestamp) {
        let is_pending = self
            .books
            .attempts
            .iter()
            .any(|((lease, _), tab)| tab.awaits_report() && self.claim_of(*lease) == Some(id));
        if is_pending
            && self.cluster.level >= RESILIENCE
            && let Some(coverage) = self.books.coverage.get_mut(&id)
        {
            coverage.continue_outage(at);
        }
    }
}
