//! Checks that workloads stop within a bounded time after their lease expires, despite crashes and partitions.
//!
//! The bound is the node lease TTL (a node may learn of the expiry only with a renewal), plus the time to stop, the
//! grace period and clock skew. Two cases are exempt: `keep` workloads, which stop only once notified, and VMs
//! suspended with their clocks.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_executor::assignment::RunKey;
use holdfast_proto::event::{Event, EventRecord};
use holdfast_proto::id::{LeaseId, NodeId};
use holdfast_proto::limits::{NODE_TTL_MS, STOP_BOUND_MS};

use super::{Checker, Observation};

/// Allowed skew between cluster time and true time, including clock steps.
const CLOCK_SKEW_MS: u64 = 2_000;
/// Extra skew allowed after a VM suspension, equal to the longest one. The suspended clock determines cluster time if a
/// second of the three clocks is also wrong.
const SUSPEND_SKEW_MS: u64 = 9_000;

#[derive(Debug)]
struct Deadline {
    grace_ms: u64,
    /// The latest expiry that the lease ever had, since a node may not know that it was shortened.
    expires_ms: u64,
}

/// The `term` checker.
#[derive(Debug, Default)]
pub struct LeaseExpiry {
    deadlines: BTreeMap<LeaseId, Deadline>,
    /// When each executing rank last started or thawed, in true time.
    executing: BTreeMap<(NodeId, RunKey), u64>,
    suspended: BTreeSet<NodeId>,
    /// The longest node lease TTL ever configured.
    ttl_ms: u64,
}

impl LeaseExpiry {
    fn replay(&mut self, record: &EventRecord) {
        let (lease, expires) = match &record.event {
            Event::LeaseRequested(requested) => {
                let deadline = Deadline {
                    grace_ms: requested.terms.grace.0,
                    expires_ms: u64::MAX,
                };
                self.deadlines.insert(requested.lease, deadline);
                return;
            }
            Event::LeaseActivated { lease, expires, .. } => (lease, *expires),
            Event::LeaseRenewed {
                lease,
                expires: Some(expires),
                ..
            } => (lease, *expires),
            Event::FieldsSet(set) if let Some(timing) = set.fields.lease_timing => {
                self.ttl_ms = self.ttl_ms.max(timing.ttl_ms());
                return;
            }
            _ => return,
        };
        if let Some(deadline) = self.deadlines.get_mut(lease) {
            let known_ms = Some(deadline.expires_ms).filter(|ms| *ms < u64::MAX).unwrap_or(0);
            deadline.expires_ms = known_ms.max(expires.0);
        }
    }

    fn check_stop(&mut self, node: NodeId, run: RunKey, at_ms: u64) -> Result<(), String> {
        let (Some(began_ms), Some(deadline)) = (self.executing.remove(&(node, run)), self.deadlines.get(&run.lease))
        else {
            return Ok(());
        };
        let due_ms = deadline.expires_ms.max(began_ms);
        let skew_ms = CLOCK_SKEW_MS + if self.suspended.is_empty() { 0 } else { SUSPEND_SKEW_MS };
        let latest_stop_ms =
            due_ms.saturating_add(NODE_TTL_MS.max(self.ttl_ms) + STOP_BOUND_MS + deadline.grace_ms + skew_ms);
        if at_ms <= latest_stop_ms {
            return Ok(());
        }
        let over_ms = at_ms - deadline.expires_ms;
        Err(format!(
            "{run} executed on {node} for {over_ms} ms after its lease expired"
        ))
    }
}

impl Checker for LeaseExpiry {
    fn name(&self) -> &'static str {
        "term"
    }

    fn observe(&mut self, observation: &Observation) -> Result<(), String> {
        match observation {
            Observation::Decided { events, .. } => events.iter().for_each(|record| self.replay(record)),
            Observation::Suspended { node } => {
                self.suspended.insert(*node);
            }
            Observation::Executes { keeps: true, .. } => {}
            Observation::Executes { node, .. } if self.suspended.contains(node) => {}
            Observation::Executes {
                node,
                run,
                executes: true,
                at_ms,
                ..
            } => drop(self.executing.insert((*node, *run), *at_ms)),
            Observation::Executes { node, run, at_ms, .. } => return self.check_stop(*node, *run, *at_ms),
            _ => {}
        }
        Ok(())
    }
}

released_names!(check::expiry);

#[cfg(test)]
mod tests {
    use holdfast_proto::id::{Attempt, Cursor, Epoch};
    use holdfast_proto::time::Timestamp;

    use super::super::Decision;
    use super::*;

    /// Runs a workload from 1 s to `until_ms`. Its lease expires at 10 s, with no grace period.
    fn outcome(until_ms: u64, renewed: bool) -> Result<(), String> {
        let lease = LeaseId::from_index(3);
        let run = RunKey {
            lease,
            epoch: Epoch(1),
            attempt: Attempt(1),
        };
        let executes = |executes, at_ms| Observation::Executes {
            node: NodeId(1),
            run,
            executes,
            keeps: false,
            at_ms,
        };
        let mut checker = LeaseExpiry::default();
        let deadline = Deadline {
            grace_ms: 0,
            expires_ms: 10_000,
        };
        checker.deadlines.insert(lease, deadline);
        checker.observe(&executes(true, 1_000))?;
        if renewed {
            let event = Event::LeaseRenewed {
                lease,
                duration: holdfast_proto::time::Span(0),
                expires: Some(Timestamp(60_000)),
            };
            let record = EventRecord {
                cursor: Cursor::default(),
                at: Timestamp(0),
                request: None,
                event,
            };
            checker.observe(&Observation::Decided {
                index: 1,
                request: None,
                decision: Decision::Effect,
                events: [record].into(),
            })?;
        }
        checker.observe(&executes(false, until_ms))
    }

    #[test]
    fn running_past_the_expiry_bound_is_caught() {
        assert_eq!(outcome(10_200, false), Ok(()));
        assert_eq!(
            outcome(10_000 + NODE_TTL_MS, false),
            Ok(()),
            "a partitioned node may stop this late"
        );
        assert!(outcome(20_000, false).is_err());
        assert_eq!(outcome(20_000, true), Ok(()));
    }
}
