//! Measures event fan-out from one node to many subscribers, each on its own connection, at a steady write rate.
//!
//! The writes run twice, without and with subscribers, to separate the cost of delivery from that of the log. A missed,
//! repeated or reordered event marks the result incomplete.

use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use holdfast_base::env::{Clock, OsClock};
use holdfast_client::Client;
use holdfast_proto::command::Command;
use holdfast_proto::id::Cursor;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::task::JoinSet;

use super::log::{Writer, client_from_env};
use super::{BenchError, cpu_us, ms, percentile, resident_mib};
use crate::demo::{ready, three_zones};
use crate::local::{LocalCluster, LocalError, lane_at};
use crate::output::print_line;

/// Interval between write bursts. Under group commit, such bursts are equivalent to a steady rate.
const BURST_MS: u64 = 20;
/// Subject of the annotation that ends a run.
const LAST_SUBJECT: &str = "bench-last";
/// Time allowed for the subscribers to receive all events.
const TIMEOUT: Duration = Duration::from_secs(120);

/// Flags of `holdfast bench events`.
#[derive(Debug, Clone, clap::Args)]
pub(super) struct EventsFlags {
    /// Number of subscribers on one node, each with its own TLS connection.
    #[arg(long, default_value_t = 200, value_parser = clap::value_parser!(u64).range(1..=4_000))]
    subscribers: u64,
    /// Events committed per second.
    #[arg(long, default_value_t = 500, value_parser = clap::value_parser!(u64).range(1..=50_000))]
    rate: u64,
    /// Duration of each write phase, in seconds.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..=3_600))]
    seconds: u64,
    /// Instead, measure one reader's throughput for this many events from disk, with rkyv over QUIC and JSON over HTTPS.
    #[arg(long, value_name = "EVENTS", value_parser = clap::value_parser!(u64).range(1..=100_000_000), conflicts_with_all = ["subscribers", "rate", "seconds"])]
    catch_up: Option<u64>,
}

/// Flags of the subscriber process.
#[derive(Debug, Clone, clap::Args)]
pub(super) struct ClientFlags {
    #[arg(long)]
    subscribers: u64,
}

/// Measurements from one write phase.
struct WriteStats {
    writes: u64,
    seconds: f64,
    /// The serving node's CPU time.
    cpu_us: u64,
    /// Total CPU time of all nodes.
    cluster_us: u64,
}

impl WriteStats {
    fn rate(&self) -> f64 {
        self.writes as f64 / self.seconds
    }
}

pub(super) async fn measure(program: &Path, flags: &EventsFlags, json: bool) -> Result<Value, BenchError> {
    if let Some(events) = flags.catch_up {
        return super::catch_up::measure(program, events, json).await;
    }
    let cluster = LocalCluster::start(program, &three_zones()).await?;
    ready(&cluster).await?;
    // Any node serves events. Avoid node 0, which bootstrapped the cluster and is probably the leader.
    let server = &cluster.nodes()[1];
    let quic_client = lane_at(&cluster.credentials(), cluster.addresses()).map_err(BenchError::Void)?;
    let writer = Writer::Lane(quic_client.clone());
    let pid = server.pid().unwrap_or_default();
    let pids: Vec<i32> = cluster.nodes().iter().filter_map(|node| node.pid()).collect();
    let baseline = write(&writer, flags, pid, &pids).await;

    let idle_mib = resident_mib(pid);
    let mut command = cluster.command(&["bench", "event-client", "--subscribers", &flags.subscribers.to_string()]);
    command.env("HOLDFAST_ADDRESS", &server.address);
    let mut child = command
        .stdout(Stdio::piped())
        .spawn()
        .map_err(|source| LocalError::Os {
            what: "run the subscribers".to_owned(),
            source,
        })?;
    let no_result = || BenchError::Void("the subscribers reported no result".to_owned());
    let mut output = BufReader::new(child.stdout.take().ok_or_else(no_result)?).lines();
    let mut line = async || output.next_line().await.ok().flatten().ok_or_else(no_result);
    line().await?;
    let loaded = write(&writer, flags, pid, &pids).await;
    let last = Command::Annotate {
        subject: LAST_SUBJECT.parse().expect("a fixed, valid name"),
        text: String::new(),
    };
    quic_client
        .issue(last)
        .await
        .map_err(|error| BenchError::Void(error.to_string()))?;
    let result = tokio::time::timeout(TIMEOUT, line())
        .await
        .map_err(|_| BenchError::Void(format!("subscribers did not receive all events within {TIMEOUT:?}")))??;
    let result: Value = serde_json::from_str(&result).map_err(|_| no_result())?;
    let delivery_us = loaded.cpu_us.saturating_sub(baseline.cpu_us);
    let delivered = result["delivered"].as_u64().unwrap_or_default();
    // Each subscriber receives every write plus the end marker.
    let complete = result["wrong"] == 0 && delivered == flags.subscribers * (loaded.writes + 1);
    let kib = resident_mib(pid).saturating_sub(idle_mib) * 1_024;
    cluster.stop().await;
    let us_per_delivery = |us: u64| (us as f64 / delivered.max(1) as f64 * 100.0).round() / 100.0;
    let per_delivery = us_per_delivery(delivery_us);
    if !json {
        print_line(format_args!(
            "{} subscribers at {:.0} events/s: {per_delivery:.2} us of CPU per delivered event, p99 {} ms",
            flags.subscribers,
            loaded.rate(),
            result["p99_ms"],
        ));
    }
    Ok(json!({
        "complete": complete, "cpu_us_per_delivery": per_delivery,
        "p50_ms": result["p50_ms"], "p99_ms": result["p99_ms"], "delivered": delivered, "subscribers": flags.subscribers,
        "writes_per_s": loaded.rate().round(), "writes_per_s_alone": baseline.rate().round(),
        "node_cpu_us_per_delivery_with_log": us_per_delivery(loaded.cpu_us), "cluster_cpu_us_per_delivery": us_per_delivery(loaded.cluster_us),
        "kib_per_subscriber": kib / flags.subscribers,
    }))
}

/// Commits annotations at the configured rate and waits for all of them.
async fn write(writer: &Writer, flags: &EventsFlags, pid: i32, pids: &[i32]) -> WriteStats {
    let all_us = || pids.iter().copied().map(cpu_us).sum::<u64>();
    let (began_us, before_us, before_all_us) = (OsClock.boot_us(), cpu_us(pid), all_us());
    let (mut writing, mut issued, mut writes) = (JoinSet::new(), 0, 0);
    let bursts = flags.seconds * 1_000 / BURST_MS;
    let mut ticker = tokio::time::interval(Duration::from_millis(BURST_MS));
    for burst in 1..=bursts {
        ticker.tick().await;
        let due = flags.rate * BURST_MS * burst / 1_000;
        for _ in issued..due {
            let writer = writer.clone();
            writing.spawn(async move { writer.write().await });
        }
        issued = due;
    }
    while let Some(done) = writing.join_next().await {
        writes += u64::from(done.unwrap_or_default());
    }
    WriteStats {
        writes,
        seconds: OsClock.boot_us().saturating_sub(began_us) as f64 / 1e6,
        cpu_us: cpu_us(pid).saturating_sub(before_us),
        cluster_us: all_us().saturating_sub(before_all_us),
    }
}

/// Runs the subscriber process. Prints `ready` once all streams are open, and returns delivery statistics.
pub(super) async fn subscribe(flags: &ClientFlags) -> Result<Value, BenchError> {
    let mut reading = JoinSet::new();
    let (ready_sender, mut ready_receiver) = tokio::sync::mpsc::unbounded_channel();
    for _ in 0..flags.subscribers {
        let client = Arc::new(client_from_env().map_err(BenchError::Void)?);
        let ready_sender = ready_sender.clone();
        // The receiver lives until every subscriber has started.
        reading.spawn(async move { read(&client, || ready_sender.send(()).unwrap_or_default()).await });
    }
    for _ in 0..flags.subscribers {
        ready_receiver.recv().await;
    }
    print_line("ready");
    let (mut delivered, mut out_of_order, mut latencies_us) = (0, 0, Vec::new());
    while let Some(done) = reading.join_next().await {
        let stats = done.map_err(|error| BenchError::Void(error.to_string()))??;
        delivered += stats.events;
        out_of_order += stats.out_of_order;
        latencies_us.extend(stats.latencies_us);
    }
    latencies_us.sort_unstable();
    Ok(json!({ "delivered": delivered, "wrong": out_of_order,
               "p50_ms": ms(percentile(&latencies_us, 500)), "p99_ms": ms(percentile(&latencies_us, 990)) }))
}

/// Delivery statistics of one subscriber.
#[derive(Default)]
struct DeliveryStats {
    events: u64,
    /// Includes duplicates.
    out_of_order: u64,
    latencies_us: Vec<u64>,
}

/// A line of the event stream. Control lines such as bookmarks have no `id`.
#[derive(Deserialize)]
struct EventLine {
    id: Option<Cursor>,
    timems: Option<u64>,
    data: Option<Subject>,
}

#[derive(Deserialize)]
struct Subject {
    subject: String,
}

async fn read(client: &Client, on_ready: impl Fn()) -> Result<DeliveryStats, BenchError> {
    let mut lines = client.open("/v1/events?from=now&type=annotated", true).await?;
    let broken = || BenchError::Void("event stream failed".to_owned());
    let (mut stats, mut last) = (DeliveryStats::default(), Cursor::default());
    // The first line is a bookmark. Every later event will be delivered.
    lines.next().await.map_err(|_| broken())?;
    on_ready();
    loop {
        let line = lines.next().await.map_err(|_| broken())?.ok_or_else(broken)?;
        let parsed: EventLine = serde_json::from_slice(&line).map_err(|_| broken())?;
        let (Some(id), Some(at_ms), Some(data)) = (parsed.id, parsed.timems, parsed.data) else {
            continue;
        };
        stats.events += 1;
        stats.out_of_order += u64::from(id <= last);
        last = id;
        stats.latencies_us.push(OsClock.wall_ms().saturating_sub(at_ms) * 1_000);
        if data.subject == LAST_SUBJECT {
            return Ok(stats);
        }
    }
}
