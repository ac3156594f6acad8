//! Models an external store that enforces fencing tokens: it rejects writes below a lease's highest known fence.
//!
//! An executor publishes an attempt's fence before reporting it prepared. A workload sends its own fence with each
//! write.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use holdfast_proto::id::{Fence, LeaseId};

/// A shared handle to the highest fence of each lease.
#[derive(Clone, Default)]
pub struct FencedStore(Arc<Mutex<BTreeMap<LeaseId, Fence>>>);

impl FencedStore {
    /// Publishes a fence, so that older ones are rejected from now on.
    pub fn advance(&self, lease: LeaseId, fence: Fence) {
        self.accepts(lease, fence);
    }

    /// Records a write's fence and returns whether the write is accepted.
    pub fn accepts(&self, lease: LeaseId, fence: Fence) -> bool {
        let mut fences = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let highest = fences.entry(lease).or_default();
        *highest = fence.max(*highest);
        *highest == fence
    }
}

released_names!(world::fencing);

#[cfg(test)]
mod tests {
    use holdfast_proto::id::{Attempt, Epoch, Era, FencingToken};

    use super::*;

    #[test]
    fn newer_fence_rejects_older_writes() {
        let fence = |index, attempt| Fence {
            token: FencingToken { era: Era(0), index },
            epoch: Epoch(1),
            attempt: Attempt(attempt),
        };
        let (store, lease) = (FencedStore::default(), LeaseId::from_index(1));
        assert!(store.accepts(lease, fence(5, 1)));
        store.advance(lease, fence(5, 2));
        assert!(!store.accepts(lease, fence(5, 1)) && store.accepts(lease, fence(5, 2)));
        store.advance(lease, fence(9, 1));
        assert!(!store.accepts(lease, fence(5, 2)));
        assert!(store.accepts(LeaseId::from_index(2), fence(1, 1)));
    }
}
