//! Translates a JSON lease request into a command.

pub(crate) mod alias;
pub(crate) mod claim;
pub(crate) mod plan;
pub(crate) mod resume;

use std::collections::BTreeMap;

use axum::http::StatusCode;
use axum::http::header::LOCATION;
use axum::response::Response;
use holdfast_client::wire::lease::{LeaseAccepted, LeaseOrder, NODE_SHARE};
use holdfast_proto::command::{Command, CreateLease, CreateLeaseWith};
use holdfast_proto::condition::{Claim, Condition, Labelled, Only, Prefer, Share, StartBy, Weight};
use holdfast_proto::fields::Fields;
use holdfast_proto::id::{LeaseId, Name, TenantId};
use holdfast_proto::job::Job;
use holdfast_proto::lease::{ResourceRequest, Terms};
use holdfast_proto::time::{Span, Timestamp};
use holdfast_proto::version;
use holdfast_proto::workload::Workload;

#[doc(hidden)]
pub use crate::auth::tenant_of;
use crate::command::AppliedCommand;

/// Converts a lease request into a state machine command.
pub fn command(order: LeaseOrder, tenant: TenantId) -> Command {
    let conditions = conditions(&order);
    let fields = fields(&order);
    let lease = base_command(order, tenant);
    let base = match conditions.is_empty() {
        true => Command::CreateLease(Box::new(lease)),
        false => Command::CreateLeaseWith(Box::new(CreateLeaseWith { lease, conditions })),
    };
    base.with_fields(fields)
}

/// The response to a request that has created a lease.
pub(crate) fn accepted(done: &AppliedCommand) -> Response {
    // The ID is the request's log index. For a retry, that is the index of the original request.
    let lease = LeaseId::from_index(done.index);
    let mut response = done.respond(
        StatusCode::CREATED,
        &LeaseAccepted {
            lease,
            index: done.index,
        },
    );
    if let Ok(location) = format!("/v1/leases/{lease}").parse() {
        response.headers_mut().insert(LOCATION, location);
    }
    response
}

/// Returns the optional fields that a request sets.
pub(crate) fn fields(order: &LeaseOrder) -> Fields {
    let mut fields = Fields::default();
    fields.nodes = order.nodes;
    fields.checkpoint_dir.clone_from(&order.checkpoint_dir);
    fields.keep_checkpoints = order.keep_checkpoints_ms.map(Span);
    fields.resume_from = order.resume_from;
    fields.retries = Some(order.retries).filter(|retries| *retries > 0);
    fields.spot_ceiling_micros = order.spot_ceiling_micros;
    fields.rdma = order.rdma.then_some(true);
    fields.job = (order.job != Job::default()).then(|| Box::new(order.job.clone()));
    fields
}

/// Marks unspecified CPU and memory limits as proportional to the GPUs' share of the node. In older cluster versions,
/// the reserved amounts are the limits.
pub(crate) fn shares(order: &LeaseOrder, cluster_version: u32) -> Fields {
    let has_share = order.devices > 0 && cluster_version >= version::FIELDS;
    let if_unspecified = |amount| (amount == NODE_SHARE && has_share).then_some(true);
    let mut fields = Fields::default();
    fields.cpu_share = if_unspecified(order.cpu_milli_per_device);
    fields.memory_share = if_unspecified(order.memory_mib_per_device);
    fields
}

/// Converts a request without its placement conditions and optional fields.
pub(crate) fn base_command(order: LeaseOrder, tenant: TenantId) -> CreateLease {
    CreateLease {
        tenant,
        kind: order.kind,
        label: order.label.clone(),
        terms: Terms {
            duration: Span(order.duration_ms),
            plan: order.plan,
            cap_micros: order.cap_micros,
            isolation: order.isolation,
            priority: order.priority,
            grace: Span(order.grace_ms),
        },
        workload: Workload {
            command: order.command.clone(),
            environment: order.environment.clone().into_iter().collect(),
            folder: order.folder.clone(),
            image: None,
            checkpoints: order.checkpoints
                || order.checkpoint_dir.is_some()
                || order.keep_checkpoints_ms.is_some()
                || order.resume_from.is_some()
                || order.job.checkpoint_mirror.is_some(),
        },
        request: resources(order),
    }
}

/// Returns a request's placement conditions.
pub fn conditions(order: &LeaseOrder) -> Vec<Condition> {
    let share = |milli| Condition::Share(Box::new(Share { milli }));
    let weights = |weights: &BTreeMap<Name, u16>| -> Vec<Weight> {
        let weight = |(name, weight): (&Name, &u16)| Weight {
            name: name.clone(),
            weight: *weight,
        };
        weights.iter().map(weight).collect()
    };
    let prefer = Prefer {
        models: weights(&order.prefer_models),
        zones: weights(&order.prefer_zones),
    };
    let prefers = !(prefer.models.is_empty() && prefer.zones.is_empty());
    let prefer = prefers.then(|| Condition::Prefer(Box::new(prefer)));
    let only = Only {
        kind: order.device_kind,
        memory_mib_min: order.device_memory_mib_min,
        compute_capability_min: order.compute_capability_min,
        same_island: order.same_island,
        devices: order.device_ids.clone(),
    };
    let only = (only != Only::default()).then(|| Condition::Only(Box::new(only)));
    // Sort, so that equivalent requests produce the same command.
    let mut labels = order.labels.clone();
    labels.sort();
    let labelled = (!labels.is_empty()).then(|| Condition::Labelled(Box::new(Labelled { labels })));
    let start = |at| {
        let at = Timestamp(at);
        Condition::StartBy(Box::new(StartBy { at }))
    };
    let claim = |reservation| Condition::Claim(Box::new(Claim { reservation }));
    let share = order.share_milli.map(share).into_iter();
    share
        .chain(prefer)
        .chain(only)
        .chain(labelled)
        .chain(order.start_by_ms.map(start))
        .chain(order.reservation.map(claim))
        .collect()
}

/// Extracts the resource request.
pub fn resources(order: LeaseOrder) -> ResourceRequest {
    let (cpu_milli_per_device, memory_mib_per_device) = order.reserved_per_device();
    ResourceRequest {
        devices_min: order.devices,
        devices_max: order.devices_max.unwrap_or(order.devices),
        models: order.models,
        same_model: order.same_model,
        single_node: order.single_node,
        cpu_milli_per_device,
        memory_mib_per_device,
        zones: order.zones,
        spread: order.spread,
    }
}
