//! Adapts a cluster view to the packer, which identifies nodes, models and zones by index.
//!
//! The packer only suggests a node. Models, zones and islands beyond its index limits are left to the planner's general
//! search.

use std::collections::BTreeSet;

use holdfast_proto::device::ModelName;
use holdfast_proto::id::{DeviceId, LeaseId, NodeId, ZoneId};
use holdfast_proto::lease::ResourceRequest;
use holdfast_proto::placement::Allocation;

use crate::cluster_view::{Availability, ClusterView, DeviceView, NodeView};
use crate::demand::BaseDemand;
use crate::pack::knobs::LEASES;
use crate::pack::mix::Mix;
use crate::pack::{Group, Kind, Models, Packer, Request, WHOLE};

/// Capacity of a bit set of models or zones.
const INDEXES_MAX: usize = 128;
/// Maximum device groups per node in the packer.
const GROUPS_MAX: usize = 64;

/// A packer that mirrors a cluster view.
#[derive(Debug, Clone)]
pub struct Packing {
    packer: Packer,
    /// Nodes by packer index, sorted by id.
    nodes: Vec<NodeId>,
    models: Vec<ModelName>,
    zones: Vec<ZoneId>,
    /// Whether every model, zone and device group has an index.
    fully_indexed: bool,
}

impl Packing {
    /// Builds a packer for a view and a request mix.
    #[must_use]
    pub fn of(view: &ClusterView, mix: &Mix) -> Self {
        let zones: BTreeSet<&ZoneId> = view.each().map(|(_, node)| &node.zone).collect();
        let mut packing = Self {
            packer: Packer::with(LEASES, Some(mix.clone())),
            nodes: view.nodes.keys().copied().collect(),
            models: view.models(),
            zones: zones.into_iter().cloned().collect(),
            fully_indexed: view.each().all(|(_, node)| node.devices.len() <= GROUPS_MAX),
        };
        packing.fully_indexed &= packing.models.len().max(packing.zones.len()) <= INDEXES_MAX;
        for (number, node) in (0_u32..).zip(view.nodes.values()) {
            packing.packer.add(packing.kind(node), node.cpu_milli, node.memory_mib);
            packing.set(number, node);
        }
        packing.packer.reprice();
        packing
    }

    /// Refreshes the nodes of a placement that the view already includes.
    pub fn granted(&mut self, view: &ClusterView, allocations: &[Allocation]) {
        for allocation in allocations {
            if let Some(node) = view.nodes.get(&allocation.node) {
                self.refresh(allocation.node, node);
            }
        }
    }

    /// Updates a node's free resources. Its set of devices must be unchanged.
    pub fn refresh(&mut self, id: NodeId, node: &NodeView) {
        if let Ok(number) = self.nodes.binary_search(&id) {
            self.set(u32::try_from(number).unwrap_or(u32::MAX), node);
        }
    }

    /// Returns all models in index order.
    #[must_use]
    pub fn models(&self) -> &[ModelName] {
        &self.models
    }

    /// Replaces the request mix.
    pub fn learn(&mut self, mix: &Mix) {
        self.packer.set_mix(mix);
    }

    /// Returns the cheapest node that passes the filter and fits `devices` devices of `models`.
    pub fn node_for(
        &mut self,
        demand: &BaseDemand<'_>,
        devices: u32,
        models: &[ModelName],
        allowed: &dyn Fn(NodeId) -> bool,
    ) -> Option<NodeId> {
        let request = self.request(demand, devices, models)?;
        let nodes = &self.nodes;
        let found = self.packer.find(&request, &|number| allowed(nodes[number as usize]))?;
        Some(self.nodes[found as usize])
    }

    /// Whether one device of `models` may fit anywhere. Always true if the cluster is not fully indexed.
    pub fn has_room(&mut self, demand: &BaseDemand<'_>, models: &[ModelName]) -> bool {
        if !self.fully_indexed {
            return true;
        }
        let request = self.request(demand, 1, models);
        request.is_some_and(|request| self.packer.find(&request, &|_| true).is_some())
    }

    /// Returns a node's cheapest device for a fractional request, or `None` for a request for whole devices.
    pub fn fractional_device(
        &mut self,
        view: &ClusterView,
        node: NodeId,
        demand: &BaseDemand<'_>,
        models: &[ModelName],
    ) -> Option<DeviceId> {
        if demand.milli >= WHOLE {
            return None;
        }
        let request = self.request(demand, 1, models)?;
        let number = u32::try_from(self.nodes.binary_search(&node).ok()?).ok()?;
        let at = *self.packer.pick(number, &request)?.first()?;
        let node = view.nodes.get(&node)?;
        self.sorted_devices(node)
            .get(usize::from(at))
            .map(|(_, device)| device.id)
    }

    fn request(&self, demand: &BaseDemand<'_>, devices: u32, models: &[ModelName]) -> Option<Request> {
        let request = demand.request;
        Some(Request {
            devices: u16::try_from(devices).ok()?,
            milli: demand.milli,
            cpu_milli: request.cpu_milli_per_device.checked_mul(devices)?,
            memory_mib: request.memory_mib_per_device.checked_mul(devices)?,
            models: bits(&self.models, models)?,
            zones: match request.zones.as_slice() {
                [] => Models::ANY,
                zones => bits(&self.zones, zones)?,
            },
            last: true,
        })
    }

    fn kind(&self, node: &NodeView) -> Kind {
        let zone = self.zones.iter().position(|zone| *zone == node.zone);
        let groups = self.sorted_devices(node);
        let group = |devices: &[((u8, u16), &DeviceView)]| Group {
            model: devices[0].0.0,
            devices: u16::try_from(devices.len()).unwrap_or(u16::MAX),
        };
        Kind {
            groups: groups.chunk_by(|a, b| a.0 == b.0).map(group).collect(),
            // A zone without an index is in no bit set, so the packer never uses it for requests that name zones.
            zone: zone.and_then(|zone| u8::try_from(zone).ok()).unwrap_or(u8::MAX),
            last: false,
        }
    }

    /// Returns a node's devices in packer order, by model and island. Omits those beyond the index limits.
    fn sorted_devices<'a>(&self, node: &'a NodeView) -> Vec<((u8, u16), &'a DeviceView)> {
        let keyed = |device: &'a DeviceView| Some(((index_of(&self.models, &device.model)?, device.island), device));
        let mut devices: Vec<_> = node.devices.iter().filter_map(keyed).collect();
        devices.sort_by_key(|(group, _)| *group);
        let indexed: usize = devices
            .chunk_by(|a, b| a.0 == b.0)
            .take(GROUPS_MAX)
            .map(<[_]>::len)
            .sum();
        devices.truncate(indexed);
        devices
    }

    fn set(&mut self, index: u32, node: &NodeView) {
        let is_schedulable = node.takes == Availability::Work;
        // No lease has this id, so every allocation counts as taken.
        let no_lease = LeaseId {
            cell: u32::MAX,
            index: u64::MAX,
        };
        let left = |device: &DeviceView| if is_schedulable { device.left(no_lease) } else { 0 };
        let free = self
            .sorted_devices(node)
            .into_iter()
            .map(|(_, device)| left(device))
            .collect();
        let left = node.rest();
        self.packer.set(index, left.cpu_milli, left.memory_mib, free);
    }
}

fn index_of<T: Ord>(all: &[T], one: &T) -> Option<u8> {
    let at = all.binary_search(one).ok().filter(|at| *at < INDEXES_MAX)?;
    u8::try_from(at).ok()
}

/// Returns the bit set of the indexes of `some` in `all`, or `None` if it would be empty.
fn bits<T: Ord>(all: &[T], some: &[T]) -> Option<Models> {
    let set = some
        .iter()
        .filter_map(|one| index_of(all, one))
        .fold(0, |set, at| set | 1_u128 << at);
    (set != 0).then_some(Models(set))
}

/// Converts a lease's request, at its minimum size, for the request mix. `models` lists all models in index order.
#[must_use]
pub fn mix_request(models: &[ModelName], request: &ResourceRequest, milli: u16) -> Request {
    let devices = request.devices_min;
    let mut converted = Request::of(
        u16::try_from(devices).unwrap_or(u16::MAX),
        milli,
        request.cpu_milli_per_device.saturating_mul(devices),
        request.memory_mib_per_device.saturating_mul(devices),
    );
    converted.models = bits(models, &request.models).unwrap_or(Models::ANY);
    converted
}

released_names!(packing);

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::collections::BTreeMap;

    use holdfast_proto::device::{DeviceKind, Traits};
    use holdfast_proto::lease::Spread;

    use super::*;
    use crate::cluster_view::{Hold, Resources};

    fn node(cpu_milli: u32, devices: u8) -> NodeView {
        let device = |number| DeviceView {
            id: DeviceId([number; 16]),
            model: "a100".parse().unwrap(),
            traits: Traits {
                kind: DeviceKind::Gpu,
                memory_mib: 0,
                compute_capability: 0,
            },
            island: 0,
            hold: Hold::Free,
        };
        NodeView {
            label: "n".parse().unwrap(),
            zone: "a".parse().unwrap(),
            labels: std::sync::Arc::default(),
            votes: false,
            takes: Availability::Work,
            cpu_milli,
            memory_mib: 1_000_000,
            devices: (0..devices).map(device).collect(),
            grants: BTreeMap::<_, Resources>::new(),
        }
    }

    #[test]
    fn cpu_heavy_request_does_not_strand_devices() {
        let view = ClusterView::over([(NodeId(1), node(32_000, 4)), (NodeId(2), node(256_000, 4))]);
        let request = |devices: u32, cpu_milli_per_device| ResourceRequest {
            devices_min: devices,
            devices_max: devices,
            models: Vec::new(),
            same_model: false,
            single_node: true,
            cpu_milli_per_device,
            memory_mib_per_device: 0,
            zones: Vec::new(),
            spread: Spread::Pack,
        };
        let mut mix = Mix::new();
        (0..20).for_each(|_| mix.learn(&mix_request(&view.models(), &request(1, 8_000), WHOLE), 1_000));
        let mut packing = Packing::of(&view, &mix);
        let model = ["a100".parse().unwrap()];
        // A CPU-heavy request would strand devices on node 1, while node 2 has CPU to spare.
        let node_for = |packing: &mut Packing, request: &ResourceRequest, milli, model: &[ModelName]| {
            let demand = BaseDemand {
                lease: LeaseId::from_index(7),
                request,
                models: model.to_vec(),
                // No models tie on price.
                alike: 1,
                devices_max: request.devices_max,
                milli,
                failed_on: &[],
                prefer: None,
                only: None,
                labels: &[],
            };
            let node = packing.node_for(&demand, request.devices_max, model, &|_| true)?;
            Some((node, packing.fractional_device(&view, node, &demand, model)))
        };
        let cpu_heavy = node_for(&mut packing, &request(1, 24_000), WHOLE, &model);
        assert_eq!(cpu_heavy, Some((NodeId(2), None)));
        let usual = node_for(&mut packing, &request(1, 8_000), WHOLE, &model);
        assert_eq!(usual, Some((NodeId(1), None)));
        let fractional = node_for(&mut packing, &request(1, 8_000), 400, &model);
        assert_eq!(fractional, Some((NodeId(1), Some(DeviceId([0; 16])))));
        assert_eq!(node_for(&mut packing, &request(5, 0), WHOLE, &model), None);
        let wide = request(5, 300_000);
        let mut has_room = |request: &ResourceRequest, model: &str| {
            let demand = BaseDemand {
                lease: LeaseId::from_index(7),
                request,
                models: vec![model.parse().unwrap()],
                alike: 1,
                devices_max: request.devices_max,
                milli: WHOLE,
                failed_on: &[],
                prefer: None,
                only: None,
                labels: &[],
            };
            packing.has_room(&demand, &demand.models)
        };
        assert!(has_room(&request(5, 0), "a100") && !has_room(&request(1, 0), "h100") && !has_room(&wide, "a100"));
        assert_eq!(
            node_for(&mut packing, &request(1, 0), WHOLE, &["h100".parse().unwrap()]),
            None
        );
    }
}
