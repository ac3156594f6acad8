//! Lease requests, their terms, and the lease lifecycle.

use crate::device::ModelName;
use crate::id::{Name, TenantId, ZoneId};
use crate::time::Span;
use crate::workload::Workload;

/// A request for a lease.
#[derive(
    Debug, Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize, serde::Serialize, serde::Deserialize,
)]
pub struct CreateLease {
    /// The owning tenant.
    pub tenant: TenantId,
    /// The kind of workload.
    pub kind: LeaseKind,
    /// A display name; not unique.
    pub label: Option<Name>,
    /// The requested resources.
    pub request: ResourceRequest,
    /// Duration, pricing plan and policies.
    pub terms: Terms,
    /// The workload to run.
    pub workload: Workload,
}

/// The kind of workload that a lease runs.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(
    Debug,
    Clone,
    Copy,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    rkyv::Archive,
    rkyv::Serialize,
    rkyv::Deserialize,
    serde::Serialize,
    serde::Deserialize,
)]
#[serde(rename_all = "kebab-case")]
pub enum LeaseKind {
    /// Runs to completion.
    Job,
    /// Interactive; runs until its user ends it or it expires.
    Session,
    /// Runs until released; may have instances.
    Service,
}

/// A pricing plan, which also determines whether devices can be reclaimed.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(
    Debug,
    Clone,
    Copy,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    rkyv::Archive,
    rkyv::Serialize,
    rkyv::Deserialize,
    serde::Serialize,
    serde::Deserialize,
)]
#[serde(rename_all = "kebab-case")]
pub enum Plan {
    /// Billed per second, and never reclaimed because of its plan.
    OnDemand,
    /// Committed for a period, below list price.
    Reserved,
    /// Market price, reclaimed with notice.
    Spot,
}

/// How a workload is fenced when its node lease expires.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(
    Debug,
    Clone,
    Copy,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    rkyv::Archive,
    rkyv::Serialize,
    rkyv::Deserialize,
    serde::Serialize,
    serde::Deserialize,
)]
#[serde(rename_all = "kebab-case")]
pub enum Isolation {
    /// Frozen, and thawed if the node returns in time. The default for stateful workloads.
    Freeze,
    /// Stopped.
    Stop,
    /// Keeps running. For instances without state or exclusive output.
    Keep,
}

/// How a gang is distributed across zones.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(
    Debug,
    Clone,
    Copy,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    rkyv::Archive,
    rkyv::Serialize,
    rkyv::Deserialize,
    serde::Serialize,
    serde::Deserialize,
)]
#[serde(rename_all = "kebab-case")]
pub enum Spread {
    /// As few nodes and zones as possible.
    Pack,
    /// Over as many zones as possible.
    Zones,
}

/// The resources that a lease or reservation requests.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(
    Debug, Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize, serde::Serialize, serde::Deserialize,
)]
pub struct ResourceRequest {
    /// Minimum device count, granted atomically.
    pub devices_min: u32,
    /// Maximum device count; equal to the minimum unless the lease is elastic.
    pub devices_max: u32,
    /// Accepted models, best first; empty accepts any.
    pub models: Vec<ModelName>,
    /// All devices must be of one model.
    pub same_model: bool,
    /// All devices must be on one node.
    pub single_node: bool,
    /// CPU for each device, in thousandths of a core.
    pub cpu_milli_per_device: u32,
    /// Memory for each device, in MiB.
    pub memory_mib_per_device: u32,
    /// Accepted zones; empty accepts any.
    pub zones: Vec<ZoneId>,
    /// How the gang is distributed across zones.
    pub spread: Spread,
}

impl ResourceRequest {
    /// Whether it requests no GPUs. Its CPU and memory are then totals, which its nodes share evenly.
    #[must_use]
    pub fn is_cpu_only(&self) -> bool {
        self.devices_min == 0
    }

    /// Returns the CPU and memory on each of the nodes of a request without GPUs.
    #[doc(hidden)]
    #[must_use]
    pub fn on_each(&self, nodes: Option<u32>) -> (u32, u32) {
        let nodes = nodes.unwrap_or(1).max(1);
        (self.cpu_milli_per_device / nodes, self.memory_mib_per_device / nodes)
    }
}

/// A lease's duration, pricing plan and policies.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(
    Debug, Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize, serde::Serialize, serde::Deserialize,
)]
pub struct Terms {
    /// The duration, from the first start.
    pub duration: Span,
    /// The pricing plan, fixed at request time.
    pub plan: Plan,
    /// The cost cap, in micro-units of the currency. The lease ends before exceeding it.
    pub cap_micros: Option<u64>,
    /// How the workload is fenced when its node lease expires.
    pub isolation: Isolation,
    /// Order in the queue; higher first.
    pub priority: u8,
    /// The grace period between SIGTERM and SIGKILL.
    pub grace: Span,
}

/// The lifecycle state of a lease.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(
    Debug,
    Clone,
    Copy,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    rkyv::Archive,
    rkyv::Serialize,
    rkyv::Deserialize,
    serde::Serialize,
    serde::Deserialize,
)]
#[serde(rename_all = "kebab-case")]
pub enum LeaseStatus {
    /// Waits for a placement.
    Pending,
    /// Devices are granted, nothing runs yet.
    Placed,
    /// An attempt was accepted, and its ranks are starting.
    Starting,
    /// All ranks are running.
    Active,
    /// A rank's node is unreachable. Billing is paused.
    Frozen,
    /// A rank was lost. The lease waits for a new placement.
    Migrating,
    /// Stopping, until every rank has confirmed its exit.
    Ending(EndReason),
    /// The terminal state.
    Ended(EndReason),
}

impl LeaseStatus {
    /// Whether the lease is in its terminal state.
    #[must_use]
    pub fn is_ended(self) -> bool {
        matches!(self, Self::Ended(_))
    }
}

/// Why a lease ended.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(
    Debug,
    Clone,
    Copy,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    rkyv::Archive,
    rkyv::Serialize,
    rkyv::Deserialize,
    serde::Serialize,
    serde::Deserialize,
)]
#[serde(rename_all = "kebab-case")]
pub enum EndReason {
    /// All ranks exited with code 0.
    Completed,
    /// A rank failed, or exhausted its launch attempts.
    Failed,
    /// The tenant or an operator released it.
    Released,
    /// Its duration elapsed.
    Expired,
    /// Another lease preempted it.
    Preempted,
    /// Its cost reached the cap.
    Capped,
    /// It missed its start deadline.
    NotStarted,
}
