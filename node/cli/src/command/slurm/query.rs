//! `squeue`, `sacct` and `sinfo`.

use holdfast_client::Client;
use holdfast_client::wire::slurm::{SlurmJobView, SlurmJobs};
use holdfast_proto::array::ArraySpec;
use holdfast_proto::id::LeaseId;
use holdfast_slurm::Error;
use holdfast_slurm::report::{self, Filter, MIN_JOB_AGE_S, Viewer, sacct};
use holdfast_slurm::request::dependency::JobId;

use super::{Call, get, print};
use crate::command::error::CliError;
use crate::command::page::parameter;
use crate::command::terminal::Console;

/// Beyond this many IDs, a request line could be too long.
const IDS_PER_REQUEST: usize = 500;

/// Returns the live jobs that a filter may match, and those that have ended since a time.
pub(super) async fn fetch(
    filter: &Filter,
    ended_since_ms: Option<u64>,
    client: &Client,
) -> Result<SlurmJobs, CliError> {
    let name = filter.names.first().filter(|_| filter.names.len() == 1);
    let path = format!(
        "/v1/slurm/jobs?{}{}",
        parameter("name", name),
        parameter("ended_since_ms", ended_since_ms)
    );
    let ids = std::collections::BTreeSet::from_iter(filter.ids.iter().map(|id| id.number));
    if ids.is_empty() {
        return get(client, &path).await;
    }
    let mut all = SlurmJobs::default();
    for ids in Vec::from_iter(ids.iter().map(u64::to_string)).chunks(IDS_PER_REQUEST) {
        let some: SlurmJobs = get(client, &format!("{path}&ids={}", ids.join(","))).await?;
        all.is_partial |= some.is_partial;
        all.jobs.extend(some.jobs);
    }
    Ok(all)
}

/// Returns the caller's live jobs.
pub(in crate::command) async fn own_jobs(
    client: &Client,
    console: &Console<'_>,
) -> Result<Vec<SlurmJobView>, CliError> {
    let (mut jobs, viewer) = (
        fetch(&Filter::default(), None, client).await?.jobs,
        super::viewer(console),
    );
    jobs.retain(|job| viewer.owns(job) && !job.is_completing);
    Ok(jobs)
}

/// Returns the live tasks of an array that are in a range, and all its live tasks.
pub(in crate::command) async fn live_tasks(
    array: LeaseId,
    tasks: ArraySpec,
    client: &Client,
    console: &Console<'_>,
) -> Result<(Vec<SlurmJobView>, Vec<SlurmJobView>), CliError> {
    let mut filter = Filter::default();
    filter.ids.push(JobId {
        number: array.index,
        tasks: Some(tasks),
        step: None,
    });
    select(&filter, &super::viewer(console), client).await
}

/// Returns the jobs that a filter matches and that can still be released, and those together with the rest of their arrays.
pub(super) async fn select(
    filter: &Filter,
    viewer: &Viewer,
    client: &Client,
) -> Result<(Vec<SlurmJobView>, Vec<SlurmJobView>), CliError> {
    let mut live = fetch(filter, None, client).await?.jobs;
    // A task that is named by its own number comes without its array.
    let is_whole = |job: &SlurmJobView| {
        filter.ids.is_empty()
            || filter
                .ids
                .iter()
                .any(|id| [job.array, job.rerun].contains(&Some(id.number)))
    };
    live.iter_mut()
        .filter(|job| !is_whole(job))
        .for_each(|job| job.array = None);
    live.retain(|job| !job.is_completing);
    let mut chosen = live.clone();
    filter.apply(&mut chosen, viewer);
    Ok((chosen, live))
}

/// Returns the time since which the queue shows ended jobs. A job that is named stays.
pub(super) fn recent_ms(call: &Call, filter: &Filter) -> u64 {
    if filter.ids.is_empty() {
        call.viewer.now_ms.saturating_sub(MIN_JOB_AGE_S * 1_000)
    } else {
        0
    }
}

pub(super) async fn squeue(call: &Call, client: &Client, console: &mut Console<'_>) -> Result<u8, Error> {
    let filter = Filter::read(&call.options, &call.operands, &call.viewer)?;
    let mut jobs = fetch(&filter, filter.wants_ended().then(|| recent_ms(call, &filter)), client)
        .await?
        .jobs;
    if jobs.is_empty()
        && filter.ids.len() == 1
        && filter.names.is_empty()
        && fetch(&filter, Some(0), client).await?.jobs.is_empty()
    {
        return Err(Error::failed("Invalid job id specified"));
    }
    filter.apply(&mut jobs, &call.viewer);
    let format = (console.env)("SQUEUE_FORMAT");
    print(
        &report::squeue::table(jobs, &call.options, format.as_deref(), &call.viewer)?,
        console,
    )
}

pub(super) async fn sacct(call: &Call, client: &Client, console: &mut Console<'_>) -> Result<u8, Error> {
    if call.options.has("helpformat") {
        return print(&sacct::Query::field_names(), console);
    }
    if let Some(word) = call.operands.first() {
        return Err(Error::usage(format!("Unknown argument: {word}")));
    }
    let query = sacct::Query::read(&call.options, (console.env)("SACCT_FORMAT").as_deref(), &call.viewer)?;
    let found = fetch(&query.filter, Some(query.since_ms), client).await?;
    if found.is_partial {
        call.note(
            "warning: older jobs are left out; name a later --starttime, or their IDs",
            console,
        );
    }
    print(&query.table(found.jobs, &call.viewer), console)
}

pub(super) async fn sinfo(call: &Call, client: &Client, console: &mut Console<'_>) -> Result<u8, Error> {
    let (site, format) = (get(client, "/v1/slurm").await?, (console.env)("SINFO_FORMAT"));
    print(&report::sinfo::table(&site, &call.options, format.as_deref())?, console)
}
