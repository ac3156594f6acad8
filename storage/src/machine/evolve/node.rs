//! Folds node and device events.

use std::sync::Arc;

use holdfast_proto::device::{Device, Grade};
use holdfast_proto::event::{Event, EventRecord, NodeWork};
use holdfast_proto::fields::{Entity, Fields};
use holdfast_proto::id::{Generation, Incarnation, NodeId, TokenId};
use holdfast_proto::label::Label;
use holdfast_proto::node::{BootProof, Inventory, NodeAddress, NodeSpec, NodeStatus};
use holdfast_proto::telemetry::HealthEdge;
use holdfast_proto::time::Timestamp;

use super::super::state::{Drain, Node, Sharer, Slot, State};

pub(super) fn fold(state: &mut State, record: &EventRecord) {
    let at = record.at;
    match &record.event {
        Event::NodeJoined { spec, token } => joined(state, spec, *token, at),
        Event::NodeRegistered {
            node,
            incarnation,
            boot,
            address,
        } => registered(state, *node, *incarnation, *boot, address, at),
        Event::InventoryReported { node, inventory } => inventory_reported(state, *node, inventory, at),
        Event::NodeUnreachable { node, .. } => set_status(state, *node, NodeStatus::Unreachable, at),
        Event::NodeLost { node, generation } => lost(state, *node, *generation, at),
        Event::NodeReturned { node, generation, work } => returned(state, *node, *generation, work, at),
        Event::NodeCordoned { node, cordoned, reason } => {
            state.change_node(*node, |node| {
                node.cordoned = cordoned.then(|| reason.clone());
                node.launch_failures = 0;
            });
            if !cordoned {
                state.drains.remove(node);
            }
        }
        Event::NodeDraining { node, until } => {
            let since = state.drains.get(node).map_or(at, |drain| drain.since);
            let (until, drained) = (*until, None);
            state.drains.insert(*node, Drain { since, until, drained });
        }
        Event::NodeDrained { node } => {
            if let Some(drain) = state.drains.get_mut(node) {
                drain.drained = Some(at);
            }
        }
        Event::NodeRemoved { node } => {
            removed(state, *node, at);
            state.drains.remove(node);
            state.labels.remove(node);
            clear_fields(state, *node);
        }
        Event::NodeLabelled { node, labels } => labelled(state, *node, labels),
        // The node announced a restart, and is not marked unreachable before `until`.
        Event::NodeQuieted { node, until } => state.change_node(*node, |node| node.quiet_until = Some(*until)),
        Event::DeviceGraded { node, edge } => health_changed(state, *node, edge, at),
        Event::ClockSuspected { node, offset_ms } => {
            state.change_node(*node, |node| node.clock_offset_ms = Some(*offset_ms));
        }
        _ => {}
    }
}

/// Clears a removed node's fields, except whether it took backups, so that the cluster status can warn if no other node
/// does.
fn clear_fields(state: &mut State, node: NodeId) {
    let took_backups = state.host_of(node).is_some_and(|host| host.takes_backups);
    state.fields.remove(&Entity::Node(node));
    if took_backups {
        let mut fields = Fields::default();
        fields.host.get_or_insert_default().takes_backups = true;
        state.fields.insert(Entity::Node(node), Arc::new(fields));
    }
}

fn set_status(state: &mut State, node: NodeId, status: NodeStatus, at: Timestamp) {
    state.change_node(node, |node| {
        node.status = status;
        node.since = at;
    });
}

/// Labels are part of a node's shape, so the shape index changes too.
fn labelled(state: &mut State, node: NodeId, labels: &[Label]) {
    state.drop_shape(node);
    match labels.is_empty() {
        true => drop(state.labels.remove(&node)),
        false => drop(state.labels.insert(node, Arc::new(labels.to_vec()))),
    }
    state.put_shape(node);
}

fn joined(state: &mut State, spec: &NodeSpec, token: Option<TokenId>, at: Timestamp) {
    let node = Node {
        spec: spec.clone(),
        status: NodeStatus::Joined,
        since: at,
        joined: at,
        incarnation: None,
        boot: None,
        generation: Generation(1),
        inventory: None,
        inventory_by: None,
        devices: Vec::new(),
        cordoned: None,
        quiet_until: None,
        launch_failures: 0,
        clock_offset_ms: None,
    };
    state.nodes.insert(spec.node, Arc::new(node));
    if let Some(join) = token.and_then(|token| state.join_tokens.get_mut(&token)) {
        Arc::make_mut(join).used_by = Some(spec.node);
    }
}

fn registered(
    state: &mut State,
    node: NodeId,
    incarnation: Incarnation,
    boot: BootProof,
    address: &NodeAddress,
    at: Timestamp,
) {
    state.change_node(node, |node| {
        node.incarnation = Some(incarnation);
        node.boot = Some(boot);
        node.spec.address = address.clone();
        node.quiet_until = None;
        if node.status == NodeStatus::Joined {
            node.status = NodeStatus::Ready;
            node.since = at;
        }
    });
}

fn inventory_reported(state: &mut State, node: NodeId, inventory: &Inventory, at: Timestamp) {
    let previous_node = |device: &Device| {
        state
            .devices
            .get(&device.id)
            .map(|slot| slot.node)
            .filter(|owner| *owner != node)
    };
    let mut touched: Vec<NodeId> = inventory.devices.iter().filter_map(previous_node).collect();
    touched.sort_unstable();
    touched.dedup();
    touched.push(node);
    touched.iter().for_each(|node| state.drop_shape(*node));
    for device in &inventory.devices {
        put_device(state, node, device, at);
    }
    state.change_node(node, |node| {
        node.devices.extend(inventory.devices.iter().map(|device| device.id));
        node.devices.sort_unstable();
        node.devices.dedup();
        node.inventory = Some(inventory.clone());
        node.inventory_by = node.incarnation;
    });
    touched.iter().for_each(|node| state.put_shape(*node));
}

fn put_device(state: &mut State, node: NodeId, device: &Device, at: Timestamp) {
    if let Some(slot) = state.devices.get_mut(&device.id) {
        let slot = Arc::make_mut(slot);
        slot.device = device.clone();
        let before = std::mem::replace(&mut slot.node, node);
        if before != node {
            state.change_node(before, |before| before.devices.retain(|id| *id != device.id));
        }
        return;
    }
    let slot = Slot {
        node,
        device: device.clone(),
        grade: Grade::Healthy,
        xid: None,
        reason: String::new(),
        since: at,
        holder: None,
    };
    state.devices.insert(device.id, Arc::new(slot));
}

/// Marks the node and its ranks as lost. They are stopped or frozen, and may resume only if the node returns.
fn lost(state: &mut State, node: NodeId, generation: Generation, at: Timestamp) {
    set_status(state, node, NodeStatus::Lost, at);
    for lease in state.leases_on(node) {
        state.change_lease(lease, |lease| {
            for placement in lease.earlier.iter_mut().chain(lease.placement.as_mut()) {
                for member in &mut placement.members {
                    if member.allocation.node == node && !member.released {
                        member.lost = Some(generation);
                    }
                }
            }
        });
    }
}

fn returned(state: &mut State, node: NodeId, generation: Generation, work: &[NodeWork], at: Timestamp) {
    state.change_node(node, |node| {
        node.status = NodeStatus::Ready;
        node.since = at;
        node.generation = generation;
        node.quiet_until = None;
    });
    for lease in state.leases_on(node) {
        state.change_lease(lease, |lease| {
            // Only the current placement resumes. The loss ended any earlier one.
            for member in lease.placement.iter_mut().flat_map(|placement| &mut placement.members) {
                if member.allocation.node == node {
                    member.lost = None;
                }
            }
        });
    }
    for reported in work {
        state.change_lease(reported.lease, |lease| {
            // Record the reported frozen time in the open billing interval.
            if let Some(open) = lease.meter.open.as_mut().filter(|open| open.epoch == reported.epoch) {
                open.frozen = Some(reported.frozen);
            }
        });
    }
}

/// Removes a node and its devices. Placements on it can never resume, so they are abandoned (`given_up`).
fn removed(state: &mut State, node: NodeId, at: Timestamp) {
    state.drop_shape(node);
    set_status(state, node, NodeStatus::Removed, at);
    for lease in state.leases_on(node) {
        state.change_lease(lease, |lease| {
            if let Some(placement) = lease
                .placement
                .as_mut()
                .filter(|placement| placement.member(node).is_some())
            {
                placement.given_up = true;
            }
        });
    }
    let devices = state
        .nodes
        .get(&node)
        .map(|node| node.devices.clone())
        .unwrap_or_default();
    for device in devices {
        state.devices.remove(&device);
    }
}

/// Records a device's new health (`grade`). If the device is now unusable, the placements on it are abandoned.
fn health_changed(state: &mut State, node: NodeId, edge: &HealthEdge, at: Timestamp) {
    state.drop_shape(node);
    let holder = state.devices.get_mut(&edge.device).and_then(|slot| {
        let slot = Arc::make_mut(slot);
        slot.grade = edge.grade;
        slot.xid = edge.xid;
        slot.reason.clone_from(&edge.reason);
        slot.since = at;
        slot.holder
    });
    state.put_shape(node);
    if !edge.grade.ends_work() {
        return;
    }
    let sharers = state.sharers(edge.device).iter().map(Sharer::holder);
    for holder in holder.into_iter().chain(sharers).collect::<Vec<_>>() {
        state.change_lease(holder.lease, |lease| {
            if let Some(placement) = lease
                .placement
                .as_mut()
                .filter(|placement| placement.epoch == holder.epoch)
            {
                placement.given_up = true;
            }
        });
    }
}
