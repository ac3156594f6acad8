//! Rate-limits marking nodes lost, so that a control plane fault cannot evict every workload.
//!
//! Such a fault makes nodes unreachable in every zone. If only one zone is affected, that zone is down and is exempt
//! from the limit.

use std::collections::BTreeMap;

use holdfast_proto::id::{Generation, Name, NodeId};
use holdfast_proto::node::NodeStatus;

use super::Timing;
use super::observations::Observations;
use super::server::ClusterView;

/// Removes from `lost` the nodes that exceed the rate limit.
pub(super) fn apply(
    timing: &Timing,
    observations: &Observations,
    view: &impl ClusterView,
    lost: &mut Vec<(NodeId, Generation)>,
) {
    if lost.is_empty() {
        return;
    }
    let mut zones: BTreeMap<Option<&Name>, Count> = BTreeMap::new();
    view.for_each_node(&mut |node| {
        let count = zones.entry(view.zone(node.node)).or_default();
        count.nodes += 1;
        count.ready += usize::from(node.status == NodeStatus::Ready);
    });
    let (down, nodes) = (
        down_zone(&zones).flatten(),
        zones.values().map(|count| count.nodes).sum(),
    );
    let is_capped = |node: NodeId| down.is_none() || view.zone(node) != down;
    let mut budget = timing
        .losses_per_minute(nodes)
        .saturating_sub(observations.losses().filter(|node| is_capped(*node)).count());
    lost.retain(|loss| {
        // A loss that was already proposed has already been counted.
        let is_exempt = observations.has_lost(*loss) || !is_capped(loss.0);
        let fits = is_exempt || budget > 0;
        budget -= usize::from(fits && !is_exempt);
        fits
    });
}

#[derive(Debug, Clone, Copy, Default)]
struct Count {
    nodes: usize,
    ready: usize,
}

/// Returns the zone in which most nodes are down, if at least 75 % of the nodes elsewhere are ready and the leader is
/// not the only one.
fn down_zone<Z: Copy>(zones: &BTreeMap<Z, Count>) -> Option<Z> {
    let (nodes, ready) = zones
        .values()
        .fold((0, 0), |(nodes, ready), zone| (nodes + zone.nodes, ready + zone.ready));
    let is_down = |zone: &Count| {
        let others = Count {
            nodes: nodes - zone.nodes,
            ready: ready - zone.ready,
        };
        zone.ready * 2 < zone.nodes && others.ready >= 2 && others.ready * 4 >= others.nodes * 3
    };
    zones
        .iter()
        .filter(|(_, zone)| is_down(zone))
        .max_by_key(|(_, zone)| zone.nodes)
        .map(|(name, _)| *name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_zone_is_down_only_while_the_others_are_up() {
        // `(nodes, ready nodes)` for each zone, and the index of the zone that is down.
        for (zones, down) in [
            (&[(42, 42), (42, 40), (41, 0)][..], Some(2)),
            (&[(42, 42), (42, 42), (41, 25)], None),
            // The leader can reach only itself, or only its own zone.
            (&[(42, 1), (42, 0), (41, 0)], None),
            (&[(42, 42), (42, 0), (41, 0)], None),
            (&[(1, 1), (124, 0)], None),
            (&[(125, 3)], None),
        ] {
            let counts = zones
                .iter()
                .map(|&(nodes, ready)| Count { nodes, ready })
                .enumerate()
                .collect();
            assert_eq!(down_zone(&counts), down, "{zones:?}");
        }
    }
}
