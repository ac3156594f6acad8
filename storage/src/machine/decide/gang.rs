//! Checks the devices of a gang as somebody has planned them: that they are there and well, that they are what was asked
//! for, and that CPU and memory suffice beside them.
//!
//! Placements and reservations ask here; what "free" means they say themselves. The one rule: a gang is had whole or not at
//! all.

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
use super::super::view::MachineLeft;

/// For whom a gang is checked.
pub(super) struct Gang<'a> {
    pub(super) draft: &'a Draft<'a>,
    pub(super) request: &'a ResourceRequest,
    /// What was asked for beyond that.
    pub(super) conditions: &'a [Condition],
    /// Says that a device can be had, or what is in the way.
    pub(super) free: &'a dyn Fn(&Slot) -> Result<(), String>,
    /// CPU and memory of a node that can be had.
    pub(super) left: &'a dyn Fn(&Node) -> MachineLeft,
    /// Makes the refusal of a problem.
    pub(super) refuse: &'a dyn Fn(String) -> Rejection,
}

impl Gang<'_> {
    /// Checks the whole gang, and returns its devices.
    pub(super) fn check(&self, allocations: &[Allocation]) -> Result<Vec<Arc<Slot>>, Rejection> {
        let mut slots = Vec::new();
        for (rank, allocation) in (0_u32..).zip(allocations) {
            if allocation.rank != rank {
                return Err((self.refuse)(format!(
                    "rank {} stands in place {rank}",
                    allocation.rank
                )));
            }
            let same = |other: &Allocation| other.node == allocation.node;
            if allocations[..rank as usize].iter().any(same) {
                return Err((self.refuse)(format!("node {} is named twice", allocation.node)));
            }
            slots.extend(self.member(allocation)?);
        }
        let request = self.request;
        let devices = u32::try_from(slots.len()).unwrap_or(u32::MAX);
        if !(request.devices_min..=request.devices_max).contains(&devices) {
            let asked = format!("{} to {}", request.devices_min, request.devices_max);
            return Err((self.refuse)(format!("{devices} devices granted, {asked} asked")));
        }
        // Its price is that of the request, and its limits are those of the allocation.
        let asked = (request.cpu_milli_per_device, request.memory_mib_per_device);
        if request.is_cpu_only() && !matches!(allocations, [one] if (one.cpu_milli, one.memory_mib) == asked) {
            let problem = "a lease without GPUs gets exactly its CPU and memory, on one node";
            return Err((self.refuse)(problem.to_owned()));
        }
        if request.single_node && allocations.len() > 1 {
            return Err((self.refuse)("all devices must be on one node".to_owned()));
        }
        let model = slots.first().map(|slot| &slot.device.model);
        if request.same_model && slots.iter().any(|slot| Some(&slot.device.model) != model) {
            return Err((self.refuse)("all devices must be of one model".to_owned()));
        }
        self.nodes(allocations, &slots)?;
        Ok(slots)
    }

    /// Checks what the conditions ask of each node: its labels, and one island when the devices have to be together.
    fn nodes(&self, allocations: &[Allocation], slots: &[Arc<Slot>]) -> Result<(), Rejection> {
        let asked = condition::labels(self.conditions);
        let lacks = |part: &&Allocation| !has_all(self.draft.state().labels_of(part.node), asked);
        if let Some(part) = allocations.iter().find(lacks) {
            return Err((self.refuse)(format!(
                "node {} lacks a label that was asked for",
                part.node
            )));
        }
        let together = condition::only(self.conditions).is_some_and(|only| only.same_island);
        let apart = |pair: &[Arc<Slot>]| pair[0].node == pair[1].node && pair[0].device.island != pair[1].device.island;
        match together && slots.windows(2).any(apart) {
            true => Err((self.refuse)(
                "the devices of each node must be of one island".to_owned(),
            )),
            false => Ok(()),
        }
    }

    fn member(&self, allocation: &Allocation) -> Result<Vec<Arc<Slot>>, Rejection> {
        let node = self.draft.node(allocation.node)?;
        let label = &node.spec.label;
        if let Some(problem) = refuses_work(&node) {
            return Err((self.refuse)(format!("node {label} {problem}")));
        }
        let zones = &self.request.zones;
        if !zones.is_empty() && !zones.contains(&node.spec.zone) {
            return Err((self.refuse)(format!("node {label} is in zone {}", node.spec.zone)));
        }
        if allocation.devices.is_empty() && !self.request.is_cpu_only() {
            return Err((self.refuse)(format!("nothing is granted on node {label}")));
        }
        if !allocation.devices.windows(2).all(|pair| pair[0] < pair[1]) {
            let problem = format!("devices of node {label} are not in order, each once");
            return Err((self.refuse)(problem));
        }
        self.machine(&node, allocation)?;
        let slots = allocation.devices.iter();
        slots.map(|device| self.device(allocation.node, *device)).collect()
    }

    fn device(&self, node: NodeId, device: DeviceId) -> Result<Arc<Slot>, Rejection> {
        let known = self.draft.state().devices.get(&device);
        let Some(slot) = known.filter(|slot| slot.node == node) else {
            return Err((self.refuse)(format!("device {device} is not in node {node}")));
        };
        if slot.grade != Grade::Healthy {
            return Err((self.refuse)(format!("device {device} is out: {}", slot.reason)));
        }
        (self.free)(slot).map_err(self.refuse)?;
        if condition::only(self.conditions).is_some_and(|only| !only.takes(device, slot.device.traits())) {
            return Err((self.refuse)(format!(
                "device {device} is none of those that were asked for"
            )));
        }
        let models = &self.request.models;
        if !models.is_empty() && !models.contains(&slot.device.model) {
            return Err((self.refuse)(format!("device {device} is a {}", slot.device.model)));
        }
        Ok(Arc::clone(slot))
    }

    /// Checks CPU and memory: enough for the devices, and no more than is left.
    fn machine(&self, node: &Node, allocation: &Allocation) -> Result<(), Rejection> {
        let request = self.request;
        let devices = allocation.devices.len() as u64;
        let left = (self.left)(node);
        for (what, granted, each, left) in [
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
            if u64::from(granted) < devices * u64::from(each) {
                let problem = format!("{granted} of {what} are too little for {devices} devices");
                return Err((self.refuse)(problem));
            }
            if granted > left {
                let label = &node.spec.label;
                let problem = format!("{granted} of {what} granted on node {label}, {left} left");
                return Err((self.refuse)(problem));
            }
        }
        Ok(())
    }
}

/// Returns why a node takes no new work.
fn refuses_work(node: &Node) -> Option<String> {
    if node.status != NodeStatus::Ready {
        return Some("cannot be heard".to_owned());
    }
    if let Some(reason) = &node.cordoned {
        return Some(format!("is cordoned: {reason}"));
    }
    (!node.inventory_known()).then(|| "has not told what it holds since its daemon started".to_owned())
}
