//! Finds the replicas of checkpoints, uploads and outputs that are still needed. Their node may neither be removed nor
//! free them.

use holdfast_proto::checkpoint::{CheckpointSet, Chunk, Shard};
use holdfast_proto::id::{LeaseId, NodeId};
use holdfast_proto::node::{NodeRole, NodeStatus};
use holdfast_proto::rejection::Rejection;

use super::State;

impl State {
    /// Whether a node is ready, and neither draining nor drained.
    #[must_use]
    pub fn is_in_service(&self, node: NodeId) -> bool {
        self.status_of(node) == NodeStatus::Ready && !self.drains.contains_key(&node)
    }

    /// Whether a node can take part in replication. An unreachable node counts: it either returns or becomes lost.
    pub(super) fn can_copy(&self, node: NodeId) -> bool {
        matches!(self.status_of(node), NodeStatus::Ready | NodeStatus::Unreachable)
    }

    /// Returns the leases and volumes with data on `node` that no other node in service has.
    pub fn replicas_needed_on(&self, node: NodeId) -> impl Iterator<Item = LeaseId> {
        let is_lost = !self.can_copy(node);
        // Any readable copy is better than that of a lost node.
        let replaces = move |other: &NodeId| match is_lost {
            true => self.status_of(*other) == NodeStatus::Ready,
            false => *other != node && self.is_in_service(*other),
        };
        let is_needed = move |shard: &Shard| shard.holders.contains(&node) && !shard.holders.iter().any(replaces);
        let is_unsaved = move |id| {
            !is_lost
                && self
                    .volume_by_id(id)
                    .is_some_and(|volume| volume.unsaved_on(node).is_some())
        };
        self.checkpoint_sets()
            .filter_map(move |(lease, set)| (set.shards().any(is_needed) || is_unsaved(lease)).then_some(lease))
    }

    /// Whether `node` is up, and another node that stays in service could take its replicas.
    #[must_use]
    pub fn can_hand_over(&self, node: NodeId) -> bool {
        let storage_nodes = self
            .present_nodes()
            .filter(|other| other.spec.role != NodeRole::Witness);
        let mut others = storage_nodes
            .map(|other| other.spec.node)
            .filter(|other| *other != node);
        self.can_copy(node) && others.any(|other| self.can_copy(other) && !self.drains.contains_key(&other))
    }

    /// Checks that removing a node would lose no stored data.
    ///
    /// # Errors
    /// When it holds a needed replica.
    pub fn check_replicas(&self, node: NodeId) -> Result<(), Rejection> {
        let mut leases = self.replicas_needed_on(node);
        let Some(lease) = leases.next() else { return Ok(()) };
        Err(Rejection::ReplicasNeeded {
            node,
            lease,
            others: u32::try_from(leases.count()).unwrap_or(u32::MAX),
            copying: self.can_hand_over(node),
        })
    }

    /// Whether the last replica of a shard may be freed. Never true for a volume's snapshot.
    #[must_use]
    pub fn is_spare(&self, lease: LeaseId, root: Chunk) -> bool {
        self.volume_by_id(lease).is_none()
            && self
                .checkpoints_of(lease)
                .is_some_and(|set| self.is_fallback(set, root))
    }

    /// Whether a shard serves only as a fallback of a live lease whose newest checkpoint is readable.
    #[must_use]
    pub fn is_fallback(&self, set: &CheckpointSet, root: Chunk) -> bool {
        set.list.last().is_some_and(|newest| {
            let mut needed = newest.shards.iter().chain(&set.uploads).chain(&set.outputs);
            set.expires.is_none()
                && newest.is_held(|node| self.is_in_service(node))
                && needed.all(|shard| shard.root != root)
        })
    }
}
