//! Stops a workload on an unreachable node when its tenant's funds would have run out, since no order can reach it there.

use std::collections::BTreeMap;

use holdfast_proto::id::{LeaseId, NodeId};
use holdfast_storage::machine::State;

use crate::core::Authority;

/// Time between two estimates, each a pass over the cluster's running leases.
const ESTIMATE_MS: u64 = 1_000;
/// On a node that can be reached, the log's own stop must come first.
const MARGIN_MS: u64 = 3_000;

#[derive(Debug, Default)]
pub(crate) struct Runways {
    next_ms: u64,
    until_ms: BTreeMap<LeaseId, u64>,
}

impl Runways {
    /// Brings the end of each lease forward to the last estimate that was made with a node lease in force.
    pub(crate) fn shorten(&mut self, authority: &mut Authority, state: &State, node: NodeId, now_ms: u64) {
        if now_ms >= self.next_ms && authority.permit_until_ms.is_some_and(|until| now_ms < until) {
            self.next_ms = now_ms + ESTIMATE_MS;
            let estimate = |id| {
                let lease = state.leases.get(&id)?;
                // A paused meter tells no rate.
                let until_ms = match lease.meter.open?.suspended {
                    None => (now_ms + MARGIN_MS).saturating_add(state.isolated_runway(lease)?.0),
                    Some(_) => *self.until_ms.get(&id).filter(|until_ms| now_ms < **until_ms)?,
                };
                Some((id, until_ms))
            };
            self.until_ms = state.leases_on(node).into_iter().filter_map(estimate).collect();
        }
        for (lease, until_ms) in &self.until_ms {
            authority
                .run_until_ms
                .entry(*lease)
                .and_modify(|end_ms| *end_ms = (*end_ms).min(*until_ms));
        }
    }
}
