//! Measures end-to-end placement, from a client's request until its event stream delivers the committed placement.
//!
//! Three real nodes run with fsync enabled and schedule onto modelled hosts ([`crate::modelled_hosts`]). Workloads exit
//! immediately, so the pool never fills. The clients are tasks in this process that share one QUIC client, each with
//! one lease in flight.
//!
//! That client is the `Lane`. `BenchError::Void` is a failure that invalidates the measurement.

use std::collections::HashMap;
use std::fmt::Write as _;
use std::io::Write as _;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use holdfast_api::order::command;
use holdfast_base::env::OsClock;
use holdfast_client::Client;
use holdfast_client::event::Item;
use holdfast_client::lane::Lane;
use holdfast_client::wire::lease::LeaseOrder;
use holdfast_proto::event::Event;
use holdfast_proto::id::{Cursor, LeaseId};
use holdfast_proto::time::Timestamp;
use serde_json::{Value, json};
use tempfile::NamedTempFile;
use tokio::sync::oneshot;
use tokio::task::{JoinHandle, JoinSet};

use super::{BenchError, cpu_us, ms, percentile};
use crate::modelled_hosts::ENDS_AT_ONCE;
use crate::modelled_hosts::pool::ModelledPool;
use crate::output::print_line;

/// GPUs per modelled host.
const HOST_DEVICES: u32 = 8;
/// Pool size for the large gang.
const GANG_HOSTS: u32 = 200;
/// Time allowed per lease.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Backoff after a failed request, which usually means that the nodes are overloaded.
const RETRY_BACKOFF: Duration = Duration::from_millis(20);

/// Flags of `holdfast bench grants`.
#[derive(Debug, Clone, clap::Args)]
pub(super) struct GrantsFlags {
    /// Modelled hosts with 8 devices each.
    #[arg(long, default_value_t = 1_000, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    hosts: u32,
    /// Concurrent clients, each with one placement in flight.
    #[arg(long, default_value_t = 512, value_parser = clap::value_parser!(u32).range(1..=8_000))]
    clients: u32,
    /// Seconds to measure after a one-second warmup; runs once for single devices and once for gangs of 8.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..=3_600))]
    seconds: u64,
    /// Size in devices of the final large gang, placed on 200 hosts; 0 skips it.
    #[arg(long, default_value_t = 1_000, value_parser = clap::value_parser!(u32).range(0..=1_024))]
    gang: u32,
}

pub(super) async fn measure(program: &Path, flags: &GrantsFlags, json: bool) -> Result<Value, BenchError> {
    let pool = Harness::start(program, flags.hosts).await?;
    let singles = pool.grants(1, flags).await?;
    let gangs = pool.grants(HOST_DEVICES, flags).await?;
    drop(pool);
    let gang = match flags.gang {
        0 => None,
        devices => Some(Harness::start(program, GANG_HOSTS).await?.gang(devices).await?),
    };
    if !json {
        print_line(format_args!("{} hosts, {} clients", flags.hosts, flags.clients));
        for (what, stats) in [("leases of 1 device", &singles), ("gangs of 8 devices", &gangs)] {
            print_line(format_args!(
                "{what}: {} per second, request to committed placement p50 {} ms, p99 {} ms, {} us of node CPU each",
                stats.per_s,
                ms(stats.p50_us),
                ms(stats.p99_us),
                stats.cpu_us
            ));
        }
        if let Some(gang) = &gang {
            print_line(format_args!(
                "a gang of {} devices over {} hosts: placed after {} ms, all ranks started after {} ms",
                flags.gang, gang.ranks, gang.placed_ms, gang.started_ms
            ));
        }
    }
    Ok(json!({
        "leases_per_s": singles.per_s, "p50_ms": ms(singles.p50_us), "p99_ms": ms(singles.p99_us), "cpu_us_per_lease": singles.cpu_us,
        "gangs_per_s": gangs.per_s, "gangs_p50_ms": ms(gangs.p50_us), "gangs_p99_ms": ms(gangs.p99_us),
        "cpu_us_per_gang": gangs.cpu_us, "failures": singles.failures + gangs.failures, "hosts": flags.hosts,
        "clients": flags.clients,
        "large_gang": gang.map(|gang| json!({
            "devices": flags.gang, "hosts": GANG_HOSTS, "members": gang.ranks, "placed_ms": gang.placed_ms,
            "started_ms": gang.started_ms,
        })),
    }))
}

/// Measurements from one round of requests.
struct GrantStats {
    per_s: u64,
    p50_us: u64,
    p99_us: u64,
    /// CPU time per lease, from request to end, summed over all nodes.
    cpu_us: u64,
    failures: u64,
}

/// Latencies of the large gang, from log timestamps.
struct GangStats {
    ranks: usize,
    placed_ms: u64,
    started_ms: u64,
}

/// A cluster with modelled hosts, and a task that watches its placements.
struct Harness {
    pool: ModelledPool,
    placements: Arc<PlacementTracker>,
    watcher: JoinHandle<()>,
    /// The host list that the nodes read at startup. Deleted on drop.
    _hosts: NamedTempFile,
}

impl Drop for Harness {
    fn drop(&mut self) {
        self.watcher.abort();
    }
}

impl Harness {
    async fn start(program: &Path, hosts: u32) -> Result<Self, BenchError> {
        let host_file =
            write_host_list(hosts).map_err(|error| BenchError::Void(format!("cannot write the host list: {error}")))?;
        let pool = ModelledPool::start(program, host_file.path(), hosts as usize).await?;
        let placements = Arc::new(PlacementTracker::default());
        let watcher = tokio::spawn(watch(pool.client.clone(), placements.clone()));
        Ok(Self {
            pool,
            placements,
            watcher,
            _hosts: host_file,
        })
    }

    /// Measures placement throughput and latency for leases of `devices` GPUs.
    async fn grants(&self, devices: u32, flags: &GrantsFlags) -> Result<GrantStats, BenchError> {
        let cpu = || {
            self.pool
                .cluster
                .nodes()
                .iter()
                .filter_map(|node| node.pid())
                .map(cpu_us)
                .sum::<u64>()
        };
        let (measuring, stop) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicBool::new(false)));
        let mut clients = JoinSet::new();
        for _ in 0..flags.clients {
            let (lane, placements) = (self.pool.lane.clone(), self.placements.clone());
            let (measuring, stop) = (measuring.clone(), stop.clone());
            clients.spawn(async move { run_client(&lane, &placements, devices, &measuring, &stop).await });
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
        measuring.store(true, Ordering::Relaxed);
        let before_us = cpu();
        tokio::time::sleep(Duration::from_secs(flags.seconds)).await;
        stop.store(true, Ordering::Relaxed);
        let used_us = cpu().saturating_sub(before_us);
        let (mut took_us, mut failures) = (Vec::new(), 0);
        while let Some(done) = clients.join_next().await {
            let (latencies_us, failed) = done.map_err(|error| BenchError::Void(error.to_string()))?;
            took_us.extend(latencies_us);
            failures += failed;
        }
        took_us.sort_unstable();
        let leases = took_us.len() as u64;
        if leases == 0 {
            return Err(BenchError::Void(format!(
                "nothing was placed; {failures} requests failed"
            )));
        }
        Ok(GrantStats {
            per_s: leases / flags.seconds,
            p50_us: percentile(&took_us, 500),
            p99_us: percentile(&took_us, 990),
            cpu_us: used_us / leases,
            failures,
        })
    }

    /// Requests one large gang and waits until all its ranks run.
    async fn gang(&self, devices: u32) -> Result<GangStats, BenchError> {
        let request = LeaseOrder::new(devices, 600_000, vec!["sleep".to_owned(), "600".to_owned()]);
        let request = command(request, tenant());
        let applied = self
            .pool
            .lane
            .issue(request)
            .await
            .map_err(|error| BenchError::Void(error.to_string()))?;
        let lease = LeaseId::from_index(applied.index);
        let following = async {
            let mut events = self
                .pool
                .client
                .events("topic=placement,lease", Some(Cursor::default()));
            let (mut requested, mut placed, mut ranks) = (Timestamp(0), Timestamp(0), 0);
            loop {
                let Item::Event(event) = events.next().await? else {
                    continue;
                };
                match event.data {
                    Event::LeaseRequested(subject) if subject.lease == lease => requested = event.at,
                    Event::PlacementCommitted {
                        lease: subject,
                        allocations,
                        ..
                    } if subject == lease => {
                        (placed, ranks) = (event.at, allocations.len());
                    }
                    Event::LeaseActivated { lease: subject, .. } if subject == lease => {
                        return Ok(GangStats {
                            ranks,
                            placed_ms: placed.since(requested).0,
                            started_ms: event.at.since(requested).0,
                        });
                    }
                    _ => {}
                }
            }
        };
        let timed_out = |_| BenchError::Void(format!("the gang of {devices} did not run within {TIMEOUT:?}"));
        tokio::time::timeout(TIMEOUT, following).await.map_err(timed_out)?
    }
}

fn tenant() -> holdfast_proto::id::TenantId {
    "default".parse().expect("a fixed, valid name")
}

fn write_host_list(hosts: u32) -> std::io::Result<NamedTempFile> {
    let mut text = "sn,cpu_milli,memory_mib,gpu,model\n".to_owned();
    for host in 1..=hosts {
        // Writing to a string does not fail.
        let _ = writeln!(text, "host-{host:05},128000,1048576,{HOST_DEVICES},h100");
    }
    let mut file = NamedTempFile::new()?;
    file.write_all(text.as_bytes())?;
    Ok(file)
}

/// Matches placement events with the clients that wait for them. Either may come first.
#[derive(Default)]
struct PlacementTracker(Mutex<HashMap<LeaseId, PlacementSlot>>);

enum PlacementSlot {
    /// The event arrived at this time, before the client started waiting.
    At(u64),
    Awaited(oneshot::Sender<u64>),
}

impl PlacementTracker {
    fn record(&self, lease: LeaseId, at_us: u64) {
        let mut slots = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        match slots.remove(&lease) {
            // The client may have timed out.
            Some(PlacementSlot::Awaited(sender)) => drop(sender.send(at_us)),
            _ => drop(slots.insert(lease, PlacementSlot::At(at_us))),
        }
    }

    /// Returns the arrival time of the lease's placement event, or `None` on timeout.
    async fn wait_for(&self, lease: LeaseId) -> Option<u64> {
        let receiver = {
            let mut slots = self.0.lock().unwrap_or_else(PoisonError::into_inner);
            if let Some(PlacementSlot::At(at_us)) = slots.remove(&lease) {
                return Some(at_us);
            }
            let (sender, receiver) = oneshot::channel();
            slots.insert(lease, PlacementSlot::Awaited(sender));
            receiver
        };
        tokio::time::timeout(TIMEOUT, receiver).await.ok()?.ok()
    }
}

/// Records placement events until the stream fails permanently, after which waiting clients time out.
async fn watch(client: Arc<Client>, placements: Arc<PlacementTracker>) {
    let mut events = client.events("type=placement-committed", Some(Cursor::default()));
    while let Ok(item) = events.next().await {
        if let Item::Event(event) = item
            && let Event::PlacementCommitted { lease, .. } = event.data
        {
            placements.record(lease, OsClock.boot_us());
        }
    }
}

/// Requests leases in a closed loop. Returns the placement latencies in microseconds and the failure count.
async fn run_client(
    quic_client: &Lane,
    placements: &PlacementTracker,
    devices: u32,
    measuring: &AtomicBool,
    stop: &AtomicBool,
) -> (Vec<u64>, u64) {
    let request = LeaseOrder::new(devices, 600_000, vec![ENDS_AT_ONCE.to_owned()]);
    let request = command(request, tenant());
    let (mut took_us, mut failures) = (Vec::new(), 0);
    while !stop.load(Ordering::Relaxed) {
        let began_us = OsClock.boot_us();
        let placed_us = match quic_client.issue(request.clone()).await {
            Ok(applied) => placements.wait_for(LeaseId::from_index(applied.index)).await,
            Err(_) => None,
        };
        match placed_us {
            None => {
                failures += 1;
                tokio::time::sleep(RETRY_BACKOFF).await;
            }
            Some(at_us) if measuring.load(Ordering::Relaxed) && !stop.load(Ordering::Relaxed) => {
                took_us.push(at_us.saturating_sub(began_us));
            }
            Some(_) => {}
        }
    }
    (took_us, failures)
}
