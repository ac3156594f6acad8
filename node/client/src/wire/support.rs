//! The layout of a support bundle.

use serde::{Deserialize, Serialize};

/// The directory in the archive that holds everything.
pub const ROOT: &str = "holdfast-support";
/// The last file of the archive.
pub const MANIFEST: &str = "manifest.json";

/// Describes a bundle.
#[derive(Debug, Serialize, Deserialize)]
pub struct Manifest {
    /// The name of the node that collected it.
    pub collected_by: String,
    /// That node's wall clock.
    pub collected_ms: u64,
    /// Nodes in the cluster.
    pub nodes: usize,
    /// Nodes that contributed.
    pub nodes_included: usize,
    /// Files and directories that could not be collected.
    pub missing: Vec<Missing>,
}

/// A file, or a node's directory, that is not in the bundle.
#[derive(Debug, Serialize, Deserialize)]
pub struct Missing {
    /// Below [`ROOT`].
    pub path: String,
    /// Why it is missing.
    pub reason: String,
}
