//! Paces what the leader sends to learners, so that their cost stays about the same however many there are.
//!
//! No commit waits for a learner. Each one gets entries in batches, few heartbeats, and a snapshot only when a slot is free.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::{FutureExt, Stream, StreamExt};
use holdfast_storage::types::Types;
use openraft::raft::AppendEntriesRequest;
use openraft::{AsyncRuntime, Instant as _};
use tokio::sync::{Semaphore, SemaphorePermit};

/// The minimum interval between appends to a learner is this times the number of learners.
const APPEND_GAP_PER_LEARNER: Duration = Duration::from_millis(2);
const APPEND_GAP_MAX: Duration = Duration::from_millis(250);
/// The first entry after a pause waits for the append interval divided by this, so that it is batched with its commit
/// and any follow-up entries.
const LINGER_DIVISOR: u32 = 16;
/// Like [`APPEND_GAP_PER_LEARNER`], for heartbeats. After two seconds without one, a learner reports that it has
/// no leader.
const HEARTBEAT_GAP_PER_LEARNER: Duration = Duration::from_millis(20);
const HEARTBEAT_GAP_MAX: Duration = Duration::from_millis(900);
/// With at least this many learners, heartbeat responses are passed to openraft together, [`ALIGN_DELAY`] after the
/// round began.
const ALIGN_LEARNERS_MIN: usize = 16;
const ALIGN_DELAY: Duration = Duration::from_millis(20);
/// A learner that is sent this many entries at once is catching up, and is not held back.
const CATCHING_UP_ENTRIES: usize = 1_024;
/// Maximum concurrent snapshot transfers to learners. More would only slow each other and the leader's log.
const SNAPSHOTS_MAX: usize = 4;

/// The learners of this leader.
pub(crate) struct Learners<RT: AsyncRuntime> {
    /// Time of the last heartbeat to each learner.
    all: Mutex<BTreeMap<u64, Option<RT::Instant>>>,
    snapshots: Semaphore,
}

impl<RT: AsyncRuntime> Default for Learners<RT> {
    fn default() -> Self {
        Self {
            all: Mutex::default(),
            snapshots: Semaphore::new(SNAPSHOTS_MAX),
        }
    }
}

impl<RT: AsyncRuntime> Learners<RT> {
    fn all(&self) -> MutexGuard<'_, BTreeMap<u64, Option<RT::Instant>>> {
        self.all.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Updates the set of learners. Any other node is treated as a voter.
    pub(crate) fn set(&self, learners: impl Iterator<Item = u64>) {
        let (learners, mut all) = (BTreeSet::from_iter(learners), self.all());
        if !all.keys().eq(&learners) {
            *all = learners
                .into_iter()
                .map(|node| (node, all.get(&node).copied().flatten()))
                .collect();
        }
    }

    /// Whether a heartbeat is due. If so, records it as sent.
    pub(crate) fn is_heartbeat_due(&self, node: u64) -> bool {
        let mut all = self.all();
        let gap = (HEARTBEAT_GAP_PER_LEARNER * all.len() as u32).min(HEARTBEAT_GAP_MAX);
        match all.get_mut(&node) {
            Some(Some(last)) if last.elapsed() < gap => false,
            Some(last) => {
                *last = Some(RT::Instant::now());
                true
            }
            None => true,
        }
    }

    /// Delays a learner's response to batch it with others: each openraft loop iteration rebuilds all nodes' metrics.
    pub(crate) async fn align_response(&self, node: u64, sent: RT::Instant) {
        let is_aligned = {
            let all = self.all();
            all.len() >= ALIGN_LEARNERS_MIN && all.contains_key(&node)
        };
        if is_aligned {
            RT::sleep_until(sent + ALIGN_DELAY).await;
        }
    }

    /// Waits until a snapshot may be sent. A voter never waits.
    pub(crate) async fn snapshot_slot(&self, node: u64) -> Option<SemaphorePermit<'_>> {
        let is_learner = self.all().contains_key(&node);
        if is_learner {
            self.snapshots.acquire().await.ok()
        } else {
            None
        }
    }

    fn append_gap(&self, node: u64) -> Option<Duration> {
        let all = self.all();
        all.contains_key(&node)
            .then(|| (APPEND_GAP_PER_LEARNER * all.len() as u32).min(APPEND_GAP_MAX))
    }
}

/// Merges a learner's consecutive appends into one request, whose response covers them all.
pub(crate) fn batched<RT, S>(
    node: u64,
    learners: Arc<Learners<RT>>,
    input: S,
) -> impl Stream<Item = AppendEntriesRequest<Types<RT>>> + Send + Unpin + 'static
where
    RT: AsyncRuntime,
    S: Stream<Item = AppendEntriesRequest<Types<RT>>> + Send + Unpin + 'static,
{
    let start = (input.fuse().peekable(), None::<RT::Instant>, learners);
    Box::pin(futures_util::stream::unfold(
        start,
        move |(mut input, sent, learners)| async move {
            let mut request = input.next().await?;
            // The first request of a session finds where the logs match.
            if let Some((gap, sent)) = learners
                .append_gap(node)
                .zip(sent)
                .filter(|_| request.entries.len() < CATCHING_UP_ENTRIES)
            {
                RT::sleep(gap.saturating_sub(sent.elapsed()).max(gap / LINGER_DIVISOR)).await;
                while request.entries.len() < CATCHING_UP_ENTRIES {
                    let (vote, last) = (
                        request.vote,
                        request.entries.last().map(|entry| entry.log_id).or(request.prev_log_id),
                    );
                    let contiguous =
                        std::pin::Pin::new(&mut input).next_if(|next| next.vote == vote && next.prev_log_id == last);
                    let Some(Some(next)) = contiguous.now_or_never() else {
                        break;
                    };
                    request.entries.extend(next.entries);
                    request.leader_commit = next.leader_commit;
                }
            }
            Some((request, (input, Some(RT::Instant::now()), learners)))
        },
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::network::request;

    type Rt = openraft_rt_tokio::TokioRuntime;

    fn learners() -> Arc<Learners<Rt>> {
        let learners = Learners::default();
        learners.set(10..60);
        learners.into()
    }

    #[tokio::test]
    async fn only_a_learners_consecutive_appends_are_merged() {
        // Node 1 is a voter and node 10 a learner. `sizes` are the entry counts of the requests that are sent.
        for (node, sizes) in [(1, &[1, 2, 0, 1, 1][..]), (10, &[1, 3, 1])] {
            let requests = [1..2, 2..4, 4..4, 4..5, 9..10].map(|indexes| request(indexes, 1));
            let sent = batched::<Rt, _>(node, learners(), futures_util::stream::iter(requests));
            assert_eq!(
                sent.map(|request| request.entries.len()).collect::<Vec<_>>().await,
                sizes
            );
        }
    }

    #[test]
    fn voters_get_every_heartbeat_and_their_snapshots_at_once() {
        let learners = learners();
        assert_eq!(
            [1, 1, 10, 10].map(|node| learners.is_heartbeat_due(node)),
            [true, true, true, false]
        );
        let slots: Vec<_> = [10, 11, 12, 13, 14, 1]
            .map(|node| learners.snapshot_slot(node).now_or_never())
            .into();
        assert_eq!(
            slots.iter().map(Option::is_some).collect::<Vec<_>>(),
            [true, true, true, true, false, true]
        );
    }
}
