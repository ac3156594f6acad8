//! Measures idle cost, cost per write and the start of a cluster-wide gang on many real daemons.

use std::path::Path;
use std::time::Duration;

use holdfast_base::env::OsClock;
use holdfast_client::Client;
use holdfast_client::event::Item;
use holdfast_client::wire::cluster::{Applied, ClusterView};
use holdfast_client::wire::lease::{LeaseAccepted, LeaseOrder};
use holdfast_proto::event::Event;
use holdfast_proto::id::{Cursor, NodeId};
use procfs::process::Process;
use reqwest::Method;
use rustix::thread::{CpuSet, Pid, sched_getaffinity, sched_setaffinity};
use serde_json::{Value, json};

use super::{BenchError, ms, percentile, resident_mib};
use crate::large;

/// Time for background activity to finish after the last join.
const SETTLE: Duration = Duration::from_secs(5);
const GANG_TIMEOUT: Duration = Duration::from_secs(180);

/// Flags of `holdfast bench cluster`.
#[derive(Debug, Clone, clap::Args)]
pub(super) struct ClusterFlags {
    /// Daemons, in three zones.
    #[arg(long, default_value_t = 25, value_parser = clap::value_parser!(u16).range(3..=1_000))]
    nodes: u16,
    /// Seconds to measure the idle cluster; a minute includes every node's telemetry once.
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u64).range(1..))]
    idle_s: u64,
    /// Writes, each sent when the one before is acknowledged.
    #[arg(long, default_value_t = 500, value_parser = clap::value_parser!(u64).range(1..))]
    writes: u64,
    /// Run the voters on one core and the other daemons on the rest, as if the voters had their own machine.
    #[arg(long)]
    reserve_core: bool,
}

/// Splits the cores that this process may use into the first and the rest.
fn split_cores() -> Result<[CpuSet; 2], BenchError> {
    let (mut first, mut rest) = (CpuSet::new(), sched_getaffinity(None).unwrap_or_default());
    let core = (0..CpuSet::MAX_CPU).find(|core| rest.is_set(*core) && rest.count() > 1);
    let core = core.ok_or_else(|| BenchError::Void("--reserve-core needs at least two cores".to_owned()))?;
    first.set(core);
    rest.unset(core);
    Ok([first, rest])
}

/// Pins every thread of a daemon to `cores`. Threads and workloads that it starts later inherit the affinity.
fn pin(pid: i32, cores: &CpuSet) {
    let tasks = Process::new(pid).and_then(|process| process.tasks());
    for task in tasks.into_iter().flatten().flatten() {
        // The thread may have ended.
        let _ = sched_setaffinity(Pid::from_raw(task.tid), cores);
    }
}

/// Returns CPU time from schedstat, because tick-based accounting misses most short wake-ups.
fn cpu_us(pids: &[i32]) -> u64 {
    let tasks = pids
        .iter()
        .filter_map(|pid| Process::new(*pid).ok()?.tasks().ok())
        .flatten();
    tasks
        .filter_map(|task| task.ok()?.schedstat().ok())
        .map(|stat| stat.sum_exec_runtime)
        .sum::<u64>()
        / 1_000
}

pub(super) async fn measure(program: &Path, flags: &ClusterFlags) -> Result<Value, BenchError> {
    let cores = flags.reserve_core.then(split_cores).transpose()?;
    let cluster = large::start(program, flags.nodes).await?;
    let client = cluster.client().map_err(BenchError::Void)?;
    tokio::time::sleep(SETTLE).await;
    let first: ClusterView = client.get("/v1/cluster").await?.body;
    let pid_of = |node: NodeId| cluster.nodes()[cluster.index_of(&node.to_string())?].pid();
    let leader = first.leader.and_then(pid_of);
    let leader = [leader.ok_or_else(|| BenchError::Void("there is no leader".to_owned()))?];
    let all: Vec<i32> = cluster.nodes().iter().filter_map(|node| node.pid()).collect();
    if let Some([reserved, rest]) = &cores {
        let voters: Vec<i32> = first.voters.iter().copied().filter_map(pid_of).collect();
        for pid in &all {
            pin(*pid, if voters.contains(pid) { reserved } else { rest });
        }
    }

    let before = [&leader[..], &all].map(cpu_us);
    tokio::time::sleep(Duration::from_secs(flags.idle_s)).await;
    let percent =
        |pids, before: u64| (cpu_us(pids).saturating_sub(before) as f64 / 1e3 / flags.idle_s as f64).round() / 10.0;
    let (idle_leader, idle_all) = (percent(&leader[..], before[0]), percent(&all, before[1]));

    let (before, mut took_us) = (cpu_us(&leader), Vec::new());
    for number in 0..flags.writes {
        let began_us = OsClock.boot_us();
        client
            .command::<Applied>(
                Method::POST,
                "/v1/notes",
                &json!({ "subject": "bench", "text": number.to_string() }),
            )
            .await?;
        took_us.push(OsClock.boot_us() - began_us);
    }
    let write_us = cpu_us(&leader).saturating_sub(before) / flags.writes;
    took_us.sort_unstable();

    let gpus = (u32::from(flags.nodes) * large::GPUS).min(holdfast_proto::limits::LEASE_DEVICES_MAX);
    let term = client.get::<ClusterView>("/v1/cluster").await?.body.term;
    // If the gang times out on a slow machine, still report the other measurements.
    let started = tokio::time::timeout(GANG_TIMEOUT, gang(&client, gpus)).await.ok();
    let (gang_s, gang_entries) = started
        .transpose()?
        .map(|(us, entries)| (ms(us / 1_000), entries))
        .unzip();
    let last = client.get::<ClusterView>("/v1/cluster").await.ok();
    let elections_since = |term: u64| last.as_ref().map(|last| last.body.term.saturating_sub(term));
    let resident = all.iter().copied().map(resident_mib).max();
    cluster.stop().await;
    Ok(json!({
        "nodes": flags.nodes, "gpus": gpus, "idle_leader_percent": idle_leader, "idle_all_percent": idle_all,
        "leader_cpu_ms_per_write": ms(write_us), "write_p50_ms": ms(percentile(&took_us, 500)), "gang_s": gang_s,
        "resident_mib_max": resident, "elections": elections_since(first.term),
        "gang_elections": elections_since(term), "gang_entries": gang_entries, "reserved_core": flags.reserve_core,
    }))
}

/// Returns the microseconds and the log entries, of any kind, from the request until every rank runs.
async fn gang(client: &Client, gpus: u32) -> Result<(u64, u64), BenchError> {
    let request = LeaseOrder::new(gpus, 600_000, ["sleep", "600"].map(str::to_owned).into());
    let began_us = OsClock.boot_us();
    let lease = client
        .command::<LeaseAccepted>(Method::POST, "/v1/leases", &request)
        .await?
        .body
        .lease;
    let mut events = client.events(
        &format!("lease={lease}"),
        Some(Cursor {
            index: lease.index,
            sub: 0,
        }),
    );
    loop {
        match events.next().await? {
            Item::Event(event) if matches!(event.data, Event::LeaseActivated { .. }) => {
                return Ok((OsClock.boot_us() - began_us, event.id.index - lease.index + 1));
            }
            Item::Event(event) if matches!(event.data, Event::LeaseEnded { .. }) => {
                return Err(BenchError::Void("the gang did not start".to_owned()));
            }
            _ => {}
        }
    }
}
