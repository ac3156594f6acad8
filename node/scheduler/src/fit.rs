//! Which nodes and GPUs meet a request's constraints.

use std::borrow::Cow;
use std::collections::BTreeMap;

use holdfast_proto::device::ModelName;
use holdfast_proto::id::NodeId;
use holdfast_proto::label::has_all;
use holdfast_proto::lease::ResourceRequest;

use crate::cluster_view::{ClusterView, NodeView};
use crate::demand::Demand;
use crate::gang::Offer;

/// Returns the view without the nodes and devices that the constraints exclude. With `same_island`, each node keeps one
/// island: the smallest that suffices, or else the largest.
pub(crate) fn narrowed<'a>(view: &'a ClusterView, demand: &Demand<'_>) -> Cow<'a, ClusterView> {
    let fit = view.nodes.iter().filter(|(id, _)| !demand.unfit.contains_key(id));
    let only = match demand.only {
        Some(only) => only,
        None if demand.unfit.is_empty() => return Cow::Borrowed(view),
        None => return Cow::Owned(view.with(fit.map(|(id, node)| (*id, node.clone())).collect())),
    };
    let mut nodes = BTreeMap::new();
    for (id, node) in fit {
        let mut node = node.clone();
        node.devices.retain(|device| only.takes(device.id, device.traits));
        if only.same_island {
            let mut free: BTreeMap<u16, u32> = BTreeMap::new();
            for device in node.free_for(demand.lease, demand.milli, &demand.models) {
                *free.entry(device.island).or_default() += 1;
            }
            let enough = free
                .iter()
                .filter(|(_, count)| **count >= demand.per_node().unwrap_or(demand.request.devices_min));
            let best = enough.min_by_key(|(_, count)| **count);
            let best = best.or_else(|| free.iter().max_by_key(|(_, count)| **count));
            let island = best.map(|(island, _)| *island);
            node.devices
                .retain(|device| island.is_none_or(|island| device.island == island));
        }
        if !node.devices.is_empty() {
            nodes.insert(*id, node);
        }
    }
    Cow::Owned(view.with(nodes))
}

/// Returns a view of only these nodes.
pub(crate) fn within(view: &ClusterView, nodes: &[NodeId]) -> ClusterView {
    view.with(
        nodes
            .iter()
            .filter_map(|id| Some((*id, view.nodes.get(id)?.clone())))
            .collect(),
    )
}

/// Returns the model sets to try, in order. With `same_model` each model is tried alone. Otherwise the sets are growing
/// prefixes, so a less preferred model is mixed in only when necessary.
pub(crate) fn model_sets<'a>(demand: &'a Demand<'_>) -> impl Iterator<Item = &'a [ModelName]> {
    let same = demand.request.same_model;
    // The first `alike` models tie on price, so they are tried together.
    let first = if same { 0 } else { demand.alike.saturating_sub(1) };
    (first..demand.models.len()).map(move |at| {
        if same {
            &demand.models[at..=at]
        } else {
            &demand.models[..=at]
        }
    })
}

/// Whether a node's zone and labels match the request.
pub(crate) fn is_accepted(node: &NodeView, demand: &Demand<'_>) -> bool {
    in_zone(node, demand.request) && has_all(&node.labels, demand.labels)
}

pub(crate) fn in_zone(node: &NodeView, request: &ResourceRequest) -> bool {
    request.zones.is_empty() || request.zones.contains(&node.zone)
}

/// Counts the devices of `models` that a node can provide, given its free CPU and memory.
pub(crate) fn offer<'a>(id: NodeId, node: &'a NodeView, demand: &Demand<'_>, models: &[ModelName]) -> Offer<'a> {
    let fits = count(node.free_for(demand.lease, demand.milli, models));
    Offer {
        node: id,
        zone: &node.zone,
        fits: demand.usable(fits.min(node.left(demand.lease).supported_devices(demand.request))),
        free: count(node.free_for(demand.lease, demand.milli, &demand.models)),
    }
}

pub(crate) fn count<T>(items: impl Iterator<Item = T>) -> u32 {
    u32::try_from(items.count()).unwrap_or(u32::MAX)
}
