//! Maintains the state's secondary indexes, and rebuilds them after a snapshot is loaded.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_proto::device::{DeviceKind, ModelName};
use holdfast_proto::id::{LeaseId, NodeId, TenantId};
use holdfast_proto::node::NodeStatus;
use holdfast_proto::reservation::Reservation;

use super::super::state::{Index, Node, Shape, State};

impl State {
    /// Builds all indexes.
    pub(in super::super) fn reindex(&mut self) {
        let mut index = Index::default();
        for (id, lease) in &self.leases {
            if let Some(key) = lease.queue_key().filter(|_| self.gate(lease).is_none()) {
                index.enqueue(self.inherited_key(key), &lease.requested.tenant);
            }
            index.share(self.milli_of(*id), lease);
            for member in lease.placements().flat_map(|placement| &placement.members) {
                if !member.released {
                    index.on_node.insert((member.allocation.node, *id), ());
                }
            }
        }
        for reserved in self.reservations.values() {
            // `made` is the reservation itself.
            index.reserve(&reserved.made);
        }
        for node in self.nodes.values() {
            if let Some(shape) = self.shape(node) {
                let count = index.shapes.get(&shape).copied().unwrap_or(0);
                index.shapes.insert(shape, count + 1);
            }
        }
        self.index = index;
    }

    /// Returns a node's shape (its capacity, zone and labels), unless it was removed or has not reported its inventory.
    pub(in super::super) fn shape(&self, node: &Node) -> Option<Shape> {
        let inventory = node.inventory.as_ref().filter(|_| node.status != NodeStatus::Removed)?;
        let mut devices: BTreeMap<ModelName, u32> = BTreeMap::new();
        let mut non_gpu_models = BTreeSet::new();
        for slot in node.devices.iter().filter_map(|device| self.devices.get(device)) {
            // Skip devices whose health (`grade`) is quarantined or missing.
            if !slot.grade.ends_work() {
                *devices.entry(slot.device.model.clone()).or_default() += 1;
                if slot.device.kind != DeviceKind::Gpu {
                    non_gpu_models.insert(slot.device.model.clone());
                }
            }
        }
        Some(Shape {
            zone: node.spec.zone.clone(),
            cpu_milli: inventory.cpu_milli,
            memory_mib: inventory.memory_mib,
            devices: devices.into_iter().collect(),
            others: non_gpu_models.into_iter().collect(),
            labels: self.labels.get(&node.spec.node).cloned().unwrap_or_default(),
        })
    }

    /// Removes a node from the shape counts. Call this before changing the node or its devices.
    pub(super) fn drop_shape(&mut self, node: NodeId) {
        let Some(shape) = self.nodes.get(&node).and_then(|node| self.shape(node)) else {
            return;
        };
        match self.index.shapes.get_mut(&shape) {
            Some(count) if *count > 1 => *count -= 1,
            _ => {
                self.index.shapes.remove(&shape);
            }
        }
    }

    /// Adds a node to the shape counts. Call this after changing the node or its devices.
    pub(super) fn put_shape(&mut self, node: NodeId) {
        let Some(shape) = self.nodes.get(&node).and_then(|node| self.shape(node)) else {
            return;
        };
        let count = self.index.shapes.get(&shape).copied().unwrap_or(0);
        self.index.shapes.insert(shape, count + 1);
    }
}

impl Index {
    /// Indexes a reservation by the nodes of its devices.
    pub(super) fn reserve(&mut self, reservation: &Reservation) {
        for part in &reservation.allocations {
            self.reserved_on.insert((part.node, reservation.reservation), ());
        }
    }

    pub(super) fn unreserve(&mut self, reservation: &Reservation) {
        for part in &reservation.allocations {
            self.reserved_on.remove(&(part.node, reservation.reservation));
        }
    }

    pub(super) fn enqueue(&mut self, (class, lease): (u16, LeaseId), tenant: &TenantId) {
        self.waiting.insert((class, lease), ());
        self.queues.insert((class, tenant.clone(), lease), ());
    }

    pub(super) fn dequeue(&mut self, (class, lease): (u16, LeaseId), tenant: &TenantId) {
        self.waiting.remove(&(class, lease));
        self.queues.remove(&(class, tenant.clone(), lease));
    }
}
