//! Requests and responses for leases and quotes.

mod quote;

use std::collections::BTreeMap;

use holdfast_proto::device::DeviceKind;
use holdfast_proto::id::{DeviceId, LeaseId, Name, NodeId, ReservationId};
use holdfast_proto::job::Job;
use holdfast_proto::label::Label;
use holdfast_proto::lease::{EndReason, Isolation, LeaseKind, Plan, Spread};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

pub use self::quote::{BilledShare, Offer, Quote};
use super::checkpoint::FailoverView;
use super::goodput::{Goodput, StallView};
use super::pricing::NextRate;

/// Marks CPU or memory as unspecified: the default is reserved, and the workload may use its GPUs' share of the node.
pub const NODE_SHARE: u32 = u32::MAX;
/// Default CPU reserved per device: one core.
pub const CPU_MILLI_DEFAULT: u32 = 1_000;
/// Default memory reserved per device, in MiB.
pub const MEMORY_MIB_DEFAULT: u32 = 1_024;
/// Default memory of a lease without GPUs, in MiB. It is also the limit, and enough to install PyTorch.
const CPU_ONLY_MEMORY_MIB_DEFAULT: u32 = 2_048;
/// The model of the one offer in a quote without GPUs.
pub const CPU_MODEL: &str = "cpu";
/// Default time between SIGTERM and SIGKILL, in milliseconds.
pub const GRACE_MS_DEFAULT: u64 = 10_000;
/// Default queue priority.
pub const PRIORITY_DEFAULT: u8 = 100;

/// A lease request: devices, terms and workload.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct LeaseOrder {
    /// The tenant to bill. A tenant's token may name only its own. Defaults to the token's tenant, or `default` for an
    /// operator.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tenant: Option<Name>,
    /// `job`, `session` or `service`.
    #[serde(default = "default_kind")]
    pub kind: LeaseKind,
    /// Display name; need not be unique.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub label: Option<Name>,
    /// Minimum number of devices, allocated all at once. With 0, it runs without GPUs, and its CPU and memory are
    /// totals, which `nodes` must divide: by default, one core and 2 GiB for each node.
    pub devices: u32,
    /// Maximum number of devices; defaults to `devices`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub devices_max: Option<u32>,
    /// A fraction of one device in thousandths, 1 to 999; the whole device when absent. Other leases may use the rest.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub share_milli: Option<u16>,
    /// `gpu`, `fpga` or `other`; any when absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub device_kind: Option<DeviceKind>,
    /// Minimum memory per device, in MiB.
    #[serde(default, skip_serializing_if = "is_default")]
    pub device_memory_mib_min: u32,
    /// Minimum CUDA compute capability, times ten.
    #[serde(default, skip_serializing_if = "is_default")]
    pub compute_capability_min: u16,
    /// The devices on each node must share one NVLink island.
    #[serde(default, skip_serializing_if = "is_default")]
    pub same_island: bool,
    /// Only these devices, by their UUIDs; any when empty.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub device_ids: Vec<DeviceId>,
    /// Only on nodes with all of these labels, such as `cooling=liquid`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub labels: Vec<Label>,
    /// The reservation to run on, within its window. The reservation pays for the GPU time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reservation: Option<ReservationId>,
    /// Preferred models, with weights from 1 to 1,000. Model and zone weights are added.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schema(value_type = BTreeMap<String, u16>)]
    #[serde(deserialize_with = "holdfast_base::gpus::deserialize_by_model")]
    pub prefer_models: BTreeMap<Name, u16>,
    /// Preferred zones, with weights from 1 to 1,000.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schema(value_type = BTreeMap<String, u16>)]
    pub prefer_zones: BTreeMap<Name, u16>,
    /// Accepted models, best first; empty accepts any.
    #[serde(default)]
    #[schema(value_type = Vec<String>)]
    #[serde(deserialize_with = "holdfast_base::gpus::deserialize_models")]
    pub models: Vec<Name>,
    /// All devices must be of one model.
    #[serde(default)]
    pub same_model: bool,
    /// All devices must be on one node.
    #[serde(default)]
    pub single_node: bool,
    /// Exactly this many nodes, each with the same number of devices.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub nodes: Option<u32>,
    /// CPU per device, in millicores; defaults to the devices' share of the node.
    #[serde(
        default = "node_share",
        deserialize_with = "amount",
        skip_serializing_if = "is_node_share"
    )]
    pub cpu_milli_per_device: u32,
    /// Memory per device, in MiB; defaults to the devices' share of the node.
    #[serde(
        default = "node_share",
        deserialize_with = "amount",
        skip_serializing_if = "is_node_share"
    )]
    pub memory_mib_per_device: u32,
    /// Accepted zones; empty accepts any.
    #[serde(default)]
    pub zones: Vec<Name>,
    /// `pack` or `zones`.
    #[serde(default = "default_spread")]
    pub spread: Spread,
    /// Lease duration, counted from its first start, without the time for which a job is back in the queue.
    pub duration_ms: u64,
    /// Start deadline in Unix milliseconds. A lease that misses it ends at no cost.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub start_by_ms: Option<u64>,
    /// `on-demand`, `spot` or `reserved`. Without `reservation`, `reserved` claims one of the tenant's current reservations that
    /// has room, and is otherwise billed on demand. A request without a plan uses a commitment that has room, and is
    /// otherwise on demand.
    #[serde(default = "default_plan")]
    pub plan: Plan,
    /// The highest acceptable spot price per GPU-hour, before the tenant's discount.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub spot_ceiling_micros: Option<u64>,
    /// Maximum total cost.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cap_micros: Option<u64>,
    /// Policy for the workload while its node is partitioned: `freeze`, `stop` or `keep`.
    #[serde(default = "default_isolation")]
    pub isolation: Isolation,
    /// Queue priority; higher first.
    #[serde(default = "default_priority")]
    pub priority: u8,
    /// Time between SIGTERM and SIGKILL at a stop.
    #[serde(default = "default_grace")]
    pub grace_ms: u64,
    /// Program and arguments. With an image it may be empty, which runs the image's `ENTRYPOINT` and `CMD`.
    pub command: Vec<String>,
    /// Extra environment.
    #[serde(default)]
    pub environment: BTreeMap<String, String>,
    /// Working directory on the node; defaults to the lease's own.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub folder: Option<String>,
    /// The workload writes checkpoints to `HOLDFAST_CHECKPOINT_DIR` and resumes from them.
    #[serde(default)]
    pub checkpoints: bool,
    /// The directory in which the workload writes checkpoints; implies `checkpoints`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub checkpoint_dir: Option<String>,
    /// How long checkpoints outlive the lease; 7 days when absent. Implies `checkpoints`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keep_checkpoints_ms: Option<u64>,
    /// Start from the newest checkpoint of this lease; implies `checkpoints`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resume_from: Option<LeaseId>,
    /// Restarts after the workload's own failures.
    #[serde(default, skip_serializing_if = "is_default")]
    pub retries: u32,
    /// Place all nodes on one RDMA fabric, and point NCCL at it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub rdma: bool,
    /// Code, image, secrets and data.
    #[serde(default, skip_serializing_if = "is_default")]
    pub job: Job,
}

/// Default values are omitted, because an older node rejects fields that it does not know.
pub(super) fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

fn node_share() -> u32 {
    NODE_SHARE
}
fn is_node_share(amount: &u32) -> bool {
    *amount == NODE_SHARE
}
fn amount<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<u32, D::Error> {
    match u32::deserialize(deserializer)? {
        NODE_SHARE => Err(serde::de::Error::custom("CPU or memory per device is too large")),
        amount => Ok(amount),
    }
}
fn default_kind() -> LeaseKind {
    LeaseKind::Job
}
pub(super) fn default_cpu() -> u32 {
    CPU_MILLI_DEFAULT
}
pub(super) fn default_memory() -> u32 {
    MEMORY_MIB_DEFAULT
}
pub(super) fn default_spread() -> Spread {
    Spread::Pack
}
fn default_plan() -> Plan {
    Plan::OnDemand
}
fn default_isolation() -> Isolation {
    Isolation::Freeze
}
fn default_priority() -> u8 {
    PRIORITY_DEFAULT
}
pub(super) fn default_grace() -> u64 {
    GRACE_MS_DEFAULT
}

impl LeaseOrder {
    /// The CPU (thousandths of a core) and memory (MiB) that the scheduler reserves for each device.
    pub fn reserved_per_device(&self) -> (u32, u32) {
        let or = |amount, default| if amount == NODE_SHARE { default } else { amount };
        let (memory_mib, count) = match self.devices {
            0 => (CPU_ONLY_MEMORY_MIB_DEFAULT, self.nodes.unwrap_or(1)),
            _ => (MEMORY_MIB_DEFAULT, 1),
        };
        (
            or(self.cpu_milli_per_device, CPU_MILLI_DEFAULT.saturating_mul(count)),
            or(self.memory_mib_per_device, memory_mib.saturating_mul(count)),
        )
    }

    /// Builds a request for `devices` devices of any model, with defaults for everything else.
    pub fn new(devices: u32, duration_ms: u64, command: Vec<String>) -> Self {
        Self {
            tenant: None,
            kind: default_kind(),
            label: None,
            devices,
            devices_max: None,
            share_milli: None,
            device_kind: None,
            device_memory_mib_min: 0,
            compute_capability_min: 0,
            same_island: false,
            device_ids: Vec::new(),
            labels: Vec::new(),
            reservation: None,
            prefer_models: BTreeMap::new(),
            prefer_zones: BTreeMap::new(),
            models: Vec::new(),
            same_model: false,
            single_node: false,
            nodes: None,
            cpu_milli_per_device: NODE_SHARE,
            memory_mib_per_device: NODE_SHARE,
            zones: Vec::new(),
            spread: default_spread(),
            duration_ms,
            start_by_ms: None,
            plan: default_plan(),
            spot_ceiling_micros: None,
            cap_micros: None,
            isolation: default_isolation(),
            priority: PRIORITY_DEFAULT,
            grace_ms: GRACE_MS_DEFAULT,
            command,
            environment: BTreeMap::new(),
            folder: None,
            checkpoints: false,
            checkpoint_dir: None,
            keep_checkpoints_ms: None,
            resume_from: None,
            retries: 0,
            rdma: false,
            job: Job::default(),
        }
    }
}

/// One device and every default. The cluster rejects it until `duration_ms` and `command` are set.
impl Default for LeaseOrder {
    fn default() -> Self {
        Self::new(1, 0, Vec::new())
    }
}

/// A newly created, queued lease.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct LeaseAccepted {
    /// Its id.
    pub lease: LeaseId,
    /// Log index of the request.
    pub index: u64,
}

/// A request to extend a lease.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct LeaseRenewal {
    /// The time to add.
    pub more_ms: u64,
}

/// A request to resize an elastic lease.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct LeaseSize {
    /// The new maximum number of devices, within the originally requested range.
    pub devices: u32,
}

/// A lease.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct LeaseView {
    /// Its id.
    pub id: LeaseId,
    /// The tenant that is billed.
    pub tenant: Name,
    /// The project that it belongs to.
    pub project: Option<Name>,
    /// `job`, `session` or `service`.
    pub kind: LeaseKind,
    /// Display name.
    pub label: Option<Name>,
    /// `pending`, `placed`, `starting`, `active`, `frozen`, `migrating`, `ending` or `ended`.
    pub status: String,
    /// When the status began.
    pub since_ms: u64,
    /// Why it ends or has ended.
    pub end_reason: Option<EndReason>,
    /// A human-readable reason why it is queued.
    pub waits_because: Option<String>,
    /// The workload's exit code, if it exited by itself.
    pub exit_code: Option<i32>,
    /// When it was requested.
    pub requested_ms: u64,
    /// Duration, counted from the first start, without the time for which a job is back in the queue.
    pub duration_ms: u64,
    /// Expiry time; absent before its first start. For a job that is back in the queue, the time if it resumed now.
    pub expires_ms: Option<u64>,
    /// Start deadline; absent once it has started.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub start_by_ms: Option<u64>,
    /// Minimum number of devices.
    pub devices_min: u32,
    /// Maximum number of devices; absent if equal to the minimum.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub devices_max: Option<u32>,
    /// The reservation that it claims.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reservation: Option<ReservationId>,
    /// The requested fraction of a device, in thousandths; absent for whole devices.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub share_milli: Option<u16>,
    /// Devices that it holds now.
    pub devices: u32,
    /// Accepted models, best first.
    pub models: Vec<Name>,
    /// Pricing plan.
    pub plan: Plan,
    /// It uses its `reservation`, a commitment, by default.
    #[serde(default, skip_serializing_if = "is_default")]
    pub guest: bool,
    /// A reservation of the tenant that has idle GPUs of the same model while this lease pays. Absent in lists.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub idle_reservation: Option<ReservationId>,
    /// The next change of its rate, after a renewal or a service's notice of a new tariff.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next_rate: Option<NextRate>,
    /// It is within its tenant's guarantee.
    #[serde(default, skip_serializing_if = "is_default")]
    pub guaranteed: bool,
    /// Present if its GPUs are borrowed: the time from which a lease within its guarantee may take them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reclaimable_from_ms: Option<u64>,
    /// Present while one of its nodes cannot use one of its shared volumes or host paths.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mount_problem: Option<String>,
    /// Policy for the workload while its node is partitioned.
    pub isolation: Isolation,
    /// Maximum total cost.
    pub cap_micros: Option<u64>,
    /// Currency of every amount.
    pub currency: String,
    /// Hourly rate of the current placement.
    pub micros_per_hour: Option<u64>,
    /// The sum of its closed billing intervals.
    pub charged_micros: u64,
    /// Cost so far: `charged_micros` plus the open billing interval up to `as_of_ms`.
    #[serde(default)]
    pub so_far_micros: u64,
    /// The cluster time up to which the cost is computed.
    #[serde(default)]
    pub as_of_ms: u64,
    /// Program and arguments.
    pub command: Vec<String>,
    /// Generation of the placement; 0 before the first.
    pub epoch: u32,
    /// Start attempt within the epoch.
    pub attempt: u32,
    /// The ranks of the current placement, in order.
    pub members: Vec<MemberView>,
    /// The newest checkpoint's number: the one in its name, or else a count. It need not be a training step.
    pub checkpoint_step: Option<u64>,
    /// The impact of a failure at this moment.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failover: Option<FailoverView>,
    /// Code, image, secret names and data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub job: Option<Job>,
    /// Its workspace or saved image, and its named volumes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub mounts: Vec<holdfast_proto::volume::Mount>,
    /// The latest report on its image, inputs or outputs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub progress: Option<String>,
    /// Present if it has a stall timeout or has stalled.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stall: Option<StallView>,
    /// For how long one of its nodes may be unreachable before it fails over; absent if it does not wait, or has ended.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failover_after_ms: Option<u64>,
    /// When it fails over, while it waits for a lost node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failover_at_ms: Option<u64>,
    /// The nodes that prepare to take over meanwhile.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub standby: Vec<String>,
    /// When a drain of one of its nodes moves it, at the latest. Absent if it expires earlier.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub drain_deadline_ms: Option<u64>,
    /// Absent in lists, before its first placement, and once its first events have expired.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub goodput: Option<Goodput>,
    /// When all its GPUs had last passed an active check.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gpus_checked_ms: Option<u64>,
    /// Once it has ended: for how long it has run, in all its attempts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub elapsed_ms: Option<u64>,
    /// The most host memory that one rank has used, without the page cache. Reported when a rank exits.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub peak_memory_mib: Option<u32>,
    /// The user who owns it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner: Option<String>,
    /// All members of its tenant may use it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[schema(required = false)]
    pub shared: bool,
    /// Set if it is an array. Its status and cost then stand for all tasks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub array: Option<Box<super::array::ArrayView>>,
    /// Set if it is a task of an array.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub task: Option<holdfast_proto::array::TaskId>,
    /// The leases that must succeed first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub after: Vec<LeaseId>,
    /// The leases that must end first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub after_any: Vec<LeaseId>,
    /// The outputs of other leases that it reads.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub lease_inputs: Vec<holdfast_proto::gate::LeaseInput>,
    /// Why it could not start, such as `its dependency lr (lease-7) failed`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ended_because: Option<String>,
    /// Why its tenant's account ended it. `end_reason` is then `capped` or `released`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub end_cause: Option<holdfast_proto::billing::account::Cause>,
    /// It has a rate, but its meter is not running. Time that it runs meanwhile may be billed later.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[schema(required = false)]
    pub unmetered: bool,
}

/// One rank of a lease's placement.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct MemberView {
    /// Its index in the gang.
    pub rank: u32,
    /// Its node.
    pub node: NodeId,
    /// The node's label.
    pub label: String,
    /// The node's zone.
    pub zone: String,
    /// Devices.
    pub devices: Vec<DeviceId>,
    /// `waiting`, `preparing`, `starting`, `running`, `lost`, or how it ended.
    pub state: String,
    /// CPU limit on this node, in thousandths of a core.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cpu_limit_milli: Option<u32>,
    /// Memory limit on this node, in MiB.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory_limit_mib: Option<u32>,
}

/// A list of leases.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct LeaseList {
    /// Leases, newest first.
    pub leases: Vec<LeaseView>,
}

/// A line of workload output.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct LogLine {
    /// The rank that wrote it.
    pub rank: u32,
    /// Generation of the placement.
    pub epoch: u32,
    /// The offset after this line in the rank's log.
    pub position: u64,
    /// The text, including any line terminator.
    pub text: String,
    /// A notice instead of output, such as which node wrote the following lines or why some are missing.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub note: Option<String>,
    /// With `raw=true`, the exact bytes in base64 when they are not valid UTF-8.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub base64: Option<String>,
}
