//! Attaches to a lease: streams its output, prints status lines to stderr, and returns its exit code.

mod output;
mod status;

use holdfast_base::interrupt::Interrupts;
use holdfast_client::event::Item;
use holdfast_client::wire::account::LeaseWithNotice;
use holdfast_client::wire::lease::LeaseView;
use holdfast_client::{Client, ClientError};
use holdfast_proto::event::Event;
use holdfast_proto::id::{Cursor, LeaseId};
use holdfast_proto::lease::EndReason;
use serde_json::json;
use status::Status;

use self::output::Output;
use super::error::{CliError, code};
use super::exec::forward_stdin;
use super::interrupt::interrupted;
use super::terminal::Console;

/// Follows a lease until it ends, and returns the workload's exit code.
///
/// # Errors
/// Fails if the cluster stays unreachable, a signal arrives or stdout is closed. The lease remains active, and the
/// message says so.
pub async fn attach(
    lease: LeaseId,
    client: &Client,
    console: &mut Console<'_>,
    interrupts: &mut Interrupts,
) -> Result<u8, CliError> {
    attach_with(lease, Options::default(), client, console, interrupts).await
}

/// How `holdfast run` differs from `holdfast lease create` while attached.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Options {
    /// Write the workload's stderr to this process's stderr, instead of merging it into stdout.
    pub(super) split: bool,
    /// Forward this process's stdin to the workload.
    pub(super) stdin: bool,
    /// No status lines.
    pub(super) quiet: bool,
}

pub(super) async fn attach_with(
    lease: LeaseId,
    options: Options,
    client: &Client,
    console: &mut Console<'_>,
    interrupts: &mut Interrupts,
) -> Result<u8, CliError> {
    let still_active = format!(
        "{lease} has not ended: `holdfast logs -f {lease}` follows its logs, `holdfast release {lease}` ends it"
    );
    let mut output = Output::new(lease, options.split && !console.json, client, console.json);
    let result = tokio::select! {
        result = follow(lease, options, client, console, &mut output) => result,
        exit_code = interrupts.next() => Err(interrupted(exit_code, still_active.clone())),
    };
    result
        .inspect_err(|_| drop(output.finish(console)))
        .map_err(|error| match error {
            CliError::Io(source) => CliError::Unread {
                told: still_active,
                source,
            },
            CliError::Client(error @ (ClientError::Unreachable { .. } | ClientError::Garbled { .. })) => {
                console.note(&still_active);
                CliError::Client(error)
            }
            other => other,
        })
}

async fn follow(
    lease: LeaseId,
    options: Options,
    client: &Client,
    console: &mut Console<'_>,
    output: &mut Output<'_>,
) -> Result<u8, CliError> {
    let mut status = Status::new(lease);
    let before_creation = Cursor {
        index: lease.index.saturating_sub(1),
        sub: u32::MAX,
    };
    let mut events = client.events(&format!("lease={lease}"), Some(before_creation));
    let mut input = Box::pin(forward_stdin(lease, client));
    let (mut ended, mut forwarding, mut input_lost) = (false, options.stdin, false);
    while !ended || !output.is_exhausted() {
        // The line that says where the job runs comes before its output.
        let readable = console.json || ended || status.launched();
        tokio::select! {
            biased;
            item = events.next(), if !ended => if let Item::Event(event) = item? {
                for line in status.lines(&event.data, client).await.iter().filter(|_| !options.quiet) {
                    output.note(line, console);
                }
                if matches!(event.data, Event::LeaseEnded { .. }) {
                    ended = true;
                    output.reopen();
                }
            },
            intact = &mut input, if forwarding && status.launched() => {
                (forwarding, input_lost) = (false, !intact);
                if input_lost {
                    output.note("Standard input was cut short: the connection to the workload broke", console);
                }
            },
            next = output.next(), if readable && !output.is_exhausted() => output.print(next?, client, console).await?,
        }
    }
    output.finish(console)?;
    let shown: LeaseWithNotice = client.get(&format!("/v1/leases/{lease}")).await?.body;
    if console.json {
        console.print_json(&end_json(&shown))?;
    }
    let LeaseWithNotice { lease: view, notice } = shown;
    let cause = notice.map(|notice| notice.cause);
    for line in status.summary(&view, cause).iter().filter(|_| !options.quiet) {
        output.note(line, console);
    }
    // A pipeline must not mistake truncated data for a complete result.
    Ok(match exit_code(&view) {
        code::DONE if input_lost || output.has_gap() => code::IO,
        code => code,
    })
}

/// Returns the last line of `--json`.
pub(super) fn end_json(LeaseWithNotice { lease, notice }: &LeaseWithNotice) -> serde_json::Value {
    let mut end = json!({ "lease": lease.id, "status": lease.status, "end_reason": lease.end_reason, "exit_code": lease.exit_code });
    if let Some(notice) = notice {
        end["notice"] = json!(notice);
    }
    if let Some(because) = &lease.ended_because {
        end["ended_because"] = json!(because);
    }
    end
}

/// Describes the outcome and the cost of an ended lease.
pub(super) fn summary(LeaseWithNotice { lease, notice }: &LeaseWithNotice) -> Vec<String> {
    Status::new(lease.id).summary(lease, notice.as_ref().map(|notice| notice.cause))
}

/// Returns the workload's exit code or, without one, a code for how the lease ended.
fn exit_code(view: &LeaseView) -> u8 {
    match (view.exit_code, view.end_reason) {
        (Some(code), _) => u8::try_from(code & 0xff).unwrap_or(u8::MAX),
        (None, Some(EndReason::Completed)) => code::DONE,
        (None, _) => code::LEASE_ENDED,
    }
}
