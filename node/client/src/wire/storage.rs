//! A tenant's storage usage, and the results of deleting files.

use holdfast_proto::checkpoint::{CheckpointSet, Shard};
use holdfast_proto::id::{LeaseId, Name};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// A tenant's stored files. Sizes are in bytes; replicas, and content that leases share, count once.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct StorageView {
    /// Its quota; `null` if it has none.
    pub quota_bytes: Option<u64>,
    /// Usage counted against the quota: uploads, outputs, checkpoints and volumes, plus the files of the node that has the most.
    pub used_bytes: u64,
    /// Its leases' code and image archives.
    pub upload_bytes: u64,
    /// Its leases' outputs.
    pub output_bytes: u64,
    /// Its leases' checkpoints.
    pub checkpoint_bytes: u64,
    /// The snapshots of its workspaces, volumes and saved images.
    #[serde(default)]
    pub volume_bytes: u64,
    /// Usage by workspace, volume and saved image.
    #[serde(default)]
    pub volumes: Vec<super::workspace::VolumeStorage>,
    /// The 1,000 largest of the leases that have files, largest first.
    pub leases: Vec<LeaseStorage>,
    /// The nodes that have files of their own.
    pub nodes: Vec<NodeStorage>,
    /// Nodes that did not respond.
    #[schema(value_type = Vec<String>)]
    pub unreachable: Vec<Name>,
}

/// The replicated files of one lease.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct LeaseStorage {
    /// The lease, or a revision of a service.
    #[schema(value_type = String)]
    pub lease: LeaseId,
    /// Its name.
    #[schema(value_type = Option<String>)]
    pub label: Option<Name>,
    /// Its code and image archive.
    pub upload_bytes: u64,
    /// Its outputs.
    pub output_bytes: u64,
    /// Its checkpoints.
    pub checkpoint_bytes: u64,
    /// When they are deleted; `null` while they are in use.
    pub expires_ms: Option<u64>,
}

impl LeaseStorage {
    /// Describes a lease's files.
    #[doc(hidden)]
    pub fn of(lease: LeaseId, set: &CheckpointSet) -> Self {
        let sum = |shards: &[Shard]| shards.iter().map(|shard| shard.bytes).fold(0, u64::saturating_add);
        Self {
            lease,
            label: None,
            upload_bytes: sum(&set.uploads),
            output_bytes: sum(&set.outputs),
            checkpoint_bytes: set.checkpoint_bytes(|_| true),
            expires_ms: set.expires.map(|at| at.0),
        }
    }
}

/// A tenant's files that only one node has.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct NodeStorage {
    /// The node's name.
    pub node: String,
    /// The tenant's cache.
    pub cache_bytes: u64,
    /// The unpacked images that it has run.
    pub image_bytes: u64,
    /// Uploaded data that no lease uses. It is deleted within 20 minutes.
    pub unused_upload_bytes: u64,
    /// Changes to stopped workspaces and volumes that could not be saved.
    #[serde(default)]
    pub unsaved_bytes: u64,
}

impl NodeStorage {
    /// Returns the sum.
    #[must_use]
    pub fn total(&self) -> u64 {
        self.cache_bytes
            .saturating_add(self.image_bytes)
            .saturating_add(self.unused_upload_bytes)
            .saturating_add(self.unsaved_bytes)
    }
}

/// A kind of files that nodes keep for a tenant beside its leases.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum NodeFiles {
    /// Its cache.
    Cache,
    /// Its unpacked images.
    Images,
    /// Uploaded data that no lease uses.
    Uploads,
    /// The working directories and writable layers that its ended leases have left.
    Scratch,
}

/// The result of deleting files on every node: where they remain.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct StorageDeleted {
    /// Nodes on which a workload uses them.
    #[schema(value_type = Vec<String>)]
    pub in_use: Vec<Name>,
    /// Nodes that did not respond.
    #[schema(value_type = Vec<String>)]
    pub unreachable: Vec<Name>,
}
