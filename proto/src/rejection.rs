//! Rejections of commands. They are deterministic: every replica rejects the same command in the same way.
//!
//! Codes are stable and public. Messages are for users, and suggest a next step where there is one.
//!
//! Parameters are stored and hashed; `#[error]` texts are not. New variants hold values only, never sentences, so that their
//! wording can change.

// rkyv's derive gives the fields of archived struct variants no documentation of their own.
#![allow(missing_docs)]

pub(crate) mod codes;

use crate::billing::account::Cause;
use crate::customer::CustomerProblem;
use crate::gate::GateProblem;
use crate::id::{
    Attempt, Cursor, Epoch, Era, Generation, Incarnation, LeaseId, Name, NodeId, ReservationId, TenantId, TokenId,
};
use crate::lease::LeaseStatus;
use crate::time::{Span, Timestamp};
use crate::volume::{VolumeName, VolumeProblem};

/// Why a command was rejected.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(
    Debug,
    Clone,
    PartialEq,
    Eq,
    rkyv::Archive,
    rkyv::Serialize,
    rkyv::Deserialize,
    serde::Serialize,
    serde::Deserialize,
    thiserror::Error,
)]
#[serde(tag = "code", rename_all = "kebab-case")]
pub enum Rejection {
    /// The cluster is not initialized yet, or already is.
    #[error("the cluster is {}; run `holdfast init` on one node only, once", if *initialized { "initialized already" } else { "not initialized" })]
    ClusterState {
        /// Whether it is initialized.
        initialized: bool,
    },
    /// This principal, or this node, may not issue this command.
    #[error("{who} may not issue {command}")]
    OriginNotAllowed {
        /// The caller.
        who: String,
        /// The command's name.
        command: String,
    },
    /// The request id is older than the deduplication window, so it may already have been executed.
    #[error("the request was made more than {memory} ago; check whether it took effect, then send it with a new id")]
    RequestTooOld {
        /// The deduplication window.
        memory: Span,
    },
    /// The client's clock is far ahead of the cluster's.
    #[error("the request is dated {ahead} ahead of the cluster; set the client's clock")]
    RequestFromFuture {
        /// How far ahead.
        ahead: Span,
    },
    /// A value is outside its limits.
    #[error("{field} is {given}; it must be {allowed}")]
    OutOfRange {
        /// The field's name.
        field: String,
        /// The given value, truncated.
        given: String,
        /// The allowed values.
        allowed: String,
    },
    /// No such node.
    #[error("there is no node {node}; `holdfast nodes` lists them")]
    NodeUnknown {
        /// The id that was given.
        node: NodeId,
    },
    /// The node was removed.
    #[error("node {node} was removed; wipe its data folder and join it with a new token")]
    NodeRemoved {
        /// The node.
        node: NodeId,
    },
    /// A node with this id already exists.
    #[error("node {node} has joined already; start it with `holdfast serve`")]
    NodeExists {
        /// The node.
        node: NodeId,
    },
    /// Another node has this name.
    #[error("another node is labelled {label}; join with --name and a free one")]
    LabelTaken {
        /// The name.
        label: Name,
    },
    /// The node's key does not hash to its id.
    #[error("the key of node {node} does not match its id")]
    NodeKeyMismatch {
        /// The node.
        node: NodeId,
    },
    /// Another incarnation of the daemon has taken over.
    #[error("incarnation {given} of node {node} is not the present one")]
    IncarnationStale {
        /// The node.
        node: NodeId,
        /// The incarnation in the command.
        given: Incarnation,
        /// The current incarnation.
        present: Option<Incarnation>,
    },
    /// The node lease generation is not the current one.
    #[error("node {node} is in generation {present}, not {given}")]
    GenerationStale {
        /// The node.
        node: NodeId,
        /// The generation in the command.
        given: Generation,
        /// The current generation.
        present: Generation,
    },
    /// The node is not in the state that the command needs.
    #[error("node {node} is {status}; {needed}")]
    NodeState {
        /// The node.
        node: NodeId,
        /// Its state.
        status: String,
        /// The unmet requirement.
        needed: String,
    },
    /// The node still has workloads or is a voter.
    #[error("node {node} still {holds}; {next}")]
    NodeInUse {
        /// The node.
        node: NodeId,
        /// How the node is in use.
        holds: String,
        /// The suggested next step.
        next: String,
    },
    /// A device is listed twice, belongs to another node, or is unknown.
    #[error("device {device} of node {node}: {problem}")]
    DeviceConflict {
        /// The node.
        node: NodeId,
        /// The device.
        device: crate::id::DeviceId,
        /// The conflict.
        problem: String,
    },
    /// No such token.
    #[error("there is no token {token}; make one with `holdfast token create`")]
    TokenUnknown {
        /// The token's public part.
        token: TokenId,
    },
    /// The token has expired.
    #[error("token {token} expired at {expired}; make a new one with `holdfast token create`")]
    TokenExpired {
        /// The token.
        token: TokenId,
        /// Its expiry.
        expired: Timestamp,
    },
    /// The join token admitted a node already.
    #[error("token {token} was used by node {by}; each admits one node, make a new one with `holdfast token create`")]
    TokenUsed {
        /// The token.
        token: TokenId,
        /// The node that used it.
        by: NodeId,
    },
    /// The secret does not match the token.
    #[error("the secret of token {token} is wrong; copy the whole join line again")]
    TokenWrongSecret {
        /// The token.
        token: TokenId,
    },
    /// The token was revoked.
    #[error("token {token} was revoked; ask an operator for a new one")]
    TokenRevoked {
        /// The token.
        token: TokenId,
    },
    /// The join token is for another node role.
    #[error("token {token} admits a {admits}, not a {asked}; make one with `holdfast token create --role {asked}`")]
    TokenWrongRole {
        /// The token.
        token: TokenId,
        /// The token's role.
        admits: String,
        /// The requested role.
        asked: String,
    },
    /// A token with this id already exists.
    #[error("token {token} exists already; draw another id")]
    TokenExists {
        /// The token.
        token: TokenId,
    },
    /// No such tenant.
    #[error("there is no tenant {tenant}; an operator makes one with `holdfast tenant set {tenant}`")]
    TenantUnknown {
        /// The tenant.
        tenant: TenantId,
    },
    /// The request exceeds the tenant's device quota.
    #[error(
        "{} asked, {left} left of the quota of tenant {tenant}; release some, or ask an operator for more", devices(*asked)
    )]
    QuotaExceeded {
        /// The tenant.
        tenant: TenantId,
        /// Devices requested.
        asked: u32,
        /// Devices left.
        left: u32,
    },
    /// No node of the cluster has any of the models.
    #[error("no node has {}; there are {}", list(asked), list(present))]
    ModelUnknown {
        /// Models requested.
        asked: Vec<Name>,
        /// Models that exist.
        present: Vec<Name>,
    },
    /// The request would not fit even on an idle cluster.
    #[error(
        "{} asked, the most that could ever fit is {most}; ask for fewer, or loosen what limits them (models, zones, one node, CPU, memory): `holdfast gpus` lists what there is", devices(*asked)
    )]
    CannotFit {
        /// Devices requested.
        asked: u32,
        /// The most devices that an idle cluster could provide under the request's constraints.
        most: u32,
    },
    /// A model has no price under the plan.
    #[error(
        "{model} has no price under this plan; `holdfast price list` shows those that there are, and an operator sets one with `holdfast price set`"
    )]
    PriceUnknown {
        /// The model.
        model: Name,
    },
    /// The lease does not exist, or belongs to another tenant.
    #[error("there is no lease {lease}; `holdfast leases` lists them")]
    LeaseUnknown {
        /// The lease.
        lease: LeaseId,
    },
    /// The lease is not in a state that allows this.
    #[error("{lease} is {}; {needed}", status_name(*status))]
    LeaseState {
        /// The lease.
        lease: LeaseId,
        /// Its state.
        status: LeaseStatus,
        /// The unmet requirement.
        needed: String,
    },
    /// The placement is not the current one.
    #[error("{lease} is in epoch {present}, not {given}")]
    EpochStale {
        /// The lease.
        lease: LeaseId,
        /// The epoch in the command.
        given: Epoch,
        /// The current epoch.
        present: Epoch,
    },
    /// The attempt is not the current one.
    #[error("{lease} is in attempt {present}, not {given}")]
    AttemptStale {
        /// The lease.
        lease: LeaseId,
        /// The attempt in the command.
        given: Attempt,
        /// The current attempt.
        present: Attempt,
    },
    /// The node is not in the lease's placement.
    #[error("node {node} is not a member of {lease}")]
    NotAMember {
        /// The lease.
        lease: LeaseId,
        /// The node.
        node: NodeId,
    },
    /// The placement would violate a constraint.
    #[error("placement of {lease} refused: {problem}")]
    PlacementConflict {
        /// The lease.
        lease: LeaseId,
        /// The violation.
        problem: String,
    },
    /// The lease was renewed after the proposer read it.
    #[error("{lease} was renewed at index {present}, after {given}")]
    RenewalStale {
        /// The lease.
        lease: LeaseId,
        /// Log index of the renewal that the proposer saw.
        given: u64,
        /// Log index of the latest renewal.
        present: u64,
    },
    /// The lease has not reached its expiry or cost cap.
    #[error("{lease} is due at {due}, not before")]
    NotDue {
        /// The lease.
        lease: LeaseId,
        /// When it will.
        due: Timestamp,
    },
    /// The checkpoint is not newer than the last committed one.
    #[error("checkpoint step {given} of {lease} is not after step {committed}")]
    CheckpointStale {
        /// The lease.
        lease: LeaseId,
        /// Its step.
        given: u64,
        /// The newest committed step.
        committed: u64,
    },
    /// The era is not this cluster's.
    #[error("era {given} is not the cluster's era {present}")]
    EraStale {
        /// The era in the command.
        given: Era,
        /// The current era.
        present: Era,
    },
    /// The hash of this replica's state differs: replicas have diverged.
    #[error("state hash at {index} differs; stop this node and rebuild it from a healthy one")]
    StateDiverged {
        /// Log index hashed.
        index: u64,
    },
    /// The cluster version cannot follow the current one.
    #[error("machine level is {present}; {given} cannot follow it")]
    LevelNotNext {
        /// The requested version.
        given: u32,
        /// The current version.
        present: u32,
    },
    /// Cluster time cannot move backwards.
    #[error("time {given} is before the last stamp {last}")]
    TimeBackwards {
        /// The requested time.
        given: Timestamp,
        /// The last entry's timestamp.
        last: Timestamp,
    },
    /// The subscription does not exist, or belongs to another tenant.
    #[error("there is no subscription {subscription}; `holdfast subscriptions` lists them")]
    SubscriptionUnknown {
        /// The name.
        subscription: Name,
    },
    /// The name is taken.
    #[error("there is a subscription {subscription} already; read on with it, or take another name")]
    SubscriptionExists {
        /// The name.
        subscription: Name,
    },
    /// The subscription limit is reached.
    #[error("there are {most} subscriptions, and no more are kept; remove one with `holdfast unsubscribe`")]
    SubscriptionsFull {
        /// The limit.
        most: u32,
    },
    /// The acknowledged position cannot move backwards.
    #[error("events up to {acknowledged} are acknowledged already; {given} is before that")]
    AcknowledgedBeyond {
        /// The requested position.
        given: Cursor,
        /// The current position.
        acknowledged: Cursor,
    },
    /// The request exceeds the tenant's per-model quota.
    #[error(
        "{} asked, {left} left of what tenant {tenant} may hold of {}; release some, accept other models, or ask an operator for more", devices(*asked), list(models)
    )]
    ModelQuotaExceeded {
        /// The tenant.
        tenant: TenantId,
        /// The models that the request accepts.
        models: Vec<Name>,
        /// Devices requested.
        asked: u32,
        /// The largest remaining quota among those models.
        left: u32,
    },
    /// The request exceeds the tenant's hourly spend limit.
    #[error(
        "{} an hour asked, {} left of what tenant {tenant} may spend; release some, ask for less, or ask an operator for more", units(*asked_micros), units(*left_micros)
    )]
    SpendQuotaExceeded {
        /// The tenant.
        tenant: TenantId,
        /// The request's minimum cost, in micro-units per hour.
        asked_micros: u64,
        /// The remaining limit, in micro-units per hour.
        left_micros: u64,
    },
    /// The webhook does not exist, or belongs to another tenant.
    #[error("there is no webhook {webhook}; `holdfast webhook list` lists them")]
    WebhookUnknown {
        /// The name.
        webhook: Name,
    },
    /// The reservation does not exist, has ended, or belongs to another tenant.
    #[error("there is no reservation {reservation}; `holdfast reservations` lists them")]
    ReservationUnknown {
        /// The reservation.
        reservation: ReservationId,
    },
    /// The reservation cannot be created, moved, claimed or ended as requested.
    #[error("{problem}")]
    ReservationConflict {
        /// The conflict, and a suggested next step.
        problem: String,
    },
    /// The lease would overlap a reservation of its devices.
    #[error("{lease} can last until {until} at most: then its devices are reserved")]
    DevicesReserved {
        /// The lease.
        lease: LeaseId,
        /// The latest possible expiry.
        until: Timestamp,
    },
    /// The command carries an optional field that does not apply to it.
    #[error("field {field} does not apply to this command")]
    FieldUnexpected {
        /// The field's name.
        field: String,
    },
    /// The devices cannot be divided equally among the requested number of nodes.
    #[error("cannot split {} evenly over {nodes} node(s); the GPU count is the total, and must be a fixed multiple of --nodes", device_range(*devices_min, *devices_max))]
    NodesUneven {
        /// Minimum devices requested.
        devices_min: u32,
        /// Maximum devices requested.
        devices_max: u32,
        /// Nodes requested.
        nodes: u32,
    },
    /// Even an idle cluster has too few nodes of the requested size.
    #[error("{nodes} node(s) with {} each requested, but the cluster has only {most} that match", devices(*per_node))]
    NodesTooFew {
        /// Nodes requested.
        nodes: u32,
        /// Devices needed on each.
        per_node: u32,
        /// Nodes that could provide them.
        most: u32,
    },
    /// The lease has no such checkpoint, or belongs to another tenant.
    #[error("no such checkpoint of {lease}: it was never committed, or is deleted or expired")]
    CheckpointUnknown {
        /// The lease.
        lease: LeaseId,
    },
    /// A live lease needs its checkpoints for failover.
    #[error("{lease} has not ended and needs its checkpoints; release it first")]
    CheckpointsInUse {
        /// The lease.
        lease: LeaseId,
    },
    /// A newer commit or the end of the attempt came first.
    #[error("the checkpoint of {lease} is superseded")]
    CheckpointSuperseded {
        /// The lease.
        lease: LeaseId,
    },
    /// No single RDMA fabric has enough devices.
    #[error("{} requested on one RDMA fabric, but no fabric offers more than {most}; see `holdfast nodes`", devices(*asked))]
    FabricTooSmall {
        /// Devices requested.
        asked: u32,
        /// The most on one fabric.
        most: u32,
    },
    /// The lease has no placement to leave.
    #[error("{lease} is {}; only a running lease can migrate", status_name(*status))]
    LeaseNotRunning {
        /// The lease.
        lease: LeaseId,
        /// Its status.
        status: LeaseStatus,
    },
    /// A payment or correction with this reference exists.
    #[error("reference {reference:?} is already recorded; nothing was changed")]
    ReferenceUsed {
        /// The reference.
        reference: String,
    },
    /// The tenant's account does not allow new charges.
    #[error("tenant {tenant} cannot lease or reserve this: {cause}")]
    AccountBlocked {
        /// The tenant.
        tenant: TenantId,
        /// Why.
        cause: Cause,
    },
    /// The tenant has no service of this name.
    #[error("there is no service {service}; see `holdfast service list`")]
    ServiceUnknown {
        /// Its tenant and name.
        service: String,
    },
    /// The tenant has a service of this name already.
    #[error("service {service} already exists; change it with `holdfast service update`")]
    ServiceExists {
        /// Its tenant and name.
        service: String,
    },
    /// The node holds the last usable replica of checkpoints, uploads or outputs.
    #[error("node {node} holds the last usable replica of stored data of {lease}{}", if *others > 0 { format!(" and {others} more") } else { String::new() })]
    ReplicasNeeded {
        /// The node.
        node: NodeId,
        /// The first lease concerned.
        lease: LeaseId,
        /// The number of other affected leases.
        others: u32,
        /// Whether another node can take a copy, so that a retry may succeed.
        copying: bool,
    },
    /// The tenant has no volume, workspace or saved image of this name.
    #[error("there is no {volume}; see `holdfast {} list`", volume.kind)]
    VolumeUnknown {
        /// Its name.
        volume: Box<VolumeName>,
    },
    /// The state of a volume, workspace or saved image does not allow the command.
    #[error("{volume} {problem}")]
    VolumeConflict {
        /// Its name.
        volume: Box<VolumeName>,
        /// Why.
        problem: Box<VolumeProblem>,
    },
    /// A self-service command, or a member's, is not allowed.
    #[error("{problem}")]
    Customer {
        /// Why.
        problem: Box<CustomerProblem>,
    },
    /// A request about an array or a dependency is not possible.
    #[error("{problem}")]
    Gate {
        /// Why.
        problem: Box<GateProblem>,
    },
}

impl From<GateProblem> for Rejection {
    fn from(problem: GateProblem) -> Self {
        Self::Gate {
            problem: Box::new(problem),
        }
    }
}

impl From<CustomerProblem> for Rejection {
    fn from(problem: CustomerProblem) -> Self {
        Self::Customer {
            problem: Box::new(problem),
        }
    }
}

fn device_range(min: u32, max: u32) -> String {
    match min == max {
        true => devices(min),
        false => format!("{min} to {max} devices"),
    }
}

/// Formats micro-units with two decimals, or more if needed to be exact.
fn units(micros: u64) -> String {
    crate::billing::display::exact(micros, "")
}

fn devices(count: u32) -> String {
    match count {
        1 => "1 device".to_owned(),
        count => format!("{count} devices"),
    }
}

fn list(names: &[Name]) -> String {
    match names {
        [] => "none".to_owned(),
        names => names.iter().map(Name::as_str).collect::<Vec<_>>().join(", "),
    }
}

/// Returns the public name of a lease's state.
#[must_use]
pub fn status_name(status: LeaseStatus) -> &'static str {
    match status {
        LeaseStatus::Pending => "pending",
        LeaseStatus::Placed => "placed",
        LeaseStatus::Starting => "starting",
        LeaseStatus::Active => "active",
        LeaseStatus::Frozen => "frozen",
        LeaseStatus::Migrating => "migrating",
        LeaseStatus::Ending(_) => "ending",
        LeaseStatus::Ended(_) => "ended",
    }
}
