//! Retains the state at fixed log indexes, so that replicas can compare hashes to detect divergence.
//!
//! By the time the leader's hash is committed, every replica has applied later entries. Each replica therefore keeps a
//! copy-on-write clone of the state every [`HASH_INTERVAL`] entries. The clones are hashed on demand, off the apply
//! path.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use holdfast_proto::id::{Cursor, Digest};

use crate::machine::State;

/// Entries between hash points.
const HASH_INTERVAL: u64 = 1_024;

/// Enough points to outlast a proposal in flight.
const POINTS_MAX: usize = 16;

/// A state hash that the leader replicated through the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StateClaim {
    /// The cursor at which the state was hashed.
    pub at: Cursor,
    /// The leader's hash.
    pub hash: Digest,
}

#[derive(Debug)]
enum LazyHash {
    State(Box<State>),
    Hash(Digest),
}

#[derive(Debug)]
struct Point {
    at: Cursor,
    lazy_hash: Mutex<LazyHash>,
}

/// This replica's recent hash points and the leader's latest hash (its claim).
#[derive(Debug, Default)]
pub(crate) struct HashPoints {
    inner: Mutex<Inner>,
}

#[derive(Debug, Default)]
struct Inner {
    recent: VecDeque<Arc<Point>>,
    claim: Option<StateClaim>,
    /// The local point at the claim's cursor, pinned until the next claim.
    claimed: Option<Arc<Point>>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Point {
    fn new(state: &State) -> Arc<Self> {
        Arc::new(Self {
            at: state.cluster.cursor,
            lazy_hash: Mutex::new(LazyHash::State(Box::new(state.clone()))),
        })
    }

    /// Computes the hash on first use, then drops the state.
    fn hash(&self) -> Digest {
        let mut lazy_hash = lock(&self.lazy_hash);
        let hash = match &*lazy_hash {
            LazyHash::State(state) => state.hash(),
            LazyHash::Hash(hash) => *hash,
        };
        *lazy_hash = LazyHash::Hash(hash);
        hash
    }
}

impl HashPoints {
    /// Retains the state if `index` is a hash point.
    pub(crate) fn on_applied(&self, index: u64, state: &State) {
        if !index.is_multiple_of(HASH_INTERVAL) {
            return;
        }
        let mut inner = lock(&self.inner);
        inner.recent.push_back(Point::new(state));
        if inner.recent.len() > POINTS_MAX {
            inner.recent.pop_front();
        }
    }

    /// Records the leader's claim. `state` is the state just before the claim's entry.
    pub(crate) fn claim(&self, claim: StateClaim, state: &State) {
        let mut inner = lock(&self.inner);
        let known = inner.recent.iter().find(|point| point.at == claim.at).cloned();
        let present = || (state.cluster.cursor == claim.at).then(|| Point::new(state));
        inner.claimed = known.or_else(present);
        inner.claim = Some(claim);
    }

    /// The last claim.
    pub(crate) fn claimed(&self) -> Option<StateClaim> {
        lock(&self.inner).claim
    }

    /// Returns the cursor of the newest hash point.
    pub(crate) fn newest(&self) -> Option<Cursor> {
        lock(&self.inner).recent.back().map(|point| point.at)
    }

    /// Returns this replica's state hash at a cursor, if that point is retained.
    pub(crate) fn hash_at(&self, at: Cursor) -> Option<Digest> {
        let point = {
            let inner = lock(&self.inner);
            let mut points = inner.claimed.iter().chain(&inner.recent);
            points.find(|point| point.at == at).cloned()
        };
        point.map(|point| point.hash())
    }
}
