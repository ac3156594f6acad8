//! Each command's tag, public name and cluster version.

use super::Command;
use crate::checkpoint::CheckpointChange;
use crate::condition::Condition;
use crate::customer::CustomerAction;
use crate::fleet::FleetAction;
use crate::gate::GateAction;
use crate::id::Name;
use crate::lease::EndReason;
use crate::node_lease::NodeLeaseAction;
use crate::service::{Finding, ServiceAction};
use crate::setting::Setting;
use crate::tenant::{Limit, Role};
use crate::version::{FLEET_HEALTH, FLEETS, INITIAL, JOBS, LABELS, SELF_SERVICE, SERVICES, SIGN_IN, TENANCY};
use crate::volume::{VolumeAction, VolumeName};

macro_rules! command_table {
    ($($variant:ident $tag:literal $name:literal $version:ident;)*) => {
        impl Command {
            /// Every command's tag and name, for documentation and coverage checks.
            pub const TABLE: &'static [(u16, &'static str)] = &[$(($tag, $name)),*];

            /// Returns the tag, which goes into the frame's header and is never reused.
            #[must_use]
            pub fn tag(&self) -> u16 {
                match self { $(Self::$variant { .. } => $tag,)* }
            }

            /// Returns the cluster version that introduced the variant.
            pub(crate) fn introduced(&self) -> u32 {
                match self { $(Self::$variant { .. } => crate::version::$version,)* }
            }

            /// Returns the public name.
            #[must_use]
            pub fn name(&self) -> &'static str {
                match self { $(Self::$variant { .. } => $name,)* }
            }
        }
    };
}

// Variant, tag, public name, and the cluster version that introduced it.
command_table! {
    InitCluster 1 "init-cluster" INITIAL;
    AdmitNode 2 "admit-node" INITIAL;
    RegisterNode 3 "register-node" INITIAL;
    ReportInventory 4 "report-inventory" INITIAL;
    MarkNodeUnreachable 5 "mark-node-unreachable" INITIAL;
    MarkNodeLost 6 "mark-node-lost" INITIAL;
    ReturnNode 7 "return-node" INITIAL;
    CordonNode 8 "cordon-node" INITIAL;
    RemoveNode 9 "remove-node" INITIAL;
    QuietNode 10 "quiet-node" INITIAL;
    RecordVoters 11 "record-voters" INITIAL;
    CreateJoinToken 12 "create-join-token" INITIAL;
    CreateAccessToken 13 "create-access-token" INITIAL;
    RevokeToken 14 "revoke-token" INITIAL;
    SetTenant 15 "set-tenant" INITIAL;
    SetTariff 16 "set-tariff" INITIAL;
    CreateLease 17 "create-lease" INITIAL;
    CommitPlacement 18 "commit-placement" INITIAL;
    DeferPlacement 19 "defer-placement" INITIAL;
    ReportPrepared 20 "report-prepared" INITIAL;
    ReportStarted 21 "report-started" INITIAL;
    ReportExited 22 "report-exited" INITIAL;
    ReleaseLease 23 "release-lease" INITIAL;
    RenewLease 24 "renew-lease" INITIAL;
    EndLease 25 "end-lease" INITIAL;
    CommitCheckpoint 26 "commit-checkpoint" INITIAL;
    ReportHealth 27 "report-health" INITIAL;
    ReportRollup 28 "report-rollup" INITIAL;
    GradeDevice 29 "grade-device" INITIAL;
    RecordStateHash 30 "record-state-hash" INITIAL;
    RaiseMachineLevel 31 "raise-machine-level" INITIAL;
    SetTime 32 "set-time" INITIAL;
    ReportClockSuspect 33 "report-clock-suspect" INITIAL;
    Annotate 34 "annotate" INITIAL;
    CreateLeaseWith 35 "create-lease-with" CONDITIONS;
    DrainNode 36 "drain-node" CONDITIONS;
    EvictLease 37 "evict-lease" CONDITIONS;
    FinishDrain 38 "finish-drain" CONDITIONS;
    SetLimits 39 "set-limits" CONDITIONS;
    PreemptLease 40 "preempt-lease" CONDITIONS;
    CreateSubscription 45 "create-subscription" SUBSCRIPTIONS;
    AcknowledgeEvents 46 "acknowledge-events" SUBSCRIPTIONS;
    RemoveSubscription 47 "remove-subscription" SUBSCRIPTIONS;
    CreateWebhook 48 "create-webhook" RESERVATIONS;
    ReportDelivery 49 "report-delivery" RESERVATIONS;
    TestWebhook 50 "test-webhook" RESERVATIONS;
    RetryDeliveries 51 "retry-deliveries" RESERVATIONS;
    PassOverCheckpoint 59 "pass-over-checkpoint" RESERVATIONS;
    RotateWebhook 52 "rotate-webhook" RESERVATIONS;
    ReserveDevices 60 "reserve-devices" RESERVATIONS;
    CancelReservation 61 "cancel-reservation" RESERVATIONS;
    MoveReservation 62 "move-reservation" RESERVATIONS;
    EndReservation 63 "end-reservation" RESERVATIONS;
    DisplaceLease 64 "displace-lease" RESERVATIONS;
    ResizeLease 65 "resize-lease" RESERVATIONS;
    SetPreemption 66 "set-preemption" LABELS;
    ReportLabels 67 "report-labels" LABELS;
    ReserveDevicesWith 68 "reserve-devices-with" RESERVATION_CONDITIONS;
    KeepTime 69 "keep-time" UNBILLED_OUTAGES;
    Extended 70 "extended" FIELDS;
    ChangeCheckpoints 71 "change-checkpoints" SHARDS;
    MigrateLease 72 "migrate-lease" SHARDS;
    Set 73 "set" JOBS;
    Billing 74 "billing" BILLING;
    Service 75 "service" SERVICES;
}

impl Command {
    /// Returns the cluster version required to propose this command: an older replica could not decode it.
    #[must_use]
    pub fn level(&self) -> u32 {
        let content_version = match self {
            Self::Extended(extended) => {
                let containers = extended.fields.host.iter().flat_map(|host| &host.containers);
                let volumes = containers.flat_map(|containers| &containers.volumes);
                let names = volumes.flat_map(|volume| &volume.tenants).filter_map(json_name_version);
                let gateway = extended
                    .fields
                    .host
                    .iter()
                    .flat_map(|host| &host.gateway)
                    .map(|_| SERVICES);
                names
                    .chain(gateway)
                    .chain([extended.fields.version(), extended.base.level()])
                    .max()
            }
            Self::Service { action, .. } => match &**action {
                ServiceAction::Create { template, .. }
                | ServiceAction::Update {
                    template: Some(template),
                    ..
                } => Some(template.fields.version()),
                ServiceAction::Rebalance(_)
                | ServiceAction::Report {
                    finding: Finding::Serving | Finding::Failing(..),
                    ..
                } => Some(crate::version::UNATTENDED),
                _ => None,
            },
            Self::Billing { action } => match &**action {
                crate::billing::Action::SetTariff(change) => Some(change.policy.version()),
                crate::billing::Action::Rewind { .. } => Some(crate::version::ACCOUNTING),
                crate::billing::Action::Assign { .. } | crate::billing::Action::Exchange { .. } => {
                    Some(crate::version::RELEASE_0_4)
                }
                _ => None,
            },
            Self::CreateLeaseWith(create) => create.conditions.iter().map(Condition::level).max(),
            Self::SetLimits { limits, .. } => limits.iter().map(Limit::level).max(),
            Self::DisplaceLease { cause, .. } => Some(cause.level()),
            Self::ChangeCheckpoints { change, .. } => match **change {
                CheckpointChange::Output { .. } => Some(JOBS),
                CheckpointChange::Commit { ref checkpoint, .. } if checkpoint.contents.is_some() => {
                    Some(crate::version::ACCOUNTING)
                }
                CheckpointChange::Evacuate { .. }
                | CheckpointChange::KeepOutput { .. }
                | CheckpointChange::FetchFailed { .. } => Some(crate::version::ACCOUNTING),
                CheckpointChange::Attach(_) => Some(crate::version::RELEASE_0_4),
                CheckpointChange::Purge => Some(TENANCY),
                CheckpointChange::Release { .. } | CheckpointChange::Evict { .. } => Some(crate::version::ACCOUNTING),
                _ => None,
            },
            Self::EndLease { reason, .. } => (*reason == EndReason::NotStarted).then_some(LABELS),
            Self::CreateAccessToken(token) if token.role == Role::Member => Some(SELF_SERVICE),
            Self::CreateAccessToken(token) => (token.role == Role::Metrics).then_some(FLEETS),
            Self::Set { setting } => setting_version(setting),
            _ => None,
        };
        self.introduced().max(content_version.unwrap_or(INITIAL))
    }
}

impl From<FleetAction> for Command {
    fn from(action: FleetAction) -> Self {
        let setting = Box::new(Setting::Fleet(action));
        Self::Set { setting }
    }
}

impl From<CustomerAction> for Command {
    fn from(action: CustomerAction) -> Self {
        let setting = Box::new(Setting::Customer(Box::new(action)));
        Self::Set { setting }
    }
}

impl From<GateAction> for Command {
    fn from(action: GateAction) -> Self {
        let setting = Box::new(Setting::Gate(action));
        Self::Set { setting }
    }
}

impl From<NodeLeaseAction> for Command {
    fn from(action: NodeLeaseAction) -> Self {
        let setting = Box::new(Setting::NodeLease(action));
        Self::Set { setting }
    }
}

impl VolumeAction {
    /// Returns the command that applies it to a volume.
    #[must_use]
    pub fn on(self, volume: VolumeName) -> Command {
        let setting = Box::new(Setting::Volume(volume, Box::new(self)));
        Command::Set { setting }
    }

    /// Has no wildcard, so that a new action must state its cluster version.
    fn version(&self) -> u32 {
        match self {
            Self::Create { .. }
            | Self::SetRequest(_)
            | Self::SetMirror(_)
            | Self::Delete
            | Self::DeleteSnapshots(_)
            | Self::Restore(_)
            | Self::RequestSnapshot
            | Self::Import(..)
            | Self::Report(..)
            | Self::ReportMirror(..)
            | Self::RestoreArchive(_) => crate::version::WORKSPACES,
            Self::Rename(_) | Self::SetImage { .. } | Self::CreateShared { .. } | Self::Measure(_) => {
                crate::version::RELEASE_0_4
            }
        }
    }
}

fn setting_version(setting: &Setting) -> Option<u32> {
    match setting {
        Setting::NodeLease(_) | Setting::Reports(..) | Setting::Demote { .. } | Setting::Standby(..) => {
            Some(crate::version::RESILIENCE)
        }
        Setting::Gate(_) => Some(crate::version::ARRAYS),
        Setting::Topology(_) | Setting::SharedRoot(..) | Setting::Partition(..) | Setting::ReleaseTasks(..) => {
            Some(crate::version::RELEASE_0_4)
        }
        Setting::Customer(action)
            if matches!(
                **action,
                CustomerAction::Transfer(..)
                    | CustomerAction::SetBranding(_)
                    | CustomerAction::SetBudget(..)
                    | CustomerAction::AutoTopUp(..)
            ) =>
        {
            Some(crate::version::RELEASE_0_4)
        }
        Setting::Customer(_) => Some(SELF_SERVICE),
        Setting::OwnToken(token) | Setting::SignIn { token, .. } if token.role == Role::Member => Some(SELF_SERVICE),
        Setting::Secret { tenant: name, .. } | Setting::Image { name, .. } => json_name_version(name),
        Setting::Progress { .. } => None,
        Setting::SshKey(..) | Setting::Template(..) => Some(crate::version::WORKSPACES),
        Setting::Volume(_, action) => Some(action.version()),
        Setting::Downloads(..) | Setting::Checks(..) => Some(crate::version::ACCOUNTING),
        Setting::Fleet(FleetAction::ReportQuiet(..)) => Some(crate::version::ACCOUNTING),
        Setting::Fleet(_) => Some(FLEET_HEALTH),
        Setting::Hold { .. } | Setting::RegistryReached(_) => Some(TENANCY),
        Setting::SignIn { .. } | Setting::OwnToken(_) | Setting::RevokeOwn(_) => Some(SIGN_IN),
    }
}

/// A name stored as JSON is validated while its command is decoded. Other names always decode, and the state machine
/// validates them.
fn json_name_version(name: &Name) -> Option<u32> {
    (!name.is_dns_label()).then_some(FLEETS)
}
