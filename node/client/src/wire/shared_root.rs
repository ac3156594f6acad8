//! Shared roots: the operator's file systems, which hold shared volumes.

use std::collections::BTreeMap;

use holdfast_proto::id::Name;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// A new shared root, or the new settings of one.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct SharedRootOrder {
    /// An existing directory, at the same path on every node.
    pub path: String,
    /// The absolute path of a program that limits and measures a volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub quota_command: Option<String>,
    /// The directory may be on a local disk of one node.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[schema(required = false)]
    pub local: bool,
}

/// A shared root.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct SharedRootView {
    /// Its name.
    pub name: String,
    /// The directory that the operator named.
    pub path: String,
    /// The directory in it that holds the volumes.
    pub directory: String,
    /// The program that limits and measures a volume.
    pub quota_command: Option<String>,
    /// How many volumes it has.
    pub volumes: u64,
    /// Their total size.
    pub bytes: u64,
    /// The ready nodes that offer it.
    pub nodes: Vec<Name>,
    /// Why each other node does not, such as `is not mounted`.
    #[schema(value_type = BTreeMap<String, String>)]
    pub problems: BTreeMap<Name, String>,
}

/// The shared roots.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct SharedRootList {
    /// By name.
    pub roots: Vec<SharedRootView>,
}
