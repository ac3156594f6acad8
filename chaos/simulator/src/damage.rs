//! Disk fault scenarios: rollback, corruption, stalls, I/O errors and a full disk.
//!
//! Each scenario damages one disk in a cluster under load and asserts the expected reaction, in addition to the usual
//! checkers. Faults are injected below the `Disk` trait, so the replica has to detect them itself.

use std::time::Duration;

use holdfast_storage::disk::memory::Faults;
use openraft_rt::watch::WatchReceiver;

use crate::check::Violation;
use crate::runtime::{self, Host, Simulated};
use crate::world::cluster::Cluster;
use crate::world::judge::Judge;
use crate::world::{bootstrap, clients};

/// A disk fault scenario.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
pub enum Damage {
    /// The newest snapshot reads as zeros when the replica starts.
    Snapshot,
    /// A follower's disk is rolled back while the leader crashes.
    RolledBack,
    /// Only a follower's Raft log is rolled back.
    LogRolledBack,
    /// A write to a follower's log goes to the wrong offset but reports success.
    Misdirected,
    /// The leader's fsyncs take up to 4 s, for 30 s.
    Stalled,
    /// The leader's fsyncs fail.
    Failing,
    /// The leader's disk is temporarily full.
    Full,
}

/// The result of a scenario.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Outcome {
    /// Invariant violations.
    pub violations: Vec<Violation>,
    /// Leader changes after the fault, except the handovers that clients cause by draining the leader.
    pub elections: u64,
    /// Commands that were committed.
    pub commands: u64,
    /// Longest gap between commits after the fault.
    pub silence_ms: u64,
}

/// How long the cluster runs before and after the fault.
const RUN: Duration = Duration::from_secs(5);
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Long enough to keep a node down until it is explicitly restarted.
const DOWN_MS: u64 = 3_600_000;
/// Entries applied since the last snapshot: some, but too few to trigger the next.
const ENTRIES_SINCE_SNAPSHOT: std::ops::Range<u64> = 5..20;

/// Runs one scenario under one seed.
pub fn run(seed: u64, damage: Damage) -> Outcome {
    Simulated::seeded(seed).simulate(run_scenario(damage)).0
}

async fn run_scenario(damage: Damage) -> Outcome {
    let cluster = Cluster::new(3, 0, Judge::default(), None);
    bootstrap(&cluster, true).await;
    let clients: Vec<_> = (1..=4)
        .map(|number| runtime::spawn_on(Host(1_000 + number), clients::client(cluster.clone(), number)))
        .collect();
    runtime::sleep(RUN).await;
    let elections_before = cluster.judge.elections();
    let commit_gap = runtime::spawn_on(Host::WORLD, longest_commit_gap(cluster.clone()));
    match damage {
        Damage::Snapshot => snapshot(&cluster).await,
        Damage::RolledBack => rolled_back(&cluster).await,
        Damage::LogRolledBack => log_rolled_back(&cluster).await,
        Damage::Misdirected => misdirected(&cluster).await,
        Damage::Stalled => stalled(&cluster).await,
        Damage::Failing => {
            fail_leader_disk(&cluster, |_| Faults {
                fail_syncs: true,
                ..Faults::default()
            })
            .await
        }
        Damage::Full => {
            fail_leader_disk(&cluster, |used| Faults {
                capacity_bytes: Some(used),
                ..Faults::default()
            })
            .await
        }
    }
    runtime::sleep(RUN).await;
    let elections = cluster.judge.elections() - elections_before;
    cluster.close();
    for client in clients {
        // The runtime records client panics, which are reported below.
        let _ = client.await;
    }
    cluster.quiesce();
    converge(&cluster).await;
    for panic in runtime::panics() {
        let text = format!("on host {}: {}", panic.host.0, panic.text);
        cluster.judge.violate("panic", text);
    }
    let commit_gap_ms = commit_gap.await.unwrap_or(u64::MAX);
    let mut results = cluster.judge.finish();
    results
        .violations
        .extend(results.undecided.into_iter().map(|text| Violation {
            checker: "undecided",
            text,
        }));
    let (counts, violations) = (results.counts, results.violations);
    Outcome {
        violations,
        elections,
        commands: counts.commands,
        silence_ms: commit_gap_ms,
    }
}

/// Polls until a condition holds. Records a violation on timeout.
async fn wait(cluster: &Cluster, what: &'static str, mut condition: impl FnMut() -> bool) {
    let deadline_ns = runtime::true_now_ns() + u64::try_from(WAIT_TIMEOUT.as_nanos()).unwrap_or(u64::MAX);
    while !condition() {
        if runtime::true_now_ns() > deadline_ns {
            return cluster
                .judge
                .violate("damage", format!("timed out waiting until {what}"));
        }
        runtime::sleep(POLL_INTERVAL).await;
    }
}

/// Returns the longest gap between commits, in ms, until the cluster is closed to clients.
async fn longest_commit_gap(cluster: Cluster) -> u64 {
    let (mut applied_index, mut since_ns, mut longest_ns) = (cluster.judge.applied_index(), runtime::true_now_ns(), 0);
    while !cluster.is_closed() {
        runtime::sleep(POLL_INTERVAL).await;
        let (now, now_ns) = (cluster.judge.applied_index(), runtime::true_now_ns());
        longest_ns = longest_ns.max(now_ns - since_ns);
        if now > applied_index {
            (applied_index, since_ns) = (now, now_ns);
        }
    }
    longest_ns / 1_000_000
}

async fn leader(cluster: &Cluster) -> usize {
    wait(cluster, "a leader was elected", || cluster.leader().is_some()).await;
    cluster.leader().unwrap_or(0)
}

async fn snapshot(cluster: &Cluster) {
    let index = (leader(cluster).await + 1) % cluster.machines.len();
    let machine = &cluster.machines[index];
    let reached = cluster.judge.applied_index();
    // Long enough to take two snapshots and compact the log up to the older one.
    wait(cluster, "three more snapshots could be taken", || {
        cluster.judge.applied_index() > reached + 700
    })
    .await;
    cluster.crash(index, true, DOWN_MS);
    if !machine.disk.damage_newest_snapshot() {
        cluster
            .judge
            .violate("damage", "there was no snapshot to fall back to".to_owned());
    }
    cluster.start(index);
    wait(cluster, "the replica started from the previous snapshot", || {
        machine.live().is_some()
    })
    .await;
}

async fn rolled_back(cluster: &Cluster) {
    let leader = leader(cluster).await;
    let index = (leader + 1) % cluster.machines.len();
    let machine = &cluster.machines[index];
    let image = machine.disk.image();
    runtime::sleep(RUN).await;
    cluster.judge.expect_data_loss(machine.id);
    // Crash the leader too, so that only the third replica can detect the rollback.
    cluster.crash(leader, false, 3_000);
    cluster.crash(index, true, DOWN_MS);
    machine.disk.restore(&image);
    cluster.start(index);
    wait(cluster, "the disk rollback was detected", || {
        cluster.judge.detected_data_loss(machine.id)
    })
    .await;
    cluster.crash(index, true, DOWN_MS);
}

async fn log_rolled_back(cluster: &Cluster) {
    let index = (leader(cluster).await + 1) % cluster.machines.len();
    let machine = &cluster.machines[index];
    let image = machine.disk.image();
    runtime::sleep(RUN).await;
    // An up-to-date snapshot would make the lost log entries unnecessary.
    wait(cluster, "the log was ahead of the snapshot", || {
        machine.live().is_some_and(|live| {
            let metrics = live.replica.raft().metrics().borrow_watched().clone();
            let ends = metrics.last_applied.zip(metrics.snapshot);
            ends.is_some_and(|(applied, snapshot)| ENTRIES_SINCE_SNAPSHOT.contains(&(applied.index - snapshot.index)))
        })
    })
    .await;
    cluster.judge.expect_data_loss(machine.id);
    cluster.crash(index, true, DOWN_MS);
    let now = machine.disk.image();
    machine
        .disk
        .restore(&image.with(&now, |path| !path.starts_with("/raft")));
    cluster.start(index);
    wait(cluster, "the log rollback was detected", || {
        cluster.judge.detected_data_loss(machine.id)
    })
    .await;
    cluster.crash(index, true, DOWN_MS);
}

async fn misdirected(cluster: &Cluster) {
    let index = (leader(cluster).await + 1) % cluster.machines.len();
    let machine = &cluster.machines[index];
    cluster.judge.expect_data_loss(machine.id);
    machine.disk.misdirect_next_write();
    wait(cluster, "a write was misdirected", || !machine.disk.will_misdirect()).await;
    // Allow a few more writes, but not a snapshot that would cover the hole.
    runtime::sleep(POLL_INTERVAL).await;
    cluster.crash(index, true, DOWN_MS);
    cluster.start(index);
    wait(cluster, "the hole in the log was found", || {
        cluster.judge.detected_data_loss(machine.id)
    })
    .await;
    cluster.crash(index, true, DOWN_MS);
}

async fn stalled(cluster: &Cluster) {
    let disk = cluster.machines[leader(cluster).await].disk.clone();
    disk.set_sync_us_max(Some(4_000_000));
    runtime::sleep(Duration::from_secs(30)).await;
    disk.set_sync_us_max(None);
}

/// Fails the leader's disk. Its replica must stop, be replaced as leader, and restart once the disk is repaired.
async fn fail_leader_disk(cluster: &Cluster, faults: impl Fn(u64) -> Faults) {
    let index = leader(cluster).await;
    let machine = &cluster.machines[index];
    machine.disk.set_faults(faults(machine.disk.used()));
    let has_stopped = || machine.live().is_none_or(|live| live.has_stopped());
    wait(cluster, "the replica on the broken disk stopped", has_stopped).await;
    // In production, the process exits when its replica stops.
    cluster.crash(index, false, DOWN_MS);
    wait(cluster, "another replica became leader", || cluster.leader().is_some()).await;
    machine.disk.set_faults(Faults::default());
    cluster.start(index);
    wait(cluster, "the replica started again", || machine.live().is_some()).await;
}

/// Waits until every replica has applied the commit index, except those with detected data loss.
async fn converge(cluster: &Cluster) {
    wait(cluster, "the replicas converged", || {
        let applied_index = cluster.judge.applied_index();
        let caught_up = |machine: &crate::world::cluster::Machine| {
            cluster.judge.detected_data_loss(machine.id)
                || machine
                    .live()
                    .is_some_and(|live| live.state().applied.index == applied_index)
        };
        cluster.machines.iter().all(caught_up)
    })
    .await;
}
