//! Workload specifications and checkpoints.

use crate::id::{Digest, Name};

/// The command and environment that every rank of a lease runs.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(
    Debug, Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize, serde::Serialize, serde::Deserialize,
)]
pub struct Workload {
    /// Program and arguments; the program is looked up in the node's `PATH`.
    pub command: Vec<String>,
    /// Extra environment, in order.
    pub environment: Vec<(String, String)>,
    /// The working directory on the node; the lease's own directory if unset.
    pub folder: Option<String>,
    /// Catalog image; `None` runs on the node's own file system.
    pub image: Option<Name>,
    /// Whether the workload writes checkpoints to `HOLDFAST_CHECKPOINT_DIR` and resumes from them.
    pub checkpoints: bool,
}

/// A durably stored checkpoint.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(
    Debug, Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize, serde::Serialize, serde::Deserialize,
)]
pub struct Checkpoint {
    /// The step that the workload had reached.
    pub step: u64,
    /// Rank that saved it.
    pub rank: u32,
    /// BLAKE3 digest of the manifest, which names every file with its size and digest.
    pub manifest: Digest,
    /// The total size of its files.
    pub bytes: u64,
    /// Nodes whose stores hold every byte of it, fsynced and verified.
    pub holders: Vec<crate::id::NodeId>,
}
