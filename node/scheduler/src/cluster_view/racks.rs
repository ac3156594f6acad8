//! Withholds the free GPUs that would exceed their rack's power limit.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_proto::catalog;
use holdfast_proto::device::ModelName;
use holdfast_proto::id::{DeviceId, Name, NodeId};
use holdfast_proto::label::Label;
use holdfast_proto::reservation::Window;
use holdfast_proto::time::Timestamp;
use holdfast_storage::machine::State;

use crate::cluster_view::{ClusterView, DeviceView, Hold};

/// Key of the label that names a node's rack.
const RACK: &str = "rack";

/// Key of the label that gives the rack's power limit in watts. If its nodes disagree, the lowest value applies.
pub(crate) const WATTS: &str = "rack-watts";

fn label_value<'a>(labels: &'a [Label], key: &str) -> Option<&'a Name> {
    let found = labels.iter().find(|label| label.key.as_str() == key);
    found.map(|label| &label.value)
}

/// Returns a node's rack and its power limit in milliwatts, if the labels give both.
fn power_limit(labels: &[Label]) -> Option<(&Name, u64)> {
    let watts: u64 = label_value(labels, WATTS)?.as_str().parse().ok()?;
    Some((label_value(labels, RACK)?, watts.saturating_mul(1_000)))
}

/// Whether any rack has a power limit.
pub(crate) fn any_power_limit(state: &State) -> bool {
    state
        .index
        .shapes
        .keys()
        .any(|shape| power_limit(&shape.labels).is_some())
}

/// Returns all nodes in the racks of `nodes`, since they share a power limit. Empty if no rack has a limit.
pub(crate) fn peers(state: &State, nodes: &BTreeSet<NodeId>) -> Vec<NodeId> {
    if !any_power_limit(state) {
        return Vec::new();
    }
    let rack = |node: &NodeId| label_value(state.labels_of(*node), RACK);
    let racks: BTreeSet<&Name> = nodes.iter().filter_map(rack).collect();
    let in_racks = |labels: &[Label]| label_value(labels, RACK).is_some_and(|rack| racks.contains(rack));
    let all = state.labels.iter().filter(|(_, labels)| in_racks(labels));
    all.map(|(node, _)| *node).collect()
}

/// Withholds the free GPUs that their racks cannot power. The view must consist of whole racks.
pub(crate) fn limit_power(view: &mut ClusterView, state: &State) {
    let from_now = Window {
        from: state.applied.stamp,
        until: Timestamp(u64::MAX),
    };
    limit_power_with(view, state, &|node, device| match device.hold {
        Hold::Free => state
            .reserved_on(node, from_now)
            .any(|record| record.has_any(node, &[device.id])),
        // A GPU that is out of service may still be running a workload.
        Hold::Out => !state.holders(device.id).is_empty(),
        _ => true,
    });
}

/// As [`limit_power`], where `draws_power` selects the GPUs that already count against the limit.
pub(crate) fn limit_power_with(
    view: &mut ClusterView,
    state: &State,
    draws_power: &dyn Fn(NodeId, &DeviceView) -> bool,
) {
    let mut racks: BTreeMap<Name, (u64, Vec<NodeId>)> = BTreeMap::new();
    for (rack, limit_mw) in view.each().filter_map(|(_, node)| power_limit(&node.labels)) {
        let entry = racks.entry(rack.clone()).or_insert((limit_mw, Vec::new()));
        entry.0 = entry.0.min(limit_mw);
    }
    if racks.is_empty() {
        return;
    }
    for (id, node) in view.each() {
        if let Some(entry) = label_value(&node.labels, RACK).and_then(|rack| racks.get_mut(rack)) {
            entry.1.push(*id);
        }
    }
    for (limit_mw, nodes) in racks.into_values() {
        limit_rack(view, state, draws_power, limit_mw, &nodes);
    }
}

/// The driver's power limit in milliwatts. MIG instances share their GPU's equally.
fn enforced_limit(state: &State, node: NodeId, device: DeviceId) -> Option<u64> {
    let gpus = &state.host_of(node)?.gpus;
    let gpu = gpus.iter().find(|gpu| gpu.id == device)?;
    let siblings = |parent| gpus.iter().filter(|other| other.mig_parent == Some(parent)).count();
    Some(u64::from(gpu.power_limit_mw?) / gpu.mig_parent.map_or(1, siblings) as u64)
}

fn limit_rack(
    view: &mut ClusterView,
    state: &State,
    draws_power: &dyn Fn(NodeId, &DeviceView) -> bool,
    limit_mw: u64,
    nodes: &[NodeId],
) {
    let mut limits: BTreeMap<ModelName, u64> = BTreeMap::new();
    let mut limit_of = |model: &ModelName| match limits.get(model) {
        Some(limit) => *limit,
        None => {
            let limit = catalog::find(model.as_str()).map_or(0, |known| known.power_limit_mw.into());
            limits.insert(model.clone(), limit);
            limit
        }
    };
    let (mut left_mw, mut free) = (limit_mw, Vec::new());
    for id in nodes {
        let Some(node) = view.nodes.get(id) else { continue };
        for (at, device) in node.devices.iter().enumerate() {
            let limit = enforced_limit(state, *id, device.id).unwrap_or_else(|| limit_of(&device.model));
            if draws_power(*id, device) {
                left_mw = left_mw.saturating_sub(limit);
            } else if device.hold == Hold::Free {
                free.push((*id, at, limit));
            }
        }
    }
    for (id, at, limit) in free {
        match left_mw.checked_sub(limit) {
            Some(rest) => left_mw = rest,
            None => {
                if let Some(node) = view.nodes.get_mut(&id) {
                    // `Dark` means withheld for lack of power.
                    node.devices[at].hold = Hold::Dark;
                }
            }
        }
    }
}
