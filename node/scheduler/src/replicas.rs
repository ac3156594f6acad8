//! Counts the replicas of checkpoints, uploads and outputs.

use holdfast_proto::checkpoint::Shard;
use holdfast_proto::id::{LeaseId, NodeId};
use holdfast_proto::node::{NodeRole, NodeStatus};
use holdfast_storage::machine::State;

/// Replicas that a shard should have, given enough nodes.
const REPLICAS: usize = 2;

/// The leases whose data lacks replicas. Each is in at most one list.
#[derive(Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Missing {
    /// Every shard is readable, but one has too few replicas on ready nodes.
    pub degraded: Vec<LeaseId>,
    /// A shard has no replica on a ready node.
    pub unavailable: Vec<LeaseId>,
}

fn storage_nodes(state: &State) -> impl Iterator<Item = NodeId> {
    state
        .present_nodes()
        .filter(|node| node.spec.role != NodeRole::Witness && node.status != NodeStatus::Joined)
        .map(|node| node.spec.node)
}

fn ready_holders(state: &State, shard: &Shard) -> impl Iterator<Item = NodeId> {
    let holders = shard.holders.iter().copied();
    holders.filter(|node| state.status_of(*node) == NodeStatus::Ready)
}

/// Returns the leases whose data lacks replicas.
#[must_use]
pub fn missing(state: &State) -> Missing {
    let (wanted, mut missing) = (storage_nodes(state).take(REPLICAS).count(), Missing::default());
    for (lease, set) in state.checkpoint_sets() {
        match set.shards().map(|shard| ready_holders(state, shard).count()).min() {
            Some(0) => missing.unavailable.push(lease),
            Some(fewest) if fewest < wanted => missing.degraded.push(lease),
            _ => {}
        }
    }
    missing
}
