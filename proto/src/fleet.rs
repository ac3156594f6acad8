//! Fleet health: the risk that a GPU fails, idle leases, and rolling maintenance. Stored as optional fields (see [`crate::fields`]).

use serde::{Deserialize, Serialize};

use crate::id::{DeviceId, Epoch, LeaseId, NodeId};
use crate::json_archive::archive_as_json;
use crate::stall::QuietRanks;
use crate::time::{Span, Timestamp};

/// How far ahead trends are projected, and how long a warning remains in effect.
pub const HORIZON: Span = Span::seconds(48 * 3_600);
/// A lease of at least this duration avoids GPUs with a warning.
pub const LONG_LEASE: Span = Span::seconds(3_600);
/// Maximum evidence entries per GPU. Exceeds the number of health signals.
pub const EVIDENCE_MAX: usize = 16;
/// The cordon reason of a node under maintenance.
pub const CORDON_REASON: &str = "rolling maintenance";

/// A node's assessment of one GPU's readings.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Risk {
    /// The GPU.
    pub device: DeviceId,
    /// From 0 to 100. A ranking, not a probability.
    pub score: u8,
    /// When a trend was found that crosses a limit.
    pub warned: Option<Timestamp>,
    /// The reasons, gravest first.
    pub evidence: Vec<String>,
}

/// A node's findings.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeHealth {
    /// Its GPUs whose score is above 0.
    pub risks: Vec<Risk>,
    /// Leases whose GPUs here have all been idle for the policy's time.
    pub idle: Vec<LeaseId>,
    /// Its configuration has a maintenance command.
    pub maintainable: bool,
}

/// Automatic responses to health findings, beyond warnings and placement steering.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct HealthPolicy {
    /// Move checkpointed leases off GPUs that have a warning.
    pub migrate: bool,
    /// Warn about a lease whose GPUs have been idle this long, in milliseconds.
    #[cfg_attr(feature = "schema", schema(minimum = 1000, maximum = 2_592_000_000u64))]
    pub idle_warn_ms: Option<u64>,
    /// Release it if they are still idle this long after the warning.
    #[cfg_attr(feature = "schema", schema(minimum = 1000, maximum = 2_592_000_000u64))]
    pub idle_release_ms: Option<u64>,
}

/// Where a node is in a maintenance run.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum StepPhase {
    /// Its turn has not come.
    Waiting,
    /// Its leases are leaving.
    Draining,
    /// It runs its command, reboots, and checks itself.
    Running,
    /// It is back in service.
    Done,
    /// It stays cordoned.
    Failed,
}

/// One node of a maintenance run.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MaintenanceStep {
    /// The node.
    pub node: NodeId,
    /// The node's current phase.
    pub phase: StepPhase,
    /// When it entered that phase.
    pub since: Timestamp,
    /// The reason for a pre-existing cordon, which remains after maintenance.
    pub cordoned: Option<String>,
}

/// The parameters of a maintenance run.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MaintenanceTerms {
    /// Nodes at a time.
    pub parallel: u32,
    /// How long leases may stay on a draining node, in milliseconds.
    pub deadline_ms: u64,
    /// How long a node's command, reboot and check may take, in milliseconds.
    pub timeout_ms: u64,
}

/// The current or the last maintenance run.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Maintenance {
    /// The index of the log entry that started it.
    pub run: u64,
    /// Its terms.
    pub terms: MaintenanceTerms,
    /// Its nodes, in order.
    pub steps: Vec<MaintenanceStep>,
    /// Why the run was stopped. Once set, no further node is started.
    pub stopped: Option<String>,
}

impl Maintenance {
    /// Whether a node is being worked on, or will be.
    #[must_use]
    pub fn is_active(&self) -> bool {
        self.steps
            .iter()
            .any(|step| step.is_busy() || (step.phase == StepPhase::Waiting && self.stopped.is_none()))
    }
}

impl MaintenanceStep {
    /// Whether the node is out of service for this run now.
    #[must_use]
    pub fn is_busy(&self) -> bool {
        matches!(self.phase, StepPhase::Draining | StepPhase::Running)
    }
}

/// A command about fleet health.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum FleetAction {
    /// An operator sets the policy.
    Policy(HealthPolicy),
    /// A node replaces its findings.
    Report(NodeId, NodeHealth),
    /// The leader moves a placement off a GPU that has a warning.
    Evacuate(LeaseId, Epoch),
    /// The leader ends a lease that has stayed idle.
    ReleaseIdle(LeaseId),
    /// An operator starts maintenance of these nodes.
    Start(Vec<NodeId>, MaintenanceTerms),
    /// An operator stops it; commands that are running finish.
    Stop,
    /// The leader triggers the next maintenance step that is due.
    Advance,
    /// A node has finished its part of the given run, with an error message if it failed.
    Finish(NodeId, u64, Option<String>),
    /// A node replaces its list of ranks that show no progress.
    ReportQuiet(NodeId, QuietRanks),
}

/// The kind of a health warning.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum WarningKind {
    /// A GPU's trend crosses a limit.
    GpuRisk,
    /// A lease does not use its GPUs.
    IdleLease,
    /// Maintenance has stopped at a node.
    MaintenanceFailed,
    /// A job makes no progress.
    StalledJob,
}

impl WarningKind {
    /// The cluster version that a reader needs to decode it.
    pub(crate) fn version(self) -> u32 {
        match self {
            Self::GpuRisk | Self::IdleLease | Self::MaintenanceFailed => crate::version::FLEET_HEALTH,
            Self::StalledJob => crate::version::ACCOUNTING,
        }
    }
}

/// A health finding that needs attention.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HealthWarning {
    /// Its kind.
    pub kind: WarningKind,
    /// The node that found it.
    pub node: NodeId,
    /// The GPU that is at risk, or suspect under a stalled job.
    pub device: Option<DeviceId>,
    /// The lease, if it is idle or stalled.
    pub lease: Option<LeaseId>,
    /// A human-readable description.
    pub text: String,
}

archive_as_json!(HealthWarning, serde_json::from_str);
