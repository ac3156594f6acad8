//! Describes a lease's outages, and how an unreachable node affects its workload.

use std::sync::Arc;

use holdfast_client::history::NodeLabel;
use holdfast_client::wire::event::OutageView;
use holdfast_proto::event::{Event, EventRecord};
use holdfast_proto::id::{LeaseId, NodeId};
use holdfast_proto::lease::Isolation;
use holdfast_proto::limits::NODE_QUIET_MS_MAX;
use holdfast_proto::outage::{Outage, OutageCause};
use holdfast_proto::time::Span;
use holdfast_storage::machine::State;

pub(super) fn view(outage: &Outage, records: &[Arc<EventRecord>], label: NodeLabel<'_>) -> OutageView {
    let named = |node: NodeId| label(node).unwrap_or_else(|| node.to_string());
    let drained = |record: &Arc<EventRecord>| match &record.event {
        Event::LeaseEvicted { node, .. } if record.at == outage.from => Some(*node),
        _ => None,
    };
    let cause = match outage.cause {
        OutageCause::Unreachable(node) => format!("{} was unreachable", named(node)),
        OutageCause::NoQuorum => {
            "no quorum; the control plane was down, partitioned or stalled by slow disks".to_owned()
        }
        // The restart may have been a voter's, while this node stayed up.
        OutageCause::RestartOverdue(node) => {
            format!(
                "{} waited more than {} for an announced restart",
                named(node),
                Span(NODE_QUIET_MS_MAX)
            )
        }
        OutageCause::WorkloadLost(node) => format!("{} rebooted or stopped the workload", named(node)),
        OutageCause::Restored => "the cluster was restored from a backup".to_owned(),
        OutageCause::Rescheduled if let Some(node) = records.iter().find_map(drained) => {
            format!("{} was drained", named(node))
        }
        _ => "the lease had to be rescheduled".to_owned(),
    };
    OutageView {
        from_ms: outage.from.0,
        down_ms: outage.until.map(|until| until.since(outage.from).0),
        cause,
    }
}

/// Returns a lease's isolation policy, even if the lease is archived.
pub(super) fn isolation(state: &State, lease: LeaseId, records: &[Arc<EventRecord>]) -> Option<Isolation> {
    match &records.first()?.event {
        Event::LeaseRequested(requested) => Some(requested.terms.isolation),
        _ => Some(state.leases.get(&lease)?.requested.terms.isolation),
    }
}

/// Describes a freeze or thaw according to the lease's isolation policy, which the event lacks.
pub(super) fn isolation_sentence(event: &Event, isolation: Isolation, label: NodeLabel<'_>) -> Option<String> {
    let (node, text) = match (event, isolation) {
        (Event::LeaseFrozen { node, .. }, Isolation::Freeze) => {
            (node, "unreachable; workload presumed frozen, billing paused")
        }
        (Event::LeaseFrozen { node, .. }, Isolation::Stop) => {
            (node, "unreachable; workload presumed stopped, billing paused")
        }
        (Event::LeaseFrozen { node, .. }, Isolation::Keep) => {
            (node, "unreachable; the workload may keep running, and is billed later")
        }
        (Event::LeaseThawed { node, .. }, Isolation::Keep | Isolation::Stop) => (node, "reachable again"),
        _ => return None,
    };
    Some(format!("{} is {text}", label(*node)?))
}

#[cfg(test)]
mod tests {
    use holdfast_proto::id::{Cursor, Epoch};
    use holdfast_proto::time::Timestamp;

    use super::*;

    #[test]
    fn an_outage_that_an_eviction_began_names_the_drain() {
        let (lease, epoch, node) = (LeaseId::from_index(1), Epoch(1), NodeId(1));
        let records = [Arc::new(EventRecord {
            cursor: Cursor::default(),
            at: Timestamp(5),
            request: None,
            event: Event::LeaseEvicted { lease, epoch, node },
        })];
        for (from, cause) in [(5, "g2 was drained"), (9, "the lease had to be rescheduled")] {
            let outage = Outage {
                from: Timestamp(from),
                until: None,
                cause: OutageCause::Rescheduled,
            };
            assert_eq!(view(&outage, &records, &|_| Some("g2".to_owned())).cause, cause);
        }
    }
}
