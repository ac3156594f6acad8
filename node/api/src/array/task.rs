//! `/v1/leases/{lease}/tasks`: list, show and release the tasks of an array.

use axum::extract::{Path, Query, State};
use axum::response::Response;
use holdfast_client::wire::array::{TaskStatus, TaskView};
use holdfast_client::wire::cluster::Applied;
use holdfast_proto::array::{ArraySpec, TaskId};
use holdfast_proto::command::Command;
use holdfast_proto::gate::{GateAction, GateProblem};
use holdfast_proto::lease::EndReason;
use holdfast_proto::setting::Setting;
use holdfast_storage::machine::State as Machine;
use holdfast_storage::machine::array::Array;
use serde::Deserialize;

use super::{TaskList, find};
use crate::Api;
use crate::auth::Caller;
use crate::body::IdempotencyKey;
use crate::command::issue;
use crate::event::redact::{REDACTED, is_entitled};
use crate::problem::Failure;
use crate::read::{Reading, off_runtime};

const PAGE_DEFAULT: usize = 1_000;
const PAGE_MAX: usize = 10_000;
/// A page ends early once its variables take this much, because every task repeats them.
const VARIABLE_BYTES_MAX: usize = 8 << 20;

#[derive(Debug, Deserialize)]
pub(crate) struct TaskQuery {
    #[serde(default)]
    from: u32,
    limit: Option<usize>,
    status: Option<String>,
}

/// Lists an array's tasks in index order.
#[utoipa::path(get, path = "/v1/leases/{lease}/tasks", tag = "leases", operation_id = "list_tasks",
    params(("lease" = String, Path, description = "Lease ID of any run of the array"),
        ("from" = Option<u32>, Query, description = "The lowest index; the previous page's `next`"),
        ("limit" = Option<u32>, Query, description = "Page size (default 1,000, at most 10,000)"),
        ("status" = Option<String>, Query, description = "Filter by comma-separated statuses"),
        ("consistency" = Option<String>, Query, description = "`linearizable` (default) or `stale`")),
    responses((status = 200, description = "Tasks", body = TaskList)))]
pub(crate) async fn list(
    caller: Caller,
    reading: Reading,
    Path(id): Path<String>,
    Query(query): Query<TaskQuery>,
) -> Result<Response, Failure> {
    let words = query.status.iter().flat_map(|words| words.split(','));
    let mut wanted: Vec<TaskStatus> = Vec::new();
    for word in words {
        let status = serde_json::from_value(word.into()).map_err(|_| {
            Failure::bad_request(
                "invalid query parameter `status`: expected waiting, running, succeeded, failed or cancelled",
            )
        })?;
        wanted.extend((!wanted.contains(&status)).then_some(status));
    }
    let limit = query.limit.unwrap_or(PAGE_DEFAULT).min(PAGE_MAX);
    off_runtime(move || {
        let array = find(&reading.state, &caller, id.parse()?)?;
        let is_wanted = |index: &u32| wanted.is_empty() || wanted.contains(&status(&reading.state, array, *index));
        let (mut page, mut bytes) = (TaskList::default(), 0);
        for index in array.spec().indexes_from(query.from).filter(is_wanted) {
            if page.tasks.len() == limit || bytes > VARIABLE_BYTES_MAX {
                page.next = Some(index);
                break;
            }
            let task = view(&reading, &caller, array, index);
            bytes += task
                .variables
                .iter()
                .map(|(name, value)| name.len() + value.len())
                .sum::<usize>();
            page.tasks.push(task);
        }
        Ok(reading.respond(&page))
    })
    .await
}

/// Shows a task of an array.
#[utoipa::path(get, path = "/v1/leases/{lease}/tasks/{index}", tag = "leases", operation_id = "show_task",
    params(("lease" = String, Path, description = "Lease ID of any run of the array"),
        ("index" = u32, Path, description = "Task index"),
        ("consistency" = Option<String>, Query, description = "`linearizable` (default) or `stale`")),
    responses((status = 200, description = "The task", body = TaskView)))]
pub(crate) async fn show(
    caller: Caller,
    reading: Reading,
    Path(path): Path<(String, String)>,
) -> Result<Response, Failure> {
    let task = parse(path)?;
    let array = find(&reading.state, &caller, task.array)?;
    match array.spec().contains(task.index) {
        true => Ok(reading.respond(&view(&reading, &caller, array, task.index))),
        false => Err(Failure::rejected(GateProblem::NoTask(task).into(), None)),
    }
}

/// Releases a task, whether or not it has started. The other tasks continue.
#[utoipa::path(delete, path = "/v1/leases/{lease}/tasks/{index}", tag = "leases", operation_id = "release_task",
    params(("lease" = String, Path, description = "Lease ID of any run of the array"),
        ("index" = u32, Path, description = "Task index")),
    responses((status = 200, description = "Task released", body = Applied)))]
pub(crate) async fn release(
    State(api): State<Api>,
    caller: Caller,
    IdempotencyKey(request): IdempotencyKey,
    Path(path): Path<(String, String)>,
) -> Result<Response, Failure> {
    let action = GateAction::ReleaseTask(parse(path)?);
    Ok(issue(&api, &caller, request, action.into()).await?.applied())
}

#[derive(Debug, Deserialize)]
pub(crate) struct ReleaseQuery {
    indexes: String,
}

/// Releases several tasks at once. Indexes of tasks that have ended, or that the array lacks, are ignored.
#[utoipa::path(delete, path = "/v1/leases/{lease}/tasks", tag = "leases", operation_id = "release_tasks",
    params(("lease" = String, Path, description = "Lease ID of any run of the array"),
        ("indexes" = String, Query, description = "Task indexes, such as `10-19,25`")),
    responses((status = 200, description = "Tasks released", body = Applied)))]
pub(crate) async fn release_range(
    State(api): State<Api>,
    caller: Caller,
    IdempotencyKey(request): IdempotencyKey,
    Path(id): Path<String>,
    Query(query): Query<ReleaseQuery>,
) -> Result<Response, Failure> {
    let invalid = |error| Failure::bad_request(format!("invalid query parameter `indexes`: {error}"));
    let indexes = off_runtime(move || ArraySpec::parse(&query.indexes, Vec::new()).map_err(invalid)).await?;
    let setting = Box::new(Setting::ReleaseTasks(id.parse()?, Box::new(indexes)));
    Ok(issue(&api, &caller, request, Command::Set { setting }).await?.applied())
}

fn parse((id, index): (String, String)) -> Result<TaskId, Failure> {
    let invalid = |_| Failure::bad_request(format!("invalid path parameter `index`: expected 0 to {}", u32::MAX));
    Ok(TaskId::new(id.parse()?, index.parse().map_err(invalid)?))
}

/// Returns a task's status, consistent with the counts of `State::array_progress`.
fn status(state: &Machine, array: &Array, index: u32) -> TaskStatus {
    let Some(task) = state.task(array, index) else {
        return match state
            .leases
            .get(&array.run())
            .is_some_and(|run| run.end_reason().is_none())
        {
            true => TaskStatus::Waiting,
            false => TaskStatus::Cancelled,
        };
    };
    match task.end_reason {
        Some(EndReason::Completed) => TaskStatus::Succeeded,
        Some(EndReason::Released) => TaskStatus::Cancelled,
        Some(_) => TaskStatus::Failed,
        None if state
            .leases
            .get(&task.lease)
            .is_some_and(|lease| lease.queue_key().is_none()) =>
        {
            TaskStatus::Running
        }
        None => TaskStatus::Waiting,
    }
}

fn view(Reading { state, now, .. }: &Reading, caller: &Caller, array: &Array, index: u32) -> TaskView {
    let (mut view, current) = (TaskView::default(), state.task(array, index));
    (view.index, view.status) = (index, status(state, array, index));
    (view.end_reason, view.exit_code) = current.map_or((None, None), |task| (task.end_reason, task.exit_code));
    let history = state
        .task_history(array.id, index)
        .take_while(|task| task.index == index);
    for task in history.filter(|task| !array.runs.contains(&task.lease)) {
        let live = state.leases.get(&task.lease).filter(|_| task.end_reason.is_none());
        let cost = live.map_or(task.charged_micros, |lease| state.bill(lease, *now).total_micros);
        view.cost_micros = view.cost_micros.saturating_add(cost);
        match Some(task) == current {
            true => view.lease = Some(task.lease),
            false => view.earlier.push(task.lease),
        }
    }
    view.variables.extend(array.spec().variables(index));
    if !is_entitled(caller, &array.template.requested.tenant) {
        view.variables
            .values_mut()
            .for_each(|value| *value = REDACTED.to_owned());
    }
    view
}
