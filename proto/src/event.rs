//! The events that applied commands produce. The state is a fold over them, and subscribers read them.
//!
//! The enum is append-only, and an [`Event::tag`] is never reused.

// rkyv's derive gives the fields of archived struct variants no documentation of their own.
#![allow(missing_docs)]

use crate::billing::account::{Account, Alert};
use crate::billing::ledger::{Entry, Import};
use crate::billing::month::Month;
use crate::billing::policy::{Policy, SpotPrice, TariffChange};
use crate::condition::Condition;
use crate::displacement::Cause;
use crate::fields::FieldsSet;
use crate::fleet::HealthWarning;
use crate::id::{
    Attempt, ClusterId, Cursor, Digest, Epoch, Era, Fence, FencingToken, Generation, Incarnation, LeaseId, Name,
    NodeId, ProjectId, RequestId, ReservationId, TenantId, TokenId,
};
use crate::label::Label;
use crate::lease::{EndReason, LeaseKind, ResourceRequest, Terms};
use crate::node::{BootProof, Inventory, NodeAddress, NodeSpec};
use crate::placement::{Allocation, Exit};
use crate::preemption::Preemption;
use crate::rejection::{Rejection, codes};
use crate::reservation::{Reservation, ReservationCharge};
use crate::service::{
    InstanceChanged, ServiceConfigured, ServiceDeleted, ServiceKeyChanged, ServiceMetered, ServiceName, ServiceScaled,
    ServiceStatusChanged,
};
use crate::subscription::{Subscription, SubscriptionKey};
use crate::tariff::{ChargeLine, Tariff};
use crate::telemetry::{HealthEdge, Rollup};
use crate::tenant::{AccessToken, JoinToken, Limit, Principal, Quota};
use crate::time::{Span, Timestamp};
#[doc(hidden)]
pub use crate::topic::*;
use crate::version::of_event_tag;
use crate::version::{FLEETS, JOBS, SELF_SERVICE};
use crate::webhook::Webhook;
use crate::workload::{Checkpoint, Workload};

/// An event with its position in the log.
#[derive(
    Debug, Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize, serde::Serialize, serde::Deserialize,
)]
pub struct EventRecord {
    /// Position; strictly increasing, the same on every replica.
    pub cursor: Cursor,
    /// The timestamp of its log entry.
    pub at: Timestamp,
    /// The client request that caused it, if any.
    pub request: Option<RequestKey>,
    /// The event.
    pub event: Event,
}

/// A request id scoped to its principal, which makes it unique in the cluster.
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
pub struct RequestKey {
    /// The caller's token id or node id.
    pub principal: u64,
    /// The request.
    pub id: RequestId,
}

impl RequestKey {
    /// Returns the key of `principal`'s request `id`.
    #[must_use]
    pub fn new(principal: &Principal, id: RequestId) -> Self {
        let principal = match principal {
            Principal::Bearer { token, .. } => token.0,
            Principal::Node(node) => node.0,
        };
        Self { principal, id }
    }
}

/// A workload on a returning node, and how long it was frozen while the node was unreachable.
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
pub struct NodeWork {
    /// The lease.
    pub lease: LeaseId,
    /// The placement.
    pub epoch: Epoch,
    /// The attempt within the placement.
    pub attempt: Attempt,
    /// Time spent frozen, on the node's boot clock.
    pub frozen: Span,
}

/// A committed change to the replicated state.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(
    Debug, Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize, serde::Serialize, serde::Deserialize,
)]
#[serde(tag = "type", rename_all = "kebab-case")]
pub enum Event {
    /// Tag 1. The cluster was bootstrapped.
    ClusterInitialized {
        /// Random identity.
        cluster: ClusterId,
        /// 0 for a new cluster.
        era: Era,
    },
    /// Tag 2. A node joined the cluster.
    NodeJoined {
        /// The node.
        spec: NodeSpec,
        /// The join token that it used; `None` for the first node.
        token: Option<TokenId>,
    },
    /// Tag 3. A new incarnation of a node's daemon registered.
    NodeRegistered {
        /// The node.
        node: NodeId,
        /// The new incarnation.
        incarnation: Incarnation,
        /// Its boot.
        boot: BootProof,
        /// Its address.
        address: NodeAddress,
    },
    /// Tag 4. A node reported its inventory.
    InventoryReported {
        /// The node.
        node: NodeId,
        /// Its devices and capacity.
        inventory: Inventory,
    },
    /// Tag 5. A node stopped renewing its node lease. Its workloads may still be running.
    NodeUnreachable {
        /// The node.
        node: NodeId,
        /// The node lease generation, which is no longer renewed.
        generation: Generation,
    },
    /// Tag 6. A node lease expired. The node's workloads are stopped or frozen.
    NodeLost {
        /// The node.
        node: NodeId,
        /// The generation that ended.
        generation: Generation,
    },
    /// Tag 7. A node is reachable again.
    NodeReturned {
        /// The node.
        node: NodeId,
        /// The new node lease generation.
        generation: Generation,
        /// The workloads that resume, and how long each was frozen.
        work: Vec<NodeWork>,
    },
    /// Tag 8. A node was cordoned or uncordoned.
    NodeCordoned {
        /// The node.
        node: NodeId,
        /// False if it was uncordoned.
        cordoned: bool,
        /// A human-readable reason.
        reason: String,
    },
    /// Tag 9. A node was removed permanently.
    NodeRemoved {
        /// The node.
        node: NodeId,
    },
    /// Tag 10. A node announced a quiet period: planned downtime that does not trigger failover.
    NodeQuieted {
        /// The node.
        node: NodeId,
        /// When the period ends.
        until: Timestamp,
    },
    /// Tag 11. The set of Raft voters changed.
    VotersChanged {
        /// Voters, ordered.
        voters: Vec<NodeId>,
    },
    /// Tag 12. A join token was created.
    JoinTokenCreated(JoinToken),
    /// Tag 13. An access token was created.
    AccessTokenCreated(AccessToken),
    /// Tag 14. A join token or access token was revoked.
    TokenRevoked {
        /// The token.
        token: TokenId,
    },
    /// Tag 15. A tenant was created, or its quota changed.
    TenantSet {
        /// The tenant.
        tenant: TenantId,
        /// The new quota.
        quota: Quota,
    },
    /// Tag 16. New prices took effect.
    TariffSet(Tariff),
    /// Tag 17. A lease was created and queued.
    LeaseRequested(Box<LeaseRequested>),
    /// Tag 18. Devices were granted to all ranks atomically.
    PlacementCommitted {
        /// The lease.
        lease: LeaseId,
        /// Generation of the placement.
        epoch: Epoch,
        /// The placement's fencing token.
        token: FencingToken,
        /// One allocation per node, ordered by rank.
        allocations: Vec<Allocation>,
        /// The total rate of all devices, in micro-units per hour.
        micros_per_hour: u64,
        /// The checkpoint to resume from: the newest committed one, pinned until the next.
        restore: Option<Checkpoint>,
    },
    /// Tag 19. A lease remains queued. Emitted only when the reason changes.
    PlacementDeferred {
        /// The lease.
        lease: LeaseId,
        /// A human-readable reason.
        reason: String,
    },
    /// Tag 20. A rank is ready to start.
    AllocationPrepared {
        /// The lease.
        lease: LeaseId,
        /// The placement.
        epoch: Epoch,
        /// The attempt that this one follows.
        follows: Attempt,
        /// The rank's node.
        node: NodeId,
        /// The incarnation that prepared it.
        incarnation: Incarnation,
    },
    /// Tag 21. An attempt may start: all ranks are prepared, and all earlier attempts have ended.
    StartAccepted {
        /// The lease.
        lease: LeaseId,
        /// The placement.
        epoch: Epoch,
        /// The attempt.
        attempt: Attempt,
    },
    /// Tag 22. A rank started.
    AllocationStarted {
        /// The lease.
        lease: LeaseId,
        /// The placement.
        epoch: Epoch,
        /// The attempt.
        attempt: Attempt,
        /// The rank's node.
        node: NodeId,
    },
    /// Tag 23. All ranks are running. Billing starts at the timestamp of the first activation.
    LeaseActivated {
        /// The lease.
        lease: LeaseId,
        /// The placement.
        epoch: Epoch,
        /// The attempt.
        attempt: Attempt,
        /// The expiry. It is set at the first activation, and survives migrations and leader changes.
        expires: Timestamp,
    },
    /// Tag 24. A rank's node is unreachable. Billing pauses.
    LeaseFrozen {
        /// The lease.
        lease: LeaseId,
        /// The unreachable node.
        node: NodeId,
    },
    /// Tag 25. All ranks are reachable again. Billing resumes.
    LeaseThawed {
        /// The lease.
        lease: LeaseId,
        /// The node that came back.
        node: NodeId,
    },
    /// Tag 26. A rank exited, and none of its processes remain.
    AllocationExited {
        /// The lease.
        lease: LeaseId,
        /// The placement.
        epoch: Epoch,
        /// The attempt.
        attempt: Attempt,
        /// The rank's node.
        node: NodeId,
        /// The exit status.
        exit: Exit,
    },
    /// Tag 27. An attempt ended. The lease will restart in the same placement.
    AttemptEnded {
        /// The lease.
        lease: LeaseId,
        /// The placement.
        epoch: Epoch,
        /// The attempt.
        attempt: Attempt,
    },
    /// Tag 28. A rank was lost. The lease waits for a new placement.
    LeaseMigrating {
        /// The lease.
        lease: LeaseId,
        /// The abandoned placement.
        epoch: Epoch,
        /// A human-readable reason.
        reason: String,
    },
    /// Tag 29. A lease is ending. Every rank must stop and confirm its exit.
    LeaseEnding {
        /// The lease.
        lease: LeaseId,
        /// The reason.
        reason: EndReason,
    },
    /// Tag 30. A rank's devices were freed.
    AllocationEnded {
        /// The lease.
        lease: LeaseId,
        /// The placement.
        epoch: Epoch,
        /// The rank's node.
        node: NodeId,
    },
    /// Tag 31. A lease reached its terminal state.
    LeaseEnded {
        /// The lease.
        lease: LeaseId,
        /// The reason.
        reason: EndReason,
        /// The exit code of the first failed rank, otherwise 0; `None` if no rank exited by itself.
        exit_code: Option<i32>,
    },
    /// Tag 32. A lease was extended.
    LeaseRenewed {
        /// The lease.
        lease: LeaseId,
        /// The new total duration, from the first activation.
        duration: Span,
        /// The new expiry; `None` if the lease has never run.
        expires: Option<Timestamp>,
    },
    /// Tag 33. A lease was charged for one billing interval.
    LeaseCharged(ChargeLine),
    /// Tag 34. A checkpoint is durably stored.
    CheckpointCommitted {
        /// The lease.
        lease: LeaseId,
        /// The placement and attempt that saved it.
        fence: Fence,
        /// The checkpoint.
        checkpoint: Checkpoint,
    },
    /// Tag 35. A device's health grade changed.
    DeviceGraded {
        /// The device's node.
        node: NodeId,
        /// The change.
        edge: HealthEdge,
    },
    /// Tag 36. A node reported device telemetry.
    RollupReported {
        /// The node.
        node: NodeId,
        /// One rollup per device.
        rollups: Vec<Rollup>,
    },
    /// Tag 37. A state hash was recorded, so that replicas can detect divergence.
    StateHashRecorded {
        /// The position hashed.
        at: Cursor,
        /// The hash.
        hash: Digest,
    },
    /// Tag 38. The cluster version was raised.
    MachineLevelRaised {
        /// The cluster version, effective from the next entry.
        level: u32,
    },
    /// Tag 39. Cluster time was set.
    TimeSet {
        /// The new time.
        time: Timestamp,
    },
    /// Tag 40. Clock skew was detected on a node.
    ClockSuspected {
        /// The node.
        node: NodeId,
        /// Its wall clock minus the voters' median, in milliseconds.
        offset_ms: i64,
    },
    /// Tag 41. A note was added to the event log.
    Annotated {
        /// The note's subject.
        subject: Name,
        /// The note.
        text: String,
    },
    /// Tag 42. A client's request was rejected. It is recorded so that a delayed duplicate is rejected too.
    RequestRefused {
        /// The reason.
        rejection: Rejection,
    },
    /// Tag 43. Records a lease's conditions; follows `LeaseRequested`.
    LeaseConditioned {
        /// The lease.
        lease: LeaseId,
        /// The conditions.
        conditions: Vec<Condition>,
    },
    /// Tag 44. A node began draining; follows `NodeCordoned`.
    NodeDraining {
        /// The node.
        node: NodeId,
        /// The deadline for its leases to leave.
        until: Timestamp,
    },
    /// Tag 45. A lease was evicted from a draining node.
    LeaseEvicted {
        /// The lease.
        lease: LeaseId,
        /// The placement.
        epoch: Epoch,
        /// The node.
        node: NodeId,
    },
    /// Tag 46. A drain finished: every lease is confirmed to have stopped on the node.
    NodeDrained {
        /// The node.
        node: NodeId,
    },
    /// Tag 47. A tenant's limits changed.
    LimitsSet {
        /// The tenant.
        tenant: TenantId,
        /// All its limits beyond the device quota, sorted with model limits first.
        limits: Vec<Limit>,
    },
    /// Tag 48. A spot lease was preempted.
    LeasePreempted {
        /// The spot lease.
        lease: LeaseId,
        /// The placement.
        epoch: Epoch,
        /// The lease that waits for its devices.
        by: LeaseId,
    },
    /// Tag 55. A durable subscription was created.
    SubscriptionCreated(Box<Subscription>),
    /// Tag 56. A subscriber acknowledged all events up to a position.
    EventsAcknowledged {
        /// The subscription.
        #[serde(flatten)]
        key: SubscriptionKey,
        /// The position.
        through: Cursor,
    },
    /// Tag 57. A subscription was deleted.
    SubscriptionRemoved {
        /// The subscription.
        #[serde(flatten)]
        key: SubscriptionKey,
    },
    /// Tag 58. A webhook was created; follows its `SubscriptionCreated`.
    WebhookCreated(Box<Webhook>),
    /// Tag 59. A webhook delivery failed and will be retried.
    DeliveryFailed {
        /// The webhook.
        #[serde(flatten)]
        key: SubscriptionKey,
        /// The event.
        event: Cursor,
        /// The number of attempts.
        attempts: u32,
        /// Why the last attempt failed.
        reason: String,
    },
    /// Tag 60. An event became a dead letter, and is no longer retried automatically.
    DeliveryGivenUp {
        /// The webhook.
        #[serde(flatten)]
        key: SubscriptionKey,
        /// The event.
        event: Cursor,
        /// The number of attempts.
        attempts: u32,
        /// Why the last attempt failed.
        reason: String,
    },
    /// Tag 61. A dead letter was delivered.
    DeliveryRecovered {
        /// The webhook.
        #[serde(flatten)]
        key: SubscriptionKey,
        /// The event.
        event: Cursor,
    },
    /// Tag 62. A test event, which is delivered to the webhook that it names.
    WebhookTested {
        /// The webhook.
        #[serde(flatten)]
        key: SubscriptionKey,
    },
    /// Tag 63. A retry of a webhook's dead letters was requested.
    DeliveriesRetried {
        /// The webhook.
        #[serde(flatten)]
        key: SubscriptionKey,
    },
    /// Tag 80. Devices are reserved for a window of time.
    ReservationMade(Box<Reservation>),
    /// Tag 81. A reservation's devices were replaced because some became unusable.
    ReservationMoved {
        /// The reservation.
        reservation: ReservationId,
        /// The owning tenant.
        tenant: TenantId,
        /// The new devices. Empty if there is no replacement, in which case billing pauses.
        allocations: Vec<Allocation>,
        /// Why the previous devices were unusable.
        reason: String,
    },
    /// Tag 82. A reservation was charged; precedes `ReservationEnded`.
    ReservationCharged(Box<ReservationCharge>),
    /// Tag 83. A reservation ended.
    ReservationEnded {
        /// The reservation.
        reservation: ReservationId,
        /// The owning tenant.
        tenant: TenantId,
        /// Whether the tenant or an operator cancelled it early.
        cancelled: bool,
    },
    /// Tag 84. A healthy running lease is being stopped and requeued.
    LeaseDisplaced {
        /// The lease.
        lease: LeaseId,
        /// The placement.
        epoch: Epoch,
        /// The cause.
        cause: Cause,
    },
    /// Tag 85. An elastic lease was resized, effective from its next placement.
    LeaseResized {
        /// The lease.
        lease: LeaseId,
        /// The new maximum device count.
        devices: u32,
    },
    /// Tag 69. An invalid checkpoint was skipped.
    CheckpointPassedOver {
        /// The lease.
        lease: LeaseId,
        /// The placement and attempt that saved it.
        fence: Fence,
        /// The step in its directory name.
        step: u64,
        /// A human-readable reason.
        reason: String,
    },
    /// Tag 64. A webhook's signing secret was rotated, and its lifetime tied to the caller's token.
    WebhookRotated(Box<Webhook>),
    /// Tag 86. The priority preemption policy changed.
    PreemptionSet {
        /// The policy; `None` if disabled.
        preemption: Option<Preemption>,
    },
    /// Tag 87. A node's labels changed.
    NodeLabelled {
        /// The node.
        node: NodeId,
        /// All its labels.
        labels: Vec<Label>,
    },
    /// Tag 88. Records a reservation's conditions; follows `ReservationMade`.
    ReservationConditioned {
        /// The reservation.
        reservation: ReservationId,
        /// The owning tenant.
        tenant: TenantId,
        /// The conditions.
        conditions: Vec<Condition>,
    },
    /// Tag 89. A quorum outage ended. Running leases are not charged for it. Precedes the events of the first command
    /// after the outage, in the same entry.
    SilenceEnded {
        /// The timestamp of the last entry before the outage.
        since: Timestamp,
    },
    /// Tag 90. Optional fields of a lease or node were set; follows the events of the command that carried them.
    FieldsSet(Box<FieldsSet>),
    /// Tag 91. A placement was abandoned, on request or because the checkpoint that it was restoring is lost.
    PlacementAbandoned {
        /// The lease.
        lease: LeaseId,
        /// The placement.
        epoch: Epoch,
        /// Nodes that the next placement avoids if it can.
        avoid: Vec<NodeId>,
    },
    /// Tag 92. An entry was added to the ledger. `LeaseCharged` and `ReservationCharged` add theirs without this event.
    LedgerPosted(Box<Entry>),
    /// Tag 93. A month's invoices are final.
    MonthClosed {
        /// The month.
        month: Month,
        /// The month that is open now; those between had no charges.
        next: Month,
    },
    /// Tag 94. A tenant's account settings changed.
    AccountSet {
        /// The tenant.
        tenant: TenantId,
        /// All its settings.
        account: Box<Account>,
    },
    /// Tag 95. A tenant's funds or one of its budgets reached another level.
    SpendAlerted(Box<Alert>),
    /// Tag 96. A tariff change was scheduled or cancelled.
    TariffScheduled {
        /// The tariff.
        change: Option<Box<TariffChange>>,
    },
    /// Tag 97. The policy of the tariff in force and of later ones; follows `TariffSet`.
    PolicySet(Box<Policy>),
    /// Tag 98. A floating spot price will change.
    SpotPriceAnnounced(Box<SpotPrice>),
    /// Tag 99. An announced spot price is in force.
    SpotPriceChanged(Box<SpotPrice>),
    /// Tag 100. A placed spot lease has a new rate; its time at the old one has been charged.
    LeaseRepriced {
        /// The lease.
        lease: LeaseId,
        /// For all its GPUs.
        micros_per_hour: u64,
        /// When the rate applies.
        from: Timestamp,
    },
    /// Tag 101. A checkpoint was copied to other zones, under a tariff that bills for it.
    TransferMetered {
        /// The lease.
        lease: LeaseId,
        /// Its size, times the number of other zones.
        bytes: u64,
    },
    /// Tag 102. Charges from before the ledger was opened were added to it.
    BillsImported(Box<Import>),
    /// Tag 103. A client's request changed nothing. It is recorded so that a late copy cannot undo a later change.
    RequestUnchanged {
        /// The name of its command.
        command: String,
    },
    /// Tag 104. A service was created or changed.
    ServiceConfigured(Box<ServiceConfigured>),
    /// Tag 105. A service's rollout or failures changed.
    ServiceStatusChanged(Box<ServiceStatusChanged>),
    /// Tag 106. A service's desired instance count changed.
    ServiceScaled(Box<ServiceScaled>),
    /// Tag 107. An instance of a service changed.
    InstanceChanged(Box<InstanceChanged>),
    /// Tag 108. An API key was created or revoked.
    ServiceKeyChanged(Box<ServiceKeyChanged>),
    /// Tag 109. A gateway's rollup of requests.
    ServiceMetered(Box<ServiceMetered>),
    /// Tag 110. A service was deleted.
    ServiceDeleted(Box<ServiceDeleted>),
    /// Tag 111. A GPU is at risk, a lease is idle, or maintenance has failed.
    HealthWarned(Box<HealthWarning>),
    /// Tag 112. An unpaid volume, workspace or saved image will be deleted, was deleted, or is kept after all.
    VolumeUnpaid(Box<crate::volume::UnpaidNotice>),
}

/// A lease as it was requested.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(
    Debug, Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize, serde::Serialize, serde::Deserialize,
)]
pub struct LeaseRequested {
    /// The lease.
    pub lease: LeaseId,
    /// The owning tenant.
    pub tenant: TenantId,
    /// The project that it belongs to.
    pub project: Option<ProjectId>,
    /// The kind of workload.
    pub kind: LeaseKind,
    /// A display name.
    pub label: Option<Name>,
    /// The requested resources.
    pub request: ResourceRequest,
    /// Duration, pricing plan and policies.
    pub terms: Terms,
    /// The workload to run.
    pub workload: Workload,
    /// The tariff version that determines its rate, regardless of later price changes.
    pub tariff: u32,
}

macro_rules! event_table {
    ($($variant:ident $tag:literal $name:literal $topic:ident;)*) => {
        impl Event {
            /// Every event's tag, name and topic, for documentation and filters.
            pub const TABLE: &'static [(u16, &'static str, Topic)] = &[$(($tag, $name, Topic::$topic)),*];

            /// Returns the tag, which goes into the frame's header and is never reused.
            #[must_use]
            pub fn tag(&self) -> u16 {
                match self { $(Self::$variant { .. } => $tag,)* }
            }

            /// Returns the public name of the type.
            #[must_use]
            pub fn name(&self) -> &'static str {
                match self { $(Self::$variant { .. } => $name,)* }
            }

            /// Returns the event's topic.
            #[must_use]
            pub fn topic(&self) -> Topic {
                match self { $(Self::$variant { .. } => Topic::$topic,)* }
            }
        }
    };
}

// Variant, tag, public name and topic.
event_table! {
    ClusterInitialized 1 "cluster-initialized" Cluster;
    NodeJoined 2 "node-joined" Node;
    NodeRegistered 3 "node-registered" Node;
    InventoryReported 4 "inventory-reported" Node;
    NodeUnreachable 5 "node-unreachable" Node;
    NodeLost 6 "node-lost" Node;
    NodeReturned 7 "node-returned" Node;
    NodeCordoned 8 "node-cordoned" Node;
    NodeRemoved 9 "node-removed" Node;
    NodeQuieted 10 "node-quieted" Node;
    VotersChanged 11 "voters-changed" Cluster;
    JoinTokenCreated 12 "join-token-created" Security;
    AccessTokenCreated 13 "access-token-created" Security;
    TokenRevoked 14 "token-revoked" Security;
    TenantSet 15 "tenant-set" Security;
    TariffSet 16 "tariff-set" Billing;
    LeaseRequested 17 "lease-requested" Lease;
    PlacementCommitted 18 "placement-committed" Placement;
    PlacementDeferred 19 "placement-deferred" Lease;
    AllocationPrepared 20 "allocation-prepared" Placement;
    StartAccepted 21 "start-accepted" Placement;
    AllocationStarted 22 "allocation-started" Placement;
    LeaseActivated 23 "lease-activated" Lease;
    LeaseFrozen 24 "lease-frozen" Lease;
    LeaseThawed 25 "lease-thawed" Lease;
    AllocationExited 26 "allocation-exited" Placement;
    AttemptEnded 27 "attempt-ended" Placement;
    LeaseMigrating 28 "lease-migrating" Lease;
    LeaseEnding 29 "lease-ending" Lease;
    AllocationEnded 30 "allocation-ended" Placement;
    LeaseEnded 31 "lease-ended" Lease;
    LeaseRenewed 32 "lease-renewed" Lease;
    LeaseCharged 33 "lease-charged" Billing;
    CheckpointCommitted 34 "checkpoint-committed" Placement;
    DeviceGraded 35 "device-graded" Node;
    RollupReported 36 "rollup-reported" Telemetry;
    StateHashRecorded 37 "state-hash-recorded" Cluster;
    MachineLevelRaised 38 "machine-level-raised" Cluster;
    TimeSet 39 "time-set" Cluster;
    ClockSuspected 40 "clock-suspected" Node;
    Annotated 41 "annotated" Cluster;
    RequestRefused 42 "request-refused" Security;
    LeaseConditioned 43 "lease-conditioned" Lease;
    NodeDraining 44 "node-draining" Node;
    LeaseEvicted 45 "lease-evicted" Placement;
    NodeDrained 46 "node-drained" Node;
    LimitsSet 47 "limits-set" Security;
    LeasePreempted 48 "lease-preempted" Placement;
    SubscriptionCreated 55 "subscription-created" Cluster;
    EventsAcknowledged 56 "events-acknowledged" Cluster;
    SubscriptionRemoved 57 "subscription-removed" Cluster;
    WebhookCreated 58 "webhook-created" Cluster;
    DeliveryFailed 59 "delivery-failed" Cluster;
    DeliveryGivenUp 60 "delivery-given-up" Cluster;
    DeliveryRecovered 61 "delivery-recovered" Cluster;
    WebhookTested 62 "webhook-tested" Cluster;
    DeliveriesRetried 63 "deliveries-retried" Cluster;
    CheckpointPassedOver 69 "checkpoint-passed-over" Placement;
    WebhookRotated 64 "webhook-rotated" Cluster;
    ReservationMade 80 "reservation-made" Lease;
    ReservationMoved 81 "reservation-moved" Placement;
    ReservationCharged 82 "reservation-charged" Billing;
    ReservationEnded 83 "reservation-ended" Lease;
    LeaseDisplaced 84 "lease-displaced" Placement;
    LeaseResized 85 "lease-resized" Lease;
    PreemptionSet 86 "preemption-set" Cluster;
    NodeLabelled 87 "node-labelled" Node;
    ReservationConditioned 88 "reservation-conditioned" Lease;
    SilenceEnded 89 "silence-ended" Cluster;
    FieldsSet 90 "fields-set" Cluster;
    PlacementAbandoned 91 "placement-abandoned" Placement;
    LedgerPosted 92 "ledger-posted" Billing;
    MonthClosed 93 "month-closed" Billing;
    AccountSet 94 "account-set" Billing;
    SpendAlerted 95 "spend-alerted" Billing;
    TariffScheduled 96 "tariff-scheduled" Billing;
    PolicySet 97 "policy-set" Billing;
    SpotPriceAnnounced 98 "spot-price-announced" Billing;
    SpotPriceChanged 99 "spot-price-changed" Billing;
    LeaseRepriced 100 "lease-repriced" Billing;
    TransferMetered 101 "transfer-metered" Billing;
    BillsImported 102 "bills-imported" Billing;
    RequestUnchanged 103 "request-unchanged" Security;
    ServiceConfigured 104 "service-configured" Lease;
    ServiceStatusChanged 105 "service-status-changed" Lease;
    ServiceScaled 106 "service-scaled" Lease;
    InstanceChanged 107 "instance-changed" Lease;
    ServiceKeyChanged 108 "service-key-changed" Security;
    ServiceMetered 109 "service-metered" Telemetry;
    ServiceDeleted 110 "service-deleted" Lease;
    HealthWarned 111 "health-warned" Node;
    VolumeUnpaid 112 "volume-unpaid" Billing;
}

impl Event {
    /// Returns the subscription that the event is about, if it is about one.
    #[must_use]
    pub fn subscription(&self) -> Option<&SubscriptionKey> {
        match self {
            Self::SubscriptionCreated(created) => Some(&created.key),
            Self::WebhookCreated(created) | Self::WebhookRotated(created) => Some(&created.key),
            Self::EventsAcknowledged { key, .. }
            | Self::SubscriptionRemoved { key }
            | Self::DeliveryFailed { key, .. }
            | Self::DeliveryGivenUp { key, .. }
            | Self::DeliveryRecovered { key, .. }
            | Self::WebhookTested { key }
            | Self::DeliveriesRetried { key } => Some(key),
            _ => None,
        }
    }

    /// Returns the reservation that the event is about, and its tenant, if it is about one.
    #[must_use]
    pub fn reservation(&self) -> Option<(ReservationId, &TenantId)> {
        match self {
            Self::ReservationMade(created) => Some((created.reservation, &created.tenant)),
            Self::ReservationCharged(charge) => Some((charge.reservation, &charge.tenant)),
            Self::ReservationMoved {
                reservation, tenant, ..
            }
            | Self::ReservationConditioned {
                reservation, tenant, ..
            }
            | Self::ReservationEnded {
                reservation, tenant, ..
            } => Some((*reservation, tenant)),
            _ => None,
        }
    }

    /// Returns the service that the event is about, if it is about one.
    #[must_use]
    pub fn service(&self) -> Option<&ServiceName> {
        match self {
            Self::ServiceConfigured(event) => Some(&event.service),
            Self::ServiceStatusChanged(event) => Some(&event.service),
            Self::ServiceScaled(event) => Some(&event.service),
            Self::InstanceChanged(event) => Some(&event.service),
            Self::ServiceKeyChanged(event) => Some(&event.service),
            Self::ServiceMetered(event) => Some(&event.service),
            Self::ServiceDeleted(event) => Some(&event.service),
            _ => None,
        }
    }

    /// Returns the tenant whose account the event is about, if it is about one.
    #[must_use]
    pub fn account(&self) -> Option<&TenantId> {
        match self {
            Self::LedgerPosted(entry) => Some(&entry.item.tenant),
            Self::AccountSet { tenant, .. } => Some(tenant),
            Self::SpendAlerted(alert) => Some(&alert.tenant),
            Self::VolumeUnpaid(notice) => Some(&notice.volume.tenant),
            _ => None,
        }
    }

    /// Returns the lease that the event is about, if it is about one.
    #[must_use]
    pub fn lease(&self) -> Option<LeaseId> {
        match self {
            Self::LeaseRequested(requested) => Some(requested.lease),
            Self::FieldsSet(set) => set.lease(),
            Self::HealthWarned(warning) => warning.lease,
            Self::InstanceChanged(changed) => Some(changed.lease),
            Self::LeaseCharged(line) => Some(line.lease),
            Self::LedgerPosted(entry) => entry.item.lease(),
            Self::PlacementCommitted { lease, .. }
            | Self::PlacementDeferred { lease, .. }
            | Self::LeaseConditioned { lease, .. }
            | Self::LeaseEvicted { lease, .. }
            | Self::PlacementAbandoned { lease, .. }
            | Self::LeasePreempted { lease, .. }
            | Self::LeaseDisplaced { lease, .. }
            | Self::LeaseResized { lease, .. }
            | Self::AllocationPrepared { lease, .. }
            | Self::StartAccepted { lease, .. }
            | Self::AllocationStarted { lease, .. }
            | Self::LeaseActivated { lease, .. }
            | Self::LeaseFrozen { lease, .. }
            | Self::LeaseThawed { lease, .. }
            | Self::AllocationExited { lease, .. }
            | Self::AttemptEnded { lease, .. }
            | Self::LeaseMigrating { lease, .. }
            | Self::LeaseEnding { lease, .. }
            | Self::AllocationEnded { lease, .. }
            | Self::LeaseEnded { lease, .. }
            | Self::LeaseRenewed { lease, .. }
            | Self::LeaseRepriced { lease, .. }
            | Self::TransferMetered { lease, .. }
            | Self::CheckpointCommitted { lease, .. }
            | Self::CheckpointPassedOver { lease, .. } => Some(*lease),
            _ => None,
        }
    }
}

impl Event {
    /// Returns the node that reconnected after a restart of the voters, if the event records that.
    #[doc(hidden)]
    #[must_use]
    pub fn reconnected(&self) -> Option<NodeId> {
        match self {
            Self::FieldsSet(set) => set.fields.reconnected.and(set.node()),
            _ => None,
        }
    }

    /// Returns the version that a reader needs to decode this event.
    #[must_use]
    pub fn reader_version(&self) -> u32 {
        match self {
            Self::RequestRefused { rejection } => codes::reader_version(rejection.code()),
            Self::AccessTokenCreated(token) if token.role == crate::tenant::Role::Metrics => FLEETS,
            Self::AccessTokenCreated(token) if token.role == crate::tenant::Role::Member => SELF_SERVICE,
            Self::AccountSet { account, .. } if account.own_budget.is_some() => crate::version::RELEASE_0_4,
            Self::SpendAlerted(alert) if alert.scope == crate::billing::account::Scope::OwnBudget => {
                crate::version::RELEASE_0_4
            }
            Self::AccountSet { account, .. } if !account.members.is_empty() => SELF_SERVICE,
            Self::SpendAlerted(alert) if matches!(alert.scope, crate::billing::account::Scope::Member(_)) => {
                SELF_SERVICE
            }
            Self::LedgerPosted(entry) if entry.kind == crate::billing::ledger::Kind::TrialCredit => SELF_SERVICE,
            Self::FieldsSet(set) if set.fields.version() >= JOBS => set.fields.version(),
            Self::FieldsSet(set) if set.fields.checkpoints.is_some() => crate::version::SHARDS,
            Self::HealthWarned(warning) => warning.kind.version(),
            Self::LeaseDisplaced {
                cause: cause @ Cause::Reclaimed(_),
                ..
            } => cause.level(),
            Self::InstanceChanged(changed)
                if let Some(instance) = &changed.instance
                    && matches!(instance.eviction, Some(crate::service::Eviction::Reclaimed(_))) =>
            {
                crate::version::RELEASE_0_4
            }
            Self::PolicySet(policy) => policy.version(),
            Self::TariffScheduled { change: Some(change) } => change.policy.version(),
            Self::LedgerPosted(entry) if entry.kind > crate::billing::ledger::Kind::Payout => {
                crate::version::ACCOUNTING
            }
            event => of_event_tag(event.tag()),
        }
    }
}
