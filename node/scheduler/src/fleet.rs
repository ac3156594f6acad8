//! Proposes fleet health actions: maintenance steps, migrations off GPUs at risk, and the release of idle leases.

use holdfast_proto::command::Command;
use holdfast_proto::fleet::FleetAction;
use holdfast_proto::time::Timestamp;
use holdfast_storage::machine::State;
use holdfast_storage::machine::state::Lease;

use crate::cluster_view::ClusterView;
use crate::limits::Limits;
use crate::plan::find;
use crate::{calendar, request};

/// Interval between checks. A proposal has usually been applied by then, and one that is repeated is rejected.
const CHECK_INTERVAL_MS: u64 = 500;

#[derive(Debug, Default)]
pub(crate) struct Fleet {
    next_ms: u64,
}

impl Fleet {
    pub(crate) fn step(&mut self, now_ms: u64, stamp: Timestamp, state: &State) -> Vec<Command> {
        if now_ms < self.next_ms {
            return Vec::new();
        }
        self.next_ms = now_ms + CHECK_INTERVAL_MS;
        let mut actions = Vec::from_iter(state.maintenance_due(stamp).map(|_| FleetAction::Advance));
        let (policy, mut view) = (state.health_policy(), None);
        let has_findings = |node: &&_| {
            state
                .health_of(**node)
                .is_some_and(|health| !health.idle.is_empty() || !health.risks.is_empty())
        };
        let nodes = state
            .nodes
            .keys()
            .filter(|_| policy.migrate || policy.idle_release_ms.is_some())
            .filter(has_findings);
        let leases: std::collections::BTreeSet<_> = nodes.flat_map(|node| state.leases_on(*node)).collect();
        for lease in leases.iter().filter_map(|lease| state.leases.get(lease)) {
            if state.is_idle_too_long(lease, stamp) {
                actions.push(FleetAction::ReleaseIdle(lease.id()));
            } else if state.evacuates(lease).is_some()
                && hold_safe_placement(
                    state,
                    view.get_or_insert_with(|| calendar::unreserved(state, stamp)),
                    lease,
                )
            {
                actions.push(FleetAction::Evacuate(lease.id(), lease.epoch));
            }
        }
        actions.into_iter().map(Command::from).collect()
    }
}

/// Whether a lease fits without any GPU at risk. If so, records the placement in the view so that no other lease counts
/// on it.
fn hold_safe_placement(state: &State, view: &mut ClusterView, lease: &Lease) -> bool {
    let mut demand = request::of(state, lease);
    // A reservation's lease has no other GPUs to go to.
    if state.claim_of(lease.id()).is_some() || Limits::default().narrow(state, lease, &mut demand).is_err() {
        return false;
    }
    let found = find(view, None, &demand).filter(|plan| !demand.is_risky(plan));
    found
        .map(|plan| view.grant(demand.lease, demand.milli, &plan))
        .is_some()
}
