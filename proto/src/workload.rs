//! Workload specifications and checkpoints.

use crate::id::{Digest, Name};

/// Longest name of a secret.
pub const SECRET_NAME_BYTES_MAX: usize = 128;

/// Whether this is a portable name for an environment variable, and so for a secret.
#[must_use]
pub fn is_variable_name(name: &str) -> bool {
    name.starts_with(|c: char| !c.is_ascii_digit())
        && name.len() <= SECRET_NAME_BYTES_MAX
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
}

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
