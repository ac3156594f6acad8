//! Caches free capacity between steps, so that a few placements do not rebuild the view of 10,000 nodes.
//!
//! The cache is updated from the difference between two states, and must always equal a freshly built view. Only
//! reservations depend on time, so their nodes are refreshed on every update.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_proto::device::ModelName;
use holdfast_proto::id::{LeaseId, NodeId};
use holdfast_proto::placement::Allocation;
use holdfast_proto::time::Timestamp;
use holdfast_storage::machine::State;
use holdfast_storage::machine::map::Map;

use crate::cluster_view::{ClusterView, NodeView, SharedNode, racks};
use crate::pack::mix::Mix;
use crate::packing::Packing;
use crate::{Proposal, add_in_flight, calendar};

/// The largest cluster in which debug builds verify every update.
const VERIFIED_NODES_MAX: usize = 64;

/// A cluster view with its packer and free device counts.
#[derive(Debug, Clone)]
pub(crate) struct FreeCapacity {
    pub(crate) view: ClusterView,
    pub(crate) packing: Packing,
    /// Free devices by model.
    pub(crate) free: BTreeMap<ModelName, u32>,
}

impl FreeCapacity {
    pub(crate) fn of(view: ClusterView, mix: &Mix) -> Self {
        Self {
            packing: Packing::of(&view, mix),
            free: view.free_by_model(),
            view,
        }
    }

    /// Records a placement.
    pub(crate) fn grant(&mut self, lease: LeaseId, milli: u16, allocations: &[Allocation]) {
        // Update the counts incrementally: a recount for each of hundreds of placements would dominate the step.
        for (model, taken) in self.view.grant(lease, milli, allocations) {
            if let Some(free) = self.free.get_mut(&model) {
                *free = free.saturating_sub(taken);
            }
        }
        self.packing.granted(&self.view, allocations);
    }

    /// Replaces or removes a node. Returns false if the packer must be rebuilt, because its numbering of devices,
    /// models and zones is fixed.
    fn put(&mut self, id: NodeId, node: Option<SharedNode>) -> bool {
        let before = self.view.put(id, node);
        let now = self.view.nodes.get(&id);
        for device in before.iter().flat_map(|node| node.free()) {
            if let Some(free) = self.free.get_mut(&device.model) {
                *free = free.saturating_sub(1);
            }
        }
        for device in now.iter().flat_map(|node| node.free()) {
            match self.free.get_mut(&device.model) {
                Some(free) => *free += 1,
                None => drop(self.free.insert(device.model.clone(), 1)),
            }
        }
        match (before, now) {
            (Some(before), Some(now)) if same_topology(&before, now) => {
                self.packing.refresh(id, now);
                true
            }
            (before, now) => before.is_none() && now.is_none(),
        }
    }

    /// Asserts that the cache equals a freshly built view. Skips large clusters, where that would cancel the cache's
    /// benefit.
    fn check(&self, state: &State, placing: &BTreeMap<LeaseId, Proposal>, now: Timestamp) {
        if self.view.nodes.len() > VERIFIED_NODES_MAX {
            return;
        }
        let mut view = calendar::unreserved(state, now);
        add_in_flight(&mut view, state, placing);
        for (cached, new) in self.view.nodes.iter().zip(&view.nodes) {
            assert_eq!(cached, new, "cached node is stale");
        }
        assert_eq!(self.view.nodes.len(), view.nodes.len(), "cached node count is stale");
        let free = self.free.iter().filter(|(_, free)| **free > 0);
        assert!(free.eq(&view.free_by_model()), "stale free counts: {:?}", self.free);
    }
}

/// Whether two views of a node have the same zone, devices and islands.
fn same_topology(node: &NodeView, other: &NodeView) -> bool {
    let same = node.devices.iter().zip(&other.devices);
    node.zone == other.zone
        && node.devices.len() == other.devices.len()
        && same
            .into_iter()
            .all(|(a, b)| (a.id, &a.model, a.island) == (b.id, &b.model, b.island))
}

/// The capacity outside all reservations and in-flight placements, and the state that it reflects.
#[derive(Debug, Clone)]
pub(crate) struct CapacityCache {
    pub(crate) capacity: FreeCapacity,
    snapshot: State,
}

impl CapacityCache {
    /// Updates the cache, or builds it if there is none. `stale` lists the nodes of proposals that are no longer in
    /// flight.
    pub(crate) fn of(
        before: Option<Self>,
        state: &State,
        mix: &Mix,
        (placing, mut stale): (&BTreeMap<LeaseId, Proposal>, BTreeSet<NodeId>),
        now: Timestamp,
    ) -> Self {
        // Do not keep alive the large maps that the next update does not compare.
        let snapshot = State {
            leases: Map::new(),
            requests: Map::new(),
            ..state.clone()
        };
        let Some(Self {
            mut capacity,
            snapshot: old,
        }) = before
        else {
            let mut view = calendar::unreserved(state, now);
            add_in_flight(&mut view, state, placing);
            let capacity = FreeCapacity::of(view, mix);
            return Self { capacity, snapshot };
        };
        stale.extend(changed(state, &old));
        let peers = [state, &old].map(|state| racks::peers(state, &stale));
        stale.extend(peers.into_iter().flatten());
        let stale_nodes = stale.iter().filter_map(|node| state.nodes.get(node));
        let mut view = calendar::unreserved_on(state, stale_nodes, now);
        add_in_flight(&mut view, state, placing);
        let mut packer_valid = true;
        for id in stale {
            packer_valid &= capacity.put(id, view.nodes.remove(&id));
        }
        match packer_valid {
            true => capacity.packing.learn(mix),
            false => capacity = FreeCapacity::of(capacity.view, mix),
        }
        if cfg!(debug_assertions) {
            capacity.check(state, placing, now);
        }
        Self { capacity, snapshot }
    }
}

/// Returns the nodes whose view may have changed since `before`.
fn changed(state: &State, before: &State) -> BTreeSet<NodeId> {
    let mut nodes: BTreeSet<NodeId> = state.nodes.changes(&before.nodes).into_iter().copied().collect();
    nodes.extend(state.labels.changes(&before.labels).into_iter().copied());
    let devices = state.devices.changes(&before.devices);
    let shared_devices = state.index.sharers.changes(&before.index.sharers);
    for device in devices.into_iter().chain(shared_devices) {
        let slots = [state, before].map(|state| state.devices.get(device));
        nodes.extend(slots.into_iter().flatten().map(|slot| slot.node));
    }
    let held = state.index.on_node.changes(&before.index.on_node);
    nodes.extend(held.into_iter().map(|(node, _)| *node));
    if state.cluster.voters != before.cluster.voters {
        nodes.extend(state.cluster.voters.iter().chain(&before.cluster.voters));
    }
    let reserved = state.reservations.values().chain(before.reservations.values());
    nodes.extend(
        reserved
            .flat_map(|record| &record.made.allocations)
            .map(|part| part.node),
    );
    nodes
}
