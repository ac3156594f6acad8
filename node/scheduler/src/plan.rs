//! The planner: finds a complete placement for one request in a cluster view, or the reason why none exists.
//!
//! It is pure and deterministic, and `decide` validates its result again. Preferences, strongest first:
//!
//! 1. Nodes that the lease does not avoid.
//! 2. For a spread gang, as many zones as possible.
//! 3. The tenant's preferred zones and models.
//! 4. Models in the request's order, or by price.
//! 5. Nodes that are not voters.
//! 6. The packer's cheapest single node, or else the fewest nodes, in one zone.
//!
//! The `locality` module then moves ranks to their data.

pub(crate) mod locality;
pub(crate) mod spread;

use std::borrow::Cow;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use holdfast_proto::condition::Prefer;
use holdfast_proto::device::ModelName;
use holdfast_proto::id::{DeviceId, NodeId, ZoneId};
use holdfast_proto::lease::Spread;
use holdfast_proto::placement::Allocation;

use crate::cluster_view::{DevicePicture, NodePicture, Picture, Takes};
pub use crate::demand::Ask;
use crate::demand::Demand;
use crate::fit::{is_accepted, model_sets, narrowed, offer, within};
use crate::gang::{Offer, Want, lay_evenly};
use crate::pack::WHOLE;
use crate::pack::mix::Mix;
use crate::packing::Packing;
use crate::reason::{Reason, why};

/// Plans one lease.
///
/// # Errors
/// Returns the reason why the lease must wait.
pub fn plan(picture: &Picture, ask: &Ask<'_>) -> Result<Vec<Allocation>, Reason> {
    let ask = &Demand::from(ask.clone());
    let mut packing = Packing::of(picture, &Mix::new());
    find(picture, Some(&mut packing), ask).ok_or_else(|| why(picture, ask))
}

/// Finds a complete placement: on the cheapest single node if one fits, or else across several.
pub(crate) fn find(picture: &Picture, packing: Option<&mut Packing>, ask: &Demand<'_>) -> Option<Vec<Allocation>> {
    // The view does not track leases without GPUs, so they get neither a forecast nor a backfill hold.
    if ask.request.is_cpu_only() {
        return None;
    }
    let plan = find_safest(picture, packing, ask)?;
    let plan = spread::improve(picture, ask, plan);
    if !plan.iter().any(|member| ask.failed_on.contains(&member.node)) {
        return Some(plan);
    }
    // Leaving an avoided node outranks every preference: zone, model, price and GPU risk.
    let mut others = picture.nodes.clone();
    others.retain(|node, _| !ask.failed_on.contains(node));
    find_safest(&picture.with(others), None, ask).or(Some(plan))
}

pub(crate) fn find_safest(
    picture: &Picture,
    packing: Option<&mut Packing>,
    ask: &Demand<'_>,
) -> Option<Vec<Allocation>> {
    let plan = find_any(picture, packing, ask)?;
    if !ask.is_risky(&plan) {
        return Some(plan);
    }
    let mut safe = picture.nodes.clone();
    for node in safe
        .values_mut()
        .filter(|node| node.devices.iter().any(|device| ask.avoids(device.id)))
    {
        node.devices.retain(|device| !ask.avoids(device.id));
    }
    // Most warnings never lead to a failure, so use a GPU at risk rather than wait.
    find_any(&picture.with(safe), None, ask).or(Some(plan))
}

fn find_any(picture: &Picture, packing: Option<&mut Packing>, ask: &Demand<'_>) -> Option<Vec<Allocation>> {
    if let Some(fabrics) = &ask.fabrics {
        let plans = fabrics
            .iter()
            .filter_map(|nodes| search(&narrowed(&within(picture, nodes), ask), None, ask));
        return plans.min_by_key(|plan| {
            let avoided = plan.iter().any(|member| ask.failed_on.contains(&member.node));
            (
                avoided,
                Reverse(plan.iter().map(|member| member.devices.len()).sum::<usize>()),
                Reverse(locality::survivors(ask, plan)),
                plan.len(),
            )
        });
    }
    match ask.only {
        None if ask.unfit.is_empty() => search(picture, packing, ask),
        // The packer does not support device constraints or excluded nodes.
        _ => search(&narrowed(picture, ask), None, ask),
    }
}

/// Each rank's node and device count.
type Shares = Vec<(NodeId, u32)>;

fn want(ask: &Demand<'_>) -> Want {
    Want {
        least: ask.request.devices_min.max(1),
        most: ask.devices_max.max(ask.request.devices_min).max(1),
        single_node: ask.single_node,
        spread: ask.request.spread,
    }
}

fn search(picture: &Picture, packing: Option<&mut Packing>, ask: &Demand<'_>) -> Option<Vec<Allocation>> {
    let plan = best_fit(picture, packing, ask)?;
    Some(locality::improve(picture, ask, &plan).unwrap_or(plan))
}

fn best_fit(picture: &Picture, mut packing: Option<&mut Packing>, ask: &Demand<'_>) -> Option<Vec<Allocation>> {
    let want = want(ask);
    let together = want.single_node || want.spread == Spread::Pack || want.most == 1;
    // The packer does not know that a lease may reuse the resources of its earlier epoch.
    if picture.holds(ask.lease) {
        packing = None;
    }
    let packs = together && want.least == want.most && ask.per_node().is_none();
    let preferring;
    let ask = match ask.prefer {
        None => ask,
        Some(prefer) => {
            preferring = best_first(ask, prefer);
            &preferring
        }
    };
    let mut choices = choices(picture, ask);
    if let Some(packing) = packing.as_deref_mut() {
        // The cheapest models are often fully allocated. Skip them without scanning the nodes.
        choices.retain(|(models, _)| packing.has_room(ask, models));
    }
    let mut packing = packing.filter(|_| packs);
    if let Some((packing, (models, zones))) = packing.as_deref_mut().zip(choices.first()) {
        // Fast path: most leases fit on one node of the first tier.
        let may = |id: NodeId| {
            picture
                .nodes
                .get(&id)
                .is_some_and(|node| is_best(id, node, ask, *zones))
        };
        if let Some(allocations) = packed(picture, packing, ask, want.most, models, &may) {
            return Some(allocations);
        }
    }
    let tiers = tiers(picture, ask);
    let reach = reach(&tiers, ask, want);
    let mut widest: Option<(usize, Vec<Allocation>)> = None;
    for (models, zones) in choices {
        let mut largest: Option<((u32, usize), Shares)> = None;
        for tier in &tiers {
            let failed = || tier.iter().any(|(id, _)| ask.failed_on.contains(id));
            if largest.is_some() && failed() {
                break;
            }
            let tier = in_zones(tier, ask, zones);
            let packed = packing.as_deref_mut().and_then(|packing| {
                let may = |node: NodeId| tier.binary_search_by_key(&node, |(id, _)| **id).is_ok();
                packed(picture, packing, ask, want.most, models, &may)
            });
            if packed.is_some() {
                return packed;
            }
            let offers: Vec<Offer<'_>> = tier.iter().map(|(id, node)| offer(**id, node, ask, models)).collect();
            if let Some(shares) = lay_evenly(offers, want, ask.per_node()) {
                let devices: u32 = shares.iter().map(|(_, here)| here).sum();
                let worth = (devices, spread_over(picture, want, &shares));
                if largest.as_ref().is_none_or(|(most, _)| worth > *most) {
                    largest = Some((worth, shares));
                }
                // Otherwise the next tier may give an elastic lease more devices, or a spread gang more zones.
                if worth == (want.most, reach) {
                    break;
                }
            }
        }
        if let Some(((_, wide), shares)) = largest
            && widest.as_ref().is_none_or(|(most, _)| wide > *most)
        {
            widest = Some((wide, allocations(picture, ask, models, &shares)));
        }
        if widest.as_ref().is_some_and(|(wide, _)| *wide >= reach) {
            break;
        }
    }
    widest.map(|(_, allocations)| allocations)
}

/// Returns the maximum number of zones that a spread gang could span, or 0 if it is not spread.
fn reach(tiers: &[Tier<'_>], ask: &Demand<'_>, want: Want) -> usize {
    if want.spread == Spread::Pack || want.single_node {
        return 0;
    }
    let open = tiers.iter().flatten();
    let zones = open.filter(|(id, node)| offer(**id, node, ask, &ask.models).fits > 0);
    let zones: BTreeSet<&ZoneId> = zones.map(|(_, node)| &node.zone).collect();
    zones.len().min(ask.fields.nodes.unwrap_or(want.most) as usize)
}

/// Returns the number of zones that `shares` span, or 0 if the gang is not spread.
fn spread_over(picture: &Picture, want: Want, shares: &[(NodeId, u32)]) -> usize {
    if want.spread == Spread::Pack || want.single_node {
        return 0;
    }
    let zones: BTreeSet<&ZoneId> = shares.iter().map(|(node, _)| &picture.nodes[node].zone).collect();
    zones.len()
}

/// Places the lease on the packer's cheapest node, if any single node fits.
fn packed(
    picture: &Picture,
    packing: &mut Packing,
    ask: &Demand<'_>,
    devices: u32,
    models: &[ModelName],
    may: &dyn Fn(NodeId) -> bool,
) -> Option<Vec<Allocation>> {
    let node = packing.node_for(ask, devices, models, may)?;
    let mut allocations = allocations(picture, ask, models, &[(node, devices)]);
    let part = packing.part_of(picture, node, ask, models);
    if let (Some(part), Some(allocation)) = (part, allocations.first_mut()) {
        allocation.devices = vec![part];
    }
    Some(allocations)
}

/// Returns the demand with its models sorted by preference.
fn best_first<'a>(ask: &Demand<'a>, prefer: &Prefer) -> Demand<'a> {
    let mut ask = ask.clone();
    if !prefer.models.is_empty() {
        ask.models.sort_by_key(|model| Reverse(prefer.of_model(model)));
        ask.alike = 1;
    }
    ask
}

/// Returns the pairs of model set and minimum zone weight to try, highest total weight first. A set has the weight of
/// its least preferred model.
fn choices<'a>(picture: &Picture, ask: &'a Demand<'_>) -> Vec<(&'a [ModelName], u16)> {
    let Some(prefer) = ask.prefer else {
        return model_sets(ask).map(|models| (models, 0)).collect();
    };
    let zones: BTreeSet<u16> = picture.nodes.values().map(|node| prefer.of_zone(&node.zone)).collect();
    let zones: BTreeSet<u16> = zones.into_iter().chain([0]).collect();
    let mut choices: Vec<(&[ModelName], u16)> = Vec::new();
    for models in model_sets(ask) {
        choices.extend(zones.iter().rev().map(|zones| (models, *zones)));
    }
    let weight = |models: &[ModelName]| models.last().map_or(0, |model| prefer.of_model(model));
    choices.sort_by_key(|(models, zones)| Reverse(u32::from(weight(models)) + u32::from(*zones)));
    choices
}

/// The nodes of a tier in zones of at least this weight.
fn in_zones<'t, 'a>(tier: &'t Tier<'a>, ask: &Demand<'_>, least: u16) -> Cow<'t, Tier<'a>> {
    if least == 0 {
        return Cow::Borrowed(tier);
    }
    let weight = |zone: &ZoneId| ask.prefer.map_or(0, |prefer| prefer.of_zone(zone));
    let nodes = tier.iter().filter(|(_, node)| weight(&node.zone) >= least);
    Cow::Owned(nodes.copied().collect())
}

type Tier<'a> = Vec<(&'a NodeId, &'a NodePicture)>;

/// Whether a node is in the first tier, and in a zone of at least this weight.
fn is_best(id: NodeId, node: &NodePicture, ask: &Demand<'_>, least: u16) -> bool {
    let weight = ask.prefer.map_or(0, |prefer| prefer.of_zone(&node.zone));
    is_open(node, ask) && !node.votes && !ask.failed_on.contains(&id) && weight >= least
}

pub(crate) fn is_open(node: &NodePicture, ask: &Demand<'_>) -> bool {
    node.takes == Takes::Work && is_accepted(node, ask)
}

/// Returns growing sets of nodes to try: non-voters, then also voters, then also nodes that failed to launch the lease.
fn tiers<'a>(picture: &'a Picture, ask: &Demand<'_>) -> Vec<Tier<'a>> {
    let all: Tier<'a> = picture.each().filter(|(_, node)| is_open(node, ask)).collect();
    let willing: Tier<'a> = all
        .iter()
        .filter(|(id, _)| !ask.failed_on.contains(id))
        .copied()
        .collect();
    let best: Tier<'a> = willing.iter().filter(|(_, node)| !node.votes).copied().collect();
    let mut tiers = vec![best, willing, all];
    tiers.dedup_by_key(|tier| tier.len());
    tiers
}

pub(crate) fn allocations(
    picture: &Picture,
    ask: &Demand<'_>,
    models: &[ModelName],
    shares: &[(NodeId, u32)],
) -> Vec<Allocation> {
    let allocation = |(rank, (node, here)): (u32, &(NodeId, u32))| Allocation {
        node: *node,
        rank,
        devices: match ask.milli < WHOLE {
            true => fullest(&picture.nodes[node], ask, models),
            false => pick(
                picture.nodes[node].free_for(ask.lease, ask.milli, models),
                models,
                *here,
            ),
        },
        cpu_milli: ask.request.cpu_milli_per_device.saturating_mul(*here),
        memory_mib: ask.request.memory_mib_per_device.saturating_mul(*here),
    };
    (0..).zip(shares).map(allocation).collect()
}

/// Best fit for a fractional request: the node's fullest device that still has room.
fn fullest(node: &NodePicture, ask: &Demand<'_>, models: &[ModelName]) -> Vec<DeviceId> {
    let fits = node.free_for(ask.lease, ask.milli, models);
    let fullest = fits.min_by_key(|device| (device.left(ask.lease), device.id));
    fullest.map(|device| device.id).into_iter().collect()
}

/// Picks devices on one node. Uses the smallest sufficient island of the most preferred model that has one. Otherwise
/// takes islands by model preference, largest first.
fn pick<'a>(free: impl Iterator<Item = &'a DevicePicture>, models: &[ModelName], wanted: u32) -> Vec<DeviceId> {
    let wanted = wanted as usize;
    let mut groups: BTreeMap<(usize, u16), Vec<DeviceId>> = BTreeMap::new();
    for device in free {
        let preference = models
            .iter()
            .position(|model| *model == device.model)
            .unwrap_or(models.len());
        groups.entry((preference, device.island)).or_default().push(device.id);
    }
    let whole = groups.iter().filter(|(_, devices)| devices.len() >= wanted);
    let tightest = whole.min_by_key(|((preference, island), devices)| (*preference, devices.len(), *island));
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
