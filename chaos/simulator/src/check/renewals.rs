//! Checks that no leader renews a node lease whose generation was declared unreachable.
//!
//! Once `NodeUnreachable` commits, the node's workloads may fail over as soon as its last renewal expires. No later
//! request may be granted, even by a leader that has not applied that entry yet. Renewals are checked directly because
//! the node's own replica may know of the entry and mask the bug.

use std::collections::BTreeMap;

use holdfast_proto::event::Event;
use holdfast_proto::id::{Generation, NodeId};

use super::{Checker, Observation};

/// The `renewals` checker.
#[derive(Debug, Default)]
pub struct Renewals {
    /// Log index at which each generation was declared unreachable.
    unreachable_at: BTreeMap<(NodeId, Generation), u64>,
}

impl Checker for Renewals {
    fn name(&self) -> &'static str {
        "renewals"
    }

    fn observe(&mut self, observation: &Observation) -> Result<(), String> {
        match observation {
            Observation::Decided { index, events, .. } => {
                for record in events.iter() {
                    if let Event::NodeUnreachable { node, generation } = record.event {
                        self.unreachable_at.insert((node, generation), *index);
                    }
                }
            }
            Observation::Renewed {
                node,
                generation,
                decided: commit_index,
            } => {
                if let Some(index) = self
                    .unreachable_at
                    .get(&(*node, *generation))
                    .filter(|index| *index <= commit_index)
                {
                    return Err(format!(
                        "{node} was renewed at commit index {commit_index} in generation {generation}, which was \
                         declared unreachable at index {index}"
                    ));
                }
            }
            _ => {}
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use holdfast_proto::event::EventRecord;
    use holdfast_proto::id::Cursor;
    use holdfast_proto::time::Timestamp;

    use super::super::Decision;
    use super::*;

    /// Declares generation 2 of node 3 unreachable at index 50, then checks a renewal.
    fn outcome(generation: u64, decided: u64) -> Result<(), String> {
        let mut checker = Renewals::default();
        let record = EventRecord {
            cursor: Cursor::default(),
            at: Timestamp(0),
            request: None,
            event: Event::NodeUnreachable {
                node: NodeId(3),
                generation: Generation(2),
            },
        };
        checker.observe(&Observation::Decided {
            index: 50,
            request: None,
            decision: Decision::Effect,
            events: [record].into(),
        })?;
        checker.observe(&Observation::Renewed {
            node: NodeId(3),
            generation: Generation(generation),
            decided,
        })
    }

    #[test]
    fn renewal_of_an_unreachable_generation_is_caught() {
        assert!(outcome(2, 50).is_err());
        assert_eq!(outcome(2, 49), Ok(()), "the request arrived first");
        assert_eq!(outcome(3, 50), Ok(()), "the node returned with a new generation");
    }
}
