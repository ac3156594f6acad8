//! Writes elections, node losses, failovers, frozen workloads and GPU faults to the daemon's log.
//!
//! A node lease is a node's liveness lease, which the leader renews. If it expires, the node's workloads are frozen.
//! Any other lease is a tenant's rental of GPUs.
//!
//! [`events`] describes committed events. [`contact`] covers local observations, which are all that a node without a
//! quorum has.

mod contact;
mod events;
mod unrenewed;

use std::sync::{Arc, Weak};
use std::time::Duration;

use holdfast_consensus::leadership::Lead;
use holdfast_executor::worker::Worker;
use holdfast_proto::command::by_node;
use holdfast_proto::id::NodeId;
use holdfast_proto::limits::NODE_TTL_MS;
use holdfast_proto::node_lease::NodeLeaseAction;
use holdfast_proto::version::RESILIENCE;
use holdfast_storage::machine::State;
use tokio::task::JoinSet;

use self::contact::{ConnectivityLog, Observation};
use self::unrenewed::{AdoptedWorkloads, Stall};
use crate::context::{NodeLeaseDriver, Shared};

/// Events read at once.
const BATCH: usize = 1_024;
/// A leader counts as reachable for this long after its last message.
const LEADER_TIMEOUT_MS: u64 = 2_000;
/// Poll interval while the node lease is not valid. While it is valid, the task sleeps until its expiry.
const RECHECK_MS: u64 = 250;
/// An event that is applied later than this, as after a partition, is logged with its own time.
const LATE_MS: u64 = 5_000;
/// How long shutdown waits to commit its announcement, which only affects logging.
const ANNOUNCE_TIMEOUT: Duration = Duration::from_millis(500);
/// Nodes or leases named in one line.
const NAMED_MAX: usize = 8;

#[derive(Debug, PartialEq, Eq)]
struct Line {
    is_fault: bool,
    text: String,
}

impl Line {
    fn log(&self) {
        match self.is_fault {
            true => tracing::warn!("{}", self.text),
            false => tracing::info!("{}", self.text),
        }
    }
}

/// Logs until the returned tasks are dropped.
pub fn start(shared: &Shared, driver: &Arc<NodeLeaseDriver>, worker: &Arc<Worker>) -> JoinSet<Option<()>> {
    let mut tasks = JoinSet::new();
    tasks.spawn(follow_events(shared.clone()));
    tasks.spawn(follow_contact(
        shared.clone(),
        Arc::downgrade(driver),
        Arc::downgrade(worker),
    ));
    tasks
}

/// Announces a non-voter's orderly stop, so that the voters do not log it as a loss. A voter announces its own anyway.
pub async fn announce_stop(shared: &Shared) {
    // The announcement needs a recent enough cluster version (`level`).
    let should_announce =
        |state: &State| state.cluster.level >= RESILIENCE && !state.cluster.voters.contains(&shared.me);
    if should_announce(&(shared.state)()) {
        let stopping = by_node(
            shared.me,
            NodeLeaseAction::Stopping(shared.me, shared.incarnation).into(),
        );
        let _ = tokio::time::timeout(ANNOUNCE_TIMEOUT, shared.propose.propose(stopping)).await;
    }
}

/// Logs the incidents among newly committed events.
async fn follow_events(shared: Shared) -> Option<()> {
    let mut workload_changes = shared.source.arranged();
    let incarnation = || (shared.state)().nodes.get(&shared.me)?.incarnation;
    // Until this daemon leads or has registered, the replica is replaying history.
    while !shared.replica.leadership().own_term_applied && incarnation() != Some(shared.incarnation) {
        workload_changes.changed().await?;
    }
    let (mut cursor, mut describer) = ((shared.state)().cluster.cursor, events::Describer::default());
    loop {
        let state = (shared.state)();
        let records = match shared.source.recent_events(cursor, BATCH) {
            Some(records) => records,
            None => {
                let source = shared.source.clone();
                let read = tokio::task::spawn_blocking(move || source.events(cursor, BATCH));
                // A snapshot may have skipped them.
                read.await.ok()?.unwrap_or_default()
            }
        };
        let newest = state.cluster.cursor;
        for record in records.iter().take_while(|record| record.cursor <= newest) {
            if let Some(mut line) = describer.line(&state, shared.me, record) {
                if shared.replica.clock().time().since(record.at).0 > LATE_MS {
                    line.text += &format!(" (at {})", record.at);
                }
                line.log();
            }
        }
        cursor = records.last().map_or(newest, |last| last.cursor.min(newest));
        // Holding a state across the wait would pin its copy of every map.
        drop((state, records));
        if cursor == newest {
            workload_changes.changed().await?;
        }
    }
}

/// Logs when this node loses or regains its leader, its quorum or its node lease, and which workloads that froze.
async fn follow_contact(shared: Shared, driver: Weak<NodeLeaseDriver>, worker: Weak<Worker>) -> Option<()> {
    let mut connectivity = ConnectivityLog::default();
    // Workloads outlive a daemon restart, and this daemon has adopted them. It does not know their old deadlines, so it
    // detects their freezes separately, from the frozen time that they report.
    let (mut stall, mut adopted) = (Stall::default(), AdoptedWorkloads::new(worker.upgrade()?.live_runs()));
    loop {
        let (now_ms, leadership) = (shared.clock.boot_ms(), shared.replica.leadership());
        let (is_renewed, node_lease_expiry_ms) = driver
            .upgrade()
            .map(|driver| (driver.has_valid_lease(), driver.deadline_ms()))?;
        let is_leader_reachable = shared
            .replica
            .last_contact_ms_ago()
            .is_some_and(|ms| ms < LEADER_TIMEOUT_MS);
        // A leader that sends heartbeats, but neither renews nor commits, has lost its quorum.
        let is_waiting = is_leader_reachable && !is_renewed && !leadership.is_self;
        let stalled_ms = stall.since_ms(now_ms, is_waiting, (shared.state)().applied.index);
        shared.replica.set_stalled(stalled_ms);
        let workloads = worker.upgrade()?.live_runs();
        if let Some(line) = adopted.line(now_ms, is_renewed, &workloads) {
            line.log();
        }
        let observation = Observation {
            now_ms,
            leader: leadership.leader.map(|leader| (leader, leadership.term)),
            has_quorum: is_renewed || (is_leader_reachable && stalled_ms.is_none()),
            node_lease_expiry_ms,
            leases: workloads.iter().map(|workload| workload.lease).collect(),
        };
        connectivity
            .lines(&(shared.state)(), &observation)
            .iter()
            .for_each(Line::log);
        let left_ms = node_lease_expiry_ms
            .filter(|_| is_renewed)
            .map(|ms| ms.saturating_sub(now_ms));
        let pause = Duration::from_millis(left_ms.map_or(RECHECK_MS, |ms| ms.clamp(1, NODE_TTL_MS)));
        let _ = tokio::time::timeout(pause, shared.replica.changed(leadership)).await;
    }
}

/// Returns a node's name, or its ID if the node is unknown.
fn label(state: &State, node: NodeId) -> String {
    let known = state.nodes.get(&node);
    known.map_or_else(|| node.to_string(), |node| node.spec.label.to_string())
}

/// Joins the first `NAMED_MAX` names and counts the rest.
fn list(all: impl Iterator<Item = String>) -> String {
    let mut all = all.fuse();
    let named = Vec::from_iter(all.by_ref().take(NAMED_MAX)).join(", ");
    match all.count() {
        0 => named,
        more => format!("{named} and {more} more"),
    }
}
