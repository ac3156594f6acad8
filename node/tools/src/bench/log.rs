//! Measures committed writes per second on three nodes with fsync enabled.
//!
//! Separate client processes write 256-byte annotations over QUIC or HTTPS. Each write takes the full path:
//! authentication, deduplication, validation, events and the state hash.
//!
//! A `Lane` is the QUIC client. `BenchError::Void` is a failure that invalidates the measurement.

use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use holdfast_base::env::{OsClock, OsEntropy};
use holdfast_client::Client;
use holdfast_client::credentials::Credentials;
use holdfast_client::lane::Lane;
use holdfast_client::wire::cluster::{Applied, NoteOrder};
use holdfast_proto::command::Command;
use reqwest::Method;
use serde_json::{Value, json};
use tokio::task::JoinSet;

use super::{BenchError, cpu_us, metric, ms, percentile};
use crate::demo::{ready, three_zones};
use crate::local::{LocalCluster, LocalError, lane_at};
use crate::output::print_line;

/// Size of each annotation's text.
const NOTE_BYTES: usize = 256;

/// Flags of `holdfast bench log`.
#[derive(Debug, Clone, clap::Args)]
pub(super) struct LogFlags {
    /// Concurrent clients, each with one write in flight.
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u64).range(1..=10_000))]
    clients: u64,
    /// Number of client processes.
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u64).range(1..=64))]
    processes: u64,
    /// Seconds to measure after a one-second warmup.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..=3600))]
    seconds: u64,
    /// Use JSON over HTTPS instead of rkyv over QUIC.
    #[arg(long)]
    http: bool,
}

/// Flags of one client process.
#[derive(Debug, Clone, clap::Args)]
pub(super) struct ClientFlags {
    #[arg(long)]
    clients: u64,
    #[arg(long)]
    seconds: u64,
    #[arg(long)]
    http: bool,
}

pub(super) async fn measure(program: &Path, flags: &LogFlags, json: bool) -> Result<Value, BenchError> {
    let cluster = LocalCluster::start(program, &three_zones()).await?;
    ready(&cluster).await?;
    let pids: Vec<i32> = cluster.nodes().iter().filter_map(|node| node.pid()).collect();
    let processes = flags.processes.min(flags.clients);
    let clients_per_process = flags.clients.div_ceil(processes).to_string();
    let seconds = flags.seconds.to_string();
    let before = Counters::read(&cluster, &pids).await;
    let mut loads = JoinSet::new();
    for _ in 0..processes {
        let mut arguments = vec![
            "bench",
            "log-client",
            "--clients",
            &clients_per_process,
            "--seconds",
            &seconds,
        ];
        arguments.extend(flags.http.then_some("--http"));
        let mut command = cluster.command(&arguments);
        command.stdout(Stdio::piped()).stderr(Stdio::inherit());
        loads.spawn(async move { command.output().await });
    }
    let (mut latencies_us, mut writes, mut failures, mut clients_us) = (Vec::new(), 0, 0, 0);
    while let Some(done) = loads.join_next().await {
        let output = done.map_err(|error| BenchError::Void(error.to_string()))?;
        let output = output.map_err(|source| LocalError::Os {
            what: "run a client".to_owned(),
            source,
        })?;
        let report: Value = serde_json::from_slice(&output.stdout)
            .map_err(|_| BenchError::Void("a client process reported no result".to_owned()))?;
        writes += report["writes"].as_u64().unwrap_or_default();
        failures += report["failures"].as_u64().unwrap_or_default();
        clients_us += report["cpu_us"].as_u64().unwrap_or_default();
        let samples = report["latencies_us"].as_array().cloned().unwrap_or_default();
        latencies_us.extend(samples.iter().filter_map(Value::as_u64));
    }
    let used = Counters::read(&cluster, &pids).await.since(&before);
    cluster.stop().await;
    latencies_us.sort_unstable();
    let measured = latencies_us.len() as u64;
    if measured == 0 {
        return Err(BenchError::Void(format!(
            "no write was acknowledged; {failures} failed"
        )));
    }
    let per_s = measured / flags.seconds;
    let (p50, p99) = (percentile(&latencies_us, 500), percentile(&latencies_us, 990));
    if !json {
        print_line(format_args!(
            "{} clients: {per_s} writes/s, p50 {} ms, p99 {} ms",
            flags.clients,
            ms(p50),
            ms(p99)
        ));
    }
    // Warm-up writes cost CPU and syncs too, so both are divided by all writes.
    Ok(json!({
        "writes_per_s": per_s, "p50_ms": ms(p50), "p99_ms": ms(p99), "clients": flags.clients, "failures": failures,
        "lane": if flags.http { "https" } else { "quic" },
        "cpu_us_per_write": (used.cpu_us as f64 / writes.max(1) as f64 * 10.0).round() / 10.0,
        "client_cpu_us_per_write": (clients_us as f64 / writes.max(1) as f64 * 10.0).round() / 10.0,
        "entries_per_fsync": (used.entries as f64 / used.syncs.max(1) as f64 * 10.0).round() / 10.0,
    }))
}

/// Cumulative CPU time and journal activity of all nodes.
struct Counters {
    cpu_us: u64,
    entries: u64,
    syncs: u64,
}

impl Counters {
    async fn read(cluster: &LocalCluster, pids: &[i32]) -> Self {
        let (mut entries, mut syncs) = (0, 0);
        for node in cluster.nodes() {
            let text = cluster.metrics(&node.address).await;
            entries += metric(&text, "holdfast_journal_records_total");
            syncs += metric(&text, "holdfast_journal_syncs_total");
        }
        Self {
            cpu_us: pids.iter().copied().map(cpu_us).sum(),
            entries,
            syncs,
        }
    }

    fn since(&self, before: &Self) -> Self {
        Self {
            cpu_us: self.cpu_us.saturating_sub(before.cpu_us),
            entries: self.entries.saturating_sub(before.entries),
            syncs: self.syncs.saturating_sub(before.syncs),
        }
    }
}

/// Runs a client process, in which each client has one write in flight.
///
/// It is single-threaded, because a cross-core wakeup for each response would dominate the measurement.
pub(super) async fn load(flags: &ClientFlags) -> Result<Value, BenchError> {
    let flags = flags.clone();
    let thread = tokio::task::spawn_blocking(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(|error| BenchError::Void(error.to_string()))?;
        runtime.block_on(run_clients(&flags))
    });
    thread.await.map_err(|error| BenchError::Void(error.to_string()))?
}

async fn run_clients(flags: &ClientFlags) -> Result<Value, BenchError> {
    let writer = Writer::connect(flags.http).map_err(BenchError::Void)?;
    let (measuring, stop) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicBool::new(false)));
    let mut clients = JoinSet::new();
    for _ in 0..flags.clients {
        let (writer, measuring, stop) = (writer.clone(), measuring.clone(), stop.clone());
        clients.spawn(async move { write_until(&writer, &measuring, &stop).await });
    }
    tokio::time::sleep(Duration::from_secs(1)).await;
    measuring.store(true, Ordering::Relaxed);
    tokio::time::sleep(Duration::from_secs(flags.seconds)).await;
    stop.store(true, Ordering::Relaxed);
    let (mut latencies, mut writes, mut failures) = (Vec::new(), 0, 0);
    while let Some(done) = clients.join_next().await {
        let (client_latencies, acknowledged, failed) = done.map_err(|error| BenchError::Void(error.to_string()))?;
        latencies.extend(client_latencies);
        writes += acknowledged;
        failures += failed;
    }
    let pid = i32::try_from(std::process::id()).unwrap_or_default();
    Ok(json!({ "latencies_us": latencies, "writes": writes, "failures": failures, "cpu_us": cpu_us(pid) }))
}

async fn write_until(writer: &Writer, measuring: &AtomicBool, stop: &AtomicBool) -> (Vec<u64>, u64, u64) {
    let (mut latencies, mut writes, mut failures) = (Vec::new(), 0, 0);
    while !stop.load(Ordering::Relaxed) {
        let is_measured = measuring.load(Ordering::Relaxed);
        let began = OsClock.boot_us();
        if writer.write().await {
            writes += 1;
            if is_measured && !stop.load(Ordering::Relaxed) {
                latencies.push(OsClock.boot_us().saturating_sub(began));
            }
        } else {
            failures += 1;
        }
    }
    (latencies, writes, failures)
}

/// Returns a client configured from the environment.
pub(super) fn client_from_env() -> Result<Client, String> {
    let env = |name: &str| std::env::var(name).ok();
    let path = Credentials::path(&env).map_err(|error| error.to_string())?;
    crate::local::client_at(&path, env("HOLDFAST_ADDRESS"), OsClock, OsEntropy)
}

/// Writes annotations over QUIC or HTTPS.
#[derive(Clone)]
pub(super) enum Writer {
    /// The QUIC client.
    Lane(Lane),
    Http(Arc<Client>),
}

impl Writer {
    /// Connects with the credentials from the environment.
    fn connect(http: bool) -> Result<Self, String> {
        if http {
            return client_from_env().map(|client| Self::Http(Arc::new(client)));
        }
        let env = |name: &str| std::env::var(name).ok();
        let path = Credentials::path(&env).map_err(|error| error.to_string())?;
        lane_at(&path, env("HOLDFAST_ADDRESS")).map(Self::Lane)
    }

    /// Writes one annotation and returns whether it was acknowledged.
    pub(super) async fn write(&self) -> bool {
        let subject = "bench".parse().expect("a fixed, valid name");
        let text = "x".repeat(NOTE_BYTES);
        match self {
            Self::Lane(lane) => lane.issue(Command::Annotate { subject, text }).await.is_ok(),
            Self::Http(client) => {
                let request = NoteOrder { subject, text };
                client
                    .command::<Applied>(Method::POST, "/v1/notes", &request)
                    .await
                    .is_ok()
            }
        }
    }
}
