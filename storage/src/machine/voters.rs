//! Which voters must be demoted because they are drained or removed, and which nodes can replace them.
//!
//! `applied.stamp` is the cluster time, `cluster.level` is the cluster version, and a node's `quiet_until` is the end
//! of its announced downtime.

use holdfast_proto::fields::Entity;
use holdfast_proto::id::NodeId;
use holdfast_proto::node::{NodeRole, NodeStatus};
use holdfast_proto::version::RESILIENCE;

use super::State;

/// The fewest voters that tolerate a failure.
const FAULT_TOLERANT_VOTERS: usize = 3;

#[doc(hidden)]
impl State {
    /// Whether a node's removal is in progress. Uncordoning the node cancels it.
    #[must_use]
    pub fn is_leaving(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_some_and(|node| node.cordoned.is_some())
            && self.fields_of(&Entity::Node(node)).leaving_until > Some(self.applied.stamp)
    }

    /// Whether a node is draining, drained or being removed.
    #[must_use]
    pub fn is_departing(&self, node: NodeId) -> bool {
        self.drains.contains_key(&node) || self.is_leaving(node)
    }

    /// Whether a node is ready, and has not announced a restart.
    #[must_use]
    pub fn is_up(&self, node: NodeId) -> bool {
        let known = self.nodes.get(&node);
        known.is_some_and(|node| node.status == NodeStatus::Ready && node.quiet_until <= Some(self.applied.stamp))
            && !self.is_stopping(node)
    }

    /// Returns the nodes that may vote, are up and are not departing.
    pub fn successors(&self) -> impl Iterator<Item = NodeId> {
        self.staying().filter(|node| self.is_up(*node))
    }

    fn staying(&self) -> impl Iterator<Item = NodeId> {
        let eligible = self.present_nodes().filter(|node| node.spec.role != NodeRole::Worker);
        let nodes = eligible.map(|node| node.spec.node);
        nodes.filter(|node| !self.is_departing(*node))
    }

    /// Whether the voters that are up would be a quorum with every departing node powered off.
    #[must_use]
    pub fn has_lasting_quorum(&self) -> bool {
        self.has_remaining_quorum(|node| self.is_up(node))
    }

    fn has_remaining_quorum(&self, counts: impl Fn(NodeId) -> bool) -> bool {
        let voters = &self.cluster.voters;
        let staying = voters
            .iter()
            .filter(|node| !self.is_departing(**node) && counts(**node));
        2 * staying.count() > voters.len()
    }

    fn is_departing_voter(&self, node: NodeId) -> bool {
        self.cluster.level >= RESILIENCE && self.cluster.voters.contains(&node) && self.is_departing(node)
    }

    /// Whether a voter must be demoted. A drained voter in a group of three keeps its vote, because the cluster
    /// tolerates a failure while that voter is up.
    #[must_use]
    pub fn must_yield_vote(&self, node: NodeId) -> bool {
        // Another voter's restart or brief outage is no reason to shrink the voter set.
        self.is_departing_voter(node)
            && self.successors().next().is_some()
            && (self.is_leaving(node)
                || self.successors().take(FAULT_TOLERANT_VOTERS).count() == FAULT_TOLERANT_VOTERS
                || !self.has_remaining_quorum(|other| self.can_copy(other)))
    }

    /// Whether a node's drain must wait for its leadership or its vote to move, or for an unreachable successor to return or be lost.
    #[must_use]
    pub fn awaits_handover(&self, node: NodeId, leader: NodeId) -> bool {
        self.is_departing_voter(node)
            && self.staying().any(|other| self.can_copy(other))
            && (node == leader || self.must_yield_vote(node) || !self.has_lasting_quorum())
    }

    /// Whether a node may already have a vote that the log does not record yet, and that the quorum depends on.
    #[must_use]
    pub fn may_inherit_vote(&self, node: NodeId) -> bool {
        let voters = &self.cluster.voters;
        !voters.contains(&node)
            && !self.has_lasting_quorum()
            && voters.iter().any(|voter| self.must_yield_vote(*voter))
            && self.successors().any(|other| other == node)
    }
}
