//! The gate of a store outside of the log: it remembers the highest fence that it was shown for each lease.
//!
//! Executors show it the fence of an attempt before they report it prepared, and work shows it its own with all that it
//! saves. The one rule: what comes with a lower fence than the highest is not taken.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use holdfast_proto::id::{Fence, LeaseId};

/// The gate; clones are the same one.
#[derive(Clone, Default)]
pub struct Gates(Arc<Mutex<BTreeMap<LeaseId, Fence>>>);

impl Gates {
    /// Shows a fence. What is older is refused from now on.
    pub fn show(&self, lease: LeaseId, fence: Fence) {
        self.takes(lease, fence);
    }

    /// Reports whether the gate takes what comes with this fence.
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
    fn gate_that_was_shown_a_later_fence_takes_nothing_older() {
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
