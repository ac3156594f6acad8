//! `scancel` and `scontrol`.

use holdfast_client::Client;
use holdfast_client::wire::checkpoint::Migration;
use holdfast_client::wire::cluster::Applied;
use holdfast_client::wire::job::Frame;
use holdfast_client::wire::slurm::SlurmJobView;
use holdfast_proto::id::LeaseId;
use holdfast_proto::restart::Signal;
use holdfast_slurm::launch::verb;
use holdfast_slurm::options::Options;
use holdfast_slurm::report::{Filter, scontrol};
use holdfast_slurm::{Error, hostlist};
use reqwest::Method;

use super::query::{fetch, recent_ms, select};
use super::{Call, print, session};
use crate::command::error::{CliError, code};
use crate::command::terminal::Console;
use crate::command::{exec, release};

pub(super) async fn scancel(call: &Call, client: &Client, console: &mut Console<'_>) -> Result<u8, Error> {
    let (options, mut filter) = (
        &call.options,
        Filter::read(&call.options, &call.operands, &call.viewer)?,
    );
    if filter.is_empty() {
        return Err(Error::failed("No job identification provided"));
    }
    if filter.ids.is_empty() && filter.users.is_empty() {
        filter.users.push(call.viewer.login.clone());
    }
    let signal = options
        .parsed("signal", |text| text.parse::<Signal>().ok())?
        .map(|signal| signal.to_string());
    let ((chosen, live), mut cancelled) = (select(&filter, &call.viewer, client).await?, Vec::new());
    let scope = options
        .last_of(&["batch", "full"])
        .map(|(name, _)| if name == "full" { "all" } else { name });
    for job in chosen {
        let named = filter.ids.iter().filter(|id| id.names(&job));
        let steps: Option<Vec<&str>> = named.map(|id| id.step.as_deref()).collect();
        let scopes = steps
            .filter(|steps| !steps.is_empty())
            .or(scope.map(|scope| vec![scope]));
        let is_pending = job.state == "PENDING";
        match (scopes, signal.as_deref().unwrap_or("KILL")) {
            (None, "KILL") => cancelled.push(job),
            (Some(_), "KILL") if scope.is_some() && (signal.is_none() || is_pending) => cancelled.push(job),
            _ if is_pending => call.note(&format!("job {} is pending, and gets no signal", job.id), console),
            (scopes, signal) => {
                for scope in scopes.unwrap_or(vec!["steps"]) {
                    send_signal(LeaseId::from_index(job.id), signal, scope, client).await?;
                }
            }
        }
    }
    release::jobs(&cancelled, &live, client).await?;
    Ok(0)
}

async fn send_signal(lease: LeaseId, signal: &str, scope: &str, client: &Client) -> Result<(), Error> {
    let connection = session::connect((lease, 0), &[verb::SIGNAL, signal, scope], client, |_| {}).await?;
    let (mut errors, (_, no_input)) = (Vec::new(), tokio::sync::mpsc::channel(1));
    let collect = async |frame| {
        if let Frame::Stderr(data) = frame {
            errors.extend(data);
        }
        Ok(true)
    };
    match exec::relay(connection, no_input, collect).await? {
        code::DONE => Ok(()),
        _ => Err(Error::failed(String::from_utf8_lossy(&errors).trim())),
    }
}

/// Whether a word is a name or its start, as `scontrol` accepts.
fn is(word: Option<&String>, name: &str) -> bool {
    word.is_some_and(|word| word.len() >= 2 && name.starts_with(&word.to_lowercase()))
}

/// Runs the forms of `scontrol` that need no cluster.
pub(super) fn show_offline(call: &Call, console: &mut Console<'_>) -> Option<Result<u8, Error>> {
    let (entity, list) = (
        call.operands.get(1).filter(|_| is(call.operands.first(), "show")),
        call.operands.get(2).cloned(),
    );
    let names = || {
        let list = list
            .or_else(|| (console.env)("SLURM_JOB_NODELIST"))
            .or_else(|| (console.env)("SLURM_NODELIST"));
        hostlist::expand(
            &list.ok_or_else(|| Error::failed("host list is empty"))?,
            hostlist::NAMES_MAX,
        )
        .map_err(Error::failed)
    };
    let text = match entity {
        _ if is(entity, "hostnames") => names().map(|names| names.into_iter().map(|name| name + "\n").collect()),
        _ if is(entity, "hostlist") => names().map(|names| hostlist::compress(&names) + "\n"),
        _ if is(entity, "configuration") => Ok(scontrol::config()),
        _ => return None,
    };
    Some(text.and_then(|text| print(&text, console)))
}

pub(super) async fn scontrol(call: &Call, client: &Client, console: &mut Console<'_>) -> Result<u8, Error> {
    // `show job=12` and `requeue JobId=12` name a job too.
    let words = Vec::from_iter(
        call.operands
            .iter()
            .flat_map(|word| word.splitn(2, '='))
            .map(str::to_owned),
    );
    let names_job = is(words.get(1), "jobs") || is(words.get(1), "jobid");
    let ids = words.get(1 + usize::from(names_job)..).unwrap_or_default();
    let shows = is(words.first(), "show") && names_job;
    if !(shows || (is(words.first(), "requeue") && !ids.is_empty())) {
        return Err(Error::lacking(format_args!(
            "`scontrol {}`",
            words[..words.len().min(2)].join(" ")
        )));
    }
    let filter = Filter::read(&Options::default(), ids, &call.viewer)?;
    let mut jobs = fetch(&filter, Some(recent_ms(call, &filter)), client).await?.jobs;
    filter.apply(&mut jobs, &call.viewer);
    match jobs.is_empty() {
        true if ids.is_empty() => print("No jobs in the system\n", console),
        true => Err(Error::failed("Invalid job id specified")),
        false if shows => {
            let texts = jobs
                .iter()
                .map(|job| scontrol::job(job, call.options.has("oneliner"), &call.viewer));
            print(&String::from_iter(texts), console)
        }
        false => {
            for job in &jobs {
                requeue(job, client).await?;
            }
            Ok(0)
        }
    }
}

async fn requeue(job: &SlurmJobView, client: &Client) -> Result<(), Error> {
    let lease = LeaseId::from_index(job.id);
    if job.no_requeue {
        return Err(Error::failed(format!(
            "Requested operation is presently disabled for job {}",
            job.id
        )));
    }
    if !["PENDING", "RUNNING"].contains(&job.state.as_str()) {
        return Err(Error::failed(format!(
            "job {} has ended; run it again with `holdfast lease rerun {lease}`",
            job.id
        )));
    }
    #[cfg(target_os = "linux")]
    if let Some(own) = holdfast_slurm::agent::Job::current().filter(|own| own.id() == job.id) {
        own.announce_requeue()?;
        // Its next start may be running already.
        if own.is_requeued() {
            return Ok(());
        }
    }
    if job.state == "RUNNING" {
        let path = format!("/v1/leases/{lease}/migrate");
        let migrated = client
            .command::<Applied>(Method::POST, &path, &Migration { from: None })
            .await;
        migrated.map_err(CliError::from)?;
    }
    Ok(())
}
