//! Checks mutual exclusion and fencing of a lease's attempts:
//!
//! - At most one attempt executes, and only after its start is committed.
//! - It has stopped before its node is declared lost or its devices are freed.
//! - Fencing gates reject writes from superseded attempts.
//!
//! The checker observes the processes themselves, in true time. Duplicates are allowed under the `keep` isolation
//! policy and on a VM that was suspended with its clocks; fencing still applies to them.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_executor::assignment::RunKey;
use holdfast_proto::event::{Event, EventRecord};
use holdfast_proto::id::{Attempt, Epoch, LeaseId, NodeId};

use super::{Checker, Observation};

/// Identifies an attempt within a lease. Newer attempts compare greater.
type AttemptKey = (Epoch, Attempt);

/// The `one-copy` checker.
#[derive(Debug, Default)]
pub struct MutualExclusion {
    /// The executing ranks, and whether each may have a duplicate.
    executing: BTreeMap<LeaseId, BTreeMap<(AttemptKey, NodeId), bool>>,
    /// The newest attempt that has executed.
    newest: BTreeMap<LeaseId, AttemptKey>,
    /// The latest attempt whose start is committed.
    accepted: BTreeMap<LeaseId, AttemptKey>,
    lost: BTreeSet<NodeId>,
    /// Nodes that were suspended with their clocks, whose workloads may have duplicates.
    suspended: BTreeSet<NodeId>,
}

impl MutualExclusion {
    fn check_start(&mut self, node: NodeId, run: RunKey, may_duplicate: bool) -> Result<(), String> {
        let start = (run.epoch, run.attempt);
        let may_duplicate = may_duplicate || self.suspended.contains(&node);
        let others = self.executing.entry(run.lease).or_default();
        let mut exclusive = others
            .iter()
            .filter(|(_, may_duplicate)| !**may_duplicate)
            .map(|(member, _)| *member);
        let other = exclusive.find(|(other, _)| *other != start);
        let twice = others.insert((start, node), may_duplicate).is_some();
        let newest = self.newest.entry(run.lease).or_insert(start);
        let before = std::mem::replace(newest, start.max(*newest));
        if self.accepted.get(&run.lease).is_none_or(|accepted| *accepted < start) {
            return Err(format!("{run} executes on {node} before its start is committed"));
        }
        if may_duplicate {
            return Ok(());
        }
        if let Some(((epoch, attempt), on)) = other {
            return Err(format!(
                "{run} executes on {node} while attempt {attempt} of epoch {epoch} executes on {on}"
            ));
        }
        if twice || self.lost.contains(&node) {
            let why = if twice {
                "for the second time"
            } else {
                "though the node is lost"
            };
            return Err(format!("{run} executes on {node} {why}"));
        }
        if before > start {
            let (epoch, attempt) = before;
            return Err(format!(
                "{run} executes on {node} after attempt {attempt} of epoch {epoch} had begun"
            ));
        }
        Ok(())
    }

    fn suspend(&mut self, node: NodeId) {
        self.suspended.insert(node);
        let ranks = self.executing.values_mut().flatten();
        ranks
            .filter(|((_, on), _)| *on == node)
            .for_each(|(_, may_duplicate)| *may_duplicate = true);
    }

    fn check_fencing(&self, run: RunKey) -> Result<(), String> {
        let newest = self.newest.get(&run.lease).copied().unwrap_or_default();
        if newest <= (run.epoch, run.attempt) {
            return Ok(());
        }
        let (epoch, attempt) = newest;
        Err(format!(
            "a fencing gate accepted a write from {run} after attempt {attempt} of epoch {epoch} started"
        ))
    }

    /// Fails if a rank is still executing although `record` implies that it has stopped.
    fn check_stopped(
        &self,
        record: &EventRecord,
        stopped: impl Fn(LeaseId, AttemptKey, NodeId) -> bool,
    ) -> Result<(), String> {
        for (lease, ranks) in &self.executing {
            let runs = ranks
                .iter()
                .find(|((start, node), may_duplicate)| !**may_duplicate && stopped(*lease, *start, *node));
            if let Some((((epoch, attempt), node), _)) = runs {
                return Err(format!(
                    "{} at {} while attempt {attempt} of epoch {epoch} of {lease} executes on {node}",
                    record.event.name(),
                    record.cursor
                ));
            }
        }
        Ok(())
    }

    fn replay(&mut self, record: &EventRecord) -> Result<(), String> {
        match &record.event {
            Event::StartAccepted { lease, epoch, attempt } => {
                self.accepted.insert(*lease, (*epoch, *attempt));
                Ok(())
            }
            Event::NodeLost { node, .. } => {
                self.lost.insert(*node);
                self.check_stopped(record, |_, _, on| on == *node)
            }
            Event::NodeReturned { node, .. } => {
                self.lost.remove(node);
                Ok(())
            }
            Event::AllocationEnded { lease, epoch, node } => self.check_stopped(record, |of, (in_epoch, _), on| {
                (of, in_epoch, on) == (*lease, *epoch, *node)
            }),
            Event::LeaseEnded { lease, .. } => self.check_stopped(record, |of, _, _| of == *lease),
            _ => Ok(()),
        }
    }
}

impl Checker for MutualExclusion {
    fn name(&self) -> &'static str {
        "one-copy"
    }

    fn observe(&mut self, observation: &Observation) -> Result<(), String> {
        match observation {
            // `keeps` means that the lease has the `keep` isolation policy.
            Observation::Executes {
                node,
                run,
                executes: true,
                keeps,
                ..
            } => self.check_start(*node, *run, *keeps),
            Observation::Executes { node, run, .. } => {
                if let Some(ranks) = self.executing.get_mut(&run.lease) {
                    ranks.remove(&((run.epoch, run.attempt), *node));
                }
                Ok(())
            }
            Observation::Suspended { node } => {
                self.suspend(*node);
                Ok(())
            }
            // A fencing gate accepted a write from this attempt.
            Observation::Took { run } => self.check_fencing(*run),
            // A log entry was committed.
            Observation::Decided { events, .. } => events.iter().try_for_each(|record| self.replay(record)),
            _ => Ok(()),
        }
    }
}

released_names!(check::exclusion);

#[cfg(test)]
mod tests {
    use holdfast_proto::id::{Cursor, Generation};
    use holdfast_proto::lease::EndReason;
    use holdfast_proto::time::Timestamp;

    use super::super::Decision;
    use super::*;

    const LEASE: LeaseId = LeaseId { cell: 0, index: 5 };

    fn run(epoch: u32, attempt: u32) -> RunKey {
        RunKey {
            lease: LEASE,
            epoch: Epoch(epoch),
            attempt: Attempt(attempt),
        }
    }

    fn executes(on: u64, epoch: u32, attempt: u32, executes: bool) -> Observation {
        Observation::Executes {
            node: NodeId(on),
            run: run(epoch, attempt),
            executes,
            keeps: false,
            at_ms: 0,
        }
    }

    fn decided(event: Event) -> Observation {
        let record = EventRecord {
            cursor: Cursor::default(),
            at: Timestamp(0),
            request: None,
            event,
        };
        Observation::Decided {
            index: 1,
            request: None,
            decision: Decision::Effect,
            events: [record].into(),
        }
    }

    fn accepted(epoch: u32, attempt: u32) -> Observation {
        decided(Event::StartAccepted {
            lease: LEASE,
            epoch: Epoch(epoch),
            attempt: Attempt(attempt),
        })
    }

    fn lost(node: u64) -> Observation {
        decided(Event::NodeLost {
            node: NodeId(node),
            generation: Generation(1),
        })
    }

    fn returned(node: u64) -> Observation {
        decided(Event::NodeReturned {
            node: NodeId(node),
            generation: Generation(2),
            work: Vec::new(),
        })
    }

    fn outcome(history: &[Observation]) -> Result<(), String> {
        let mut checker = MutualExclusion::default();
        history.iter().try_for_each(|observation| checker.observe(observation))
    }

    #[test]
    fn gang_may_migrate_after_all_ranks_stop() {
        let history = [
            accepted(1, 1),
            executes(1, 1, 1, true),
            executes(2, 1, 1, true),
            executes(2, 1, 1, false),
            executes(1, 1, 1, false),
            lost(1),
            accepted(2, 1),
            executes(3, 2, 1, true),
            Observation::Took { run: run(2, 1) },
        ];
        assert_eq!(outcome(&history), Ok(()));
    }

    #[test]
    fn two_attempts_that_execute_at_once_are_caught() {
        let first = [accepted(1, 1), executes(1, 1, 1, true)];
        for (epoch, attempt) in [(1, 2), (2, 1)] {
            let second = [accepted(epoch, attempt), executes(2, epoch, attempt, true)];
            assert!(outcome(&[first.clone(), second].concat()).is_err());
        }
        assert!(outcome(&[&first[..], &[executes(1, 1, 1, true)]].concat()).is_err());
    }

    #[test]
    fn keep_policy_allows_duplicates_but_not_stale_writes() {
        let keeps = |on, epoch| Observation::Executes {
            node: NodeId(on),
            run: run(epoch, 1),
            executes: true,
            keeps: true,
            at_ms: 0,
        };
        let mut history = vec![accepted(1, 1), keeps(1, 1), lost(1), accepted(2, 1), keeps(2, 2)];
        assert_eq!(outcome(&history), Ok(()));
        history.push(Observation::Took { run: run(1, 1) });
        assert!(outcome(&history).is_err());
    }

    #[test]
    fn suspended_vm_allows_duplicates_but_not_stale_writes() {
        let suspended = Observation::Suspended { node: NodeId(1) };
        let mut history = vec![
            accepted(1, 1),
            executes(1, 1, 1, true),
            suspended,
            lost(1),
            accepted(2, 1),
            executes(2, 2, 1, true),
        ];
        assert_eq!(outcome(&history), Ok(()));
        let third = [accepted(3, 1), executes(3, 3, 1, true)];
        assert!(
            outcome(&[&history[..], &third].concat()).is_err(),
            "the second attempt's node was never suspended"
        );
        history.push(Observation::Took { run: run(1, 1) });
        assert!(outcome(&history).is_err());
    }

    #[test]
    fn uncommitted_start_is_caught() {
        assert!(outcome(&[executes(1, 1, 1, true)]).is_err());
        assert!(outcome(&[accepted(1, 1), executes(1, 1, 2, true)]).is_err());
    }

    #[test]
    fn thaw_of_a_superseded_attempt_is_caught() {
        let history = [
            accepted(1, 1),
            executes(1, 1, 1, true),
            executes(1, 1, 1, false),
            accepted(2, 1),
            executes(2, 2, 1, true),
            executes(2, 2, 1, false),
            executes(1, 1, 1, true),
        ];
        assert_eq!(outcome(&history[..6]), Ok(()));
        assert!(outcome(&history).is_err());
    }

    #[test]
    fn workload_executing_on_a_lost_node_is_caught() {
        let runs = [accepted(1, 1), executes(1, 1, 1, true)];
        assert!(outcome(&[&runs[..], &[lost(1)]].concat()).is_err());
        assert_eq!(outcome(&[&runs[..], &[lost(2)]].concat()), Ok(()));
        let frozen = [lost(1), accepted(1, 1), executes(1, 1, 1, true)];
        assert!(outcome(&frozen).is_err());
        assert_eq!(outcome(&[&[lost(1), returned(1)], &runs[..]].concat()), Ok(()));
    }

    #[test]
    fn end_logged_while_still_executing_is_caught() {
        let runs = [accepted(1, 1), executes(1, 1, 1, true)];
        let freed = |node| {
            decided(Event::AllocationEnded {
                lease: LEASE,
                epoch: Epoch(1),
                node: NodeId(node),
            })
        };
        assert!(outcome(&[&runs[..], &[freed(1)]].concat()).is_err());
        assert_eq!(outcome(&[&runs[..], &[freed(2)]].concat()), Ok(()));
        let ended = decided(Event::LeaseEnded {
            lease: LEASE,
            reason: EndReason::Completed,
            exit_code: Some(0),
        });
        assert!(outcome(&[&runs[..], &[ended]].concat()).is_err());
    }
}
