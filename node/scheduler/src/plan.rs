//! The planner: finds a complete placement for one request in a cluster view, or the reason why none exists.
//!
//! It is pure and deterministic, and the state machine validates its result again. Preferences, strongest first:
//!
//! 1. Nodes that have not failed to launch the lease.
//! 2. For a spread gang, as many zones as possible.
//! 3. The tenant's preferred zones and models.
//! 4. Models in the request's order, or by price.
//! 5. The smallest domain of the network, which the `topology` module finds.
//! 6. Nodes that are not voters.
//! 7. The packer's cheapest single node, or else the fewest nodes, in one zone.
//!
//! The `locality` module then moves ranks to their data, and `connected` avoids nodes that cannot reach each other.

mod connected;
pub(crate) mod locality;
pub(crate) mod spread;
mod topology;

use std::borrow::Cow;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use holdfast_proto::condition::Prefer;
use holdfast_proto::device::ModelName;
use holdfast_proto::id::{DeviceId, NodeId, ZoneId};
use holdfast_proto::lease::Spread;
use holdfast_proto::placement::Allocation;

use crate::cluster_view::{Availability, ClusterView, DeviceView, NodeView};
pub use crate::demand::BaseDemand;
use crate::demand::Demand;
use crate::fit::{is_accepted, model_sets, narrowed, offer};
use crate::gang::{GangSpec, Offer, distribute_evenly};
use crate::pack::WHOLE;
use crate::pack::mix::Mix;
use crate::packing::Packing;
use crate::reason::{Reason, diagnose};

/// Plans one lease.
///
/// # Errors
/// Returns the reason why the lease must wait.
pub fn plan(view: &ClusterView, demand: &BaseDemand<'_>) -> Result<Vec<Allocation>, Reason> {
    let demand = &Demand::from(demand.clone());
    let mut packing = Packing::of(view, &Mix::new());
    find(view, Some(&mut packing), demand).ok_or_else(|| diagnose(view, demand))
}

/// Finds a complete placement: on the cheapest single node if one fits, or else across several.
pub(crate) fn find(view: &ClusterView, packing: Option<&mut Packing>, demand: &Demand<'_>) -> Option<Vec<Allocation>> {
    let plan = connected::repair(view, demand, find_preferred(view, packing, demand)?)?;
    Some(topology::number_ranks(demand, plan))
}

fn find_preferred(view: &ClusterView, packing: Option<&mut Packing>, demand: &Demand<'_>) -> Option<Vec<Allocation>> {
    // The view does not track leases without GPUs, so they get neither a forecast nor a backfill hold.
    if demand.request.is_cpu_only() {
        return None;
    }
    let plan = find_safest(view, packing, demand)?;
    let plan = spread::improve(view, demand, plan);
    if !plan.iter().any(|member| demand.failed_on.contains(&member.node)) {
        return Some(plan);
    }
    // Avoiding a node that failed to launch it outranks every preference: zone, model, price and GPU risk.
    let mut others = view.nodes.clone();
    others.retain(|node, _| !demand.failed_on.contains(node));
    find_safest(&view.with(others), None, demand).or(Some(plan))
}

/// Finds a placement, without GPUs at risk of failure if possible.
pub(crate) fn find_safest(
    view: &ClusterView,
    packing: Option<&mut Packing>,
    demand: &Demand<'_>,
) -> Option<Vec<Allocation>> {
    let plan = find_any(view, packing, demand)?;
    if !demand.is_risky(&plan) {
        return Some(plan);
    }
    let mut safe = view.nodes.clone();
    for node in safe
        .values_mut()
        .filter(|node| node.devices.iter().any(|device| demand.avoids(device.id)))
    {
        node.devices.retain(|device| !demand.avoids(device.id));
    }
    // Most warnings never lead to a failure, so use a GPU at risk rather than wait.
    find_any(&view.with(safe), None, demand).or(Some(plan))
}

fn find_any(view: &ClusterView, packing: Option<&mut Packing>, demand: &Demand<'_>) -> Option<Vec<Allocation>> {
    // The packer does not support device constraints or excluded nodes.
    let packing = packing.filter(|_| demand.only.is_none() && demand.unfit.is_empty());
    let view = narrowed(view, demand);
    let (view, plan) = match &demand.groups {
        Some(groups) => {
            let (group, plan) = topology::best_group(&view, demand, groups)?;
            (Cow::Owned(group), plan)
        }
        None => {
            let plan = search(&view, packing, demand)?;
            (view, plan)
        }
    };
    Some(topology::tighten(&view, demand, plan))
}

/// Each rank's node and device count.
type Shares = Vec<(NodeId, u32)>;

fn gang_spec(demand: &Demand<'_>) -> GangSpec {
    GangSpec {
        least: demand.request.devices_min.max(1),
        most: demand.devices_max.max(demand.request.devices_min).max(1),
        single_node: demand.single_node,
        spread: demand.request.spread,
    }
}

fn search(view: &ClusterView, packing: Option<&mut Packing>, demand: &Demand<'_>) -> Option<Vec<Allocation>> {
    let plan = best_fit(view, packing, demand)?;
    Some(locality::improve(view, demand, &plan).unwrap_or(plan))
}

/// Tries the model and zone choices in order, each on growing tiers of nodes. Within a choice, the placement with the
/// most devices wins (`largest`); across choices, the first with the most zones (`widest`).
fn best_fit(view: &ClusterView, mut packing: Option<&mut Packing>, demand: &Demand<'_>) -> Option<Vec<Allocation>> {
    let spec = gang_spec(demand);
    let is_colocated = spec.single_node || spec.spread == Spread::Pack || spec.most == 1;
    // The packer does not know that a lease may reuse the resources of its earlier epoch.
    if view.holds(demand.lease) {
        packing = None;
    }
    let uses_packer = is_colocated && spec.least == spec.most && demand.per_node().is_none();
    let by_preference = demand.prefer.map(|prefer| best_first(demand, prefer));
    let demand = by_preference.as_ref().unwrap_or(demand);
    let mut choices = choices(view, demand);
    if let Some(packing) = packing.as_deref_mut() {
        // The cheapest models are often fully allocated. Skip them without scanning the nodes.
        choices.retain(|(models, _)| packing.has_room(demand, models));
    }
    let mut packing = packing.filter(|_| uses_packer);
    if let Some((packing, (models, zones))) = packing.as_deref_mut().zip(choices.first()) {
        // Fast path: most leases fit on one node of the first tier.
        let allowed = |id: NodeId| {
            view.nodes
                .get(&id)
                .is_some_and(|node| is_first_tier(id, node, demand, *zones))
        };
        if let Some(allocations) = packed(view, packing, demand, spec.most, models, &allowed) {
            return Some(allocations);
        }
    }
    let tiers = tiers(view, demand);
    let zones_max = max_zones(&tiers, demand, spec);
    let mut widest: Option<(usize, Vec<Allocation>)> = None;
    for (models, zones) in choices {
        let mut largest: Option<((u32, usize), Shares)> = None;
        for tier in &tiers {
            let failed = || tier.iter().any(|(id, _)| demand.failed_on.contains(id));
            if largest.is_some() && failed() {
                break;
            }
            let tier = in_zones(tier, demand, zones);
            let packed = packing.as_deref_mut().and_then(|packing| {
                let allowed = |node: NodeId| tier.binary_search_by_key(&node, |(id, _)| **id).is_ok();
                packed(view, packing, demand, spec.most, models, &allowed)
            });
            if packed.is_some() {
                return packed;
            }
            let offers: Vec<Offer<'_>> = tier
                .iter()
                .map(|(id, node)| offer(**id, node, demand, models))
                .collect();
            if let Some(shares) = distribute_evenly(offers, spec, demand.per_node()) {
                let devices: u32 = shares.iter().map(|(_, device_count)| device_count).sum();
                let score = (devices, zones_spanned(view, spec, &shares));
                if largest.as_ref().is_none_or(|(most, _)| score > *most) {
                    largest = Some((score, shares));
                }
                // Otherwise the next tier may give an elastic lease more devices, or a spread gang more zones.
                if score == (spec.most, zones_max) {
                    break;
                }
            }
        }
        if let Some(((_, zone_count), shares)) = largest
            && widest.as_ref().is_none_or(|(most, _)| zone_count > *most)
        {
            widest = Some((zone_count, allocations(view, demand, models, &shares)));
        }
        if widest.as_ref().is_some_and(|(zone_count, _)| *zone_count >= zones_max) {
            break;
        }
    }
    widest.map(|(_, allocations)| allocations)
}

/// Returns the maximum number of zones that a spread gang could span, or 0 if it is not spread.
fn max_zones(tiers: &[Tier<'_>], demand: &Demand<'_>, spec: GangSpec) -> usize {
    if spec.spread == Spread::Pack || spec.single_node {
        return 0;
    }
    let open = tiers.iter().flatten();
    let zones = open.filter(|(id, node)| offer(**id, node, demand, &demand.models).fits > 0);
    let zones: BTreeSet<&ZoneId> = zones.map(|(_, node)| &node.zone).collect();
    zones.len().min(demand.fields.nodes.unwrap_or(spec.most) as usize)
}

/// Returns the number of zones that `shares` span, or 0 if the gang is not spread.
fn zones_spanned(view: &ClusterView, spec: GangSpec, shares: &[(NodeId, u32)]) -> usize {
    if spec.spread == Spread::Pack || spec.single_node {
        return 0;
    }
    let zones: BTreeSet<&ZoneId> = shares.iter().map(|(node, _)| &view.nodes[node].zone).collect();
    zones.len()
}

/// Places the lease on the packer's cheapest node, if any single node fits.
fn packed(
    view: &ClusterView,
    packing: &mut Packing,
    demand: &Demand<'_>,
    devices: u32,
    models: &[ModelName],
    allowed: &dyn Fn(NodeId) -> bool,
) -> Option<Vec<Allocation>> {
    let node = packing.node_for(demand, devices, models, allowed)?;
    let mut allocations = allocations(view, demand, models, &[(node, devices)]);
    let device = packing.fractional_device(view, node, demand, models);
    if let (Some(device), Some(allocation)) = (device, allocations.first_mut()) {
        allocation.devices = vec![device];
    }
    Some(allocations)
}

/// Returns the demand with its models sorted by preference.
fn best_first<'a>(demand: &Demand<'a>, prefer: &Prefer) -> Demand<'a> {
    let mut demand = demand.clone();
    if !prefer.models.is_empty() {
        demand.models.sort_by_key(|model| Reverse(prefer.of_model(model)));
        // No models tie for first place (`alike`), so bin packing cannot override the preference.
        demand.alike = 1;
    }
    demand
}

/// Returns the pairs of model set and minimum zone weight to try, highest total weight first. A set has the weight of
/// its least preferred model.
fn choices<'a>(view: &ClusterView, demand: &'a Demand<'_>) -> Vec<(&'a [ModelName], u16)> {
    let Some(prefer) = demand.prefer else {
        return model_sets(demand).map(|models| (models, 0)).collect();
    };
    let zones: BTreeSet<u16> = view.nodes.values().map(|node| prefer.of_zone(&node.zone)).collect();
    let zones: BTreeSet<u16> = zones.into_iter().chain([0]).collect();
    let mut choices: Vec<(&[ModelName], u16)> = Vec::new();
    for models in model_sets(demand) {
        choices.extend(zones.iter().rev().map(|zones| (models, *zones)));
    }
    let weight = |models: &[ModelName]| models.last().map_or(0, |model| prefer.of_model(model));
    choices.sort_by_key(|(models, zones)| Reverse(u32::from(weight(models)) + u32::from(*zones)));
    choices
}

/// The nodes of a tier in zones of at least this weight.
fn in_zones<'t, 'a>(tier: &'t Tier<'a>, demand: &Demand<'_>, weight_min: u16) -> Cow<'t, Tier<'a>> {
    if weight_min == 0 {
        return Cow::Borrowed(tier);
    }
    let weight = |zone: &ZoneId| demand.prefer.map_or(0, |prefer| prefer.of_zone(zone));
    let nodes = tier.iter().filter(|(_, node)| weight(&node.zone) >= weight_min);
    Cow::Owned(nodes.copied().collect())
}

type Tier<'a> = Vec<(&'a NodeId, &'a NodeView)>;

/// Whether a node is in the first tier, and in a zone of at least this weight.
fn is_first_tier(id: NodeId, node: &NodeView, demand: &Demand<'_>, weight_min: u16) -> bool {
    let weight = demand.prefer.map_or(0, |prefer| prefer.of_zone(&node.zone));
    is_eligible(node, demand) && !node.votes && !demand.failed_on.contains(&id) && weight >= weight_min
}

pub(crate) fn is_eligible(node: &NodeView, demand: &Demand<'_>) -> bool {
    // `Availability::Work` means schedulable.
    node.takes == Availability::Work && is_accepted(node, demand)
}

/// Returns growing sets of nodes to try: non-voters, then also voters, then also nodes that failed to launch the lease.
fn tiers<'a>(view: &'a ClusterView, demand: &Demand<'_>) -> Vec<Tier<'a>> {
    let all: Tier<'a> = view.each().filter(|(_, node)| is_eligible(node, demand)).collect();
    let not_failed: Tier<'a> = all
        .iter()
        .filter(|(id, _)| !demand.failed_on.contains(id))
        .copied()
        .collect();
    let best: Tier<'a> = not_failed.iter().filter(|(_, node)| !node.votes).copied().collect();
    let mut tiers = vec![best, not_failed, all];
    tiers.dedup_by_key(|tier| tier.len());
    tiers
}

/// Picks the devices for each rank's node and device count.
pub(crate) fn allocations(
    view: &ClusterView,
    demand: &Demand<'_>,
    models: &[ModelName],
    shares: &[(NodeId, u32)],
) -> Vec<Allocation> {
    let allocation = |(rank, (node, device_count)): (u32, &(NodeId, u32))| Allocation {
        node: *node,
        rank,
        devices: match demand.milli < WHOLE {
            true => fullest(&view.nodes[node], demand, models),
            false => pick(
                view.nodes[node].free_for(demand.lease, demand.milli, models),
                models,
                *device_count,
            ),
        },
        cpu_milli: demand.request.cpu_milli_per_device.saturating_mul(*device_count),
        memory_mib: demand.request.memory_mib_per_device.saturating_mul(*device_count),
    };
    (0..).zip(shares).map(allocation).collect()
}

/// Best fit for a fractional request: the node's fullest device that still has room.
fn fullest(node: &NodeView, demand: &Demand<'_>, models: &[ModelName]) -> Vec<DeviceId> {
    let fits = node.free_for(demand.lease, demand.milli, models);
    let fullest = fits.min_by_key(|device| (device.left(demand.lease), device.id));
    fullest.map(|device| device.id).into_iter().collect()
}

/// Picks devices on one node. Uses the smallest sufficient island of the most preferred model that has one. Otherwise
/// takes islands by model preference, largest first.
fn pick<'a>(free: impl Iterator<Item = &'a DeviceView>, models: &[ModelName], wanted: u32) -> Vec<DeviceId> {
    let wanted = wanted as usize;
    let mut groups: BTreeMap<(usize, u16), Vec<DeviceId>> = BTreeMap::new();
    for device in free {
        let preference = models
            .iter()
            .position(|model| *model == device.model)
            .unwrap_or(models.len());
        groups.entry((preference, device.island)).or_default().push(device.id);
    }
    let sufficient = groups.iter().filter(|(_, devices)| devices.len() >= wanted);
    let tightest = sufficient.min_by_key(|((preference, island), devices)| (*preference, devices.len(), *island));
    let mut picked: Vec<DeviceId> = match tightest {
        Some((_, devices)) => devices.iter().take(wanted).copied().collect(),
        None => {
            let mut groups: Vec<_> = groups.into_iter().collect();
            groups.sort_by_key(|((preference, island), devices)| (*preference, Reverse(devices.len()), *island));
            groups
                .into_iter()
                .flat_map(|(_, devices)| devices)
                .take(wanted)
                .collect()
        }
    };
    assert_eq!(picked.len(), wanted, "offered devices must be free");
    picked.sort_unstable();
    picked
}

released_names!(plan);
