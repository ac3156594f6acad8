//! Checks that every subscriber receives the committed events in log order, without gaps or duplicates.
//!
//! This must hold across restarts and when a subscriber switches replicas. Retention never deletes events in a
//! simulation, so some replica can always serve them eventually.

use std::collections::BTreeMap;

use holdfast_proto::id::Cursor;

use super::{Checker, Observation};
use crate::trace::digest;

/// The `streams` checker.
#[derive(Debug, Default)]
pub struct Streams {
    /// Digest of every committed event.
    committed: BTreeMap<Cursor, u64>,
    /// Each subscriber's position.
    cursors: BTreeMap<u64, Cursor>,
}

impl Streams {
    fn receive(&mut self, subscriber: u64, cursor: Cursor, content: u64) -> Result<(), String> {
        let before = self.cursors.insert(subscriber, cursor);
        let committed = match before {
            Some(before) if before >= cursor => {
                return Err(format!("subscriber {subscriber} received {cursor} after {before}"));
            }
            Some(before) => self.committed.range(before..).find(|(at, _)| **at > before),
            None => self.committed.iter().next(),
        };
        match committed {
            Some((next, expected)) if *next == cursor && *expected == content => Ok(()),
            Some((next, _)) if *next == cursor => Err(format!(
                "subscriber {subscriber} received an event at {cursor} that differs from the committed one"
            )),
            Some((next, _)) => Err(format!(
                "subscriber {subscriber} received {cursor}; the next event was {next}"
            )),
            None => Err(format!(
                "subscriber {subscriber} received {cursor}, which was never committed"
            )),
        }
    }
}

impl Checker for Streams {
    fn name(&self) -> &'static str {
        "streams"
    }

    fn observe(&mut self, observation: &Observation) -> Result<(), String> {
        match observation {
            Observation::Decided { events, .. } => {
                let committed = events.iter().map(|record| (record.cursor, digest(&record.encode())));
                self.committed.extend(committed);
                Ok(())
            }
            Observation::Received {
                subscriber,
                cursor,
                content,
                ..
            } => self.receive(*subscriber, *cursor, *content),
            Observation::Skipped { subscriber, through } => {
                let before = self.cursors.insert(*subscriber, *through).unwrap_or_default();
                Err(format!(
                    "subscriber {subscriber} is at {before}, and no replica has the events from there to {through}"
                ))
            }
            _ => Ok(()),
        }
    }

    fn finish(&mut self) -> Result<(), String> {
        let Some((last, _)) = self.committed.iter().next_back() else {
            return Ok(());
        };
        match self.cursors.iter().find(|(_, at)| *at < last) {
            None => Ok(()),
            Some((subscriber, at)) => Err(format!(
                "subscriber {subscriber} is still at {at} of {last} after the cluster healed"
            )),
        }
    }
}

#[cfg(test)]
mod tests {
    use holdfast_proto::event::{Event, EventRecord};
    use holdfast_proto::id::NodeId;
    use holdfast_proto::time::Timestamp;

    use super::super::Decision;
    use super::*;

    fn record(index: u64, sub: u32, level: u32) -> EventRecord {
        let event = Event::MachineLevelRaised { level };
        EventRecord {
            cursor: Cursor { index, sub },
            at: Timestamp(index),
            request: None,
            event,
        }
    }

    /// Commits events at (1, 0), (1, 1), (3, 0) and (4, 0), then delivers `received` to a subscriber.
    fn outcome(received: &[EventRecord]) -> Result<(), String> {
        let mut checker = Streams::default();
        for events in [
            vec![record(1, 0, 1), record(1, 1, 2)],
            vec![record(3, 0, 3)],
            vec![record(4, 0, 4)],
        ] {
            let index = events[0].cursor.index;
            let decided = Observation::Decided {
                index,
                request: None,
                decision: Decision::Effect,
                events: events.into(),
            };
            checker.observe(&decided)?;
        }
        for record in received {
            let content = digest(&record.encode());
            let (subscriber, from) = (1, NodeId(1));
            checker.observe(&Observation::Received {
                subscriber,
                from,
                cursor: record.cursor,
                content,
            })?;
        }
        checker.finish()
    }

    #[test]
    fn complete_stream_may_skip_indexes_without_events() {
        assert_eq!(
            outcome(&[record(1, 0, 1), record(1, 1, 2), record(3, 0, 3), record(4, 0, 4)]),
            Ok(())
        );
    }

    #[test]
    fn events_that_no_replica_has_are_caught() {
        let mut checker = Streams::default();
        let skipped = Observation::Skipped {
            subscriber: 1,
            through: Cursor { index: 2, sub: 0 },
        };
        assert!(checker.observe(&skipped).is_err());
    }

    #[test]
    fn gap_is_caught() {
        assert!(outcome(&[record(1, 0, 1), record(3, 0, 3)]).is_err());
        assert!(outcome(&[record(1, 1, 2)]).is_err());
    }

    #[test]
    fn duplicate_is_caught() {
        assert!(outcome(&[record(1, 0, 1), record(1, 0, 1)]).is_err());
    }

    #[test]
    fn cursor_regression_is_caught() {
        assert!(outcome(&[record(1, 0, 1), record(1, 1, 2), record(1, 0, 1)]).is_err());
    }

    #[test]
    fn wrong_content_is_caught() {
        assert!(outcome(&[record(1, 0, 9)]).is_err());
    }

    #[test]
    fn uncommitted_event_is_caught() {
        let all = [
            record(1, 0, 1),
            record(1, 1, 2),
            record(3, 0, 3),
            record(4, 0, 4),
            record(5, 0, 5),
        ];
        assert!(outcome(&all).is_err());
    }

    #[test]
    fn stream_that_never_catches_up_is_caught() {
        assert!(outcome(&[record(1, 0, 1)]).is_err());
    }
}
