//! Copies a draining node's logs to a replica that stays, and finds the copies for readers.
//!
//! The leader polls the node before it finishes the drain. Copies are stored logs, so they expire and are evicted like any other.
//! The state does not record them. A worker holds none, because it is not trusted with another node's logs.
//!
//! `cluster.level` is the cluster version, and `applied.stamp` is the cluster time of the last applied entry.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File};
use std::io::{self, Read};
use std::os::unix::fs::{DirBuilderExt, FileExt};
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use futures_util::future::join_all;
use holdfast_executor::log_store::copies::{self, Log};
use holdfast_proto::fleet::StepPhase;
use holdfast_proto::id::{Epoch, LeaseId, NodeId};
use holdfast_proto::node::{NodeRole, NodeStatus};
use holdfast_proto::time::Timestamp;
use holdfast_proto::version::RESILIENCE;
use holdfast_storage::machine::State;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use super::{Request, call, call_all};
use crate::admission::Work;
use crate::context::JobContext;
use crate::lock;
use crate::scratch::{Disk, discard};

/// Longest time that a drain waits for logs.
const WAIT_MAX_MS: u64 = 600_000;
/// Failures after which copying or polling ends.
const FAILURES_MAX: usize = 5;
/// Time between two polls. Most copies take less.
const POLL_EVERY: Duration = Duration::from_millis(100);
/// Backoff after a failure.
const BACKOFF: Duration = Duration::from_millis(500);
/// Timeout of a request to many nodes, some of which may be powered off.
const BROADCAST_TIMEOUT: Duration = Duration::from_secs(3);
/// One small chunk is in flight at a time, because control requests share a socket with Raft.
const CHUNK_BYTES: u64 = 256 << 10;

/// By local node and draining node, so that nodes in one process do not wait for each other's task.
static HANDOVERS: Mutex<BTreeMap<(NodeId, NodeId), Handover>> = Mutex::new(BTreeMap::new());
/// For each node, the last drain in which it copied all its logs.
static COPIED: Mutex<BTreeMap<NodeId, Timestamp>> = Mutex::new(BTreeMap::new());

struct Handover {
    drain: Timestamp,
    started_ms: u64,
    /// Copies this node's logs, or polls another node.
    task: JoinHandle<()>,
}

#[derive(Clone, Serialize, Deserialize)]
pub(crate) enum Message {
    /// One step of copying a log. Returns whether the receiver has the whole log.
    Store(Log, Step),
    /// The sender has copied all its logs in this drain.
    Copied(Timestamp),
    /// Returns how complete the copy of that placement's log is here; 0 without one.
    Count(NodeId, LeaseId, Epoch),
}

#[derive(Clone, Serialize, Deserialize)]
pub(crate) enum Step {
    Begin,
    Write { name: String, offset: u64, base64: String },
    Commit { bytes: u64 },
}

/// Identifies a node's drain by its deadline, so that draining again retries the copy.
fn drain_of(state: &State, node: NodeId) -> Option<Timestamp> {
    state.drains.get(&node).map(|drain| drain.until)
}

/// The nodes that are up and may hold copies of the logs of `origin`.
fn replicas(state: &State, origin: NodeId) -> Vec<NodeId> {
    let stores = state.present_nodes().filter(|node| node.spec.role != NodeRole::Witness);
    let nodes = stores.map(|node| node.spec.node);
    nodes
        .filter(|node| *node != origin && state.may_vote(*node) && state.is_up(*node))
        .collect()
}

/// Whether a node's drain must wait for its logs. The first call starts the copy.
pub(crate) fn hand_over(context: &Arc<JobContext>, node: NodeId) -> bool {
    let (state, now_ms) = ((context.state)(), context.clock.boot_ms());
    let Some(drain) = drain_of(&state, node) else {
        return false;
    };
    // After rolling maintenance the node returns with its disk, so its logs need no copy.
    let mut steps = state.maintenance().into_iter().flat_map(|run| &run.steps);
    let will_return = steps.any(|step| step.node == node && step.phase == StepPhase::Draining);
    // A node that its provider has terminated would only make each poll time out.
    if state.cluster.level < RESILIENCE || will_return || state.status_of(node) != NodeStatus::Ready {
        return false;
    }
    if !state.leases_on(node).is_empty() {
        return true;
    }
    let mut handovers = lock(&HANDOVERS);
    handovers.retain(|(me, node), one| {
        *me != context.node || !one.task.is_finished() || drain_of(&state, *node) == Some(one.drain)
    });
    let handover = handovers.entry((context.node, node)).or_insert_with(|| Handover {
        drain,
        started_ms: now_ms,
        task: match node == context.node {
            true => context.runtime.spawn(copy(context.clone(), drain)),
            false => context.runtime.spawn(poll(context.clone(), node, drain)),
        },
    });
    // The task of an earlier drain is about to end, and is then replaced.
    let is_pending = handover.drain != drain || !handover.task.is_finished();
    is_pending && now_ms < handover.started_ms + WAIT_MAX_MS
}

async fn poll(context: Arc<JobContext>, node: NodeId, drain: Timestamp) {
    let mut failures = 0;
    while failures < FAILURES_MAX && drain_of(&(context.state)(), node) == Some(drain) {
        let index = (context.state)().applied.index;
        match call(&context, node, index, &Request::HandOverLogs).await {
            Ok(Value::Bool(false)) => return,
            Ok(_) => failures = 0,
            Err(_) => failures += 1,
        }
        sleep(if failures == 0 { POLL_EVERY } else { BACKOFF }).await;
    }
}

async fn copy(context: Arc<JobContext>, drain: Timestamp) {
    let copied = context
        .blocking(Work::Own, move |context| copy_all(context, drain))
        .await;
    if let Err(error) = &copied {
        tracing::warn!(%error, "cannot copy workload logs to another node");
    }
    if !copied.unwrap_or(false) {
        return;
    }
    // Any node may be queried about the drain after this one is powered off.
    let announced = call_all::<Value>(context, Request::Logs(Message::Copied(drain)));
    let _ = timeout(BROADCAST_TIMEOUT, announced).await;
}

/// Sends all logs to one replica, and to the next after a failure. Blocks.
///
/// Returns false if the drain has changed, or no replica stays to take the logs. Neither is a fault.
fn copy_all(context: &JobContext, drain: Timestamp) -> io::Result<bool> {
    let mut result = Ok(());
    for attempt in 0..FAILURES_MAX {
        let state = (context.state)();
        if drain_of(&state, context.node) != Some(drain) {
            return Ok(false);
        }
        let mut targets = replicas(&state, context.node);
        targets.retain(|node| !state.is_departing(*node));
        // Starting at this node's successor spreads the copies of different nodes.
        let first = targets.partition_point(|node| *node < context.node);
        let target = targets.iter().cycle().nth(first + attempt).copied();
        let logs = copies::all(&context.runs, state.cluster.era, context.node, state.applied.stamp);
        drop(state);
        let Some(target) = target else {
            return Ok(logs.is_empty());
        };
        result = logs
            .iter()
            .try_for_each(|(log, directory)| send(context, target, drain, *log, directory));
        if result.is_ok() {
            break;
        }
        std::thread::sleep(BACKOFF);
    }
    result.map(|()| true)
}

fn send(context: &JobContext, target: NodeId, drain: Timestamp, log: Log, directory: &Path) -> io::Result<()> {
    let store = |step: Step| -> io::Result<Value> {
        if drain_of(&(context.state)(), context.node) != Some(drain) {
            return Err(io::Error::other("the drain was cancelled or restarted"));
        }
        let (index, request) = (
            (context.state)().applied.index,
            Request::Logs(Message::Store(log, step)),
        );
        context
            .runtime
            .block_on(call(context, target, index, &request))
            .map_err(io::Error::other)
    };
    if store(Step::Begin)? == Value::Bool(true) {
        return Ok(());
    }
    let mut bytes = 0;
    for name in copies::files(directory)? {
        let (file, mut offset) = (File::open(directory.join(&name))?, 0);
        loop {
            let mut chunk = Vec::new();
            let read = (&file).take(CHUNK_BYTES).read_to_end(&mut chunk)? as u64;
            let (name, base64) = (name.clone(), STANDARD.encode(chunk));
            store(Step::Write { name, offset, base64 })?;
            offset += read;
            if read < CHUNK_BYTES {
                break;
            }
        }
        bytes += offset;
    }
    store(Step::Commit { bytes }).map(drop)
}

pub(super) fn respond(context: &JobContext, state: &State, from: NodeId, message: Message) -> io::Result<Value> {
    match message {
        Message::Store(log, step) => {
            if !state.drains.contains_key(&from) || (log.origin != from && !state.may_vote(from)) {
                return Err(io::Error::other("the sender may not hand over this log"));
            }
            let is_stored = receive(context, state, from, log, step)?;
            // Checked last: this node's own drain may have listed its logs before this one arrived.
            match (context.state)().is_departing(context.node) {
                true => Err(io::Error::other("the receiving node is draining too")),
                false => Ok(json!(is_stored)),
            }
        }
        Message::Copied(drain) => {
            let mut copied = lock(&COPIED);
            copied.retain(|node, _| state.drains.contains_key(node));
            copied.insert(from, drain);
            Ok(Value::Null)
        }
        Message::Count(origin, lease, epoch) => Ok(json!(count(context, origin, lease, epoch))),
    }
}

fn receive(context: &JobContext, state: &State, from: NodeId, log: Log, step: Step) -> io::Result<bool> {
    let (staged, stored) = log.directories(&context.runs, state.cluster.era, from);
    // An empty copy may be an evicted one, of which the sender has the original.
    if size_of(&stored) > 0 {
        return Ok(true);
    }
    // Under disk pressure, the copy would be the first thing to be evicted.
    if !Disk::of(context).can_cache(CHUNK_BYTES) {
        return Err(io::ErrorKind::StorageFull.into());
    }
    match step {
        Step::Begin => {
            discard(context, &staged);
            DirBuilder::new().recursive(true).mode(0o700).create(&staged)?;
            copies::STREAM_DIRS
                .iter()
                .try_for_each(|name| fs::create_dir(staged.join(name)))?;
        }
        Step::Write { name, offset, base64 } => {
            if !copies::is_file_name(&name) {
                return Err(io::Error::other("invalid log file name"));
            }
            let file = File::options()
                .write(true)
                .create_new(offset == 0)
                .open(staged.join(name))?;
            file.write_all_at(&STANDARD.decode(base64).map_err(io::Error::other)?, offset)?;
            // Fsync each chunk, so that the Raft log's fsync never waits behind a whole segment.
            file.sync_data()?;
        }
        Step::Commit { bytes } => {
            discard(context, &stored);
            copies::commit(&staged, &stored, bytes, log.ended.min(state.applied.stamp))?;
            return Ok(true);
        }
    }
    Ok(false)
}

fn size_of(log: &Path) -> u64 {
    let names = copies::files(log).unwrap_or_default();
    let files = names.iter().filter_map(|name| log.join(name).metadata().ok());
    files.map(|file| file.len()).sum()
}

/// How complete this node's copy is: its bytes, plus one for each attempt.
fn count(context: &JobContext, origin: NodeId, lease: LeaseId, epoch: Epoch) -> u64 {
    let attempts = copies::attempts(&context.runs, (context.state)().cluster.era, origin, lease, epoch);
    attempts.iter().map(|log| 1 + size_of(log)).sum()
}

/// Whether a node has reported that its current drain copied all its logs.
pub(crate) fn are_copied(context: &JobContext, node: NodeId) -> bool {
    drain_of(&(context.state)(), node).is_some_and(|drain| lock(&COPIED).get(&node) == Some(&drain))
}

/// Finds the node with the most complete copy of what a placement wrote on `origin`.
pub(crate) async fn holder(context: Arc<JobContext>, origin: NodeId, lease: LeaseId, epoch: Epoch) -> Option<NodeId> {
    if (context.state)().cluster.level < RESILIENCE {
        return None;
    }
    let (context, request) = (&context, &Request::Logs(Message::Count(origin, lease, epoch)));
    let nodes = replicas(&(context.state)(), origin);
    let counts = nodes.into_iter().map(|node| async move {
        let size = match node == context.node {
            true => count(context, origin, lease, epoch),
            false => timeout(BROADCAST_TIMEOUT, call(context, node, 0, request))
                .await
                .ok()?
                .ok()?
                .as_u64()?,
        };
        (size > 0).then_some((size, node))
    });
    let counts: Vec<Option<(u64, NodeId)>> = join_all(counts).await;
    counts.into_iter().flatten().max().map(|(_, node)| node)
}
