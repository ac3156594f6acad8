//! Handles ranks' reports that they are prepared, have started or have exited.
//!
//! A start is accepted in the same entry that makes it possible, which saves a Raft round trip. One rank's exit ends
//! the attempt for the whole gang, unless it is a job's successful exit: then the other ranks may still finish.

use holdfast_proto::billing::runtime::RunTime;
use holdfast_proto::command::Command;
use holdfast_proto::event::Event;
use holdfast_proto::fields::{Entity, Fields};
use holdfast_proto::gang_report::{GangAttempt, Report};
use holdfast_proto::id::{Attempt, Epoch, Incarnation, LeaseId, NodeId};
use holdfast_proto::lease::{EndReason, LeaseStatus};
use holdfast_proto::limits::{LEASE_DEVICES_MAX, NODE_LAUNCH_FAILURES_MAX, TEXT_BYTES_MAX};
use holdfast_proto::node::NodeStatus;
use holdfast_proto::placement::Exit;
use holdfast_proto::rejection::Rejection;
use holdfast_proto::restart::Restart;
use holdfast_proto::version::{ACCOUNTING, RELEASE_0_4, RESILIENCE};

use super::super::draft::Draft;
use super::super::state::{Lease, Placement, Run};
use super::fields::{self, take_retry};
use super::node::check_incarnation;
use super::runtime::Unsettled;
use super::settle::{end, end_attempt, leave_faulty_gpu, migrate, settle};
use super::validate;

pub(super) fn decide(draft: &mut Draft, command: &Command, time: Option<RunTime>) -> Result<(), Rejection> {
    match command {
        Command::ReportPrepared {
            lease,
            epoch,
            follows,
            node,
            incarnation,
        } => prepared(draft, *lease, *epoch, *follows, *node, *incarnation),
        Command::ReportStarted {
            lease,
            epoch,
            attempt,
            node,
        } => match time {
            None => started(draft, *lease, *epoch, *attempt, *node),
            Some(time) => running(draft, *lease, *epoch, *attempt, *node, time),
        },
        Command::ReportExited {
            lease,
            epoch,
            attempt,
            node,
            exit,
        } => exited(draft, *lease, *epoch, *attempt, *node, exit, time),
        _ => unreachable!("decide.rs routes rank reports only"),
    }
}

/// Handles reports batched by the leader, as if each were a separate entry.
pub(super) fn decide_batch(
    draft: &mut Draft,
    gang: GangAttempt,
    reports: &[(NodeId, Report)],
) -> Result<(), Rejection> {
    validate::cluster_version(draft.level(), RESILIENCE, "this setting")?;
    validate::within("number of reports", reports.len(), 1..=LEASE_DEVICES_MAX as usize)?;
    let GangAttempt { lease, epoch, attempt } = gang;
    for (node, report) in reports {
        let before = draft.cursor();
        let decided = draft.node(*node).map(drop).and_then(|()| match report {
            Report::Prepared(incarnation) => prepared(draft, lease, epoch, attempt, *node, *incarnation),
            Report::Started => started(draft, lease, epoch, attempt, *node),
            Report::Running(time) => running(draft, lease, epoch, attempt, *node, *time),
            Report::Exited(exit, time) => exited(draft, lease, epoch, attempt, *node, exit, *time),
        });
        assert!(
            decided.is_ok() || draft.cursor() == before,
            "a report is rejected before its first event"
        );
    }
    Ok(())
}

/// Handles a rank's report of its run time, for billing.
fn running(
    draft: &mut Draft,
    id: LeaseId,
    epoch: Epoch,
    attempt: Attempt,
    node: NodeId,
    time: RunTime,
) -> Result<(), Rejection> {
    if let Some(rank) = Unsettled::find(draft, id, epoch, node) {
        rank.runs(draft, attempt, time);
    }
    Ok(())
}

/// Builds the rejection for an operation that the lease's status does not allow.
pub(super) fn wrong_state(lease: &Lease, needed: &str) -> Rejection {
    Rejection::LeaseState {
        lease: lease.id(),
        status: lease.status,
        needed: needed.to_owned(),
    }
}

fn stale(lease: &Lease, given: Epoch) -> Rejection {
    Rejection::EpochStale {
        lease: lease.id(),
        given,
        present: lease.epoch,
    }
}

/// Rejects any epoch but the lease's current one.
pub(super) fn check_epoch(lease: &Lease, given: Epoch) -> Result<(), Rejection> {
    match lease.epoch == given {
        true => Ok(()),
        false => Err(stale(lease, given)),
    }
}

/// Returns the current placement if its epoch is `given`.
fn current_placement(lease: &Lease, given: Epoch) -> Result<&Placement, Rejection> {
    let placement = lease.placement.as_ref();
    placement
        .filter(|placement| placement.epoch == given)
        .ok_or_else(|| stale(lease, given))
}

fn check_attempt(lease: &Lease, placement: &Placement, given: Attempt) -> Result<(), Rejection> {
    match placement.attempt == given {
        true => Ok(()),
        false => Err(Rejection::AttemptStale {
            lease: lease.id(),
            given,
            present: placement.attempt,
        }),
    }
}

fn prepared(
    draft: &mut Draft,
    id: LeaseId,
    epoch: Epoch,
    previous_attempt: Attempt,
    node: NodeId,
    incarnation: Incarnation,
) -> Result<(), Rejection> {
    let lease = draft.lease(id)?;
    let placement = current_placement(&lease, epoch)?;
    let member = placement
        .member(node)
        .ok_or(Rejection::NotAMember { lease: id, node })?;
    check_incarnation(&*draft.node(node)?, incarnation)?;
    check_attempt(&lease, placement, previous_attempt)?;
    if lease.status != LeaseStatus::Placed || member.may_run() {
        return Err(wrong_state(
            &lease,
            "a member prepares while its lease is placed and nothing of it runs",
        ));
    }
    if member.prepared == Some(incarnation) {
        return Ok(());
    }
    // Drop the `Arc` first, or applying the event would clone the lease and all its ranks.
    drop(lease);
    draft.emit(Event::AllocationPrepared {
        lease: id,
        epoch,
        follows: previous_attempt,
        node,
        incarnation,
    });
    settle(draft, id);
    Ok(())
}

fn started(draft: &mut Draft, id: LeaseId, epoch: Epoch, attempt: Attempt, node: NodeId) -> Result<(), Rejection> {
    let lease = draft.lease(id)?;
    let placement = current_placement(&lease, epoch)?;
    let member = placement
        .member(node)
        .ok_or(Rejection::NotAMember { lease: id, node })?;
    check_attempt(&lease, placement, attempt)?;
    match member.run {
        Run::Accepted(_) => {}
        Run::Started(_) => return Ok(()),
        Run::Idle | Run::Exited(_) => return Err(wrong_state(&lease, "only an accepted member can start")),
    }
    drop(lease);
    draft.emit(Event::AllocationStarted {
        lease: id,
        epoch,
        attempt,
        node,
    });
    activate(draft, id);
    Ok(())
}

/// Activates a thawed lease whose last start report arrived while it was waiting for failover.
pub(super) fn activate_thawed(draft: &mut Draft, id: LeaseId) {
    let placement = draft.state().leases.get(&id).and_then(|lease| lease.placement.as_ref());
    let is_due = placement.is_some_and(|placement| placement.attempt_runs() && !placement.activated);
    if is_due && draft.level() >= holdfast_proto::version::RESILIENCE {
        activate(draft, id);
    }
}

/// Activates a lease once all its ranks have started. Freezes it immediately if one of their nodes has become
/// unreachable.
fn activate(draft: &mut Draft, id: LeaseId) {
    let Some(lease) = draft.state().leases.get(&id).cloned() else {
        return;
    };
    let Some(placement) = lease
        .placement
        .as_ref()
        .filter(|_| lease.status == LeaseStatus::Starting)
    else {
        return;
    };
    let ran = |run: &Run| matches!(run, Run::Started(_) | Run::Exited(Exit::Code(0)));
    if !placement.members.iter().all(|member| ran(&member.run)) {
        return;
    }
    let first = || draft.state().first_expiry(&lease, draft.at());
    let Fields { restart, starts, .. } = *draft.state().lease_fields(id);
    let expires = lease
        .expires
        .filter(|_| restart != Some(Restart::Requeue))
        .unwrap_or_else(first);
    draft.emit(Event::LeaseActivated {
        lease: id,
        epoch: placement.epoch,
        attempt: placement.attempt,
        expires,
    });
    if restart == Some(Restart::Requeue) && lease.expires.is_some() {
        super::reprice::restart(draft, &lease);
    }
    if restart.is_some() {
        let starts = starts.unwrap_or(0).saturating_add(1);
        fields::change(draft, Entity::Lease(id), |fields| fields.starts = Some(starts));
    }
    let unreachable_rank = placement
        .members
        .iter()
        .find(|member| member.may_run() && !is_reachable(draft, member.allocation.node));
    if let Some(member) = unreachable_rank {
        let node = member.allocation.node;
        draft.emit(Event::LeaseFrozen { lease: id, node });
    }
}

fn is_reachable(draft: &Draft, node: NodeId) -> bool {
    draft
        .state()
        .nodes
        .get(&node)
        .is_some_and(|node| node.status == NodeStatus::Ready)
}

fn exited(
    draft: &mut Draft,
    id: LeaseId,
    epoch: Epoch,
    attempt: Attempt,
    node: NodeId,
    exit: &Exit,
    time: Option<RunTime>,
) -> Result<(), Rejection> {
    let lease = draft.lease(id)?;
    if epoch > lease.epoch {
        return Err(stale(&lease, epoch));
    }
    // An unsettled rank is one whose exit is not reported yet, so its billing is still open.
    let mut unsettled = Unsettled::find(draft, id, epoch, node);
    if let Some(late) = unsettled.take_if(|_| !lease.holds_gpus_on(epoch, node)) {
        late.exits(draft, attempt, exit, time);
        return Ok(());
    }
    let Some(placement) = lease.placements().find(|placement| placement.epoch == epoch) else {
        return Ok(()); // All exits of that epoch are already recorded.
    };
    let member = placement
        .member(node)
        .ok_or(Rejection::NotAMember { lease: id, node })?;
    // A rank can fail while preparing the next attempt, before that attempt is accepted.
    let unaccepted = attempt == placement.attempt.next();
    match &member.run {
        _ if member.released => return Ok(()),
        Run::Exited(_) if attempt <= placement.attempt => return Ok(()),
        Run::Accepted(_) | Run::Started(_) if attempt == placement.attempt => {}
        Run::Idle | Run::Exited(_) if unaccepted && !exit.implies_started() => {}
        _ => {
            let present = placement.attempt;
            return Err(Rejection::AttemptStale {
                lease: id,
                given: attempt,
                present,
            });
        }
    }
    let was_over = placement.over && !unaccepted;
    let interrupted = draft.state().blames_interruption((id, epoch), exit, draft.at());
    let faulted = draft.state().interruption_is_free((id, epoch), exit, draft.at());
    drop(lease);
    draft.emit(Event::AllocationExited {
        lease: id,
        epoch,
        attempt,
        node,
        exit: printable(exit),
    });
    record_peak_memory(draft, id, time);
    match unsettled {
        Some(rank) => rank.faulted_if(faulted).exits(draft, attempt, exit, time),
        None => super::fees::grace(draft, id, epoch),
    }
    if draft.level() < ACCOUNTING {
        quarantine(draft, node, exit);
    }
    handle_rank_exit(draft, id, epoch, node, exit, was_over, interrupted);
    Ok(())
}

fn record_peak_memory(draft: &mut Draft, id: LeaseId, time: Option<RunTime>) {
    let peak = time.and_then(|time| time.peak_memory_mib);
    if peak > draft.state().lease_fields(id).peak_memory_mib && draft.level() >= RELEASE_0_4 {
        fields::change(draft, Entity::Lease(id), |fields| fields.peak_memory_mib = peak);
    }
}

/// Strips control characters from a launch error and truncates it. Rejecting the report instead would lose the exit.
fn printable(exit: &Exit) -> Exit {
    let Exit::LaunchFailed(reason) = exit else {
        return exit.clone();
    };
    let replace_control = |c: char| if c.is_control() { ' ' } else { c };
    let mut text: String = reason.chars().map(replace_control).take(TEXT_BYTES_MAX).collect();
    while text.len() > TEXT_BYTES_MAX {
        text.pop();
    }
    Exit::LaunchFailed(text)
}

/// Cordons a node after repeated launch failures, before it exhausts every lease's attempts.
fn quarantine(draft: &mut Draft, node: NodeId, exit: &Exit) {
    let Exit::LaunchFailed(reason) = printable(exit) else {
        return;
    };
    let Some(node_state) = draft.state().nodes.get(&node) else {
        return;
    };
    if node_state.launch_failures >= NODE_LAUNCH_FAILURES_MAX && node_state.cordoned.is_none() {
        let mut reason = format!(
            "{} launches failed in a row; the last: {reason}",
            node_state.launch_failures
        );
        while reason.len() > TEXT_BYTES_MAX {
            reason.pop();
        }
        draft.emit(Event::NodeCordoned {
            node,
            cordoned: true,
            reason,
        });
    }
}

/// Completes, fails, retries or migrates a lease after one of its ranks exits.
fn handle_rank_exit(
    draft: &mut Draft,
    id: LeaseId,
    epoch: Epoch,
    node: NodeId,
    exit: &Exit,
    was_over: bool,
    interrupted: bool,
) {
    let Some(lease) = draft.state().leases.get(&id).cloned() else {
        return;
    };
    let Some(placement) = lease.placement.as_ref().filter(|placement| placement.epoch == epoch) else {
        return settle(draft, id);
    };
    if matches!(lease.status, LeaseStatus::Ending(_) | LeaseStatus::Ended(_)) || was_over {
        return settle(draft, id);
    }
    if exit.is_success() {
        let succeeded = |run: &Run| matches!(run, Run::Exited(exit) if exit.is_success());
        if placement.members.iter().all(|member| succeeded(&member.run)) {
            end(draft, id, EndReason::Completed);
        } else {
            activate(draft, id);
        }
        return;
    }
    if leave_faulty_gpu(draft, &lease) {
        return;
    }
    // Ranks often fail because a peer is unreachable. That does not count as a workload failure.
    let peers_reachable = placement
        .members
        .iter()
        .filter(|peer| peer.allocation.node != node)
        .all(|peer| peer.lost.is_none() && is_reachable(draft, peer.allocation.node));
    if exit.implies_started() && peers_reachable && !interrupted && !take_retry(draft, id) {
        return end(draft, id, EndReason::Failed);
    }
    if !end_attempt(draft, id) {
        return;
    }
    match printable(exit) {
        Exit::LaunchFailed(reason) => migrate(draft, id, &format!("the launch failed: {reason}")),
        _ => settle(draft, id),
    }
}
