//! `holdfast demo`: a job, its failover and its bill, on one machine in under 90 seconds.
//!
//! Three real nodes in three zones offer simulated GPUs. A training job loses its node to `kill -9` and resumes
//! elsewhere from its last checkpoint. A workspace that was stopped on that node then starts in another zone with its
//! files. The demo observes the cluster only through the CLI, verifies each claim that it prints, and cleans up on
//! exit.

mod keep;
mod scenario;
mod trace;
mod workspace;

use std::future::Future;
use std::io::Write as _;
use std::path::PathBuf;
use std::time::Duration;

use holdfast_base::interrupt::Interrupts;
use serde_json::Value;

pub(crate) use self::scenario::ready;
use crate::local::{LocalCluster, LocalError, LocalSpec};
use crate::output::print_line;

/// Run a local three-node demo with a job, failover and bill.
#[derive(Debug, Clone, clap::Args)]
pub struct DemoFlags {
    /// Replay a trace as leases instead: an openb pod list (CSV with creation and deletion times).
    #[arg(long, value_name = "PODS.csv")]
    pub trace: Option<PathBuf>,
    /// Number of trace arrivals to submit.
    #[arg(long, default_value_t = 300, requires = "trace", value_parser = clap::value_parser!(u64).range(1..=100_000))]
    pub count: u64,
    /// Time compression factor [default: fit the arrivals into about 30 seconds].
    #[arg(long, requires = "trace", value_parser = clap::value_parser!(u64).range(1..))]
    pub speed_up: Option<u64>,
}

/// Run a local three-node demo with a job, failover and bill.
#[doc(hidden)]
#[derive(Debug, Clone, clap::Args)]
pub struct DemoCommand {
    #[command(flatten)]
    flags: DemoFlags,
    /// Keep a cluster with tenants and jobs running until Ctrl-C, and print a link to its web console.
    #[arg(long, conflicts_with_all = ["trace", "count", "speed_up"])]
    keep: bool,
}

impl DemoCommand {
    /// Runs the command and returns its exit code.
    pub async fn run(self, json: bool) -> u8 {
        if !self.keep {
            return run(self.flags, json).await;
        }
        let (printer, mut interrupts) = (Printer { json }, Interrupts::listen());
        let demo = async {
            let program = std::env::current_exe().map_err(|source| LocalError::Os {
                what: "locate the current executable".to_owned(),
                source,
            })?;
            keep::run(&program, &printer).await
        };
        let result = tokio::select! {
            biased;
            _ = interrupts.next() => Ok(()),
            result = demo => result,
        };
        match result {
            Ok(()) => {
                printer.print("\nStopped the cluster and deleted its files.");
                0
            }
            Err(error) => fail(&error, json),
        }
    }
}

/// A demo failure.
#[derive(Debug, thiserror::Error)]
pub enum DemoError {
    /// The local cluster failed.
    #[error(transparent)]
    Local(#[from] LocalError),
    /// The trace cannot be read.
    #[error("cannot read the trace {path}: {why}")]
    Trace {
        /// The file.
        path: String,
        /// The read or parse error.
        why: String,
    },
    /// A wait timed out.
    #[error("timed out after {within:?} waiting for {what}")]
    Late {
        /// The awaited condition.
        what: String,
        /// The timeout.
        within: Duration,
    },
    /// A check of the cluster's behaviour failed.
    #[error("{0}")]
    Claim(String),
}

/// Runs the demo and returns its exit code: 0 if every check passed, 1 on failure, 130 if interrupted.
pub async fn run(flags: DemoFlags, json: bool) -> u8 {
    let program = match std::env::current_exe() {
        Ok(program) => program,
        Err(error) => {
            eprintln!("holdfast demo: cannot locate the current executable: {error}");
            return 1;
        }
    };
    let printer = Printer { json };
    let demo = async {
        match &flags.trace {
            None => scenario::run(&program, &printer).await,
            Some(path) => trace::replay(&program, &printer, path, flags.count, flags.speed_up).await,
        }
    };
    match interruptible(demo).await {
        None => {
            printer.print("interrupted; cleanup complete");
            130
        }
        Some(Ok(summary)) => {
            if json {
                print_line(summary);
            }
            0
        }
        Some(Err(error)) => fail(&error, json),
    }
}

fn fail(error: &DemoError, json: bool) -> u8 {
    if json {
        print_line(serde_json::json!({ "ok": false, "error": error.to_string() }));
    }
    eprintln!("holdfast demo: {error}");
    1
}

/// Runs a future to completion. On SIGINT or SIGTERM, drops it so that its destructors clean up, and returns `None`.
#[doc(hidden)]
pub async fn interruptible<T>(future: impl Future<Output = T>) -> Option<T> {
    use tokio::signal::unix::{SignalKind, signal};
    let (Ok(mut interrupt), Ok(mut terminate)) = (signal(SignalKind::interrupt()), signal(SignalKind::terminate()))
    else {
        return Some(future.await);
    };
    tokio::select! {
        done = future => Some(done),
        _ = interrupt.recv() => None,
        _ = terminate.recv() => None,
    }
}

/// Prints the demo's narration, which `--json` suppresses.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Printer {
    json: bool,
}

impl Printer {
    pub(crate) fn print(&self, line: &str) {
        if !self.json {
            // A closed pipe must not end the demo before it has cleaned up.
            let _ = writeln!(std::io::stdout(), "{line}");
        }
    }
}

/// The three nodes of the demo.
pub(crate) fn three_zones() -> [LocalSpec; 3] {
    [
        LocalSpec::new("a1", "a", "8xa100"),
        LocalSpec::new("b1", "b", "8xh100"),
        LocalSpec::new("c1", "c", "8xrtx4090"),
    ]
}

/// Polls a CLI command every 100 ms until the closure extracts a value from its JSON output. Failed commands are
/// retried, since an election may be in progress.
///
/// # Errors
/// [`DemoError::Late`] on timeout.
pub(crate) async fn poll_until<T>(
    cluster: &LocalCluster,
    arguments: &[&str],
    what: &str,
    timeout: Duration,
    mut extract: impl FnMut(&Value) -> Option<T>,
) -> Result<T, DemoError> {
    let polling = async {
        loop {
            if let Ok(output) = cluster.json(arguments).await
                && let Some(value) = extract(&output)
            {
                return value;
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    tokio::time::timeout(timeout, polling)
        .await
        .map_err(|_| DemoError::Late {
            what: what.to_owned(),
            within: timeout,
        })
}

/// Returns all events so far, in order.
///
/// # Errors
/// [`LocalError`] when they cannot be read.
pub(crate) async fn events(cluster: &LocalCluster) -> Result<Vec<Value>, LocalError> {
    Ok(events_of(&cluster.json(&["events", "--after", "0"]).await?))
}

/// Extracts the events from the output of `holdfast event list --json`.
pub(crate) fn events_of(listed: &Value) -> Vec<Value> {
    listed.as_array().cloned().unwrap_or_default()
}
