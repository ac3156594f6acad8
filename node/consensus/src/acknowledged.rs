//! Detects replicas that have lost log entries which they acknowledged, for example after a disk rollback.
//!
//! Raft assumes that a follower's log never shrinks below what it acknowledged to the current leader, and that a
//! replica keeps acknowledged *committed* entries under every leader. The leader broadcasts those committed indexes and
//! each voter persists them. They are checked against a replica's log at startup, on every vote request and response,
//! and on every rejected append. A replica that fails the check is excluded: its votes and acknowledgements are
//! ignored, and it is instructed to stop. It is readmitted if it restarts with the missing entries, as when the
//! original disk replaces a stale copy.
//!
//! A response is compared with the index known *before its request was sent*. Messages can be reordered, so a healthy
//! replica may have acknowledged more since it responded. An incoming request has no known send time, so one that falls
//! short is rejected without excluding its sender.
//!
//! Acknowledgements from the last second before a leader fails may be lost with that leader.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::future::BoxFuture;
use holdfast_proto::id::NodeId;
use holdfast_storage::promise::{AckedIndexes, PromiseFile};
use holdfast_storage::types::{LeaderId, LogId, Types};
use openraft::AsyncRuntime;
use openraft::raft::{StreamAppendError, StreamAppendResult};

/// How often changed indexes are broadcast and persisted.
pub(super) const TOLD_EVERY: Duration = Duration::from_secs(1);

/// Error message for a replica that has lost acknowledged entries.
pub const FORGOT: &str = "this disk has lost acknowledged writes";

/// Tracks each node's acknowledged log index, and the nodes excluded for falling below it.
#[derive(Debug, Default)]
pub struct Promises {
    inner: Mutex<Inner>,
}

#[derive(Debug, Default)]
struct Inner {
    /// Match index by node, recorded while this replica is leader.
    led: BTreeMap<u64, Led>,
    /// Highest committed index that each node has acknowledged. Valid under every leader.
    lasting: AckedIndexes,
    broken: BTreeMap<u64, Missing>,
    /// This replica's last log ID at process start.
    started_with: Option<LogId>,
}

/// The evidence on which a node was excluded.
#[derive(Debug, Clone, Copy)]
struct Missing {
    /// The index that it had acknowledged.
    promised: u64,
    /// The entry for which it reported a conflict, if any.
    entry: Option<LogId>,
}

#[derive(Debug, Clone, Copy)]
struct Led {
    leader: LeaderId,
    index: u64,
}

impl Promises {
    /// Restores the tracker from persisted indexes.
    pub fn from_kept(lasting: AckedIndexes) -> Self {
        let inner = Inner {
            lasting,
            ..Inner::default()
        };
        Self {
            inner: Mutex::new(inner),
        }
    }

    fn held(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records an append result and returns false if the node is excluded. `before` is the committed index that it had
    /// acknowledged when the request was sent.
    pub(crate) fn judge<RT: AsyncRuntime>(
        &self,
        node: u64,
        leader: LeaderId,
        before: Option<u64>,
        result: &StreamAppendResult<Types<RT>>,
    ) -> bool {
        let mut inner = self.held();
        let fresh = Led { leader, index: 0 };
        let led = inner.led.entry(node).or_insert(fresh);
        if led.leader != leader {
            *led = fresh;
        }
        let promised = led.index.max(before.unwrap_or(0));
        match result {
            Ok(Some(matching)) => led.index = led.index.max(matching.index),
            // Responses to one leader are read in order, so its match index is a valid lower bound too.
            Err(StreamAppendError::Conflict(at)) if at.index <= promised => {
                let entry = Some(*at);
                inner.broken.entry(node).or_insert(Missing { promised, entry });
            }
            _ => {}
        }
        !inner.broken.contains_key(&node)
    }

    /// Checks the last log ID in a vote response against `before`, the node's acknowledged index when the request was
    /// sent. Returns false if the node is excluded.
    pub(crate) fn judge_end(&self, node: u64, before: Option<u64>, end: Option<LogId>) -> bool {
        let mut inner = self.held();
        if end.map(|end| end.index) < before {
            let promised = before.unwrap_or(0);
            inner.broken.entry(node).or_insert(Missing { promised, entry: None });
        }
        !inner.broken.contains_key(&node)
    }

    /// Readmits a node if its current process started with the missing entries, and returns whether it did. Entries
    /// received since then do not count: a disk that lost entries may also have lost a vote.
    pub(crate) fn readmit(&self, node: NodeId, started_with: Option<LogId>) -> bool {
        let mut inner = self.held();
        // Log ids are ordered by leader first, so a long tail from an older leader does not pass for the entry.
        let has = |missing: &Missing| {
            started_with >= missing.entry && started_with.is_some_and(|end| end.index >= missing.promised)
        };
        let is_whole = inner.broken.get(&node.0).is_none_or(has);
        if is_whole {
            inner.broken.remove(&node.0);
        }
        is_whole
    }

    pub(crate) fn note_start(&self, end: Option<LogId>) {
        self.held().started_with = end;
    }

    pub(crate) fn started_with(&self) -> Option<LogId> {
        self.held().started_with
    }

    /// Whether the node is not excluded and a log ending at `end` covers its acknowledged index.
    pub(crate) fn suffices(&self, node: u64, end: Option<LogId>) -> bool {
        let inner = self.held();
        !inner.broken.contains_key(&node) && end.map(|end| end.index) >= inner.lasting.get(&node).copied()
    }

    /// Merges acknowledged committed indexes, given as `(node, index)`. Indexes never decrease.
    pub fn note(&self, promised: impl IntoIterator<Item = (u64, u64)>) {
        let mut inner = self.held();
        for (node, index) in promised {
            let known = inner.lasting.entry(node).or_default();
            *known = index.max(*known);
        }
    }

    /// Returns the highest committed index that each node has acknowledged.
    pub fn lasting(&self) -> AckedIndexes {
        self.held().lasting.clone()
    }

    /// Returns the highest committed index that `node` has acknowledged.
    pub fn of(&self, node: NodeId) -> Option<u64> {
        self.held().lasting.get(&node.0).copied()
    }

    /// Returns the nodes excluded for losing acknowledged entries.
    pub fn broken(&self) -> Vec<NodeId> {
        self.held().broken.keys().copied().map(NodeId).collect()
    }
}

/// Periodically saves the indexes if they have changed.
async fn keep<RT: AsyncRuntime>(promises: std::sync::Weak<Promises>, file: PromiseFile) {
    let mut kept = AckedIndexes::new();
    loop {
        RT::sleep(TOLD_EVERY).await;
        let Some(promises) = promises.upgrade() else { return };
        let now = promises.lasting();
        if now == kept {
            continue;
        }
        let (file, saving) = (file.clone(), now.clone());
        match RT::spawn_blocking(move || file.save(&saving)).await {
            Ok(Ok(())) => kept = now,
            Ok(Err(error)) => tracing::warn!(%error, "cannot persist acknowledged indexes yet"),
            Err(error) => tracing::warn!(%error, "cannot persist acknowledged indexes yet"),
        }
    }
}

/// Spawns the task that persists the indexes. It exits when the tracker is dropped.
pub(crate) fn start<RT: AsyncRuntime>(promises: &Arc<Promises>, file: PromiseFile) {
    let run: BoxFuture<'static, ()> = Box::pin(keep::<RT>(Arc::downgrade(promises), file));
    drop(RT::spawn(run));
}

#[cfg(test)]
mod tests {
    use super::*;

    type Rt = openraft_rt_tokio::TokioRuntime;

    fn leader(term: u64) -> LeaderId {
        LeaderId { term, node_id: 1 }
    }

    fn id(index: u64) -> LogId {
        LogId {
            leader_id: leader(1),
            index,
        }
    }

    fn conflict(index: u64) -> StreamAppendResult<Types<Rt>> {
        Err(StreamAppendError::Conflict(id(index)))
    }

    #[test]
    fn follower_that_lost_acked_entries_is_excluded() {
        let promises = Promises::default();
        assert!(promises.judge::<Rt>(2, leader(1), None, &Ok(Some(id(10)))));
        assert!(promises.judge::<Rt>(2, leader(1), None, &conflict(11)));
        assert!(!promises.judge::<Rt>(2, leader(1), None, &conflict(10)));
        assert_eq!(promises.broken(), [NodeId(2)]);
        // A later success does not readmit it.
        assert!(!promises.judge::<Rt>(2, leader(1), None, &Ok(Some(id(3)))));
        assert!(promises.judge::<Rt>(3, leader(1), None, &Ok(Some(id(3)))));
    }

    #[test]
    fn only_a_process_that_started_with_the_missing_entries_is_readmitted() {
        let promises = Promises::default();
        assert!(!promises.judge::<Rt>(2, leader(1), Some(10), &conflict(8)));
        let older_tail = LogId {
            leader_id: leader(0),
            index: 50,
        };
        for stale in [None, Some(id(9)), Some(older_tail)] {
            assert!(!promises.readmit(NodeId(2), stale), "{stale:?}");
            assert_eq!(promises.broken(), [NodeId(2)]);
        }
        assert!(promises.readmit(NodeId(2), Some(id(10))));
        assert!(promises.judge::<Rt>(2, leader(1), Some(10), &Ok(Some(id(11)))));
    }

    #[test]
    fn truncation_by_a_new_leader_is_allowed() {
        let promises = Promises::default();
        assert!(promises.judge::<Rt>(2, leader(1), None, &Ok(Some(id(10)))));
        assert!(promises.judge::<Rt>(2, leader(2), None, &conflict(9)));
    }

    #[test]
    fn committed_acks_survive_leader_changes() {
        let promises = Promises::default();
        promises.note([(2, 8)]);
        promises.note([(2, 5)]);
        let before = promises.of(NodeId(2));
        assert_eq!(before, Some(8));
        assert!(promises.judge::<Rt>(2, leader(7), before, &conflict(9)));
        assert!(!promises.judge::<Rt>(2, leader(7), before, &conflict(8)));
    }

    #[test]
    fn vote_from_a_rolled_back_log_is_ignored() {
        let promises = Promises::from_kept(AckedIndexes::from([(2, 8)]));
        assert!(promises.judge_end(2, Some(8), Some(id(8))));
        assert!(promises.judge_end(3, None, None));
        assert!(!promises.judge_end(2, Some(8), Some(id(7))));
        assert!(!promises.judge_end(2, Some(8), Some(id(9))), "the node stays excluded");
        assert_eq!(promises.broken(), [NodeId(2)]);
    }

    #[test]
    fn delayed_response_does_not_exclude_its_sender() {
        let promises = Promises::from_kept(AckedIndexes::from([(2, 8)]));
        let before = promises.of(NodeId(2));
        // While the response is in flight, another leader reports a newer acknowledgement.
        promises.note([(2, 12)]);
        assert!(promises.judge_end(2, before, Some(id(9))));
        assert!(promises.judge::<Rt>(2, leader(7), before, &conflict(11)));
        assert!(promises.broken().is_empty());
    }

    #[test]
    fn delayed_request_is_rejected_without_excluding_its_sender() {
        let promises = Promises::from_kept(AckedIndexes::from([(2, 12)]));
        assert!(!promises.suffices(2, Some(id(9))));
        assert!(promises.suffices(2, Some(id(12))));
        assert!(promises.suffices(3, None));
        assert!(promises.broken().is_empty());
    }
}
