//! Gang scheduling: distributes a lease's devices over nodes, all or nothing.
//!
//! Packing uses as few nodes as possible and chooses them by best fit, to limit fragmentation.

use std::collections::BTreeMap;

use holdfast_proto::id::{NodeId, ZoneId};
use holdfast_proto::lease::Spread;

/// One node's capacity for a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Offer<'a> {
    /// The node.
    pub node: NodeId,
    /// Its zone.
    pub zone: &'a ZoneId,
    /// Devices that it can provide, with enough CPU and memory for each.
    pub fits: u32,
    /// Free devices of any acceptable model. Best fit prefers the lowest count.
    pub free: u32,
}

/// A gang's size and topology.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct GangSpec {
    /// Minimum device count.
    pub least: u32,
    /// Maximum device count.
    pub most: u32,
    /// Whether all devices must be on one node.
    pub single_node: bool,
    /// Whether to pack or to spread over zones.
    pub spread: Spread,
}

/// Returns each rank's node and device count, or `None` if the whole gang does not fit.
#[must_use]
pub fn distribute(offers: &[Offer<'_>], spec: GangSpec) -> Option<Vec<(NodeId, u32)>> {
    assert!(spec.least > 0 && spec.least <= spec.most); // The state machine rejects other requests.
    let offers: Vec<&Offer<'_>> = offers.iter().filter(|offer| offer.fits > 0).collect();
    if spec.single_node {
        let count = offers.iter().map(|offer| offer.fits).max()?.min(spec.most);
        return (count >= spec.least).then(|| best_fit(&offers, count).map(|offer| vec![(offer.node, count)]))?;
    }
    let total = offers.iter().fold(0_u32, |sum, offer| sum.saturating_add(offer.fits));
    let count = total.min(spec.most);
    if count < spec.least {
        return None;
    }
    Some(match spec.spread {
        Spread::Pack => pack(&offers, count),
        Spread::Zones => over_zones(&offers, count),
    })
}

/// As [`distribute`], but with exactly `per_node` devices on each node when that is given.
pub(crate) fn distribute_evenly(
    mut offers: Vec<Offer<'_>>,
    spec: GangSpec,
    per_node: Option<u32>,
) -> Option<Vec<(NodeId, u32)>> {
    let Some(per_node) = per_node else {
        return distribute(&offers, spec);
    };
    // Count in nodes instead of devices.
    for offer in &mut offers {
        offer.fits = u32::from(offer.fits >= per_node);
    }
    let nodes = spec.least / per_node;
    let layout = distribute(
        &offers,
        GangSpec {
            least: nodes,
            most: nodes,
            ..spec
        },
    )?;
    Some(layout.into_iter().map(|(node, _)| (node, per_node)).collect())
}

/// Best fit: the node with the fewest free devices that can provide `count`.
fn best_fit<'a, 'b>(offers: &[&'a Offer<'b>], count: u32) -> Option<&'a Offer<'b>> {
    let sufficient = offers.iter().filter(|offer| offer.fits >= count);
    sufficient
        .min_by_key(|offer| (offer.free, offer.fits, offer.node))
        .copied()
}

fn by_zone<'a, 'b>(offers: &[&'a Offer<'b>]) -> BTreeMap<&'b ZoneId, Vec<&'a Offer<'b>>> {
    let mut zones: BTreeMap<&ZoneId, Vec<&Offer<'_>>> = BTreeMap::new();
    for offer in offers {
        zones.entry(offer.zone).or_default().push(offer);
    }
    zones
}

fn total_fits(offers: &[&Offer<'_>]) -> u32 {
    offers.iter().fold(0, |sum, offer| sum.saturating_add(offer.fits))
}

/// Prefers a single node, then a single zone (fewest nodes, then best fit). Otherwise fills zones, largest first.
fn pack(offers: &[&Offer<'_>], count: u32) -> Vec<(NodeId, u32)> {
    if let Some(offer) = best_fit(offers, count) {
        return vec![(offer.node, count)];
    }
    let zones = by_zone(offers);
    let single_zone_plans = zones
        .values()
        .filter(|zone| total_fits(zone) >= count)
        .map(|zone| (on_fewest_nodes(zone, count), total_fits(zone)));
    if let Some((shares, _)) = single_zone_plans.min_by_key(|(shares, total)| (shares.len(), *total)) {
        return shares;
    }
    let mut zones: Vec<_> = zones.into_values().collect();
    zones.sort_by_key(|zone| std::cmp::Reverse(total_fits(zone)));
    let (mut shares, mut left) = (Vec::new(), count);
    for zone in zones {
        let devices = left.min(total_fits(&zone));
        shares.extend(on_fewest_nodes(&zone, devices));
        left -= devices;
    }
    shares
}

/// Takes the largest nodes first, and the best fit for the remainder.
fn on_fewest_nodes(offers: &[&Offer<'_>], count: u32) -> Vec<(NodeId, u32)> {
    let mut open: Vec<&Offer<'_>> = offers.to_vec();
    open.sort_by_key(|offer| (std::cmp::Reverse(offer.fits), offer.free, offer.node));
    let (mut shares, mut left) = (Vec::new(), count);
    while left > 0 && !open.is_empty() {
        let last = best_fit(&open, left).map(|offer| offer.node);
        let at = last
            .and_then(|node| open.iter().position(|offer| offer.node == node))
            .unwrap_or(0);
        let offer = open.remove(at);
        let devices = left.min(offer.fits);
        shares.push((offer.node, devices));
        left -= devices;
    }
    shares
}

/// Assigns each device to the zone that has the fewest so far, then packs within each zone.
fn over_zones(offers: &[&Offer<'_>], count: u32) -> Vec<(NodeId, u32)> {
    let zones = by_zone(offers);
    let mut assigned: BTreeMap<&ZoneId, u32> = zones.keys().map(|zone| (*zone, 0)).collect();
    for _ in 0..count {
        let open = assigned
            .iter()
            .filter(|(zone, devices)| **devices < total_fits(&zones[*zone]));
        let next = open.min_by_key(|(zone, devices)| (**devices, std::cmp::Reverse(total_fits(&zones[*zone])), **zone));
        let Some(zone) = next.map(|(zone, _)| *zone) else { break };
        *assigned.entry(zone).or_default() += 1;
    }
    assigned
        .into_iter()
        .filter(|(_, devices)| *devices > 0)
        .flat_map(|(zone, devices)| on_fewest_nodes(&zones[zone], devices))
        .collect()
}

released_names!(gang);

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    /// `nodes` are (ID, zone, free devices), and `expected` is each rank's (node ID, devices).
    fn check(nodes: &[(u64, &str, u32)], want: GangSpec, expected: Option<&[(u64, u32)]>) {
        let zones: Vec<ZoneId> = nodes.iter().map(|(_, zone, _)| zone.parse().unwrap()).collect();
        let offer = |((id, _, fits), zone): (&(u64, &str, u32), _)| Offer {
            node: NodeId(*id),
            zone,
            fits: *fits,
            free: *fits,
        };
        let offers: Vec<_> = nodes.iter().zip(&zones).map(offer).collect();
        let layout =
            distribute(&offers, want).map(|shares| shares.iter().map(|(node, devices)| (node.0, *devices)).collect());
        assert_eq!(layout, expected.map(<[_]>::to_vec), "{nodes:?} {want:?}");
    }

    fn want(least: u32, most: u32, single_node: bool, spread: Spread) -> GangSpec {
        GangSpec {
            least,
            most,
            single_node,
            spread,
        }
    }

    #[test]
    fn packing_uses_best_fit_and_fewest_nodes() {
        let pack = |least| want(least, least, false, Spread::Pack);
        let three = [(1, "a", 8), (2, "a", 3), (3, "b", 5)];
        check(&three, pack(3), Some(&[(2, 3)]));
        check(&three, pack(4), Some(&[(3, 4)]));
        check(&three, pack(6), Some(&[(1, 6)]));
        check(&three, pack(10), Some(&[(1, 8), (2, 2)]));
        check(&three, pack(16), Some(&[(1, 8), (2, 3), (3, 5)]));
        check(&three, pack(17), None);
        // Both zones fit, so the one that needs fewer nodes wins.
        check(
            &[(1, "a", 2), (2, "a", 2), (3, "a", 2), (4, "b", 4), (5, "b", 2)],
            pack(6),
            Some(&[(4, 4), (5, 2)]),
        );
    }

    #[test]
    fn spreading_is_as_even_as_zone_capacity_allows() {
        let zones = |least| want(least, least, false, Spread::Zones);
        let three = [(1, "a", 8), (2, "b", 8), (3, "c", 1)];
        check(&three, zones(3), Some(&[(1, 1), (2, 1), (3, 1)]));
        check(&three, zones(7), Some(&[(1, 3), (2, 3), (3, 1)]));
        check(&three, zones(18), None);
    }

    #[test]
    fn single_node_gang_is_never_split() {
        let one = |least, most| want(least, most, true, Spread::Pack);
        let three = [(1, "a", 1), (2, "a", 2), (3, "b", 1)];
        check(&three, one(2, 2), Some(&[(2, 2)]));
        check(&three, one(4, 4), None);
        check(&three, one(1, 8), Some(&[(2, 2)]));
        check(&[], one(1, 1), None);
    }

    #[test]
    fn elastic_gang_takes_available_devices_up_to_its_maximum() {
        check(
            &[(1, "a", 3), (2, "a", 2)],
            want(2, 64, false, Spread::Pack),
            Some(&[(1, 3), (2, 2)]),
        );
        check(
            &[(1, "a", u32::MAX), (2, "a", u32::MAX)],
            want(2, 3, false, Spread::Pack),
            Some(&[(1, 3)]),
        );
    }
}
