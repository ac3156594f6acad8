//! A consistent view of the cluster state.

use holdfast_proto::id::Cursor;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::cluster::ClusterView;
use super::lease::LeaseView;
use super::node::{GpuView, NodeView};
use super::token::TenantView;

/// The cluster state visible to a token at one log index. The leader and disk usage are always current, even in a
/// historical view, because the log does not record them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct StateView {
    /// The log index that this view reflects.
    pub index: u64,
    /// Position of the last event in this view. Follow events after it to stay current.
    pub cursor: Cursor,
    /// The cluster.
    pub cluster: ClusterView,
    /// Nodes, excluding removed ones.
    pub nodes: Vec<NodeView>,
    /// Devices.
    pub gpus: Vec<GpuView>,
    /// Tenants.
    pub tenants: Vec<TenantView>,
    /// All live leases and the most recently ended ones.
    pub leases: Vec<LeaseView>,
}
