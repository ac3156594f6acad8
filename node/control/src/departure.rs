//! Reports drained, stopped and removed nodes to Raft membership, and handles this node's own departure.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use holdfast_consensus::poll::aligned;
use holdfast_consensus::voters::Departures;
use holdfast_net::quic::Quic;
use holdfast_proto::node::NodeRole;
use holdfast_proto::version::RESILIENCE;
use holdfast_storage::machine::State;

use crate::context::Shared;
use crate::discovery::has_leader;

/// Why a removed node stops.
pub const REMOVED: &str = "this node was removed from the cluster; move its data directory away before rejoining";
/// Time between two probes of a node that has no leader.
const PROBE_INTERVAL: Duration = Duration::from_secs(2);

/// Returns the drains and removals that membership changes must account for.
pub fn departures(state: &State) -> Option<Departures> {
    (state.cluster.level >= RESILIENCE).then(|| {
        let (nodes, voters) = (state.nodes.keys().copied(), state.cluster.voters.iter().copied());
        let drained = state.drains.keys().copied();
        Departures {
            departing: nodes.filter(|node| state.is_departing(*node)).collect(),
            yielding: voters.filter(|node| state.must_yield_vote(*node)).collect(),
            successors: state.successors().collect(),
            reserves: drained
                .filter(|node| state.may_vote(*node) && state.is_up(*node) && !state.is_leaving(*node))
                .collect(),
        }
    })
}

/// Transfers leadership before this daemon stops, to avoid an election timeout.
pub async fn resign(shared: &Shared) {
    let state = (shared.state)();
    if !state.is_quorum_stopping() {
        let voters = state.cluster.voters.iter().copied();
        let up = BTreeSet::from_iter(voters.filter(|node| *node != shared.me && state.is_up(*node)));
        let staying = &up & &BTreeSet::from_iter(state.successors());
        shared
            .replica
            .hand_over(if staying.is_empty() { &up } else { &staying })
            .await;
    }
}

/// Stops this node once a member rejects it as removed. It is disconnected by then, so it may never apply its own removal.
pub fn stop_when_revoked(shared: &Shared, quic: Arc<Quic>) {
    let (me, state, stopper) = (shared.me, shared.state.clone(), shared.stopper.clone());
    let replica = Arc::downgrade(&shared.replica);
    tokio::spawn(async move {
        let mut peers = Vec::new();
        while let Some(has_leader) = has_leader(&replica) {
            if has_leader {
                peers.clear();
            } else if let Some(peer) = peers.pop() {
                if quic.is_revoked_by(peer).await {
                    return stopper.stop(REMOVED);
                }
            } else {
                // A worker is not trusted to stop other nodes.
                let state = state();
                let trusted = state.present_nodes().filter(|node| node.spec.role != NodeRole::Worker);
                peers.extend(trusted.map(|node| node.spec.node).filter(|node| *node != me));
                peers.sort_by_key(|node| state.cluster.voters.contains(node));
            }
            tokio::time::sleep(aligned(PROBE_INTERVAL)).await;
        }
    });
}
