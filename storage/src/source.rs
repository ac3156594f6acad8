//! Read access to a replica's committed state, applied index and events.
//!
//! Reads through [`CommittedSource`] are local and never wait for consensus. Once a subscription reports an index,
//! [`CommittedSource::state`] has applied at least that index and the events up to it are readable.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock};
use std::task::{Context, Poll, Waker};

use holdfast_proto::event::EventRecord;
use holdfast_proto::id::{Cursor, Digest};

use crate::event_log::{EventLog, EventsError, RawEvent};
use crate::hashes::{HashPoints, StateClaim};
use crate::machine::State;

/// Returns the latest applied state. Cheap to call.
pub type ReadState = Arc<dyn Fn() -> Arc<State> + Send + Sync>;

/// The state hash at a log index.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StateHash {
    /// The last applied entry.
    pub index: u64,
    /// The hash of the state after it.
    pub hash: Digest,
}

/// A replica's applied state and event log.
pub trait CommittedSource: Send + Sync + 'static {
    /// Returns the state after the last applied entry.
    fn state(&self) -> Arc<State>;

    /// Subscribes to the applied index.
    fn applied(&self) -> Subscription;

    /// Subscribes to the applied index, but wakes only for entries that may affect workloads. This skips annotations
    /// and consumer acknowledgements, which can arrive thousands of times a second. The default implementation wakes
    /// for every entry.
    fn arranged(&self) -> Subscription {
        self.applied()
    }

    /// Returns the next `limit` events after a cursor; fewer only where the log ends.
    ///
    /// # Errors
    /// [`EventsError::Compacted`] or [`EventsError::Reset`] if this replica lacks some of them.
    fn events(&self, after: Cursor, limit: usize) -> Result<Vec<Arc<EventRecord>>, EventsError>;

    /// Returns the next `limit` events after a cursor without disk I/O, or `None` unless all later events are in
    /// memory.
    fn recent_events(&self, _after: Cursor, _limit: usize) -> Option<Vec<Arc<EventRecord>>> {
        None
    }

    /// Returns about `bytes` of encoded events after a cursor, read from disk. Returns `None` if they are in memory, at
    /// the end of the log, or if the source does not support raw reads.
    ///
    /// # Errors
    /// As [`CommittedSource::events`].
    fn raw_events(&self, _after: Cursor, _bytes: usize) -> Result<Option<Vec<RawEvent>>, EventsError> {
        Ok(None)
    }

    /// Returns the last position whose events this replica lacks.
    fn events_floor(&self) -> Cursor;

    /// Returns the position up to which telemetry may be missing among the other events.
    fn telemetry_floor(&self) -> Cursor {
        Cursor::default()
    }

    /// Returns the latest position at which all replicas retain their state to compare hashes, if any.
    fn hash_point(&self) -> Option<Cursor>;

    /// Returns this replica's state hash at a position, if retained. Hashing is incremental.
    fn hash_at(&self, at: Cursor) -> Option<Digest>;

    /// Returns the last hash recorded in the log, to compare with [`CommittedSource::hash_at`].
    fn claimed_hash(&self) -> Option<StateClaim>;

    /// Returns the hash of the current state. The cost is proportional to the changes since the last hash.
    fn state_hash(&self) -> StateHash {
        let state = self.state();
        StateHash {
            index: state.applied.index,
            hash: state.hash(),
        }
    }
}

/// The [`CommittedSource`] that the adapter publishes to, and closes when it is dropped.
#[derive(Debug)]
pub(crate) struct PublishedState {
    state: RwLock<Arc<State>>,
    events: EventLog,
    progress: Arc<Progress>,
    /// Like `progress`, but advanced only by entries that may affect workloads.
    workload_progress: Arc<Progress>,
    pub(crate) hashes: HashPoints,
}

impl PublishedState {
    pub(crate) fn new(state: Arc<State>, events: EventLog) -> Self {
        let (progress, workload_progress) = (Arc::new(Progress::default()), Arc::new(Progress::default()));
        progress.advance(state.applied.index);
        workload_progress.advance(state.applied.index);
        Self {
            state: RwLock::new(state),
            events,
            progress,
            workload_progress,
            hashes: HashPoints::default(),
        }
    }

    /// Publishes a new state and wakes subscribers.
    pub(crate) fn publish(&self, state: Arc<State>, affects_workloads: bool) {
        let index = state.applied.index;
        // Store the state first, so that a woken subscriber sees at least this index.
        *self.state.write().unwrap_or_else(PoisonError::into_inner) = state;
        self.progress.advance(index);
        if affects_workloads {
            self.workload_progress.advance(index);
        }
    }

    pub(crate) fn close(&self) {
        self.progress.close();
        self.workload_progress.close();
    }
}

impl CommittedSource for PublishedState {
    fn state(&self) -> Arc<State> {
        self.state.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn applied(&self) -> Subscription {
        Subscription::new(self.progress.clone())
    }

    fn arranged(&self) -> Subscription {
        Subscription::new(self.workload_progress.clone())
    }

    fn events(&self, after: Cursor, limit: usize) -> Result<Vec<Arc<EventRecord>>, EventsError> {
        self.events.after(after, limit)
    }

    fn recent_events(&self, after: Cursor, limit: usize) -> Option<Vec<Arc<EventRecord>>> {
        self.events.recent(after, limit)
    }

    fn raw_events(&self, after: Cursor, bytes: usize) -> Result<Option<Vec<RawEvent>>, EventsError> {
        self.events.raw_after(after, bytes)
    }

    fn events_floor(&self) -> Cursor {
        self.events.floor()
    }

    fn telemetry_floor(&self) -> Cursor {
        self.events.telemetry_floor()
    }

    fn hash_point(&self) -> Option<Cursor> {
        self.hashes.newest()
    }

    fn hash_at(&self, at: Cursor) -> Option<Digest> {
        self.hashes.hash_at(at)
    }

    fn claimed_hash(&self) -> Option<StateClaim> {
        self.hashes.claimed()
    }
}

/// A runtime-independent watch on the applied index. Waiters are woken in subscription order.
#[derive(Debug, Default)]
struct Progress(Mutex<ProgressState>);

#[derive(Debug, Default)]
struct ProgressState {
    index: u64,
    closed: bool,
    waiting: BTreeMap<u64, Waker>,
    next_id: u64,
}

impl Progress {
    fn lock(&self) -> MutexGuard<'_, ProgressState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn advance(&self, index: u64) {
        self.wake(|progress| progress.index = progress.index.max(index));
    }

    fn close(&self) {
        self.wake(|progress| progress.closed = true);
    }

    /// Wakes outside the lock, because a waker can run arbitrary code.
    fn wake(&self, change: impl FnOnce(&mut ProgressState)) {
        let waiting = {
            let mut progress = self.lock();
            change(&mut progress);
            std::mem::take(&mut progress.waiting)
        };
        waiting.into_values().for_each(Waker::wake);
    }
}

/// Watches this replica's applied index.
#[derive(Debug)]
pub struct Subscription {
    progress: Arc<Progress>,
    id: u64,
    seen: u64,
}

impl Subscription {
    fn new(progress: Arc<Progress>) -> Self {
        let (id, seen) = {
            let mut state = progress.lock();
            state.next_id += 1;
            (state.next_id, state.index)
        };
        Self { progress, id, seen }
    }

    /// Returns the applied index without waiting.
    pub fn index(&self) -> u64 {
        self.progress.lock().index
    }

    /// Waits until `index` is applied and returns the applied index, or `None` if the replica stops first.
    pub async fn reached(&mut self, index: u64) -> Option<u64> {
        poll_fn(|cx| self.poll_reached(index, cx)).await
    }

    /// Waits until the applied index passes the last one returned. Returns `None` if the replica stops first.
    pub async fn changed(&mut self) -> Option<u64> {
        let next = self.seen + 1;
        self.reached(next).await
    }

    fn poll_reached(&mut self, index: u64, cx: &mut Context<'_>) -> Poll<Option<u64>> {
        let mut progress = self.progress.lock();
        if progress.index >= index {
            self.seen = progress.index;
            return Poll::Ready(Some(progress.index));
        }
        if progress.closed {
            return Poll::Ready(None);
        }
        progress.waiting.insert(self.id, cx.waker().clone());
        Poll::Pending
    }
}

impl Clone for Subscription {
    /// The clone starts from the same last seen index.
    fn clone(&self) -> Self {
        let mut clone = Self::new(self.progress.clone());
        clone.seen = self.seen;
        clone
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        self.progress.lock().waiting.remove(&self.id);
    }
}

#[cfg(test)]
mod tests {
    use std::future::Future;
    use std::pin::pin;

    use super::*;

    fn polled<T>(future: impl Future<Output = T>) -> Poll<T> {
        pin!(future).poll(&mut Context::from_waker(Waker::noop()))
    }

    #[test]
    fn subscription_reports_each_advance_once_then_closes() {
        let progress = Arc::new(Progress::default());
        let mut watch = Subscription::new(progress.clone());
        assert_eq!(polled(watch.changed()), Poll::Pending);
        progress.advance(3);
        assert_eq!(polled(watch.changed()), Poll::Ready(Some(3)));
        assert_eq!(polled(watch.changed()), Poll::Pending);
        assert_eq!(polled(watch.reached(2)), Poll::Ready(Some(3)));
        progress.close();
        assert_eq!(polled(watch.changed()), Poll::Ready(None));
        assert_eq!(polled(watch.reached(3)), Poll::Ready(Some(3)));
    }

    #[test]
    fn dropping_a_subscription_removes_its_waker() {
        let progress = Arc::new(Progress::default());
        let mut watch = Subscription::new(progress.clone());
        assert_eq!(polled(watch.changed()), Poll::Pending);
        drop(watch);
        assert!(progress.lock().waiting.is_empty());
    }
}
