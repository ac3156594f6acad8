//! Checkpoints, transfers and migration.

use holdfast_proto::checkpoint::{ShardedCheckpoint, Transfer};
use holdfast_proto::id::{LeaseId, NodeId};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// A lease's checkpoints.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct CheckpointList {
    /// The lease.
    pub lease: LeaseId,
    /// When they are deleted; null while the lease lives.
    pub expires_ms: Option<u64>,
    /// Newest first.
    pub checkpoints: Vec<CheckpointView>,
}

/// A checkpoint and its health.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct CheckpointView {
    /// As committed.
    #[serde(flatten)]
    pub checkpoint: ShardedCheckpoint,
    /// The fewest reachable replicas of any shard.
    pub replicas: usize,
    /// The fewest zones that hold a reachable replica of any shard.
    pub zones: usize,
}

/// The impact on a lease of a failure at this moment.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct FailoverView {
    /// The name of the checkpoint that it would resume from; null if it would start from scratch.
    pub checkpoint: Option<String>,
    /// Run time since that checkpoint or the last start; null unless the lease is running.
    pub would_lose_ms: Option<u64>,
    /// Zones in which all of that checkpoint's shards are reachable, at least.
    pub zones: usize,
    /// A warning about unprotected files in the checkpoint directory.
    pub warning: Option<String>,
    /// Restarts allowed after the workload's own failures.
    pub retries: u32,
    /// How many of those it has used.
    pub retries_used: u32,
}

/// Running and recent transfers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TransferList {
    /// Running ones first, then newest first.
    pub transfers: Vec<Transfer>,
    /// The workspaces, volumes and saved images that some values of `lease` stand for.
    #[serde(default, skip_serializing_if = "std::collections::BTreeMap::is_empty")]
    pub volumes: std::collections::BTreeMap<String, String>,
}

/// A request to move a lease.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Migration {
    /// The node to leave; all of the lease's nodes when absent.
    #[serde(default)]
    pub from: Option<NodeId>,
}
