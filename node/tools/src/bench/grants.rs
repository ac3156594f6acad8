//! Measures end-to-end placement, from a client's request until its event stream delivers the committed placement.
//!
//! Three real nodes run with fsync enabled and schedule onto modelled hosts ([`crate::fleet`]). Workloads exit
//! immediately, so the pool never fills. The clients are tasks in this process that share one QUIC client, each with
//! one lease in flight.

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
use crate::fleet::ENDS_AT_ONCE;
use crate::fleet::pool::Pool;
use crate::output::tell;

/// GPUs per modelled host.
const HOST_DEVICES: u32 = 8;
/// Pool size for the large gang.
const GANG_HOSTS: u32 = 200;
/// Time allowed per lease.
const WITHIN: Duration = Duration::from_secs(60);
/// Backoff after a failed request, which usually means that the nodes are overloaded.
const REFUSED_PAUSE: Duration = Duration::from_millis(20);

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
    let pool = Watched::start(program, flags.hosts).await?;
    let ones = pool.grants(1, flags).await?;
    let eights = pool.grants(HOST_DEVICES, flags).await?;
    drop(pool);
    let gang = match flags.gang {
        0 => None,
        devices => Some(Watched::start(program, GANG_HOSTS).await?.gang(devices).await?),
    };
    if !json {
        tell(format_args!("{} hosts, {} clients", flags.hosts, flags.clients));
        for (what, granted) in [("leases of 1 device", &ones), ("gangs of 8 devices", &eights)] {
            tell(format_args!(
                "{what}: {} per second, request to committed placement p50 {} ms, p99 {} ms, {} us of node CPU each",
                granted.per_s,
                ms(granted.p50_us),
                ms(granted.p99_us),
                granted.cpu_us
            ));
        }
        if let Some(gang) = &gang {
            tell(format_args!(
                "a gang of {} devices over {} hosts: placed after {} ms, all ranks started after {} ms",
                flags.gang, gang.members, gang.placed_ms, gang.started_ms
            ));
        }
    }
    Ok(json!({
        "leases_per_s": ones.per_s, "p50_ms": ms(ones.p50_us), "p99_ms": ms(ones.p99_us), "cpu_us_per_lease": ones.cpu_us,
        "gangs_per_s": eights.per_s, "gangs_p50_ms": ms(eights.p50_us), "gangs_p99_ms": ms(eights.p99_us),
        "cpu_us_per_gang": eights.cpu_us, "failures": ones.failures + eights.failures, "hosts": flags.hosts,
        "clients": flags.clients,
        "large_gang": gang.map(|gang| json!({
            "devices": flags.gang, "hosts": GANG_HOSTS, "members": gang.members, "placed_ms": gang.placed_ms,
            "started_ms": gang.started_ms,
        })),
    }))
}

/// Measurements from one round of requests.
struct Granted {
    per_s: u64,
    p50_us: u64,
    p99_us: u64,
    /// CPU time per lease, from request to end, summed over all nodes.
    cpu_us: u64,
    failures: u64,
}

/// Latencies of the large gang, from log timestamps.
struct Gang {
    members: usize,
    placed_ms: u64,
    started_ms: u64,
}

/// A cluster with modelled hosts, and a task that watches its placements.
struct Watched {
    pool: Pool,
    placed: Arc<Placed>,
    watching: JoinHandle<()>,
    /// The host list that the nodes read at startup. Deleted on drop.
    _hosts: NamedTempFile,
}

impl Drop for Watched {
    fn drop(&mut self) {
        self.watching.abort();
    }
}

impl Watched {
    async fn start(program: &Path, hosts: u32) -> Result<Self, BenchError> {
        let listed = list(hosts).map_err(|error| BenchError::Void(format!("cannot write the host list: {error}")))?;
        let pool = Pool::start(program, listed.path(), hosts as usize).await?;
        let placed = Arc::new(Placed::default());
        let watching = tokio::spawn(watch(pool.client.clone(), placed.clone()));
        Ok(Self {
            pool,
            placed,
            watching,
            _hosts: listed,
        })
    }

    /// Measures placement throughput and latency for leases of `devices` GPUs.
    async fn grants(&self, devices: u32, flags: &GrantsFlags) -> Result<Granted, BenchError> {
        let cpu = || {
            self.pool
                .cluster
                .nodes()
                .iter()
                .filter_map(|node| node.pid())
                .map(cpu_us)
                .sum::<u64>()
        };
        let (measuring, over) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicBool::new(false)));
        let mut clients = JoinSet::new();
        for _ in 0..flags.clients {
            let (lane, placed) = (self.pool.lane.clone(), self.placed.clone());
            let (measuring, over) = (measuring.clone(), over.clone());
            clients.spawn(async move { ask_until(&lane, &placed, devices, &measuring, &over).await });
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
        measuring.store(true, Ordering::Relaxed);
        let before_us = cpu();
        tokio::time::sleep(Duration::from_secs(flags.seconds)).await;
        over.store(true, Ordering::Relaxed);
        let used_us = cpu().saturating_sub(before_us);
        let (mut took_us, mut failures) = (Vec::new(), 0);
        while let Some(done) = clients.join_next().await {
            let (own, failed) = done.map_err(|error| BenchError::Void(error.to_string()))?;
            took_us.extend(own);
            failures += failed;
        }
        took_us.sort_unstable();
        let leases = took_us.len() as u64;
        if leases == 0 {
            return Err(BenchError::Void(format!(
                "nothing was placed; {failures} requests failed"
            )));
        }
        Ok(Granted {
            per_s: leases / flags.seconds,
            p50_us: percentile(&took_us, 500),
            p99_us: percentile(&took_us, 990),
            cpu_us: used_us / leases,
            failures,
        })
    }

    /// Requests one large gang and waits until all its ranks run.
    async fn gang(&self, devices: u32) -> Result<Gang, BenchError> {
        let order = LeaseOrder::new(devices, 600_000, vec!["sleep".to_owned(), "600".to_owned()]);
        let order = command(order, tenant());
        let landed = self
            .pool
            .lane
            .issue(order)
            .await
            .map_err(|error| BenchError::Void(error.to_string()))?;
        let lease = LeaseId::from_index(landed.index);
        let following = async {
            let mut events = self
                .pool
                .client
                .events("topic=placement,lease", Some(Cursor::default()));
            let (mut requested, mut placed, mut members) = (Timestamp(0), Timestamp(0), 0);
            loop {
                let Item::Event(event) = events.next().await? else {
                    continue;
                };
                match event.data {
                    Event::LeaseRequested(of) if of.lease == lease => requested = event.at,
                    Event::PlacementCommitted {
                        lease: of, allocations, ..
                    } if of == lease => {
                        (placed, members) = (event.at, allocations.len());
                    }
                    Event::LeaseActivated { lease: of, .. } if of == lease => {
                        return Ok(Gang {
                            members,
                            placed_ms: placed.since(requested).0,
                            started_ms: event.at.since(requested).0,
                        });
                    }
                    _ => {}
                }
            }
        };
        let late = |_| BenchError::Void(format!("the gang of {devices} did not run within {WITHIN:?}"));
        tokio::time::timeout(WITHIN, following).await.map_err(late)?
    }
}

fn tenant() -> holdfast_proto::id::TenantId {
    "default".parse().expect("a fixed, valid name")
}

fn list(hosts: u32) -> std::io::Result<NamedTempFile> {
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
struct Placed(Mutex<HashMap<LeaseId, Seen>>);

enum Seen {
    /// The event arrived at this time, before the client started waiting.
    At(u64),
    Awaited(oneshot::Sender<u64>),
}

impl Placed {
    fn show(&self, lease: LeaseId, at_us: u64) {
        let mut seen = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        match seen.remove(&lease) {
            // The client may have timed out.
            Some(Seen::Awaited(tell)) => drop(tell.send(at_us)),
            _ => drop(seen.insert(lease, Seen::At(at_us))),
        }
    }

    /// Returns the arrival time of the lease's placement event, or `None` on timeout.
    async fn of(&self, lease: LeaseId) -> Option<u64> {
        let shown = {
            let mut seen = self.0.lock().unwrap_or_else(PoisonError::into_inner);
            if let Some(Seen::At(at_us)) = seen.remove(&lease) {
                return Some(at_us);
            }
            let (tell, shown) = oneshot::channel();
            seen.insert(lease, Seen::Awaited(tell));
            shown
        };
        tokio::time::timeout(WITHIN, shown).await.ok()?.ok()
    }
}

/// Records placement events until the stream fails permanently, after which waiting clients time out.
async fn watch(client: Arc<Client>, placed: Arc<Placed>) {
    let mut events = client.events("type=placement-committed", Some(Cursor::default()));
    while let Ok(item) = events.next().await {
        if let Item::Event(event) = item
            && let Event::PlacementCommitted { lease, .. } = event.data
        {
            placed.show(lease, OsClock.boot_us());
        }
    }
}

/// Requests leases in a closed loop. Returns the placement latencies in microseconds and the failure count.
async fn ask_until(
    lane: &Lane,
    placed: &Placed,
    devices: u32,
    measuring: &AtomicBool,
    over: &AtomicBool,
) -> (Vec<u64>, u64) {
    let order = LeaseOrder::new(devices, 600_000, vec![ENDS_AT_ONCE.to_owned()]);
    let order = command(order, tenant());
    let (mut took_us, mut failures) = (Vec::new(), 0);
    while !over.load(Ordering::Relaxed) {
        let began_us = OsClock.boot_us();
        let placed_us = match lane.issue(order.clone()).await {
            Ok(landed) => placed.of(LeaseId::from_index(landed.index)).await,
            Err(_) => None,
        };
        match placed_us {
            None => {
                failures += 1;
                tokio::time::sleep(REFUSED_PAUSE).await;
            }
            Some(at_us) if measuring.load(Ordering::Relaxed) && !over.load(Ordering::Relaxed) => {
                took_us.push(at_us.saturating_sub(began_us));
            }
            Some(_) => {}
        }
    }
    (took_us, failures)
}
