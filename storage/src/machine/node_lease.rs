//! Queries over the length of node leases and announced restarts.

use holdfast_proto::fields::Entity;
use holdfast_proto::id::NodeId;
use holdfast_proto::node::{NodeRole, NodeStatus};
use holdfast_proto::node_lease::LeaseTiming;
use holdfast_proto::silence::SILENCE_MS_MIN;
use holdfast_proto::time::Timestamp;

use super::State;

#[doc(hidden)]
impl State {
    /// Returns the timing of node leases that is in force.
    #[must_use]
    pub fn lease_timing(&self) -> LeaseTiming {
        self.fields_of(&Entity::Cluster).lease_timing.unwrap_or_default()
    }

    /// Returns the next step towards the configured timing. WAN timing (longer node leases than the default, `Metro`)
    /// applies if any node that may vote requests it.
    #[must_use]
    pub fn next_lease_timing(&self) -> Option<LeaseTiming> {
        let mut eligible = self.present_nodes().filter(|node| node.spec.role != NodeRole::Worker);
        let wan = eligible.any(|node| self.fields_of(&Entity::Node(node.spec.node)).wan == Some(true));
        match (self.lease_timing(), wan) {
            (LeaseTiming::Wan, true) | (LeaseTiming::Metro, false) => None,
            (_, true) => Some(LeaseTiming::Wan),
            (LeaseTiming::Wan, false) => Some(LeaseTiming::Shortening(self.applied.index)),
            (_, false) => Some(LeaseTiming::Metro),
        }
    }

    /// Returns how long a node's failure can go unnoticed, including an election.
    pub(super) fn detection_ms(&self) -> u64 {
        self.lease_timing().ttl_ms().max(SILENCE_MS_MIN)
    }

    pub(super) fn earliest_failure(&self, detected: Timestamp) -> Timestamp {
        Timestamp(detected.0.saturating_sub(self.detection_ms()))
    }

    /// Returns when billing stops for a node that is marked unreachable at `at`. The last contact is clamped, because a
    /// new leader's record of it may be much older.
    pub(super) fn failed_at(&self, last_contact: Timestamp, at: Timestamp) -> Timestamp {
        let failed = last_contact.clamp(self.earliest_failure(at), at);
        // The meters already exclude the time without a quorum.
        let metered = self.fields_of(&Entity::Cluster).quorum_since;
        failed.max(metered.filter(|since| *since <= at).unwrap_or_default())
    }

    /// Returns the end of a node's announced downtime, during which its workloads may run without a renewal. The time
    /// may be in the past; `None` once the node has ended the downtime.
    #[must_use]
    pub fn restart_grace_end(&self, node: NodeId) -> Option<Timestamp> {
        let extended = self.fields_of(&Entity::Node(node)).extended_until;
        let announced = self.nodes.get(&node)?.quiet_until;
        announced.max(extended.filter(|until| until.0 > 0))
    }

    /// Whether a node's current daemon has announced its stop.
    #[must_use]
    pub fn is_stopping(&self, node: NodeId) -> bool {
        let stopping = self.fields_of(&Entity::Node(node)).stopping;
        stopping.is_some() && self.nodes.get(&node).is_some_and(|node| node.incarnation == stopping)
    }

    /// Whether the announced stops leave no quorum, so that no node lease can be renewed until a voter is back.
    #[must_use]
    pub fn is_quorum_stopping(&self) -> bool {
        let voters = &self.cluster.voters;
        let ready = voters.iter().filter(|node| self.status_of(**node) == NodeStatus::Ready);
        let stopping = ready.clone().filter(|node| self.is_stopping(**node)).count();
        stopping > 0 && 2 * (ready.count() - stopping) <= voters.len()
    }
}
