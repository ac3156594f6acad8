//! Placement by network: a gang goes into the smallest domain that fits, and its ranks are numbered along the network.
//!
//! A gang never waits for a smaller domain, and never gives up GPUs, a better model, a preferred zone or a surviving rank
//! for one. A replacement therefore goes into the smallest domain that has the survivors and room.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use holdfast_proto::id::{Name, NodeId};
use holdfast_proto::lease::Spread;
use holdfast_proto::placement::Allocation;
use holdfast_storage::machine::State;

use super::{is_eligible, locality, search};
use crate::cluster_view::ClusterView;
use crate::demand::{Demand, Network};
use crate::fit::{offer, within};

/// What outranks the network, strongest first. Less is better.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Cost {
    uses_failed_node: bool,
    devices: Reverse<usize>,
    zone_weight: Reverse<Option<u16>>,
    model_positions: Vec<usize>,
    survivors: Reverse<usize>,
    zones: isize,
}

impl Cost {
    fn of(view: &ClusterView, demand: &Demand<'_>, plan: &[Allocation]) -> Self {
        let zones: BTreeSet<_> = plan.iter().map(|member| &view.nodes[&member.node].zone).collect();
        let weights = zones.iter().filter_map(|zone| Some(demand.prefer?.of_zone(zone)));
        let sign = if demand.request.spread == Spread::Pack { 1 } else { -1 };
        Self {
            uses_failed_node: plan.iter().any(|member| demand.failed_on.contains(&member.node)),
            devices: Reverse(plan.iter().map(|member| member.devices.len()).sum()),
            zone_weight: Reverse(weights.min()),
            model_positions: locality::model_positions(view, demand, plan),
            survivors: Reverse(locality::survivors(demand, plan)),
            zones: sign * zones.len().cast_signed(),
        }
    }
}

/// Counts the GPUs that a lease could get on these nodes.
fn room(view: &ClusterView, demand: &Demand<'_>, nodes: &[NodeId]) -> u32 {
    let known = nodes.iter().filter_map(|id| Some((*id, view.nodes.get(id)?)));
    let eligible = known.filter(|(_, node)| is_eligible(node, demand));
    eligible
        .map(|(id, node)| offer(id, node, demand, &demand.models).fits)
        .sum()
}

/// Returns the best plan that stays within one of `groups`, with a view of that group. Among equals, it takes the fewest
/// nodes and then the fullest group, which keeps emptier ones for larger gangs.
pub(super) fn best_group(
    view: &ClusterView,
    demand: &Demand<'_>,
    groups: &[Vec<NodeId>],
) -> Option<(ClusterView, Vec<Allocation>)> {
    let plans = groups.iter().filter_map(|nodes| {
        let room = room(view, demand, nodes);
        let group = (room >= demand.request.devices_min).then(|| within(view, nodes))?;
        let plan = search(&group, None, demand)?;
        Some(((Cost::of(view, demand, &plan), plan.len(), room), (group, plan)))
    });
    Some(plans.min_by(|(one, _), (other, _)| one.cmp(other))?.1)
}

/// Returns a plan that costs no more than `plan`, in the smallest domain and on the fewest domains below it.
pub(super) fn tighten(view: &ClusterView, demand: &Demand<'_>, plan: Vec<Allocation>) -> Vec<Allocation> {
    let is_packed_gang = plan.len() > 1 && demand.request.spread == Spread::Pack;
    let Some(Network(state)) = demand.network.filter(|_| is_packed_gang) else {
        return plan;
    };
    let (levels, cost) = (state.levels(), Cost::of(view, demand, &plan));
    let in_one_domain = |(height, level)| {
        let (domain, plan) = best_group(view, demand, &state.by_domain(view.nodes.keys().copied(), level))?;
        (Cost::of(view, demand, &plan) <= cost).then_some((height, (domain, plan)))
    };
    let smallest = levels.iter().enumerate().find_map(in_one_domain);
    let (height, mut best) = smallest.unwrap_or_else(|| (levels.len(), (view.clone(), plan)));
    for level in levels[..height].iter().rev() {
        best = on_fewest_domains(state, demand, level, best);
    }
    best.1
}

/// Restricts a view and its plan to the fewest domains of a level: those with survivors, and then the emptiest.
fn on_fewest_domains(
    state: &State,
    demand: &Demand<'_>,
    level: &Name,
    (view, plan): (ClusterView, Vec<Allocation>),
) -> (ClusterView, Vec<Allocation>) {
    let survivors: BTreeSet<NodeId> = locality::surviving_nodes(demand, &plan).collect();
    let mut domains = state.by_domain(view.nodes.keys().copied(), level);
    domains.sort_by_cached_key(|nodes| {
        Reverse((
            nodes.iter().any(|node| survivors.contains(node)),
            room(&view, demand, nodes),
        ))
    });
    let cost = Cost::of(&view, demand, &plan);
    let on_first = |count: usize| {
        let part = within(&view, &domains[..count].concat());
        let plan = search(&part, None, demand).filter(|plan| Cost::of(&view, demand, plan) <= cost)?;
        Some((part, plan))
    };
    let too_few = Vec::from_iter(0..domains.len()).partition_point(|count| on_first(*count).is_none());
    on_first(too_few).unwrap_or((view, plan))
}

/// Makes the ranks of each domain consecutive, unless that would take a rank from its data.
pub(super) fn number_ranks(demand: &Demand<'_>, mut plan: Vec<Allocation>) -> Vec<Allocation> {
    let Some(Network(state)) = demand
        .network
        .filter(|_| plan.len() > 2 && !locality::pins_ranks(demand, &plan))
    else {
        return plan;
    };
    // Each sort is stable, so a larger domain keeps the order of the smaller ones inside it.
    for level in state.levels() {
        let order = state.by_domain(plan.iter().map(|member| member.node), level).concat();
        let positions: BTreeMap<NodeId, usize> = order.into_iter().zip(0..).collect();
        plan.sort_by_key(|member| positions[&member.node]);
    }
    (0..).zip(&mut plan).for_each(|(rank, member)| member.rank = rank);
    plan
}
