//! Replaces permanently lost machines, as an operator would.
//!
//! A spare starts with an empty disk, is admitted, and is promoted by the production membership task. The old node is
//! removed once the cluster allows it. Only one machine is lost at a time ([`Cluster::try_acquire_damage_permit`]), because Raft
//! cannot survive data loss on a quorum.

use std::time::Duration;

use holdfast_consensus::leadership::Lead as _;
use holdfast_proto::command::{Command, Envelope};
use holdfast_proto::fields::Fields;
use holdfast_proto::id::NodeId;
use holdfast_proto::node::NodeStatus;
use holdfast_proto::version::{ACCOUNTING, FLEETS};
use holdfast_storage::machine::State;

use super::clients;
use super::cluster::Cluster;
use crate::mutant::Mutant;
use crate::runtime::{self, Host};
use crate::workload::setup;

const POLL_INTERVAL: Duration = Duration::from_millis(200);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
/// The downtime of a machine that [`Mutant::WipedDiskComesBack`] wipes.
const WIPED_DOWN_MS: u64 = 300;

/// Destroys and replaces a machine. Does nothing if the damage permit is unavailable or no spare is left.
pub(super) fn destroy(cluster: &Cluster, index: usize) {
    if cluster.try_acquire_damage_permit() && !replace_with_spare(cluster, index) {
        cluster.release_damage_permit();
    }
}

/// Replaces a machine that reported unrecoverable disk corruption. The damage permit must still be held.
pub(super) fn after_damage(cluster: &Cluster, index: usize) {
    if !replace_with_spare(cluster, index) {
        let id = cluster.machines[index].id;
        let text = format!("{id} must be replaced, but no spare machine is left");
        cluster.judge.violate("start", text);
    }
}

fn replace_with_spare(cluster: &Cluster, index: usize) -> bool {
    let Some(spare) = cluster.spare() else { return false };
    let cluster = cluster.clone();
    if cluster.mutant == Some(Mutant::WipedDiskComesBack) {
        runtime::spawn_on(Host::WORLD, async move {
            cluster.crash(index, true, WIPED_DOWN_MS);
            cluster.machines[index].disk.wipe();
        });
        return true;
    }
    // The caller may be running on the machine that is about to be killed.
    runtime::spawn_on(Host::WORLD, async move {
        cluster.swap(index, spare);
        let (old, new) = (cluster.machines[index].id, cluster.machines[spare].id);
        // Retry until the leader's state shows the node.
        while !leader_state_matches(&cluster, |state| state.nodes.contains_key(&new)) {
            for number in 0..2 {
                let mut fields = Fields::default();
                // Every other spare joins with a token for several nodes, once the cluster version (`level`) allows it.
                let reusable =
                    new.0.is_multiple_of(2) && leader_state_matches(&cluster, |state| state.cluster.level >= FLEETS);
                fields.uses = (reusable && number == 0).then_some(2);
                propose_to_leader(&cluster, |member| {
                    let mut envelope = setup::admission(member, new)[number].clone();
                    envelope.command = envelope.command.with_fields(fields.clone());
                    envelope
                })
                .await;
            }
        }
        let removed = |state: &State| {
            state
                .nodes
                .get(&old)
                .is_some_and(|node| node.status == NodeStatus::Removed)
        };
        let mut fields = Fields::default();
        while !leader_state_matches(&cluster, removed) {
            propose_to_leader(&cluster, |member| {
                setup::of_operator(member, Command::RemoveNode { node: old }.with_fields(fields.clone()))
            })
            .await;
            let would_lose_data =
                |state: &State| state.cluster.level >= ACCOUNTING && state.check_replicas(old).is_err();
            fields.accept_data_loss = leader_state_matches(&cluster, would_lose_data).then_some(true);
        }
        cluster.release_damage_permit();
    });
    true
}

/// Waits one poll interval, then proposes through the leader, if there is one.
pub(super) async fn propose_to_leader(cluster: &Cluster, command: impl Fn(NodeId) -> Envelope) {
    runtime::sleep(POLL_INTERVAL).await;
    if let Some(leader) = cluster.leader() {
        let envelope = command(cluster.machines[leader].id);
        // A leader that crashes meanwhile never responds.
        let _ = runtime::timeout(REQUEST_TIMEOUT, clients::propose_at_origin(cluster, &envelope)).await;
    }
}

/// Whether there is a caught-up leader whose state satisfies the predicate.
pub(super) fn leader_state_matches(cluster: &Cluster, predicate: impl Fn(&State) -> bool) -> bool {
    let leading = cluster.leader().and_then(|index| cluster.machines[index].live());
    leading.is_some_and(|live| live.replica.leadership().own_term_applied && predicate(&live.state()))
}
