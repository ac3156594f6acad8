//! Decides requests for arrays and reruns, and creates and releases their tasks.

use holdfast_proto::array::{ArraySpec, TaskId};
use holdfast_proto::command::CreateLease;
use holdfast_proto::condition::Condition;
use holdfast_proto::event::Event;
use holdfast_proto::fields::{Entity, Fields};
use holdfast_proto::gate::{GateChange, GateProblem};
use holdfast_proto::id::LeaseId;
use holdfast_proto::lease::{EndReason, LeaseKind};
use holdfast_proto::rejection::Rejection;
use holdfast_proto::tenant::Principal;
use holdfast_proto::version::RELEASE_0_4;

use super::super::array::Array;
use super::super::draft::{Draft, owns};
use super::super::state::Lease;
use super::{checkpoint, fields, gate, settle, validate};

/// Maximum number of runs of one array. Each run adds a record for every task that it repeats.
const RUNS_MAX: usize = 100;

pub(super) fn check(draft: &Draft, create: &CreateLease, fields: &Fields) -> Result<(), Rejection> {
    let require = |valid: bool, given: &str, allowed: &str| {
        valid
            .then_some(())
            .ok_or_else(|| validate::out_of_range("an array", given, allowed))
    };
    let Some(spec) = fields.array.as_deref() else {
        let is_rerun = fields.rerun.is_some() || fields.rerun_tasks.is_some();
        return require(!is_rerun, "missing", "part of a rerun");
    };
    let selected = fields.rerun_tasks.iter().flat_map(|tasks| &tasks.indexes);
    require(
        selected.into_iter().all(|indexes| indexes.check().is_ok()),
        "invalid",
        "rerun with valid indexes",
    )?;
    require(spec.check().is_ok(), "invalid", "1 to 100000 ascending indexes")?;
    let is_batch = create.kind == LeaseKind::Job && fields.job.as_ref().is_none_or(|job| !job.stdin);
    require(
        is_batch,
        "interactive",
        "a job with a command, and without standard input",
    )?;
    let only_reads = fields.mounts.iter().flatten().all(|mount| !mount.writable);
    require(
        only_reads,
        "writing a volume",
        "reading it with :ro, and saving its results with --output",
    )?;
    let mut largest = create.workload.clone();
    largest.environment.extend(spec.matrix.iter().filter_map(|axis| {
        Some((
            axis.name.clone(),
            axis.values.iter().max_by_key(|value| value.len())?.clone(),
        ))
    }));
    validate::workload(&largest, true)?;
    let Some(id) = fields.rerun else { return Ok(()) };
    let state = draft.state();
    let array = state
        .array(id)
        .filter(|array| array.template.requested.tenant == create.tenant && !array.is_purged);
    let array = array.ok_or(GateProblem::NoArray(id))?;
    match array.ended {
        None => return Err(GateProblem::StillRuns(id).into()),
        Some(_) if array.succeeded == array.spec().count() => return Err(GateProblem::NothingFailed(id).into()),
        Some(_) => validate::within("number of runs", array.runs.len() + 1, 1..=RUNS_MAX)?,
    }
    require(
        spec.has_tasks_of(array.spec()),
        "rerun with other tasks",
        "rerun with its own",
    )?;
    let is_same = array.template.currency == state.currency(state.cluster.tariff);
    require(is_same, "rerun in another currency", "submitted again")
}

/// Requests the lease of a run's next task. The run's request was validated for all its tasks, and fixed their tariff.
pub(super) fn spawn(draft: &mut Draft, run: &Lease, cap_micros: Option<u64>) {
    let (state, lease) = (draft.state(), LeaseId::from_index(draft.index()));
    let Some((array, index)) = state.array(run.id()).and_then(|array| Some((array, array.next?))) else {
        return;
    };
    let (task, mut requested) = (TaskId::new(array.id, index), (*run.requested).clone());
    (requested.lease, requested.terms.cap_micros) = (lease, cap_micros);
    requested.label = requested
        .label
        .and_then(|label| format!("{label}_{index}").parse().ok());
    let (task_variables, environment) = (variables(array.spec(), task), &mut requested.workload.environment);
    environment.retain(|(name, _)| task_variables.iter().all(|(set, _)| set != name));
    environment.extend(task_variables);
    let mut conditions = state.conditions_of(run.id()).to_vec();
    conditions.retain(|condition| !matches!(condition, Condition::StartBy(_)));
    let fields = task_fields(state.lease_fields(run.id()).clone(), task);
    let history = state
        .task_history(array.id, index)
        .take_while(|earlier| earlier.index == index);
    let earlier = history
        .map(|earlier| earlier.lease)
        .filter(|id| fields.fresh != Some(true) && !array.runs.contains(id))
        .last();
    draft.emit(Event::LeaseRequested(Box::new(requested)));
    fields::set(draft, Entity::Lease(lease), fields);
    if !conditions.is_empty() {
        draft.emit(Event::LeaseConditioned { lease, conditions });
    }
    if earlier
        .and_then(|earlier| checkpoint::take_over(draft, lease, earlier))
        .is_none()
    {
        checkpoint::inherit(draft, lease, run.id());
    }
}

fn variables(spec: &ArraySpec, task: TaskId) -> Vec<(String, String)> {
    let builtin = [
        ("HOLDFAST_ARRAY", task.array.to_string()),
        ("HOLDFAST_ARRAY_INDEX", task.index.to_string()),
        ("HOLDFAST_ARRAY_COUNT", spec.count().to_string()),
    ];
    [
        spec.variables(task.index),
        builtin.map(|(name, value)| (name.to_owned(), value)).to_vec(),
    ]
    .concat()
}

fn task_fields(mut fields: Fields, task: TaskId) -> Fields {
    (fields.array, fields.rerun, fields.after, fields.after_any) = Default::default();
    (fields.wait_for_quota, fields.notify, fields.shared, fields.gate) = Default::default();
    (fields.begin, fields.after_failure, fields.rerun_tasks) = Default::default();
    (fields.sealed_environment, fields.token, fields.skipped_tasks) = Default::default();
    fields.task = Some(task);
    if let Some(job) = &mut fields.job {
        // Tasks would overwrite each other's objects.
        for url in job
            .outputs
            .iter_mut()
            .flat_map(|output| &mut output.url)
            .chain(&mut job.checkpoint_mirror)
        {
            *url = format!("{}/{}/", url.trim_end_matches('/'), task.index);
        }
    }
    fields
}

fn owned_array<'a>(draft: &'a Draft, principal: &Principal, id: LeaseId) -> Result<&'a Array, Rejection> {
    let array = draft
        .state()
        .array(id)
        .filter(|array| owns(principal, &array.template.requested.tenant));
    array.ok_or(Rejection::LeaseUnknown { lease: id })
}

pub(super) fn release_task(draft: &mut Draft, principal: &Principal, id: TaskId) -> Result<(), Rejection> {
    let (state, array) = (draft.state(), owned_array(draft, principal, id.array)?);
    let is_active = |lease| {
        state
            .leases
            .get(&lease)
            .is_some_and(|lease| lease.end_reason().is_none())
    };
    match state.task(array, id.index) {
        _ if !array.spec().contains(id.index) => return Err(GateProblem::NoTask(id).into()),
        None if is_active(array.run()) => gate::announce(draft, array.run(), GateChange::Skipped(id.index)),
        Some(task) if task.end_reason.is_none() && is_active(task.lease) => {
            settle::end(draft, task.lease, EndReason::Released)
        }
        _ => return Err(GateProblem::TaskEnded(id).into()),
    }
    Ok(())
}

/// Releases the tasks among `indexes` that have not ended. One event covers all that have no lease.
pub(super) fn release_tasks(
    draft: &mut Draft,
    principal: &Principal,
    id: LeaseId,
    indexes: &ArraySpec,
) -> Result<(), Rejection> {
    validate::cluster_version(draft.level(), RELEASE_0_4, "releasing a range of tasks")?;
    let invalid = |_| validate::out_of_range("the range", "invalid", "1 to 100000 ascending indexes");
    indexes.check().map_err(invalid)?;
    let (state, array) = (draft.state(), owned_array(draft, principal, id)?);
    let is_named = |lease: &&Lease| {
        state
            .task_id(lease.id())
            .is_some_and(|task| indexes.contains(task.index))
    };
    let live = state.live_tasks(array).filter(is_named);
    let live = Vec::from_iter(live.filter(|task| task.end_reason().is_none()).map(Lease::id));
    let run = array.run();
    let is_active = state.leases.get(&run).is_some_and(|run| run.end_reason().is_none());
    if is_active && state.unstarted_in(array, indexes).next().is_some() {
        fields::change(draft, Entity::Lease(run), |fields| {
            fields.skipped_tasks = Some(Box::new(indexes.clone()))
        });
    }
    for lease in live {
        settle::end(draft, lease, EndReason::Released);
    }
    Ok(())
}

/// Expires the files of all tasks immediately. The leader deletes them in batches, and then the record.
pub(super) fn purge(draft: &mut Draft, principal: &Principal, id: LeaseId) -> Result<(), Rejection> {
    let array = owned_array(draft, principal, id)?;
    array.ended.ok_or(GateProblem::StillRuns(id))?;
    let (first, run) = (array.id, array.run());
    checkpoint::check_unread(draft, id)?;
    gate::announce(draft, first, GateChange::Purged);
    checkpoint::remove_all(draft, run);
    Ok(())
}
