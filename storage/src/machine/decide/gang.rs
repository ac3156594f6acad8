//! Validates the allocations proposed for a placement or a reservation.
//!
//! Every GPU must exist, be healthy and free, and match the request, and every node needs enough CPU and memory.
//! Allocation is all or nothing.

use std::sync::Arc;

use holdfast_proto::condition::{self, Condition};
use holdfast_proto::device::Grade;
use holdfast_proto::id::{DeviceId, NodeId};
use holdfast_proto::label::has_all;
use holdfast_proto::lease::ResourceRequest;
use holdfast_proto::node::NodeStatus;
use holdfast_proto::placement::Allocation;
use holdfast_proto::rejection::Rejection;

use super::super::draft::Draft;
use super::super::state::{Node, Slot};
use super::super::view::FreeResources;

/// A request to validate against, and the caller's definition of free capacity.
pub(super) struct GangValidator<'a> {
    pub(super) draft: &'a Draft<'a>,
    pub(super) request: &'a ResourceRequest,
    /// Additional placement conditions.
    pub(super) conditions: &'a [Condition],
    /// The exact number of nodes, if one was requested.
    pub(super) nodes: Option<u32>,
    /// Checks that a GPU is available, or describes the conflict.
    pub(super) free: &'a dyn Fn(&Slot) -> Result<(), String>,
    /// Returns a node's available CPU and memory.
    pub(super) available: &'a dyn Fn(&Node) -> FreeResources,
    /// Wraps a problem description in a rejection.
    pub(super) reject: &'a dyn Fn(String) -> Rejection,
}

impl GangValidator<'_> {
    /// Checks the whole gang, and returns its devices.
    pub(super) fn check(&self, allocations: &[Allocation]) -> Result<Vec<Arc<Slot>>, Rejection> {
        let mut slots = Vec::new();
        for (rank, allocation) in (0_u32..).zip(allocations) {
            if allocation.rank != rank {
                return Err((self.reject)(format!(
                    "rank {} stands in place {rank}",
                    allocation.rank
                )));
            }
            let same = |other: &Allocation| other.node == allocation.node;
            if allocations[..rank as usize].iter().any(same) {
                return Err((self.reject)(format!("node {} is named twice", allocation.node)));
            }
            slots.extend(self.check_rank(allocation)?);
        }
        let request = self.request;
        let devices = u32::try_from(slots.len()).unwrap_or(u32::MAX);
        if !(request.devices_min..=request.devices_max).contains(&devices) {
            let requested = format!("{} to {}", request.devices_min, request.devices_max);
            return Err((self.reject)(format!("{devices} devices granted, {requested} asked")));
        }
        // A CPU-only lease is priced by its request but limited by its allocation, so the two must match.
        let is_exact = |one: &Allocation| (one.cpu_milli, one.memory_mib) == request.on_each(self.nodes);
        let count = self.nodes.unwrap_or(1) as usize;
        if request.is_cpu_only() && !(allocations.len() == count && allocations.iter().all(is_exact)) {
            let problem = "a lease without GPUs gets exactly its CPU and memory, on one node";
            return Err((self.reject)(problem.to_owned()));
        }
        if request.single_node && allocations.len() > 1 {
            return Err((self.reject)("all devices must be on one node".to_owned()));
        }
        let model = slots.first().map(|slot| &slot.device.model);
        if request.same_model && slots.iter().any(|slot| Some(&slot.device.model) != model) {
            return Err((self.reject)("all devices must be of one model".to_owned()));
        }
        self.check_conditions(allocations, &slots)?;
        Ok(slots)
    }

    /// Checks each node's labels and, if required, that its GPUs share one interconnect island.
    fn check_conditions(&self, allocations: &[Allocation], slots: &[Arc<Slot>]) -> Result<(), Rejection> {
        let requested = condition::labels(self.conditions);
        let lacks = |part: &&Allocation| !has_all(self.draft.state().labels_of(part.node), requested);
        if let Some(part) = allocations.iter().find(lacks) {
            return Err((self.reject)(format!(
                "node {} lacks a label that was asked for",
                part.node
            )));
        }
        let needs_one_island = condition::only(self.conditions).is_some_and(|only| only.same_island);
        let spans_islands =
            |pair: &[Arc<Slot>]| pair[0].node == pair[1].node && pair[0].device.island != pair[1].device.island;
        match needs_one_island && slots.windows(2).any(spans_islands) {
            true => Err((self.reject)(
                "the devices of each node must be of one island".to_owned(),
            )),
            false => Ok(()),
        }
    }

    fn check_rank(&self, allocation: &Allocation) -> Result<Vec<Arc<Slot>>, Rejection> {
        let node = self.draft.node(allocation.node)?;
        let label = &node.spec.label;
        if let Some(problem) = unschedulable_reason(&node) {
            return Err((self.reject)(format!("node {label} {problem}")));
        }
        let zones = &self.request.zones;
        if !zones.is_empty() && !zones.contains(&node.spec.zone) {
            return Err((self.reject)(format!("node {label} is in zone {}", node.spec.zone)));
        }
        if allocation.devices.is_empty() && !self.request.is_cpu_only() {
            return Err((self.reject)(format!("nothing is granted on node {label}")));
        }
        if !allocation.devices.windows(2).all(|pair| pair[0] < pair[1]) {
            let problem = format!("devices of node {label} are not in order, each once");
            return Err((self.reject)(problem));
        }
        self.check_cpu_and_memory(&node, allocation)?;
        let slots = allocation.devices.iter();
        slots
            .map(|device| self.check_device(allocation.node, *device))
            .collect()
    }

    fn check_device(&self, node: NodeId, device: DeviceId) -> Result<Arc<Slot>, Rejection> {
        let known = self.draft.state().devices.get(&device);
        let Some(slot) = known.filter(|slot| slot.node == node) else {
            return Err((self.reject)(format!("device {device} is not in node {node}")));
        };
        if slot.grade != Grade::Healthy {
            return Err((self.reject)(format!("device {device} is out: {}", slot.reason)));
        }
        (self.free)(slot).map_err(self.reject)?;
        // The device must match (`takes`) the request's conditions.
        if condition::only(self.conditions).is_some_and(|only| !only.takes(device, slot.device.traits())) {
            return Err((self.reject)(format!(
                "device {device} is none of those that were asked for"
            )));
        }
        let models = &self.request.models;
        if !models.is_empty() && !models.contains(&slot.device.model) {
            return Err((self.reject)(format!("device {device} is a {}", slot.device.model)));
        }
        Ok(Arc::clone(slot))
    }

    /// Checks that the allocated CPU and memory cover the request and fit on the node.
    fn check_cpu_and_memory(&self, node: &Node, allocation: &Allocation) -> Result<(), Rejection> {
        let request = self.request;
        let devices = allocation.devices.len() as u64;
        let left = (self.available)(node);
        for (what, granted, per_device, left) in [
            (
                "cpu",
                allocation.cpu_milli,
                request.cpu_milli_per_device,
                left.cpu_milli,
            ),
            (
                "memory",
                allocation.memory_mib,
                request.memory_mib_per_device,
                left.memory_mib,
            ),
        ] {
            if u64::from(granted) < devices * u64::from(per_device) {
                let problem = format!("{granted} of {what} are too little for {devices} devices");
                return Err((self.reject)(problem));
            }
            if granted > left {
                let label = &node.spec.label;
                let problem = format!("{granted} of {what} granted on node {label}, {left} left");
                return Err((self.reject)(problem));
            }
        }
        Ok(())
    }
}

/// Returns the reason a node cannot accept new workloads, if any.
fn unschedulable_reason(node: &Node) -> Option<String> {
    if node.status != NodeStatus::Ready {
        return Some("cannot be heard".to_owned());
    }
    if let Some(reason) = &node.cordoned {
        return Some(format!("is cordoned: {reason}"));
    }
    (!node.inventory_known()).then(|| "has not told what it holds since its daemon started".to_owned())
}
