//! Scheduling previews for a lease request or a queued lease.

use holdfast_proto::device::ModelName;
use holdfast_proto::id::ZoneId;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// A dry run of the scheduler. It allocates nothing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Preview {
    /// It would be placed now.
    pub fits: bool,
    /// The placement, by rank.
    pub members: Vec<PreviewMember>,
    /// Why it would have to wait.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// Number of nodes with devices.
    pub nodes: u32,
    /// The nodes that each constraint filters out, applied in order.
    pub removed: Vec<Removed>,
    /// The largest device count that could be placed now under these constraints.
    pub largest: u32,
    /// Estimated start in Unix milliseconds, if running leases and those queued ahead use their full duration. Absent
    /// if too many are queued ahead.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub earliest_ms: Option<u64>,
    /// Number of leases that it would preempt if it were first in the queue.
    #[serde(default)]
    pub give_way: u32,
    /// Number of leases queued ahead of it.
    pub before: u32,
}

/// One node of a dry run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PreviewMember {
    /// Label of the node.
    pub node: String,
    /// Its zone.
    pub zone: ZoneId,
    /// Number of devices on the node.
    pub devices: u32,
    /// Their models.
    pub models: Vec<ModelName>,
}

/// Nodes filtered out by one constraint.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Removed {
    /// The reason, as a predicate whose subject is the nodes.
    pub what: String,
    /// Number of nodes.
    pub nodes: u32,
}
