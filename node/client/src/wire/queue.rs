//! The queue as people see it.

use holdfast_proto::id::{LeaseId, Name};
use holdfast_proto::lease::Plan;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// Who waits for devices.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct QueueView {
    /// How many leases wait.
    pub waiting: u32,
    /// Those that the caller may see, in queue order; at most 1,000 on a page.
    pub leases: Vec<QueueLease>,
    /// Tenants that the caller may see and that wait, have or lately had devices.
    pub tenants: Vec<QueueTenant>,
}

/// A lease that waits.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct QueueLease {
    /// Its place; the first is 1.
    pub place: u32,
    /// The lease.
    pub lease: LeaseId,
    /// Who pays.
    pub tenant: Name,
    /// Fewest devices that will do.
    pub devices: u32,
    /// Accepted models, best first; empty for any.
    pub models: Vec<Name>,
    /// Price class; spot goes after all others.
    pub plan: Plan,
    /// Priority; higher first.
    pub priority: u8,
    /// When it was requested.
    pub requested_ms: u64,
    /// By when it will have started if everybody before it uses all their time; it may well start sooner. Absent where that
    /// cannot be told, and for all but the first leases of the queue.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub starts_by_ms: Option<u64>,
    /// Why it waits.
    pub waits_because: Option<String>,
}

/// What a tenant has of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct QueueTenant {
    /// The tenant.
    pub tenant: Name,
    /// Leases of it that wait.
    pub waiting: u32,
    /// Devices that its leases have now.
    pub devices: u32,
    /// Device milliseconds that it has had; what is six hours old counts half.
    pub had_device_ms: u64,
}
