//! `holdfast lease rerun`: runs the tasks of an array that did not succeed.

use std::collections::BTreeMap;
use std::num::NonZeroU32;

use clap::Args;
use holdfast_base::duration;
use holdfast_client::Client;
use holdfast_client::wire::lease::{LeaseAccepted, LeaseView, Quote};
use holdfast_proto::time::Span;
use reqwest::Method;
use serde_json::json;

use super::error::{CliError, code};
use super::interrupt::{Interrupts, interrupted};
use super::job::sweep::suggest_less;
use super::lease_ref::{self, LeaseRef};
use super::terminal::Console;
use super::upload::Upload;
use super::{amount, lease, quote, wait};

/// An array, and the terms that change.
#[derive(Debug, Args)]
pub struct RerunArgs {
    /// The ID or name of an array that has ended.
    #[arg(value_parser = |text: &str| lease_ref::parse(text).map(ArrayName))]
    array: ArrayName,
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
    /// Upload the current directory in place of the array's code.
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

/// A newtype, because commands with a plain `LeaseRef` argument get a `--task` flag.
#[derive(Debug, Clone)]
struct ArrayName(LeaseRef);

fn limit(text: &str) -> Result<NonZeroU32, &'static str> {
    text.trim_start_matches('%')
        .parse()
        .map_err(|_| "expected a number of at least 1")
}

pub(super) async fn rerun(args: RerunArgs, client: &Client, console: &mut Console<'_>) -> Result<u8, CliError> {
    if args.cap == Some(0) {
        return Err(CliError::Usage("--cap must be greater than 0".to_owned()));
    }
    let ArrayName(name) = &args.array;
    let view: LeaseView = client
        .get(&format!("/v1/leases/{}", name.find(client).await?))
        .await?
        .body;
    let Some(array) = &view.array else {
        return Err(CliError::NotTaken(match view.task {
            Some(task) => format!(
                "{name} is one task; `holdfast lease rerun {}` runs all that did not succeed",
                task.array
            ),
            None => format!("{name} is not an array; submit it again with `holdfast run`"),
        }));
    };
    let path = format!("/v1/leases/{}/rerun", view.id);
    let environment: BTreeMap<_, _> = args.env.into_iter().collect();
    let mut body = json!({
        "duration_ms": args.length.map(|span| span.0),
        "cap_micros": args.cap,
        "memory_mib_per_device": args.memory,
        "running_max": args.limit,
        "environment": environment,
        "fresh": args.fresh,
    });
    let quoted = client.query(&format!("{path}/quote"), &body).await;
    let quote: Quote = quoted.map_err(|error| suggest_less(error.into()))?.body;
    let project = args.upload.then(|| project(&view, console)).transpose()?;
    if !(args.yes && args.quiet) {
        let tasks = array.progress.tasks - array.progress.succeeded;
        let (devices, length) = (
            view.devices_max.unwrap_or(view.devices_min),
            args.length.unwrap_or(Span(view.duration_ms)),
        );
        quote::priced_tasks(&quote, tasks, devices, length)
            .iter()
            .for_each(|line| console.note(line));
        super::array::warn::funds(&quote, Some(&view.tenant), client, console).await;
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
        false => wait::attach(accepted.lease, args.quiet, client, console, &mut interrupts).await,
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
