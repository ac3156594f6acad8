//! Orders only as much of the queue as a reader needs.

use std::sync::Arc;

use holdfast_storage::machine::State;
use holdfast_storage::machine::state::Lease;

/// Each try starts over, so the failed ones together cost little more than the last.
const GROWTH: usize = 8;

/// Returns a head of the queue that `suffices`, or all of it. The first try has `count` leases.
pub fn head(state: &State, mut count: usize, suffices: impl Fn(&[&Arc<Lease>]) -> bool) -> Vec<&Arc<Lease>> {
    loop {
        let head = state.queue(state.applied.stamp, count.max(1));
        if head.len() < count || suffices(&head) {
            return head;
        }
        count = count.max(1).saturating_mul(GROWTH);
        // A try at a large part of the queue would cost almost as much as all of it.
        if count > state.index.waiting.len() / GROWTH {
            count = usize::MAX;
        }
    }
}
