//! Scheduling gates: validates a lease's dependencies and inputs from other leases, and advances gated leases.
//!
//! As in Kubernetes, a gated lease is not considered for placement until its gate opens.

use holdfast_proto::command::CreateLease;
use holdfast_proto::event::Event;
use holdfast_proto::fields::{Entity, Fields, FieldsSet};
use holdfast_proto::gate::{DEPENDENCIES_MAX, GATED_MAX, GateAction, GateChange, GateFailure, GateProblem, LeaseInput};
use holdfast_proto::id::{LeaseId, TenantId};
use holdfast_proto::job::{PATHS_MAX, relative_parts};
use holdfast_proto::lease::EndReason;
use holdfast_proto::rejection::Rejection;
use holdfast_proto::tenant::Principal;
use holdfast_proto::version;

use super::super::State;
use super::super::draft::Draft;
use super::super::gate::{Room, Step};
use super::super::state::Lease;
use super::volume::mount;
use super::{array, checkpoint, fields, job, owner, settle, validate};

/// Memory limit for a tenant's gates and arrays, above which new ones are rejected: about 13 maximum-size arrays.
const TENANT_BYTES_MAX: u64 = 128 << 20;

/// Validates a new lease's dependencies, inputs and other reasons to wait.
pub(super) fn check(draft: &Draft, create: &CreateLease, fields: &Fields) -> Result<(), Rejection> {
    array::check(draft, create, fields)?;
    let after_any = fields.after_any.as_deref().unwrap_or_default();
    let after_failure = fields.after_failure.as_deref().unwrap_or_default();
    validate::within("number of dependencies", after_failure.len(), 0..=DEPENDENCIES_MAX)?;
    if let Some(lease) = after_failure.iter().find(|lease| !after_any.contains(lease)) {
        return Err(validate::out_of_range("after_failure", lease, "in after_any too"));
    }
    if !fields.is_gated() {
        return Ok(());
    }
    let (state, tenant) = (draft.state(), &create.tenant);
    let inputs = fields.lease_inputs.as_deref().unwrap_or_default();
    validate::within("number of inputs", inputs.len(), 0..=PATHS_MAX)?;
    validate::within(
        "number of dependencies",
        fields.dependencies().count(),
        0..=DEPENDENCIES_MAX,
    )?;
    let pruned = fields
        .after
        .iter()
        .flatten()
        .copied()
        .filter(|id| state.outcome_of(*id).is_none());
    let foreign = fields
        .dependencies()
        .filter(|id| owner::tenant_of(state, *id) != Some(tenant));
    if let Some(lease) = foreign.chain(pruned).next() {
        return Err(Rejection::LeaseUnknown { lease });
    }
    if let Some(array) = fields.late_resume().filter(|id| state.array(*id).is_some()) {
        return Err(validate::out_of_range(
            "resume_from",
            array,
            "a single lease or task, not a whole array",
        ));
    }
    inputs.iter().try_for_each(|input| check_input(state, input))?;
    // A lease with inputs cannot set its own working directory (`folder`).
    if let Some(folder) = create.workload.folder.as_ref().filter(|_| !inputs.is_empty()) {
        return Err(validate::out_of_range(
            "folder",
            folder,
            "absent with an upload or inputs",
        ));
    }
    if fields
        .mounts
        .iter()
        .flatten()
        .any(|mount| mount.is_root() && mount.writable)
    {
        return Err(validate::out_of_range(
            "a workspace",
            "told to wait",
            "started without an array, dependencies or a wait for quota",
        ));
    }
    check_backlog(state, tenant)
}

fn check_backlog(state: &State, tenant: &TenantId) -> Result<(), Rejection> {
    let arrays = state
        .arrays()
        .filter(|array| array.template.requested.tenant == *tenant);
    let bytes = arrays
        .map(|array| array.bytes)
        .chain(state.gates_of(tenant).map(|(_, gate)| gate.bytes));
    match state.gates_of(tenant).count() {
        GATED_MAX.. => Err(GateProblem::TooManyGated.into()),
        _ if bytes.sum::<u64>() > TENANT_BYTES_MAX => Err(GateProblem::TooManyRecords.into()),
        _ => Ok(()),
    }
}

fn check_input(
    state: &State,
    LeaseInput {
        lease,
        path,
        destination,
        ..
    }: &LeaseInput,
) -> Result<(), Rejection> {
    [path, destination]
        .into_iter()
        .try_for_each(|path| job::check_path(path))?;
    let array = state.enclosing_array(*lease);
    let job = array.map_or(state.job_of(*lease), |array| array.template.fields.job.as_deref());
    let overlaps = |output: &str| {
        let [input_parts, output_parts] = [path, output].map(|path| relative_parts(path).unwrap_or_default());
        input_parts.starts_with(&output_parts) || output_parts.starts_with(&input_parts)
    };
    let mut outputs = job.into_iter().flat_map(|job| &job.outputs);
    let is_declared = outputs.any(|output| output.url.is_none() && overlaps(&output.path));
    let exists = match (state.array(*lease), state.outcome_of(*lease)) {
        _ if array.is_some_and(|array| array.is_purged) => false,
        (Some(array), _) => {
            let mut saved = state.ended_tasks(array).into_iter().filter(|task| task.has_outputs);
            is_declared && saved.all(|task| state.stores_outputs(task.lease))
        }
        (_, None) => state.stores_outputs(*lease),
        (_, Some((.., Some(EndReason::Completed)))) => is_declared && state.stores_outputs(*lease),
        _ => is_declared,
    };
    exists.then_some(()).ok_or_else(|| {
        GateProblem::NoOutput {
            lease: *lease,
            path: path.clone(),
        }
        .into()
    })
}

pub(super) fn decide(draft: &mut Draft, principal: &Principal, action: GateAction) -> Result<(), Rejection> {
    validate::cluster_version(draft.level(), version::ARRAYS, "arrays and dependencies")?;
    match action {
        GateAction::Advance(id) => advance(draft, &*draft.lease(id)?),
        GateAction::ReleaseTask(task) => array::release_task(draft, principal, task)?,
        GateAction::Forget(id) => {
            let array = draft.state().array(id).ok_or(GateProblem::NoArray(id))?;
            if draft.state().is_forgettable(array, draft.at()) {
                announce(draft, array.id, GateChange::Forgotten);
            }
        }
    }
    Ok(())
}

/// Emits the event that records a change to a lease's gate.
pub(super) fn announce(draft: &mut Draft, lease: LeaseId, change: GateChange) {
    let (entity, mut fields) = (Entity::Lease(lease), Fields::default());
    fields.gate = Some(change);
    draft.emit(Event::FieldsSet(Box::new(FieldsSet { entity, fields })));
}

fn advance(draft: &mut Draft, lease: &Lease) {
    let (state, id) = (draft.state(), lease.id());
    let is_first = state.gate(lease).is_some_and(|gate| gate.turn == id.index);
    let mut step = state.gate_step(lease, &Room::of(state, &lease.requested.tenant), 0);
    if is_first
        && matches!(step, Some(Step::Admit | Step::Spawn(_)))
        && let Err(failure) = pin_inputs(draft, lease)
    {
        step = Some(Step::End(EndReason::NotStarted, Some(failure)));
    }
    match step {
        None | Some(Step::Wait(_)) => {}
        Some(Step::Spawn(cap_micros)) => {
            array::spawn(draft, lease, cap_micros);
            super::commitment::join(draft, LeaseId::from_index(draft.index()));
        }
        Some(Step::Admit) => {
            super::commitment::join(draft, id);
            announce(draft, id, GateChange::Admitted);
            mount::requested(draft, id);
        }
        Some(Step::End(reason, failure)) => {
            fields::change(draft, Entity::Lease(id), |fields| {
                fields.gate_failure = failure.map(Box::new)
            });
            settle::end(draft, id, reason);
        }
    }
}

/// Pins the checkpoint and the snapshots that a lease reads, now that its dependencies have written them.
fn pin_inputs(draft: &mut Draft, lease: &Lease) -> Result<(), GateFailure> {
    if let Some(source) = draft.state().lease_fields(lease.id()).late_resume() {
        checkpoint::inherit(draft, lease.id(), source).ok_or(GateFailure::NoCheckpoint(source))?;
    }
    if let Some(mut mounts) = draft.state().lease_fields(lease.id()).mounts.clone() {
        mount::resolve(draft.state(), &lease.requested.tenant, &mut mounts);
        fields::change(draft, Entity::Lease(lease.id()), |fields| fields.mounts = Some(mounts));
    }
    Ok(())
}
