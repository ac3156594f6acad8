//! Transfer decisions based on the replicated state: authorization, replication targets, restore points and retention.
//!
//! The local replica may lag, so it denies only requests that its state contradicts and has the caller retry the
//! others.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures_util::future::BoxFuture;
use holdfast_consensus::{Outcome, Propose};
use holdfast_proto::command::{Command, by_node};
use holdfast_proto::id::{Attempt, Digest, Fence, LeaseId, NodeId};
use holdfast_proto::node::{NodeRole, NodeStatus};
use holdfast_proto::workload::Checkpoint;
use holdfast_storage::machine::State;
use holdfast_storage::machine::state::{Lease, Placement};

use crate::receive::{Access, Permission};
use crate::store::{Store, StoreError};
use crate::target;
use crate::target::Candidate;
use crate::watch::Commits;

/// Committed checkpoints retained per rank: the newest, and a fallback in case it is corrupt. A store also retains this
/// many of those that list it as a holder, in case the holders of all newer ones are lost.
const RETAINED_PER_RANK: usize = 2;

/// Returns the latest applied state.
pub type StateView = Arc<dyn Fn() -> Arc<State> + Send + Sync>;

/// Reads the local replica's state and proposes commands as this node.
pub struct Replica {
    own: NodeId,
    state: StateView,
    propose: Arc<dyn Propose>,
}

impl Replica {
    /// Creates the handle for node `own`.
    pub fn new(own: NodeId, state: StateView, propose: Arc<dyn Propose>) -> Self {
        Self { own, state, propose }
    }

    /// This node's ID.
    pub fn own(&self) -> NodeId {
        self.own
    }

    /// The latest applied state.
    pub fn state(&self) -> Arc<State> {
        (self.state)()
    }

    /// The other stores to fence before an attempt starts: holders of the lease's checkpoints, and the next replication
    /// target. Unreachable nodes can be skipped, because the state machine checks the token too.
    pub fn stores_to_fence(&self, lease: LeaseId) -> Vec<NodeId> {
        let state = self.state();
        let checkpoints = state
            .leases
            .get(&lease)
            .map(|lease| lease.checkpoints.as_slice())
            .unwrap_or_default();
        let mut stores: BTreeSet<NodeId> = checkpoints
            .iter()
            .flat_map(|checkpoint| checkpoint.holders.iter().copied())
            .collect();
        stores.extend(targets(&state, self.own, lease).first());
        stores
            .into_iter()
            .filter(|node| *node != self.own && is_ready(&state, *node))
            .collect()
    }

    /// The checkpoint from which an attempt resumes.
    ///
    /// A placement's first attempt uses the one assigned in the log. Later attempts use the newest committed checkpoint
    /// with a reachable holder, preferring their own rank to rank 0. They never go back before the assigned step, even
    /// if another rank wrote it.
    pub fn restore_point(&self, lease: LeaseId, fence: Fence) -> Option<Checkpoint> {
        let state = self.state();
        let lease = state.leases.get(&lease)?;
        let placement = lease
            .placement
            .as_ref()
            .filter(|placement| placement.token == fence.token)?;
        let assigned = placement.restore.as_ref();
        let rank = placement.member(self.own)?.allocation.rank;
        if fence.attempt <= Attempt(1) {
            return assigned.map(|checkpoint| self.nearest_first(&state, checkpoint));
        }
        let is_reachable = |holder: &NodeId| *holder == self.own || is_ready(&state, *holder);
        let available: Vec<&Checkpoint> = lease
            .checkpoints
            .iter()
            .filter(|checkpoint| assigned.is_none_or(|assigned| checkpoint.step >= assigned.step))
            .filter(|checkpoint| checkpoint.holders.iter().any(is_reachable))
            .collect();
        let newest = |rank| {
            available
                .iter()
                .copied()
                .filter(|checkpoint| checkpoint.rank == rank)
                .max_by_key(|c| c.step)
        };
        newest(rank)
            .or_else(|| newest(0))
            .or(assigned)
            .map(|checkpoint| self.nearest_first(&state, checkpoint))
    }

    /// Sorts the replica holders: this node, then reachable ones. Trying a dead holder adds seconds to a failover.
    fn nearest_first(&self, state: &State, checkpoint: &Checkpoint) -> Checkpoint {
        let mut checkpoint = checkpoint.clone();
        checkpoint
            .holders
            .sort_by_key(|holder| (*holder != self.own, !is_ready(state, *holder)));
        checkpoint
    }

    /// Deletes checkpoints from which no lease will resume. Blocks on disk I/O.
    ///
    /// # Errors
    /// When the disk fails.
    pub fn collect_garbage(&self, store: &Store) -> Result<(), StoreError> {
        for id in store.leases()? {
            let state = self.state();
            match state.leases.get(&id) {
                // This replica has not applied the lease's creation yet.
                None if id.index > state.applied.index => {}
                None => store.forget(id)?,
                Some(lease) if lease.status.is_ended() => store.forget(id)?,
                Some(lease) => {
                    let retention = Retention::of(lease, self.own);
                    let known = lease.placement.as_ref().map(newest_fence).unwrap_or_default();
                    store.retain(id, known, |loaded| {
                        retention.retains(loaded.manifest.step, loaded.digest)
                    })?;
                }
            }
        }
        Ok(())
    }
}

/// The fence of the newest attempt accepted in the log.
fn newest_fence(placement: &Placement) -> Fence {
    Fence {
        token: placement.token,
        epoch: placement.epoch,
        attempt: placement.attempt,
    }
}

fn is_ready(state: &State, node: NodeId) -> bool {
    state
        .nodes
        .get(&node)
        .is_some_and(|node| node.status == NodeStatus::Ready)
}

/// The checkpoints of a lease that garbage collection retains.
struct Retention {
    digests: BTreeSet<Digest>,
    /// The newest committed step. Later ones are retained because their commit may be pending.
    newest_step: Option<u64>,
}

impl Retention {
    fn of(lease: &Lease, own: NodeId) -> Self {
        // Key `(rank, false)` lists all of a rank's checkpoints, and `(rank, true)` those with a replica on this node.
        let mut by_rank: BTreeMap<(u32, bool), Vec<&Checkpoint>> = BTreeMap::new();
        for checkpoint in &lease.checkpoints {
            by_rank.entry((checkpoint.rank, false)).or_default().push(checkpoint);
            if checkpoint.holders.contains(&own) {
                by_rank.entry((checkpoint.rank, true)).or_default().push(checkpoint);
            }
        }
        let newest = by_rank
            .values()
            .flat_map(|checkpoints| checkpoints.iter().rev().take(RETAINED_PER_RANK));
        let pinned = lease.placements().filter_map(|placement| placement.restore.as_ref());
        Self {
            digests: newest
                .copied()
                .chain(pinned)
                .map(|checkpoint| checkpoint.manifest)
                .collect(),
            newest_step: lease.checkpoints.iter().map(|checkpoint| checkpoint.step).max(),
        }
    }

    fn retains(&self, step: u64, manifest: Digest) -> bool {
        self.digests.contains(&manifest) || self.newest_step.is_none_or(|newest| step > newest)
    }
}

impl Access for Replica {
    fn may_push(&self, from: NodeId, lease: LeaseId, fence: Fence) -> Permission {
        let state = self.state();
        if lease.index > state.applied.index || fence.token.index > state.applied.index {
            return Permission::NotYet;
        }
        let placement = state.leases.get(&lease).and_then(|lease| lease.placement.as_ref());
        let Some(placement) = placement else {
            return Permission::Denied;
        };
        let newest = newest_fence(placement);
        match placement.member(from) {
            _ if fence < newest => Permission::Stale(newest),
            Some(_) if fence.token == placement.token && fence.epoch == placement.epoch => Permission::Granted,
            _ => Permission::Denied,
        }
    }

    fn may_read(&self, from: NodeId, lease: LeaseId) -> Permission {
        let state = self.state();
        let Some(lease) = state.leases.get(&lease) else {
            return if lease.index > state.applied.index {
                Permission::NotYet
            } else {
                Permission::Denied
            };
        };
        let is_member = lease
            .placement
            .as_ref()
            .is_some_and(|placement| placement.member(from).is_some());
        let is_holder = lease
            .checkpoints
            .iter()
            .any(|checkpoint| checkpoint.holders.contains(&from));
        // Any known node may belong to a placement that this replica has not applied yet.
        let is_known = state.nodes.contains_key(&from);
        match (is_member || is_holder, is_known) {
            (true, _) => Permission::Granted,
            (false, true) => Permission::NotYet,
            (false, false) => Permission::Denied,
        }
    }
}

impl Replica {
    /// Proposes a command with this node as the principal.
    fn propose_as_node(&self, command: Command) -> BoxFuture<'_, Outcome> {
        self.propose.propose(by_node(self.own, command))
    }
}

impl Commits for Replica {
    fn targets(&self, lease: LeaseId) -> Vec<NodeId> {
        targets(&self.state(), self.own, lease)
    }

    fn commit(&self, lease: LeaseId, fence: Fence, checkpoint: Checkpoint) -> BoxFuture<'_, Outcome> {
        self.propose_as_node(Command::CommitCheckpoint {
            lease,
            fence,
            checkpoint,
        })
    }

    fn pass_over(&self, lease: LeaseId, fence: Fence, step: u64, reason: String) -> BoxFuture<'_, Outcome> {
        self.propose_as_node(Command::PassOverCheckpoint {
            lease,
            fence,
            step,
            reason,
        })
    }
}

/// Returns the nodes to which `own` may replicate a checkpoint of the lease, best first.
fn targets(state: &State, own: NodeId, lease: LeaseId) -> Vec<NodeId> {
    let stores = state.nodes.values().filter(|node| {
        let is_store = node.spec.role != NodeRole::Witness || node.spec.node == own;
        is_store && node.status != NodeStatus::Removed && node.status != NodeStatus::Joined
    });
    let mut candidates: Vec<Candidate> = stores
        .map(|node| Candidate {
            node: node.spec.node,
            zone: node.spec.zone.clone(),
            ready: node.status == NodeStatus::Ready,
        })
        .collect();
    let others_unreachable = candidates
        .iter()
        .all(|candidate| candidate.node == own || !candidate.ready);
    if others_unreachable {
        // An empty list would commit the checkpoint with a single copy. Keep trying the unreachable nodes instead.
        candidates.iter_mut().for_each(|candidate| candidate.ready = true);
    }
    let newest = state.leases.get(&lease).and_then(|lease| lease.checkpoints.last());
    target::choose(
        own,
        lease,
        &candidates,
        newest.map_or(&[], |checkpoint| &checkpoint.holders),
    )
}

released_names!(replica);

#[cfg(test)]
pub(crate) mod tests;
