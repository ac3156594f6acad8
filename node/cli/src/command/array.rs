//! Reads arrays and their tasks, and describes them.

pub(super) mod show;
pub(super) mod warn;

use std::time::Duration;

use futures_util::{Stream, TryStreamExt, stream};
use holdfast_client::wire::array::{TaskStatus, TaskView};
use holdfast_client::wire::lease::LeaseView;
use holdfast_client::wire::task::TaskList;
use holdfast_client::{Client, ClientError};
use holdfast_proto::array::ArrayProgress;
use holdfast_proto::id::LeaseId;

use super::error::CliError;
use super::lease_ref::LeaseRef;
use super::page::format_thousands;

/// Poll interval while waiting for a lease or task.
pub(super) const POLL: Duration = Duration::from_millis(250);
/// Maximum tasks named in a message; the rest are only counted.
pub(super) const NAMED_MAX: usize = 10;

/// Returns a lease's view, or `None` if the cluster has no record of the lease. Its files may still exist.
pub(super) async fn lookup(lease: LeaseId, client: &Client) -> Result<Option<LeaseView>, CliError> {
    match client.get(&format!("/v1/leases/{lease}")).await {
        Err(error)
            if error
                .problem()
                .is_some_and(|problem| matches!(problem.status, 404 | 410)) =>
        {
            Ok(None)
        }
        view => Ok(Some(view?.body)),
    }
}

pub(super) async fn is_array(lease: LeaseId, client: &Client) -> Result<bool, CliError> {
    Ok(lookup(lease, client).await?.is_some_and(|view| view.array.is_some()))
}

/// Resolves `--resume-from`. Checkpoints belong to tasks, not to their array.
pub(super) async fn resume_source(which: &LeaseRef, client: &Client) -> Result<LeaseId, CliError> {
    let lease = which.find(client).await?;
    match is_array(lease, client).await? {
        true => Err(CliError::LeaseUnknown(format!(
            "{which} is an array; name one of its tasks with --resume-from {which}_INDEX"
        ))),
        false => Ok(lease),
    }
}

pub(super) async fn task(array: LeaseId, index: u32, client: &Client) -> Result<TaskView, CliError> {
    Ok(client.get(&format!("/v1/leases/{array}/tasks/{index}")).await?.body)
}

async fn page(array: LeaseId, query: &str, client: &Client) -> Result<TaskList, CliError> {
    Ok(client.get(&format!("/v1/leases/{array}/tasks?{query}")).await?.body)
}

/// Like [`page`], but returns an empty list if the task records were deleted. The array keeps its counts after that.
async fn page_or_empty(array: LeaseId, query: &str, client: &Client) -> Result<TaskList, CliError> {
    match page(array, query, client).await {
        Err(error) if error.error_code() == "array-unknown" => Ok(TaskList::default()),
        list => list,
    }
}

/// Returns the first tasks that failed.
pub(super) async fn failed(array: LeaseId, client: &Client) -> Result<Vec<TaskView>, CliError> {
    Ok(
        page_or_empty(array, &format!("status=failed&limit={NAMED_MAX}"), client)
            .await?
            .tasks,
    )
}

/// Whether a task has yet to get its lease.
pub(super) fn is_unstarted(task: &TaskView) -> bool {
    task.lease.is_none() && task.status == TaskStatus::Waiting
}

/// Returns the lease that has a task's logs and files. If a rerun ended before starting the task, this is the lease of
/// an earlier run.
pub(super) fn last_lease(task: &TaskView) -> Option<LeaseId> {
    task.lease
        .or(task.earlier.last().copied().filter(|_| !is_unstarted(task)))
}

/// Yields all tasks by index, which is the order in which they get leases. With `follow`, waits for each one's lease.
pub(super) fn tasks(array: LeaseId, follow: bool, client: &Client) -> impl Stream<Item = Result<TaskView, CliError>> {
    let pages = stream::try_unfold(Some(0), move |from: Option<u32>| async move {
        let Some(from) = from else {
            return Ok::<_, CliError>(None);
        };
        let query = format!("from={from}&limit={}", if follow { 100 } else { 1_000 });
        let mut list = match follow {
            true => retry_during_outage(|| page(array, &query, client)).await?,
            false => page(array, &query, client).await?,
        };
        if let Some(at) = list.tasks.iter().position(|task| follow && is_unstarted(task)) {
            list.next = Some(list.tasks[at].index);
            list.tasks.truncate(at);
            tokio::time::sleep(POLL).await;
        }
        Ok(Some((
            stream::iter(list.tasks.into_iter().map(Ok::<_, CliError>)),
            list.next,
        )))
    });
    pages.try_flatten()
}

/// Whether a read may succeed once the cluster is back.
pub(super) fn is_outage(error: &CliError) -> bool {
    match error {
        CliError::Client(ClientError::Refused { problem }) => matches!(problem.status, 429 | 502..=504),
        CliError::Client(
            ClientError::Unreachable { .. } | ClientError::Garbled { .. } | ClientError::Unknown { .. },
        ) => true,
        _ => false,
    }
}

/// Repeats a read for as long as an outage lasts.
pub(super) async fn retry_during_outage<T, F: Future<Output = Result<T, CliError>>>(
    read: impl Fn() -> F,
) -> Result<T, CliError> {
    loop {
        match read().await {
            Err(error) if is_outage(&error) => tokio::time::sleep(POLL).await,
            result => return result,
        }
    }
}

/// Formats a number of tasks, such as `1,000 tasks`.
pub(super) fn format_task_count(tasks: u32) -> String {
    format!(
        "{} task{}",
        format_thousands(tasks.into()),
        if tasks == 1 { "" } else { "s" }
    )
}

/// Formats an array's progress, such as `3 of 10 succeeded, 1 failed, 6 running`.
pub(super) fn counts(progress: &ArrayProgress) -> String {
    let others = [
        (progress.failed, "failed"),
        (progress.cancelled, "cancelled"),
        (progress.running, "running"),
        (progress.waiting, "waiting"),
    ];
    let mut text = format!(
        "{} of {} succeeded",
        format_thousands(progress.succeeded.into()),
        format_thousands(progress.tasks.into())
    );
    text.extend(
        others
            .iter()
            .filter(|(count, _)| *count > 0)
            .map(|(count, word)| format!(", {} {word}", format_thousands((*count).into()))),
    );
    text
}

/// Sorts task indexes and formats them as ranges, such as `tasks 1, 4-7`.
pub(super) fn named(indexes: &mut [u32]) -> String {
    indexes.sort_unstable();
    let mut ranges = indexes.chunk_by(|one, next| next - one == 1);
    let parts = Vec::from_iter(ranges.by_ref().take(NAMED_MAX).map(|range| match range {
        [first, .., last] => format!("{first}-{last}"),
        _ => range[0].to_string(),
    }));
    match ranges.flatten().count() {
        _ if indexes.len() == 1 => format!("task {}", parts[0]),
        0 => format!("tasks {}", parts.join(", ")),
        more => format!("tasks {} and {more} more", parts.join(", ")),
    }
}
