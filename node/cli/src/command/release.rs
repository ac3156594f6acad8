//! `holdfast release`.

use std::collections::{BTreeMap, BTreeSet};

use clap::Args;
use futures_util::{StreamExt, TryStreamExt, stream};
use holdfast_client::wire::cluster::Applied;
use holdfast_client::wire::service::ServiceView;
use holdfast_client::wire::slurm::SlurmJobView;
use holdfast_client::{Client, ClientError};
use holdfast_proto::array::{ArraySpec, format_indexes};
use holdfast_proto::id::{LeaseId, Name};
use holdfast_proto::lease::LeaseKind;
use holdfast_slurm::report::indexes;
use reqwest::Method;
use serde_json::json;

use super::error::{CliError, code};
use super::lease_ref::{LeaseRef, LeaseTarget, Selection};
use super::show::{self, ShowArgs};
use super::terminal::Console;
use super::{array, slurm};

/// The leases to release.
#[derive(Debug, Args)]
pub struct ReleaseArgs {
    /// Lease IDs, such as lease-12, names set with `lease create --name`, or tasks, such as 'lr[10-19]'.
    #[arg(value_name = "LEASE", value_parser = Selection::parse, required_unless_present = "all")]
    leases: Vec<Selection>,
    /// Select these tasks of an array, such as 3 or 10-19,25.
    #[arg(long, alias = "tasks", value_name = "INDEXES", value_parser = Selection::indexes, requires = "leases")]
    task: Option<ArraySpec>,
    /// Release all your jobs and arrays; workspaces, sessions and services stay.
    #[arg(long, conflicts_with_all = ["leases", "task"])]
    all: bool,
}

/// Requests in flight while many jobs are released.
const PARALLEL_MAX: usize = 16;
/// Keeps a request line short.
const RANGES_BYTES_MAX: usize = 4_000;

/// Writes ascending indexes as lists that each fit in a request, the highest first.
fn ranges(indexes: &[u32]) -> Vec<String> {
    let spec = ArraySpec::parse(&format_indexes(indexes.to_vec()), Vec::new());
    match spec.map(|spec| spec.to_string()) {
        Ok(text) if text.len() <= RANGES_BYTES_MAX => vec![text],
        _ if indexes.len() < 2 => Vec::new(),
        _ => {
            let (low, high) = indexes.split_at(indexes.len() / 2);
            [ranges(high), ranges(low)].concat()
        }
    }
}

/// Releases the `chosen` among the `live` jobs and tasks, with a request for each job or array.
pub(super) async fn jobs(chosen: &[SlurmJobView], live: &[SlurmJobView], client: &Client) -> Result<(), CliError> {
    let by_lease = |jobs: &[SlurmJobView]| {
        let mut all = BTreeMap::<u64, (bool, BTreeSet<u32>)>::new();
        for job in jobs {
            let (is_pending, tasks) = all.entry(job.array.unwrap_or(job.id)).or_default();
            *is_pending |= job.state == "PENDING";
            tasks.extend(indexes(job));
        }
        all
    };
    let (chosen, live) = (by_lease(chosen), by_lease(live));
    // Pending ones go first, latest first, or they would start in place of the others.
    for is_pending in [true, false] {
        let mut paths = Vec::new();
        for (number, (_, tasks)) in chosen.iter().rev().filter(|(_, job)| job.0 == is_pending) {
            let path = format!("/v1/leases/{}", LeaseId::from_index(*number));
            if live.get(number).is_none_or(|(_, all)| all == tasks) {
                paths.push(path);
            } else {
                let lists = ranges(&Vec::from_iter(tasks.iter().copied()));
                paths.extend(lists.iter().map(|list| format!("{path}/tasks?indexes={list}")));
            }
        }
        let delete = async |path: String| match client.command::<Applied>(Method::DELETE, &path, &json!({})).await {
            // It has ended meanwhile.
            Err(error) if error.problem().is_some_and(|problem| problem.status == 409) => Ok(()),
            done => done.map(drop),
        };
        stream::iter(paths)
            .map(Ok)
            .try_for_each_concurrent(PARALLEL_MAX, &delete)
            .await?;
    }
    Ok(())
}

/// Releases the caller's jobs, or the live tasks in a range.
async fn many(
    range: Option<(&LeaseRef, ArraySpec)>,
    client: &Client,
    console: &mut Console<'_>,
) -> Result<(), CliError> {
    let (chosen, live) = match range {
        None => slurm::own_jobs(client, console).await.map(|own| (own.clone(), own))?,
        Some((which, tasks)) => {
            let array = which.find(client).await?;
            let view = array::lookup(array, client).await?.and_then(|view| view.array);
            let first = view.and_then(|view| view.runs.first().copied());
            let first = first.ok_or_else(|| CliError::LeaseUnknown(format!("{which} is not an array")))?;
            slurm::live_tasks(first, tasks, client, console).await?
        }
    };
    jobs(&chosen, &live, client).await?;
    let count: usize = chosen.iter().map(|job| indexes(job).len().max(1)).sum();
    console.show(&json!({ "released": count }), |_, _| match count {
        0 => "nothing to release".to_owned(),
        1 => "1 job released; if it was running, time used is billed".to_owned(),
        _ => format!("{count} jobs released; any running workloads are being stopped, and time used is billed"),
    })
}

/// Releases every lease that it can, and returns the exit code of the first failure.
pub(super) async fn release(args: ReleaseArgs, client: &Client, console: &mut Console<'_>) -> Result<u8, CliError> {
    let (mut leases, mut ranges) = (Vec::new(), Vec::from_iter(args.all.then_some(None)));
    for Selection { lease, tasks } in &args.leases {
        match tasks.clone().or(args.task.clone()) {
            None => leases.push(lease.clone()),
            Some(one) if one.count() == 1 => {
                let task = one
                    .indexes_from(0)
                    .map(|index| lease.task(index).map_err(CliError::Usage));
                leases.extend(task.collect::<Result<Vec<_>, _>>()?);
            }
            Some(tasks) => ranges.push(Some((lease, tasks))),
        }
    }
    for range in ranges {
        many(range, client, console).await?;
    }
    each(&leases, client, console).await
}

async fn each(leases: &[LeaseRef], client: &Client, console: &mut Console<'_>) -> Result<u8, CliError> {
    if let [lease] = leases {
        show::release(ShowArgs { lease: lease.clone() }, client, console).await?;
        return Ok(code::DONE);
    }
    // Look all names up first: a release changes what a name refers to.
    let mut found: Vec<Result<LeaseTarget, CliError>> = Vec::new();
    for which in leases {
        match which.locate(client).await {
            Err(error) if is_unreachable(&error) => return Err(error),
            result => found.push(result),
        }
    }
    let (mut seen, mut failure) = (BTreeSet::new(), None);
    for (which, found) in leases.iter().zip(found) {
        let released = match found {
            Ok(lease) if !seen.insert(lease.to_string()) => continue,
            Ok(lease) => request(&lease, client, console).await.map(|done| (lease, done)),
            Err(error) => Err(error),
        };
        match released {
            Ok((lease, done)) => console
                .show(&json!({ "lease": lease.to_string(), "index": done.index }), |_, _| {
                    message(&lease)
                })?,
            Err(error) if is_unreachable(&error) => return Err(error),
            Err(error) => {
                failure = failure.or(Some(error.exit_code()));
                let mut line = error.json();
                line["lease"] = json!(which.to_string());
                match console.json {
                    true => console.print_json(&line)?,
                    false => console.note(&format!("holdfast: cannot release {which}: {}", error.message())),
                }
            }
        }
    }
    Ok(failure.unwrap_or(code::DONE))
}

/// An unreachable cluster aborts the whole command, because each further request would hit the same timeout.
fn is_unreachable(error: &CliError) -> bool {
    matches!(error, CliError::Client(ClientError::Unreachable { .. }))
}

pub(super) async fn request(
    lease: &LeaseTarget,
    client: &Client,
    console: &mut Console<'_>,
) -> Result<Applied, CliError> {
    let path = match lease {
        LeaseTarget::Lease(lease) => format!("/v1/leases/{lease}"),
        LeaseTarget::Task(array, task) => format!("/v1/leases/{array}/tasks/{}", task.index),
    };
    let done: Applied = client.command(Method::DELETE, &path, &json!({})).await?.body;
    if !console.json
        && let Some(name) = replacing_service(lease, client).await
    {
        console.note(&format!(
            "warning: service {name} replaces released instances, so billing continues; \
             stop it with `holdfast service scale {name} 0` or `holdfast service delete {name}`"
        ));
    }
    Ok(done)
}

/// Returns the service that replaces a released instance. A failed lookup must not fail the release.
async fn replacing_service(lease: &LeaseTarget, client: &Client) -> Option<Name> {
    let view = array::lookup(lease.lease().ok()?, client).await.ok()??;
    let name = view.label.as_ref().filter(|_| view.kind == LeaseKind::Service)?;
    let path = format!("/v1/services/{name}?tenant={}", view.tenant);
    let service: ServiceView = client.get(&path).await.ok()?.body;
    (service.desired > 0).then_some(service.name)
}

pub(super) fn message(lease: &LeaseTarget) -> String {
    format!("{lease} released; any running workload is being stopped, and time used is billed")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_set_of_tasks_fits_in_requests() {
        assert_eq!(ranges(&Vec::from_iter((0..100_000).step_by(2))), ["0-99998:2"]);
        let ragged = Vec::from_iter((0..20_000).filter(|index| index % 3 > 0));
        let lists = ranges(&ragged);
        assert!(lists.iter().all(|list| list.len() <= RANGES_BYTES_MAX));
        let specs = lists
            .iter()
            .rev()
            .map(|list| ArraySpec::parse(list, Vec::new()).unwrap());
        let listed = specs.flat_map(|spec| Vec::from_iter(spec.indexes_from(0)));
        assert_eq!(Vec::from_iter(listed), ragged);
    }
}
