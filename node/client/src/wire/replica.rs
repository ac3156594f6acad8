//! The Raft status of each node.

use holdfast_proto::id::{Name, NodeId};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// One replica. The figures are its own, and null if it did not respond or is too old to report them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ReplicaView {
    /// The node's ID.
    pub node: NodeId,
    /// Its name.
    pub label: Name,
    /// Its zone.
    pub zone: Name,
    /// `leader`, `voter` or `learner`. A leader that has lost its quorum is a `voter`.
    pub role: String,
    /// It responded to the serving node.
    pub reachable: bool,
    /// Its Raft term.
    pub term: Option<u64>,
    /// Log index of the last entry that it applied.
    pub applied: Option<u64>,
    /// Time since its last contact with the leader, or with a quorum if it is the leader.
    pub leader_heard_ms_ago: Option<u64>,
}

/// The response of `/v1/cluster/replicas`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ReplicaList {
    /// Voters, then learners, each by name.
    pub replicas: Vec<ReplicaView>,
}
