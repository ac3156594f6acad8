//! The network between nodes, as levels of growing domains: for example NVLink domain, leaf switch and spine.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::id::Name;

/// The level whose domains come from NVML, for a node without a label of this name.
pub const NVLINK: &str = "nvlink";
/// Most levels.
pub const LEVELS_MAX: usize = 8;
/// Most entries in [`Topology::nodes`]. Labels have no such limit.
pub const NODES_MAX: usize = 4_096;

/// A node's domain at each level, by the level's name.
pub type Domains = BTreeMap<Name, String>;

/// The levels of the network.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct Topology {
    /// Keys of node labels, smallest domains first. Nodes with the same value are in the same domain.
    pub levels: Vec<Name>,
    /// Domains by node name and level. They take precedence over labels.
    #[serde(default)]
    #[cfg_attr(feature = "schema", schema(value_type = BTreeMap<String, BTreeMap<String, String>>))]
    pub nodes: BTreeMap<Name, Domains>,
}
