//! Checks that the log shows at most one running attempt per lease, across migrations and node losses.
//!
//! An attempt runs from `AllocationStarted` until it exits, its allocation or lease ends, or its node is lost. All
//! ranks of a gang belong to the same attempt.

use std::collections::BTreeMap;

use holdfast_proto::event::{Event, EventRecord};
use holdfast_proto::id::{Attempt, Epoch, LeaseId, NodeId};

use super::{Checker, Observation};

type AttemptKey = (Epoch, Attempt);

/// The `attempts` checker.
#[derive(Debug, Default)]
pub struct Attempts {
    running: BTreeMap<(LeaseId, NodeId), AttemptKey>,
}

impl Attempts {
    fn start(&mut self, index: u64, lease: LeaseId, node: NodeId, start: AttemptKey) -> Result<(), String> {
        let ranks = (lease, NodeId(0))..=(lease, NodeId(u64::MAX));
        let other = self.running.range(ranks).find(|(_, running)| **running != start);
        let violation = other.map(|((_, other_node), (epoch, attempt))| {
            let (new_epoch, new_attempt) = start;
            format!(
                "index {index}: {lease} starts on {node} as epoch {new_epoch}, attempt {new_attempt}, while epoch {epoch}, \
                 attempt {attempt} runs on {other_node}"
            )
        });
        self.running.insert((lease, node), start);
        violation.map_or(Ok(()), Err)
    }

    fn replay(&mut self, record: &EventRecord) -> Result<(), String> {
        match &record.event {
            Event::AllocationStarted {
                lease,
                epoch,
                attempt,
                node,
            } => return self.start(record.cursor.index, *lease, *node, (*epoch, *attempt)),
            Event::AllocationExited {
                lease,
                epoch,
                attempt,
                node,
                ..
            } => self
                .running
                .retain(|member, start| *member != (*lease, *node) || *start != (*epoch, *attempt)),
            Event::AllocationEnded { lease, epoch, node } => self
                .running
                .retain(|member, start| *member != (*lease, *node) || start.0 != *epoch),
            Event::LeaseEnded { lease, .. } => self.running.retain(|(of, _), _| of != lease),
            Event::NodeLost { node, .. } => self.running.retain(|(_, on), _| on != node),
            _ => {}
        }
        Ok(())
    }
}

impl Checker for Attempts {
    fn name(&self) -> &'static str {
        "attempts"
    }

    fn observe(&mut self, observation: &Observation) -> Result<(), String> {
        match observation {
            Observation::Decided { events, .. } => events.iter().try_for_each(|record| self.replay(record)),
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use holdfast_proto::id::{Cursor, Generation};
    use holdfast_proto::placement::Exit;
    use holdfast_proto::time::Timestamp;

    use super::super::Decision;
    use super::*;

    fn started(epoch: u32, attempt: u32, node: u64) -> Event {
        Event::AllocationStarted {
            lease: LeaseId::from_index(1),
            epoch: Epoch(epoch),
            attempt: Attempt(attempt),
            node: NodeId(node),
        }
    }

    fn exited(epoch: u32, attempt: u32, node: u64) -> Event {
        Event::AllocationExited {
            lease: LeaseId::from_index(1),
            epoch: Epoch(epoch),
            attempt: Attempt(attempt),
            node: NodeId(node),
            exit: Exit::Stopped,
        }
    }

    fn passes(history: Vec<Event>) -> bool {
        let mut checker = Attempts::default();
        history.into_iter().zip(1..).all(|(event, index)| {
            let record = EventRecord {
                cursor: Cursor { index, sub: 0 },
                at: Timestamp(index),
                request: None,
                event,
            };
            let decided = Observation::Decided {
                index,
                request: None,
                decision: Decision::Effect,
                events: [record].into(),
            };
            checker.observe(&decided).is_ok()
        })
    }

    #[test]
    fn next_attempt_may_start_after_all_ranks_exit() {
        let gang = [started(1, 1, 7), started(1, 1, 8), exited(1, 1, 7), exited(1, 1, 8)];
        assert!(passes([gang.to_vec(), vec![started(1, 2, 7)]].concat()));
    }

    #[test]
    fn overlapping_attempts_are_caught() {
        assert!(!passes(vec![started(1, 1, 7), started(2, 1, 8)]));
        assert!(!passes(vec![
            started(1, 1, 7),
            started(1, 1, 8),
            exited(1, 1, 7),
            started(1, 2, 7)
        ]));
        assert!(!passes(vec![started(1, 1, 7), exited(1, 2, 7), started(2, 1, 8)]));
    }

    #[test]
    fn node_loss_ends_its_attempt() {
        let lost = Event::NodeLost {
            node: NodeId(7),
            generation: Generation(1),
        };
        assert!(passes(vec![started(1, 1, 7), lost, started(2, 1, 8)]));
    }
}
