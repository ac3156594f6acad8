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

use crate::cluster_view::{NodePicture, Picture, SharedNode, racks};
use crate::pack::mix::Mix;
use crate::packing::Packing;
use crate::{Flight, calendar, grant_flights};

/// The largest cluster in which debug builds verify every update.
const CHECKED_MAX: usize = 64;

/// A cluster view with its packer and free device counts.
#[derive(Debug, Clone)]
pub(crate) struct Side {
    pub(crate) picture: Picture,
    pub(crate) packing: Packing,
    /// Free devices by model.
    pub(crate) free: BTreeMap<ModelName, u32>,
}

impl Side {
    pub(crate) fn of(picture: Picture, mix: &Mix) -> Self {
        Self {
            packing: Packing::of(&picture, mix),
            free: picture.free_by_model(),
            picture,
        }
    }

    /// Records a placement.
    pub(crate) fn grant(&mut self, lease: LeaseId, milli: u16, allocations: &[Allocation]) {
        // Update the counts incrementally: a recount for each of hundreds of placements would dominate the step.
        for (model, taken) in self.picture.grant(lease, milli, allocations) {
            if let Some(free) = self.free.get_mut(&model) {
                *free = free.saturating_sub(taken);
            }
        }
        self.packing.granted(&self.picture, allocations);
    }

    /// Replaces or removes a node. Returns false if the packer must be rebuilt, because its numbering of devices,
    /// models and zones is fixed.
    fn put(&mut self, id: NodeId, node: Option<SharedNode>) -> bool {
        let before = self.picture.put(id, node);
        let now = self.picture.nodes.get(&id);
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
            (Some(before), Some(now)) if is_alike(&before, now) => {
                self.packing.refresh(id, now);
                true
            }
            (before, now) => before.is_none() && now.is_none(),
        }
    }

    /// Asserts that the cache equals a freshly built view. Skips large clusters, where that would cancel the cache's
    /// benefit.
    fn check(&self, state: &State, placing: &BTreeMap<LeaseId, Flight>, now: Timestamp) {
        if self.picture.nodes.len() > CHECKED_MAX {
            return;
        }
        let mut picture = calendar::beside(state, now);
        grant_flights(&mut picture, state, placing);
        for (kept, new) in self.picture.nodes.iter().zip(&picture.nodes) {
            assert_eq!(kept, new, "cached node is stale");
        }
        assert_eq!(
            self.picture.nodes.len(),
            picture.nodes.len(),
            "cached node count is stale"
        );
        let free = self.free.iter().filter(|(_, free)| **free > 0);
        assert!(free.eq(&picture.free_by_model()), "stale free counts: {:?}", self.free);
    }
}

/// Whether two views of a node have the same zone, devices and islands.
fn is_alike(one: &NodePicture, other: &NodePicture) -> bool {
    let same = one.devices.iter().zip(&other.devices);
    one.zone == other.zone
        && one.devices.len() == other.devices.len()
        && same
            .into_iter()
            .all(|(a, b)| (a.id, &a.model, a.island) == (b.id, &b.model, b.island))
}

/// The capacity outside all reservations and in-flight placements, and the state that it reflects.
#[derive(Debug, Clone)]
pub(crate) struct Current {
    pub(crate) side: Side,
    seen: State,
}

impl Current {
    /// Updates the cache, or builds it if there is none. `stale` lists the nodes of proposals that are no longer in
    /// flight.
    pub(crate) fn of(
        before: Option<Self>,
        state: &State,
        mix: &Mix,
        (placing, mut stale): (&BTreeMap<LeaseId, Flight>, BTreeSet<NodeId>),
        now: Timestamp,
    ) -> Self {
        // Do not keep alive the large maps that the next update does not compare.
        let seen = State {
            leases: Map::new(),
            requests: Map::new(),
            ..state.clone()
        };
        let Some(Self { mut side, seen: old }) = before else {
            let mut picture = calendar::beside(state, now);
            grant_flights(&mut picture, state, placing);
            let side = Side::of(picture, mix);
            return Self { side, seen };
        };
        stale.extend(changed(state, &old));
        let mates = [state, &old].map(|known| racks::mates(known, &stale));
        stale.extend(mates.into_iter().flatten());
        let known = stale.iter().filter_map(|node| state.nodes.get(node));
        let mut picture = calendar::beside_on(state, known, now);
        grant_flights(&mut picture, state, placing);
        let mut goes_on = true;
        for id in stale {
            goes_on &= side.put(id, picture.nodes.remove(&id));
        }
        match goes_on {
            true => side.packing.learn(mix),
            false => side = Side::of(side.picture, mix),
        }
        if cfg!(debug_assertions) {
            side.check(state, placing, now);
        }
        Self { side, seen }
    }
}

/// Returns the nodes whose view may have changed since `before`.
fn changed(state: &State, before: &State) -> BTreeSet<NodeId> {
    let mut nodes: BTreeSet<NodeId> = state.nodes.changes(&before.nodes).into_iter().copied().collect();
    nodes.extend(state.labels.changes(&before.labels).into_iter().copied());
    let devices = state.devices.changes(&before.devices);
    let parts = state.index.sharers.changes(&before.index.sharers);
    for device in devices.into_iter().chain(parts) {
        let slots = [state, before].map(|known| known.devices.get(device));
        nodes.extend(slots.into_iter().flatten().map(|slot| slot.node));
    }
    let held = state.index.on_node.changes(&before.index.on_node);
    nodes.extend(held.into_iter().map(|(node, _)| *node));
    if state.cluster.voters != before.cluster.voters {
        nodes.extend(state.cluster.voters.iter().chain(&before.cluster.voters));
    }
    let reserved = state.reservations.values().chain(before.reservations.values());
    nodes.extend(reserved.flat_map(|one| &one.made.allocations).map(|part| part.node));
    nodes
}
