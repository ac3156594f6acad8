//! The memory that a tenant's queued leases take on every node.

use holdfast_proto::command::Command;
use holdfast_proto::condition::Condition;
use holdfast_proto::fields::Fields;
use holdfast_proto::id::TenantId;
use holdfast_proto::workload::Workload;
use holdfast_storage::machine::State;

/// Memory overhead per string.
const STRING_BYTES: usize = size_of::<String>();
/// Recount the queue after admitting `limit / RECOUNT_DIVISOR` bytes, which bounds the overshoot from other nodes'
/// admissions.
const RECOUNT_DIVISOR: u64 = 64;
/// Minimum interval between recounts of a full queue.
const FULL_RECOUNT_INTERVAL_MS: u64 = 500;

fn of_lease(workload: &Workload, conditions: &[Condition], fields: &Fields) -> u64 {
    let variables = workload.environment.iter().flat_map(|(name, value)| [name, value]);
    let strings = workload.command.iter().chain(variables).chain(&workload.folder);
    let options = serde_json::to_vec(&(conditions, fields)).map_or(0, |json| json.len());
    (strings.map(|string| string.len() + STRING_BYTES).sum::<usize>() + options) as u64
}

/// Returns the size of the lease that a command requests, if it requests one.
pub(super) fn of_command(command: &Command) -> Option<u64> {
    match command.split() {
        (Command::CreateLease(lease), fields) => Some(of_lease(&lease.workload, &[], fields)),
        (Command::CreateLeaseWith(with), fields) => Some(of_lease(&with.lease.workload, &with.conditions, fields)),
        _ => None,
    }
}

pub(super) fn of_tenant(state: &State, tenant: &TenantId) -> u64 {
    let own = state.index.queues.keys().filter(|(_, owner, _)| owner == tenant);
    own.filter_map(|(.., id)| {
        let workload = &state.leases.get(id)?.requested.workload;
        Some(of_lease(workload, state.conditions_of(*id), state.lease_fields(*id)))
    })
    .sum()
}

/// An estimate of one tenant's queued bytes, so that a sweep does not count its whole queue at every request.
#[derive(Debug, Default)]
pub(super) struct QueuedBytes {
    counted: u64,
    /// The time of the last count, if any.
    counted_ms: Option<u64>,
    admitted_since: u64,
}

impl QueuedBytes {
    /// Whether `bytes` more fit within `limit`. Calls `count` for the exact size only when the estimate is stale.
    pub(super) fn admit(&mut self, now_ms: u64, bytes: u64, limit: u64, count: impl FnOnce() -> u64) -> bool {
        let fits = |queued: &Self| queued.counted + queued.admitted_since + bytes <= limit;
        let is_old = |at_ms: u64| !fits(self) && now_ms >= at_ms + FULL_RECOUNT_INTERVAL_MS;
        if self.admitted_since > limit / RECOUNT_DIVISOR || self.counted_ms.is_none_or(is_old) {
            (self.counted, self.counted_ms, self.admitted_since) = (count(), Some(now_ms), 0);
        }
        let admitted = fits(self);
        self.admitted_since += if admitted { bytes } else { 0 };
        admitted
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[test]
    fn a_sweep_stops_at_the_limit_with_few_counts_and_resumes_when_the_queue_drains() {
        let (mut estimate, queued, counts) = (QueuedBytes::default(), Cell::new(0), Cell::new(0));
        let mut submit = |now_ms| {
            let count = || {
                counts.set(counts.get() + 1);
                queued.get()
            };
            let admitted = estimate.admit(now_ms, 10, 64_000, count);
            queued.set(queued.get() + if admitted { 10 } else { 0 });
            admitted
        };
        assert_eq!((0..10_000).filter(|_| submit(0)).count(), 6_400);
        assert!(counts.get() <= RECOUNT_DIVISOR);
        queued.set(0);
        assert!(submit(FULL_RECOUNT_INTERVAL_MS));
    }
}
