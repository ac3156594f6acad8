//! The levels of the network.

use std::collections::BTreeMap;

use holdfast_proto::id::Name;
use holdfast_proto::topology::{Domains, Topology};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The levels of the network, and where each node is.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct TopologyView {
    /// What the operator has set.
    pub topology: Topology,
    /// The domains of the cluster's nodes, by node name and level, whatever their source.
    #[schema(value_type = BTreeMap<String, BTreeMap<String, String>>)]
    pub domains: BTreeMap<Name, Domains>,
}
