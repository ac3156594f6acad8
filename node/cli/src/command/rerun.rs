//! `holdfast lease rerun`: runs an ended job again, or the tasks of an array that did not succeed.

use std::collections::BTreeMap;
use std::num::NonZeroU32;

use clap::Args;
use futures_util::TryStreamExt;
use holdfast_base::duration;
use holdfast_client::Client;
use holdfast_client::wire::array::{TaskStatus, TaskView};
use holdfast_client::wire::lease::{LeaseAccepted, LeaseOrder, LeaseView, Quote};
use holdfast_proto::array::ArraySpec;
use holdfast_proto::id::LeaseId;
use holdfast_proto::lease::EndReason;
use holdfast_proto::time::Span;
use reqwest::Method;
use serde_json::json;

use super::attach::{Options, attach_with};
use super::error::{CliError, code};
use super::interrupt::{Interrupts, interrupted};
use super::job::sweep::suggest_less;
use super::lease_ref::{LeaseTarget, Selection};
use super::terminal::Console;
use super::upload::Upload;
use super::{amount, array, lease, quote, wait};

/// A job or an array, and the terms that change.
#[derive(Debug, Args)]
pub struct RerunArgs {
    /// The ID or name of a job or an array that has ended, or tasks such as 'lr[10-19]'.
    #[arg(value_name = "LEASE", value_parser = Selection::parse)]
    source: Selection,
    /// Rerun only these tasks, such as 3 or 10-19,25, as far as they have not succeeded.
    #[arg(long, alias = "tasks", value_name = "INDEXES", value_parser = Selection::indexes)]
    task: Option<ArraySpec>,
    /// Rerun only the tasks that failed, and none that was cancelled.
    #[arg(long)]
    failed: bool,
    /// Duration of each task [default: unchanged].
    #[arg(long = "for", value_name = "DURATION", value_parser = duration::parse)]
    length: Option<Span>,
    /// Maximum cost of this run; earlier runs do not count [default: the previous run's cap].
    #[arg(long, value_name = "AMOUNT", allow_hyphen_values = true, value_parser = amount::money)]
    cap: Option<u64>,
    /// Host memory per GPU, such as 16G [default: unchanged].
    #[arg(long, value_parser = amount::memory)]
    memory: Option<u32>,
    /// Most tasks that run at once [default: unchanged].
    #[arg(long, value_name = "N", value_parser = limit)]
    limit: Option<NonZeroU32>,
    /// Add or replace an environment variable; without a value, copy it from this shell; repeatable.
    #[arg(long, short, value_name = "NAME[=VALUE]", value_parser = lease::assignment)]
    env: Vec<(String, String)>,
    /// Start each task over, instead of resuming from its last checkpoint.
    #[arg(long)]
    fresh: bool,
    /// Upload the current directory in place of its code.
    #[arg(long)]
    upload: bool,
    /// Accept the price without confirmation.
    #[arg(long, short)]
    yes: bool,
    /// Return once the rerun is accepted.
    #[arg(long, short)]
    detach: bool,
    /// Print no status lines.
    #[arg(long, short)]
    quiet: bool,
}

/// Returns the job or the array, and the chosen tasks.
async fn find(args: &RerunArgs, client: &Client) -> Result<(LeaseView, Option<ArraySpec>), CliError> {
    let view = async |lease| {
        client
            .get::<LeaseView>(&format!("/v1/leases/{lease}"))
            .await
            .map(|shown| shown.body)
    };
    let (array, index) = match args.source.lease.locate(client).await? {
        LeaseTarget::Task(array, task) => (array, task.index),
        LeaseTarget::Lease(lease) => match view(lease).await? {
            LeaseView { task: Some(task), .. } => (task.array, task.index),
            whole => return Ok((whole, args.source.tasks.clone().or(args.task.clone()))),
        },
    };
    Ok((
        view(array).await?,
        Some(Selection::indexes(&index.to_string()).map_err(CliError::Usage)?),
    ))
}

/// Counts the tasks that a rerun of an array repeats.
async fn count(
    view: &LeaseView,
    tasks: Option<&ArraySpec>,
    failed: bool,
    client: &Client,
) -> Result<Option<u32>, CliError> {
    let Some(progress) = view.array.as_ref().map(|array| &array.progress) else {
        return Ok(None);
    };
    let Some(chosen) = tasks else {
        return Ok(Some(if failed {
            progress.failed
        } else {
            progress.tasks - progress.succeeded
        }));
    };
    let repeats = |status| status == TaskStatus::Failed || (status == TaskStatus::Cancelled && !failed);
    let add = async |count, task: TaskView| Ok(count + u32::from(chosen.contains(task.index) && repeats(task.status)));
    array::tasks(view.id, false, client).try_fold(0, add).await.map(Some)
}

/// Whether the tasks of an ended rerun have succeeded. Its array has not while it has others that have not.
async fn has_succeeded(
    run: LeaseId,
    tasks: Option<&ArraySpec>,
    failed: bool,
    client: &Client,
) -> Result<bool, CliError> {
    let ended: LeaseView = client.get(&format!("/v1/leases/{run}")).await?.body;
    Ok(ended.end_reason == Some(EndReason::Failed) && count(&ended, tasks, failed, client).await? == Some(0))
}

fn limit(text: &str) -> Result<NonZeroU32, &'static str> {
    text.trim_start_matches('%')
        .parse()
        .map_err(|_| "expected a number of at least 1")
}

pub(super) async fn rerun(args: RerunArgs, client: &Client, console: &mut Console<'_>) -> Result<u8, CliError> {
    if args.cap == Some(0) {
        return Err(CliError::Usage("--cap must be greater than 0".to_owned()));
    }
    let (view, tasks) = find(&args, client).await?;
    let path = format!("/v1/leases/{}/rerun", view.id);
    let environment: BTreeMap<_, _> = args.env.iter().cloned().collect();
    let mut body = json!({
        "duration_ms": args.length.map(|span| span.0),
        "cap_micros": args.cap,
        "memory_mib_per_device": args.memory,
        "running_max": args.limit,
        "environment": environment,
        "fresh": args.fresh,
    });
    // Older nodes reject these fields even if they are unset.
    if let Some(tasks) = &tasks {
        body["tasks"] = json!(tasks.to_string());
    }
    if args.failed {
        body["failed"] = json!(true);
    }
    let quoted = client.query(&format!("{path}/quote"), &body).await;
    let quote: Quote = quoted.map_err(|error| suggest_less(error.into()))?.body;
    let project = args.upload.then(|| project(&view, console)).transpose()?;
    if !(args.yes && args.quiet) {
        let count = count(&view, tasks.as_ref(), args.failed, client).await?;
        let (devices, length) = (
            view.devices_max.unwrap_or(view.devices_min),
            args.length.unwrap_or(Span(view.duration_ms)),
        );
        let lines = match count {
            Some(count) => quote::priced_tasks(&quote, count, devices, length),
            None => quote::priced(&quote, &LeaseOrder::new(devices, length.0, Vec::new())),
        };
        lines.iter().for_each(|line| console.note(line));
        array::warn::funds(&quote, Some(&view.tenant), client, console).await;
    }
    if !args.yes {
        lease::require_terminal(console)?;
        console.confirm("rerun?")?.then_some(()).ok_or(CliError::Declined)?;
    }
    if let Some(project) = project {
        body["upload"] = json!(project.send(Some(&view.tenant), args.quiet, client, console).await?);
    }
    let mut interrupts = Interrupts::listen();
    let accepted: LeaseAccepted = tokio::select! {
        accepted = client.command(Method::POST, &path, &body) => accepted?.body,
        exit_code = interrupts.next() => return Err(interrupted(exit_code, lease::MAY_EXIST)),
    };
    if args.detach || console.json {
        console.show(&accepted, |_, accepted| accepted.lease.to_string())?;
    }
    match args.detach {
        true => Ok(code::DONE),
        false if view.array.is_none() => {
            let options = Options {
                split: view.job.is_some_and(|job| job.split_output),
                stdin: false,
                quiet: args.quiet,
            };
            attach_with(accepted.lease, options, client, console, &mut interrupts).await
        }
        false => {
            let exit_code = wait::attach(accepted.lease, args.quiet, client, console, &mut interrupts).await?;
            let is_narrowed = exit_code != code::DONE && (tasks.is_some() || args.failed);
            let is_done = is_narrowed && has_succeeded(accepted.lease, tasks.as_ref(), args.failed, client).await?;
            Ok(if is_done { code::DONE } else { exit_code })
        }
    }
}

fn project(view: &LeaseView, console: &mut Console<'_>) -> Result<Upload, CliError> {
    let (directory, job) = (
        std::env::current_dir().map_err(CliError::Io)?,
        view.job.clone().unwrap_or_default(),
    );
    let provided = job
        .inputs
        .iter()
        .map(|input| input.path.as_str())
        .chain(view.lease_inputs.iter().map(|input| input.destination.as_str()))
        .chain(
            view.mounts
                .iter()
                .filter(|mount| !mount.is_root())
                .map(|mount| mount.target.as_str()),
        );
    let project = Upload::of_project(&directory, &Vec::from_iter(provided), &job.volumes, console)?;
    project.warn(console);
    match project.is_empty() {
        true => Err(CliError::Usage(format!(
            "{} has no files to upload",
            directory.display()
        ))),
        false => Ok(project),
    }
}
