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
pub(super) const SYNC_INTERVAL: Duration = Duration::from_secs(1);

/// Error message for a replica that has lost acknowledged entries.
pub const LOST_WRITES: &str = "this disk has lost acknowledged writes";

/// Tracks each node's acknowledged log index, and the nodes excluded for falling below it.
#[derive(Debug, Default)]
pub struct AckTracker {
    inner: Mutex<Inner>,
}

#[derive(Debug, Default)]
struct Inner {
    /// Match index by node, recorded while this replica is leader.
    matched: BTreeMap<u64, MatchIndex>,
    /// Highest committed index that each node has acknowledged. Valid under every leader.
    committed: AckedIndexes,
    excluded: BTreeMap<u64, LostEntries>,
    /// This replica's last log ID at process start.
    started_with: Option<LogId>,
}

/// The evidence on which a node was excluded.
#[derive(Debug, Clone, Copy)]
struct LostEntries {
    /// The index that it had acknowledged.
    acked: u64,
    /// The entry for which it reported a conflict, if any.
    entry: Option<LogId>,
}

#[derive(Debug, Clone, Copy)]
struct MatchIndex {
    leader: LeaderId,
    /// `None` until the first acknowledgement. Index 0 is an entry, which a new node lacks.
    index: Option<u64>,
}

impl AckTracker {
    /// Restores the tracker from persisted indexes.
    pub fn from_persisted(committed: AckedIndexes) -> Self {
        let inner = Inner {
            committed,
            ..Inner::default()
        };
        Self {
            inner: Mutex::new(inner),
        }
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records an append result and returns false if the node is excluded. `acked_before` is the committed index that
    /// it had acknowledged when the request was sent.
    pub(crate) fn check_append<RT: AsyncRuntime>(
        &self,
        node: u64,
        leader: LeaderId,
        acked_before: Option<u64>,
        result: &StreamAppendResult<Types<RT>>,
    ) -> bool {
        let mut inner = self.lock();
        let fresh = MatchIndex { leader, index: None };
        let matched = inner.matched.entry(node).or_insert(fresh);
        if matched.leader != leader {
            *matched = fresh;
        }
        let acked = matched.index.max(acked_before);
        match (result, acked) {
            (Ok(Some(matching)), _) => matched.index = matched.index.max(Some(matching.index)),
            // Responses to one leader are read in order, so its match index is a valid lower bound too.
            (Err(StreamAppendError::Conflict(at)), Some(acked)) if at.index <= acked => {
                let entry = Some(*at);
                inner.excluded.entry(node).or_insert(LostEntries { acked, entry });
            }
            _ => {}
        }
        !inner.excluded.contains_key(&node)
    }

    /// Checks the last log ID in a vote response against `acked_before`, the node's acknowledged index when the
    /// request was sent. Returns false if the node is excluded.
    pub(crate) fn check_vote(&self, node: u64, acked_before: Option<u64>, last_log_id: Option<LogId>) -> bool {
        let mut inner = self.lock();
        if last_log_id.map(|id| id.index) < acked_before {
            let acked = acked_before.unwrap_or(0);
            inner.excluded.entry(node).or_insert(LostEntries { acked, entry: None });
        }
        !inner.excluded.contains_key(&node)
    }

    /// Readmits a node if its current process started with the missing entries, and returns whether it did. Entries
    /// received since then do not count: a disk that lost entries may also have lost a vote.
    pub(crate) fn readmit(&self, node: NodeId, started_with: Option<LogId>) -> bool {
        let mut inner = self.lock();
        // Log ids are ordered by leader first, so a long tail from an older leader does not pass for the entry.
        let has_entries = |missing: &LostEntries| {
            started_with >= missing.entry && started_with.is_some_and(|id| id.index >= missing.acked)
        };
        let is_intact = inner.excluded.get(&node.0).is_none_or(has_entries);
        if is_intact {
            inner.excluded.remove(&node.0);
        }
        is_intact
    }

    pub(crate) fn record_start(&self, last_log_id: Option<LogId>) {
        self.lock().started_with = last_log_id;
    }

    pub(crate) fn started_with(&self) -> Option<LogId> {
        self.lock().started_with
    }

    /// Whether the node is not excluded and a log ending at `last_log_id` covers its acknowledged index.
    pub(crate) fn covers_acked(&self, node: u64, last_log_id: Option<LogId>) -> bool {
        let inner = self.lock();
        !inner.excluded.contains_key(&node) && last_log_id.map(|id| id.index) >= inner.committed.get(&node).copied()
    }

    /// Merges acknowledged committed indexes, given as `(node, index)`. Indexes never decrease.
    pub fn note(&self, acked: impl IntoIterator<Item = (u64, u64)>) {
        let mut inner = self.lock();
        for (node, index) in acked {
            let known = inner.committed.entry(node).or_default();
            *known = index.max(*known);
        }
    }

    /// Returns the highest committed index that each node has acknowledged.
    pub fn committed(&self) -> AckedIndexes {
        self.lock().committed.clone()
    }

    /// Returns the highest committed index that `node` has acknowledged.
    pub fn of(&self, node: NodeId) -> Option<u64> {
        self.lock().committed.get(&node.0).copied()
    }

    /// Returns the nodes excluded for losing acknowledged entries.
    pub fn excluded(&self) -> Vec<NodeId> {
        self.lock().excluded.keys().copied().map(NodeId).collect()
    }
}

/// Periodically saves the acknowledged indexes to `file`, if they have changed.
async fn persist<RT: AsyncRuntime>(acks: std::sync::Weak<AckTracker>, file: PromiseFile) {
    let mut persisted = AckedIndexes::new();
    loop {
        RT::sleep(SYNC_INTERVAL).await;
        let Some(acks) = acks.upgrade() else { return };
        let current = acks.committed();
        if current == persisted {
            continue;
        }
        let (file, saving) = (file.clone(), current.clone());
        match RT::spawn_blocking(move || file.save(&saving)).await {
            Ok(Ok(())) => persisted = current,
            Ok(Err(error)) => tracing::warn!(%error, "cannot persist acknowledged indexes yet"),
            Err(error) => tracing::warn!(%error, "cannot persist acknowledged indexes yet"),
        }
    }
}

/// Spawns the task that persists the indexes. It exits when the tracker is dropped.
pub(crate) fn start<RT: AsyncRuntime>(acks: &Arc<AckTracker>, file: PromiseFile) {
    let run: BoxFuture<'static, ()> = Box::pin(persist::<RT>(Arc::downgrade(acks), file));
    drop(RT::spawn(run));
}

released_names!(acknowledged);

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
        let acks = AckTracker::default();
        assert!(acks.check_append::<Rt>(2, leader(1), None, &Ok(Some(id(10)))));
        assert!(acks.check_append::<Rt>(2, leader(1), None, &conflict(11)));
        assert!(!acks.check_append::<Rt>(2, leader(1), None, &conflict(10)));
        assert_eq!(acks.excluded(), [NodeId(2)]);
        // A later success does not readmit it.
        assert!(!acks.check_append::<Rt>(2, leader(1), None, &Ok(Some(id(3)))));
        assert!(acks.check_append::<Rt>(3, leader(1), None, &Ok(Some(id(3)))));
    }

    #[test]
    fn only_a_process_that_started_with_the_missing_entries_is_readmitted() {
        let acks = AckTracker::default();
        assert!(!acks.check_append::<Rt>(2, leader(1), Some(10), &conflict(8)));
        let older_tail = LogId {
            leader_id: leader(0),
            index: 50,
        };
        for stale in [None, Some(id(9)), Some(older_tail)] {
            assert!(!acks.readmit(NodeId(2), stale), "{stale:?}");
            assert_eq!(acks.excluded(), [NodeId(2)]);
        }
        assert!(acks.readmit(NodeId(2), Some(id(10))));
        assert!(acks.check_append::<Rt>(2, leader(1), Some(10), &Ok(Some(id(11)))));
    }

    #[test]
    fn a_new_node_may_lack_the_first_entry() {
        let acks = AckTracker::default();
        assert!(acks.check_append::<Rt>(2, leader(1), None, &conflict(0)));
        assert!(acks.check_append::<Rt>(2, leader(1), None, &Ok(Some(id(0)))));
        assert!(!acks.check_append::<Rt>(2, leader(1), None, &conflict(0)));
    }

    #[test]
    fn truncation_by_a_new_leader_is_allowed() {
        let acks = AckTracker::default();
        assert!(acks.check_append::<Rt>(2, leader(1), None, &Ok(Some(id(10)))));
        assert!(acks.check_append::<Rt>(2, leader(2), None, &conflict(9)));
    }

    #[test]
    fn committed_acks_survive_leader_changes() {
        let acks = AckTracker::default();
        acks.note([(2, 8)]);
        acks.note([(2, 5)]);
        let acked_before = acks.of(NodeId(2));
        assert_eq!(acked_before, Some(8));
        assert!(acks.check_append::<Rt>(2, leader(7), acked_before, &conflict(9)));
        assert!(!acks.check_append::<Rt>(2, leader(7), acked_before, &conflict(8)));
    }

    #[test]
    fn vote_from_a_rolled_back_log_is_ignored() {
        let acks = AckTracker::from_persisted(AckedIndexes::from([(2, 8)]));
        assert!(acks.check_vote(2, Some(8), Some(id(8))));
        assert!(acks.check_vote(3, None, None));
        assert!(!acks.check_vote(2, Some(8), Some(id(7))));
        assert!(!acks.check_vote(2, Some(8), Some(id(9))), "the node stays excluded");
        assert_eq!(acks.excluded(), [NodeId(2)]);
    }

    #[test]
    fn delayed_response_does_not_exclude_its_sender() {
        let acks = AckTracker::from_persisted(AckedIndexes::from([(2, 8)]));
        let acked_before = acks.of(NodeId(2));
        // While the response is in flight, another leader reports a newer acknowledgement.
        acks.note([(2, 12)]);
        assert!(acks.check_vote(2, acked_before, Some(id(9))));
        assert!(acks.check_append::<Rt>(2, leader(7), acked_before, &conflict(11)));
        assert!(acks.excluded().is_empty());
    }

    #[test]
    fn delayed_request_is_rejected_without_excluding_its_sender() {
        let acks = AckTracker::from_persisted(AckedIndexes::from([(2, 12)]));
        assert!(!acks.covers_acked(2, Some(id(9))));
        assert!(acks.covers_acked(2, Some(id(12))));
        assert!(acks.covers_acked(3, None));
        assert!(acks.excluded().is_empty());
    }
}
