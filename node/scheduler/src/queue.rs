//! Sorts only as much of the queue as the caller needs.

use std::sync::Arc;

use holdfast_storage::machine::State;
use holdfast_storage::machine::state::Lease;

/// Growth factor of the prefix. Each attempt starts over, so geometric growth keeps the total cost close to that of the
/// last attempt.
const GROWTH: usize = 8;

/// Returns a prefix of the queue for which `suffices` is true, or else the whole queue. The first attempt takes `count`
/// leases.
pub fn head(state: &State, mut count: usize, suffices: impl Fn(&[&Arc<Lease>]) -> bool) -> Vec<&Arc<Lease>> {
    loop {
        let head = state.queue(state.applied.stamp, count.max(1));
        if head.len() < count || suffices(&head) {
            return head;
        }
        count = count.max(1).saturating_mul(GROWTH);
        // Sorting a large prefix costs almost as much as sorting the whole queue.
        if count > state.index.waiting.len() / GROWTH {
            count = usize::MAX;
        }
    }
}
