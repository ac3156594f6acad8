//! What follows from a change of a lease's members: devices come free, the next attempt starts, the lease moves or ends.
//!
//! Other rules call this after they have emitted what happened. It looks at the state as it is then, so it does not
//! matter which of several changes came last.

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

/// Lets everything follow that the members' states allow now.
pub(super) fn settle(draft: &mut Draft, id: LeaseId) {
    let Some(lease) = draft.state().leases.get(&id).cloned() else {
        return;
    };
    let ending = matches!(lease.status, LeaseStatus::Ending(_));
    if lease.status.is_ended() {
        return;
    }
    for placement in lease.placements() {
        // A placement in force keeps its devices between attempts and while its lost node may come back.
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

/// Frees the devices of every member whose end is proven.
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

/// Ends a lease that owes no more proof.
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

/// Accepts the next attempt when it may start: every member is prepared by its node's present daemon, every node is
/// heard, and every earlier attempt, of all epochs, is proven to be over.
fn accept(draft: &mut Draft, id: LeaseId) {
    let Some(lease) = draft.state().leases.get(&id).cloned() else {
        return;
    };
    let Some(placement) = lease.placement.as_ref().filter(|placement| !placement.given_up) else {
        return;
    };
    let ready = |member: &Member| {
        let node = draft.state().nodes.get(&member.allocation.node);
        let prepared = |incarnation| member.prepared == Some(incarnation);
        let heard = node.is_some_and(|node| node.status == NodeStatus::Ready && node.incarnation.is_some_and(prepared));
        heard && !member.may_run() && member.lost.is_none()
    };
    // First the test without look-ups, because this runs for every rank of a gang.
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

/// Closes the stretch that is being metered, with its line.
pub(super) fn charge(draft: &mut Draft, lease: &Lease) {
    let line = meter::line(lease, draft.at());
    if let Some(line) = line.and_then(|line| draft.state().within_funds(lease, line, draft.at())) {
        draft.emit(Event::LeaseCharged(line));
    }
}

/// Ends a lease: its members must stop, and it is over once they have proven it.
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

/// Ends the present attempt for all members. Returns false when the lease has no attempts left and ends with it.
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
    let moves = placement.given_up || placement.attempt.0 < LEASE_ATTEMPTS_MAX;
    if failed < LEASE_ATTEMPTS_MAX || (moves && draft.level() >= ACCOUNTING) {
        return true;
    }
    end(draft, id, EndReason::Failed);
    false
}

/// Sends a lease to its next placement. A placement that is given up stops first; one that has only lost a node stays
/// as it is, because the node may return before another place is found.
pub(super) fn migrate(draft: &mut Draft, id: LeaseId, reason: &str) {
    let Some(lease) = draft.state().leases.get(&id).cloned() else {
        return;
    };
    let Some(placement) = &lease.placement else { return };
    if matches!(lease.status, LeaseStatus::Ending(_) | LeaseStatus::Ended(_)) {
        return settle(draft, id);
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

/// Requeues a lease that has lost its right to its GPUs. A workspace stops instead: it would be billed again while nobody uses it.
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

/// Stops a running attempt and places its lease again. Unlike a restart in place, this keeps what the ranks save on SIGTERM.
pub(super) fn abandon(draft: &mut Draft, lease: &Lease, reason: &str) {
    draft.emit(Event::PlacementAbandoned {
        lease: lease.id(),
        epoch: lease.epoch,
        avoid: Vec::new(),
    });
    migrate(draft, lease.id(), reason);
}
