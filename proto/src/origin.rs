//! Command authorization. It is checked on the receiving node, and again by the state machine.
//!
//! A node may report only on itself, and the leader's commands must originate on a voter.

use crate::checkpoint::CheckpointChange;
use crate::command::Command;
use crate::customer::CustomerAction;
use crate::fleet::FleetAction;
use crate::gate::GateAction;
use crate::id::{NodeId, TenantId};
use crate::node_lease::NodeLeaseAction;
use crate::service::ServiceAction;
use crate::setting::Setting;
use crate::tenant::{Principal, Role};
use crate::volume::VolumeAction;
use crate::volume::shared::RootAction;

/// The principals that may issue a command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Allowed<'a> {
    /// Operator tokens.
    Operator,
    /// Operators, and this tenant's tokens.
    TenantOf(&'a TenantId),
    /// Operators and any tenant's tokens, or nodes for checkpoint and progress reports. The state machine checks
    /// ownership.
    LeaseOwner,
    /// Operators, and tokens of the subscription's tenant. `None` is a cluster-wide subscription, which a subscriber
    /// token without a tenant may use.
    SubscriberOf(Option<&'a TenantId>),
    /// This node, authenticated by its certificate.
    Node(NodeId),
    /// Any voter. Used for the leader's own commands.
    Voter,
    /// Only the first entry of a log.
    Genesis,
    /// Any bearer token. The state machine checks the rest.
    Bearer,
}

/// Returns who may issue `command`.
#[must_use]
pub fn allowed(command: &Command) -> Allowed<'_> {
    match command {
        Command::Extended(extended) if extended.fields.waive_fee.is_some() => Allowed::Operator,
        Command::Extended(extended) if extended.fields.unbilled == Some(true) => Allowed::Operator,
        Command::Extended(extended) => allowed(&extended.base),
        Command::InitCluster(_) => Allowed::Genesis,
        Command::CordonNode { .. }
        | Command::DrainNode { .. }
        | Command::RemoveNode { .. }
        | Command::CreateJoinToken { .. }
        | Command::CreateAccessToken(_)
        | Command::RevokeToken { .. }
        | Command::SetTenant { .. }
        | Command::SetLimits { .. }
        | Command::SetTariff(_)
        | Command::SetPreemption { .. }
        | Command::GradeDevice { .. }
        | Command::SetTime { .. }
        | Command::Annotate { .. } => Allowed::Operator,
        Command::Set { setting } => allowed_for_setting(setting),
        Command::Service { service, action } => allowed_for_service(&service.tenant, action),
        Command::Billing { action } if action.is_of_leader() => Allowed::Voter,
        Command::Billing { .. } => Allowed::Operator,
        Command::CreateLease(create) => Allowed::TenantOf(&create.tenant),
        Command::CreateLeaseWith(create) => Allowed::TenantOf(&create.lease.tenant),
        Command::ReserveDevices(request) => Allowed::TenantOf(&request.tenant),
        Command::ReserveDevicesWith(request) => Allowed::TenantOf(&request.reserve.tenant),
        // Reservation ownership is checked like lease ownership.
        Command::ReleaseLease { .. }
        | Command::RenewLease { .. }
        | Command::ResizeLease { .. }
        | Command::MigrateLease { .. }
        | Command::CancelReservation { .. } => Allowed::LeaseOwner,
        Command::CreateSubscription(created) => Allowed::SubscriberOf(created.key.tenant.as_ref()),
        Command::CreateWebhook(created) => Allowed::SubscriberOf(created.subscription.key.tenant.as_ref()),
        Command::RotateWebhook(request) => Allowed::SubscriberOf(request.key.tenant.as_ref()),
        Command::AcknowledgeEvents { key, .. }
        | Command::RemoveSubscription { key }
        | Command::TestWebhook { key }
        | Command::RetryDeliveries { key } => Allowed::SubscriberOf(key.tenant.as_ref()),
        // A node's reports on itself. `QuietNode` announces planned downtime.
        Command::RegisterNode { node, .. }
        | Command::ReportInventory { node, .. }
        | Command::ReturnNode { node, .. }
        | Command::QuietNode { node, .. }
        | Command::ReportPrepared { node, .. }
        | Command::ReportStarted { node, .. }
        | Command::ReportExited { node, .. }
        | Command::ReportHealth { node, .. }
        | Command::ReportLabels { node, .. }
        | Command::ReportRollup { node, .. } => Allowed::Node(*node),
        Command::ChangeCheckpoints { change, .. } if **change == CheckpointChange::Expire => Allowed::Voter,
        Command::ChangeCheckpoints { .. } => Allowed::LeaseOwner,
        // `PassOverCheckpoint` reports that an invalid checkpoint was skipped.
        // The state machine checks that the node belongs to the lease's placement.
        Command::CommitCheckpoint { .. } | Command::PassOverCheckpoint { .. } => Allowed::LeaseOwner,
        Command::AdmitNode { .. }
        | Command::MarkNodeUnreachable { .. }
        | Command::MarkNodeLost { .. }
        | Command::RecordVoters { .. }
        | Command::CommitPlacement { .. }
        | Command::DeferPlacement { .. }
        | Command::EndLease { .. }
        | Command::EvictLease { .. }
        | Command::FinishDrain { .. }
        | Command::PreemptLease { .. }
        | Command::ReportDelivery { .. }
        | Command::MoveReservation(_)
        | Command::EndReservation { .. }
        | Command::DisplaceLease { .. }
        | Command::RecordStateHash { .. }
        | Command::KeepTime
        // Only the leader knows whether every replica supports the version. An operator's mistake could halt the
        // others.
        | Command::RaiseMachineLevel { .. }
        | Command::ReportClockSuspect { .. } => Allowed::Voter,
    }
}

fn allowed_for_service<'a>(tenant: &'a TenantId, action: &ServiceAction) -> Allowed<'a> {
    match action {
        ServiceAction::Scale { .. } | ServiceAction::Reconcile | ServiceAction::Rebalance(_) => Allowed::Voter,
        ServiceAction::Report { node, .. } => Allowed::Node(*node),
        ServiceAction::Meter(rollup) => Allowed::Node(rollup.node),
        _ => Allowed::TenantOf(tenant),
    }
}

fn allowed_for_customer(action: &CustomerAction) -> Allowed<'_> {
    use CustomerAction as Action;
    match action {
        Action::SetStorefront(_) | Action::SetBranding(_) | Action::Review(..) | Action::SetContact(..) => {
            Allowed::Operator
        }
        Action::SignUp(..) | Action::Enter { .. } | Action::Pay(..) | Action::Reverse { .. } | Action::MailDone(_) => {
            Allowed::Voter
        }
        Action::SetMember(tenant, ..)
        | Action::RemoveMember(tenant, _)
        | Action::Share(tenant, ..)
        | Action::Transfer(tenant, ..)
        | Action::SetBudget(tenant, _)
        | Action::SetAddress(tenant, _) => Allowed::TenantOf(tenant),
        Action::MemberToken(_, token) => token.tenant.as_ref().map_or(Allowed::Operator, Allowed::TenantOf),
        Action::SetLanguage(_) => Allowed::Bearer,
        Action::AutoTopUp(tenant, crate::customer::auto_top_up::AutoTopUpAction::TurnOff) => Allowed::TenantOf(tenant),
        Action::AutoTopUp(..) => Allowed::Voter,
    }
}

fn allowed_for_node_lease(action: NodeLeaseAction) -> Allowed<'static> {
    use NodeLeaseAction as Action;
    match action {
        Action::ReportWan(node, ..) | Action::Stopping(node, _) => Allowed::Node(node),
        // `EndQuiet` reports that no workload still relies on the node's announced downtime.
        Action::Reconnect(node, ..) | Action::EndQuiet(node, ..) => Allowed::Node(node),
        Action::LeaveTiming(_) => Allowed::Voter,
    }
}

fn allowed_for_setting(setting: &Setting) -> Allowed<'_> {
    match setting {
        Setting::Secret { tenant, .. } | Setting::SshKey(tenant, ..) => Allowed::TenantOf(tenant),
        Setting::Image { .. }
        | Setting::Template(..)
        | Setting::Demote { .. }
        | Setting::Topology(_)
        | Setting::Partition(..) => Allowed::Operator,
        Setting::Volume(_, action) if let VolumeAction::Report(copy, _) = &**action => Allowed::Node(copy.node),
        Setting::Volume(_, action) if let VolumeAction::ReportMirror(node, ..) = &**action => Allowed::Node(*node),
        Setting::Volume(_, action) if let VolumeAction::Measure(size) = &**action => Allowed::Node(size.node),
        Setting::SharedRoot(_, action) if let RootAction::Purged(node, _) = **action => Allowed::Node(node),
        Setting::SharedRoot(..) => Allowed::Operator,
        Setting::Volume(volume, _) => Allowed::TenantOf(&volume.tenant),
        Setting::Customer(action) => allowed_for_customer(action),
        Setting::Reports(..) => Allowed::Voter,
        Setting::NodeLease(action) => allowed_for_node_lease(*action),
        Setting::Progress { .. } | Setting::Gate(GateAction::ReleaseTask(_)) | Setting::ReleaseTasks(..) => {
            Allowed::LeaseOwner
        }
        Setting::Gate(GateAction::Advance(_) | GateAction::Forget(_)) | Setting::Standby(..) => Allowed::Voter,
        Setting::SignIn { .. } | Setting::Hold { .. } | Setting::RegistryReached(_) => Allowed::Voter,
        Setting::Downloads(node, _) | Setting::Checks(node, _) | Setting::Fleet(FleetAction::ReportQuiet(node, _)) => {
            Allowed::Node(*node)
        }
        Setting::OwnToken(_) | Setting::RevokeOwn(_) => Allowed::Bearer,
        Setting::Fleet(FleetAction::Policy(_) | FleetAction::Start(..) | FleetAction::Stop) => Allowed::Operator,
        Setting::Fleet(FleetAction::Report(node, _) | FleetAction::Finish(node, ..)) => Allowed::Node(*node),
        Setting::Fleet(FleetAction::Evacuate(..) | FleetAction::ReleaseIdle(_) | FleetAction::Advance) => {
            Allowed::Voter
        }
    }
}

/// Whether the command is restricted to nodes that run the lease or hold its checkpoints.
fn is_node_only(command: &Command) -> bool {
    match command.split().0 {
        Command::ChangeCheckpoints { change, .. } => {
            !matches!(**change, CheckpointChange::Delete { .. } | CheckpointChange::Purge)
        }
        Command::Set { setting } => matches!(**setting, Setting::Progress { .. }),
        base => matches!(
            base,
            Command::CommitCheckpoint { .. } | Command::PassOverCheckpoint { .. }
        ),
    }
}

/// Whether `principal` may issue `command` through the node `origin`.
///
/// Lease ownership and placement membership depend on the state, so the state machine checks those.
#[must_use]
pub fn permits(command: &Command, principal: &Principal, origin: NodeId, is_voter: impl Fn(NodeId) -> bool) -> bool {
    let operator = matches!(
        principal,
        Principal::Bearer {
            role: Role::Operator,
            ..
        }
    );
    match (allowed(command), principal) {
        (Allowed::Genesis, Principal::Node(node)) => *node == origin,
        (Allowed::Operator, _) => operator,
        (Allowed::Bearer, Principal::Bearer { .. }) => true,
        (
            Allowed::TenantOf(owner),
            Principal::Bearer {
                role: Role::Tenant | Role::Member,
                tenant: Some(tenant),
                ..
            },
        ) => tenant == owner,
        (
            Allowed::LeaseOwner,
            Principal::Bearer {
                role: Role::Tenant | Role::Member,
                tenant: Some(_),
                ..
            },
        ) => !is_node_only(command),
        (Allowed::LeaseOwner, Principal::Node(node)) => *node == origin && is_node_only(command),
        (Allowed::SubscriberOf(owner), Principal::Bearer { role, tenant, .. }) => {
            operator || (matches!(role, Role::Tenant | Role::Subscriber) && tenant.as_ref() == owner)
        }
        (Allowed::TenantOf(_), Principal::Bearer { .. }) => operator,
        (Allowed::LeaseOwner, Principal::Bearer { .. }) => operator && !is_node_only(command),
        (Allowed::Node(subject), Principal::Node(node)) => *node == subject && *node == origin,
        (Allowed::Voter, Principal::Node(node)) => *node == origin && is_voter(*node),
        _ => false,
    }
}
