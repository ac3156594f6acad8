//! Faults that a node infers from missing renewals of its node lease.

use holdfast_proto::event::NodeWork;

use super::{Line, list};

/// A leader with a quorum renews an expired node lease, or commits something, within this time.
const STALL_MS: u64 = 3_000;
/// Supervisors have reported their frozen time this long after the first renewal.
const FROZEN_REPORT_MS: u64 = 10_000;

/// Detects a leader that is reachable but has no quorum. Holds the applied index and when it was first seen.
#[derive(Default)]
pub(super) struct Stall(Option<(u64, u64)>);

impl Stall {
    /// `is_waiting`: this follower is in contact with a leader, but has no renewal.
    pub(super) fn since_ms(&mut self, now_ms: u64, is_waiting: bool, applied: u64) -> Option<u64> {
        let unchanged = self.0.filter(|(index, _)| *index == applied);
        self.0 = is_waiting.then_some(unchanged.unwrap_or((applied, now_ms)));
        let (_, since_ms) = self.0?;
        (now_ms >= since_ms + STALL_MS).then_some(since_ms)
    }
}

/// Workloads of the previous daemon. Only their supervisors know their deadlines, so a freeze shows in their frozen time.
pub(super) struct AdoptedWorkloads {
    work: Vec<NodeWork>,
    renewed_ms: Option<u64>,
}

impl AdoptedWorkloads {
    pub(super) fn new(work: Vec<NodeWork>) -> Self {
        Self { work, renewed_ms: None }
    }

    pub(super) fn line(&mut self, now_ms: u64, is_renewed: bool, work: &[NodeWork]) -> Option<Line> {
        self.renewed_ms = self.renewed_ms.or(is_renewed.then_some(now_ms));
        if now_ms > self.renewed_ms? + FROZEN_REPORT_MS || !is_renewed {
            self.work.clear();
        }
        let frozen = self.work.extract_if(.., |old| {
            work.iter()
                .any(|new| new.lease == old.lease && new.frozen.0 > old.frozen.0)
        });
        let leases = list(frozen.map(|old| format!("{} was frozen", old.lease)));
        (!leases.is_empty()).then(|| Line {
            is_fault: true,
            text: format!("this node's lease expired: {leases} until this daemon's first renewal"),
        })
    }
}

#[cfg(test)]
mod tests {
    use holdfast_proto::id::{Attempt, Epoch, LeaseId};
    use holdfast_proto::time::Span;

    use super::*;

    #[test]
    fn heartbeats_without_renewals_or_commits_are_a_stall() {
        let mut stall = Stall::default();
        assert_eq!(stall.since_ms(0, true, 7), None);
        assert_eq!(stall.since_ms(4_000, true, 8), None);
        assert_eq!(stall.since_ms(7_000, true, 8), Some(4_000));
        assert_eq!(stall.since_ms(8_000, false, 8), None);
        assert_eq!(stall.since_ms(9_000, true, 8), None);
    }

    #[test]
    fn a_freeze_before_the_first_renewal_is_logged_once() {
        let work = |ms| {
            vec![NodeWork {
                lease: LeaseId::from_index(7),
                epoch: Epoch(1),
                attempt: Attempt::default(),
                frozen: Span(ms),
            }]
        };
        let mut adopted = AdoptedWorkloads::new(work(500));
        assert_eq!(adopted.line(0, false, &work(500)), None);
        assert_eq!(adopted.line(130_000, true, &work(500)), None);
        assert!(adopted.line(134_000, true, &work(10_500)).is_some());
        assert_eq!(adopted.line(138_000, true, &work(10_500)), None);
    }
}
