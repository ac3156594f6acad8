//! Invariant 2 at the leader: a node that was given up is not renewed.
//!
//! The log says when a generation of a node is given up; from then on its work may move as soon as its last renewal has
//! run out. A question that comes in later is answered with a refusal, whoever leads: one who does not know of that yet
//! has no say. The node itself may be saved by what its own replica knows, so no harm need come of such an answer.

use std::collections::BTreeMap;

use holdfast_proto::event::Event;
use holdfast_proto::id::{Generation, NodeId};

use super::{Checker, Observation};

/// See the module.
#[derive(Debug, Default)]
pub struct Renewals {
    /// Where each generation was given up.
    given_up: BTreeMap<(NodeId, Generation), u64>,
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
                        self.given_up.insert((node, generation), *index);
                    }
                }
            }
            Observation::Renewed {
                node,
                generation,
                decided,
            } => {
                if let Some(index) = self
                    .given_up
                    .get(&(*node, *generation))
                    .filter(|index| *index <= decided)
                {
                    return Err(format!(
                        "{node} asked when index {decided} was decided, and was renewed in generation {generation}, which was \
                         given up at index {index}"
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

    /// Node 3 is given up in generation 2 at index 50, and is renewed thereafter.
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
    fn renewal_of_what_was_given_up_before_the_question_is_caught() {
        assert!(outcome(2, 50).is_err());
        assert_eq!(outcome(2, 49), Ok(()), "the question came first");
        assert_eq!(outcome(3, 50), Ok(()), "it has returned");
    }
}
