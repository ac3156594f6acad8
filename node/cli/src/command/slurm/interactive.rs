//! `srun` and `salloc`. Outside a job, they have a session with its agent.

use holdfast_client::Client;
use holdfast_client::wire::cluster::Applied;
use holdfast_proto::id::LeaseId;
use holdfast_slurm::environment::{self, Variables};
use holdfast_slurm::launch::{Launch, Stash};
use holdfast_slurm::link::{DETACHED_MAX, Item};
use holdfast_slurm::options::{Options, Table};
use holdfast_slurm::report::Filter;
use holdfast_slurm::request::dependency::JobId;
use holdfast_slurm::{Error, hostlist};
use reqwest::Method;

use super::Call;
use super::query::select;
use super::session::{Session, step};
use super::submit::Submission;
use crate::command::error::code;
use crate::command::interrupt::Interrupts;
use crate::command::terminal::Console;

/// Returns the job that a step is for.
fn named_job(call: &Call, console: &Console<'_>) -> Option<Result<JobId, Error>> {
    let inherited = ["SLURM_JOB_ID", "SLURM_JOBID"].into_iter().find_map(console.env);
    Some(JobId::parse(
        &call.options.get("jobid").map(str::to_owned).or(inherited)?,
    ))
}

fn check(call: &Call, is_step: bool) -> Result<(), Error> {
    match call.operands.is_empty() {
        true => Err(Error::failed("No command given to execute.")),
        false if is_step && call.options.has("test-only") => Err(Error::lacking("--test-only for a step")),
        false => call.options.check_mpi(),
    }
}

/// Runs `srun` if this process is in the job that it is for.
pub(super) fn step_in_own_job(call: &Call, console: &Console<'_>) -> Option<Result<u8, Error>> {
    let id = named_job(call, console)?.ok()?;
    #[cfg(target_os = "linux")]
    if let Some(job) = holdfast_slurm::agent::Job::current().filter(|job| job.id() == id.number && id.tasks.is_none()) {
        return Some(
            check(call, true).and_then(|()| {
                holdfast_slurm::agent::srun(&job, &call.options, &call.operands, &environment::current())
            }),
        );
    }
    drop(id);
    None
}

/// Runs this `srun` inside a job whose nodes are `hosts`.
async fn enter(
    call: &Call,
    (lease, hosts): (LeaseId, &[String]),
    is_whole_job: bool,
    client: &Client,
    console: &mut Console<'_>,
) -> Result<u8, Error> {
    // A terminal is on the node of the first task.
    let named =
        hostlist::expand(call.options.get("nodelist").unwrap_or_default(), hostlist::NAMES_MAX).unwrap_or_default();
    let rank = (
        lease,
        hosts.iter().position(|host| named.contains(host)).unwrap_or(0) as u32,
    );
    let directory =
        std::env::current_dir()?.join(call.options.get("chdir").filter(|_| is_whole_job).unwrap_or_default());
    let stash = Stash {
        words: call.words.clone(),
        directory,
        variables: environment::portable(environment::current()),
        nodes: hosts.to_vec(),
        is_whole_job,
    };
    step(call, rank, stash, client, console).await
}

pub(super) async fn srun(call: Call, client: &Client, console: &mut Console<'_>) -> Result<u8, Error> {
    let id = named_job(&call, console).transpose()?;
    check(&call, id.is_some())?;
    let Some(id) = id else {
        let program = call.operands[0].clone();
        let run = async |call: &Call, lease, variables: Variables, console: &mut Console<'_>| {
            let hosts = variables
                .get("SLURM_JOB_NODELIST")
                .map(|list| hostlist::expand(list, hostlist::NAMES_MAX));
            enter(
                call,
                (lease, &hosts.and_then(Result::ok).unwrap_or_default()),
                true,
                client,
                console,
            )
            .await
        };
        return allocate(call, ("SLURM", &program), run, client, console).await;
    };
    let mut filter = Filter::default();
    filter.ids.push(id);
    let (jobs, _) = select(&filter, &call.viewer, client).await?;
    let [job] = &jobs[..] else {
        return Err(Error::failed(format!(
            "job {} has ended, or is an array; check SLURM_JOB_ID",
            filter.ids[0].number
        )));
    };
    call.note_ignored(console);
    enter(&call, (LeaseId::from_index(job.id), &job.hosts), false, client, console).await
}

pub(super) async fn salloc(call: Call, client: &Client, console: &mut Console<'_>) -> Result<u8, Error> {
    let name = call.operands.first().map_or("interactive", String::as_str).to_owned();
    let run = async |call: &Call, lease: LeaseId, variables: Variables, console: &mut Console<'_>| {
        call.note(&format!("Granted job allocation {}", lease.index), console);
        let shell = (console.env)("SHELL").unwrap_or_else(|| "/bin/sh".to_owned());
        let mut command = tokio::process::Command::new(call.operands.first().unwrap_or(&shell));
        let status = command
            .args(call.operands.iter().skip(1))
            .envs(variables)
            .kill_on_drop(true)
            .status()
            .await;
        call.note(&format!("Relinquishing job allocation {}", lease.index), console);
        Ok(status?.code().map_or(1, |code| code as u8))
    };
    allocate(call, ("SALLOC", &name), run, client, console).await
}

/// Requests a job without a script, and holds it while `use_job` runs. The job ends with that exit code.
async fn allocate(
    mut call: Call,
    (prefix, program): (&str, &str),
    use_job: impl AsyncFnOnce(&Call, LeaseId, Variables, &mut Console<'_>) -> Result<u8, Error>,
    client: &Client,
    console: &mut Console<'_>,
) -> Result<u8, Error> {
    let mut options = Options::default();
    options.read_variables(&Table::of(call.name), prefix, console.env);
    options.extend(std::mem::take(&mut call.options));
    call.options = options;
    let submission = Submission::new(&call, (program, Launch::default(), &[]), client, console).await?;
    if call.options.has("test-only") {
        return submission.test(&call, client, console).await;
    }
    let (mut interrupts, lease) = (Interrupts::listen(), submission.submit(client).await?);
    let is_granted = std::cell::Cell::new(false);
    let held = async {
        let mut session = Session::new((lease, 0), Item::Hold, client);
        let Item::Granted(variables) = session.next(|text| call.note(text, console)).await? else {
            return Err(Error::failed("the job's agent has not granted the allocation"));
        };
        is_granted.set(true);
        let mut used = std::pin::pin!(use_job(&call, lease, variables, console));
        tokio::select! {
            code = &mut used => {
                session.link.send(Item::Exited(code.as_ref().map_or(1, |code| *code)));
                session.finish(DETACHED_MAX).await;
                code
            }
            _ = session.next(|_| {}) => {
                eprintln!("{}: Job allocation {} has been revoked", call.name, lease.index);
                used.await
            }
        }
    };
    let interrupted = async {
        loop {
            // Ctrl-C is for the command of `salloc`.
            match interrupts.next().await {
                code::INTERRUPTED if call.name == "salloc" && is_granted.get() => {}
                code => return code,
            }
        }
    };
    let (result, is_ended) = tokio::select! {
        result = held => (result, is_granted.get()),
        code = interrupted => (Ok(code), false),
    };
    if !is_ended {
        // It may have ended. If the cluster is unreachable, the job ends itself for lack of a holder.
        let _ = client
            .command::<Applied>(Method::DELETE, &format!("/v1/leases/{lease}"), &serde_json::json!({}))
            .await;
    }
    result
}
