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
use crate::demo::{ready, three_zones, until};
use crate::local::{LocalCluster, LocalSpec, lane_at};
use crate::output::tell;

/// The message that a replica logs after receiving a snapshot.
const TAKEN_IN: &str = "received a snapshot";
const BEAT: Duration = Duration::from_millis(5);
const LOOK_EVERY: Duration = Duration::from_millis(50);
const CAUGHT_UP_WITHIN: Duration = Duration::from_secs(300);
/// Time allowed for the four-node cluster to form.
const READY_WITHIN: Duration = Duration::from_secs(60);
/// Writes continue this long after catch-up, to check that the replica keeps up.
const STAYS: Duration = Duration::from_secs(3);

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
    let behind = without_vote(&cluster).await?;
    cluster.kill_daemon(behind).await;
    fill(&cluster, flags.entries).await?;

    let before = Standing::read(&cluster).await;
    let load = Load::start(&cluster, flags.rate)?;
    let began_us = OsClock.boot_us();
    cluster.restart(behind).await?;
    let near = flags.rate / 20;
    let catching_up = async {
        while lag(&cluster, behind).await > near {
            tokio::time::sleep(LOOK_EVERY).await;
        }
    };
    if tokio::time::timeout(CAUGHT_UP_WITHIN, catching_up).await.is_err() {
        return Err(BenchError::Void("the replica did not catch up".to_owned()));
    }
    let took_us = OsClock.boot_us().saturating_sub(began_us);
    tokio::time::sleep(STAYS).await;
    let stays = lag(&cluster, behind).await <= near.max(flags.rate);
    let after = Standing::read(&cluster).await;
    let (writes, failures) = load.end();
    let label = &cluster.nodes()[behind].spec.label;
    let log = std::fs::read_to_string(cluster.path().join(format!("{label}.log"))).unwrap_or_default();
    let snapshots = log.matches(TAKEN_IN).count();
    let elections = after.term.saturating_sub(before.term) + u64::from(after.leader != before.leader);
    if !json {
        tell(format_args!(
            "{} entries behind, {} concurrent writes/s: caught up in {} ms with {snapshots} snapshot(s), \
             {elections} election(s)",
            flags.entries,
            flags.rate,
            ms(took_us)
        ));
    }
    Ok(json!({
        "ok": stays && elections == 0 && failures == 0 && snapshots <= 1,
        "entries": flags.entries, "caught_up_ms": ms(took_us), "snapshots": snapshots, "elections": elections,
        "writes_beside": writes, "failures": failures,
    }))
}

/// Returns the index of the non-voter, once it is ready.
async fn without_vote(cluster: &LocalCluster) -> Result<usize, BenchError> {
    let id = until(
        cluster,
        &["nodes"],
        "three voters and one non-voter",
        READY_WITHIN,
        |list| {
            let list = list["nodes"].as_array()?;
            let votes = list.iter().filter(|node| node["voter"] == true).count();
            let other = list
                .iter()
                .find(|node| node["voter"] == false && node["status"] == "ready")?;
            let id = other["id"].as_str().map(str::to_owned);
            id.filter(|_| votes == 3)
        },
    )
    .await?;
    let place = cluster.index_of(&id);
    place.ok_or_else(|| BenchError::Void(format!("node {id} is not in this cluster")))
}

/// The leader's node index and the highest Raft term.
struct Standing {
    leader: Option<usize>,
    term: u64,
}

impl Standing {
    async fn read(cluster: &LocalCluster) -> Self {
        let mut standing = Self { leader: None, term: 0 };
        for (place, node) in cluster.nodes().iter().enumerate() {
            let told = cluster.metrics(&node.address).await;
            standing.term = standing.term.max(metric(&told, "holdfast_raft_term"));
            if metric(&told, "holdfast_raft_is_leader") == 1 {
                standing.leader = Some(place);
            }
        }
        standing
    }
}

/// Returns how many applied entries the replica is behind the most advanced other node.
async fn lag(cluster: &LocalCluster, behind: usize) -> u64 {
    let applied = async |place: usize| {
        let told = cluster.metrics(&cluster.nodes()[place].address).await;
        metric(&told, "holdfast_applied_index")
    };
    let own = applied(behind).await;
    let others = (0..cluster.nodes().len()).filter(|place| *place != behind);
    let mut furthest = 0;
    for place in others {
        furthest = furthest.max(applied(place).await);
    }
    // A node that does not respond yet counts as having applied nothing.
    furthest.saturating_sub(own)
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
            let mut beat = tokio::time::interval(BEAT);
            beat.set_missed_tick_behavior(MissedTickBehavior::Burst);
            let (beats_per_s, mut due) = (1_000 / BEAT.as_millis() as u64, 0);
            loop {
                beat.tick().await;
                due += rate;
                for _ in 0..due / beats_per_s {
                    let (writer, counts) = (writer.clone(), counts.clone());
                    tokio::spawn(async move {
                        let count = if writer.write().await { &counts.0 } else { &counts.1 };
                        count.fetch_add(1, Ordering::Relaxed);
                    });
                }
                due %= beats_per_s;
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
