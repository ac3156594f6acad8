//! Measures how fast a non-voter catches up under write load after missing many entries (a million by default).
//!
//! It has caught up once it lags by at most 50 ms of writes. The leader and term must not change. It may install at
//! most one snapshot: if compaction overtook the snapshot transfer, it could need new ones forever.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use holdfast_base::env::OsClock;
use serde_json::{Value, json};
use tokio::task::JoinHandle;
use tokio::time::MissedTickBehavior;

use super::catch_up::fill;
use super::log::Writer;
use super::{BenchError, metric, ms};
use crate::demo::{poll_until, ready, three_zones};
use crate::local::{LocalCluster, LocalSpec, lane_at};
use crate::output::print_line;

/// The message that a replica logs after receiving a snapshot.
const SNAPSHOT_MESSAGE: &str = "received a snapshot";
const BURST_INTERVAL: Duration = Duration::from_millis(5);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(300);
/// Time allowed for the four-node cluster to form.
const READY_TIMEOUT: Duration = Duration::from_secs(60);
/// Writes continue this long after catch-up, to check that the replica keeps up.
const KEEP_UP_PERIOD: Duration = Duration::from_secs(3);

/// Flags of `holdfast bench replica`.
#[derive(Debug, Clone, clap::Args)]
pub(super) struct ReplicaFlags {
    /// Entries to write while the replica is down.
    #[arg(long, default_value_t = 1_000_000, value_parser = clap::value_parser!(u64).range(1..=100_000_000))]
    entries: u64,
    /// Writes per second during catch-up.
    #[arg(long, default_value_t = 2_000, value_parser = clap::value_parser!(u64).range(1..=100_000))]
    rate: u64,
}

pub(super) async fn measure(program: &Path, flags: &ReplicaFlags, json: bool) -> Result<Value, BenchError> {
    let mut cluster = LocalCluster::start(program, &three_zones()).await?;
    ready(&cluster).await?;
    cluster.add(&LocalSpec::new("d1", "d", "1xt4")).await?;
    let replica = find_non_voter(&cluster).await?;
    cluster.kill_daemon(replica).await;
    fill(&cluster, flags.entries).await?;

    let before = RaftStatus::read(&cluster).await;
    let load = Load::start(&cluster, flags.rate)?;
    let began_us = OsClock.boot_us();
    cluster.restart(replica).await?;
    let lag_max = flags.rate / 20;
    let catching_up = async {
        while lag(&cluster, replica).await > lag_max {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    if tokio::time::timeout(CATCH_UP_TIMEOUT, catching_up).await.is_err() {
        return Err(BenchError::Void("the replica did not catch up".to_owned()));
    }
    let took_us = OsClock.boot_us().saturating_sub(began_us);
    tokio::time::sleep(KEEP_UP_PERIOD).await;
    let keeps_up = lag(&cluster, replica).await <= lag_max.max(flags.rate);
    let after = RaftStatus::read(&cluster).await;
    let (writes, failures) = load.end();
    let label = &cluster.nodes()[replica].spec.label;
    let log = std::fs::read_to_string(cluster.path().join(format!("{label}.log"))).unwrap_or_default();
    let snapshots = log.matches(SNAPSHOT_MESSAGE).count();
    let elections = after.term.saturating_sub(before.term) + u64::from(after.leader != before.leader);
    if !json {
        print_line(format_args!(
            "{} entries behind, {} concurrent writes/s: caught up in {} ms with {snapshots} snapshot(s), \
             {elections} election(s)",
            flags.entries,
            flags.rate,
            ms(took_us)
        ));
    }
    Ok(json!({
        "ok": keeps_up && elections == 0 && failures == 0 && snapshots <= 1,
        "entries": flags.entries, "caught_up_ms": ms(took_us), "snapshots": snapshots, "elections": elections,
        "writes_beside": writes, "failures": failures,
    }))
}

/// Returns the index of the non-voter, once it is ready.
async fn find_non_voter(cluster: &LocalCluster) -> Result<usize, BenchError> {
    let id = poll_until(
        cluster,
        &["nodes"],
        "three voters and one non-voter",
        READY_TIMEOUT,
        |list| {
            let list = list["nodes"].as_array()?;
            let voters = list.iter().filter(|node| node["voter"] == true).count();
            let other = list
                .iter()
                .find(|node| node["voter"] == false && node["status"] == "ready")?;
            let id = other["id"].as_str().map(str::to_owned);
            id.filter(|_| voters == 3)
        },
    )
    .await?;
    let index = cluster.index_of(&id);
    index.ok_or_else(|| BenchError::Void(format!("node {id} is not in this cluster")))
}

/// The leader's node index and the highest Raft term.
struct RaftStatus {
    leader: Option<usize>,
    term: u64,
}

impl RaftStatus {
    async fn read(cluster: &LocalCluster) -> Self {
        let mut status = Self { leader: None, term: 0 };
        for (index, node) in cluster.nodes().iter().enumerate() {
            let metrics = cluster.metrics(&node.address).await;
            status.term = status.term.max(metric(&metrics, "holdfast_raft_term"));
            if metric(&metrics, "holdfast_raft_is_leader") == 1 {
                status.leader = Some(index);
            }
        }
        status
    }
}

/// Returns how many applied entries the replica is behind the most advanced other node.
async fn lag(cluster: &LocalCluster, replica: usize) -> u64 {
    let applied = async |index: usize| {
        let metrics = cluster.metrics(&cluster.nodes()[index].address).await;
        metric(&metrics, "holdfast_applied_index")
    };
    let replica_applied = applied(replica).await;
    let others = (0..cluster.nodes().len()).filter(|index| *index != replica);
    let mut furthest = 0;
    for index in others {
        furthest = furthest.max(applied(index).await);
    }
    // A node that does not respond yet counts as having applied nothing.
    furthest.saturating_sub(replica_applied)
}

/// Background writes at a constant rate.
struct Load {
    writing: JoinHandle<()>,
    written: Arc<AtomicU64>,
    failed: Arc<AtomicU64>,
}

impl Load {
    fn start(cluster: &LocalCluster, rate: u64) -> Result<Self, BenchError> {
        let lane = lane_at(&cluster.credentials(), cluster.addresses()).map_err(BenchError::Void)?;
        let writer = Writer::Lane(lane);
        let (written, failed) = (Arc::new(AtomicU64::new(0)), Arc::new(AtomicU64::new(0)));
        let counts = (written.clone(), failed.clone());
        let writing = tokio::spawn(async move {
            let mut ticker = tokio::time::interval(BURST_INTERVAL);
            ticker.set_missed_tick_behavior(MissedTickBehavior::Burst);
            let (ticks_per_s, mut due) = (1_000 / BURST_INTERVAL.as_millis() as u64, 0);
            loop {
                ticker.tick().await;
                due += rate;
                for _ in 0..due / ticks_per_s {
                    let (writer, counts) = (writer.clone(), counts.clone());
                    tokio::spawn(async move {
                        let count = if writer.write().await { &counts.0 } else { &counts.1 };
                        count.fetch_add(1, Ordering::Relaxed);
                    });
                }
                due %= ticks_per_s;
            }
        });
        Ok(Self {
            writing,
            written,
            failed,
        })
    }

    /// Stops writing. Returns the counts of acknowledged and failed writes.
    fn end(self) -> (u64, u64) {
        self.writing.abort();
        let count = |count: &AtomicU64| count.load(Ordering::Relaxed);
        (count(&self.written), count(&self.failed))
    }
}
