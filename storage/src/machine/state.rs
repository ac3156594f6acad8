//! The replicated cluster state: the fold of all events, in types that are cheap to clone.
//!
//! Only [`super::evolve`] applies events to it. Everything is derived from the public event stream, except
//! [`State::applied`], which is this replica's log position and is not hashed.

mod lease;

use std::sync::Arc;

use holdfast_proto::billing::ledger::REPORTED_TIME;
use holdfast_proto::condition::Condition;
use holdfast_proto::device::{Device, Grade, ModelName};
use holdfast_proto::displacement::Cause;
use holdfast_proto::event::{LeaseRequested, RequestKey};
use holdfast_proto::fields::{Entity, Fields};
use holdfast_proto::id::{
    Attempt, ClusterId, Cursor, DeviceId, Digest, Epoch, Era, FencingToken, Generation, Incarnation, LeaseId, NodeId,
    RequestId, ReservationId, TenantId, TokenId, ZoneId,
};
use holdfast_proto::label::Label;
use holdfast_proto::lease::{LeaseStatus, Plan};
pub use holdfast_proto::limits::ENDED_LEASE_MS;
use holdfast_proto::node::{BootProof, Inventory, NodeSpec, NodeStatus};
use holdfast_proto::placement::{Allocation, Exit};
use holdfast_proto::preemption::Preemption;
use holdfast_proto::rejection::Rejection;
use holdfast_proto::service::{Service, ServiceName};
use holdfast_proto::subscription::SubscriptionKey;
use holdfast_proto::tariff::{ChargeLine, Tariff};
use holdfast_proto::tenant::{AccessToken, JoinToken, Limit, Principal, Quota};
use holdfast_proto::time::{Span, Timestamp};
use holdfast_proto::workload::Checkpoint;
use rkyv::with::Unshare;

use super::billing::Books;
use super::calendar::ReservationRecord;
use super::map::Map;
pub use super::subscribed::{FailedDelivery, SubscriptionState, WebhookState};

/// Number of recent checkpoints kept per lease, so that one is likely to be on a reachable node.
pub const CHECKPOINTS_KEPT: usize = 8;

/// Maximum number of ended leases in the state. Ended tasks have a separate limit of the same size. Older ones are read
/// from the history index.
pub const ENDED_LEASES_MAX: usize = 1000;

/// A replica's applied log position. It is not hashed, because entries without events also advance it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub struct Position {
    /// Log index of the last applied entry.
    pub index: u64,
    /// The cluster's time at that entry.
    pub stamp: Timestamp,
}

/// The replicated state of a cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct State {
    /// The last log entry that this replica applied.
    pub applied: Position,
    /// Cluster-wide metadata.
    pub cluster: ClusterState,
    /// Nodes, including those removed in the last three months.
    pub nodes: Map<NodeId, Arc<Node>>,
    /// The devices of all current nodes, with their holders.
    pub devices: Map<DeviceId, Arc<Slot>>,
    /// All live leases, and recently ended ones.
    pub leases: Map<LeaseId, Arc<Lease>>,
    /// The conditions of the leases that have any.
    pub conditions: Map<LeaseId, Arc<Vec<Condition>>>,
    /// Active and future reservations.
    pub reservations: Map<ReservationId, Arc<ReservationRecord>>,
    /// The conditions of the reservations that have any.
    pub reserved_with: Map<ReservationId, Arc<Vec<Condition>>>,
    /// Why each displaced lease had to leave healthy devices, until it is placed again.
    pub displaced: Map<LeaseId, Cause>,
    /// Target sizes of elastic leases that have been resized.
    pub sizes: Map<LeaseId, Size>,
    /// Operator-defined node labels.
    pub labels: Map<NodeId, Arc<Vec<Label>>>,
    /// The priority preemption policy; `None` if disabled.
    pub preemption: Option<Preemption>,
    /// Nodes that are draining or drained, until they are uncordoned.
    pub drains: Map<NodeId, Drain>,
    /// Ended leases, by the position of their end event.
    pub ended: Map<Cursor, LeaseId>,
    /// Tenants.
    pub tenants: Map<TenantId, Tenant>,
    /// Tenants' limits on models, spend and priority, where set.
    pub limits: Map<TenantId, Arc<Vec<Limit>>>,
    /// Tenants' fair-share usage, tracked from cluster version 2 on.
    pub usage: Map<TenantId, Usage>,
    /// Access tokens.
    pub access_tokens: Map<TokenId, Arc<Access>>,
    /// Join tokens.
    pub join_tokens: Map<TokenId, Arc<Join>>,
    /// Durable subscriptions, by owner and name.
    pub subscriptions: Map<SubscriptionKey, Arc<SubscriptionState>>,
    /// Webhooks, by the subscription that they deliver.
    pub webhooks: Map<SubscriptionKey, Arc<WebhookState>>,
    /// Tariffs by version: the current one, and those that leases refer to.
    pub tariffs: Map<u32, Arc<Tariff>>,
    /// Outcomes of the last 24 hours' requests, oldest first, for deduplicating retries.
    pub requests: Map<RequestName, RequestOutcome>,
    /// Optional fields of all entities.
    pub fields: Map<Entity, Arc<Fields>>,
    /// Services, by tenant and name.
    pub services: Map<ServiceName, Arc<Service>>,
    /// Billing state: the ledger and its meters.
    pub books: Books,
    /// Secondary indexes. They are derived from the maps above, so they are neither stored nor hashed.
    pub index: Index,
}

/// Indexes over the state.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Index {
    /// Leases with an unreleased allocation, by node.
    pub on_node: Map<(NodeId, LeaseId), ()>,
    /// Leases that wait for a placement, by their class in the queue, then oldest first.
    pub waiting: Map<(u16, LeaseId), ()>,
    /// The same by class, then tenant, then oldest first.
    pub queues: Map<(u16, TenantId, LeaseId), ()>,
    /// Fractional leases, by device.
    pub sharers: Map<DeviceId, Arc<Vec<Sharer>>>,
    /// Reservations, by the nodes of their devices.
    pub reserved_on: Map<(NodeId, ReservationId), ()>,
    /// The number of nodes with each shape, so that feasibility checks scan a few shapes instead of every device.
    pub shapes: Map<Shape, u32>,
}

/// The target size of a resized elastic lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub struct Size {
    /// Maximum device count.
    pub devices: u32,
    /// When the resize was requested.
    pub asked: Timestamp,
}

/// A lease that holds a fraction of a device.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Sharer {
    /// The lease.
    pub lease: LeaseId,
    /// The placement epoch.
    pub epoch: Epoch,
    /// The fraction, in thousandths.
    pub milli: u16,
}

/// A node's total capacity and scheduling attributes.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Shape {
    /// The node's zone.
    pub zone: ZoneId,
    /// Allocatable CPU, in millicores.
    pub cpu_milli: u32,
    /// Allocatable memory, in MiB.
    pub memory_mib: u32,
    /// The number of usable devices of each model.
    pub devices: Vec<(ModelName, u32)>,
    /// The models in `devices` that are not GPUs.
    pub others: Vec<ModelName>,
    /// The node's labels.
    pub labels: Arc<Vec<Label>>,
}

/// Cluster-wide metadata.
#[derive(Debug, Clone, Default, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub struct ClusterState {
    /// Random identity; `None` before the first entry.
    pub id: Option<ClusterId>,
    /// Incremented by every restore from a backup.
    pub era: Era,
    /// The cluster version.
    pub level: u32,
    /// The Raft voters, sorted.
    pub voters: Vec<NodeId>,
    /// Lower bound on cluster time, set by an operator after a clock error.
    pub time_floor: Timestamp,
    /// Position of the last event.
    pub cursor: Cursor,
    /// The current tariff version; 0 before the first.
    pub tariff: u32,
    /// Requests dated at or before this are rejected as too old, because their outcomes were evicted early.
    pub requests_floor_ms: u64,
    /// The last state hash that was recorded.
    pub hashed: Option<StateHash>,
}

/// A state hash recorded in the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub struct StateHash {
    /// The position hashed.
    pub at: Cursor,
    /// The hash.
    pub hash: Digest,
}

/// A node.
#[derive(Debug, Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub struct Node {
    /// Identity and current address.
    pub spec: NodeSpec,
    /// Membership and liveness status.
    pub status: NodeStatus,
    /// When the status began.
    pub since: Timestamp,
    /// When it joined.
    pub joined: Timestamp,
    /// Identifies the current run of its daemon.
    pub incarnation: Option<Incarnation>,
    /// The host boot in which that incarnation started.
    pub boot: Option<BootProof>,
    /// Generation of its node lease.
    pub generation: Generation,
    /// Its last reported resources.
    pub inventory: Option<Inventory>,
    /// The incarnation that reported the inventory. An inventory from an earlier one is not used for scheduling.
    pub inventory_by: Option<Incarnation>,
    /// The devices that it has reported and that have not moved to another node, sorted.
    pub devices: Vec<DeviceId>,
    /// The reason for its cordon, if it is cordoned.
    pub cordoned: Option<String>,
    /// End of its announced downtime. It is not marked unreachable before this.
    pub quiet_until: Option<Timestamp>,
    /// Number of consecutive launch failures.
    pub launch_failures: u32,
    /// The last reported skew of its wall clock, in milliseconds.
    pub clock_offset_ms: Option<i64>,
}

impl Node {
    /// Whether the current incarnation has reported its inventory.
    #[must_use]
    pub fn inventory_known(&self) -> bool {
        self.inventory.is_some() && self.inventory_by == self.incarnation
    }

    /// Whether new workloads may be placed on the node.
    #[must_use]
    pub fn is_schedulable(&self) -> bool {
        self.status == NodeStatus::Ready && self.cordoned.is_none() && self.inventory_known()
    }
}

/// The progress of a node drain.
#[derive(Debug, Clone, Copy, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub struct Drain {
    /// When it began.
    pub since: Timestamp,
    /// The deadline for leases to leave the node.
    pub until: Timestamp,
    /// When the drain completed.
    pub drained: Option<Timestamp>,
}

/// A device with its health and its holder.
#[derive(Debug, Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub struct Slot {
    /// The node that hosts it.
    pub node: NodeId,
    /// The device as its node reported it.
    pub device: Device,
    /// Its health grade.
    pub grade: Grade,
    /// The driver's Xid error code that caused the grade.
    pub xid: Option<u32>,
    /// Human-readable reason for the grade; empty if the device has always been healthy.
    pub reason: String,
    /// When the grade began.
    pub since: Timestamp,
    /// The exclusive holder. Fractional holders are in [`Index::sharers`].
    pub holder: Option<Holder>,
}

/// The lease and placement epoch that hold a device.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub struct Holder {
    /// The lease.
    pub lease: LeaseId,
    /// The placement epoch.
    pub epoch: Epoch,
}

/// A lease.
#[derive(Debug, Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub struct Lease {
    /// The original request.
    #[rkyv(with = Unshare)]
    pub requested: Arc<LeaseRequested>,
    /// When it was requested.
    pub requested_at: Timestamp,
    /// Lifecycle status.
    pub status: LeaseStatus,
    /// When the status began.
    pub since: Timestamp,
    /// Epoch of the last placement; 0 before the first.
    pub epoch: Epoch,
    /// The last placement.
    pub placement: Option<Placement>,
    /// Earlier placements with ranks that are not confirmed stopped.
    pub earlier: Vec<Placement>,
    /// Devices that count against the tenant's quota.
    pub devices: u32,
    /// Duration, counted from the first activation.
    pub duration: Span,
    /// Expiry time; set at the first activation.
    pub expires: Option<Timestamp>,
    /// Log index of the last renewal, or of the request if there was none.
    pub renewal: u64,
    /// Consecutive attempts that ended before all ranks were running.
    pub failed_attempts: u32,
    /// Nodes to avoid: they failed to launch it, or it migrated from them, since it last ran.
    pub failed_on: Vec<NodeId>,
    /// Recent checkpoints, newest last.
    pub checkpoints: Vec<Checkpoint>,
    /// Human-readable reason why it is waiting.
    pub reason: Option<String>,
    /// Its charges.
    pub meter: Meter,
    /// The current attempt's exit code, as shown to the tenant.
    pub exit_code: Option<i32>,
}

/// A lease's charges and its open billing interval.
#[derive(Debug, Clone, Default, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub struct Meter {
    /// The interval that has not been charged yet.
    pub open: Option<BillingInterval>,
    /// Charge lines so far.
    pub lines: Vec<ChargeLine>,
    /// Sum of the lines.
    pub charged_micros: u64,
}

impl Meter {
    /// Adds a line and closes the open interval, unless the line is for run time that a node reported afterwards.
    pub(super) fn charge(&mut self, line: &ChargeLine) {
        self.charged_micros = self.charged_micros.saturating_add(line.amount_micros);
        self.lines.push(line.clone());
        self.open.take_if(|_| line.meter.as_str() != REPORTED_TIME);
    }

    /// Reports whether time is being charged.
    #[must_use]
    pub fn runs(&self) -> bool {
        self.open.is_some_and(|open| open.suspended.is_none())
    }
}

/// A period of run time that is billed as one charge line.
#[derive(Debug, Clone, Copy, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub struct BillingInterval {
    /// The placement epoch.
    pub epoch: Epoch,
    /// Start of the interval.
    pub from: Timestamp,
    /// Time that is not charged, because the workload was frozen or is not known to have run.
    pub unpaid: Span,
    /// When a rank became unreachable. Nothing is charged from then on.
    pub suspended: Option<Timestamp>,
    /// How long the workload was frozen during this suspension, as reported by its returning node.
    pub frozen: Option<Span>,
    /// Hourly rate for all devices, in micro-units.
    pub micros_per_hour: u64,
    /// Position of the event that opened it.
    pub opened_at: Cursor,
}

/// The allocations of one epoch of a lease.
#[derive(Debug, Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub struct Placement {
    /// Incremented for each placement of the lease.
    pub epoch: Epoch,
    /// The fencing token for all its actions.
    pub token: FencingToken,
    /// When it was granted.
    pub granted: Timestamp,
    /// Hourly rate for all devices, in micro-units.
    pub micros_per_hour: u64,
    /// The checkpoint that it resumes from.
    pub restore: Option<Checkpoint>,
    /// Its ranks in order, one per node.
    pub members: Vec<Member>,
    /// The last attempt that was accepted or failed during preparation; 0 before the first.
    pub attempt: Attempt,
    /// Whether all ranks have started in this attempt.
    pub activated: bool,
    /// Whether the attempt has ended. Its ranks must then stop and cannot resume.
    pub over: bool,
    /// Whether the placement is abandoned, such as after a failed device or launch, or a preemption. It never starts
    /// again.
    pub given_up: bool,
}

impl Placement {
    /// Returns the rank on `node`.
    #[must_use]
    pub fn member(&self, node: NodeId) -> Option<&Member> {
        self.members.iter().find(|member| member.allocation.node == node)
    }

    /// Reports whether an attempt was accepted and is not over.
    #[must_use]
    pub fn attempt_runs(&self) -> bool {
        self.attempt > Attempt(0) && !self.over
    }

    /// Returns the number of devices.
    #[must_use]
    pub fn devices(&self) -> u32 {
        let count = |member: &Member| u32::try_from(member.allocation.devices.len()).unwrap_or(u32::MAX);
        self.members.iter().map(count).fold(0, u32::saturating_add)
    }
}

/// One rank of a placement: its allocation and run state on one node.
#[derive(Debug, Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub struct Member {
    /// The allocated resources.
    pub allocation: Allocation,
    /// The node incarnation that has prepared the next attempt. Cleared when the attempt is accepted.
    pub prepared: Option<Incarnation>,
    /// Run state in the current attempt.
    pub run: Run,
    /// The generation in which its node was lost. Cleared when the node returns.
    pub lost: Option<Generation>,
    /// Whether it is confirmed stopped and its devices are freed.
    pub released: bool,
}

impl Member {
    /// Whether the rank is allowed to run, and so may have a live process.
    #[must_use]
    pub fn may_run(&self) -> bool {
        !self.released && self.lost.is_none() && matches!(self.run, Run::Accepted(_) | Run::Started(_))
    }
}

/// A rank's run state.
#[derive(Debug, Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub enum Run {
    /// Never started.
    Idle,
    /// Only this node incarnation may spawn it.
    Accepted(Incarnation),
    /// Running, spawned by this node incarnation.
    Started(Incarnation),
    /// Its node has confirmed the exit.
    Exited(Exit),
}

/// A tenant.
#[derive(Debug, Clone, Copy, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub struct Tenant {
    /// Its device quota.
    pub quota: Quota,
    /// Quota usage: the devices of all its live leases, including queued ones.
    pub held: u32,
}

/// A tenant's or user's recent usage, for fair-share queueing.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub struct Usage {
    /// Devices in the placements of its live leases.
    pub devices: u32,
    /// Decayed usage as of `at`, in device-milliseconds.
    pub had: u64,
    /// Time of the last update.
    pub at: Timestamp,
}

/// An access token.
#[derive(Debug, Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub struct Access {
    /// The token.
    pub token: AccessToken,
    /// Creation time.
    pub created: Timestamp,
    /// Whether it has been revoked.
    pub revoked: bool,
}

/// A join token.
#[derive(Debug, Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub struct Join {
    /// The token.
    pub token: JoinToken,
    /// Creation time.
    pub created: Timestamp,
    /// The last node that joined with it.
    pub used_by: Option<NodeId>,
    /// Whether it has been revoked.
    pub revoked: bool,
}

/// A request's deduplication key. Keys sort by client time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub struct RequestName {
    /// The request ID.
    pub id: RequestId,
    /// The caller's token ID or node ID.
    pub principal: u64,
}

impl RequestName {
    /// Builds the key for request `id` from `principal`.
    #[must_use]
    pub fn of(principal: &Principal, id: RequestId) -> Self {
        let RequestKey { principal, id } = RequestKey::new(principal, id);
        Self { id, principal }
    }
}

/// The recorded outcome of a request.
#[derive(Debug, Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub struct RequestOutcome {
    /// Log index of the entry that decided it. This is also the ID of any lease that it created.
    pub index: u64,
    /// Number of events that it produced.
    pub events: u32,
    /// Why it was rejected; `None` if it was applied.
    pub refused: Option<Box<Rejection>>,
}

/// Returns a lease's queue class; lower classes go first. Spot leases come last, higher priorities precede lower ones,
/// and within a priority, requeued leases precede new ones.
#[must_use]
pub fn queue_class(plan: Plan, priority: u8, is_requeued: bool) -> u16 {
    // Bit 9 is the plan, bits 1 to 8 are the inverted priority, and bit 0 is set for a new lease.
    let spot = u16::from(plan == Plan::Spot) * 512;
    spot + u16::from(u8::MAX - priority) * 2 + u16::from(!is_requeued)
}

released_names!(machine::state);
