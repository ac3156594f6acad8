//! Decides optional fields: which command accepts which, their limits, and the entity that stores them.

use std::collections::BTreeSet;

use holdfast_proto::billing::Action;
use holdfast_proto::checkpoint::{RETENTION_MAX, RETRIES_MAX};
use holdfast_proto::command::{Command, CreateLease};
use holdfast_proto::condition::Condition;
use holdfast_proto::event::Event;
use holdfast_proto::fields::{Entity, Fields, FieldsSet};
use holdfast_proto::host::{DIED_HANDLING_MAX, HostReport};
use holdfast_proto::id::{LeaseId, NodeId, ReservationId};
use holdfast_proto::lease::{LeaseKind, Plan, ResourceRequest};
use holdfast_proto::limits::{NODE_DEVICES_MAX, STORAGE_BYTES_MAX};
use holdfast_proto::placement::master_port;
use holdfast_proto::port::BLOCKED_PATHS_MAX;
use holdfast_proto::rejection::Rejection;
use holdfast_proto::service::ServiceAction;
use holdfast_proto::time::Span;
use holdfast_proto::volume::shared::ROOTS_MAX;
use holdfast_proto::{stall, version};

use super::super::draft::Draft;
use super::super::state::{Lease, State};
use super::volume::{mount, shared};
use super::{checkpoint, guarantee, job, validate};

/// Exceeds the number of cgroup controllers.
const UNENFORCED_LIMITS_MAX: usize = 16;

/// Exceeds the number of RDMA ports on any host.
const RDMA_PORTS_MAX: usize = 256;

/// Most entries in a node's allow-list for volumes.
const VOLUMES_MAX: usize = 1_024;

/// The fields that a lease's request may set.
#[doc(hidden)]
pub const LEASE_FIELDS: &[&str] = &[
    "nodes",
    "cpu_share",
    "memory_share",
    "checkpoint_dir",
    "keep_checkpoints",
    "resume_from",
    "retries",
    "rdma",
    "job",
    "spot_ceiling_micros",
    "entrypoint",
    "image_args",
    "workspace_outputs",
    "cuda_min",
    "own_network",
    "image_nodes",
    "unbilled",
    "stall_ms",
    "mounts",
    "ports",
    "notify",
    "array",
    "rerun",
    "fresh",
    "after",
    "after_any",
    "lease_inputs",
    "wait_for_quota",
    "failover_after_ms",
    "on_node_loss",
    "on_demand",
    "within",
    "no_borrow",
    "begin",
    "after_failure",
    "expiry_signal",
    "restart",
    "sealed_environment",
    "token",
    "slurm",
    "rerun_tasks",
];

const TENANT_FIELDS: &[&str] = &[
    "sandboxed",
    "storage_bytes_max",
    "fractions",
    "guarantees",
    "reclaim_wait_ms",
];

/// Returns the entity that stores a command's fields, and the fields that the command accepts.
fn target(draft: &Draft, command: &Command) -> Option<(Entity, &'static [&'static str])> {
    match command {
        Command::CreateLease(_) | Command::CreateLeaseWith(_) => {
            let lease = LeaseId::from_index(draft.index());
            Some((Entity::Lease(lease), LEASE_FIELDS))
        }
        Command::ReserveDevices(_) | Command::ReserveDevicesWith(_) => {
            Some((Entity::Reservation(ReservationId(draft.index())), &["months"]))
        }
        Command::MarkNodeUnreachable { node, .. } => Some((Entity::Node(*node), &["last_heard"])),
        Command::RemoveNode { node } => Some((Entity::Node(*node), &["accept_data_loss"])),
        Command::ReportLabels { node, .. } => Some((Entity::Node(*node), &["host"])),
        Command::SetTenant { tenant, .. } => Some((Entity::Tenant(tenant.clone()), TENANT_FIELDS)),
        Command::CreateJoinToken { token, .. } => Some((Entity::Token(*token), &["uses"])),
        Command::RotateWebhook(rotation) => Some((Entity::Webhook(rotation.key.clone()), &["overlap"])),
        _ => None,
    }
}

/// Checks a command's fields, before its handler emits anything.
pub(super) fn check(draft: &Draft, command: &Command) -> Result<(), Rejection> {
    let Command::Extended(extended) = command else {
        return Ok(());
    };
    validate::cluster_version(draft.state().cluster.level, command.level(), "fields")?;
    let (base, fields) = (&extended.base, &extended.fields);
    let accepted = match base {
        // The command handlers read these fields, but do not store them.
        Command::ReportStarted { .. } | Command::ReportExited { .. } => &["run_time"],
        Command::CancelReservation { .. } => &["waive_fee"],
        Command::Service { action, .. }
            if matches!(**action, ServiceAction::Create { .. } | ServiceAction::Update { .. }) =>
        {
            &["service_options"]
        }
        Command::Service { action, .. } if matches!(**action, ServiceAction::CreateKey { .. }) => &["key_limits"],
        Command::Billing { action } if matches!(**action, Action::Post(_)) => &["tax_ppm"],
        _ => target(draft, base).map_or(&[][..], |(_, accepted)| accepted),
    };
    if let Some((field, _)) = fields.present().find(|(field, _)| !accepted.contains(field)) {
        let field = field.to_owned();
        return Err(Rejection::FieldUnexpected { field });
    }
    validate::within(
        "storage quota",
        fields.storage_bytes_max.unwrap_or(0),
        0..=STORAGE_BYTES_MAX,
    )?;
    let (create, conditions) = match base {
        Command::CreateLease(create) => (&**create, &[][..]),
        Command::CreateLeaseWith(create) => (&create.lease, &create.conditions[..]),
        Command::SetTenant { tenant, .. } => return guarantee::check_tenant(draft.state(), tenant, fields),
        _ => return fields.host.as_deref().map_or(Ok(()), check_host),
    };
    let request = &create.request;
    validate::request(draft.level(), request)?;
    check_failover(draft, create, fields)?;
    if let Some(timeout) = fields.stall_ms.map(Span) {
        validate::within("stall timeout", timeout, stall::TIMEOUTS)?;
        if create.kind != LeaseKind::Job {
            return Err(validate::out_of_range(
                "stall timeout",
                timeout,
                "unset for a session or a service",
            ));
        }
    }
    check_plan(create, fields)?;
    if fields.no_borrow == Some(true) {
        guarantee::check_refusal(draft.state(), create, conditions)?;
    }
    if let Some(job) = &fields.job {
        job::check(draft, create, job)?;
    }
    job::check_entrypoint(create, fields)?;
    super::gate::check(draft, create, fields)?;
    super::lease_token::check(draft, fields)?;
    super::slurm::check(create, fields)?;
    mount::check(draft, create, fields)?;
    super::link::check_ports(fields.ports.as_deref().unwrap_or_default())?;
    check_nodes(draft.state(), request, conditions, fields)
}

/// Checks that an idle cluster has the nodes that the fields ask for.
fn check_nodes(
    state: &State,
    request: &ResourceRequest,
    conditions: &[Condition],
    fields: &Fields,
) -> Result<(), Rejection> {
    if fields.rdma == Some(true) {
        state.check_fabric(request, conditions)?;
    }
    if let Some(level) = &fields.within {
        super::topology::check_within(state, (request, conditions), level)?;
    }
    match fields.nodes.filter(|_| !request.is_cpu_only()) {
        // If no node shape fits, leave the rejection to the base command's handler, which names the model or the size.
        Some(nodes) if state.most_that_fits(request, conditions) >= request.devices_min => {
            state.check_node_count(request, conditions, nodes)
        }
        _ => Ok(()),
    }
}

/// Checks the fields that depend on the lease's plan.
fn check_plan(create: &CreateLease, fields: &Fields) -> Result<(), Rejection> {
    if let Some(ceiling) = fields.spot_ceiling_micros.filter(|_| create.terms.plan != Plan::Spot) {
        return Err(validate::out_of_range(
            "price ceiling",
            ceiling,
            "absent unless the plan is spot",
        ));
    }
    if fields.unbilled == Some(true) && create.terms.plan == Plan::Spot {
        return Err(validate::out_of_range(
            "plan",
            "spot",
            "on-demand for an unbilled lease",
        ));
    }
    Ok(())
}

fn check_failover(draft: &Draft, create: &CreateLease, fields: &Fields) -> Result<(), Rejection> {
    super::failover::check_wait(create, Span(fields.failover_after_ms.unwrap_or(0)))?;
    let is_workspace = fields
        .mounts
        .iter()
        .flatten()
        .any(|mount| mount.is_root() && mount.writable);
    if fields.on_node_loss.is_some() && !is_workspace {
        return Err(validate::out_of_range(
            "on_node_loss",
            "set",
            "set only for a workspace",
        ));
    }
    validate::text("checkpoint_dir", fields.checkpoint_dir.as_deref().unwrap_or_default())?;
    validate::within("retries", fields.retries.unwrap_or(0), 0..=RETRIES_MAX)?;
    validate::within(
        "keep_checkpoints",
        fields.keep_checkpoints.unwrap_or(Span(0)),
        Span(0)..=RETENTION_MAX,
    )?;
    fields.resume_from.xor(fields.late_resume()).map_or(Ok(()), |source| {
        checkpoint::inheritance(draft, &create.tenant, source).map(drop)
    })
}

fn check_host(host: &HostReport) -> Result<(), Rejection> {
    validate::text("gateway", host.gateway.as_deref().unwrap_or_default())?;
    validate::text("network", host.network_problem.as_deref().unwrap_or_default())?;
    validate::text("rdma", host.rdma_problem.as_deref().unwrap_or_default())?;
    validate::text("nvlink", host.nvlink_domain.as_deref().unwrap_or_default())?;
    for text in host.ssh.iter().flat_map(|ssh| ssh.address.iter().chain(&ssh.host_key)) {
        validate::text("ssh", text)?;
    }
    if let Some(fabric) = &host.fabric {
        validate::within("ports", fabric.ports.len(), 1..=RDMA_PORTS_MAX)?;
        let ports = fabric.ports.iter().flat_map(|port| [&port.device, &port.link_layer]);
        ports
            .chain([&fabric.name])
            .try_for_each(|text| validate::text("fabric", text))?;
    }
    if let Some(containers) = &host.containers {
        validate::within("volumes", containers.volumes.len(), 0..=VOLUMES_MAX)?;
        let problems = containers.sandbox_problem.iter().chain(&containers.image_problem);
        let paths = containers.volumes.iter().map(|shared| &shared.path);
        let mut texts = problems.chain(paths).chain([&containers.architecture]);
        texts.try_for_each(|text| validate::text("containers", text))?;
    }
    validate::within("mounts", host.mounts.len(), 0..=VOLUMES_MAX + ROOTS_MAX)?;
    for text in host.mounts.keys().chain(host.mounts.values().flatten()) {
        validate::text("mounts", text)?;
    }
    validate::within("died_handling", host.died_handling.len(), 0..=DIED_HANDLING_MAX)?;
    validate::within("blocked_paths", host.blocked_paths.len(), 0..=BLOCKED_PATHS_MAX)?;
    validate::within("gpus", host.gpus.len(), 0..=NODE_DEVICES_MAX)?;
    validate::within(
        "unenforced_limits",
        host.unenforced_limits.len(),
        0..=UNENFORCED_LIMITS_MAX,
    )?;
    let driver = [&host.driver_version, &host.cuda_version, &host.driver_problem];
    let gpus = host
        .gpus
        .iter()
        .flat_map(|gpu| gpu.pci_bus_id.iter().chain([&gpu.product_name]));
    let mut texts = driver.into_iter().flatten().chain(&host.unenforced_limits).chain(gpus);
    texts.try_for_each(|text| validate::text("host", text))
}

/// Stores the fields of an accepted command.
pub(super) fn store(draft: &mut Draft, command: &Command, fields: &Fields) {
    let lease = LeaseId::from_index(draft.index());
    if let Some((entity, _)) = target(draft, command) {
        let mut fields = fields.clone();
        if fields.sandboxed == Some(true) && draft.state().fields_of(&entity).uid.is_none() {
            fields.uid = Some(job::next_uid(draft.state()));
        }
        if let (Entity::Tenant(tenant), Some(changes)) = (&entity, &mut fields.guarantees) {
            guarantee::merge(draft.state(), tenant, changes);
        }
        if let Some(host) = &fields.host {
            record_lapsed_features(draft, &entity, host);
        }
        shared::add_home(draft, command, &mut fields);
        let has_dependencies = fields.dependencies().next().is_some();
        if let Some((mounts, lease)) = fields.mounts.as_mut().zip(draft.state().leases.get(&lease)) {
            // Dependencies may still write the lease's volumes, so those snapshots are pinned when its gate opens.
            for mount in mounts.iter_mut().filter(|mount| mount.is_root() || !has_dependencies) {
                mount::resolve(draft.state(), &lease.requested.tenant, std::slice::from_mut(mount));
            }
        }
        set(draft, entity, fields);
    }
    if fields.token.is_some() {
        super::lease_token::issue(draft, lease);
    }
    if fields.mounts.is_some() && !fields.is_gated() {
        mount::requested(draft, lease);
    }
    if let Some(source) = fields.resume_from.xor(fields.late_resume()) {
        checkpoint::inherit(draft, lease, source);
    }
    if let Some(job) = &fields.job {
        checkpoint::keep_uploads(draft, job);
    }
}

/// Records the features that a node stops offering. That is a fault, unlike the lack of a feature that it never had.
fn record_lapsed_features(draft: &mut Draft, node: &Entity, host: &HostReport) {
    let stored = draft.state().fields_of(node);
    let mut recorded = stored.lapsed_features.clone().unwrap_or_default();
    let mut lapsed = stored.host.as_deref().map(HostReport::features).unwrap_or_default();
    lapsed.retain(|feature| !host.features().contains(feature));
    if draft.level() >= version::ACCOUNTING && !lapsed.is_empty() {
        let mut fields = Fields::default();
        recorded.extend(lapsed.into_iter().map(|feature| (feature, draft.index())));
        fields.lapsed_features = Some(recorded);
        set(draft, node.clone(), fields);
    }
}

/// Uses up one of a lease's retries, if it has any left.
pub(super) fn take_retry(draft: &mut Draft, lease: LeaseId) -> bool {
    let stored = draft.state().lease_fields(lease);
    let mut fields = Fields::default();
    fields.retries_used = Some(stored.retries_used.unwrap_or(0) + 1);
    let allowed = fields.retries_used <= stored.retries;
    if allowed {
        set(draft, Entity::Lease(lease), fields);
    }
    allowed
}

/// Sets the fields that `fill` fills in.
pub(super) fn change(draft: &mut Draft, entity: Entity, fill: impl FnOnce(&mut Fields)) {
    let mut fields = Fields::default();
    fill(&mut fields);
    set(draft, entity, fields);
}

pub(super) fn set(draft: &mut Draft, entity: Entity, fields: Fields) {
    let stored = draft.state().fields_of(&entity);
    let mut merged = stored.clone();
    merged.merge(&fields);
    if merged != *stored {
        draft.emit(Event::FieldsSet(Box::new(FieldsSet { entity, fields })));
    }
}

/// Moves a newly placed lease to a free rendezvous port if another lease on its rank 0 node has the same one.
pub(super) fn assign_master_port(draft: &mut Draft, lease: LeaseId, rank0_node: NodeId) {
    let state = draft.state();
    if state.cluster.level < version::FIELDS {
        return;
    }
    let others = state.leases_on(rank0_node).into_iter().filter(|other| *other != lease);
    let taken: BTreeSet<u16> = others.map(|other| state.master_port(other, rank0_node)).collect();
    if taken.contains(&state.master_port(lease, rank0_node)) {
        let mut candidates = (0..=u16::MAX).map(|collisions| master_port(lease, rank0_node, collisions));
        let mut fields = Fields::default();
        fields.master_port = candidates.find(|port| !taken.contains(port));
        set(draft, Entity::Lease(lease), fields);
    }
}

/// Gives a sandboxed gang a private network. The choice is replicated, so that all ranks agree during an upgrade.
pub(super) fn assign_network(draft: &mut Draft, lease: &Lease, members: usize) {
    let state = draft.state();
    let stored = state.lease_fields(lease.id());
    let is_private = members > 1 && state.uses_tunnels(lease);
    if draft.level() >= version::TENANCY && is_private != stored.private_network.unwrap_or(false) {
        let mut fields = Fields::default();
        fields.private_network = Some(is_private);
        set(draft, Entity::Lease(lease.id()), fields);
    }
}

/// Lifts a lease's restriction to the nodes that cache its image. Also called at placement, because the registry may be
/// back before the lease has to move.
pub(super) fn forget_image_nodes(draft: &mut Draft, lease: LeaseId) {
    let mut fields = Fields::default();
    fields.image_nodes = draft
        .state()
        .lease_fields(lease)
        .image_nodes
        .as_ref()
        .map(|_| Vec::new());
    set(draft, Entity::Lease(lease), fields);
}
