//! Handles nodes' inventory, label, health and telemetry reports, and migrates leases off failed GPUs.

use std::sync::Arc;

use holdfast_proto::command::Command;
use holdfast_proto::device::{Device, Grade};
use holdfast_proto::event::Event;
use holdfast_proto::id::{DeviceId, Incarnation, NodeId};
use holdfast_proto::label::{LEVEL, Label};
use holdfast_proto::limits::NODE_DEVICES_MAX;
use holdfast_proto::node::{Inventory, NodeRole, NodeStatus};
use holdfast_proto::rejection::Rejection;
use holdfast_proto::telemetry::{HealthEdge, Rollup, XID_CONTAINED, XID_UNCORRECTABLE};
use holdfast_proto::version;

use super::super::draft::Draft;
use super::super::state::{Node, Slot};
use super::node::check_incarnation;
use super::settle::migrate;
use super::{check, validate};

pub(super) fn decide(draft: &mut Draft, command: &Command) -> Result<(), Rejection> {
    match command {
        Command::ReportInventory {
            node,
            incarnation,
            inventory,
        } => inventory_reported(draft, *node, *incarnation, inventory),
        Command::ReportHealth { node, edges } => health(draft, *node, edges),
        Command::ReportRollup { node, rollups } => rollup(draft, *node, rollups),
        Command::ReportLabels {
            node,
            incarnation,
            labels,
        } => set_labels(draft, *node, *incarnation, labels),
        Command::GradeDevice { node, edge } => {
            draft.node(*node)?;
            let slot = slot(draft, *node, edge.device)?;
            validate::text("reason", &edge.reason)?;
            if edge.grade == Grade::Healthy {
                check::clear(draft, &slot, &edge.reason);
            }
            grade(draft, *node, edge.clone());
            if edge.grade == Grade::Healthy {
                super::fleet::clear(draft, *node, edge.device);
            }
            Ok(())
        }
        _ => unreachable!("decide.rs routes device commands only"),
    }
}

fn conflict(node: NodeId, device: DeviceId, problem: &str) -> Rejection {
    Rejection::DeviceConflict {
        node,
        device,
        problem: problem.to_owned(),
    }
}

/// Looks up a GPU and checks that it belongs to `node`.
fn slot(draft: &Draft, node: NodeId, device: DeviceId) -> Result<Arc<Slot>, Rejection> {
    match draft.state().devices.get(&device) {
        Some(slot) if slot.node == node => Ok(Arc::clone(slot)),
        Some(_) => Err(conflict(node, device, "it is in another node")),
        None => Err(conflict(node, device, "the node has not reported it")),
    }
}

/// Sets a node's labels. Running leases stay, even if their selectors no longer match.
fn set_labels(draft: &mut Draft, node: NodeId, incarnation: Incarnation, labels: &[Label]) -> Result<(), Rejection> {
    validate::cluster_version(draft.state().cluster.level, LEVEL, "labels")?;
    check_incarnation(&*draft.node(node)?, incarnation)?;
    validate::labels(draft.level(), labels)?;
    if draft.state().labels_of(node) != labels {
        let labels = labels.to_vec();
        draft.emit(Event::NodeLabelled { node, labels });
    }
    Ok(())
}

fn inventory_reported(
    draft: &mut Draft,
    node: NodeId,
    incarnation: Incarnation,
    inventory: &Inventory,
) -> Result<(), Rejection> {
    let node_state = draft.node(node)?;
    check_incarnation(&node_state, incarnation)?;
    check_inventory(draft, &node_state, inventory)?;
    let same = node_state.inventory.as_ref() == Some(inventory) && node_state.inventory_known();
    if !same {
        draft.emit(Event::InventoryReported {
            node,
            inventory: inventory.clone(),
        });
    }
    let slots: Vec<Arc<Slot>> = draft.state().devices_of(node).cloned().collect();
    for slot in slots {
        let id = slot.device.id;
        let reported = inventory.devices.binary_search_by_key(&id, |device| device.id).is_ok();
        let (new_grade, reason) = match (reported, slot.grade) {
            (true, _) if is_only_missing(&slot) => (Grade::Healthy, "the node reports it again"),
            // Keep the quarantine: a GPU regraded as missing would become healthy when it reappears.
            (true, _) | (false, Grade::Missing | Grade::Quarantined) => continue,
            (false, _) => (Grade::Missing, "the node no longer reports it"),
        };
        let edge = HealthEdge {
            device: id,
            grade: new_grade,
            xid: None,
            reason: reason.to_owned(),
        };
        grade(draft, node, edge);
    }
    // A new GPU may have failed a check before it was listed.
    check::regrade(draft, node, &check::passively_healthy(draft.state(), node));
    Ok(())
}

/// Whether a GPU was out of service only because it was absent from the inventory. One that fell off the bus with an
/// Xid needs an operator, or else restarting the daemon would clear the fault.
fn is_only_missing(slot: &Slot) -> bool {
    slot.grade == Grade::Missing && slot.xid.is_none()
}

fn check_inventory(draft: &Draft, node: &Node, inventory: &Inventory) -> Result<(), Rejection> {
    let id = node.spec.node;
    let devices = &inventory.devices;
    validate::within("number of devices", devices.len(), 0..=NODE_DEVICES_MAX)?;
    validate::text("version", &inventory.version)?;
    if node.spec.role == NodeRole::Witness && !devices.is_empty() {
        return Err(validate::out_of_range("devices of a witness", devices.len(), "none"));
    }
    let previous_count = node.inventory.as_ref().map_or(0, |inventory| inventory.devices.len());
    if devices.is_empty() && previous_count > 0 {
        // A driver can return an empty list while it starts. Accepting that would migrate every lease.
        let allowed =
            format!("a measured list: the node had {previous_count}, and an empty one says that it cannot tell");
        return Err(validate::out_of_range("devices", 0, &allowed));
    }
    if let Some(pair) = devices.windows(2).find(|pair| pair[0].id >= pair[1].id) {
        return Err(conflict(id, pair[1].id, "devices must be in order, each once"));
    }
    devices.iter().try_for_each(|device| check_device(draft, id, device))
}

fn check_device(draft: &Draft, node: NodeId, device: &Device) -> Result<(), Rejection> {
    validate::dns_label("model", &device.model)?;
    let Some(slot) = draft.state().devices.get(&device.id).filter(|slot| slot.node != node) else {
        return Ok(());
    };
    // A GPU may move to a new node ID, as after a disk wipe, once the old node is lost or removed.
    let owner = draft.state().nodes.get(&slot.node).map(|owner| owner.status);
    let gone = matches!(owner, None | Some(NodeStatus::Lost | NodeStatus::Removed));
    match gone && !draft.state().is_held(slot) {
        true => Ok(()),
        false => Err(conflict(node, device.id, "another node has it; remove that node first")),
    }
}

/// Applies a node's reported health transitions (`edges`).
fn health(draft: &mut Draft, node: NodeId, edges: &[HealthEdge]) -> Result<(), Rejection> {
    draft.node(node)?;
    validate::within("number of changes", edges.len(), 1..=NODE_DEVICES_MAX)?;
    for edge in edges {
        slot(draft, node, edge.device)?;
        validate::text("reason", &edge.reason)?;
    }
    for edge in edges {
        let slot = slot(draft, node, edge.device)?;
        // A quarantine lasts until an operator clears it, even if a restarted daemon reports the GPU healthy.
        let stays_quarantined = slot.grade == Grade::Quarantined && edge.grade != Grade::Missing;
        // A later Xid can show that an uncorrectable memory error was contained, which lifts the quarantine.
        let is_contained = draft.level() >= version::ACCOUNTING
            && (slot.xid, edge.xid) == (Some(XID_UNCORRECTABLE), Some(XID_CONTAINED));
        if stays_quarantined && is_contained && !edge.grade.ends_work() {
            // Omit the Xid, because a grade with an Xid persists until it is cleared.
            grade(
                draft,
                node,
                HealthEdge {
                    xid: None,
                    ..edge.clone()
                },
            );
        } else if draft.state().passive_grade(&slot) != edge.grade && !stays_quarantined {
            grade(draft, node, edge.clone());
        }
    }
    Ok(())
}

/// Sets a GPU's health grade. If the GPU is unusable, its leases stop and are placed again once their exits are
/// confirmed.
fn grade(draft: &mut Draft, node: NodeId, edge: HealthEdge) {
    let edge = check::with_hold(draft.state(), edge);
    let holders = draft.state().holders(edge.device);
    let reason = format!("device {} is {}: {}", edge.device, grade_name(edge.grade), edge.reason);
    let is_unusable = edge.grade.ends_work();
    draft.emit(Event::DeviceGraded { node, edge });
    for holder in holders.into_iter().filter(|_| is_unusable) {
        let lease = draft.state().leases.get(&holder.lease);
        if lease.is_some_and(|lease| lease.epoch == holder.epoch) {
            migrate(draft, holder.lease, &reason);
        }
    }
}

fn grade_name(grade: Grade) -> &'static str {
    match grade {
        Grade::Healthy => "healthy",
        Grade::Suspect => "suspect",
        Grade::Dirty => "dirty",
        Grade::Quarantined => "quarantined",
        Grade::Missing => "missing",
    }
}

fn rollup(draft: &mut Draft, node: NodeId, rollups: &[Rollup]) -> Result<(), Rejection> {
    draft.node(node)?;
    validate::within("number of rollups", rollups.len(), 1..=NODE_DEVICES_MAX)?;
    for rollup in rollups {
        slot(draft, node, rollup.device)?;
    }
    draft.emit(Event::RollupReported {
        node,
        rollups: rollups.to_vec(),
    });
    Ok(())
}
