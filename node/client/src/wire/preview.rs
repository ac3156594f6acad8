//! What would come of an order, or of a lease that waits, if it were planned now.

use holdfast_proto::device::ModelName;
use holdfast_proto::id::ZoneId;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// A dry run of the scheduler. Nothing is granted by it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Preview {
    /// It would be placed now.
    pub fits: bool,
    /// Where, by rank.
    pub members: Vec<PreviewMember>,
    /// Why it would have to wait.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// Nodes that have devices.
    pub nodes: u32,
    /// How many of them each constraint takes out, one after the other.
    pub removed: Vec<Removed>,
    /// Most devices of this shape that could be placed now.
    pub largest: u32,
    /// When it could start, in milliseconds since 1970, if the leases that run or wait ahead of it use their full duration.
    /// Absent if too many wait ahead of it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub earliest_ms: Option<u64>,
    /// Leases that would be stopped for it now if it were first in the queue, because it has a better right to their devices.
    #[serde(default)]
    pub give_way: u32,
    /// Leases that wait before it.
    pub before: u32,
}

/// One node of a dry run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PreviewMember {
    /// Label of the node.
    pub node: String,
    /// Its zone.
    pub zone: ZoneId,
    /// Devices there.
    pub devices: u32,
    /// Their models.
    pub models: Vec<ModelName>,
}

/// Nodes that a constraint takes out.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Removed {
    /// What they lack, as the end of a sentence whose subject they are.
    pub what: String,
    /// How many.
    pub nodes: u32,
}
