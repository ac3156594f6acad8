//! `holdfast wait`, and following a newly submitted array. Both poll, so they keep no state that an outage could
//! invalidate.

use std::time::Duration;

use clap::Args;
use holdfast_base::duration;
use holdfast_client::Client;
use holdfast_client::wire::account::LeaseWithNotice;
use holdfast_client::wire::array::TaskStatus;
use holdfast_proto::array::ArrayProgress;
use holdfast_proto::id::LeaseId;
use holdfast_proto::lease::EndReason;
use holdfast_proto::time::Span;
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use super::array::{self, POLL};
use super::error::{CliError, code};
use super::interrupt::{Interrupts, interrupted};
use super::lease_ref::{self, LeaseRef, LeaseTarget};
use super::terminal::Console;
use super::{attach, render};

/// The exit code of timeout(1).
const TIMED_OUT: u8 = 124;
/// How long requests may outlast `--timeout`.
const GRACE_MS: u64 = 3_000;
/// Without a terminal, a changed status is printed at each tenth of the tasks, or after this long.
const STATUS_INTERVAL_MS: u64 = 30_000;
const BAR_CELLS: usize = 20;

const HELP: &str = "\
Keeps waiting while the cluster is unreachable. Ctrl-C and --timeout release nothing.

Exit codes: 0 if all succeeded, and 124 at the timeout. Otherwise that of the first one that did not succeed: its workload's, \
1 for an array with failed or cancelled tasks, or 66 if it was ended early or never started.";

/// Arguments of `holdfast wait`.
#[derive(Debug, Args)]
#[command(after_help = HELP)]
pub struct WaitArgs {
    /// IDs or names of leases, arrays or tasks.
    #[arg(value_name = "LEASE", value_parser = lease_ref::parse, required = true)]
    leases: Vec<LeaseRef>,
    /// Give up after this long, such as 30m.
    #[arg(long, value_name = "DURATION", value_parser = duration::parse)]
    timeout: Option<Span>,
    /// Print no progress or results.
    #[arg(long, short)]
    quiet: bool,
}

pub(super) async fn wait(args: WaitArgs, client: &Client, console: &mut Console<'_>) -> Result<u8, CliError> {
    let (mut interrupts, limit_ms) = (Interrupts::listen(), args.timeout.map_or(u64::MAX, |span| span.0));
    let mut watch = Watch::new(args.quiet, console.clock.boot_ms().saturating_add(limit_ms));
    let all = async {
        // Look all names up first: a later lease may reuse one.
        let (mut targets, mut failure) = (Vec::new(), None);
        for lease_ref in &args.leases {
            targets.push(watch.read(|| lease_ref.locate(client), console).await?);
        }
        for (lease_ref, target) in args.leases.iter().zip(&targets) {
            let exit_code = watch
                .until_ended(&lease_ref.to_string(), target, client, console)
                .await?;
            failure = failure.or((exit_code != code::DONE).then_some(exit_code));
        }
        Ok(failure.unwrap_or(code::DONE))
    };
    let result = tokio::select! {
        ended = timeout(Duration::from_millis(limit_ms.saturating_add(GRACE_MS)), all) => ended.unwrap_or_else(|_| Err(timed_out("the cluster"))),
        exit_code = interrupts.next() => Err(interrupted(exit_code, "stopped waiting; nothing was released")),
    };
    watch.clear(console);
    result
}

fn timed_out(name: &str) -> CliError {
    interrupted(TIMED_OUT, format!("timed out waiting for {name}; nothing was released"))
}

/// Follows an array that was just submitted, and returns its exit code.
pub(super) async fn attach(
    lease: LeaseId,
    quiet: bool,
    client: &Client,
    console: &mut Console<'_>,
    interrupts: &mut Interrupts,
) -> Result<u8, CliError> {
    if !quiet {
        console.note(&format!(
            "Submitted {lease}; `holdfast logs -f {lease}` follows the output of its tasks"
        ));
    }
    let hint = format!("{lease} has not ended: `holdfast wait {lease}` follows it, `holdfast release {lease}` ends it");
    let (mut watch, name, target) = (
        Watch::new(quiet, u64::MAX),
        lease.to_string(),
        LeaseTarget::Lease(lease),
    );
    let result = tokio::select! {
        ended = watch.until_ended(&name, &target, client, console) => ended,
        exit_code = interrupts.next() => Err(interrupted(exit_code, hint)),
    };
    watch.clear(console);
    result
}

enum Status {
    Live {
        text: String,
        reason: Option<String>,
        progress: Option<ArrayProgress>,
    },
    Ended {
        lines: Vec<String>,
        json: Value,
        exit_code: u8,
    },
}

async fn status(target: &LeaseTarget, client: &Client) -> Result<Status, CliError> {
    let (array, task) = match target {
        LeaseTarget::Lease(lease) => return lease_status(*lease, client).await,
        LeaseTarget::Task(array, task) => (*array, array::task(*array, task.index, client).await?),
    };
    let text = array::show::outcome(&task);
    Ok(match task.status {
        TaskStatus::Waiting | TaskStatus::Running => Status::Live {
            text,
            reason: None,
            progress: None,
        },
        _ => Status::Ended {
            lines: vec![format!("Task {} of {array} {text}", task.index)],
            exit_code: exit_code(task.end_reason, task.exit_code),
            json: json!(task),
        },
    })
}

async fn lease_status(lease: LeaseId, client: &Client) -> Result<Status, CliError> {
    let shown: LeaseWithNotice = client.get(&format!("/v1/leases/{lease}")).await?.body;
    let view = &shown.lease;
    let progress = view.array.as_ref().map(|array| array.progress.clone());
    if view.status != "ended" {
        let text = progress.as_ref().map_or(view.status.clone(), array::counts);
        return Ok(Status::Live {
            text,
            reason: view.waits_because.clone(),
            progress,
        });
    }
    let (mut lines, mut json) = (attach::summary(&shown), attach::end_json(&shown));
    if let Some(progress) = &progress {
        let failed = array::failed(lease, client).await?;
        lines.push(format!("Tasks: {}", array::counts(progress)));
        lines.extend(array::show::failures(view, &failed, client).await);
        (json["array"], json["failed_tasks"]) = (json!(view.array), json!(failed));
    }
    Ok(Status::Ended {
        lines,
        json,
        exit_code: exit_code(view.end_reason, view.exit_code),
    })
}

/// A workload that exits with 0 when it is stopped has not succeeded.
fn exit_code(reason: Option<EndReason>, workload_code: Option<i32>) -> u8 {
    match (reason, workload_code.map(|workload_code| workload_code as u8)) {
        (Some(EndReason::Completed), _) => code::DONE,
        (_, Some(workload_code @ 1..)) => workload_code,
        _ => code::LEASE_ENDED,
    }
}

/// Fits a status and its bar into a line. The bar shrinks first, and then the last counts are dropped.
fn fit(mut text: &str, cells: Option<usize>, columns: usize) -> String {
    let width = columns.saturating_sub(text.len() + "[] ".len()).min(BAR_CELLS);
    while let Some((start, _)) = text.rsplit_once(", ").filter(|_| text.len() > columns) {
        text = start;
    }
    match cells.filter(|_| width >= BAR_CELLS / 4) {
        Some(cells) => format!("[{:<width$}] {text}", "#".repeat(cells * width / BAR_CELLS)),
        None => text.to_owned(),
    }
}

struct Watch {
    quiet: bool,
    deadline_ms: u64,
    /// The last status that was printed, and when.
    printed: (String, u64),
}

impl Watch {
    fn new(quiet: bool, deadline_ms: u64) -> Self {
        Self {
            quiet,
            deadline_ms,
            printed: (String::new(), 0),
        }
    }

    /// Calls `read`. If the cluster is unavailable, reports that once and retries until it recovers.
    async fn read<T, F: Future<Output = Result<T, CliError>>>(
        &mut self,
        read: impl Fn() -> F,
        console: &mut Console<'_>,
    ) -> Result<T, CliError> {
        match read().await {
            Err(error) if array::is_outage(&error) => {
                self.print_status(&format!("Retrying: {error}"), console);
                array::retry_during_outage(read).await
            }
            result => result,
        }
    }

    async fn until_ended(
        &mut self,
        name: &str,
        target: &LeaseTarget,
        client: &Client,
        console: &mut Console<'_>,
    ) -> Result<u8, CliError> {
        let (mut tenths, mut last_reason, begun_ms) = (None, None, console.clock.boot_ms());
        loop {
            match self.read(|| status(target, client), console).await? {
                Status::Ended { lines, json, exit_code } => {
                    lines.iter().for_each(|line| self.print_status(line, console));
                    return console.show(&json, |_, _| String::new()).map(|()| exit_code);
                }
                Status::Live { .. } if console.clock.boot_ms() >= self.deadline_ms => return Err(timed_out(name)),
                Status::Live { text, reason, progress } => {
                    // A busy array's reason changes with every task.
                    let is_idle = progress.as_ref().is_none_or(|progress| progress.running == 0);
                    if let Some(reason) =
                        reason.filter(|reason| last_reason.as_ref().is_none_or(|last| is_idle && last != reason))
                    {
                        self.print_status(&format!("Waiting: {reason}"), console);
                        last_reason = Some(reason);
                    }
                    let done = |scale: usize| {
                        progress.as_ref().map(|now| {
                            (now.succeeded + now.failed + now.cancelled) as usize * scale / now.tasks.max(1) as usize
                        })
                    };
                    let is_due = std::mem::replace(&mut tenths, done(10)) != done(10) || progress.is_none();
                    self.draw(format!("{name}: {text}"), done(BAR_CELLS), is_due, console);
                }
            }
            // Back off with elapsed time, so that short waits end promptly and long ones put little load on the
            // cluster.
            sleep(Duration::from_millis((console.clock.boot_ms() - begun_ms) / 50).clamp(POLL / 5, POLL * 4)).await;
        }
    }

    fn draw(&mut self, text: String, cells: Option<usize>, is_due: bool, console: &mut Console<'_>) {
        let now_ms = console.clock.boot_ms();
        if self.quiet || console.json || text == self.printed.0 {
            return;
        }
        if console.is_terminal {
            let columns = crate::tty::size(std::io::stderr()).map_or(console.width, |size| size.columns);
            // Wrapping is off meanwhile, because a carriage return could not undo it on a narrow terminal.
            let line = format!(
                "\r\x1b[K\x1b[?7l{}\x1b[?7h",
                fit(&render::plain(&text), cells, columns.into())
            );
            let _ = console
                .err
                .write_all(line.as_bytes())
                .and_then(|()| console.err.flush());
        } else if is_due || now_ms >= self.printed.1 + STATUS_INTERVAL_MS {
            console.note(&text);
        } else {
            return;
        }
        self.printed = (text, now_ms);
    }

    fn clear(&mut self, console: &mut Console<'_>) {
        if !std::mem::take(&mut self.printed.0).is_empty() {
            console.progress("", 1, 1);
        }
    }

    fn print_status(&mut self, text: &str, console: &mut Console<'_>) {
        if !self.quiet {
            self.clear(console);
            console.note(text);
        }
    }
}
