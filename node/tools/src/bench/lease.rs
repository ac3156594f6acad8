//! Measures the latency from lease request to running process, sequentially on an idle three-node cluster.
//!
//! Timing starts before the request is sent and stops when the client receives the start event.

mod container;

use std::path::Path;
use std::time::Duration;

use holdfast_base::env::OsClock;
use holdfast_client::event::Item;
use holdfast_client::wire::lease::LeaseAccepted;
use holdfast_client::{Client, ClientError};
use holdfast_proto::event::Event;
use holdfast_proto::id::{Cursor, LeaseId};
use reqwest::Method;
use serde_json::{Value, json};
use tokio::sync::mpsc;

use super::{BenchError, cpu_us, ms, percentile, resident_mib};
use crate::demo::{ready, three_zones};
use crate::local::LocalCluster;
use crate::output::print_line;

/// Flags of `holdfast bench lease`.
#[derive(Debug, Clone, clap::Args)]
pub(super) struct LeaseFlags {
    /// Leases to request.
    #[arg(long, default_value_t = 200, value_parser = clap::value_parser!(u64).range(1..=100_000))]
    count: u64,
    /// Seconds to measure the idle cluster first.
    #[arg(long, default_value_t = 10)]
    idle_s: u64,
    /// Lease as a sandboxed tenant; needs root.
    #[arg(long)]
    sandboxed: bool,
    /// Run in this image from a registry, after one uncounted pull; also times podman, if it is installed.
    #[arg(long)]
    image: Option<String>,
    /// Also measure what an unchanged project of this many files adds to `holdfast run`.
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=50_000))]
    files: Option<u32>,
}

/// Time allowed per lease.
const TIMEOUT: Duration = Duration::from_secs(60);

pub(super) async fn measure(program: &Path, flags: &LeaseFlags, json: bool) -> Result<Value, BenchError> {
    let cluster = LocalCluster::start(program, &three_zones()).await?;
    ready(&cluster).await?;
    let client = cluster.client().map_err(BenchError::Void)?;
    let idle = watch_idle(&cluster, flags.idle_s).await;

    let (sender, mut observations) = mpsc::unbounded_channel();
    let watcher = cluster.client().map_err(BenchError::Void)?;
    let watching = tokio::spawn(async move { watch(&watcher, sender).await });
    let clock = OsClock;
    let cgroups = container::cgroups();
    let request = container::prepare_request(&cluster, flags.sandboxed, flags.image.as_deref()).await?;
    let mut took_us = Vec::new();
    for _ in 0..flags.count {
        let began_us = clock.boot_us();
        let lease = client
            .command::<LeaseAccepted>(Method::POST, "/v1/leases", &request)
            .await?
            .body
            .lease;
        let started_us = wait_for(&mut observations, lease, Transition::Started).await?;
        took_us.push(started_us.saturating_sub(began_us));
        wait_for(&mut observations, lease, Transition::Ended).await?;
    }
    watching.abort();
    let mut results = json!({ "idle": idle, "left": container::leftovers(&cluster, &cgroups).await });
    if let Some(files) = flags.files {
        results["project"] = container::project(&cluster, &request, files).await?;
    }
    if let Some(image) = &flags.image {
        results["podman_p50_ms"] = json!(container::podman_us(image).await.map(ms));
    }
    cluster.stop().await;
    took_us.sort_unstable();
    let (p50, p99) = (percentile(&took_us, 500), percentile(&took_us, 990));
    if !json {
        print_line(format_args!(
            "{} leases, request to running: p50 {} ms, p99 {} ms",
            took_us.len(),
            ms(p50),
            ms(p99)
        ));
    }
    for (key, us) in [("p50_ms", p50), ("p99_ms", p99), ("max_ms", percentile(&took_us, 1000))] {
        results[key] = json!(ms(us));
    }
    results["leases"] = json!(took_us.len());
    Ok(results)
}

/// Measures per-node memory and CPU usage of the idle cluster.
async fn watch_idle(cluster: &LocalCluster, seconds: u64) -> Value {
    let pids: Vec<i32> = cluster.nodes().iter().filter_map(|node| node.pid()).collect();
    let before: u64 = pids.iter().copied().map(cpu_us).sum();
    tokio::time::sleep(Duration::from_secs(seconds)).await;
    let used = pids.iter().copied().map(cpu_us).sum::<u64>().saturating_sub(before);
    let percent = used as f64 / 10_000.0 / (seconds.max(1) * pids.len().max(1) as u64) as f64;
    let resident = pids.iter().copied().map(resident_mib).max().unwrap_or_default();
    json!({ "core_percent_per_node": (percent * 100.0).round() / 100.0, "resident_mib_max": resident })
}

/// A lease's transition and the time it was received, or the stream's error.
type Observation = Result<(LeaseId, Transition, u64), ClientError>;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Transition {
    Started,
    Ended,
}

/// Forwards each lease start and end with the time it was received.
async fn watch(client: &Client, sender: mpsc::UnboundedSender<Observation>) {
    // From the start of history, so that no start is missed while the stream opens.
    let mut events = client.events("topic=placement,lease", Some(Cursor::default()));
    loop {
        let item = match events.next().await {
            Ok(item) => item,
            Err(error) => return drop(sender.send(Err(error))),
        };
        let Item::Event(event) = item else { continue };
        let observation = match event.data {
            Event::AllocationStarted { lease, .. } => (lease, Transition::Started, OsClock.boot_us()),
            Event::LeaseEnded { lease, .. } => (lease, Transition::Ended, OsClock.boot_us()),
            _ => continue,
        };
        if sender.send(Ok(observation)).is_err() {
            return;
        }
    }
}

async fn wait_for(
    observations: &mut mpsc::UnboundedReceiver<Observation>,
    lease: LeaseId,
    wanted: Transition,
) -> Result<u64, BenchError> {
    let waiting = async {
        while let Some(observation) = observations.recv().await {
            let (observed_lease, transition, at_us) = observation?;
            if observed_lease == lease && transition == wanted {
                return Ok(at_us);
            }
        }
        Err(BenchError::Void("the event stream ended".to_owned()))
    };
    let timed_out = |_| BenchError::Void(format!("{lease} was not {wanted:?} within {TIMEOUT:?}"));
    tokio::time::timeout(TIMEOUT, waiting).await.map_err(timed_out)?
}
