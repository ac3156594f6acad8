//! Queries over sharded checkpoints.

use holdfast_proto::checkpoint::{CheckpointSet, OutputHistory, RETENTION_DEFAULT, ShardedCheckpoint};
use holdfast_proto::fields::{Entity, Fields, FieldsSet};
use holdfast_proto::id::{Fence, LeaseId, NodeId};
use holdfast_proto::node::NodeStatus;
use holdfast_proto::time::Timestamp;

use super::State;
use super::state::Lease;

impl State {
    /// Returns a lease's checkpoints, even after the lease itself is pruned from the state.
    #[must_use]
    pub fn checkpoints_of(&self, lease: LeaseId) -> Option<&CheckpointSet> {
        self.fields_of(&Entity::Checkpoints(lease)).checkpoints.as_deref()
    }

    /// Returns which attempts saved a lease's outputs, as of its latest attempt. Recorded from cluster version 19.
    #[must_use]
    pub fn output_history(&self, lease: LeaseId) -> Option<OutputHistory> {
        let mut history = *self.fields_of(&Entity::Checkpoints(lease)).output_history.clone()?;
        let placement = self.leases.get(&lease).and_then(|lease| lease.placement.as_ref());
        if let Some(last) = placement.filter(|placement| placement.attempt.0 > 0) {
            history.advance(last.epoch, last.attempt, last.members.len() as u32);
        }
        Some(history)
    }

    /// Returns the checkpoints of every lease.
    pub fn checkpoint_sets(&self) -> impl Iterator<Item = (LeaseId, &CheckpointSet)> {
        const FIRST: Entity = Entity::Checkpoints(LeaseId { cell: 0, index: 0 });
        self.fields
            .iter_from(&FIRST)
            .map_while(|(entity, fields)| match entity {
                Entity::Checkpoints(lease) => Some((*lease, fields.checkpoints.as_deref()?)),
                _ => None,
            })
    }

    /// Returns a node's status; an unknown node counts as removed.
    #[must_use]
    pub fn status_of(&self, node: NodeId) -> NodeStatus {
        self.nodes.get(&node).map_or(NodeStatus::Removed, |node| node.status)
    }

    /// Returns the newest checkpoint whose shards are all on reachable nodes.
    ///
    /// # Errors
    /// The nodes to wait for, if no checkpoint is complete now but one would be once they return.
    pub fn restorable<'a>(&self, set: &'a CheckpointSet) -> Result<Option<&'a ShardedCheckpoint>, Vec<NodeId>> {
        let ready = |node| self.status_of(node) == NodeStatus::Ready;
        let present = |node| self.status_of(node) != NodeStatus::Removed;
        if let Some(found) = set.list.iter().rfind(|checkpoint| checkpoint.is_held(ready)) {
            return Ok(Some(found));
        }
        let Some(unreachable) = set.list.iter().rfind(|checkpoint| checkpoint.is_held(present)) else {
            return Ok(None);
        };
        let holders = unreachable
            .shards
            .iter()
            .flat_map(|shard| shard.holders.iter().copied());
        let mut awaited: Vec<_> = holders.filter(|node| present(*node) && !ready(*node)).collect();
        awaited.sort_unstable();
        awaited.dedup();
        Err(awaited)
    }

    /// The update that starts the retention period of a lease that ended at `ended`.
    pub(super) fn retention(&self, lease: LeaseId, ended: Timestamp) -> Option<FieldsSet> {
        let mut set = self.checkpoints_of(lease)?.clone();
        set.expires = Some(ended.plus(self.lease_fields(lease).keep_checkpoints.unwrap_or(RETENTION_DEFAULT)));
        let mut changed = update(lease, set);
        changed.fields.output_history = self.output_history(lease).map(Box::new);
        Some(changed)
    }
}

pub(super) fn update(lease: LeaseId, set: CheckpointSet) -> FieldsSet {
    let mut fields = Fields::default();
    fields.checkpoints = Some(Box::new(set));
    let entity = Entity::Checkpoints(lease);
    FieldsSet { entity, fields }
}

impl Lease {
    /// Returns the attempt that may commit checkpoints.
    ///
    /// An attempt that is being stopped may still commit. An attempt that will restart in place may not: some ranks are
    /// already restoring, and all must get the same checkpoint.
    #[must_use]
    pub fn checkpoint_fence(&self) -> Option<Fence> {
        let placement = self.placement.as_ref().filter(|_| !self.status.is_ended())?;
        // `given_up`: the placement was abandoned, such as after a device failure or a preemption.
        let stopping = placement.given_up || self.end_reason().is_some();
        (placement.attempt_runs() || stopping).then_some(Fence {
            token: placement.token,
            epoch: placement.epoch,
            attempt: placement.attempt,
        })
    }
}

impl State {
    /// Returns the fence under which a lease's only node may commit the files that the previous attempt left on its
    /// disk: that of the next attempt, until it starts.
    #[doc(hidden)]
    #[must_use]
    pub fn recovery_fence(&self, lease: LeaseId) -> Option<Fence> {
        let lease = self.leases.get(&lease).filter(|lease| lease.keeps_placement())?;
        let placement = lease.placement.as_ref()?;
        let is_waiting = !placement.attempt_runs() && placement.members.len() == 1;
        (is_waiting && self.cluster.level >= holdfast_proto::version::RELEASE_0_4).then_some(Fence {
            token: placement.token,
            epoch: placement.epoch,
            attempt: placement.attempt.next(),
        })
    }

    /// Returns the attempt whose outputs a node may save. Outputs are not restored, so a rank that will restart in
    /// place may still save them.
    #[doc(hidden)]
    #[must_use]
    pub fn output_fence(&self, lease: LeaseId, node: NodeId) -> Option<Fence> {
        let lease = self.leases.get(&lease)?;
        let placement = lease.placement.as_ref()?;
        // From cluster version (`level`) `ACCOUNTING` on, a rank that may still run gets a fence too.
        let is_stopping = self.cluster.level >= holdfast_proto::version::ACCOUNTING
            && placement.member(node).is_some_and(|member| member.may_run());
        lease.checkpoint_fence().or(is_stopping.then_some(Fence {
            token: placement.token,
            epoch: placement.epoch,
            attempt: placement.attempt,
        }))
    }
}
