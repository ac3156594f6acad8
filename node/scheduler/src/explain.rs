//! Dry-run scheduling for `holdfast plan` and `holdfast why`: where a request would run, or which constraints block it.
//!
//! Uses the scheduler's own planner, so the result matches a real placement. Nothing is allocated.

use std::collections::BTreeSet;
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

use crate::cluster_view::{Availability, ClusterView, NodeView};
use crate::demand::Demand;
use crate::fit::{count, in_zone, narrowed};
use crate::limits::Limits;
use crate::pack::WHOLE;
use crate::pack::knobs::LEASES;
use crate::pack::mix::Mix;
use crate::packing::{Packing, mix_request};
use crate::plan::find;
use crate::preempt::{Scope, priority_victims, victims};
use crate::reason::{Reason, max_fit_now};
use crate::reserve::{BackfillHold, earliest_for, end_for};
use crate::{HOLD_TRIES_MAX, PLANNED_MAX, calendar, cpu_only, forecast, limits, queue, reclaim, request};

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
pub fn new_lease(
    state: &State,
    tenant: &TenantId,
    request: &ResourceRequest,
    conditions: &[Condition],
    precedence: Precedence,
    length: Span,
) -> Explanation {
    new_lease_with_fields(state, tenant, (request, conditions, Fields::NONE), precedence, length)
}

/// As [`new_lease`], honouring optional fields.
#[must_use]
pub fn new_lease_with_fields(
    state: &State,
    tenant: &TenantId,
    (request, conditions, fields): (&ResourceRequest, &[Condition], &Fields),
    precedence: Precedence,
    length: Span,
) -> Explanation {
    // `applied.stamp` is the cluster time of the last applied entry.
    let before = state.queue_before(state.applied.stamp, tenant, precedence.plan, precedence.priority);
    let plan = precedence.plan;
    let quota = state
        .tenants
        .get(tenant)
        .map_or(u32::MAX, |tenant| tenant.quota.devices_max.saturating_sub(tenant.held));
    let mut demand = request::of_new(state, (request, conditions), plan);
    demand = Demand::new(state, demand.base, tenant, fields);
    demand.devices_max = demand.devices_max.min(quota);
    let claim = claimed(conditions);
    let blocker = match claim {
        Some(_) => None,
        None => {
            let billed = state.billed_range(request, conditions, None);
            limits::narrow_request(state, tenant, plan, *billed.end(), &mut demand).err()
        }
    };
    let until = state.applied.stamp.plus(Span(START_MS)).plus(length);
    if request.is_cpu_only() {
        return explain_cpu_only(state, tenant, &demand, blocker, until);
    }
    let mut ahead = state.queue(state.applied.stamp, before);
    ahead.truncate(before);
    let position = QueuePosition { ahead, length, until };
    explain(state, &demand, (precedence, blocker), claim, &position)
}

/// Explains a waiting lease.
#[must_use]
pub fn lease(state: &State, lease: &Lease) -> Explanation {
    let now = state.applied.stamp;
    let mut demand = request::of(state, lease).backing_off(state, lease, now);
    let claim = state.claim_of(lease.id());
    let blocker = match claim {
        Some(_) => None,
        None => Limits::default().narrow(state, lease, &mut demand).err(),
    };
    let not_ready = request::ready(state, &mut Limits::default(), lease, now).err();
    let blocker = crate::failover::reason(state, lease, now)
        .or(not_ready)
        .filter(|reason| matches!(reason, Reason::Billing(_) | Reason::Unfit { .. }))
        .or(blocker);
    if demand.request.is_cpu_only() {
        return explain_cpu_only(
            state,
            &lease.requested.tenant,
            &demand,
            blocker,
            state.lasts_until(lease, now),
        );
    }
    let index_in = |queue: &[&Arc<Lease>]| queue.iter().position(|waiting| waiting.id() == lease.id());
    let mut ahead = queue::head(state, PLANNED_MAX, |head| index_in(head).is_some());
    ahead.truncate(index_in(&ahead).unwrap_or(usize::MAX));
    let position = QueuePosition {
        ahead,
        length: state.time_needed(lease),
        until: state.lasts_until(lease, now),
    };
    let may_reclaim = blocker.is_none() && state.is_guaranteed(lease);
    let mut explanation = explain(state, &demand, (lease.precedence(), blocker), claim, &position);
    if may_reclaim
        && explanation.allocations.is_empty()
        && let Some(planned) = reclaim::plan(&calendar::unreserved(state, now), &demand, &BTreeSet::new(), now)
        && let Some(deadline) = planned.deadline(state, lease, now)
    {
        (explanation.give_way, explanation.earliest) = (count(planned.victims.iter()), Some(deadline));
        explanation.reason = Some(Reason::Awaits {
            leases: planned.victims,
        });
    }
    explanation
}

fn explain_cpu_only(
    state: &State,
    tenant: &TenantId,
    demand: &Demand<'_>,
    blocker: Option<Reason>,
    until: Timestamp,
) -> Explanation {
    let from = state.applied.stamp;
    let search = cpu_only::search(state, tenant, demand, &[], Window { from, until });
    let found = blocker.map_or(search.found, Err);
    Explanation {
        allocations: found.clone().unwrap_or_default(),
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
struct QueuePosition<'a> {
    /// The leases ahead of it, in order.
    ahead: Vec<&'a Arc<Lease>>,
    length: Span,
    /// Its latest end time if it started now.
    until: Timestamp,
}

/// Returns the backfill hold of a lease ahead, if the request would still be running when the hold starts.
fn conflicting_hold(
    state: &State,
    view: &ClusterView,
    position: &QueuePosition<'_>,
    now: Timestamp,
) -> Option<BackfillHold> {
    let with_gpus = position
        .ahead
        .iter()
        .filter(|lease| !lease.requested.request.is_cpu_only());
    let hold = with_gpus.take(HOLD_TRIES_MAX).find_map(|waiting| {
        let mut demand = request::of(state, waiting);
        let is_limited = Limits::default().narrow(state, waiting, &mut demand).is_err();
        let gets_hold =
            !is_limited && state.claim_of(waiting.id()).is_none() && demand.devices_max >= demand.request.devices_min;
        gets_hold.then(|| earliest_for(state, view, &demand, now)).flatten()
    });
    hold.filter(|hold| now.plus(position.length) > hold.from)
}

/// Plans a GPU request. `blocker` is a reason to wait other than capacity, such as a tenant's limit, and `claim` the
/// reservation that it would run on.
fn explain(
    state: &State,
    demand: &Demand<'_>,
    (precedence, blocker): (Precedence, Option<Reason>),
    claim: Option<ReservationId>,
    position: &QueuePosition<'_>,
) -> Explanation {
    let (now, until) = (state.applied.stamp, position.until);
    let reserved = claim.and_then(|claim| state.reservations.get(&claim));
    // A record's `made` is the reservation itself.
    let reservation_start = reserved
        .map(|record| record.made.window.from)
        .filter(|from| *from > now);
    let blocker = blocker.or_else(|| {
        let (reservation, from) = (claim?, reservation_start?);
        Some(Reason::Reserved { reservation, from })
    });
    let mut view = ClusterView::of(state);
    match reserved {
        Some(reserved) => calendar::restrict_to(&mut view, state, reserved),
        None => calendar::mark_reserved(&mut view, state, Window { from: now, until }, now),
    }
    // Learning the request mix visits every lease and only ranks feasible placements, so check feasibility first.
    let fits = blocker.is_none() && find(&view, None, demand).is_some();
    let mut found = fits
        .then(|| find(&view, Some(&mut packing(state, &view)), demand))
        .flatten();
    // The free devices may be held for a lease ahead in the queue.
    let held = match (&found, claim) {
        (Some(_), None) => conflicting_hold(state, &view, position, now),
        _ => None,
    };
    if let Some(hold) = &held {
        view.grant(hold.lease, WHOLE, &hold.allocations);
        found = find(&view, None, demand);
    }
    let hold_reason = held
        .filter(|_| found.is_none())
        .map(|hold| Reason::Kept { lease: hold.lease });
    let preempted = match (&found, &blocker, claim) {
        (None, None, None) => count_victims(state, &view, demand, precedence, now),
        _ => 0,
    };
    Explanation {
        give_way: preempted,
        before: position.ahead.len(),
        earliest: match (&found, &blocker) {
            (Some(_), _) => Some(now),
            (None, _) if position.ahead.iter().any(|ahead| competes(state, ahead, demand, claim)) => {
                let is_unblocked = blocker.is_none() && claim.is_none();
                is_unblocked
                    .then(|| forecast::start_time_behind(state, now, &position.ahead, demand))
                    .flatten()
            }
            // Other tenants' leases ending would not unblock it.
            (None, Some(_)) => reservation_start,
            (None, None) => {
                let ends = earliest_for(state, &view, demand, now).map(|hold| hold.from);
                let after_reserved = after_reservations(state, demand, claim, Window { from: now, until });
                ends.into_iter().chain(after_reserved).min()
            }
        },
        reason: blocker
            .or(hold_reason)
            .or_else(|| found.is_none().then(|| request::wait_reason(state, &view, demand))),
        allocations: found.unwrap_or_default(),
        nodes: count(view.nodes.iter()),
        removed: filter_counts(state, &view, demand),
        largest: max_fit_now(&view, demand),
    }
}

fn packing(state: &State, view: &ClusterView) -> Packing {
    let (mut mix, models) = (Mix::new(), view.models());
    for (id, lease) in state
        .leases
        .iter()
        .filter(|(_, lease)| !lease.requested.request.is_cpu_only())
    {
        let request = mix_request(&models, &lease.requested.request, state.milli_of(*id));
        mix.learn(&request, LEASES.remembered_max);
    }
    Packing::of(view, &mix)
}

/// Whether a waiting lease may take GPUs that a request could use.
fn competes(state: &State, lease: &Lease, demand: &Demand<'_>, claim: Option<ReservationId>) -> bool {
    let models = &lease.requested.request.models;
    (models.is_empty() || models.iter().any(|model| demand.models.contains(model)))
        && state.claim_of(lease.id()) == claim
        && !lease.requested.request.is_cpu_only()
}

/// Counts the leases that a request would preempt: only spot leases, if those suffice.
fn count_victims(
    state: &State,
    view: &ClusterView,
    demand: &Demand<'_>,
    precedence: Precedence,
    now: Timestamp,
) -> u32 {
    // The cluster version (`level`) is too old for preemption.
    if state.cluster.level < LEVEL {
        return 0;
    }
    match victims(state, view, demand, (precedence, Scope::Spot), now) {
        none if none.is_empty() && state.preemption.is_some() => {
            count(priority_victims(state, view, demand, precedence, now).iter())
        }
        spot => count(spot.iter()),
    }
}

/// Returns the start time of a lease that must also wait for reservations to end.
fn after_reservations(
    state: &State,
    demand: &Demand<'_>,
    claim: Option<ReservationId>,
    window: Window,
) -> Option<Timestamp> {
    let is_applicable = claim.is_none() && !state.reservations.is_empty();
    is_applicable
        .then(|| calendar::later_start(state, demand, window, window.from, &end_for(state, demand.lease)))
        .flatten()
}

fn no_model_message(state: &State, demand: &Demand<'_>) -> &'static str {
    match state.lease_fields(demand.lease).spot_ceiling_micros {
        Some(_) => "have no matching GPU model within its price ceiling",
        None => "have no matching GPU model",
    }
}

/// Applies the constraints in order, and counts the nodes that each one filters out.
fn filter_counts(state: &State, view: &ClusterView, demand: &Demand<'_>) -> Vec<(&'static str, u32)> {
    let request = demand.request;
    let accepted = |node: &NodeView| node.devices.iter().any(|device| demand.models.contains(&device.model));
    let free = |node: &NodeView| count(node.free_for(demand.lease, demand.milli, &demand.models));
    let available = |node: &NodeView| node.left(demand.lease);
    let devices_per_node = if request.single_node {
        request.devices_min
    } else {
        demand.per_node().unwrap_or(1)
    };
    let per_node_total = |each: u32| each.saturating_mul(devices_per_node);
    type Filter<'a> = (&'static str, &'a dyn Fn(&NodeView) -> bool);
    // `takes` says whether a node is schedulable, or why not.
    let node_filters: [Filter<'_>; 6] = [
        ("are unreachable", &|node| node.takes != Availability::Unheard),
        ("are cordoned", &|node| node.takes != Availability::Cordoned),
        ("are starting", &|node| node.takes != Availability::Untold),
        ("are in another zone", &|node| in_zone(node, request)),
        ("lack a required label", &|node| has_all(&node.labels, demand.labels)),
        (no_model_message(state, demand), &accepted),
    ];
    let capacity_filters: [Filter<'_>; 4] = [
        ("have no matching GPU free", &|node| free(node) > 0),
        ("have too few matching GPUs free", &|node| {
            free(node) >= devices_per_node
        }),
        ("have insufficient CPU", &|node| {
            available(node).cpu_milli >= per_node_total(request.cpu_milli_per_device)
        }),
        ("have insufficient memory", &|node| {
            available(node).memory_mib >= per_node_total(request.memory_mib_per_device)
        }),
    ];
    let mut removed = Vec::new();
    let mut record = |what, before: usize, after: usize| {
        if after < before {
            removed.push((what, u32::try_from(before - after).unwrap_or(u32::MAX)));
        }
    };
    let mut nodes: Vec<(&NodeId, &NodeView)> = view.each().collect();
    for (what, passes) in node_filters {
        let before = nodes.len();
        nodes.retain(|(_, node)| passes(node));
        record(what, before, nodes.len());
    }
    let before = nodes.len();
    nodes.retain(|(id, _)| !demand.unfit.contains_key(id));
    record("cannot run its sandbox, image or volumes", before, nodes.len());
    // The remaining filters consider only devices that meet the device constraints.
    let narrowed = narrowed(view, demand);
    let left = nodes.iter().filter_map(|(id, _)| Some(&**narrowed.nodes.get(*id)?));
    let mut left: Vec<&NodeView> = left.collect();
    record("have no GPU that meets the other constraints", nodes.len(), left.len());
    for (what, passes) in capacity_filters {
        let before = left.len();
        left.retain(|node| passes(node));
        record(what, before, left.len());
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

released_names!(explain);
