//! Nodes and devices as clients see them.

use holdfast_proto::check::{CheckOutcome, CheckResult};
use holdfast_proto::device::{DeviceKind, Grade};
use holdfast_proto::host::{GpuDetails, HostReport};
use holdfast_proto::id::{DeviceId, LeaseId, Name, NodeId};
use holdfast_proto::label::Label;
use holdfast_proto::node::{IsolationLevel, NodeRole, NodeStatus};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// A node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct NodeView {
    /// Its id, born with its data folder.
    pub id: NodeId,
    /// Its label.
    pub label: Name,
    /// Its failure domain.
    pub zone: Name,
    /// What its operator says of it, such as `cooling=liquid`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub labels: Vec<Label>,
    /// `replica`, `worker` or `witness`.
    pub role: NodeRole,
    /// `joined`, `ready`, `unreachable`, `lost` or `removed`.
    pub status: NodeStatus,
    /// When the status began.
    pub since_ms: u64,
    /// Where its HTTP interface is.
    pub address: String,
    /// It votes.
    pub voter: bool,
    /// It leads.
    pub leader: bool,
    /// Why it takes no new work.
    pub cordoned: Option<String>,
    /// Devices.
    pub devices: u32,
    /// Devices that are healthy and free; none while the node cannot be heard.
    pub devices_free: u32,
    /// CPU for tenants, in thousandths of a core.
    pub cpu_milli: u32,
    /// Memory for tenants, in MiB.
    pub memory_mib: u32,
    /// How work is kept apart: `cgroup`, `pid-namespace` or `descendants`.
    pub isolation: Option<IsolationLevel>,
    /// Its devices are simulated.
    pub simulated: bool,
    /// Version of the daemon.
    pub version: Option<String>,
    /// Launches that failed in a row.
    pub launch_failures: u32,
    /// How far its wall clock was off when that was last noticed.
    pub clock_offset_ms: Option<i64>,
    /// Its driver and unenforced limits; its GPUs are listed by `/v1/gpus`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host: Option<HostReport>,
}

/// A list of nodes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct NodeList {
    /// Nodes, ordered by label.
    pub nodes: Vec<NodeView>,
}

/// Why an operator keeps work away.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct CordonOrder {
    /// The reason, for people.
    #[serde(default)]
    pub reason: String,
}

/// Until when a node is to be empty, and why.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct DrainOrder {
    /// How long leases may go on there.
    pub deadline_ms: u64,
    /// The reason, for people.
    #[serde(default)]
    pub reason: String,
}

/// How far the emptying of a node is.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct DrainView {
    /// The node.
    pub node: NodeId,
    /// Its label.
    pub label: String,
    /// When it began.
    pub since_ms: u64,
    /// Until when leases may go on there.
    pub until_ms: u64,
    /// When nothing was left: every lease had proven its end there.
    pub drained_ms: Option<u64>,
    /// Leases that are still there.
    pub leases: Vec<DrainLease>,
    /// Whether this drain is known to have copied all logs on the node. Absent before cluster version 24.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub logs_copied: Option<bool>,
}

/// A lease on a node that is drained.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct DrainLease {
    /// The lease.
    pub lease: LeaseId,
    /// Who pays.
    pub tenant: Name,
    /// Its status.
    pub status: String,
    /// `stops`, `when-placed` (it moves once there is a place elsewhere) or `at-deadline`.
    pub leaves: String,
    /// The newest checkpoint's number: the one in its name, or else a count. It need not be a training step.
    pub checkpoint_step: Option<u64>,
}

/// A device.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct GpuView {
    /// Its UUID.
    pub id: DeviceId,
    /// `gpu`, `fpga` or `other`.
    pub kind: DeviceKind,
    /// Its model.
    pub model: Name,
    /// Its memory, in MiB.
    pub memory_mib: u32,
    /// The node that it is in.
    pub node: NodeId,
    /// The node's label.
    pub label: String,
    /// The node's zone.
    pub zone: String,
    /// `healthy`, `suspect`, `dirty`, `quarantined` or `missing`.
    pub grade: Grade,
    /// When the grade began.
    pub since_ms: u64,
    /// What was seen, for a person.
    pub reason: String,
    /// The driver's fault code behind the grade.
    pub xid: Option<u32>,
    /// A lease holds it.
    pub leased: bool,
    /// The lease that holds it, when the caller may see that lease.
    pub lease: Option<LeaseId>,
    /// Leases that hold parts of it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub parts: Vec<PartView>,
    /// Its UUID as the driver spells it: `MIG-…` for a MIG instance.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub uuid: Option<String>,
    /// Devices of one node with the same number are connected by NVLink.
    #[serde(default)]
    pub island: u16,
    /// Its NUMA node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub numa: Option<u16>,
    /// What the driver reports; absent for simulated and declared devices.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub details: Option<GpuDetails>,
    /// The latest result of each of its active checks.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub checks: Vec<CheckView>,
}

/// The latest result of an active check on one GPU.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct CheckView {
    /// `kernel`, or the name of an operator's command.
    pub name: Name,
    /// How it ended.
    pub outcome: CheckOutcome,
    /// The evidence, or why it is pending.
    pub detail: String,
    /// When it was recorded.
    pub at_ms: u64,
    /// When the GPU last passed it.
    pub passed_ms: Option<u64>,
    /// The GPU has failed it before, and is out of service until it passes.
    pub retest: bool,
    /// The end of its last run's output; absent in lists, and if the node is unreachable.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub output: Option<String>,
}

impl From<&CheckResult> for CheckView {
    fn from(result: &CheckResult) -> Self {
        Self {
            name: result.check.clone(),
            outcome: result.outcome,
            detail: result.detail.clone(),
            at_ms: result.at.unwrap_or_default().0,
            passed_ms: result.passed.map(|at| at.0),
            retest: result.retest,
            output: None,
        }
    }
}

/// A part of a device that a lease holds.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PartView {
    /// In thousandths of the device.
    pub milli: u16,
    /// The lease, when the caller may see it.
    pub lease: Option<LeaseId>,
}

/// A list of devices.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct GpuList {
    /// Devices, ordered by node and id.
    pub gpus: Vec<GpuView>,
}

/// An operator's judgement of a device.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct GradeOrder {
    /// `healthy`, `suspect`, `dirty`, `quarantined` or `missing`.
    pub grade: Grade,
    /// Why, for people.
    #[serde(default)]
    pub reason: String,
}
