//! Moves healthy leases off their GPUs: for a reservation, defragmentation, priority preemption, a guarantee, a
//! resize or a requested migration.
//!
//! The scheduler chooses the lease and the time. To prevent thrashing, it may defragment or grow a lease only if that
//! lease has a checkpoint and has run for a minimum time.

use holdfast_proto::billing::account;
use holdfast_proto::displacement::Cause;
use holdfast_proto::event::Event;
use holdfast_proto::id::{Epoch, LeaseId, NodeId};
use holdfast_proto::lease::Plan;
use holdfast_proto::limits::DISPLACED_RUN_MS_MIN;
use holdfast_proto::placement::Allocation;
use holdfast_proto::rejection::Rejection;
use holdfast_proto::reservation::LEVEL;
use holdfast_proto::service::Eviction;
use holdfast_proto::tenant::Principal;
use holdfast_proto::time::Span;
use holdfast_proto::version;

use super::super::draft::Draft;
use super::super::state::Lease;
use super::attempt::{check_epoch, wrong_state};
use super::preempt::{check_min_run, check_preemptible};
use super::service::evict::drain_first;
use super::settle::{migrate, preempt};
use super::{fees, lease, validate};

/// Validates the scheduler's request to move a lease off its GPUs, and records the resulting events in `draft`.
pub(super) fn displace(draft: &mut Draft, id: LeaseId, epoch: Epoch, cause: &Cause) -> Result<(), Rejection> {
    validate::cluster_version(draft.state().cluster.level, cause.level(), "displacement")?;
    let lease = draft.lease(id)?;
    check_epoch(&lease, epoch)?;
    // A borrower that waits for a lost node still holds its other GPUs.
    if !lease.keeps_placement() && !matches!(cause, Cause::Reclaimed(_)) {
        return Err(wrong_state(&lease, "only a lease that has its devices leaves them"));
    }
    let mut eviction = None;
    let reason = match cause {
        Cause::Reserved(cause) => {
            let reservation = cause.reservation;
            let reserved = draft.state().reservations.get(&reservation);
            let reserved = reserved.ok_or(Rejection::ReservationUnknown { reservation })?;
            let members = lease.placement.iter().flat_map(|placement| &placement.members);
            let is_reserved = |part: &Allocation| reserved.has_any(part.node, &part.devices);
            let claims = draft.state().claim_of(id) == Some(reservation);
            let conflicts = !claims && members.map(|member| &member.allocation).any(is_reserved);
            // A service instance may drain first, unless the reservation requires immediate preemption.
            // `made` is the reservation itself.
            let has_time = !lease.outstays(reserved.made.window.from, draft.at());
            eviction = has_time.then_some(Eviction::Reserved(reservation));
            if !conflicts || !draft.state().must_leave(&lease, reserved.made.window.from, draft.at()) {
                return Err(wrong_state(&lease, "it is in nobody's way, or ends in time"));
            }
            format!("its devices are reserved from {} on", reserved.made.window.from)
        }
        // Defragmentation, so that a queued lease fits.
        Cause::Room(room) => {
            let queued = draft.lease(room.by)?;
            if queued.requested.terms.plan == Plan::Spot || queued.queue_key().is_none() {
                return Err(wrong_state(
                    &queued,
                    "room is made for a lease that waits and is not spot",
                ));
            }
            check_movable(draft, &lease)?;
            format!("it makes room for {}", room.by)
        }
        // Priority preemption.
        Cause::Outranked(cause) => {
            let queued = draft.lease(cause.by)?;
            let needed = "only a lease that waits and has a higher priority takes devices, where operators let it";
            check_preemptible(draft, &lease, &queued, needed)?;
            eviction = Some(Eviction::Outranked(**cause));
            format!("{} has a higher priority", cause.by)
        }
        Cause::Reclaimed(cause) => {
            if !super::guarantee::reclaim(draft, &lease, cause.by)? {
                return Ok(());
            }
            eviction = Some(Eviction::Reclaimed(**cause));
            format!("{} has reclaimed its borrowed GPUs", cause.by)
        }
        Cause::Resized(size) => {
            check_size(&lease, size.devices)?;
            let granted = lease.placement.as_ref().map(|placement| placement.granted);
            // `asked` is when the resize was requested.
            let resized_at = draft.state().sizes.get(&id).map(|size| size.asked);
            // A resize that the tenant requested since this placement is exempt from the thrashing check.
            if resized_at < granted {
                check_movable(draft, &lease)?;
            }
            format!("it goes on with {} devices", size.devices)
        }
    };
    vacate(draft, &lease, cause, &reason, eviction);
    Ok(())
}

/// Stops the lease's placement. If `eviction` is set, a service instance drains first.
fn vacate(draft: &mut Draft, lease: &Lease, cause: &Cause, reason: &str, eviction: Option<Eviction>) {
    let (id, epoch) = (lease.id(), lease.epoch);
    let reclaims = lease.requested.terms.plan == Plan::Spot && !matches!(cause, Cause::Resized(_));
    if reclaims {
        // Send the workload its spot interruption notice.
        fees::warn(draft, lease, account::Cause::Reclaimed, draft.at());
    }
    if eviction.is_some_and(|eviction| drain_first(draft, lease, eviction)) {
        return;
    }
    let stop_placement = if matches!(cause, Cause::Reserved(_) | Cause::Outranked(_) | Cause::Reclaimed(_)) {
        preempt
    } else {
        migrate
    };
    let cause = cause.clone();
    draft.emit(Event::LeaseDisplaced {
        lease: id,
        epoch,
        cause,
    });
    stop_placement(draft, id, reason);
    if reclaims {
        // Credit a spot placement that is reclaimed in its first hour, if the billing policy offers that.
        fees::first_hour(draft, id);
    }
}

/// Checks that a lease has a checkpoint to resume from and has held its GPUs for the minimum time.
fn check_movable(draft: &Draft, lease: &Lease) -> Result<(), Rejection> {
    if lease.checkpoints.is_empty() {
        return Err(wrong_state(lease, "only a lease with a saved state is moved"));
    }
    check_min_run(draft, lease, Span(DISPLACED_RUN_MS_MIN))
}

fn check_size(lease: &Lease, devices: u32) -> Result<(), Rejection> {
    let request = &lease.requested.request;
    validate::within("devices", devices, request.devices_min..=request.devices_max)
}

/// Records an elastic lease's target size. The scheduler performs the resize.
pub(super) fn resize(draft: &mut Draft, principal: &Principal, id: LeaseId, devices: u32) -> Result<(), Rejection> {
    validate::cluster_version(draft.state().cluster.level, LEVEL, "resizing")?;
    let found = draft.own_lease(id, principal)?;
    lease::check_not_ending(&found)?;
    if draft.state().array(id).is_some() {
        return Err(holdfast_proto::gate::GateProblem::Fixed.into());
    }
    check_size(&found, devices)?;
    draft.emit(Event::LeaseResized { lease: id, devices });
    Ok(())
}

/// Migrates a lease at its owner's request, away from `from` or else from all its current nodes.
pub(super) fn on_request(
    draft: &mut Draft,
    principal: &Principal,
    lease: LeaseId,
    from: Option<NodeId>,
) -> Result<(), Rejection> {
    validate::cluster_version(draft.state().cluster.level, version::SHARDS, "migration")?;
    let found = draft.own_lease(lease, principal)?;
    let (status, epoch) = (found.status, found.epoch);
    if !found.keeps_placement() {
        return Err(Rejection::LeaseNotRunning { lease, status });
    }
    let avoid: Vec<_> = found
        .nodes()
        .filter(|node| from.is_none_or(|from| from == *node))
        .collect();
    if let Some(node) = from.filter(|_| avoid.is_empty()) {
        return Err(Rejection::NotAMember { lease, node });
    }
    draft.emit(Event::PlacementAbandoned { lease, epoch, avoid });
    migrate(draft, lease, "migration was requested");
    Ok(())
}
