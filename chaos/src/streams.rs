//! The proof run of the event stream: many subscribers, many events, through leaders that die and logs that are cut.
//!
//! Three production replicas run in this process, each on a runtime of its own that is torn down when the node is killed:
//! Raft log, machine, event log, ring, filters and streams are the product's, on a real disk, in real time, because the
//! interface runs on tokio. Only the network and the sockets are left out. Each subscriber speaks the client lane's frames
//! itself, and hides no repeat as the product's client would. The one rule: a leader counts as changed when another node
//! leads, and a log as compacted when every node has let events go.

mod node;
mod reader;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use holdfast_base::env::{Clock, OsClock};
use holdfast_consensus::Outcome as Proposed;
use holdfast_proto::command::{Command, Envelope};
use holdfast_proto::event::Event;
use holdfast_proto::id::NodeId;
use serde::Serialize;
use tokio::runtime::{Builder, Runtime};
use tokio::task::JoinHandle;
use tokio::time::timeout;

use self::node::Cluster;
use crate::check::reading::{Reading, judge};
use crate::workload::setup;

/// Events written as one batch.
const BATCH: u64 = 256;
/// Batches on their way at once.
const WRITERS: u64 = 8;
/// Longest wait for a batch; what became of it is not known then, and it is written again.
const ANSWER_WAIT: Duration = Duration::from_secs(2);
/// Time between two looks at how far the writers are.
const LOOK: Duration = Duration::from_millis(2);

/// How large a run is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Options {
    /// Subscribers.
    pub subscribers: u64,
    /// Events that are written.
    pub events: u64,
    /// How often the leader is killed.
    pub leader_changes: u64,
    /// How often every node lets its oldest events and log entries go.
    pub compactions: u64,
}

/// What came of it.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Outcome {
    /// What was missed, repeated or told in another order.
    pub violations: Vec<String>,
    /// Events that each subscriber was given: a write whose outcome was unknown may be two.
    pub events: u64,
    /// Events given to all subscribers together.
    pub deliveries: u64,
    /// Streams that were opened.
    pub connections: u64,
    /// Streams that ended because their node had let go of, or stepped over, what came next: another node had it.
    pub sent_elsewhere: u64,
    /// Leaders that died.
    pub leader_changes: u64,
    /// Compactions that let events go on every node.
    pub compactions: u64,
    /// How long it took.
    pub seconds: f64,
}

/// Why a run has no outcome.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct ProofError(pub(crate) String);

impl ProofError {
    fn of(error: impl std::fmt::Display) -> Self {
        Self(error.to_string())
    }
}

/// Runs it.
///
/// # Errors
/// When the nodes cannot be started, or no leader is found.
pub fn run(options: Options) -> Result<Outcome, ProofError> {
    let began_ms = OsClock.boot_ms();
    let mut cluster = Cluster::found()?;
    let crowd = Builder::new_multi_thread().worker_threads(2).enable_all().build();
    let crowd = crowd.map_err(ProofError::of)?;
    let positions: Arc<[AtomicU64]> = (0..options.subscribers).map(|_| AtomicU64::new(0)).collect();
    let readers: Vec<JoinHandle<reader::Account>> = (0..options.subscribers)
        .map(|number| crowd.spawn(reader::read(cluster.doors(), number, positions.clone(), options.events)))
        .collect();
    let written = Arc::new(AtomicU64::new(0));
    let next = Arc::new(AtomicU64::new(0));
    let writers: Vec<JoinHandle<()>> = (0..WRITERS)
        .map(|_| crowd.spawn(write(cluster.doors(), next.clone(), written.clone(), options.events)))
        .collect();
    let (mut leader_changes, mut compactions) = (0, 0);
    // Each falls in the middle of its part of the events.
    let due = |done: u64, all: u64| (2 * done + 1) * options.events / (2 * all.max(1));
    loop {
        let over = writers.iter().all(JoinHandle::is_finished);
        let now = written.load(Ordering::SeqCst);
        if leader_changes < options.leader_changes && now >= due(leader_changes, options.leader_changes) {
            cluster.change_leader()?;
            leader_changes += 1;
        } else if compactions < options.compactions && now >= due(compactions, options.compactions) {
            let slowest = positions.iter().map(|position| position.load(Ordering::SeqCst)).min();
            match cluster.compact(slowest.unwrap_or(0))? {
                true => compactions += 1,
                false if over => break,
                // Nobody has read a whole segment more than the last time.
                false => std::thread::sleep(LOOK * 50),
            }
        } else if over {
            break;
        } else {
            std::thread::sleep(LOOK);
        }
    }
    finish(&crowd, &cluster, options.events);
    let mut accounts = Vec::new();
    for reader in readers {
        accounts.push(crowd.block_on(reader).map_err(ProofError::of)?);
    }
    let readings: Vec<Reading> = accounts.iter().map(|account| account.reading.clone()).collect();
    let sum = |of: fn(&reader::Account) -> u64| -> u64 { accounts.iter().map(of).sum() };
    Ok(Outcome {
        violations: judge(&readings, options.events + 1),
        events: readings.first().map_or(0, Reading::events),
        deliveries: sum(|account| account.reading.events()),
        connections: sum(|account| account.connections),
        sent_elsewhere: sum(|account| account.sent_elsewhere),
        leader_changes,
        compactions,
        seconds: OsClock.boot_ms().saturating_sub(began_ms) as f64 / 1e3,
    })
}

/// Writes numbers until all are written; one whose outcome is not known is written again.
async fn write(doors: node::Doors, next: Arc<AtomicU64>, written: Arc<AtomicU64>, events: u64) {
    let mut place = 0;
    loop {
        let first = next.fetch_add(BATCH, Ordering::SeqCst);
        let mut numbers: Vec<u64> = (first..events.min(first + BATCH)).collect();
        if numbers.is_empty() {
            return;
        }
        let all = numbers.len() as u64;
        while !numbers.is_empty() {
            place += 1;
            let Some((node, propose)) = doors.leader(place) else {
                tokio::time::sleep(LOOK).await;
                continue;
            };
            let notes: Vec<Envelope> = numbers.iter().map(|number| note(node, *number)).collect();
            let bytes = notes.len() * 256;
            // A node that was killed answers nothing any more.
            let ends = timeout(ANSWER_WAIT, propose.propose_many(notes, bytes, false)).await;
            let mut ends = ends.unwrap_or_default().into_iter();
            numbers.retain(|_| !matches!(ends.next(), Some(Proposed::Applied { .. })));
        }
        written.fetch_add(all, Ordering::SeqCst);
    }
}

/// Writes the last number, which lets subscribers end.
fn finish(crowd: &Runtime, cluster: &Cluster, events: u64) {
    let (next, written) = (Arc::new(AtomicU64::new(events)), Arc::default());
    crowd.block_on(write(cluster.doors(), next, written, events + 1));
}

fn note(node: NodeId, number: u64) -> Envelope {
    let command = Command::Annotate {
        subject: setup::name("number"),
        text: number.to_string(),
    };
    setup::of_operator(node, command)
}

/// The number that an event carries.
fn number(event: &Event) -> Option<u64> {
    match event {
        Event::Annotated { text, .. } => text.parse().ok(),
        _ => None,
    }
}
