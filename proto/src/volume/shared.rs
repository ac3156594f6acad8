//! Shared volumes: directories on a file system of the operator, which any number of leases write at once.
//!
//! The log holds only their names and sizes. Holdfast neither replicates nor fences their files.

use serde::{Deserialize, Serialize};

use crate::id::{Name, NodeId};

/// Maximum shared roots; every node checks each of them every few seconds.
pub const ROOTS_MAX: usize = 16;
/// Maximum deleted volumes of one tenant whose files are still on a root. Each change of a root logs them all.
pub const DELETED_MAX: usize = 100;

/// A place for shared volumes, on a file system that the nodes mount.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema), schema(as = StoredSharedRoot))]
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct SharedRoot {
    /// The directory that the operator named, which is the same on every node.
    pub path: String,
    /// Makes the name of [`Self::directory`] unique, so that no other file system has it.
    pub id: u32,
    /// The program that limits and measures a volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub quota_command: Option<String>,
    /// The [`SharedVolume::directory`] of each deleted volume whose files remain. Only these are ever removed: after a
    /// backup is restored, the root may have volumes that the log does not know.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub deleted: Vec<String>,
}

impl SharedRoot {
    /// The directory that holds all its volumes. An empty mount point lacks it, so nothing can be written there.
    #[must_use]
    pub fn directory(&self) -> String {
        format!("{}/holdfast-{:08x}", self.path.trim_end_matches('/'), self.id)
    }
}

/// Where a shared volume is.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct SharedVolume {
    /// Its root.
    pub root: Name,
    /// Its path below [`SharedRoot::directory`].
    pub directory: String,
    /// It is mounted in all workloads of its owner.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub home: bool,
}

impl SharedVolume {
    /// Takes the fields in their order.
    #[must_use]
    pub fn new(root: Name, directory: String, home: bool) -> Self {
        Self { root, directory, home }
    }
}

/// A lease's use of a shared volume.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum SharedAccess {
    /// It reads the current files.
    Read,
    /// It also writes them.
    Write,
    /// It writes them, and they are its home directory.
    Home,
}

/// A change to a shared root.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum RootAction {
    /// Creates it, or changes its path and its quota command.
    Set(SharedRoot),
    /// Deletes it, unless it has volumes.
    Delete,
    /// A node has removed the files of one of [`SharedRoot::deleted`].
    Purged(NodeId, String),
}

/// The size of a shared volume, as a node has measured it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Measurement {
    /// The node.
    pub node: NodeId,
    /// The volume's [`SharedVolume::directory`], since a later volume may have its name.
    pub directory: String,
    /// The space that its files take.
    pub bytes: u64,
    /// Why the quota command failed.
    pub warning: Option<String>,
}

impl Measurement {
    /// Takes the fields in their order.
    #[must_use]
    pub fn new(node: NodeId, directory: String, bytes: u64, warning: Option<String>) -> Self {
        Self {
            node,
            directory,
            bytes,
            warning,
        }
    }
}
