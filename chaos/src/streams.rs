//! Stress test of event streams: many subscribers read many events across leader kills and log compactions.
//!
//! Three production replicas run in this process, each on its own runtime, which is shut down to kill the node. They
//! use a real disk and real time, because the API runs on tokio. Only the network is in memory. Subscribers speak the
//! client lane's frame protocol directly, because the production client would hide duplicates.
//!
//! A leader change counts once another node leads, and a compaction once every node has deleted events.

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
use crate::check::delivery::{DeliveryRecord, verify};
use crate::workload::setup;

/// Events written as one batch.
const BATCH: u64 = 256;
/// Concurrent writers, each with one batch in flight.
const WRITERS: u64 = 8;
/// After this time a batch's outcome is unknown, and it is retried.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// The size of a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Options {
    /// Number of subscribers.
    pub subscribers: u64,
    /// Number of events to write.
    pub events: u64,
    /// Number of leader kills.
    pub leader_changes: u64,
    /// Number of times that every node compacts its event log and Raft log.
    pub compactions: u64,
}

/// The result of a run.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Outcome {
    /// Gaps, duplicates and reorderings.
    pub violations: Vec<String>,
    /// Events delivered to each subscriber. A retried write may have produced two.
    pub events: u64,
    /// Events delivered to all subscribers in total.
    pub deliveries: u64,
    /// Streams that were opened.
    pub connections: u64,
    /// Streams that had to move to another node, because theirs had compacted the next events or skipped them by
    /// installing a snapshot.
    pub sent_elsewhere: u64,
    /// Leaders killed.
    pub leader_changes: u64,
    /// Compactions that deleted events on every node.
    pub compactions: u64,
    /// Elapsed time.
    pub seconds: f64,
}

/// An error that prevented the run from completing.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct StressError(pub(crate) String);

impl StressError {
    fn of(error: impl std::fmt::Display) -> Self {
        Self(error.to_string())
    }
}

/// Runs the stress test.
///
/// # Errors
/// When the nodes cannot be started, or no leader is found.
pub fn run(options: Options) -> Result<Outcome, StressError> {
    let began_ms = OsClock.boot_ms();
    let mut cluster = Cluster::bootstrap()?;
    let runtime = Builder::new_multi_thread().worker_threads(2).enable_all().build();
    let runtime = runtime.map_err(StressError::of)?;
    let positions: Arc<[AtomicU64]> = (0..options.subscribers).map(|_| AtomicU64::new(0)).collect();
    let readers: Vec<JoinHandle<reader::SubscriberResult>> = (0..options.subscribers)
        .map(|number| {
            runtime.spawn(reader::read(
                cluster.handle(),
                number,
                positions.clone(),
                options.events,
            ))
        })
        .collect();
    let written = Arc::new(AtomicU64::new(0));
    let next = Arc::new(AtomicU64::new(0));
    let writers: Vec<JoinHandle<()>> = (0..WRITERS)
        .map(|_| runtime.spawn(write(cluster.handle(), next.clone(), written.clone(), options.events)))
        .collect();
    let (mut leader_changes, mut compactions) = (0, 0);
    // Spread faults evenly: split the events into `total` intervals, and fire in the middle of each.
    let due = |done: u64, total: u64| (2 * done + 1) * options.events / (2 * total.max(1));
    loop {
        let writers_done = writers.iter().all(JoinHandle::is_finished);
        let now = written.load(Ordering::SeqCst);
        if leader_changes < options.leader_changes && now >= due(leader_changes, options.leader_changes) {
            cluster.change_leader()?;
            leader_changes += 1;
        } else if compactions < options.compactions && now >= due(compactions, options.compactions) {
            let slowest = positions.iter().map(|position| position.load(Ordering::SeqCst)).min();
            match cluster.compact(slowest.unwrap_or(0))? {
                true => compactions += 1,
                false if writers_done => break,
                // The slowest subscriber has not advanced by a full segment since the last compaction.
                false => std::thread::sleep(POLL_INTERVAL * 50),
            }
        } else if writers_done {
            break;
        } else {
            std::thread::sleep(POLL_INTERVAL);
        }
    }
    finish(&runtime, &cluster, options.events);
    let mut results = Vec::new();
    for reader in readers {
        results.push(runtime.block_on(reader).map_err(StressError::of)?);
    }
    let records: Vec<DeliveryRecord> = results.iter().map(|result| result.deliveries.clone()).collect();
    let sum = |of: fn(&reader::SubscriberResult) -> u64| -> u64 { results.iter().map(of).sum() };
    Ok(Outcome {
        violations: verify(&records, options.events + 1),
        events: records.first().map_or(0, DeliveryRecord::events),
        deliveries: sum(|result| result.deliveries.events()),
        connections: sum(|result| result.connections),
        sent_elsewhere: sum(|result| result.redirects),
        leader_changes,
        compactions,
        seconds: OsClock.boot_ms().saturating_sub(began_ms) as f64 / 1e3,
    })
}

/// Writes numbered events in batches until none are left, retrying any that were not confirmed.
async fn write(nodes: node::ClusterHandle, next: Arc<AtomicU64>, written: Arc<AtomicU64>, events: u64) {
    let mut attempt = 0;
    loop {
        let first = next.fetch_add(BATCH, Ordering::SeqCst);
        let mut numbers: Vec<u64> = (first..events.min(first + BATCH)).collect();
        if numbers.is_empty() {
            return;
        }
        let total = numbers.len() as u64;
        while !numbers.is_empty() {
            attempt += 1;
            let Some((node, propose)) = nodes.leader(attempt) else {
                tokio::time::sleep(POLL_INTERVAL).await;
                continue;
            };
            let notes: Vec<Envelope> = numbers.iter().map(|number| note(node, *number)).collect();
            let bytes = notes.len() * 256;
            // A killed node never responds.
            let outcomes = timeout(PROPOSE_TIMEOUT, propose.propose_many(notes, bytes, false)).await;
            let mut outcomes = outcomes.unwrap_or_default().into_iter();
            numbers.retain(|_| !matches!(outcomes.next(), Some(Proposed::Applied { .. })));
        }
        written.fetch_add(total, Ordering::SeqCst);
    }
}

/// Writes the sentinel number at which subscribers stop.
fn finish(runtime: &Runtime, cluster: &Cluster, events: u64) {
    let (next, written) = (Arc::new(AtomicU64::new(events)), Arc::default());
    runtime.block_on(write(cluster.handle(), next, written, events + 1));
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

released_names!(streams);
