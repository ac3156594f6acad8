//! The commands that clients and nodes propose to the Raft log, and their envelope.
//!
//! The state machine in `holdfast-storage` validates each command when it is applied, and produces events or a
//! rejection. The enum is append-only, and a [`Command::tag`] is never reused.

// rkyv's derive gives the fields of archived struct variants no documentation of their own.
#![allow(missing_docs)]

pub mod extended;
mod reports;
mod service;
mod table;

use crate::billing::Action;
use crate::checkpoint::CheckpointChange;
use crate::command::extended::Extended;
use crate::condition::Condition;
use crate::displacement::Cause;
use crate::event::NodeWork;
use crate::id::{
    Attempt, ClusterId, Cursor, Digest, Epoch, Era, Fence, Generation, Incarnation, LeaseId, Name, NodeId, Nonce,
    ProjectId, RequestId, ReservationId, TenantId, TokenId,
};
use crate::label::Label;
use crate::lease::EndReason;
#[doc(hidden)]
pub use crate::lease::{ArchivedCreateLease, CreateLease, CreateLeaseResolver};
use crate::node::{BootProof, Inventory, NodeAddress, NodeRole, NodeSpec};
use crate::placement::{Allocation, Exit};
use crate::preemption::Preemption;
use crate::reservation::{MoveReservation, ReserveDevices, ReserveDevicesWith};
use crate::service::{ServiceAction, ServiceName};
use crate::setting::Setting;
use crate::subscription::{Subscription, SubscriptionKey};
use crate::tariff::Tariff;
use crate::telemetry::{HealthEdge, Rollup};
use crate::tenant::{AccessToken, Limit, Principal, Quota};
use crate::time::{Span, Timestamp};
use crate::webhook::{CreateWebhook, Delivery, RotateWebhook};
use crate::workload::Checkpoint;

/// A command with its timestamp, caller and origin.
#[derive(
    Debug, Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize, serde::Serialize, serde::Deserialize,
)]
pub struct Envelope {
    /// The entry's timestamp. 0 until the leader proposes it.
    pub stamp: Timestamp,
    /// The caller, as authenticated by the origin node.
    pub principal: Principal,
    /// The project that the command applies to.
    pub project: Option<ProjectId>,
    /// The node that the command entered through; compared with the peer certificate when it is forwarded.
    pub origin: NodeId,
    /// The idempotency key: a retry gets the original response. Commands that nodes issue themselves have none, because
    /// they are inherently idempotent.
    pub request: Option<RequestId>,
    /// The command.
    pub command: Command,
}

/// Wraps a command that a node issues itself. The leader stamps it, and its content makes it idempotent.
#[must_use]
pub fn by_node(node: NodeId, command: Command) -> Envelope {
    Envelope {
        stamp: Timestamp(0),
        principal: Principal::Node(node),
        project: None,
        origin: node,
        request: None,
        command,
    }
}

/// A requested change to the replicated state.
#[derive(
    Debug, Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize, serde::Serialize, serde::Deserialize,
)]
#[serde(tag = "command", rename_all = "kebab-case")]
pub enum Command {
    /// Tag 1. First entry of a cluster: its identity, its first node, its operator's token and its prices.
    InitCluster(Box<InitCluster>),
    /// Tag 2. Admits a node and consumes a use of its join token, atomically.
    AdmitNode {
        /// The token's public part.
        token: TokenId,
        /// Digest of the presented secret.
        secret: Digest,
        /// The node.
        spec: NodeSpec,
    },
    /// Tag 3. Registers a daemon start, with compare-and-swap on the previous incarnation.
    RegisterNode {
        /// The node.
        node: NodeId,
        /// The new incarnation.
        incarnation: Incarnation,
        /// The previous incarnation according to the node's applied state; `None` on the first start.
        replaces: Option<Incarnation>,
        /// Distinguishes a daemon restart from a reboot.
        boot: BootProof,
        /// The node's current address.
        address: NodeAddress,
    },
    /// Tag 4. Reports a node's devices and capacity.
    ReportInventory {
        /// The node.
        node: NodeId,
        /// The reporting incarnation.
        incarnation: Incarnation,
        /// The inventory.
        inventory: Inventory,
    },
    /// Tag 5. The leader has stopped receiving the node's lease renewals.
    MarkNodeUnreachable {
        /// The node.
        node: NodeId,
        /// The node lease generation, which will never be renewed again.
        generation: Generation,
    },
    /// Tag 6. The node lease is guaranteed to have expired.
    MarkNodeLost {
        /// The node.
        node: NodeId,
        /// The generation that ended.
        generation: Generation,
    },
    /// Tag 7. The node is reachable again, in both directions.
    ReturnNode {
        /// The node.
        node: NodeId,
        /// The returning incarnation.
        incarnation: Incarnation,
        /// The generation whose renewal was rejected.
        generation: Generation,
        /// The nonce of that rejection, which proves that the leader's responses reach the node.
        nonce: Nonce,
        /// The node's workloads, and how long each was frozen.
        work: Vec<NodeWork>,
    },
    /// Tag 8. Cordons or uncordons a node.
    CordonNode {
        /// The node.
        node: NodeId,
        /// Whether the node is unschedulable.
        cordoned: bool,
        /// A human-readable reason.
        reason: String,
    },
    /// Tag 9. Removes a node permanently.
    RemoveNode {
        /// The node.
        node: NodeId,
    },
    /// Tag 10. Announces a quiet period: planned downtime during which the node's workloads are neither frozen nor
    /// migrated.
    QuietNode {
        /// The node.
        node: NodeId,
        /// The announcing incarnation.
        incarnation: Incarnation,
        /// Maximum duration, from the entry's timestamp.
        span: Span,
    },
    /// Tag 11. Records the voters of the current Raft membership.
    RecordVoters {
        /// Voters, ordered.
        voters: Vec<NodeId>,
    },
    /// Tag 12. Creates a join token.
    CreateJoinToken {
        /// Public part.
        token: TokenId,
        /// Digest of the secret.
        secret: Digest,
        /// The role that it admits.
        role: NodeRole,
        /// Lifetime, from the entry's timestamp.
        life: Span,
    },
    /// Tag 13. Creates an access token.
    CreateAccessToken(AccessToken),
    /// Tag 14. Revokes a join or an access token.
    RevokeToken {
        /// The token.
        token: TokenId,
    },
    /// Tag 15. Creates a tenant, or changes its quota.
    SetTenant {
        /// The tenant.
        tenant: TenantId,
        /// The new quota.
        quota: Quota,
    },
    /// Tag 16. Changes the prices for leases placed from now on.
    SetTariff(Tariff),
    /// Tag 17. Requests a lease.
    CreateLease(Box<CreateLease>),
    /// Tag 18. Grants devices to a lease.
    CommitPlacement {
        /// The lease.
        lease: LeaseId,
        /// The new placement's epoch, one above the previous.
        epoch: Epoch,
        /// One allocation per node, ordered by rank.
        allocations: Vec<Allocation>,
    },
    /// Tag 19. Records why a lease is still queued.
    DeferPlacement {
        /// The lease.
        lease: LeaseId,
        /// A human-readable reason.
        reason: String,
    },
    /// Tag 20. A rank is ready to start. The last rank's report also accepts the attempt, if it may start.
    ReportPrepared {
        /// The lease.
        lease: LeaseId,
        /// The placement.
        epoch: Epoch,
        /// The attempt that this one follows; `Attempt(0)` for the first of an epoch.
        follows: Attempt,
        /// The rank's node.
        node: NodeId,
        /// The incarnation that prepared it. No other may spawn it.
        incarnation: Incarnation,
    },
    /// Tag 21. A rank has started.
    ReportStarted {
        /// The lease.
        lease: LeaseId,
        /// The placement.
        epoch: Epoch,
        /// The attempt.
        attempt: Attempt,
        /// The rank's node.
        node: NodeId,
    },
    /// Tag 22. A rank has exited, and none of its processes remain.
    ReportExited {
        /// The lease.
        lease: LeaseId,
        /// The placement.
        epoch: Epoch,
        /// The accepted attempt, or the upcoming one if preparation failed.
        attempt: Attempt,
        /// The rank's node.
        node: NodeId,
        /// How it ended.
        exit: Exit,
    },
    /// Tag 23. Releases a lease.
    ReleaseLease {
        /// The lease.
        lease: LeaseId,
    },
    /// Tag 24. Extends a lease.
    RenewLease {
        /// The lease.
        lease: LeaseId,
        /// The additional duration.
        more: Span,
    },
    /// Tag 25. The leader ends a lease that has reached its expiry, cost cap or start deadline.
    EndLease {
        /// The lease.
        lease: LeaseId,
        /// `Expired`, `Capped` or `NotStarted`.
        reason: EndReason,
        /// Log index of the latest renewal that the proposer saw. The command is rejected if a later one has been
        /// applied.
        renewal: u64,
    },
    /// Tag 26. Commits a durably stored checkpoint.
    CommitCheckpoint {
        /// The lease.
        lease: LeaseId,
        /// The placement and attempt that saved it.
        fence: Fence,
        /// The checkpoint.
        checkpoint: Checkpoint,
    },
    /// Tag 27. Reports changes in device health.
    ReportHealth {
        /// The devices' node.
        node: NodeId,
        /// The changes.
        edges: Vec<HealthEdge>,
    },
    /// Tag 28. A minute of device telemetry.
    ReportRollup {
        /// The node.
        node: NodeId,
        /// One rollup per device.
        rollups: Vec<Rollup>,
    },
    /// Tag 29. An operator sets a device's health grade, to quarantine or clear it.
    GradeDevice {
        /// The device's node.
        node: NodeId,
        /// The change.
        edge: HealthEdge,
    },
    /// Tag 30. Records one replica's state hash, so that the others can detect divergence.
    RecordStateHash {
        /// The position hashed: all events up to and including it.
        at: Cursor,
        /// The hash.
        hash: Digest,
    },
    /// Tag 31. Raises the cluster version to one that every replica supports.
    RaiseMachineLevel {
        /// The cluster version, effective from the next entry.
        level: u32,
    },
    /// Tag 32. Sets cluster time, to recover from wrong clocks.
    SetTime {
        /// The new time; never before the last entry's timestamp.
        time: Timestamp,
    },
    /// Tag 33. Reports clock skew on a voter.
    ReportClockSuspect {
        /// The node.
        node: NodeId,
        /// Its wall clock minus the voters' median, in milliseconds.
        offset_ms: i64,
    },
    /// Tag 34. Adds a note to the event log.
    Annotate {
        /// The note's subject.
        subject: Name,
        /// The note.
        text: String,
    },
    /// Tag 35. Requests a lease with conditions. Requires cluster version [`crate::condition::LEVEL`].
    CreateLeaseWith(Box<CreateLeaseWith>),
    /// Tag 36. Cordons and drains a node. Its leases end or migrate by the deadline.
    DrainNode {
        /// The node.
        node: NodeId,
        /// How long leases may stay, from the entry's timestamp.
        span: Span,
        /// A human-readable reason.
        reason: String,
    },
    /// Tag 37. Evicts a lease from a draining node and requeues it.
    EvictLease {
        /// The lease.
        lease: LeaseId,
        /// The placement to stop.
        epoch: Epoch,
        /// The node.
        node: NodeId,
    },
    /// Tag 38. Marks a draining node as drained.
    FinishDrain {
        /// The node.
        node: NodeId,
    },
    /// Tag 39. Sets a tenant's limits beyond its device quota. Limits that are not listed are unchanged.
    SetLimits {
        /// The tenant.
        tenant: TenantId,
        /// The limits to set. An unbounded one removes that limit.
        limits: Vec<Limit>,
    },
    /// Tag 40. Preempts a spot lease and requeues it.
    PreemptLease {
        /// The spot lease.
        lease: LeaseId,
        /// The placement to stop.
        epoch: Epoch,
        /// The lease that waits for the devices.
        by: LeaseId,
    },
    /// Tag 45. Creates a durable subscription. Requires cluster version [`crate::subscription::LEVEL`].
    CreateSubscription(Box<Subscription>),
    /// Tag 46. Acknowledges all events up to a position. Idempotent, so it needs no request id.
    AcknowledgeEvents {
        /// The subscription.
        key: SubscriptionKey,
        /// The last position that the subscriber has processed.
        through: Cursor,
    },
    /// Tag 47. Deletes a subscription.
    RemoveSubscription {
        /// The subscription.
        key: SubscriptionKey,
    },
    /// Tag 48. Creates a webhook. Requires cluster version [`crate::webhook::LEVEL`].
    CreateWebhook(Box<CreateWebhook>),
    /// Tag 49. Reports a webhook's delivery result. Stale reports are no-ops, so it needs no request id.
    ReportDelivery {
        /// The webhook.
        key: SubscriptionKey,
        /// The result.
        delivery: Delivery,
    },
    /// Tag 50. Sends a test event to a webhook, and skips any pending backoff.
    TestWebhook {
        /// The webhook.
        key: SubscriptionKey,
    },
    /// Tag 51. Retries a webhook's dead letters, and skips any pending backoff.
    RetryDeliveries {
        /// The webhook.
        key: SubscriptionKey,
    },
    /// Tag 60. Reserves devices for a time window. Requires cluster version [`crate::reservation::LEVEL`].
    ReserveDevices(Box<ReserveDevices>),
    /// Tag 61. Cancels a reservation.
    CancelReservation {
        /// The reservation.
        reservation: ReservationId,
    },
    /// Tag 62. Replaces a reservation's devices when some become unusable.
    MoveReservation(Box<MoveReservation>),
    /// Tag 63. The leader ends a reservation whose window has passed.
    EndReservation {
        /// The reservation.
        reservation: ReservationId,
    },
    /// Tag 64. Stops and requeues a healthy running lease.
    DisplaceLease {
        /// The lease.
        lease: LeaseId,
        /// The placement to stop.
        epoch: Epoch,
        /// The cause.
        cause: Cause,
    },
    /// Tag 65. Resizes an elastic lease.
    ResizeLease {
        /// The lease.
        lease: LeaseId,
        /// The new maximum device count, within the requested range.
        devices: u32,
    },
    /// Tag 59. Notifies the tenant that an invalid checkpoint was skipped.
    PassOverCheckpoint {
        /// The lease.
        lease: LeaseId,
        /// The placement and attempt that saved it.
        fence: Fence,
        /// The step in its directory name.
        step: u64,
        /// A human-readable reason.
        reason: String,
    },
    /// Tag 52. Rotates a webhook's signing secret, and ties its lifetime to the caller's token.
    RotateWebhook(Box<RotateWebhook>),
    /// Tag 66. Enables or disables priority preemption. Requires cluster version [`crate::preemption::LEVEL`].
    SetPreemption {
        /// The policy; `None` disables it.
        preemption: Option<Preemption>,
    },
    /// Tag 67. Reports a node's configured labels. Requires cluster version [`crate::label::LEVEL`].
    ReportLabels {
        /// The node.
        node: NodeId,
        /// The reporting incarnation.
        incarnation: Incarnation,
        /// All of its labels, each key once.
        labels: Vec<Label>,
    },
    /// Tag 68. Reserves devices with conditions. Requires cluster version [`crate::reservation::CONDITIONS_LEVEL`].
    ReserveDevicesWith(Box<ReserveDevicesWith>),
    /// Tag 69. A no-op heartbeat entry, so that a long gap in the log implies a loss of quorum. Requires cluster
    /// version [`crate::silence::LEVEL`].
    KeepTime,
    /// Tag 70. Any other command, with optional fields.
    Extended(Box<Extended>),
    /// Tag 71. Changes a lease's sharded checkpoints.
    ChangeCheckpoints {
        /// The lease.
        lease: LeaseId,
        /// The change.
        change: Box<CheckpointChange>,
    },
    /// Tag 72. The tenant requests a graceful stop and a new placement.
    MigrateLease {
        /// The lease.
        lease: LeaseId,
        /// The node to leave; all of its nodes when unset.
        from: Option<NodeId>,
    },
    /// Tag 73. Sets a secret, a catalog image or a lease's progress.
    Set {
        /// The change.
        setting: Box<Setting>,
    },
    /// Tag 74. Changes the tariff, an account or the ledger.
    Billing {
        /// The change.
        action: Box<Action>,
    },
    /// Tag 75. Changes a service, or reports on it.
    Service {
        /// The service.
        service: Box<ServiceName>,
        /// The change.
        action: Box<ServiceAction>,
    },
}

impl From<Action> for Command {
    fn from(action: Action) -> Self {
        let action = Box::new(action);
        Self::Billing { action }
    }
}

/// The first entry of a cluster.
#[derive(
    Debug, Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize, serde::Serialize, serde::Deserialize,
)]
pub struct InitCluster {
    /// Random identity.
    pub cluster: ClusterId,
    /// 0 for a new cluster; incremented by every restore.
    pub era: Era,
    /// The first node.
    pub node: NodeSpec,
    /// The operator's first token.
    pub operator: AccessToken,
    /// The initial prices.
    pub tariff: Tariff,
}

/// A lease request with conditions.
#[derive(
    Debug, Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize, serde::Serialize, serde::Deserialize,
)]
pub struct CreateLeaseWith {
    /// The request.
    pub lease: CreateLease,
    /// The conditions; not empty.
    pub conditions: Vec<Condition>,
}
