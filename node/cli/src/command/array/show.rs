//! Formats arrays and tasks for `holdfast show` and `holdfast wait`.

use holdfast_client::Client;
use holdfast_client::wire::account::LeaseWithNotice;
use holdfast_client::wire::array::{ArrayView, TaskStatus, TaskView};
use holdfast_client::wire::lease::LeaseView;
use holdfast_proto::id::LeaseId;
use holdfast_proto::lease::EndReason;
use serde_json::json;

use crate::command::error::CliError;
use crate::command::render::{self, variant_name};
use crate::command::show::{describe, money};
use crate::command::terminal::Console;

const GRID_COLUMNS: usize = 50;
const GRID_TASKS_MAX: usize = 1_000;
/// A matrix of up to this size is listed with each task's variables.
const TABLE_TASKS_MAX: usize = 32;

pub(in crate::command) async fn array(
    shown: &LeaseWithNotice,
    array: &ArrayView,
    client: &Client,
    console: &mut Console<'_>,
) -> Result<(), CliError> {
    let first = super::page_or_empty(shown.lease.id, &format!("limit={GRID_TASKS_MAX}"), client).await?;
    let failed = super::failed(shown.lease.id, client).await?;
    let mut value = json!(shown);
    (value["tasks"], value["tasks_next"]) = (json!(first.tasks), json!(first.next));
    value["failed_tasks"] = json!(failed);
    let advice = failures(&shown.lease, &failed, client).await;
    console.show(&value, |console, _| {
        let mut text = describe(console, shown, &[]) + "\n";
        if first.tasks.is_empty() {
            return text + "The records of its tasks were deleted";
        }
        text += &match array.matrix.is_empty() || first.tasks.len() > TABLE_TASKS_MAX {
            true => grid(&first.tasks, first.next.is_some()),
            false => {
                let rows = first
                    .tasks
                    .iter()
                    .map(|task| vec![task.index.to_string(), outcome(task), variables(task)]);
                render::table(console.width, &["task", "status", "variables"], rows)
            }
        };
        text.extend(advice.iter().map(|line| format!("\n{}", render::plain(line))));
        text
    })
}

/// Shows a task's lease, if still known, followed by the task's record.
pub(in crate::command) async fn task(
    array: LeaseId,
    task: &TaskView,
    client: &Client,
    console: &mut Console<'_>,
) -> Result<(), CliError> {
    let earlier = Vec::from_iter(task.earlier.iter().map(LeaseId::to_string)).join(", ");
    let rows = [("variables", variables(task)), ("earlier leases", earlier)];
    if let Some(lease) = task.lease
        && super::lookup(lease, client).await?.is_some()
    {
        let shown: LeaseWithNotice = client.get(&format!("/v1/leases/{lease}")).await?.body;
        let mut value = json!(shown);
        (value["variables"], value["earlier"]) = (json!(task.variables), json!(task.earlier));
        return console.show(&value, |console, _| describe(console, &shown, &rows));
    }
    let (wait_reason, ended) = match (task.status, super::lookup(array, client).await?) {
        (TaskStatus::Waiting, Some(view)) => (view.waits_because.or(Some("earlier tasks go first".to_owned())), None),
        (TaskStatus::Cancelled, Some(view)) => (None, view.ended_because),
        _ => (None, None),
    };
    let mut value = json!(task);
    (value["waits_because"], value["ended_because"]) = (json!(wait_reason), json!(ended));
    let head = [
        ("task", format!("{} of {array}", task.index)),
        ("status", outcome(task)),
        ("wait reason", wait_reason.unwrap_or_default()),
        ("ended because", ended.unwrap_or_default()),
    ];
    console.show(&value, |_, _| render::fields(&[&head[..], &rows].concat()))
}

/// Returns the rows about a lease's tasks and dependencies.
pub(in crate::command) fn rows(lease: &LeaseView) -> [(&'static str, String); 8] {
    let ids = |ids: &[LeaseId]| Vec::from_iter(ids.iter().map(LeaseId::to_string)).join(", ");
    let array = lease.array.as_deref();
    let axes = array
        .iter()
        .flat_map(|array| &array.matrix)
        .map(|axis| format!("{} ({})", axis.name, axis.values.len()));
    [
        ("ended because", lease.ended_because.clone()),
        ("array", array.map(|array| array.indexes.clone())),
        ("matrix", Some(Vec::from_iter(axes).join(" × "))),
        ("tasks", array.map(|array| super::counts(&array.progress))),
        (
            "runs",
            array.filter(|array| array.runs.len() > 1).map(|array| ids(&array.runs)),
        ),
        (
            "task",
            lease.task.map(|task| format!("{} of {}", task.index, task.array)),
        ),
        ("after", Some(ids(&lease.after))),
        ("after any", Some(ids(&lease.after_any))),
    ]
    .map(|(name, text)| (name, text.unwrap_or_default()))
}

fn grid(tasks: &[TaskView], has_more: bool) -> String {
    let cell = |task: &TaskView| match task.status {
        TaskStatus::Succeeded => '#',
        TaskStatus::Failed => 'F',
        TaskStatus::Cancelled => '-',
        TaskStatus::Running => '>',
        _ => '.',
    };
    let width = tasks.last().map_or(0, |task| task.index.to_string().len());
    let mut text = String::new();
    for row in tasks.chunks(GRID_COLUMNS) {
        let tens = Vec::from_iter(row.chunks(10).map(|ten| String::from_iter(ten.iter().map(cell))));
        text += &format!("{:>width$}  {}\n", row[0].index, tens.join(" "));
    }
    text += "# succeeded  F failed  - cancelled  > running  . waiting";
    text.extend(has_more.then(|| format!("  (the first {})", super::format_task_count(tasks.len() as u32))));
    text + "\n"
}

fn variables(task: &TaskView) -> String {
    render::command(&Vec::from_iter(
        task.variables.iter().map(|(name, value)| format!("{name}={value}")),
    ))
}

/// Formats a task's status, such as `failed (exit code 3)`.
pub(in crate::command) fn outcome(task: &TaskView) -> String {
    match (task.status, task.end_reason, task.exit_code) {
        (TaskStatus::Failed, Some(EndReason::Capped), _) => "failed (spending limit)".to_owned(),
        (TaskStatus::Failed, Some(reason), _) if reason != EndReason::Failed => {
            format!("failed ({})", variant_name(&reason))
        }
        (TaskStatus::Failed, _, Some(code)) => format!("failed (exit code {code})"),
        (status, ..) => variant_name(&status),
    }
}

/// Returns why billing stopped a task, unless that was the array's cap. The end reason is the same for both.
async fn stop_cause(array: &LeaseView, task: &TaskView, client: &Client) -> Option<String> {
    let lease = task.lease.filter(|_| task.end_reason == Some(EndReason::Capped))?;
    let shown = client.get::<LeaseWithNotice>(&format!("/v1/leases/{lease}")).await;
    match shown.ok().and_then(|shown| shown.body.notice) {
        Some(notice) => Some(notice.cause.to_string()),
        // The notice is unavailable once the lease's record has been deleted.
        None => array
            .cap_micros
            .is_none()
            .then(|| "the tenant's funds, budget or storage quota ran out".to_owned()),
    }
}

/// Names an array's failed tasks, and the commands to type next.
pub(in crate::command) async fn failures(view: &LeaseView, failed: &[TaskView], client: &Client) -> Vec<String> {
    let Some(progress) = view.array.as_ref().map(|array| &array.progress) else {
        return Vec::new();
    };
    let (id, mut lines) = (view.id, Vec::new());
    for task in failed {
        let line = render::cell(format!("Task {} {} {}", task.index, outcome(task), variables(task)).trim_end());
        lines.push(match stop_cause(view, task, client).await {
            Some(cause) => format!("{line}: {cause}"),
            None => line,
        });
    }
    let more = progress.failed.saturating_sub(failed.len() as u32);
    lines.extend((more > 0).then(|| format!("and {more} more")));
    lines.extend(
        failed
            .first()
            .map(|task| format!("`holdfast logs {id}_{}` prints a task's output", task.index)),
    );
    let left = super::format_task_count(progress.tasks - progress.succeeded);
    match (view.end_reason, view.cap_micros) {
        _ if progress.succeeded == progress.tasks => {}
        (Some(EndReason::Capped), Some(cap)) => lines.push(format!(
            "The cap of {} is used up; `holdfast lease rerun {id} --cap AMOUNT` runs the remaining {left} under a new one",
            money(cap, &view.currency)
        )),
        (Some(EndReason::NotStarted), _) if view.ended_because.is_some() => lines.push(format!(
            "If that dependency is an array, rerun it first, and then {id}; otherwise submit both again"
        )),
        (Some(_), _) => lines.push(format!("`holdfast lease rerun {id}` runs the {left} that did not succeed")),
        (None, _) => {}
    }
    lines
}
