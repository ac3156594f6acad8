//! Requests and responses for nodes and devices.

use holdfast_proto::check::{CheckOutcome, CheckResult};
use holdfast_proto::device::{DeviceKind, Grade};
use holdfast_proto::host::{GpuDetails, HostReport};
use holdfast_proto::id::{DeviceId, LeaseId, Name, NodeId};
use holdfast_proto::label::Label;
use holdfast_proto::node::{IsolationLevel, NodeRole, NodeStatus};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::release;

/// A node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct NodeView {
    /// Its id, generated when its data directory was created.
    pub id: NodeId,
    /// Its label.
    pub label: Name,
    /// Its failure domain.
    pub zone: Name,
    /// Operator-assigned labels, such as `cooling=liquid`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub labels: Vec<Label>,
    /// `replica`, `worker` or `witness`.
    pub role: NodeRole,
    /// `joined`, `ready`, `unreachable`, `lost` or `removed`.
    pub status: NodeStatus,
    /// When the status began.
    pub since_ms: u64,
    /// The address of its HTTP API.
    pub address: String,
    /// It is a Raft voter.
    pub voter: bool,
    /// It is the Raft leader.
    pub leader: bool,
    /// The reason, if it is cordoned.
    pub cordoned: Option<String>,
    /// `draining` or `drained`, from the start of a drain until the node is uncordoned.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub drain: Option<String>,
    /// Number of devices.
    pub devices: u32,
    /// Number of healthy, free devices; 0 while the node is unreachable.
    pub devices_free: u32,
    /// CPU for tenants, in thousandths of a core.
    pub cpu_milli: u32,
    /// Memory for tenants, in MiB.
    pub memory_mib: u32,
    /// Workload isolation: `cgroup`, `pid-namespace` or `descendants`.
    pub isolation: Option<IsolationLevel>,
    /// Its devices are simulated.
    pub simulated: bool,
    /// The daemon's last reported version and build features, such as `0.4.0+rules.25`. Releases before 0.4.0 all report 0.1.0.
    pub version: Option<String>,
    /// The release that the daemon last started with, such as `0.3.0`, or `unknown` until it has reported. Nodes before 0.4.0 omit it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub release: Option<String>,
    /// The commit that the daemon was built from, if known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub commit: Option<String>,
    /// Consecutive launch failures.
    pub launch_failures: u32,
    /// The last detected clock skew.
    pub clock_offset_ms: Option<i64>,
    /// Its driver and unenforced limits; its GPUs are listed by `/v1/gpus`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host: Option<HostReport>,
}

impl NodeView {
    /// Derives `release` and `commit` from `version`, unless the node that responded has set them.
    #[doc(hidden)]
    #[must_use]
    pub fn with_release(mut self) -> Self {
        if self.release.is_none() {
            let (release, commit) = self.version.as_deref().map_or((release::UNKNOWN, None), release::parse);
            (self.release, self.commit) = (Some(release.to_owned()), commit.map(str::to_owned));
        }
        self
    }
}

/// A list of nodes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct NodeList {
    /// Nodes, ordered by label.
    pub nodes: Vec<NodeView>,
}

/// A request to cordon a node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct CordonOrder {
    /// A human-readable reason.
    #[serde(default)]
    pub reason: String,
}

/// A request to drain a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct DrainOrder {
    /// How long leases may keep running on the node.
    pub deadline_ms: u64,
    /// A human-readable reason.
    #[serde(default)]
    pub reason: String,
}

/// The progress of a drain.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct DrainView {
    /// The node.
    pub node: NodeId,
    /// Its label.
    pub label: String,
    /// When it began.
    pub since_ms: u64,
    /// The deadline for leases to leave the node.
    pub until_ms: u64,
    /// When the drain completed, with every workload confirmed stopped.
    pub drained_ms: Option<u64>,
    /// Leases still on the node.
    pub leases: Vec<DrainLease>,
    /// Whether this drain is known to have copied all logs on the node. Absent before cluster version 24.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub logs_copied: Option<bool>,
}

/// A lease on a draining node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct DrainLease {
    /// The lease.
    pub lease: LeaseId,
    /// The tenant that is billed.
    pub tenant: Name,
    /// Its status.
    pub status: String,
    /// `stops`, `when-placed` (it migrates once another node has capacity) or `at-deadline`.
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
    /// A human-readable reason for the grade.
    pub reason: String,
    /// The Xid error that caused the grade.
    pub xid: Option<u32>,
    /// A lease holds it.
    pub leased: bool,
    /// The lease that holds it, when the caller may see that lease.
    pub lease: Option<LeaseId>,
    /// Fractional leases on it.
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
    /// Details from the driver; absent for simulated and declared devices.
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

/// A leased fraction of a device.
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

/// A request to set a device's health grade.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct GradeOrder {
    /// `healthy`, `suspect`, `dirty`, `quarantined` or `missing`.
    pub grade: Grade,
    /// A human-readable reason.
    #[serde(default)]
    pub reason: String,
}
