//! Models an external store that enforces fencing tokens: it rejects writes below a lease's highest known fence.
//!
//! An executor publishes an attempt's fence before reporting it prepared. A workload sends its own fence with each
//! write.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use holdfast_proto::id::{Fence, LeaseId};

/// A shared handle to the highest fence of each lease.
#[derive(Clone, Default)]
pub struct Gates(Arc<Mutex<BTreeMap<LeaseId, Fence>>>);

impl Gates {
    /// Publishes a fence, so that older ones are rejected from now on.
    pub fn show(&self, lease: LeaseId, fence: Fence) {
        self.takes(lease, fence);
    }

    /// Records a write's fence and returns whether the write is accepted.
    pub fn takes(&self, lease: LeaseId, fence: Fence) -> bool {
        let mut shown = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let highest = shown.entry(lease).or_default();
        *highest = fence.max(*highest);
        *highest == fence
    }
}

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
        let (gates, lease) = (Gates::default(), LeaseId::from_index(1));
        assert!(gates.takes(lease, fence(5, 1)));
        gates.show(lease, fence(5, 2));
        assert!(!gates.takes(lease, fence(5, 1)) && gates.takes(lease, fence(5, 2)));
        gates.show(lease, fence(9, 1));
        assert!(!gates.takes(lease, fence(5, 2)));
        assert!(gates.takes(LeaseId::from_index(2), fence(1, 1)));
    }
}
