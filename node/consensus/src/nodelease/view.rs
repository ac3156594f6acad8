//! The node lease protocol's view of the replicated state.

use holdfast_proto::id::{Generation, Incarnation, LeaseId, Name, NodeId};
use holdfast_proto::node::NodeStatus;
use holdfast_proto::node_lease::LeaseTiming;
use holdfast_proto::time::Timestamp;

/// The lease server's read access to the locally applied state.
pub trait ClusterView {
    /// Calls `visit` with every node that is not removed, in a fixed order.
    fn for_each_node(&self, visit: &mut dyn FnMut(NodeView));
    /// Looks up a node.
    fn node(&self, node: NodeId) -> Option<NodeView>;
    /// Calls `visit` with every lease placed on the node and its end in cluster time: the earlier of its expiry and its
    /// cap.
    fn for_each_limit(&self, node: NodeId, visit: &mut dyn FnMut(LeaseId, Timestamp));
    /// A node's zone, if zones are known.
    fn zone(&self, _node: NodeId) -> Option<&Name> {
        None
    }
    /// The replicated setting that determines the node lease duration.
    fn timing(&self) -> LeaseTiming {
        LeaseTiming::Metro
    }
    /// Whether a node is back in contact. Its quiet time (restart grace period) then still delays marking it lost, but
    /// missed renewals count again.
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
    /// The node's ID.
    pub node: NodeId,
    /// The registered incarnation, or `None` if it has never registered.
    pub incarnation: Option<Incarnation>,
    /// Generation of its node lease.
    pub generation: Generation,
    /// Its liveness status.
    pub status: NodeStatus,
    /// Its current quiet time, if any.
    pub quiet: Option<Quiet>,
}

/// A quiet time: the grace period for a planned restart. Workloads keep running without renewals until it ends, so the
/// node must not be marked lost before then.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Quiet {
    /// Its end in cluster time, which also identifies it.
    pub until: Timestamp,
    /// Time remaining as of the last applied timestamp.
    pub left_ms: u64,
}

/// The lease client's view of the locally applied state.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LocalView {
    /// The last applied log index.
    pub index: u64,
    /// This node's registration, or `None` before it has joined.
    pub standing: Option<NodeRegistration>,
}

/// The local node's record in the replicated state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NodeRegistration {
    /// The registered incarnation, or `None` if it has never registered.
    pub incarnation: Option<Incarnation>,
    /// Generation of the node lease.
    pub generation: Generation,
    /// The node's liveness status.
    pub status: NodeStatus,
}
