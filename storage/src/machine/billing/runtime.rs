//! Reconciles an attempt's bill with how long its processes ran.
//!
//! The meter bills only what the log observes: all ranks run, and their nodes respond. That is a lower bound. Nodes report their
//! supervisors' measurements after every gap and at the exit, and the difference is billed then. The log's own timestamps bound
//! every figure, so a node with a wrong clock cannot bill time that did not pass.

use std::collections::BTreeMap;
use std::sync::Arc;

use holdfast_proto::billing::policy::FREE_GRACE;
use holdfast_proto::billing::runtime::{RankReport, RunTime};
use holdfast_proto::id::{Attempt, Epoch, LeaseId, NodeId};
use holdfast_proto::time::{Span, Timestamp};

use super::gaps::{Gaps, RankGaps};
use crate::machine::meter;
use crate::machine::state::{Lease, Placement, State};

/// Unbilled running time below this is attributed to report latency and is not charged.
const LATENCY_MS: u64 = 1_000;

/// The billing record (`tab`) of one attempt of a lease, kept until all ranks have reported their exit. Its layout is
/// frozen once released.
#[derive(Debug, Clone, Default, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub(in crate::machine) struct AttemptTab {
    pub attempt: Attempt,
    pub micros_per_hour: u64,
    /// When the start was accepted, before any rank was launched.
    pub accepted: Timestamp,
    /// When the first rank's start report was committed, or a stalled gang was activated.
    pub started: Option<Timestamp>,
    /// How long a fault stalled the start. This time is free, and precedes `accepted`.
    pub stall: Span,
    /// When the stop was requested.
    pub stopped: Option<Timestamp>,
    /// Start of the latest metering gap.
    pub gap: Option<Timestamp>,
    pub gaps: Gaps,
    /// Time without log entries since the last complete set of reports. It was a quorum loss or a forward clock jump.
    pub log_gaps: Span,
    /// Time that reports have removed from the gaps as a clock jump.
    pub removed: Span,
    /// Time billed on its charge lines. `saved` is the billed time that the newest checkpoint covers.
    pub billed: Span,
    pub saved: Span,
    /// How long any rank was frozen, as of the last complete set of reports, or waited for an unreachable one.
    pub frozen: Span,
    /// The part of `frozen` added by the last set of reports.
    pub last_frozen: Span,
    /// A platform fault has stalled the attempt's start or ended the attempt.
    pub faulted: bool,
    #[rkyv(with = rkyv::with::AsVec)]
    pub ranks: BTreeMap<NodeId, Rank>,
}

/// The billing state of one rank.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub(in crate::machine) struct Rank {
    /// Its lifetime as last reported, including frozen time.
    alive: Span,
    pub frozen: Span,
    /// How long it has been stopping, if its node stopped it without a request.
    stopping: Option<Span>,
    /// Time from the attempt's acceptance to this rank's start report.
    pub launch: Option<Span>,
    /// The gaps on this rank's node.
    pub own: RankGaps,
    /// The part of `frozen` that the attempt has counted, plus the waits since the last complete set of reports.
    counted: Span,
    /// A report is pending: the rank has sent none since the last metering gap.
    pub asked: bool,
    pub exited: bool,
    /// The rank was killed by a node fault.
    pub vanished: bool,
}

/// An attempt's billable time that is not yet on a charge line.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(in crate::machine) struct Unbilled {
    pub running: Span,
    pub stopping: Span,
    /// When the free part of the stop ended.
    pub stopping_from: Timestamp,
}

impl AttemptTab {
    pub(in crate::machine) fn new(placement: &Placement, accepted: Timestamp) -> Self {
        let ranks = placement.members.iter().filter(|member| member.may_run());
        Self {
            attempt: placement.attempt,
            micros_per_hour: placement.micros_per_hour,
            accepted,
            ranks: ranks.map(|member| (member.allocation.node, Rank::default())).collect(),
            ..Self::default()
        }
    }

    /// Whether a rank on this node has not reported its exit.
    pub(in crate::machine) fn awaits(&self, node: NodeId) -> bool {
        self.ranks.get(&node).is_some_and(|rank| !rank.exited)
    }

    /// Whether a rank has not reported since the last metering gap.
    pub(in crate::machine) fn awaits_report(&self) -> bool {
        self.ranks.values().any(|rank| rank.asked)
    }

    pub(in crate::machine) fn is_over(&self) -> bool {
        self.ranks.values().all(|rank| rank.exited)
    }

    /// Returns when a node began to stop the attempt by itself, before the log had a stop request.
    pub(in crate::machine) fn local_stop(&self) -> Option<Timestamp> {
        let stopping = self.ranks.values().filter_map(|rank| rank.stopping).max()?;
        Some(self.started?.plus(Span(self.alive().0.saturating_sub(stopping.0))))
    }

    /// Returns the shortest lifetime of any rank killed by a fault. The attempt is free from then on.
    pub(in crate::machine) fn first_vanished(&self) -> Option<Span> {
        self.ranks
            .values()
            .filter(|rank| rank.vanished)
            .map(|rank| rank.alive)
            .min()
    }

    /// Marks a freeze as already excluded by the meter, so that later reports do not subtract it again.
    pub(in crate::machine) fn skip_frozen(&mut self, frozen: Span) {
        self.ranks
            .values_mut()
            .for_each(|rank| (rank.frozen, rank.counted) = (frozen, frozen));
    }

    /// Counts a wait for an unreachable rank as frozen. The next set of reports adds only freeze time beyond it.
    pub(in crate::machine) fn count_wait(&mut self, wait: Span) {
        self.frozen.0 = self.frozen.0.saturating_add(wait.0);
        for rank in self.ranks.values_mut() {
            rank.counted.0 = rank.counted.0.saturating_add(wait.0);
        }
    }

    /// Starts billing afresh for a gang whose ranks waited until `at` for a node that was down.
    pub(in crate::machine) fn end_stall(&mut self, at: Timestamp) {
        self.stall = at.since(self.accepted);
        (self.accepted, self.started, self.gaps) = (at, Some(at), Gaps::default());
        for rank in self.ranks.values_mut() {
            (rank.alive, rank.counted) = (Span(0), rank.frozen);
            // A gap in the log may have been a clock jump, which is no part of a lifetime.
            rank.launch = rank.launch.map(|launch| Span(launch.0 + self.log_gaps.0));
        }
        (self.log_gaps, self.removed) = (Span(0), Span(0));
        (self.frozen, self.last_frozen) = (Span(0), Span(0));
    }

    /// Removes the stall from a rank's measured lifetime, where it would count as run time in a later gap.
    pub(in crate::machine) fn without_stall(&self, node: NodeId, mut time: RunTime, at: Timestamp) -> RunTime {
        let launch = self.ranks.get(&node).and_then(|rank| rank.launch);
        let logged = launch.map_or(0, |launch| self.stall.0.saturating_sub(launch.0));
        // A rank on the node that was down may have started long before it could report that.
        let since_start = time.alive.0.saturating_add(time.exited_ago.unwrap_or_default().0);
        let elapsed = at.since(self.accepted).0 + self.removed.0;
        let measured = since_start.saturating_sub(elapsed).min(self.stall.0);
        time.alive.0 = time.alive.0.saturating_sub(logged.max(measured));
        time
    }

    /// Requests a report from every rank that has not exited.
    pub(in crate::machine) fn request_reports(&mut self) {
        self.ranks.values_mut().for_each(|rank| rank.asked = !rank.exited);
    }

    /// Records a report. Returns whether it completes a set: the last one requested, or the last exit.
    pub(in crate::machine) fn record_report(&mut self, report: &RankReport, at: Timestamp) -> bool {
        self.reconcile_clock(report, at);
        self.trim_gaps(report, at);
        let Some(rank) = self.ranks.get_mut(&report.node) else {
            return false;
        };
        let (time, was_pending) = (report.time.unwrap_or_default(), std::mem::take(&mut rank.asked));
        (rank.alive, rank.frozen) = (time.alive, rank.frozen.max(time.frozen));
        // A freeze that does not fit into the lifetime happened during the stall, which is already excluded.
        let frozen_in_stall = Span(time.frozen.0.saturating_sub(time.alive.0)).min(self.stall);
        rank.counted = rank.counted.max(frozen_in_stall);
        rank.stopping = time.stopping.or(rank.stopping);
        rank.exited |= report.exited;
        let completes = self.is_over() || (was_pending && !self.awaits_report());
        if completes {
            // The freezes of one gap overlap, and the other ranks wait for the longest.
            let new = self.ranks.values_mut().map(|rank| {
                rank.frozen
                    .0
                    .saturating_sub(std::mem::replace(&mut rank.counted, rank.frozen).0)
            });
            self.log_gaps = Span(0);
            self.last_frozen = Span(new.max().unwrap_or(0));
            self.frozen.0 = self.frozen.0.saturating_add(self.last_frozen.0);
        }
        completes
    }

    /// Returns the run time observed in the log, for a rank that exits without a measurement.
    pub(in crate::machine) fn observed(&self, at: Timestamp) -> RunTime {
        let started = self.started.filter(|_| self.gap.is_none());
        RunTime::new(started.map_or(Span(0), |started| at.since(started)), Span(0))
    }

    /// Returns the attempt's billed time, including the open billing interval.
    pub(in crate::machine) fn billed_by(&self, lease: &Lease, epoch: Epoch, at: Timestamp) -> Span {
        let running = meter::line(lease, at).filter(|line| line.epoch == epoch);
        Span(self.billed.0 + running.map_or(0, |line| meter::charged(&line).0))
    }

    /// Returns the attempt's lifetime according to a complete set of reports.
    pub(super) fn alive(&self) -> Span {
        // Running ranks report at different moments, and only the shortest figure holds for all of them.
        let shortest = self
            .ranks
            .values()
            .filter(|rank| !rank.exited)
            .map(|rank| rank.alive)
            .min();
        let alive = shortest
            .or(self.ranks.values().map(|rank| rank.alive).max())
            .unwrap_or_default();
        self.first_vanished().map_or(alive, |first| first.min(alive))
    }

    /// Compares a complete set of reports with the `billed` time.
    pub(in crate::machine) fn unbilled(&self, lease: &Lease, billed: Span, at: Timestamp) -> Unbilled {
        // Subtract first: cluster time may have stood still during a freeze.
        let ran = self
            .alive()
            .0
            .saturating_sub(self.frozen.0)
            .min(at.since(self.accepted).0);
        let stop = [self.stopped, lease.expires, self.local_stop()]
            .into_iter()
            .flatten()
            .fold(at, Timestamp::min);
        let started = self.started.unwrap_or(stop).min(stop);
        // A single rank reports after each thaw. A freeze first seen in its exit report therefore came after all of its
        // run time.
        let ended_frozen = self.is_over() && self.ranks.len() == 1;
        let frozen_earlier = self.frozen.0 - self.last_frozen.0 * u64::from(ended_frozen);
        let mut running = ran
            .min(stop.since(started).0.saturating_sub(frozen_earlier))
            .max(billed.0);
        let (mut stopping, grace) = (0, lease.requested.terms.grace.0);
        if self.is_over() {
            let rest = ran.saturating_sub(running);
            stopping = rest.min(at.since(stop).0);
            // Time not spent stopping must have elapsed before the start was reported.
            let unreported = (rest - stopping).min(started.since(self.accepted).0);
            running += if self.gap.is_some() { unreported } else { 0 };
            if lease.runs_when_isolated() && self.gap.is_some() {
                // The stop request did not reach the partitioned node.
                running += stopping.saturating_sub(grace);
            }
        }
        if self.faulted || running < billed.0 + LATENCY_MS {
            running = billed.0;
        }
        let free = if self.faulted {
            FREE_GRACE
        } else {
            FREE_GRACE.min(Span(running))
        };
        Unbilled {
            running: Span(running - billed.0),
            stopping: Span(stopping.min(grace).saturating_sub(free.0)),
            stopping_from: stop.plus(free),
        }
    }
}

impl State {
    /// Returns the attempts of a lease that are not settled.
    pub(in crate::machine) fn attempts_of(&self, lease: LeaseId) -> impl Iterator<Item = (Epoch, &Arc<AttemptTab>)> {
        let from = self.books.attempts.iter_from(&(lease, Epoch(0)));
        from.map_while(move |((of, epoch), tab)| (*of == lease).then_some((*epoch, tab)))
    }

    /// Whether the report of a rank's exit should say how long it ran.
    #[doc(hidden)]
    #[must_use]
    pub fn takes_run_time(&self, lease: LeaseId, epoch: Epoch) -> bool {
        self.books.attempts.contains_key(&(lease, epoch))
    }

    /// Whether a rank's run time is requested now; `None` once its exit is settled.
    #[doc(hidden)]
    #[must_use]
    pub fn requests_run_time(&self, lease: LeaseId, epoch: Epoch, node: NodeId) -> Option<bool> {
        let rank = self.books.attempts.get(&(lease, epoch))?.ranks.get(&node)?;
        (!rank.exited).then_some(rank.asked)
    }

    /// Returns the attempts whose run time a node must report now, and whether each one's GPUs have already been
    /// released.
    #[doc(hidden)]
    pub fn requested_run_times(&self, node: NodeId) -> impl Iterator<Item = (LeaseId, Epoch, Attempt, bool)> {
        let pending = self
            .books
            .attempts
            .iter()
            .filter(move |(_, tab)| tab.ranks.get(&node).is_some_and(|rank| rank.asked));
        pending.filter_map(move |((lease, epoch), tab)| {
            let is_released = !self.leases.get(lease)?.holds_gpus_on(*epoch, node);
            Some((*lease, *epoch, tab.attempt, is_released))
        })
    }
}
