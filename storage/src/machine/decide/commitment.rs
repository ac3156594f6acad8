//! Decides when a lease that names no plan joins or leaves a commitment. See [`crate::machine::commitment`].
//!
//! A reservation record's `made` is the reservation itself.

use std::sync::Arc;

use holdfast_proto::billing::account::Cause;
use holdfast_proto::condition::{Claim, Condition};
use holdfast_proto::customer::mail::MailTopic;
use holdfast_proto::displacement::{self, ReservedCause};
use holdfast_proto::event::Event;
use holdfast_proto::fields::Entity;
use holdfast_proto::id::{LeaseId, ReservationId, TenantId};
use holdfast_proto::lease::{EndReason, LeaseStatus};
use holdfast_proto::placement::Allocation;
use holdfast_proto::rejection::Rejection;
use holdfast_proto::reservation::Window;
use holdfast_proto::tenant::Limit;
use holdfast_proto::time::Timestamp;

use super::super::billing::review::metered_at;
use super::super::calendar::ReservationRecord;
use super::super::draft::Draft;
use super::super::state::{Lease, State};
use super::attempt::wrong_state;
use super::{fields, mail, reprice, reservation, settle};

/// Makes a lease the guest of a commitment, or bills it on demand, from `from` on.
fn set_host(draft: &mut Draft, lease: &Lease, host: Option<ReservationId>, from: Timestamp) {
    let (id, mut conditions) = (lease.id(), draft.state().conditions_of(lease.id()).to_vec());
    conditions.retain(|condition| !matches!(condition, Condition::Claim(_)));
    conditions.extend(host.map(|reservation| Condition::Claim(Box::new(Claim { reservation }))));
    let former_rate = draft.state().claimed_rate(lease);
    reprice::split(draft, lease, from, |draft| {
        draft.emit(Event::LeaseConditioned { lease: id, conditions });
        fields::change(draft, Entity::Lease(id), |fields| {
            (fields.guest, fields.guest_micros_per_hour) = (Some(host.is_some()), former_rate);
        });
    });
}

/// Like [`set_host`], for a lease that waits. It must not resume on a lost node, whose GPUs belong to its old plan.
fn requeue(draft: &mut Draft, lease: &Lease, host: Option<ReservationId>) {
    if lease.placement.as_ref().is_some_and(|placement| !placement.given_up) {
        settle::abandon(draft, lease, "it moves to other GPUs");
    }
    if let Ok(lease) = draft.lease(lease.id()) {
        set_host(draft, &lease, host, draft.at());
    }
}

/// Puts a lease that has just entered the queue on a commitment, if one has room for it.
pub(super) fn join(draft: &mut Draft, id: LeaseId) {
    if let Ok(lease) = draft.lease(id)
        && let Some(host) = draft.state().commitment_of(&lease, draft.at())
    {
        set_host(draft, &lease, Some(host), draft.at());
    }
}

/// Moves a waiting lease onto a commitment or off it, or preempts a running guest for a lease that names its commitment.
pub(super) fn assign(draft: &mut Draft, id: LeaseId, host: Option<ReservationId>) -> Result<(), Rejection> {
    let (state, lease) = (draft.state(), draft.lease(id)?);
    let is_queued = lease.queue_key().is_some() && state.gate(&lease).is_none();
    match (state.claim_of(id).filter(|_| state.is_guest(id)), host) {
        (None, Some(_)) if is_queued && state.commitment_of(&lease, draft.at()) == host => requeue(draft, &lease, host),
        (Some(_), None) if is_queued => {
            draft.emit_tentative(deferred(&lease));
            requeue(draft, &lease, None);
            check_limits(draft, &lease.requested.tenant)?;
        }
        (Some(reservation), None) if lease.keeps_placement() && state.named_waiters(reservation).next().is_some() => {
            draft.emit(Event::LeaseDisplaced {
                lease: id,
                epoch: lease.epoch,
                cause: displacement::Cause::Reserved(Box::new(ReservedCause { reservation })),
            });
            if draft.state().workspace_of(id).is_some() {
                let topic = MailTopic::Ended {
                    lease: id,
                    label: lease.requested.label.clone(),
                    reason: EndReason::Preempted,
                    exit_code: None,
                };
                mail::to_owner(draft, &lease.requested.tenant, id.index, &topic);
            }
            settle::preempt(draft, id, &format!("a lease that names {reservation} needs its GPUs"));
        }
        _ => return Err(wrong_state(&lease, "it cannot join or leave a commitment now")),
    }
    Ok(())
}

fn deferred(lease: &Lease) -> Event {
    Event::PlacementDeferred {
        lease: lease.id(),
        reason: "its commitment has no room, so it starts on demand".to_owned(),
    }
}

/// Checks that a tenant is within its quota and limits after a guest has left its commitment.
fn check_limits(draft: &Draft, tenant: &TenantId) -> Result<(), Rejection> {
    let (state, used) = (draft.state(), draft.state().used_by(tenant));
    let idle = state.unclaimed(tenant, None, draft.at());
    let known = state.tenants.get(tenant);
    let is_within = known.is_some_and(|known| known.held.saturating_add(idle) <= known.quota.devices_max)
        && state.limits_of(tenant).iter().all(|limit| match limit {
            Limit::Model(limit) => used.of(&limit.model) <= limit.devices_max,
            Limit::Spend(limit) => limit
                .micros_per_hour_max
                .is_none_or(|most| used.micros_per_hour <= most),
            Limit::Priority(_) => true,
        });
    let problem = || format!("tenant {tenant} would exceed its quota or limits on demand");
    is_within.then_some(()).ok_or_else(|| reservation::conflict(problem()))
}

/// Bills a placed guest on demand, and checks that its tenant can pay for that.
fn release(draft: &mut Draft, lease: &Lease, from: Timestamp) -> Result<(), Rejection> {
    set_host(draft, lease, None, from);
    let (state, lease, tenant) = (draft.state(), draft.lease(lease.id())?, &lease.requested.tenant);
    let rate = state.rate_under(&lease, lease.requested.tariff)?;
    if !state.cap_covers(&lease, rate, draft.at()) {
        return Err(wrong_state(
            &lease,
            "its cost cap does not cover its grace period on demand",
        ));
    }
    let shortfall = state.limit_below(&lease, rate, draft.at());
    match shortfall.or(state.blocked(tenant, state.spender(&lease), false)) {
        Some(cause) => Err(Rejection::AccountBlocked {
            tenant: tenant.clone(),
            cause,
        }),
        None => Ok(()),
    }
}

/// Lets the guests of a commitment that is about to end continue on demand. Those that cannot be paid for are stopped.
pub(super) fn release_all(draft: &mut Draft, reserved: &ReservationRecord) {
    let from = metered_at(reserved.made.window.until.min(draft.at()), draft.at());
    for lease in Vec::from_iter(draft.state().guests(reserved.made.reservation).cloned()) {
        if !lease.keeps_placement() {
            requeue(draft, &lease, None);
        } else if let Err(rejection) = release(draft, &lease, from) {
            let cause = match rejection {
                Rejection::AccountBlocked { cause, .. } => cause,
                _ => Cause::Funds,
            };
            settle::end_unpaid(draft, lease.id(), cause);
        }
    }
}

/// Whether all of a lease's GPUs are among these.
fn is_within(lease: &Lease, allocations: &[Allocation]) -> bool {
    let is_reserved = |node, device| {
        allocations
            .iter()
            .any(|part| part.node == node && part.devices.contains(device))
    };
    let parts = lease.allocations();
    parts
        .iter()
        .all(|part| part.devices.iter().all(|device| is_reserved(part.node, device)))
}

/// Whether a lease's billing can be split now: it has not begun, or its meter runs and no report is outstanding.
fn is_settled(state: &State, lease: &Lease) -> bool {
    let awaits_report = state.attempts_of(lease.id()).any(|(_, tab)| tab.awaits_report());
    !awaits_report
        && (lease.meter.runs() || lease.status == LeaseStatus::Placed || lease.status == LeaseStatus::Starting)
}

/// Gives a commitment other GPUs. Its guests outside them continue on demand, and the tenant's leases within them become
/// its guests.
pub(super) fn exchange(draft: &mut Draft, id: ReservationId, allocations: &[Allocation]) -> Result<(), Rejection> {
    let (state, now, reserved) = (draft.state(), draft.at(), reservation::find(draft, id)?);
    let is_own = |lease: &Lease| state.claim_of(lease.id()) == Some(id);
    let placed = state
        .placed_leases()
        .filter(|lease| is_own(lease) || state.may_join(lease, &reserved, now));
    let (inside, mut leaving): (Vec<Arc<Lease>>, Vec<_>) =
        placed.cloned().partition(|lease| is_within(lease, allocations));
    leaving.retain(|lease| is_own(lease));
    let joining = Vec::from_iter(inside.iter().filter(|lease| !is_own(lease)).cloned());
    let may_change = |lease: &Arc<Lease>| lease.keeps_placement() && is_settled(state, lease);
    if !state.takes_guests(&reserved, now)
        || !leaving.iter().all(|lease| state.is_guest(lease.id()))
        || !leaving.iter().chain(&joining).all(may_change)
    {
        return Err(reservation::conflict(format!("{id} cannot exchange its GPUs now")));
    }
    let made = &reserved.made;
    let reason = match leaving.is_empty() {
        true => "it takes over the GPUs of its tenant's on-demand leases",
        false => "leases that name it need room",
    };
    draft.emit_tentative(reservation::moved(made, &[], reason));
    let (requirements, window) = (
        (&made.request, draft.state().reserved_with(id)),
        Window {
            from: now,
            ..made.window
        },
    );
    reservation::check_devices(draft, requirements, allocations, window, &inside)?;
    leaving.iter().try_for_each(|lease| release(draft, lease, now))?;
    joining.iter().for_each(|lease| set_host(draft, lease, Some(id), now));
    draft.emit(reservation::moved(made, allocations, reason));
    match leaving.is_empty() {
        true => Ok(()),
        false => check_limits(draft, &made.tenant),
    }
}
