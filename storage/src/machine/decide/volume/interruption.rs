//! Records that a workspace has lost its processes, stops it if its owner chose that, and notifies the owner.
//!
//! A restart is reported when its attempt is accepted: only then is it known which files it gets.

use holdfast_proto::command::Command;
use holdfast_proto::customer::mail::MailTopic;
use holdfast_proto::event::Event;
use holdfast_proto::failover::{Interruption, InterruptionCause, OnNodeLoss};
use holdfast_proto::id::{LeaseId, NodeId};
use holdfast_proto::lease::EndReason;
use holdfast_proto::placement::Exit;
use holdfast_proto::rejection::Rejection;
use holdfast_proto::time::Timestamp;
use holdfast_proto::version::RELEASE_0_4;

use super::Change;
use crate::machine::decide::{mail, settle};
use crate::machine::draft::Draft;
use crate::machine::state::{Lease, Run};

/// Handles the running workspaces whose attempts this log entry has ended.
pub(in crate::machine::decide) fn follow(draft: &mut Draft, command: &Command) {
    let ended = draft.events().filter_map(|event| match event {
        Event::AttemptEnded { lease, .. } if draft.level() >= RELEASE_0_4 => {
            draft.state().workspace_of(*lease)?;
            Some((*lease, interruption_of(draft, *lease, command)?))
        }
        _ => None,
    });
    for (id, interruption) in Vec::from_iter(ended) {
        let is_owners = matches!(
            interruption.cause,
            InterruptionCause::Requested | InterruptionCause::Failed
        );
        match !is_owners && draft.state().lease_fields(id).on_node_loss == Some(OnNodeLoss::Stop) {
            true => stop(draft, id, interruption),
            false => record(draft, id, interruption),
        }
    }
}

fn interruption_of(draft: &Draft, id: LeaseId, command: &Command) -> Option<Interruption> {
    let state = draft.state();
    let lease = state.leases.get(&id).filter(|lease| lease.end_reason().is_none())?;
    // A node stops a lease that has run out of time or money before the log ends it.
    let is_due = state.lease_due(lease).is_some_and(|(due, _)| due <= draft.at());
    let placement = lease
        .placement
        .as_ref()
        .filter(|placement| placement.activated && !is_due)?;
    let member = placement.members.first()?;
    let reason = draft.events().find_map(|event| match event {
        Event::LeaseMigrating { lease, reason, .. } if *lease == id => Some(reason.clone()),
        _ => None,
    });
    let cause = match (&member.run, reason) {
        _ if matches!(command, Command::MigrateLease { .. }) => InterruptionCause::Requested,
        (_, Some(reason)) => InterruptionCause::Evicted(reason),
        (Run::Exited(Exit::Vanished | Exit::Stopped), _) => InterruptionCause::Reboot,
        _ if member.lost.is_some() => InterruptionCause::NodeLost,
        _ => InterruptionCause::Failed,
    };
    Some(Interruption::new(draft.at(), member.allocation.node, cause))
}

fn node_lost(draft: &Draft, node: NodeId) -> Interruption {
    let since = draft.state().nodes.get(&node).map_or(draft.at(), |node| node.since);
    Interruption::new(since, node, InterruptionCause::NodeLost)
}

/// Handles a new placement. `before` is the lease as it was; if its attempt still ran, its node is lost.
pub(in crate::machine::decide) fn failed_over(draft: &mut Draft, before: &Lease) {
    let ran = before
        .placement
        .as_ref()
        .is_some_and(|last| last.activated && last.attempt_runs());
    if let Some(node) = before.nodes().next().filter(|_| ran && draft.level() >= RELEASE_0_4) {
        record(draft, before.id(), node_lost(draft, node));
    }
}

/// Stops a workspace whose node has not returned in time.
pub(in crate::machine::decide) fn stop_after_wait(
    draft: &mut Draft,
    lease: &Lease,
    node: NodeId,
) -> Result<(), Rejection> {
    let id = lease.id();
    if let Some((due, _)) = draft.state().failover_wait(lease, draft.at()) {
        return Err(Rejection::NotDue { lease: id, due });
    }
    stop(draft, id, node_lost(draft, node));
    Ok(())
}

fn stop(draft: &mut Draft, id: LeaseId, mut interruption: Interruption) {
    let state = draft.state();
    let is_cut_off = |node| !state.can_copy(node);
    let unsaved = state
        .workspace_of(id)
        .filter(|volume| volume.status.dirty.is_some_and(|copy| is_cut_off(copy.node)));
    (interruption.files_from, interruption.stopped) = (unsaved.map(|volume| volume.status.saved), true);
    record(draft, id, interruption);
    settle::end(draft, id, EndReason::Released);
}

/// Completes the record of an interruption, if the accepted attempt is the first after it.
pub(super) fn restarted(draft: &mut Draft, id: LeaseId, files_from: Option<Timestamp>) {
    let Some(status) = draft.state().workspace_of(id).map(|volume| volume.status) else {
        return;
    };
    if let Some(mut interruption) = status.interruption.clone().filter(|last| last.restarted.is_none()) {
        (interruption.files_from, interruption.restarted) = (files_from, Some(draft.at()));
        record(draft, id, interruption);
    }
}

fn record(draft: &mut Draft, id: LeaseId, interruption: Interruption) {
    let Some(mut change) = draft.state().workspace_of(id).map(Change::of) else {
        return;
    };
    let (name, index) = (change.name.clone(), change.record.index);
    change.status.interruption = Some(interruption.clone());
    change.emit(draft);
    if interruption.stopped || interruption.restarted.is_some() {
        let workspace = name.name;
        mail::to_owner(
            draft,
            &name.tenant,
            index,
            &MailTopic::Interrupted {
                workspace,
                interruption,
            },
        );
    }
}
