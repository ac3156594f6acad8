//! Authorizes commands and routes them to their handlers, with one submodule per resource.
//!
//! A handler either emits events or rejects the command. Success without events means that the command was a no-op.
//! Handlers read only the state, never a clock or a random source, so all replicas decide identically.
//!
//! `QuietNode` announces a node's planned downtime, and `PassOverCheckpoint` reports a skipped, invalid checkpoint.

mod access;
mod account;
mod admission;
mod array;
mod attempt;
mod auto_top_up;
mod billing;
mod check;
mod checkpoint;
mod clock;
mod cluster;
mod commitment;
mod customer;
mod device;
mod displace;
mod drain;
mod failover;
mod fees;
mod fields;
mod fleet;
mod gang;
mod gate;
mod guarantee;
mod imex;
mod job;
mod lease;
mod lease_token;
mod link;
mod mail;
mod maintenance;
mod member;
mod node;
mod node_lease;
mod owner;
mod payment;
mod placement;
mod preempt;
mod refund;
mod removal;
mod reprice;
mod reservation;
mod rewind;
mod runtime;
mod service;
mod settle;
mod sign_up;
mod slurm;
mod ssh;
mod stall;
mod subscription;
mod suspension;
mod tariff;
mod tenant;
mod token;
mod topology;
mod transfer;
mod validate;
mod volume;
mod webhook;

use holdfast_proto::command::{Command, Envelope};
use holdfast_proto::fields::Fields;
use holdfast_proto::rejection::Rejection;
use holdfast_proto::setting::Setting;

pub use self::fields::LEASE_FIELDS;
use super::draft::Draft;

/// Decides one command.
pub(super) fn decide(draft: &mut Draft, envelope: &Envelope) -> Result<(), Rejection> {
    access::check(draft, envelope)?;
    owner::authorize(draft, envelope)?;
    fields::check(draft, &envelope.command)?;
    let (command, fields) = envelope.command.split();
    route(draft, envelope, command, fields)?;
    fields::store(draft, command, fields);
    owner::store(draft, &envelope.principal, command);
    volume::interruption::follow(draft, command);
    lease_token::follow(draft, command);
    guarantee::follow(draft);
    billing::write_off_rounding(draft);
    auto_top_up::stop_after_payouts(draft);
    mail::queue(draft);
    Ok(())
}

fn route(draft: &mut Draft, envelope: &Envelope, command: &Command, fields: &Fields) -> Result<(), Rejection> {
    let (principal, project) = (&envelope.principal, envelope.project.as_ref());
    match command {
        Command::Extended(_) => unreachable!("nested extended commands do not decode"),
        Command::InitCluster(_)
        | Command::RecordVoters { .. }
        | Command::RecordStateHash { .. }
        | Command::RaiseMachineLevel { .. }
        | Command::KeepTime
        | Command::SetTime { .. }
        | Command::Annotate { .. } => cluster::decide(draft, command),
        Command::AdmitNode { .. }
        | Command::RegisterNode { .. }
        | Command::MarkNodeUnreachable { .. }
        | Command::MarkNodeLost { .. }
        | Command::ReturnNode { .. }
        | Command::CordonNode { .. }
        | Command::RemoveNode { .. }
        | Command::QuietNode { .. }
        | Command::ReportClockSuspect { .. } => node::decide(draft, command, fields),
        Command::DrainNode { .. } | Command::EvictLease { .. } | Command::FinishDrain { .. } => {
            drain::decide(draft, command)
        }
        Command::PreemptLease { lease, epoch, by } => preempt::preempt(draft, *lease, *epoch, *by),
        Command::SetPreemption { preemption } => preempt::set(draft, *preemption),
        Command::ReportInventory { .. }
        | Command::ReportHealth { .. }
        | Command::ReportRollup { .. }
        | Command::ReportLabels { .. }
        | Command::GradeDevice { .. } => device::decide(draft, command),
        Command::CreateJoinToken { .. }
        | Command::CreateAccessToken(_)
        | Command::RevokeToken { .. }
        | Command::SetTenant { .. }
        | Command::SetLimits { .. }
        | Command::SetTariff(_) => tenant::decide(draft, command, fields),
        Command::CreateLease(create) => lease::create(draft, project, create, fields),
        Command::CreateLeaseWith(create) => lease::create_with(draft, project, create, fields),
        Command::ReserveDevices(_)
        | Command::ReserveDevicesWith(_)
        | Command::CancelReservation { .. }
        | Command::MoveReservation(_)
        | Command::EndReservation { .. } => reservation::decide(draft, principal, project, command, fields),
        Command::Service { service, action } => service::decide(draft, project, service, action, fields),
        Command::Billing { action } => billing::decide(draft, action, fields.tax_ppm),
        Command::DisplaceLease { lease, epoch, cause } => displace::displace(draft, *lease, *epoch, cause),
        Command::MigrateLease { lease, from } => displace::on_request(draft, principal, *lease, *from),
        Command::ChangeCheckpoints { lease, change } => checkpoint::decide(draft, principal, *lease, change),
        Command::Set { setting } => route_setting(draft, envelope, setting),
        Command::ResizeLease { lease, devices } => displace::resize(draft, principal, *lease, *devices),
        Command::CreateSubscription(_) | Command::AcknowledgeEvents { .. } | Command::RemoveSubscription { .. } => {
            subscription::decide(draft, command)
        }
        Command::CreateWebhook(_)
        | Command::RotateWebhook(_)
        | Command::ReportDelivery { .. }
        | Command::TestWebhook { .. }
        | Command::RetryDeliveries { .. } => webhook::decide(draft, principal, command, fields),
        Command::ReleaseLease { .. }
        | Command::RenewLease { .. }
        | Command::EndLease { .. }
        | Command::CommitCheckpoint { .. }
        | Command::PassOverCheckpoint { .. } => lease::decide(draft, principal, command),
        Command::CommitPlacement { .. } | Command::DeferPlacement { .. } => placement::decide(draft, command),
        Command::ReportPrepared { .. } | Command::ReportStarted { .. } | Command::ReportExited { .. } => {
            attempt::decide(draft, command, fields.run_time)
        }
    }
}

fn route_setting(draft: &mut Draft, envelope: &Envelope, setting: &Setting) -> Result<(), Rejection> {
    let (principal, project) = (&envelope.principal, envelope.project.as_ref());
    match setting {
        Setting::Customer(action) => customer::decide(draft, principal, action),
        Setting::Gate(action) => gate::decide(draft, principal, *action),
        Setting::ReleaseTasks(array, indexes) => array::release_tasks(draft, principal, *array, indexes),
        Setting::Reports(gang, reports) => attempt::decide_batch(draft, *gang, reports),
        Setting::NodeLease(action) => node_lease::decide(draft, *action),
        Setting::Demote { node, accept_data_loss } => removal::demote(draft, *node, *accept_data_loss),
        Setting::Partition(name, models) => slurm::set_partition(draft, name, models.as_deref()),
        Setting::Fleet(action) => fleet::decide(draft, action),
        Setting::Volume(name, action) => volume::decide(draft, project, name, action),
        _ => job::set(draft, principal, setting),
    }
}
