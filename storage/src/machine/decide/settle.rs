//! Advances a lease after its ranks change state: frees devices, starts the next attempt, migrates or ends it.
//!
//! This is level-triggered. It runs after the caller has emitted its events and reads only the resulting state, so the
//! order of the changes does not matter.

use holdfast_proto::billing::account::Cause;
use holdfast_proto::event::Event;
use holdfast_proto::fields::{Entity, Fields};
use holdfast_proto::id::{Fence, LeaseId};
use holdfast_proto::lease::{EndReason, LeaseStatus};
use holdfast_proto::limits::LEASE_ATTEMPTS_MAX;
use holdfast_proto::node::NodeStatus;
use holdfast_proto::version::ACCOUNTING;

use super::super::draft::Draft;
use super::super::meter;
use super::super::state::{Lease, Member, Placement};
use super::runtime::Unsettled;
use super::{fees, fields};

/// Makes every transition that the ranks' current states allow.
pub(super) fn settle(draft: &mut Draft, id: LeaseId) {
    let Some(lease) = draft.state().leases.get(&id).cloned() else {
        return;
    };
    let ending = matches!(lease.status, LeaseStatus::Ending(_));
    if lease.status.is_ended() {
        return;
    }
    for placement in lease.placements() {
        // The current placement keeps its devices between attempts, and while a lost node may still return.
        // `given_up` means that the placement was abandoned.
        if ending || placement.given_up || placement.epoch < lease.epoch {
            release(draft, id, placement);
        }
    }
    match lease.status {
        LeaseStatus::Ending(reason) => finish(draft, id, reason),
        LeaseStatus::Placed => accept(draft, id),
        _ => {}
    }
}

/// Frees the devices of every rank that is confirmed stopped.
pub(super) fn release(draft: &mut Draft, lease: LeaseId, placement: &Placement) {
    for member in placement
        .members
        .iter()
        .filter(|member| !member.released && !member.may_run())
    {
        if let Some(lost) = Unsettled::find(draft, lease, placement.epoch, member.allocation.node) {
            lost.credit_lost_work(draft);
        }
        draft.emit(Event::AllocationEnded {
            lease,
            epoch: placement.epoch,
            node: member.allocation.node,
        });
    }
}

/// Marks an ending lease as ended once it holds no GPUs and has no live tasks.
fn finish(draft: &mut Draft, id: LeaseId, reason: EndReason) {
    let Some(lease) = draft.state().leases.get(&id).cloned() else {
        return;
    };
    let array = draft.state().array(id);
    if !lease.holds_gpus() && array.is_none_or(|array| array.live.is_empty()) {
        if let Some(result) = array.map(|array| draft.state().array_progress(array, draft.at())) {
            fields::change(draft, Entity::Lease(id), |fields| {
                fields.array_result = Some(Box::new(result))
            });
        }
        fees::finish(draft, &lease);
        if let Some(retention) = draft.state().retention(id, draft.at()) {
            draft.emit(Event::FieldsSet(Box::new(retention)));
        }
        super::lease_token::revoke(draft, id);
        draft.emit(Event::LeaseEnded {
            lease: id,
            reason,
            exit_code: lease.exit_code,
        });
        if let Some(array) = draft.state().enclosing_array(id) {
            settle(draft, array.run());
        }
    }
}

/// Accepts the next attempt once every node is ready, every rank was prepared by its node's current incarnation, and
/// all earlier attempts of all epochs are confirmed stopped.
fn accept(draft: &mut Draft, id: LeaseId) {
    let Some(lease) = draft.state().leases.get(&id).cloned() else {
        return;
    };
    let Some(placement) = lease.placement.as_ref().filter(|placement| !placement.given_up) else {
        return;
    };
    if draft.state().has_had_only_start(&lease) {
        return end(draft, id, EndReason::Failed);
    }
    let ready = |member: &Member| {
        let node = draft.state().nodes.get(&member.allocation.node);
        let prepared = |incarnation| member.prepared == Some(incarnation);
        let node_ready =
            node.is_some_and(|node| node.status == NodeStatus::Ready && node.incarnation.is_some_and(prepared));
        node_ready && !member.may_run() && member.lost.is_none()
    };
    // Do the check that needs no lookups first, because this runs once per rank.
    let reported = placement.members.iter().all(|member| member.prepared.is_some());
    if reported && lease.earlier.is_empty() && placement.members.iter().all(ready) {
        let (token, epoch, attempt) = (placement.token, placement.epoch, placement.attempt.next());
        draft.emit(Event::StartAccepted {
            lease: id,
            epoch,
            attempt,
        });
        if let Some(node) = lease.nodes().next() {
            super::volume::mount::accepted(draft, id, node, Fence { token, epoch, attempt });
        }
    }
}

/// Closes the open billing interval with a charge line.
pub(super) fn charge(draft: &mut Draft, lease: &Lease) {
    let line = meter::line(lease, draft.at());
    if let Some(line) = line.and_then(|line| draft.state().within_funds(lease, line, draft.at())) {
        draft.emit(Event::LeaseCharged(line));
    }
}

/// Starts to end a lease. It stays `Ending` until all ranks are confirmed stopped.
pub(super) fn end(draft: &mut Draft, id: LeaseId, reason: EndReason) {
    let Some(lease) = draft.state().leases.get(&id).cloned() else {
        return;
    };
    // The same decision may have ended a task through its array.
    if lease.end_reason().is_some() && draft.state().task_id(id).is_some() {
        return;
    }
    charge(draft, &lease);
    draft.emit(Event::LeaseEnding { lease: id, reason });
    for task in draft
        .state()
        .array(id)
        .map(|array| array.live.clone())
        .unwrap_or_default()
    {
        end(draft, task, EndReason::Released);
    }
    settle(draft, id);
}

/// Ends a lease that its tenant cannot pay for, unless it is ending already.
pub(super) fn end_unpaid(draft: &mut Draft, id: LeaseId, cause: Cause) {
    if let Some(lease) = draft.lease(id).ok().filter(|lease| lease.end_reason().is_none()) {
        fees::warn(draft, &lease, cause, draft.at());
        end(draft, id, EndReason::Capped);
    }
}

/// Ends the current attempt on all ranks. Returns false if no attempts are left, which fails the lease.
pub(super) fn end_attempt(draft: &mut Draft, id: LeaseId) -> bool {
    let Some(lease) = draft.state().leases.get(&id).cloned() else {
        return false;
    };
    let Some(placement) = &lease.placement else {
        return false;
    };
    charge(draft, &lease);
    draft.emit(Event::AttemptEnded {
        lease: id,
        epoch: placement.epoch,
        attempt: placement.attempt,
    });
    let failed = draft.state().leases.get(&id).map_or(0, |lease| lease.failed_attempts);
    // Only restarts in place are bounded: a lease that moves backs off instead.
    // A `given_up` placement is abandoned, and `draft.level()` is the cluster version.
    let moves = placement.given_up || placement.attempt.0 < LEASE_ATTEMPTS_MAX;
    if failed < LEASE_ATTEMPTS_MAX || (moves && draft.level() >= ACCOUNTING) {
        return true;
    }
    end(draft, id, EndReason::Failed);
    false
}

/// Requeues a lease for a new placement. An abandoned placement is stopped first. One that has only lost a node is left
/// as it is, because the node may return before the lease is placed again.
pub(super) fn migrate(draft: &mut Draft, id: LeaseId, reason: &str) {
    let Some(lease) = draft.state().leases.get(&id).cloned() else {
        return;
    };
    let Some(placement) = &lease.placement else { return };
    if matches!(lease.status, LeaseStatus::Ending(_) | LeaseStatus::Ended(_)) {
        return settle(draft, id);
    }
    if draft.state().has_had_only_start(&lease) {
        let is_lost = placement.members.iter().any(|member| member.lost.is_some());
        return end(
            draft,
            id,
            if is_lost {
                EndReason::Failed
            } else {
                EndReason::Preempted
            },
        );
    }
    if placement.given_up && placement.attempt_runs() {
        if !end_attempt(draft, id) {
            return;
        }
    } else {
        charge(draft, &lease);
    }
    if lease.status != LeaseStatus::Migrating {
        draft.emit(Event::LeaseMigrating {
            lease: id,
            epoch: placement.epoch,
            reason: reason.to_owned(),
        });
    }
    settle(draft, id);
}

/// Requeues a preempted lease. A workspace stops instead, or it would be billed again while nobody uses it.
pub(super) fn preempt(draft: &mut Draft, id: LeaseId, reason: &str) {
    if draft.state().workspace_of(id).is_none() {
        return migrate(draft, id, reason);
    }
    super::volume::mount::preempted(draft, id, reason);
    end(draft, id, EndReason::Released);
}

/// Moves a lease whose attempt has failed because of a GPU, without using a retry. Returns whether that was the cause.
pub(super) fn leave_faulty_gpu(draft: &mut Draft, lease: &Lease) -> bool {
    let Some(slot) = draft.state().gpu_to_blame(lease, draft.at()) else {
        return false;
    };
    let reason = format!("{} is suspect: {}", slot.device.id, slot.reason);
    abandon(draft, lease, &reason);
    let mut changed = Fields::default();
    changed.gpu_moves = Some(draft.state().lease_fields(lease.id()).gpu_moves.unwrap_or(0) + 1);
    fields::set(draft, Entity::Lease(lease.id()), changed);
    true
}

/// Stops a running attempt and requeues its lease. Unlike a restart in place, this keeps checkpoints saved on SIGTERM.
pub(super) fn abandon(draft: &mut Draft, lease: &Lease, reason: &str) {
    draft.emit(Event::PlacementAbandoned {
        lease: lease.id(),
        epoch: lease.epoch,
        avoid: Vec::new(),
    });
    migrate(draft, lease.id(), reason);
}
