//! GPU risks, utilization and rolling maintenance.

use holdfast_proto::device::Grade;
use holdfast_proto::fleet::{HealthPolicy, StepPhase};
use holdfast_proto::id::{DeviceId, LeaseId, Name, NodeId};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::goodput::Goodput;

/// One GPU's risk of failing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct GpuHealth {
    /// The GPU.
    pub gpu: DeviceId,
    /// Its model.
    pub model: Name,
    /// Its node's name.
    pub node: Name,
    /// Its current health grade.
    pub grade: Grade,
    /// From 0 to 100. It ranks GPUs, and is no probability.
    pub score: u8,
    /// When a trend was found that crosses a limit within 48 hours.
    pub warned_ms: Option<u64>,
    /// The reasons for the score.
    pub evidence: Vec<String>,
}

/// The response of `/v1/health`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct FleetHealth {
    /// Every GPU, highest score first.
    pub gpus: Vec<GpuHealth>,
    /// Leases that have been warned that they are idle.
    pub idle_leases: Vec<LeaseId>,
    /// The cluster's health policy.
    pub policy: HealthPolicy,
}

/// GPU hours by use.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct GpuHours {
    /// A lease ran kernels.
    pub busy: f64,
    /// A lease was running, but no kernel.
    pub idle_lease: f64,
    /// A lease was running, and no reading covers it.
    pub unmeasured: f64,
    /// A lease held the GPU before its first start.
    pub startup: f64,
    /// A lease held it while frozen, moving or restarting.
    pub failover: f64,
    /// It was free while a lease that accepts its model waited.
    pub fragmentation: f64,
    /// It was faulty, or its node unreachable.
    pub unhealthy: f64,
    /// Its node was cordoned.
    pub cordoned: f64,
    /// It was free, and nobody waited for it.
    pub no_demand: f64,
}

impl GpuHours {
    /// Each part with its name; the first five are those of leases.
    #[must_use]
    pub fn parts(&self) -> [(&'static str, f64); 9] {
        [
            ("busy", self.busy),
            ("idle_lease", self.idle_lease),
            ("unmeasured", self.unmeasured),
            ("startup", self.startup),
            ("failover", self.failover),
            ("fragmentation", self.fragmentation),
            ("unhealthy", self.unhealthy),
            ("cordoned", self.cordoned),
            ("no_demand", self.no_demand),
        ]
    }
}

/// The utilization of one GPU model, one tenant, or everything.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct UtilizationRow {
    /// The model or the tenant; empty for the total.
    pub name: String,
    /// All GPU hours.
    pub total_hours: f64,
    /// Those that leases held.
    pub allocated_hours: f64,
    /// GPU hours by use.
    pub hours: GpuHours,
    /// Energy that the GPUs measured.
    pub energy_kwh: f64,
    /// Absent if no lease held GPUs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub goodput: Option<Goodput>,
}

/// The response of `/v1/utilization`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Utilization {
    /// The start of the period, a full hour.
    pub since_ms: u64,
    /// Its end.
    pub until_ms: u64,
    /// False while this node is still reading its log; a repeated request continues that.
    pub complete: bool,
    /// All GPUs.
    pub total: UtilizationRow,
    /// By GPU model.
    pub models: Vec<UtilizationRow>,
    /// By tenant.
    pub tenants: Vec<UtilizationRow>,
}

/// Starts rolling maintenance.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct MaintenanceOrder {
    /// Names or IDs, in order; when empty, all nodes, learners first and the leader last.
    pub nodes: Vec<String>,
    /// Nodes at a time.
    #[schema(minimum = 1, maximum = 1024)]
    pub parallel: u32,
    /// How long a lease without checkpoints may stay on a draining node.
    #[schema(maximum = 604_800_000)]
    pub deadline_ms: u64,
    /// How long a node's command, reboot and check may take.
    #[schema(minimum = 1000, maximum = 86_400_000)]
    pub timeout_ms: u64,
}

impl Default for MaintenanceOrder {
    fn default() -> Self {
        Self {
            nodes: Vec::new(),
            parallel: 1,
            deadline_ms: 3_600_000,
            timeout_ms: 3_600_000,
        }
    }
}

/// One node of a maintenance run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct MaintenanceNode {
    /// Its ID.
    pub node: NodeId,
    /// Its name.
    pub label: String,
    /// Its status.
    pub phase: StepPhase,
    /// What the run waits for on this node.
    pub waits_for: Option<String>,
    /// Since when.
    pub since_ms: u64,
}

/// The current or the last maintenance run.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct MaintenanceView {
    /// `none`, `running`, `done`, `stopped` or `failed`.
    pub status: String,
    /// Why it starts on no further node.
    pub reason: Option<String>,
    /// Its nodes, in order.
    pub nodes: Vec<MaintenanceNode>,
}
