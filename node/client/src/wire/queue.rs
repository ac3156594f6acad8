//! The scheduling queue.

use holdfast_proto::id::{LeaseId, Name};
use holdfast_proto::lease::Plan;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::lease::is_default;

/// Queued leases and tenant usage.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct QueueView {
    /// Number of queued leases.
    pub waiting: u32,
    /// The queued leases visible to the caller, in queue order; at most 1,000 per page.
    pub leases: Vec<QueueLease>,
    /// The tenants visible to the caller that have queued leases, or current or recent usage.
    pub tenants: Vec<QueueTenant>,
}

/// A queued lease.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct QueueLease {
    /// Its queue position, starting at 1.
    pub place: u32,
    /// The lease.
    pub lease: LeaseId,
    /// The tenant that is billed.
    pub tenant: Name,
    /// Minimum number of devices.
    pub devices: u32,
    /// Accepted models, best first; empty for any.
    pub models: Vec<Name>,
    /// Pricing plan. Spot leases are scheduled last.
    pub plan: Plan,
    /// Priority; higher first.
    pub priority: u8,
    /// When it was requested.
    pub requested_ms: u64,
    /// Estimated start if all leases ahead use their full duration; it may start sooner. Absent if unknown, and
    /// computed only near the head of the queue.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub starts_by_ms: Option<u64>,
    /// Why it is queued.
    pub waits_because: Option<String>,
    /// It is within its tenant's guarantee, so it goes first and reclaims borrowed GPUs.
    #[serde(default, skip_serializing_if = "is_default")]
    pub guaranteed: bool,
}

/// A tenant's usage, for fair-share scheduling.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct QueueTenant {
    /// The tenant.
    pub tenant: Name,
    /// Number of its queued leases.
    pub waiting: u32,
    /// Number of devices allocated to it.
    pub devices: u32,
    /// Past usage in device-milliseconds, decayed with a half-life of six hours.
    pub had_device_ms: u64,
    /// How many of its devices are borrowed.
    #[serde(default, skip_serializing_if = "is_default")]
    pub borrowed: u32,
    /// The time from which the first of those may be reclaimed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reclaimable_from_ms: Option<u64>,
}
