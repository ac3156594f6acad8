//! `holdfast logs`: prints a workload's output.

mod merge;
mod tasks;

use std::pin::Pin;
use std::time::Duration;

use clap::Args;
use holdfast_base::interrupt::Interrupts;
use holdfast_base::moment;
use holdfast_base::moment::Moment;
use holdfast_client::Client;
use holdfast_client::wire::lease::{LeaseView, LogLine};
use holdfast_client::wire::log::{LogOptions, Stream};
use holdfast_proto::id::LeaseId;
use merge::Merge;
use tokio::time::{Sleep, sleep};

use super::array;
use super::error::CliError;
use super::interrupt::interrupted;
use super::lease_ref::{self, LeaseRef, LeaseTarget};
use super::terminal::Console;

/// How long one rank's partial line holds back the live output of the others.
const PARTIAL_LINE_TIMEOUT: Duration = Duration::from_millis(500);
/// A chunk of output at least this large is bulk data rather than a progress update.
const BULK_BYTES: usize = 32 * 1_024;

/// Arguments of `holdfast logs`.
#[derive(Debug, Args)]
pub struct LogsArgs {
    /// Lease ID, such as lease-12, or the name set with `lease create --name`.
    #[arg(value_parser = lease_ref::parse)]
    pub lease: LeaseRef,
    /// Stream logs until the lease ends.
    #[arg(short, long)]
    pub follow: bool,
    /// Print only this rank; with several ranks, each line is prefixed with its rank.
    #[arg(long)]
    pub rank: Option<u32>,
    /// Print only the last N lines of each rank.
    #[arg(short = 'n', long, value_name = "N", value_parser = line_count, allow_negative_numbers = true)]
    pub tail: Option<u64>,
    /// Print only lines written since then: a duration such as 10m, or a time such as 18:00 or 2027-01-15T18:00:00Z.
    #[arg(long, value_name = "WHEN", value_parser = moment::parse)]
    pub since: Option<Moment>,
    /// Print only `stdout` or `stderr` of a lease that `holdfast run` started.
    #[arg(long, value_parser = stream)]
    pub stream: Option<Stream>,
}

fn stream(text: &str) -> Result<Stream, &'static str> {
    [Stream::Stdout, Stream::Stderr]
        .into_iter()
        .find(|stream| stream.name() == text)
        .ok_or("expected stdout or stderr")
}

pub(super) fn line_count(text: &str) -> Result<u64, &'static str> {
    match text {
        // As in Docker and kubectl.
        "all" | "-1" => Ok(u64::MAX),
        _ => text.parse().map_err(|_| "expected a number of lines, or `all`"),
    }
}

/// Prints or follows the logs of a lease or an array.
///
/// # Errors
/// Fails if the cluster is unreachable or rejects the request.
pub async fn logs(args: LogsArgs, client: &Client, console: &mut Console<'_>) -> Result<(), CliError> {
    let mut located = args.lease.locate(client).await?;
    while let LeaseTarget::Task(array, task) = &mut located
        && args.follow
        && array::is_unstarted(task)
    {
        sleep(array::POLL).await;
        let (array, index) = (*array, task.index);
        **task = array::retry_during_outage(|| array::task(array, index, client)).await?;
    }
    let lease = located.lease()?;
    let is_array = match args.follow {
        true => array::retry_during_outage(|| array::is_array(lease, client)).await?,
        false => array::is_array(lease, client).await?,
    };
    let mut interrupts = Interrupts::listen();
    let options = LogOptions {
        raw: !console.json,
        stream: args.stream,
        tail: args.tail.filter(|lines| *lines < u64::MAX),
        since_ms: args
            .since
            .as_ref()
            .map(|since| since.past_ms(console.clock.wall_ms(), &console.zone)),
    };
    if is_array {
        return tokio::select! {
            printed = tasks::print(lease, &args, options, client, console) => printed,
            exit_code = interrupts.next() => Err(interrupted(exit_code, format!("detached; {lease} is unaffected"))),
        };
    }
    let mut log = client.log(lease, args.follow).of_rank(args.rank).with_options(options);
    let mut printer = match args.rank {
        Some(_) => Printer::for_single_rank(lease),
        None => Printer::new(lease),
    };
    let outcome = loop {
        tokio::select! {
            biased;
            exit_code = interrupts.next() => break Err(interrupted(exit_code, format!("detached; {lease} is unaffected"))),
            line = log.next() => match line {
                Ok(Some(line)) => printer.print(&line, client, console).await?,
                Ok(None) => break Ok(()),
                Err(error) => break Err(error.into()),
            },
            () = printer.overdue(), if args.follow => printer.flush(console)?,
        }
    };
    outcome.and(printer.finish(console))
}

/// Prints log lines, prefixed with their rank if the lease has several.
pub struct Printer {
    lease: LeaseId,
    /// Whether the lease has several ranks; `None` until it has been looked up.
    is_gang: Option<bool>,
    /// Only one rank was requested.
    one_rank: bool,
    /// Whether to write to stderr instead of stdout.
    to_stderr: bool,
    epoch: u32,
    merge: Merge,
    /// The timer that runs while one rank's partial line blocks the output of the others.
    partial_line_timer: Option<Pin<Box<Sleep>>>,
    /// Standard output does not end with a newline.
    line_open: bool,
    /// The terminal, which also shows stderr, is in the middle of a line.
    screen_open: bool,
}

impl Printer {
    /// Creates a printer for all ranks of a lease.
    pub fn new(lease: LeaseId) -> Self {
        Self {
            lease,
            is_gang: None,
            one_rank: false,
            to_stderr: false,
            epoch: 0,
            merge: Merge::default(),
            partial_line_timer: None,
            line_open: false,
            screen_open: false,
        }
    }

    /// Creates a printer for a lease's stderr.
    pub(super) fn for_stderr(lease: LeaseId) -> Self {
        Self {
            to_stderr: true,
            ..Self::new(lease)
        }
    }

    /// Creates a printer for one rank, without prefixes.
    pub fn for_single_rank(lease: LeaseId) -> Self {
        Self {
            is_gang: Some(false),
            one_rank: true,
            ..Self::new(lease)
        }
    }

    /// Prints a line as the workload wrote it, including escape sequences.
    ///
    /// # Errors
    /// Fails if the output cannot be written.
    pub async fn print(&mut self, line: &LogLine, client: &Client, console: &mut Console<'_>) -> Result<(), CliError> {
        if console.json {
            return console.print_json(line);
        }
        if line.epoch != self.epoch {
            self.end_lines(console)?;
            self.epoch = line.epoch;
        }
        if let Some(note) = &line.note {
            self.note(note, console);
            return Ok(());
        }
        if self.is_gang.is_none() {
            let view = client
                .get::<LeaseView>(&format!("/v1/leases/{}?consistency=stale", self.lease))
                .await;
            self.is_gang = Some(view.is_ok_and(|view| view.body.members.len() > 1));
        }
        if self.is_gang == Some(false) {
            if line.rank == 0 || self.one_rank {
                return self.write(&line.bytes(), console);
            }
            // The current placement has more ranks than the one that was looked up.
            self.end_lines(console)?;
            self.is_gang = Some(true);
        }
        let blocker = self.merge.blocker();
        let merged = self.merge.push(line.rank, &line.bytes());
        self.write(&merged, console)?;
        // Bulk data also restarts the timer, so that a long line is not split while it is still arriving.
        if self.merge.blocker() != blocker || merged.len() >= BULK_BYTES {
            self.partial_line_timer = self.merge.blocker().map(|_| Box::pin(sleep(PARTIAL_LINE_TIMEOUT)));
        }
        Ok(())
    }

    /// Waits until output has been held back for too long; call [`Self::flush`] then.
    pub(super) async fn overdue(&mut self) {
        match &mut self.partial_line_timer {
            Some(partial_line_timer) => partial_line_timer.await,
            None => std::future::pending().await,
        }
    }

    /// Prints the output that is held back.
    pub(super) fn flush(&mut self, console: &mut Console<'_>) -> Result<(), CliError> {
        self.partial_line_timer = None;
        let held = self.merge.flush();
        self.write(&held, console)
    }

    /// Ends the output. A single rank's output gets no trailing newline, because it may be binary data in a pipe.
    pub(super) fn finish(&mut self, console: &mut Console<'_>) -> Result<(), CliError> {
        if self.is_gang == Some(true) {
            self.end_lines(console)?;
        }
        if console.is_terminal {
            self.end_screen_line(console);
        }
        Ok(())
    }

    /// Prints a message to standard error, on a line of its own.
    pub(super) fn note(&mut self, text: &str, console: &mut Console<'_>) {
        self.end_screen_line(console);
        console.note(text);
    }

    pub(super) fn end_screen_line(&mut self, console: &mut Console<'_>) {
        if std::mem::take(&mut self.screen_open) {
            console.note("");
        }
    }

    fn end_lines(&mut self, console: &mut Console<'_>) -> Result<(), CliError> {
        self.flush(console)?;
        self.merge = Merge::default();
        self.write(if self.line_open { b"\n" } else { b"" }, console)
    }

    fn write(&mut self, bytes: &[u8], console: &mut Console<'_>) -> Result<(), CliError> {
        let Some(last) = bytes.last() else { return Ok(()) };
        self.line_open = *last != b'\n';
        self.screen_open = self.line_open;
        match self.to_stderr {
            true => console
                .err
                .write_all(bytes)
                .and_then(|()| console.err.flush())
                .map_err(CliError::Io),
            false => console.print_bytes(bytes),
        }
    }
}

released_names!(cli::log);
