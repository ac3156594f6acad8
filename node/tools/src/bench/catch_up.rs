//! Measures the throughput of one reader catching up on events from a node's disk.
//!
//! The serving node restarts after the events are committed, so only the page cache is warm. A separate process then
//! reads them all, alternating between rkyv over QUIC and JSON lines over HTTPS. The result is marked incomplete if a
//! pass sees a repeated or reordered event, fewer events than were written, or a different count from another pass.
//!
//! A lane is a QUIC connection to the cluster. `BenchError::Void` is a failure that invalidates the measurement.

use std::path::Path;
use std::sync::Arc;

use holdfast_base::env::OsClock;
use holdfast_client::Client;
use holdfast_client::credentials::{Credentials, Overrides};
use holdfast_client::event::Item;
use holdfast_client::event::lane::EventLane;
use holdfast_proto::command::Command;
use holdfast_proto::id::Cursor;
use holdfast_proto::version::LATEST;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::sync::Semaphore;

use super::log::{Writer, client_from_env};
use super::{BenchError, cpu_us};
use crate::demo::{ready, three_zones};
use crate::local::{LocalCluster, LocalError, lane_at};
use crate::output::print_line;

/// Writes in flight while the log is filled.
const WRITES_IN_FLIGHT: usize = 2_048;
/// Runs per transport. The median is reported.
const ROUNDS: usize = 5;

/// Flags of the reader process.
#[derive(Debug, Clone, clap::Args)]
pub(super) struct ReaderFlags {
    /// Last event to read.
    #[arg(long)]
    through: Cursor,
    /// Use JSON over HTTPS.
    #[arg(long)]
    https: bool,
}

pub(super) async fn measure(program: &Path, events: u64, json: bool) -> Result<Value, BenchError> {
    let mut cluster = LocalCluster::start(program, &three_zones()).await?;
    ready(&cluster).await?;
    let through = fill(&cluster, events).await?;
    // Any node serves events. Avoid node 0, which bootstrapped the cluster and is probably the leader.
    cluster.kill_daemon(1).await;
    cluster.restart(1).await?;
    // Unmeasured warmup: the node may have to catch up first.
    read_once(&cluster, through, true).await?;
    let (mut over_quic, mut over_https) = (Vec::new(), Vec::new());
    for _ in 0..ROUNDS {
        over_quic.push(read_once(&cluster, through, false).await?);
        over_https.push(read_once(&cluster, through, true).await?);
    }
    let complete = over_quic
        .iter()
        .chain(&over_https)
        .all(|stats| stats.wrong == 0 && stats.events >= events && stats.events == over_quic[0].events);
    let (quic, https) = (ReadStats::median(over_quic), ReadStats::median(over_https));
    if !json {
        print_line(format_args!(
            "{} events from disk to one reader: {:.0}/s as rkyv over QUIC, {:.0}/s as JSON over HTTPS",
            quic.events,
            quic.rate(),
            https.rate()
        ));
    }
    Ok(json!({ "complete": complete, "events": quic.events, "quic": quic.summary(), "https": https.summary() }))
}

/// Commits `events` annotations and returns the cursor of the last.
pub(super) async fn fill(cluster: &LocalCluster, events: u64) -> Result<Cursor, BenchError> {
    // `lane_at` builds a QUIC client from the credentials file at this path.
    let quic_client = lane_at(&cluster.credentials(), cluster.addresses()).map_err(BenchError::Void)?;
    let (writer, permits) = (
        Writer::Lane(quic_client.clone()),
        Arc::new(Semaphore::new(WRITES_IN_FLIGHT)),
    );
    let failed = || BenchError::Void("a write failed".to_owned());
    let mut writing = tokio::task::JoinSet::new();
    for _ in 1..events {
        let permit = permits.clone().acquire_owned().await.map_err(|_| failed())?;
        let writer = writer.clone();
        writing.spawn(async move {
            let written = writer.write().await;
            drop(permit);
            written
        });
        while let Some(done) = writing.try_join_next() {
            done.ok().filter(|written| *written).ok_or_else(failed)?;
        }
    }
    while let Some(done) = writing.join_next().await {
        done.ok().filter(|written| *written).ok_or_else(failed)?;
    }
    let last = Command::Annotate {
        subject: "bench-last".parse().expect("a fixed, valid name"),
        text: String::new(),
    };
    let applied = quic_client
        .issue(last)
        .await
        .map_err(|error| BenchError::Void(error.to_string()))?;
    // `sub` is the event's offset within its log entry.
    Ok(Cursor {
        index: applied.index,
        sub: 0,
    })
}

/// Measurements from one pass over the events.
#[derive(Debug, Clone, Copy, Deserialize)]
struct ReadStats {
    events: u64,
    /// The number of duplicate or out-of-order events.
    wrong: u64,
    took_us: u64,
    /// The reader's CPU time.
    reader_us: u64,
    /// The serving node's CPU time.
    #[serde(default)]
    node_us: u64,
}

impl ReadStats {
    fn rate(&self) -> f64 {
        self.events as f64 * 1e6 / self.took_us.max(1) as f64
    }

    fn median(mut runs: Vec<Self>) -> Self {
        runs.sort_unstable_by_key(|stats| stats.took_us);
        runs[runs.len() / 2]
    }

    fn summary(&self) -> Value {
        let per_event = |us: u64| (us as f64 / self.events.max(1) as f64 * 100.0).round() / 100.0;
        json!({ "events_per_s": self.rate().round(), "node_cpu_us_per_event": per_event(self.node_us),
                "reader_cpu_us_per_event": per_event(self.reader_us) })
    }
}

async fn read_once(cluster: &LocalCluster, through: Cursor, https: bool) -> Result<ReadStats, BenchError> {
    let server = &cluster.nodes()[1];
    let through = through.to_string();
    let mut arguments = vec!["bench", "event-reader", "--through", &through];
    arguments.extend(https.then_some("--https"));
    let mut command = cluster.command(&arguments);
    command.env("HOLDFAST_ADDRESS", &server.address);
    let pid = server.pid().unwrap_or_default();
    let before_us = cpu_us(pid);
    let output = command.output().await.map_err(|source| LocalError::Os {
        what: "run the reader".to_owned(),
        source,
    })?;
    let stats: ReadStats = serde_json::from_slice(&output.stdout).map_err(|_| {
        let stderr = String::from_utf8_lossy(&output.stderr);
        BenchError::Void(format!("the reader reported no result: {stderr}"))
    })?;
    Ok(ReadStats {
        node_us: cpu_us(pid).saturating_sub(before_us),
        ..stats
    })
}

/// Runs the reader process.
pub(super) async fn read(flags: &ReaderFlags) -> Result<Value, BenchError> {
    let began_us = OsClock.boot_us();
    let (events, out_of_order) = match flags.https {
        true => read_lines(flags.through).await?,
        false => read_frames(flags.through).await?,
    };
    let pid = i32::try_from(std::process::id()).unwrap_or_default();
    Ok(
        json!({ "events": events, "wrong": out_of_order, "took_us": OsClock.boot_us().saturating_sub(began_us),
               "reader_us": cpu_us(pid) }),
    )
}

async fn read_frames(through: Cursor) -> Result<(u64, u64), BenchError> {
    let client = quic_client().map_err(BenchError::Void)?;
    let mut stream = client.events("", Some(Cursor::default()));
    let (mut events, mut out_of_order, mut last) = (0, 0, Cursor::default());
    while last < through {
        if let Item::Event(event) = stream.next().await? {
            events += 1;
            out_of_order += u64::from(event.id <= last);
            last = event.id;
        }
    }
    // `on_lane` is false if the stream fell back to HTTPS, which would measure the wrong transport.
    match stream.on_lane() {
        true => Ok((events, out_of_order)),
        false => Err(BenchError::Void("the QUIC endpoint is unreachable".to_owned())),
    }
}

/// Returns a client that streams events over QUIC, configured from the environment.
fn quic_client() -> Result<Client, String> {
    let env = |name: &str| std::env::var(name).ok();
    let path = Credentials::path(&env).map_err(|error| error.to_string())?;
    let credentials = Credentials::find(&path, &Overrides::default()).map_err(|error| error.to_string())?;
    let token = credentials.bearer.as_ref().ok_or("the credentials contain no token")?;
    let lane = EventLane::new(&credentials, token).map_err(|error| error.to_string())?;
    Ok(client_from_env()?.with_lane(lane))
}

/// A line of the event stream. Control lines such as bookmarks have no `id`.
#[derive(Deserialize)]
struct EventLine {
    id: Option<Cursor>,
}

async fn read_lines(through: Cursor) -> Result<(u64, u64), BenchError> {
    let client = client_from_env().map_err(BenchError::Void)?;
    let mut lines = client
        .open(&format!("/v1/events?from=start&version={LATEST}"), true)
        .await?;
    let broken = || BenchError::Void("event stream failed".to_owned());
    let (mut events, mut out_of_order, mut last) = (0, 0, Cursor::default());
    while last < through {
        let line = lines.next().await.map_err(|_| broken())?.ok_or_else(broken)?;
        let parsed: EventLine = serde_json::from_slice(&line).map_err(|_| broken())?;
        if let Some(id) = parsed.id {
            events += 1;
            out_of_order += u64::from(id <= last);
            last = id;
        }
    }
    Ok((events, out_of_order))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn median_selects_the_middle_run() {
        let stats = |took_us| ReadStats {
            events: 1_000,
            wrong: 0,
            took_us,
            reader_us: 0,
            node_us: 500,
        };
        let median = ReadStats::median([5_000, 1_000, 2_000].map(stats).to_vec());
        assert_eq!((median.took_us, median.rate().round()), (2_000, 500_000.0));
        assert_eq!(median.summary()["node_cpu_us_per_event"], 0.5);
    }
}
