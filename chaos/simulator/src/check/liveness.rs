//! Checks liveness: every requested lease eventually ends.
//!
//! After healing all faults, the simulation releases every lease and runs a final one on all devices. Any lease that is
//! still queued, running or ending after that is stuck.

use std::collections::BTreeMap;

use holdfast_proto::event::{Event, EventRecord};
use holdfast_proto::id::LeaseId;

use super::{Checker, Observation};

/// The lease liveness checker, named `owed` in reports.
#[derive(Debug, Default)]
pub struct LeaseLiveness {
    /// Name of the latest event of each lease that has not ended.
    open: BTreeMap<LeaseId, &'static str>,
    all_released: bool,
}

impl LeaseLiveness {
    fn replay(&mut self, record: &EventRecord) {
        let lease = match &record.event {
            Event::LeaseRequested(requested) => requested.lease,
            Event::LeaseEnded { lease, .. } => {
                self.open.remove(lease);
                return;
            }
            Event::PlacementCommitted { lease, .. }
            | Event::StartAccepted { lease, .. }
            | Event::LeaseActivated { lease, .. }
            | Event::LeaseFrozen { lease, .. }
            | Event::LeaseThawed { lease, .. }
            | Event::AttemptEnded { lease, .. }
            | Event::LeaseMigrating { lease, .. }
            | Event::LeaseEnding { lease, .. } => *lease,
            _ => return,
        };
        self.open.insert(lease, record.event.name());
    }
}

impl Checker for LeaseLiveness {
    fn name(&self) -> &'static str {
        "owed"
    }

    fn observe(&mut self, observation: &Observation) -> Result<(), String> {
        match observation {
            // A log entry was committed.
            Observation::Decided { events, .. } => events.iter().for_each(|record| self.replay(record)),
            // The run is over: all faults are healed and all leases released.
            Observation::GivenBack => self.all_released = true,
            _ => {}
        }
        Ok(())
    }

    fn finish(&mut self) -> Result<(), String> {
        match self.open.iter().next().filter(|_| self.all_released) {
            None => Ok(()),
            Some((lease, last)) => Err(format!(
                "{} leases never ended; the first is {lease}, whose last event is {last}",
                self.open.len()
            )),
        }
    }
}

released_names!(check::liveness);

#[cfg(test)]
mod tests {
    use holdfast_proto::id::{Cursor, NodeId};
    use holdfast_proto::lease::EndReason;
    use holdfast_proto::time::Timestamp;

    use super::super::Decision;
    use super::*;

    fn outcome(events: Vec<Event>, all_released: bool) -> Result<(), String> {
        let mut checker = LeaseLiveness::default();
        let record = |event| EventRecord {
            cursor: Cursor::default(),
            at: Timestamp(0),
            request: None,
            event,
        };
        checker.observe(&Observation::Decided {
            index: 1,
            request: None,
            decision: Decision::Effect,
            events: events.into_iter().map(record).collect(),
        })?;
        if all_released {
            checker.observe(&Observation::GivenBack)?;
        }
        checker.finish()
    }

    #[test]
    fn released_lease_that_never_ends_is_caught() {
        let lease = LeaseId::from_index(7);
        let frozen = Event::LeaseFrozen { lease, node: NodeId(1) };
        let ended = Event::LeaseEnded {
            lease,
            reason: EndReason::Released,
            exit_code: None,
        };
        assert_eq!(outcome(vec![frozen.clone(), ended], true), Ok(()));
        assert_eq!(
            outcome(vec![frozen.clone()], false),
            Ok(()),
            "an aborted run is not checked"
        );
        let text = outcome(vec![frozen], true).unwrap_err();
        assert!(text.contains("lease-7") && text.contains("lease-frozen"), "{text}");
    }
}
