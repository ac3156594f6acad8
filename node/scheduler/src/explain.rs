//! Dry-run scheduling for `holdfast plan` and `holdfast why`: where a request would run, or which constraints block it.
//!
//! Uses the scheduler's own planner, so the result matches a real placement. Nothing is allocated.

use std::sync::Arc;

use holdfast_proto::condition::{Condition, LEVEL, claimed};
use holdfast_proto::device::ModelName;
use holdfast_proto::fields::Fields;
use holdfast_proto::id::{NodeId, ReservationId, TenantId};
use holdfast_proto::label::has_all;
use holdfast_proto::lease::ResourceRequest;
use holdfast_proto::placement::Allocation;
use holdfast_proto::reservation::Window;
use holdfast_proto::time::{Span, Timestamp};
use holdfast_storage::machine::calendar::START_MS;
use holdfast_storage::machine::state::Lease;
use holdfast_storage::machine::{Precedence, State};

use crate::cluster_view::{NodePicture, Picture, Takes};
use crate::demand::Demand;
use crate::fit::{count, in_zone, narrowed};
use crate::limits::Limits;
use crate::pack::WHOLE;
use crate::pack::knobs::LEASES;
use crate::pack::mix::Mix;
use crate::packing::{Packing, counted};
use crate::plan::find;
use crate::preempt::{Whom, outranked, victims};
use crate::reason::{Reason, most_fitting};
use crate::reserve::{Reserved, earliest_for, end_for};
use crate::{PLANNED_MAX, RESERVE_TRIES_MAX, calendar, cpu_only, forecast, limits, queue, request};

/// The result of a dry run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Explanation {
    /// The placement; empty if the request must wait.
    pub allocations: Vec<Allocation>,
    /// Why it must wait.
    pub reason: Option<Reason>,
    /// Number of nodes considered.
    pub nodes: u32,
    /// How many nodes each constraint filters out, in the order applied.
    pub removed: Vec<(&'static str, u32)>,
    /// The largest device count that would fit now under the same constraints.
    pub largest: u32,
    /// When it could start, if the leases that run or wait ahead of it use their full duration. `None` behind a long queue.
    pub earliest: Option<Timestamp>,
    /// How many leases it would preempt if it were at the head of the queue.
    pub give_way: u32,
    /// How many leases are ahead of it in the queue.
    pub before: usize,
}

/// Explains a request for a new lease of duration `length`.
#[must_use]
pub fn order(
    state: &State,
    tenant: &TenantId,
    request: &ResourceRequest,
    conditions: &[Condition],
    right: Precedence,
    length: Span,
) -> Explanation {
    extended_order(state, tenant, (request, conditions, Fields::NONE), right, length)
}

/// As [`order`], honouring optional fields.
#[must_use]
pub fn extended_order(
    state: &State,
    tenant: &TenantId,
    (request, conditions, fields): (&ResourceRequest, &[Condition], &Fields),
    right: Precedence,
    length: Span,
) -> Explanation {
    let before = state.queue_before(state.applied.stamp, tenant, right.plan, right.priority);
    let plan = right.plan;
    let quota = state
        .tenants
        .get(tenant)
        .map_or(u32::MAX, |tenant| tenant.quota.devices_max.saturating_sub(tenant.held));
    let mut ask = request::of_order(state, (request, conditions), plan);
    ask = Demand::new(state, ask.ask, tenant, fields);
    ask.devices_max = ask.devices_max.min(quota);
    let claim = claimed(conditions);
    let limited = match claim {
        Some(_) => None,
        None => {
            let billed = state.billed_range(request, conditions, None);
            limits::order(state, tenant, plan, *billed.end(), &mut ask).err()
        }
    };
    let until = state.applied.stamp.plus(Span(START_MS)).plus(length);
    if request.is_cpu_only() {
        return without_gpus(state, tenant, &ask, limited, until);
    }
    let mut ahead = state.queue(state.applied.stamp, before);
    ahead.truncate(before);
    let turn = Turn { ahead, length, until };
    explain(state, &ask, (right, limited), claim, &turn)
}

/// Explains a waiting lease.
#[must_use]
pub fn lease(state: &State, lease: &Lease) -> Explanation {
    let now = state.applied.stamp;
    let mut ask = request::of(state, lease).backing_off(state, lease, now);
    let claim = state.claim_of(lease.id());
    let limited = match claim {
        Some(_) => None,
        None => Limits::default().narrow(state, lease, &mut ask).err(),
    };
    let held = request::ready(state, &mut Limits::default(), lease, now).err();
    let limited = crate::failover::reason(state, lease, now)
        .or(held)
        .filter(|reason| matches!(reason, Reason::Billing(_) | Reason::Unfit { .. }))
        .or(limited);
    if ask.request.is_cpu_only() {
        return without_gpus(state, &lease.requested.tenant, &ask, limited, lease.lasts_until(now));
    }
    let place = |queue: &[&Arc<Lease>]| queue.iter().position(|waiting| waiting.id() == lease.id());
    let mut ahead = queue::head(state, PLANNED_MAX, |head| place(head).is_some());
    ahead.truncate(place(&ahead).unwrap_or(usize::MAX));
    let turn = Turn {
        ahead,
        length: lease.duration,
        until: lease.lasts_until(now),
    };
    explain(state, &ask, (lease.precedence(), limited), claim, &turn)
}

fn without_gpus(
    state: &State,
    tenant: &TenantId,
    ask: &Demand<'_>,
    limited: Option<Reason>,
    until: Timestamp,
) -> Explanation {
    let from = state.applied.stamp;
    let search = cpu_only::search(state, tenant, ask, &[], Window { from, until });
    let found = limited.map_or(search.found, Err);
    Explanation {
        allocations: found.iter().cloned().collect(),
        earliest: found.is_ok().then_some(from),
        reason: found.err(),
        nodes: count(state.present_nodes()),
        removed: search.removed,
        largest: 0,
        give_way: 0,
        before: 0,
    }
}

/// A request's position in the queue, and its duration.
struct Turn<'a> {
    /// The leases ahead of it, in order.
    ahead: Vec<&'a Arc<Lease>>,
    length: Span,
    /// Its latest end time if it started now.
    until: Timestamp,
}

/// Returns the backfill hold of a lease ahead, if the request would still be running when the hold starts.
fn kept(state: &State, picture: &Picture, turn: &Turn<'_>, now: Timestamp) -> Option<Reserved> {
    let with_gpus = turn.ahead.iter().filter(|lease| !lease.requested.request.is_cpu_only());
    let place = with_gpus.take(RESERVE_TRIES_MAX).find_map(|waiting| {
        let mut ask = request::of(state, waiting);
        let limited = Limits::default().narrow(state, waiting, &mut ask).is_err();
        let helps = !limited && state.claim_of(waiting.id()).is_none() && ask.devices_max >= ask.request.devices_min;
        helps.then(|| earliest_for(state, picture, &ask, now)).flatten()
    });
    place.filter(|place| now.plus(turn.length) > place.from)
}

fn explain(
    state: &State,
    ask: &Demand<'_>,
    (right, limited): (Precedence, Option<Reason>),
    claim: Option<ReservationId>,
    turn: &Turn<'_>,
) -> Explanation {
    let (now, until) = (state.applied.stamp, turn.until);
    let reserved = claim.and_then(|claim| state.reservations.get(&claim));
    let begins = reserved.map(|one| one.made.window.from).filter(|from| *from > now);
    let limited = limited.or_else(|| {
        let (reservation, from) = (claim?, begins?);
        Some(Reason::Reserved { reservation, from })
    });
    let mut picture = Picture::of(state);
    match reserved {
        Some(reserved) => calendar::only(&mut picture, state, reserved),
        None => calendar::enter(&mut picture, state, Window { from: now, until }, now),
    }
    // Learning the request mix visits every lease and only ranks feasible placements, so check feasibility first.
    let fits = limited.is_none() && find(&picture, None, ask).is_some();
    let mut found = fits
        .then(|| find(&picture, Some(&mut packing(state, &picture)), ask))
        .flatten();
    // The free devices may be held for a lease ahead in the queue.
    let kept = match (&found, claim) {
        (Some(_), None) => kept(state, &picture, turn, now),
        _ => None,
    };
    if let Some(place) = &kept {
        picture.grant(place.lease, WHOLE, &place.allocations);
        found = find(&picture, None, ask);
    }
    let behind = kept
        .filter(|_| found.is_none())
        .map(|place| Reason::Kept { lease: place.lease });
    let give_way = match (&found, &limited, claim) {
        (None, None, None) => give_way(state, &picture, ask, right, now),
        _ => 0,
    };
    Explanation {
        give_way,
        before: turn.ahead.len(),
        earliest: match (&found, &limited) {
            (Some(_), _) => Some(now),
            (None, _) if turn.ahead.iter().any(|ahead| competes(state, ahead, ask, claim)) => {
                let is_free = limited.is_none() && claim.is_none();
                is_free
                    .then(|| forecast::behind(state, now, &turn.ahead, ask))
                    .flatten()
            }
            // Other tenants' leases ending would not unblock it.
            (None, Some(_)) => begins,
            (None, None) => {
                let ends = earliest_for(state, &picture, ask, now).map(|place| place.from);
                let opens = after_reservations(state, ask, claim, Window { from: now, until });
                ends.into_iter().chain(opens).min()
            }
        },
        reason: limited
            .or(behind)
            .or_else(|| found.is_none().then(|| request::waits(state, &picture, ask))),
        allocations: found.unwrap_or_default(),
        nodes: count(picture.nodes.iter()),
        removed: removed(state, &picture, ask),
        largest: most_fitting(&picture, ask),
    }
}

fn packing(state: &State, picture: &Picture) -> Packing {
    let (mut mix, models) = (Mix::new(), picture.models());
    for (id, lease) in state
        .leases
        .iter()
        .filter(|(_, lease)| !lease.requested.request.is_cpu_only())
    {
        let request = counted(&models, &lease.requested.request, state.milli_of(*id));
        mix.learn(&request, LEASES.remembered_max);
    }
    Packing::of(picture, &mix)
}

/// Whether a waiting lease may take GPUs that a request could use.
fn competes(state: &State, lease: &Lease, ask: &Demand<'_>, claim: Option<ReservationId>) -> bool {
    let models = &lease.requested.request.models;
    (models.is_empty() || models.iter().any(|model| ask.models.contains(model)))
        && state.claim_of(lease.id()) == claim
        && !lease.requested.request.is_cpu_only()
}

/// Counts the leases that a request would preempt: only spot leases, if those suffice.
fn give_way(state: &State, picture: &Picture, ask: &Demand<'_>, right: Precedence, now: Timestamp) -> u32 {
    if state.cluster.level < LEVEL {
        return 0;
    }
    match victims(state, picture, ask, (right, Whom::Spot), now) {
        none if none.is_empty() && state.preemption.is_some() => {
            count(outranked(state, picture, ask, right, now).iter())
        }
        spot => count(spot.iter()),
    }
}

/// Returns the start time of a lease that must also wait for reservations to end.
fn after_reservations(
    state: &State,
    ask: &Demand<'_>,
    claim: Option<ReservationId>,
    window: Window,
) -> Option<Timestamp> {
    let helps = claim.is_none() && !state.reservations.is_empty();
    helps
        .then(|| calendar::later(state, ask, window, window.from, &end_for(state, ask.lease)))
        .flatten()
}

fn no_model(state: &State, ask: &Demand<'_>) -> &'static str {
    match state.lease_fields(ask.lease).spot_ceiling_micros {
        Some(_) => "have no matching GPU model within its price ceiling",
        None => "have no matching GPU model",
    }
}

/// Applies the constraints in order, and counts the nodes that each one filters out.
fn removed(state: &State, picture: &Picture, ask: &Demand<'_>) -> Vec<(&'static str, u32)> {
    let request = ask.request;
    let accepted = |node: &NodePicture| node.devices.iter().any(|device| ask.models.contains(&device.model));
    let free = |node: &NodePicture| count(node.free_for(ask.lease, ask.milli, &ask.models));
    let machine = |node: &NodePicture| node.left(ask.lease);
    let together = if request.single_node {
        request.devices_min
    } else {
        ask.per_node().unwrap_or(1)
    };
    let times = |each: u32| each.saturating_mul(together);
    type Rule<'a> = (&'static str, &'a dyn Fn(&NodePicture) -> bool);
    let whole: [Rule<'_>; 6] = [
        ("are unreachable", &|node| node.takes != Takes::Unheard),
        ("are cordoned", &|node| node.takes != Takes::Cordoned),
        ("are starting", &|node| node.takes != Takes::Untold),
        ("are in another zone", &|node| in_zone(node, request)),
        ("lack a required label", &|node| has_all(&node.labels, ask.labels)),
        (no_model(state, ask), &accepted),
    ];
    let fitting: [Rule<'_>; 4] = [
        ("have no matching GPU free", &|node| free(node) > 0),
        ("have too few matching GPUs free", &|node| free(node) >= together),
        ("have insufficient CPU", &|node| {
            machine(node).cpu_milli >= times(request.cpu_milli_per_device)
        }),
        ("have insufficient memory", &|node| {
            machine(node).memory_mib >= times(request.memory_mib_per_device)
        }),
    ];
    let mut removed = Vec::new();
    let mut told = |what, before: usize, after: usize| {
        if after < before {
            removed.push((what, u32::try_from(before - after).unwrap_or(u32::MAX)));
        }
    };
    let mut nodes: Vec<(&NodeId, &NodePicture)> = picture.each().collect();
    for (what, keeps) in whole {
        let before = nodes.len();
        nodes.retain(|(_, node)| keeps(node));
        told(what, before, nodes.len());
    }
    let before = nodes.len();
    nodes.retain(|(id, _)| !ask.unfit.contains_key(id));
    told("cannot run its sandbox, image or volumes", before, nodes.len());
    // The remaining filters consider only devices that meet the device constraints.
    let narrowed = narrowed(picture, ask);
    let left = nodes.iter().filter_map(|(id, _)| Some(&**narrowed.nodes.get(*id)?));
    let mut left: Vec<&NodePicture> = left.collect();
    told("have no GPU that meets the other constraints", nodes.len(), left.len());
    for (what, keeps) in fitting {
        let before = left.len();
        left.retain(|node| keeps(node));
        told(what, before, left.len());
    }
    removed
}

/// Returns an allocation's distinct models, sorted.
#[must_use]
pub fn models_of(state: &State, allocation: &Allocation) -> Vec<ModelName> {
    let slots = allocation.devices.iter().filter_map(|device| state.devices.get(device));
    let mut models: Vec<ModelName> = slots.map(|slot| slot.device.model.clone()).collect();
    models.sort();
    models.dedup();
    models
}
