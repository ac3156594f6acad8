//! Log lines for committed events. Voters log all of them, and other nodes those about themselves and their leases.

use std::collections::BTreeSet;

use holdfast_client::history::wording;
use holdfast_proto::device::Grade;
use holdfast_proto::event::{Event, EventRecord};
use holdfast_proto::fields::Entity;
use holdfast_proto::id::{LeaseId, NodeId};
use holdfast_proto::lease::Isolation;
use holdfast_proto::placement::Exit;
use holdfast_storage::machine::State;

use super::{Line, label, list};

#[derive(Default)]
pub(super) struct Describer {
    /// The log index and lease of the last requested migration, which must not be logged as a failover.
    planned: Option<(u64, LeaseId)>,
    /// Nodes in planned downtime. Tracked here because the state clears that status when the next daemon registers,
    /// which may precede `NodeLost`.
    stopped: BTreeSet<NodeId>,
}

impl Describer {
    /// `state` has applied the record, and possibly later ones.
    pub(super) fn line(&mut self, state: &State, me: NodeId, record: &EventRecord) -> Option<Line> {
        let (is_own, (is_fault, text)) = match record.event.lease() {
            Some(lease) => {
                let line = self.of_lease(state, lease, record)?;
                (state.leases_on(me).contains(&lease), line)
            }
            // `SilenceEnded`: a quorum outage has ended.
            None if let Event::SilenceEnded { since } = record.event => {
                let text = format!("the quorum is back after {} without a commit", record.at.since(since));
                (false, (false, text))
            }
            None => {
                let (node, is_fault, text) = of_node(state, &record.event, &mut self.stopped)?;
                (node == me, (is_fault, format!("node {} {text}", label(state, node))))
            }
        };
        (is_own || state.cluster.voters.contains(&me)).then_some(Line { is_fault, text })
    }

    fn of_lease(&mut self, state: &State, id: LeaseId, record: &EventRecord) -> Option<(bool, String)> {
        let (lease, entry) = (state.leases.get(&id), Some((record.cursor.index, id)));
        let freezes = lease.is_none_or(|lease| lease.requested.terms.isolation == Isolation::Freeze);
        Some(match &record.event {
            Event::LeaseEvicted { .. }
            | Event::LeasePreempted { .. }
            | Event::LeaseDisplaced { .. }
            | Event::PlacementAbandoned { .. } => {
                self.planned = entry;
                return None;
            }
            Event::LeaseMigrating { reason, .. } => {
                // The details may quote a tenant's files, and support bundles keep these lines.
                let reason = wording::reason(without_details(reason));
                match self.planned == entry {
                    true => (false, format!("{id} is moving: {reason}")),
                    false => (true, format!("{id} is waiting for failover: {reason}")),
                }
            }
            Event::LeaseFrozen { node, .. } => {
                let status = if freezes { "frozen" } else { "unreachable" };
                (
                    true,
                    format!("{id} is {status}: {} does not respond", label(state, *node)),
                )
            }
            Event::LeaseThawed { node, .. } => {
                let status = if freezes { "thawed" } else { "reconnected" };
                (false, format!("{id} is {status}: {} is back", label(state, *node)))
            }
            Event::AllocationExited {
                node,
                exit: Exit::Vanished,
                ..
            } => (true, format!("{id} lost its processes on {}", label(state, *node))),
            Event::LeaseActivated { epoch, attempt, .. } if epoch.0 > 1 || attempt.0 > 1 => {
                let nodes = list(lease?.nodes().map(|node| label(state, node)));
                (
                    false,
                    format!("{id} is running again on {nodes} (epoch {epoch}, attempt {attempt})"),
                )
            }
            _ => return None,
        })
    }
}

/// Stored format: a migration's reason is `SUMMARY` or `SUMMARY: DETAILS`.
fn without_details(reason: &str) -> &str {
    reason.split_once(": ").map_or(reason, |(summary, _)| summary)
}

fn of_node(state: &State, event: &Event, stopped: &mut BTreeSet<NodeId>) -> Option<(NodeId, bool, String)> {
    let is_planned = |node: &NodeId| {
        let is_drained = state.drains.get(node).is_some_and(|drain| drain.drained.is_some());
        is_drained || (state.is_stopping(*node) && state.leases_on(*node).is_empty())
    };
    Some(match event {
        Event::NodeUnreachable { node, .. } if is_planned(node) => {
            stopped.insert(*node);
            (*node, false, "is down as planned".to_owned())
        }
        Event::NodeUnreachable { node, .. } => {
            stopped.remove(node);
            (*node, true, "is unreachable".to_owned())
        }
        Event::NodeLost { node, .. } if !stopped.remove(node) && !is_planned(node) => {
            (*node, true, "is lost: its node lease expired".to_owned())
        }
        Event::NodeReturned { node, .. } => (*node, false, "has returned".to_owned()),
        Event::NodeDraining { node, until } => (*node, false, format!("is draining, with the deadline {until}")),
        Event::NodeDrained { node } => (*node, false, "is drained".to_owned()),
        Event::NodeRemoved { node } => (*node, false, "was removed".to_owned()),
        Event::FieldsSet(set) => match (&set.entity, set.fields.stopping) {
            (Entity::Node(node), Some(_)) => (*node, false, "has announced a stop or restart".to_owned()),
            _ => return None,
        },
        // `edge` is the GPU's transition to a new health grade.
        Event::DeviceGraded { node, edge } => {
            let grade = format!("{:?}", edge.grade).to_lowercase();
            // A GPU is often dirty for a moment after a healthy job.
            let is_fault = !matches!(edge.grade, Grade::Healthy | Grade::Dirty);
            (
                *node,
                is_fault,
                format!("has a {grade} GPU, {}: {}", edge.device, edge.reason),
            )
        }
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use holdfast_proto::id::{Cursor, Epoch, Generation};
    use holdfast_proto::time::Timestamp;

    use super::*;

    const VOTER: NodeId = NodeId(1);

    /// Whether `me` logs each event as a fault; `None` if it does not log it.
    fn faults<const N: usize>(me: NodeId, events: [(u64, Event); N]) -> [Option<bool>; N] {
        let (mut state, mut describer) = (State::default(), Describer::default());
        state.cluster.voters = vec![VOTER];
        events.map(|(index, event)| {
            let (cursor, at, request) = (Cursor { index, sub: 0 }, Timestamp(0), None);
            let record = EventRecord {
                cursor,
                at,
                request,
                event,
            };
            Some(describer.line(&state, me, &record)?.is_fault)
        })
    }

    #[test]
    fn a_drain_is_not_logged_as_a_failover() {
        let (lease, epoch, node, reason) = (LeaseId::from_index(3), Epoch(1), NodeId(2), String::new());
        let migrating = Event::LeaseMigrating { lease, epoch, reason };
        let evicted = Event::LeaseEvicted { lease, epoch, node };
        let events = [(5, evicted), (5, migrating.clone()), (9, migrating)];
        assert_eq!(faults(VOTER, events), [None, Some(false), Some(true)]);
    }

    #[test]
    fn only_voters_log_the_loss_of_another_node() {
        let (node, generation) = (NodeId(2), Generation(1));
        for (me, expected) in [(VOTER, Some(true)), (node, Some(true)), (NodeId(3), None)] {
            assert_eq!(faults(me, [(5, Event::NodeLost { node, generation })]), [expected]);
        }
    }

    #[test]
    fn details_of_stored_reasons_are_dropped() {
        assert_eq!(without_details("node n1 is lost"), "node n1 is lost");
        assert_eq!(
            without_details("the launch failed: a.py: not found"),
            "the launch failed"
        );
    }
}
