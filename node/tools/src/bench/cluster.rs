//! What a cluster of many real daemons costs while idle, for each write, and for one gang over all its GPUs.

use std::path::Path;
use std::time::Duration;

use holdfast_base::env::OsClock;
use holdfast_client::Client;
use holdfast_client::event::Item;
use holdfast_client::wire::cluster::{Applied, ClusterView};
use holdfast_client::wire::lease::{LeaseAccepted, LeaseOrder};
use holdfast_proto::event::Event;
use holdfast_proto::id::Cursor;
use procfs::process::Process;
use reqwest::Method;
use serde_json::{Value, json};

use super::{BenchError, ms, percentile, resident_mib};
use crate::large;

/// Lets the work that follows the last join end.
const SETTLE: Duration = Duration::from_secs(5);
const GANG_WITHIN: Duration = Duration::from_secs(180);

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
}

/// The scheduler's own count, because clock ticks miss most of many short wake-ups.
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
    let cluster = large::start(program, flags.nodes).await?;
    let client = cluster.client().map_err(BenchError::Void)?;
    tokio::time::sleep(SETTLE).await;
    let first: ClusterView = client.get("/v1/cluster").await?.body;
    let leader = first
        .leader
        .and_then(|leader| cluster.nodes()[cluster.index_of(&leader.to_string())?].pid());
    let leader = [leader.ok_or_else(|| BenchError::Void("there is no leader".to_owned()))?];
    let all: Vec<i32> = cluster.nodes().iter().filter_map(|node| node.pid()).collect();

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
    // A machine that is too slow for the gang has still measured the rest.
    let gang_us = tokio::time::timeout(GANG_WITHIN, gang(&client, gpus)).await.ok();
    let gang_s = gang_us.transpose()?.map(|us| ms(us / 1_000));
    let last = client.get::<ClusterView>("/v1/cluster").await.ok();
    let resident = all.iter().copied().map(resident_mib).max();
    cluster.stop().await;
    Ok(json!({
        "nodes": flags.nodes, "gpus": gpus, "idle_leader_percent": idle_leader, "idle_all_percent": idle_all,
        "leader_cpu_ms_per_write": ms(write_us), "write_p50_ms": ms(percentile(&took_us, 500)), "gang_s": gang_s,
        "resident_mib_max": resident, "elections": last.map(|last| last.body.term - first.term),
    }))
}

/// Returns the microseconds from the request until every member runs.
async fn gang(client: &Client, gpus: u32) -> Result<u64, BenchError> {
    let order = LeaseOrder::new(gpus, 600_000, ["sleep", "600"].map(str::to_owned).into());
    let began_us = OsClock.boot_us();
    let lease = client
        .command::<LeaseAccepted>(Method::POST, "/v1/leases", &order)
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
                return Ok(OsClock.boot_us() - began_us);
            }
            Item::Event(event) if matches!(event.data, Event::LeaseEnded { .. }) => {
                return Err(BenchError::Void("the gang did not start".to_owned()));
            }
            _ => {}
        }
    }
}
