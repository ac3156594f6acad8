//! Events: the facts that commands were decided into. State is a fold over them, and subscribers read them.
//!
//! Append only: a tag in [`Event::tag`] is written down here and never used for anything else.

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

/// An event with its place in the log.
#[derive(
    Debug, Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize, serde::Serialize, serde::Deserialize,
)]
pub struct EventRecord {
    /// Position; strictly increasing, the same on every replica.
    pub cursor: Cursor,
    /// Stamp of its entry.
    pub at: Timestamp,
    /// The request that it answers, if a client made one.
    pub request: Option<RequestKey>,
    /// The fact.
    pub event: Event,
}

/// Names one request of one principal for the whole cluster.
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
    /// The bearer's token or the node, as a number.
    pub principal: u64,
    /// The request.
    pub id: RequestId,
}

impl RequestKey {
    /// Names the request `id` of `principal`.
    #[must_use]
    pub fn new(principal: &Principal, id: RequestId) -> Self {
        let principal = match principal {
            Principal::Bearer { token, .. } => token.0,
            Principal::Node(node) => node.0,
        };
        Self { principal, id }
    }
}

/// What one lease's work on a returning node did while the node was not heard.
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
    /// The placement and start that run here.
    pub epoch: Epoch,
    /// Start within the epoch.
    pub attempt: Attempt,
    /// Time that it was frozen, by the node's boot clock.
    pub frozen: Span,
}

/// Everything that can have happened.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(
    Debug, Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize, serde::Serialize, serde::Deserialize,
)]
#[serde(tag = "type", rename_all = "kebab-case")]
pub enum Event {
    /// Tag 1.
    ClusterInitialized {
        /// Random identity.
        cluster: ClusterId,
        /// 0 for a new cluster.
        era: Era,
    },
    /// Tag 2. A node belongs to the cluster from now on.
    NodeJoined {
        /// The node.
        spec: NodeSpec,
        /// The join token that it used up; `None` for the first node.
        token: Option<TokenId>,
    },
    /// Tag 3. A daemon start was accepted as the node's present one.
    NodeRegistered {
        /// The node.
        node: NodeId,
        /// The start.
        incarnation: Incarnation,
        /// Its boot.
        boot: BootProof,
        /// Where it is reached.
        address: NodeAddress,
    },
    /// Tag 4.
    InventoryReported {
        /// The node.
        node: NodeId,
        /// What it can hold.
        inventory: Inventory,
    },
    /// Tag 5. Unheard; its work may still run.
    NodeUnreachable {
        /// The node.
        node: NodeId,
        /// The generation that is not answered any more.
        generation: Generation,
    },
    /// Tag 6. Its lease has ended; its work is stopped or frozen.
    NodeLost {
        /// The node.
        node: NodeId,
        /// The generation that ended.
        generation: Generation,
    },
    /// Tag 7. Heard again.
    NodeReturned {
        /// The node.
        node: NodeId,
        /// The generation from now on.
        generation: Generation,
        /// Its work that goes on, and how long it was frozen.
        work: Vec<NodeWork>,
    },
    /// Tag 8.
    NodeCordoned {
        /// The node.
        node: NodeId,
        /// False when work is let in again.
        cordoned: bool,
        /// Why.
        reason: String,
    },
    /// Tag 9.
    NodeRemoved {
        /// The node.
        node: NodeId,
    },
    /// Tag 10. A planned silence.
    NodeQuieted {
        /// The node.
        node: NodeId,
        /// When the silence counts again.
        until: Timestamp,
    },
    /// Tag 11.
    VotersChanged {
        /// Voters, ordered.
        voters: Vec<NodeId>,
    },
    /// Tag 12.
    JoinTokenCreated(JoinToken),
    /// Tag 13.
    AccessTokenCreated(AccessToken),
    /// Tag 14.
    TokenRevoked {
        /// The token.
        token: TokenId,
    },
    /// Tag 15. A tenant was created, or its quota changed.
    TenantSet {
        /// The tenant.
        tenant: TenantId,
        /// What it may hold at once.
        quota: Quota,
    },
    /// Tag 16.
    TariffSet(Tariff),
    /// Tag 17. A lease exists and waits for devices.
    LeaseRequested(Box<LeaseRequested>),
    /// Tag 18. Devices were granted: all members, or none.
    PlacementCommitted {
        /// The lease.
        lease: LeaseId,
        /// Generation of the placement.
        epoch: Epoch,
        /// Fences everything that this placement does.
        token: FencingToken,
        /// All members, ordered by rank.
        allocations: Vec<Allocation>,
        /// Rate of all devices together, micro-units for one hour.
        micros_per_hour: u64,
        /// Where the work resumes: the newest proven saved state at this entry, pinned until the next one.
        restore: Option<Checkpoint>,
    },
    /// Tag 19. Why a lease waits; only when the reason changes.
    PlacementDeferred {
        /// The lease.
        lease: LeaseId,
        /// The reason, for a person.
        reason: String,
    },
    /// Tag 20.
    AllocationPrepared {
        /// The lease.
        lease: LeaseId,
        /// The placement.
        epoch: Epoch,
        /// The attempt that this one follows.
        follows: Attempt,
        /// The member.
        node: NodeId,
        /// The start that prepared it.
        incarnation: Incarnation,
    },
    /// Tag 21. Every member is prepared and every earlier attempt has ended: its members may start this one.
    StartAccepted {
        /// The lease.
        lease: LeaseId,
        /// The placement.
        epoch: Epoch,
        /// The attempt.
        attempt: Attempt,
    },
    /// Tag 22.
    AllocationStarted {
        /// The lease.
        lease: LeaseId,
        /// The placement.
        epoch: Epoch,
        /// The attempt.
        attempt: Attempt,
        /// The member.
        node: NodeId,
    },
    /// Tag 23. All members run; the meter runs from the stamp of the first activation's entry.
    LeaseActivated {
        /// The lease.
        lease: LeaseId,
        /// The placement.
        epoch: Epoch,
        /// The attempt.
        attempt: Attempt,
        /// When the lease ends by its terms: set at the first activation, kept by moves and leader changes.
        expires: Timestamp,
    },
    /// Tag 24. A member cannot be heard; the meter stands.
    LeaseFrozen {
        /// The lease.
        lease: LeaseId,
        /// The member's node.
        node: NodeId,
    },
    /// Tag 25. All members are heard again; the meter runs.
    LeaseThawed {
        /// The lease.
        lease: LeaseId,
        /// The node that came back.
        node: NodeId,
    },
    /// Tag 26. A member ended; nothing of it runs.
    AllocationExited {
        /// The lease.
        lease: LeaseId,
        /// The placement.
        epoch: Epoch,
        /// The attempt.
        attempt: Attempt,
        /// The member.
        node: NodeId,
        /// How.
        exit: Exit,
    },
    /// Tag 27. The attempt is over and the lease waits for its next start in the same placement.
    AttemptEnded {
        /// The lease.
        lease: LeaseId,
        /// The placement.
        epoch: Epoch,
        /// The attempt.
        attempt: Attempt,
    },
    /// Tag 28. A member is lost; the lease waits for its next placement.
    LeaseMigrating {
        /// The lease.
        lease: LeaseId,
        /// The placement that is given up.
        epoch: Epoch,
        /// Why, for a person.
        reason: String,
    },
    /// Tag 29. Every member must stop and prove it.
    LeaseEnding {
        /// The lease.
        lease: LeaseId,
        /// Why.
        reason: EndReason,
    },
    /// Tag 30. One member's devices are free again.
    AllocationEnded {
        /// The lease.
        lease: LeaseId,
        /// The placement.
        epoch: Epoch,
        /// The member.
        node: NodeId,
    },
    /// Tag 31. Over, for good.
    LeaseEnded {
        /// The lease.
        lease: LeaseId,
        /// Why.
        reason: EndReason,
        /// Exit code for the tenant: the first failing member's, else 0; `None` when no member ended by itself.
        exit_code: Option<i32>,
    },
    /// Tag 32. More time was granted.
    LeaseRenewed {
        /// The lease.
        lease: LeaseId,
        /// Length of the lease from now on, counted from its first activation.
        duration: Span,
        /// When it ends by its terms; `None` when it never ran.
        expires: Option<Timestamp>,
    },
    /// Tag 33. One line of the invoice.
    LeaseCharged(ChargeLine),
    /// Tag 34. A saved state is proven to be held.
    CheckpointCommitted {
        /// The lease.
        lease: LeaseId,
        /// Who saved it.
        fence: Fence,
        /// The saved state.
        checkpoint: Checkpoint,
    },
    /// Tag 35.
    DeviceGraded {
        /// The device's node.
        node: NodeId,
        /// The change.
        edge: HealthEdge,
    },
    /// Tag 36.
    RollupReported {
        /// The node.
        node: NodeId,
        /// A digest for each device.
        rollups: Vec<Rollup>,
    },
    /// Tag 37.
    StateHashRecorded {
        /// The position hashed.
        at: Cursor,
        /// The hash.
        hash: Digest,
    },
    /// Tag 38.
    MachineLevelRaised {
        /// The level from the next entry on.
        level: u32,
    },
    /// Tag 39.
    TimeSet {
        /// The time from this entry on.
        time: Timestamp,
    },
    /// Tag 40.
    ClockSuspected {
        /// The node.
        node: NodeId,
        /// Its wall clock less the median of the voters', in milliseconds.
        offset_ms: i64,
    },
    /// Tag 41.
    Annotated {
        /// What the note is about.
        subject: Name,
        /// The note.
        text: String,
    },
    /// Tag 42. A client's request was refused; remembered, so that a late copy of it is refused too.
    RequestRefused {
        /// Why.
        rejection: Rejection,
    },
    /// Tag 43. What a lease was requested with beyond its resource request; follows `LeaseRequested`.
    LeaseConditioned {
        /// The lease.
        lease: LeaseId,
        /// The conditions.
        conditions: Vec<Condition>,
    },
    /// Tag 44. A node is to be emptied; follows its `NodeCordoned`.
    NodeDraining {
        /// The node.
        node: NodeId,
        /// Until when leases may go on there.
        until: Timestamp,
    },
    /// Tag 45. A placement is given up because one of its nodes is drained.
    LeaseEvicted {
        /// The lease.
        lease: LeaseId,
        /// The placement.
        epoch: Epoch,
        /// The node.
        node: NodeId,
    },
    /// Tag 46. Every lease that had a part on the node has proven its end there.
    NodeDrained {
        /// The node.
        node: NodeId,
    },
    /// Tag 47. What bounds a tenant beyond its number of devices, all of it.
    LimitsSet {
        /// The tenant.
        tenant: TenantId,
        /// The bounds, models first, in order.
        limits: Vec<Limit>,
    },
    /// Tag 48. A spot lease gives its placement up to a lease with a better right.
    LeasePreempted {
        /// The spot lease.
        lease: LeaseId,
        /// The placement.
        epoch: Epoch,
        /// The lease that waits for its devices.
        by: LeaseId,
    },
    /// Tag 55. A durable subscription exists.
    SubscriptionCreated(Box<Subscription>),
    /// Tag 56. The reader of a subscription is done with all events up to a position.
    EventsAcknowledged {
        /// The subscription.
        #[serde(flatten)]
        key: SubscriptionKey,
        /// The position.
        through: Cursor,
    },
    /// Tag 57. A subscription is forgotten.
    SubscriptionRemoved {
        /// The subscription.
        #[serde(flatten)]
        key: SubscriptionKey,
    },
    /// Tag 58. The events of a subscription are posted to a receiver; follows its `SubscriptionCreated`.
    WebhookCreated(Box<Webhook>),
    /// Tag 59. A webhook's receiver did not take an event; it is tried again.
    DeliveryFailed {
        /// The webhook.
        #[serde(flatten)]
        key: SubscriptionKey,
        /// The event.
        event: Cursor,
        /// How often it was tried.
        attempts: u32,
        /// What the last try came to, for a person.
        reason: String,
    },
    /// Tag 60. An event is a dead letter of a webhook: it is not tried any more by itself.
    DeliveryGivenUp {
        /// The webhook.
        #[serde(flatten)]
        key: SubscriptionKey,
        /// The event.
        event: Cursor,
        /// How often it was tried.
        attempts: u32,
        /// What the last try came to, for a person.
        reason: String,
    },
    /// Tag 61. A dead letter was taken after all.
    DeliveryRecovered {
        /// The webhook.
        #[serde(flatten)]
        key: SubscriptionKey,
        /// The event.
        event: Cursor,
    },
    /// Tag 62. Says nothing; posted to the webhook that it is about, to see whether its receiver takes it.
    WebhookTested {
        /// The webhook.
        #[serde(flatten)]
        key: SubscriptionKey,
    },
    /// Tag 63. A webhook's dead letters are tried once more.
    DeliveriesRetried {
        /// The webhook.
        #[serde(flatten)]
        key: SubscriptionKey,
    },
    /// Tag 80. Devices are reserved for a window of time.
    ReservationMade(Box<Reservation>),
    /// Tag 81. A reservation has other devices, or none, because some of its own cannot serve it.
    ReservationMoved {
        /// The reservation.
        reservation: ReservationId,
        /// Who pays.
        tenant: TenantId,
        /// The devices from now on; nothing is charged while there are none.
        allocations: Vec<Allocation>,
        /// What is wrong with those that it had, for a person.
        reason: String,
    },
    /// Tag 82. What a reservation came to; its end follows.
    ReservationCharged(Box<ReservationCharge>),
    /// Tag 83. A reservation is over.
    ReservationEnded {
        /// The reservation.
        reservation: ReservationId,
        /// Who paid.
        tenant: TenantId,
        /// The tenant or an operator gave it back before its time.
        cancelled: bool,
    },
    /// Tag 84. A lease that runs gives its placement up, though nothing has failed.
    LeaseDisplaced {
        /// The lease.
        lease: LeaseId,
        /// The placement.
        epoch: Epoch,
        /// Why.
        cause: Cause,
    },
    /// Tag 85. An elastic lease is to have so many devices at most, from its next placement on.
    LeaseResized {
        /// The lease.
        lease: LeaseId,
        /// Most devices.
        devices: u32,
    },
    /// Tag 69. A saved state was not kept: what the work wrote is not a sound checkpoint.
    CheckpointPassedOver {
        /// The lease.
        lease: LeaseId,
        /// Who saved it.
        fence: Fence,
        /// The step that its folder is named after.
        step: u64,
        /// What is wrong with it, for a person.
        reason: String,
    },
    /// Tag 64. A webhook's events are signed with another secret from now on, and posted for as long as another token works.
    WebhookRotated(Box<Webhook>),
    /// Tag 86. Leases of a higher priority displace those of a lower one from now on, or no longer.
    PreemptionSet {
        /// On which terms; `None` for never.
        preemption: Option<Preemption>,
    },
    /// Tag 87. A node has these labels from now on.
    NodeLabelled {
        /// The node.
        node: NodeId,
        /// All of them.
        labels: Vec<Label>,
    },
    /// Tag 88. What a reservation was asked for with beyond its resource request; follows `ReservationMade`.
    ReservationConditioned {
        /// The reservation.
        reservation: ReservationId,
        /// Who pays.
        tenant: TenantId,
        /// The conditions.
        conditions: Vec<Condition>,
    },
    /// Tag 89. Nothing could be written until now, for want of a leader: what was running then is not charged for that time.
    /// Precedes the events of the first command after it, in the same entry.
    SilenceEnded {
        /// Time of the last entry before it.
        since: Timestamp,
    },
    /// Tag 90. Optional fields of a lease or node were set; follows the events of the command that carried them.
    FieldsSet(Box<FieldsSet>),
    /// Tag 91. A placement is given up, on request or because the checkpoint that it was restoring is lost.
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
    /// Tag 96. A tariff is scheduled, or no longer.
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
    /// Tag 106. A service should have another number of instances.
    ServiceScaled(Box<ServiceScaled>),
    /// Tag 107. An instance of a service changed.
    InstanceChanged(Box<InstanceChanged>),
    /// Tag 108. An API key was created or revoked.
    ServiceKeyChanged(Box<ServiceKeyChanged>),
    /// Tag 109. A gateway's rollup of requests.
    ServiceMetered(Box<ServiceMetered>),
    /// Tag 110. A service is gone.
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
    /// Who pays.
    pub tenant: TenantId,
    /// The project that it belongs to.
    pub project: Option<ProjectId>,
    /// What the work is.
    pub kind: LeaseKind,
    /// Label for people.
    pub label: Option<Name>,
    /// Which devices.
    pub request: ResourceRequest,
    /// On what terms.
    pub terms: Terms,
    /// What to run.
    pub workload: Workload,
    /// The tariff that its rate is taken from, also after later changes of prices.
    pub tariff: u32,
}

macro_rules! event_table {
    ($($variant:ident $tag:literal $name:literal $topic:ident;)*) => {
        impl Event {
            /// Every event's tag, name and topic, for documents and filters.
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

            /// Returns what the event is about.
            #[must_use]
            pub fn topic(&self) -> Topic {
                match self { $(Self::$variant { .. } => Topic::$topic,)* }
            }
        }
    };
}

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
            Self::SubscriptionCreated(made) => Some(&made.key),
            Self::WebhookCreated(made) | Self::WebhookRotated(made) => Some(&made.key),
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
            Self::ReservationMade(made) => Some((made.reservation, &made.tenant)),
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
    /// Returns the node that is in contact again after the voters' restart.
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
            Self::AccountSet { account, .. } if !account.members.is_empty() => SELF_SERVICE,
            Self::SpendAlerted(alert) if matches!(alert.scope, crate::billing::account::Scope::Member(_)) => {
                SELF_SERVICE
            }
            Self::LedgerPosted(entry) if entry.kind == crate::billing::ledger::Kind::TrialCredit => SELF_SERVICE,
            Self::FieldsSet(set) if set.fields.version() >= JOBS => set.fields.version(),
            Self::FieldsSet(set) if set.fields.checkpoints.is_some() => crate::version::SHARDS,
            Self::HealthWarned(warning) => warning.kind.version(),
            Self::PolicySet(policy) => policy.version(),
            Self::TariffScheduled { change: Some(change) } => change.policy.version(),
            Self::LedgerPosted(entry) if entry.kind > crate::billing::ledger::Kind::Payout => {
                crate::version::ACCOUNTING
            }
            event => of_event_tag(event.tag()),
        }
    }
}
