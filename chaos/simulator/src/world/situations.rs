//! Classifies the state of a world when a fault is injected, for coverage.

use holdfast_consensus::leadership::Lead as _;
use holdfast_proto::lease::LeaseStatus;
use holdfast_proto::node::NodeStatus;
use holdfast_storage::machine::State;

use crate::coverage::Situation;
use crate::world::cluster::Cluster;

/// Returns the cluster's current situations, based on the running replica with the highest applied index.
pub fn situations(cluster: &Cluster) -> Vec<Situation> {
    let replicas: Vec<_> = cluster.machines.iter().filter_map(|machine| machine.live()).collect();
    let mut found = Vec::new();
    if !replicas.iter().any(|live| live.replica.leadership().own_term_applied) {
        found.push(Situation::NoLeader);
    }
    if replicas.len() < cluster.members().count() {
        found.push(Situation::Down);
    }
    let newest = replicas
        .iter()
        .map(|live| live.state())
        .max_by_key(|state| state.applied.index);
    found.extend(newest.iter().flat_map(|state| of_state(state)));
    found.sort_unstable();
    found.dedup();
    found
}

fn of_state(state: &State) -> Vec<Situation> {
    let leases = state.live_leases().filter_map(|lease| match lease.status {
        LeaseStatus::Pending => Some(Situation::Queue),
        LeaseStatus::Placed => Some(Situation::Placed),
        LeaseStatus::Starting => Some(Situation::Starting),
        LeaseStatus::Active => Some(Situation::Active),
        LeaseStatus::Frozen => Some(Situation::Frozen),
        LeaseStatus::Migrating => Some(Situation::Migrating),
        LeaseStatus::Ending(_) => Some(Situation::Ending),
        LeaseStatus::Ended(_) => None,
    });
    let nodes = state.nodes.values().filter_map(|node| match node.status {
        NodeStatus::Unreachable => Some(Situation::Unreachable),
        NodeStatus::Lost => Some(Situation::Lost),
        NodeStatus::Joined | NodeStatus::Ready | NodeStatus::Removed => None,
    });
    let drains = state.drains.values().filter(|drain| drain.drained.is_none());
    leases.chain(nodes).chain(drains.map(|_| Situation::Draining)).collect()
}
