//! What the node lease reads from the replicated state.

use holdfast_proto::id::{Generation, Incarnation, LeaseId, Name, NodeId};
use holdfast_proto::node::NodeStatus;
use holdfast_proto::node_lease::LeaseTiming;
use holdfast_proto::time::Timestamp;

/// What the answerer needs of the replicated state, as applied on this replica.
pub trait ClusterView {
    /// Calls `visit` with every node that is not removed, in a fixed order.
    fn for_each_node(&self, visit: &mut dyn FnMut(NodeView));
    /// One node.
    fn node(&self, node: NodeId) -> Option<NodeView>;
    /// Calls `visit` with every lease placed on the node and the stamp at which it must end: the lesser of its expiry and its cap.
    fn for_each_limit(&self, node: NodeId, visit: &mut dyn FnMut(LeaseId, Timestamp));
    /// A node's zone, if zones are known.
    fn zone(&self, _node: NodeId) -> Option<&Name> {
        None
    }
    /// The replicated length of node leases.
    fn timing(&self) -> LeaseTiming {
        LeaseTiming::Metro
    }
    /// Whether a node is in contact again, so that its quiet time delays its loss but no longer excuses its silence.
    fn is_back(&self, _node: NodeId) -> bool {
        false
    }
    /// Whether a node has confirmed that its workloads no longer rely on its last quiet time.
    fn has_ended_quiet(&self, _node: NodeId) -> bool {
        false
    }
}

/// A node in the replicated state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NodeView {
    /// The node.
    pub node: NodeId,
    /// The registered incarnation; none before the first.
    pub incarnation: Option<Incarnation>,
    /// Generation of its node lease.
    pub generation: Generation,
    /// What the cluster believes of it.
    pub status: NodeStatus,
    /// The quiet time that it took before a planned restart, if one stands.
    pub quiet: Option<Quiet>,
}

/// A planned silence: the node's supervisors hold out until its end, so nothing may be concluded before.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Quiet {
    /// When it ends, in stamped time; tells one quiet time from the next.
    pub until: Timestamp,
    /// What was left of it at the last stamp that this replica has applied.
    pub left_ms: u64,
}

/// What the log says of this node, as far as its own replica has applied it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Applied {
    /// Index of the last entry applied here.
    pub index: u64,
    /// This node's own entry in the state; none before it has joined.
    pub standing: Option<Standing>,
}

/// A node's own entry in the state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Standing {
    /// The registered incarnation; none before the first.
    pub incarnation: Option<Incarnation>,
    /// Generation of the node lease.
    pub generation: Generation,
    /// What the cluster believes of the node.
    pub status: NodeStatus,
}
