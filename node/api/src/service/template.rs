//! Translates between a JSON lease request and the template of a service's instances.

use holdfast_client::wire::lease::{LeaseOrder, NODE_SHARE};
use holdfast_proto::condition::{self, Weight};
use holdfast_proto::lease::{LeaseKind, Plan};
use holdfast_proto::limits::DEVICE_MILLI;
use holdfast_proto::service::{HealthCheck, InstanceTemplate, ServiceName};
use holdfast_proto::version;
use holdfast_proto::volume::Mount;

use crate::order::{base_command, conditions, fields, shares};
use crate::problem::Failure;

/// Builds an instance template from a lease request.
pub(super) fn of_order(
    name: &ServiceName,
    mut order: LeaseOrder,
    health: HealthCheck,
) -> Result<Box<InstanceTemplate>, Failure> {
    if order.plan == Plan::Reserved && order.reservation.is_none() {
        return Err(Failure::bad_request(
            "invalid field `instance.plan`: a service on the reserved plan must name its `reservation`",
        ));
    }
    (order.kind, order.label) = (LeaseKind::Service, Some(name.name.clone()));
    // Conditions are placement constraints and preferences; fields are optional attributes.
    let (conditions, mut fields) = (conditions(&order), fields(&order));
    // Unspecified CPU and memory limits default to the GPUs' share of the node.
    fields.merge(&shares(&order, version::SERVICES));
    Ok(Box::new(InstanceTemplate {
        lease: base_command(order, name.tenant.clone()),
        conditions,
        fields,
        health,
    }))
}

pub(super) fn path_of(mount: &Mount) -> &str {
    if mount.is_root() { "/" } else { &mount.target }
}

/// The inverse of [`of_order`], so that a client can change one option and send the rest back.
pub(super) fn to_order(template: &InstanceTemplate) -> LeaseOrder {
    let InstanceTemplate {
        lease,
        conditions,
        fields,
        ..
    } = template.clone();
    let (request, terms, workload) = (lease.request, lease.terms, lease.workload);
    // The required kind of device, and the preferred models and zones.
    let (only, prefer) = (
        condition::only(&conditions).cloned().unwrap_or_default(),
        condition::preferred(&conditions),
    );
    let weights = |weights: &[Weight]| {
        weights
            .iter()
            .map(|weight| (weight.name.clone(), weight.weight))
            .collect()
    };
    let amount = |is_share: Option<bool>, amount| if is_share == Some(true) { NODE_SHARE } else { amount };
    let mut order = LeaseOrder {
        tenant: Some(lease.tenant),
        kind: lease.kind,
        label: lease.label,
        devices: request.devices_min,
        devices_max: Some(request.devices_max).filter(|most| *most != request.devices_min),
        share_milli: Some(condition::milli(&conditions)).filter(|milli| *milli < DEVICE_MILLI),
        device_kind: only.kind,
        device_memory_mib_min: only.memory_mib_min,
        compute_capability_min: only.compute_capability_min,
        // An island is a group of GPUs connected by NVLink.
        same_island: only.same_island,
        device_ids: only.devices,
        labels: condition::labels(&conditions).to_vec(),
        reservation: condition::claimed(&conditions),
        prefer_models: prefer.map(|prefer| weights(&prefer.models)).unwrap_or_default(),
        prefer_zones: prefer.map(|prefer| weights(&prefer.zones)).unwrap_or_default(),
        models: request.models,
        same_model: request.same_model,
        single_node: request.single_node,
        nodes: fields.nodes,
        cpu_milli_per_device: amount(fields.cpu_share, request.cpu_milli_per_device),
        memory_mib_per_device: amount(fields.memory_share, request.memory_mib_per_device),
        zones: request.zones,
        spread: request.spread,
        duration_ms: terms.duration.0,
        start_by_ms: None,
        plan: terms.plan,
        spot_ceiling_micros: fields.spot_ceiling_micros,
        cap_micros: None,
        isolation: terms.isolation,
        priority: terms.priority,
        grace_ms: terms.grace.0,
        command: workload.command,
        environment: workload.environment.into_iter().collect(),
        // The working directory on the node.
        folder: workload.folder,
        checkpoints: workload.checkpoints,
        checkpoint_dir: fields.checkpoint_dir,
        keep_checkpoints_ms: fields.keep_checkpoints.map(|span| span.0),
        resume_from: fields.resume_from,
        retries: fields.retries.unwrap_or(0),
        rdma: fields.rdma == Some(true),
        job: fields.job.map(|job| *job).unwrap_or_default(),
    };
    crate::volume::put_mounts(&mut order, &fields.mounts.unwrap_or_default());
    order
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;

    #[test]
    fn lease_request_round_trips_through_a_template() {
        let name: ServiceName = serde_json::from_value(json!({ "tenant": "blue", "name": "chat" })).unwrap();
        let minimal = json!({ "tenant": "blue", "kind": "service", "label": "chat", "devices": 2, "duration_ms": 60_000, "command": ["a"] });
        let mut full = json!({
            "devices_max": 4, "share_milli": 400, "device_kind": "fpga", "device_memory_mib_min": 8, "compute_capability_min": 90,
            "same_island": true, "device_ids": ["GPU-08080808-0808-0808-0808-080808080808"], "labels": ["a=b"], "reservation": "7",
            "prefer_models": { "h100": 2 }, "prefer_zones": { "a": 3 }, "models": ["h100"], "same_model": true, "single_node": true,
            "nodes": 2, "cpu_milli_per_device": 1_000, "memory_mib_per_device": 5, "zones": ["a"], "spread": "zones", "plan": "spot",
            "spot_ceiling_micros": 6, "isolation": "keep", "priority": 7, "grace_ms": 8, "environment": { "A": "1" }, "folder": "/f",
            "checkpoints": true, "checkpoint_dir": "c", "keep_checkpoints_ms": 9, "resume_from": "3", "retries": 1, "rdma": true,
            "job": { "secrets": ["S"] },
        });
        full.as_object_mut()
            .unwrap()
            .extend(minimal.as_object().unwrap().clone());
        for order in [minimal, full].map(|order| serde_json::from_value::<LeaseOrder>(order).unwrap()) {
            assert_eq!(
                to_order(&of_order(&name, order.clone(), HealthCheck::default()).unwrap()),
                order
            );
        }
    }
}
