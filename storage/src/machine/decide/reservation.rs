//! Decides the creation, relocation, cancellation and expiry of reservations, and their charges.
//!
//! The proposer picks the devices, and every constraint is checked again when the entry is applied. Reservations of a
//! device never overlap, and begin only after its current leases end.
//!
//! A reservation record's `made` is the reservation itself, and `books` is the billing state.

use std::sync::Arc;

use holdfast_proto::billing::account::Scope;
use holdfast_proto::billing::month::STANDARD_MONTH;
use holdfast_proto::billing::policy::COMMITMENT_MONTHS_MAX;
use holdfast_proto::command::Command;
use holdfast_proto::condition::Condition;
use holdfast_proto::event::Event;
use holdfast_proto::fields::{Entity, Fields};
use holdfast_proto::id::{LeaseId, ProjectId, ReservationId};
use holdfast_proto::lease::{EndReason, LeaseStatus, ResourceRequest};
use holdfast_proto::placement::Allocation;
use holdfast_proto::rejection::Rejection;
use holdfast_proto::reservation::{
    AHEAD_MS_MAX, CONDITIONS_LEVEL, LEVEL, MoveReservation, RESERVATIONS_MAX, Reservation, ReservationCharge,
    ReserveDevices, ReserveDevicesWith, WINDOW_MS_MAX, WINDOW_MS_MIN, Window,
};
use holdfast_proto::tenant::{Limit, Principal, Role};
use holdfast_proto::time::Span;
use holdfast_proto::version::ACCOUNTING;

use super::super::calendar::{ReservationRecord, peak};
use super::super::draft::{Draft, owns};
use super::super::state::{Lease, Node, Slot};
use super::gang::GangValidator;
use super::{account, admission, commitment, fields, settle, validate};

pub(super) fn decide(
    draft: &mut Draft,
    principal: &Principal,
    project: Option<&ProjectId>,
    command: &Command,
    fields: &Fields,
) -> Result<(), Rejection> {
    let months = fields.months;
    validate::cluster_version(draft.state().cluster.level, LEVEL, "reservations")?;
    match command {
        Command::ReserveDevices(args) => reserve(draft, project, args, &[], months),
        Command::ReserveDevicesWith(args) => reserve_with(draft, project, args, months),
        Command::CancelReservation { reservation } => cancel(draft, principal, *reservation, fields),
        Command::MoveReservation(args) => relocate(draft, args),
        Command::EndReservation { reservation } => end(draft, *reservation),
        _ => unreachable!("decide.rs routes reservation commands only"),
    }
}

pub(super) fn conflict(problem: String) -> Rejection {
    Rejection::ReservationConflict { problem }
}

pub(super) fn find(draft: &Draft, reservation: ReservationId) -> Result<Arc<ReservationRecord>, Rejection> {
    let known = draft.state().reservations.get(&reservation).cloned();
    known.ok_or(Rejection::ReservationUnknown { reservation })
}

fn reserve_with(
    draft: &mut Draft,
    project: Option<&ProjectId>,
    args: &ReserveDevicesWith,
    months: Option<u32>,
) -> Result<(), Rejection> {
    let (level, conditions) = (draft.state().cluster.level, &args.conditions);
    validate::cluster_version(level, CONDITIONS_LEVEL, "conditions of reservations")?;
    validate::conditions(level, &args.reserve.request, conditions)?;
    let is_lease_only =
        |one: &&Condition| matches!(one, Condition::Share(_) | Condition::Claim(_) | Condition::StartBy(_));
    if conditions.iter().any(|one| is_lease_only(&one)) {
        let allowed = "what is preferred, what devices have to be, or labels: the rest is for leases";
        return Err(validate::out_of_range(
            "condition of the reservation",
            "another one",
            allowed,
        ));
    }
    reserve(draft, project, &args.reserve, conditions, months)?;
    draft.emit(Event::ReservationConditioned {
        reservation: ReservationId(draft.index()),
        tenant: args.reserve.tenant.clone(),
        conditions: conditions.clone(),
    });
    Ok(())
}

fn reserve(
    draft: &mut Draft,
    project: Option<&ProjectId>,
    args: &ReserveDevices,
    conditions: &[Condition],
    months: Option<u32>,
) -> Result<(), Rejection> {
    let ReserveDevices { tenant, request, .. } = args;
    draft.tenant(tenant)?;
    validate::request(draft.level(), request)?;
    if request.is_cpu_only() {
        return Err(validate::out_of_range("devices", 0, "at least 1 for a reservation"));
    }
    let exact = request.devices_min..=request.devices_min;
    validate::within("devices at most in a reservation", request.devices_max, exact)?;
    for (field, name) in [("label", args.label.as_ref()), ("project", project)] {
        name.map_or(Ok(()), |name| validate::name(draft.level(), field, name))?;
    }
    let window = window(draft, args, months)?;
    let existing: Vec<Arc<ReservationRecord>> = draft.state().reservations_of(tenant).cloned().collect();
    if existing.len() >= RESERVATIONS_MAX {
        let problem = format!("tenant {tenant} has {RESERVATIONS_MAX} reservations, and no more are kept; cancel one");
        return Err(conflict(problem));
    }
    let slots = check_devices(draft, (request, conditions), &args.allocations, window, &[])?;
    let micros_per_hour = draft.state().reservation_rate(tenant, &args.allocations, months)?;
    let (state, now) = (draft.state(), draft.at());
    state.check_reservation_terms(tenant, window, now)?;
    state.check_trial_credit(tenant, (window.length(), micros_per_hour), now)?;
    check_limits(draft, args, window, &existing, &slots, micros_per_hour)?;
    admission::admit_reservation(draft, tenant, project, window, micros_per_hour)?;
    draft.emit(Event::ReservationMade(Box::new(Reservation {
        reservation: ReservationId(draft.index()),
        tenant: tenant.clone(),
        project: project.cloned(),
        label: args.label.clone(),
        request: request.clone(),
        window,
        micros_per_hour,
        allocations: args.allocations.clone(),
    })));
    Ok(())
}

fn window(draft: &Draft, args: &ReserveDevices, months: Option<u32>) -> Result<Window, Rejection> {
    let from = args.from.max(draft.at());
    if from.since(draft.at()).0 > AHEAD_MS_MAX {
        let allowed = format!("at most {} ahead", Span(AHEAD_MS_MAX));
        return Err(validate::out_of_range("begin of the reservation", from, &allowed));
    }
    if let Some(months) = months {
        validate::within("months", months, 1..=COMMITMENT_MONTHS_MAX)?;
        let term = Span(STANDARD_MONTH.0 * u64::from(months));
        validate::within("length of the commitment", args.span, term..=term)?;
    } else if !(WINDOW_MS_MIN..=WINDOW_MS_MAX).contains(&args.span.0) {
        let allowed = format!("{} to {}", Span(WINDOW_MS_MIN), Span(WINDOW_MS_MAX));
        return Err(validate::out_of_range("length of the reservation", args.span, &allowed));
    }
    Ok(Window {
        from,
        until: from.plus(args.span),
    })
}

/// Checks that the devices are available for the whole window, and returns them. The leases `inside` will run on the
/// reservation, so what they hold counts as free.
pub(super) fn check_devices(
    draft: &Draft,
    (request, conditions): (&ResourceRequest, &[Condition]),
    allocations: &[Allocation],
    window: Window,
    inside: &[Arc<Lease>],
) -> Result<Vec<Arc<Slot>>, Rejection> {
    let (state, now) = (draft.state(), draft.at());
    let used_on = |node| {
        let used = inside.iter().map(|lease| lease.resources_on(node));
        used.fold((0_u32, 0_u32), |sum, used| {
            (sum.0.saturating_add(used.0), sum.1.saturating_add(used.1))
        })
    };
    let available = |node: &Node| {
        let (mut left, (cpu_milli, memory_mib)) = (state.left_within(node, None, window, now), used_on(node.spec.node));
        left.cpu_milli = left.cpu_milli.saturating_add(cpu_milli);
        left.memory_mib = left.memory_mib.saturating_add(memory_mib);
        left
    };
    for part in allocations {
        let (cpu_milli, memory_mib) = used_on(part.node);
        if cpu_milli > part.cpu_milli || memory_mib > part.memory_mib {
            return Err(conflict(format!(
                "its leases use more CPU or memory than it has on {}",
                part.node
            )));
        }
    }
    let gang = GangValidator {
        draft,
        request,
        conditions,
        nodes: None,
        free: &|slot| check_free(draft, slot, window, inside),
        available: &available,
        reject: &|problem| conflict(format!("it cannot be reserved: {problem}")),
    };
    gang.check(allocations)
}

fn check_free(draft: &Draft, slot: &Slot, window: Window, inside: &[Arc<Lease>]) -> Result<(), String> {
    let (state, device) = (draft.state(), slot.device.id);
    let mut reserved = state.reserved_on(slot.node, window);
    if let Some(other) = reserved.find(|one| one.has_any(slot.node, &[device])) {
        let Window { from, until } = other.made.window;
        return Err(format!("device {device} is reserved from {from} until {until}"));
    }
    let holders = state.holders(device);
    let others = holders
        .iter()
        .filter(|holder| inside.iter().all(|lease| lease.id() != holder.lease));
    let leases = others.filter_map(|holder| state.leases.get(&holder.lease));
    let last = leases.map(|lease| lease.lasts_until(draft.at())).max();
    match last.filter(|last| *last > window.from) {
        Some(last) => Err(format!("device {device} is in use until {last}")),
        None => Ok(()),
    }
}

/// Checks the tenant's quota and limits against the peak of its reservations within the window.
fn check_limits(
    draft: &Draft,
    args: &ReserveDevices,
    window: Window,
    existing: &[Arc<ReservationRecord>],
    slots: &[Arc<Slot>],
    micros_per_hour: u64,
) -> Result<(), Rejection> {
    let (state, tenant) = (draft.state(), &args.tenant);
    let peak_booked = |amount: &dyn Fn(&ReservationRecord) -> u64| {
        let all: Vec<_> = existing
            .iter()
            .map(|record| (record.made.window, amount(record)))
            .collect();
        peak(&all, window)
    };
    let count = |devices: usize| u32::try_from(devices).unwrap_or(u32::MAX);
    let less = |most: u32, booked: u64| most.saturating_sub(u32::try_from(booked).unwrap_or(u32::MAX));
    let quota = state.tenants.get(tenant).map_or(0, |known| known.quota.devices_max);
    let left = less(quota, peak_booked(&|record| record.made.request.devices_min.into()));
    if count(slots.len()) > left {
        return Err(Rejection::QuotaExceeded {
            tenant: tenant.clone(),
            asked: count(slots.len()),
            left,
        });
    }
    for limit in state.limits_of(tenant) {
        match limit {
            Limit::Model(limit) => {
                let of_model = |slot: &&Arc<Slot>| slot.device.model == limit.model;
                let asked = count(slots.iter().filter(of_model).count());
                let left = less(
                    limit.devices_max,
                    peak_booked(&|record| state.reserved_of(record, &limit.model)),
                );
                if asked > left {
                    return Err(Rejection::ModelQuotaExceeded {
                        tenant: tenant.clone(),
                        models: vec![limit.model.clone()],
                        asked,
                        left,
                    });
                }
            }
            Limit::Spend(limit) => {
                let most = limit.micros_per_hour_max.unwrap_or(u64::MAX);
                let left_micros = most.saturating_sub(peak_booked(&|record| record.made.micros_per_hour));
                if micros_per_hour > left_micros {
                    return Err(Rejection::SpendQuotaExceeded {
                        tenant: tenant.clone(),
                        asked_micros: micros_per_hour,
                        left_micros,
                    });
                }
            }
            Limit::Priority(_) => {}
        }
    }
    Ok(())
}

/// Cancels a reservation. Leases that name it must be released first, or they would be left without devices.
fn cancel(draft: &mut Draft, principal: &Principal, id: ReservationId, fields: &Fields) -> Result<(), Rejection> {
    let reserved = find(draft, id)?;
    if !owns(principal, &reserved.made.tenant) {
        return Err(Rejection::ReservationUnknown { reservation: id });
    }
    let claimant = draft
        .state()
        .claimants(id)
        .map(|lease| lease.id())
        .find(|lease| !draft.state().is_guest(*lease));
    if let Some(lease) = claimant {
        return Err(conflict(format!("{lease} claims {id}; release it first")));
    }
    let is_operator = matches!(
        principal,
        Principal::Bearer {
            role: Role::Operator,
            ..
        }
    );
    let minimum_micros = match fields.waive_fee {
        Some(true) => 0,
        _ => draft.state().cancellation_micros(&reserved, draft.at()),
    };
    if draft.level() >= ACCOUNTING && !is_operator {
        check_fee_covered(draft, &reserved, minimum_micros)?;
    }
    fields::set(draft, Entity::Reservation(id), fields.clone());
    commitment::release_all(draft, &reserved);
    close(draft, &reserved, Some(minimum_micros));
    if draft.level() >= ACCOUNTING {
        account::review(draft, Some(&reserved.made.tenant));
    }
    Ok(())
}

/// Checks that a tenant's funds cover the remaining term of a commitment, which comes to `total_micros` in all.
fn check_fee_covered(draft: &Draft, reserved: &ReservationRecord, total_micros: u64) -> Result<(), Rejection> {
    let (state, made) = (draft.state(), &reserved.made);
    let used = made
        .price_micros(state.served(reserved, draft.at()))
        .unwrap_or(u64::MAX);
    let fee = state
        .books
        .tax_at(&made.tenant, made.reservation.0)
        .gross(total_micros.saturating_sub(used).into());
    let mut gauges = state.funds_of(&made.tenant, draft.at()).gauges.into_iter();
    // One micro-unit allows for the rounding of the two amounts. A shortfall within the allowance is written off.
    let set_aside = state.earmark(made, draft.at()) + state.rounding_allowance(&made.tenant).max(1);
    let is_short = gauges.any(|gauge| gauge.scope == Scope::Funds && i128::from(gauge.left_micros) + set_aside < fee);
    match is_short && state.commitment_months(made.reservation).is_some() {
        true => Err(conflict(format!(
            "the tenant's funds do not cover the remaining term of {}; add credit, or ask an operator to cancel it",
            made.reservation
        ))),
        false => Ok(()),
    }
}

/// Moves a reservation to other devices, or leaves it with none if no suitable ones exist.
fn relocate(draft: &mut Draft, args: &MoveReservation) -> Result<(), Rejection> {
    let id = args.reservation;
    let reserved = find(draft, id)?;
    validate::text("reason", &args.reason)?;
    let running = draft.state().claimants(id).find(|lease| lease.keeps_placement());
    if let Some(lease) = running.map(|lease| lease.id()) {
        return Err(conflict(format!("{lease} runs on the devices of {id}")));
    }
    let window = Window {
        from: reserved.made.window.from.max(draft.at()),
        ..reserved.made.window
    };
    if window.from >= window.until {
        return Err(conflict(format!("{id} is over")));
    }
    if draft.state().is_suspended(id) {
        return Err(conflict(format!("{id} is suspended")));
    }
    let moved = |allocations: &[Allocation]| moved(&reserved.made, allocations, &args.reason);
    if reserved.made.allocations == args.allocations {
        return Ok(());
    }
    // Release the old devices first, so that the new allocation can reuse them.
    if !reserved.made.allocations.is_empty() {
        draft.emit_tentative(moved(&[]));
    }
    if !args.allocations.is_empty() {
        let requirements = (&reserved.made.request, draft.state().reserved_with(id));
        check_devices(draft, requirements, &args.allocations, window, &[])?;
        draft.emit(moved(&args.allocations));
    }
    if draft.level() >= ACCOUNTING {
        abandon_placements(draft, id);
    }
    Ok(())
}

pub(super) fn moved(made: &Reservation, allocations: &[Allocation], reason: &str) -> Event {
    Event::ReservationMoved {
        reservation: made.reservation,
        tenant: made.tenant.clone(),
        allocations: allocations.to_vec(),
        reason: reason.to_owned(),
    }
}

/// Keeps a moved reservation's leases from resuming on a lost node, whose GPUs nobody pays for any more.
fn abandon_placements(draft: &mut Draft, id: ReservationId) {
    // Skip placements that are already abandoned (`given_up`).
    let waiting = draft.state().claimants(id).filter(|lease| {
        lease.status == LeaseStatus::Migrating && lease.placement.as_ref().is_some_and(|placement| !placement.given_up)
    });
    for (lease, epoch) in waiting.map(|lease| (lease.id(), lease.epoch)).collect::<Vec<_>>() {
        let avoid = Vec::new();
        draft.emit(Event::PlacementAbandoned { lease, epoch, avoid });
        settle::migrate(draft, lease, "its reservation has moved");
    }
}

/// Ends a reservation whose window has passed, and the leases that still claim it.
fn end(draft: &mut Draft, id: ReservationId) -> Result<(), Rejection> {
    let reserved = find(draft, id)?;
    let until = reserved.made.window.until;
    if draft.at() < until {
        return Err(conflict(format!("{id} lasts until {until}")));
    }
    commitment::release_all(draft, &reserved);
    let is_live = |lease: &LeaseStatus| !matches!(lease, LeaseStatus::Ending(_));
    let claimants = draft.state().claimants(id).filter(|lease| is_live(&lease.status));
    let claimants: Vec<LeaseId> = claimants.map(|lease| lease.id()).collect();
    for lease in claimants {
        settle::end(draft, lease, EndReason::Expired);
    }
    close(draft, &reserved, None);
    Ok(())
}

/// Charges and ends a reservation. One that is cancelled costs at least `cancelled_micros`.
fn close(draft: &mut Draft, reserved: &ReservationRecord, cancelled_micros: Option<u64>) {
    let made = &reserved.made;
    // The billable time for which the reservation had its GPUs.
    let had = draft.state().served(reserved, draft.at());
    let (cancelled, minimum_micros) = (cancelled_micros.is_some(), cancelled_micros.unwrap_or(0));
    draft.emit(Event::ReservationCharged(Box::new(ReservationCharge {
        reservation: made.reservation,
        tenant: made.tenant.clone(),
        had,
        micros_per_hour: made.micros_per_hour,
        // The limits on prices, device counts and windows rule out an overflow.
        amount_micros: made.price_micros(had).unwrap_or(u64::MAX).max(minimum_micros),
    })));
    draft.emit(Event::ReservationEnded {
        reservation: made.reservation,
        tenant: made.tenant.clone(),
        cancelled,
    });
}
