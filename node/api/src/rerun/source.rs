//! Finds what a rerun repeats: the request of a job, or that of an array's latest run.

use axum::http::StatusCode;
use holdfast_client::wire::options::RerunOptions;
use holdfast_proto::array::{ArraySpec, RerunTasks};
use holdfast_proto::condition::Condition;
use holdfast_proto::event::{Event, LeaseRequested};
use holdfast_proto::fields::{Entity, Fields};
use holdfast_proto::gate::GateProblem;
use holdfast_proto::id::LeaseId;
use holdfast_proto::lease::LeaseKind;
use holdfast_proto::volume::shared::SharedAccess;
use holdfast_storage::machine::array::Array;
use holdfast_storage::machine::{LEASE_FIELDS, State};

use crate::auth::Caller;
use crate::problem::Failure;
use crate::{Api, archive};

pub(super) struct Source {
    pub(super) id: LeaseId,
    pub(super) requested: LeaseRequested,
    pub(super) conditions: Vec<Condition>,
    pub(super) fields: Fields,
    /// How many leases the rerun makes.
    pub(super) tasks: u32,
}

fn rejected(problem: GateProblem) -> Failure {
    Failure::rejected(problem.into(), None)
}

impl Source {
    pub(super) async fn find(
        api: &Api,
        caller: &Caller,
        state: &State,
        id: LeaseId,
        options: &RerunOptions,
    ) -> Result<Self, Failure> {
        let is_narrowed = options.tasks.is_some() || options.failed == Some(true);
        let mut source = match state.enclosing_array(id).is_some() || is_narrowed {
            true => Self::of_array(state, crate::array::find(state, caller, id)?, options)?,
            false => Self::of_job(api, caller, state, id).await?,
        };
        let fields = &mut source.fields;
        (fields.image_nodes, fields.begin) = (None, None);
        // The state machine adds the home directory, if there still is one.
        let named = fields.mounts.take().into_iter().flatten();
        let mut named = Vec::from_iter(named.filter(|mount| mount.access != Some(SharedAccess::Home)));
        named.iter_mut().for_each(|mount| mount.snapshot = None);
        fields.mounts = (!named.is_empty()).then_some(named);
        // Resume from its own checkpoints: the original source lease may have newer ones by now, or none.
        let latest = source.requested.lease;
        if state.checkpoints_of(latest).is_some_and(|set| !set.list.is_empty()) {
            fields.resume_from = Some(latest);
        }
        Ok(source)
    }

    fn of_array(state: &State, array: &Array, options: &RerunOptions) -> Result<Self, Failure> {
        let mut selection = RerunTasks::default();
        let indexes = options
            .tasks
            .as_ref()
            .map(|text| ArraySpec::parse(text, Vec::new()))
            .transpose();
        selection.indexes = indexes.map_err(|error| Failure::bad_request(format!("invalid field `tasks`: {error}")))?;
        selection.failed = options.failed == Some(true);
        let selected = state
            .unsuccessful_tasks(array)
            .filter(|task| selection.selects(task.index, task.end_reason));
        let (tasks, mut fields) = (selected.count() as u32, array.template.fields.clone());
        fields.rerun_tasks = (selection != RerunTasks::default()).then(|| Box::new(selection));
        match tasks {
            _ if array.is_purged => return Err(rejected(GateProblem::NoArray(array.id))),
            _ if array.ended.is_none() => return Err(rejected(GateProblem::StillRuns(array.run()))),
            0 if fields.rerun_tasks.is_some() => {
                let detail = format!("{} has no such task that has not succeeded", array.id);
                return Err(Failure::new(StatusCode::CONFLICT, "array-state", detail));
            }
            0 => return Err(rejected(GateProblem::NothingFailed(array.id))),
            _ => fields.rerun = Some(array.id),
        }
        // A task with a lease shows that the dependencies were met.
        if state
            .task_history(array.id, 0)
            .any(|task| !array.runs.contains(&task.lease))
        {
            drop_dependencies(state, &mut fields);
        }
        Ok(Self {
            id: array.id,
            requested: array.template.requested.clone(),
            conditions: array.template.conditions.clone(),
            fields,
            tasks,
        })
    }

    async fn of_job(api: &Api, caller: &Caller, state: &State, id: LeaseId) -> Result<Self, Failure> {
        let no_array = || rejected(GateProblem::NoArray(id));
        let (requested, mut conditions, mut fields, has_run) = match caller.lease(state, &id.to_string()) {
            Ok(lease) if !lease.status.is_ended() => return Err(rejected(GateProblem::StillRuns(id))),
            Ok(lease) => {
                let (conditions, fields) = (state.conditions_of(id).to_vec(), state.lease_fields(id).clone());
                ((*lease.requested).clone(), conditions, fields, lease.expires.is_some())
            }
            Err(_) => {
                let archived = archive::find(api, caller, id).await?.ok_or_else(no_array)?;
                let mut events = archived.records().iter().map(|record| &record.event);
                let conditions = events.clone().rev().find_map(|event| match event {
                    Event::LeaseConditioned { conditions, .. } => Some(conditions.clone()),
                    _ => None,
                });
                let has_run = events.any(|event| matches!(event, Event::LeaseCharged(_)));
                let fields = archive::fields(id, archived.records());
                (
                    archived.parts().1.clone(),
                    conditions.unwrap_or_default(),
                    fields,
                    has_run,
                )
            }
        };
        if fields.array.is_some() || fields.task.is_some() {
            return Err(no_array());
        }
        let is_workspace = fields
            .mounts
            .iter()
            .flatten()
            .any(|mount| mount.is_root() && mount.writable);
        let is_interactive = fields.slurm.as_ref().is_some_and(|job| job.output.is_empty());
        if requested.kind != LeaseKind::Job || is_workspace || is_interactive {
            let detail = format!("{id} is not a batch job, so it cannot be rerun");
            return Err(Failure::new(StatusCode::CONFLICT, "array-state", detail));
        }
        // The new lease is the caller's, who could make it print these.
        let owner = state.ownership(&Entity::Lease(id)).owner;
        if fields.sealed_environment.is_some() && caller.is_member() && owner != state.user_of(caller.token) {
            return Err(Failure::not_allowed(format!(
                "only its owner may rerun {id}, which has secret variables"
            )));
        }
        conditions.retain(|condition| !(fields.guest == Some(true) && matches!(condition, Condition::Claim(_))));
        fields.retain(LEASE_FIELDS);
        fields.job.iter_mut().for_each(|job| job.stdin = false);
        if has_run {
            drop_dependencies(state, &mut fields);
        }
        Ok(Self {
            id,
            requested,
            conditions,
            fields,
            tasks: 1,
        })
    }
}

/// Drops the dependencies that were met, except those of `after_any` that supply inputs.
fn drop_dependencies(state: &State, fields: &mut Fields) {
    let is_input = |id: &LeaseId| {
        fields.lease_inputs.iter().flatten().any(|input| {
            let array = state.enclosing_array(input.lease);
            array.is_some_and(|source| source.runs.contains(id)) || input.lease == *id
        })
    };
    fields.after_any.iter_mut().for_each(|ids| ids.retain(is_input));
    (fields.after, fields.after_failure) = (None, None);
}
