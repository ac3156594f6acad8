//! Moves the length of node leases towards the configured one.

use holdfast_proto::command::Command;
use holdfast_proto::node_lease::{LeaseTiming, NodeLeaseAction, WAN_TTL_MS};
use holdfast_storage::machine::State;

/// Every long node lease has expired this long after the leader stopped granting them, with room for clock drift.
const SHORTEN_MS: u64 = WAN_TTL_MS + WAN_TTL_MS / 10;
const CHECK_EVERY_MS: u64 = 500;

#[derive(Debug, Default)]
pub(crate) struct LeaseTimer {
    /// The timing in force, and when this leader first saw it.
    seen: (LeaseTiming, u64),
    check_ms: u64,
}

impl LeaseTimer {
    pub(crate) fn step(&mut self, now_ms: u64, state: &State) -> Option<Command> {
        if now_ms < self.check_ms {
            return None;
        }
        self.check_ms = now_ms + CHECK_EVERY_MS;
        let timing = state.lease_timing();
        if timing != self.seen.0 {
            self.seen = (timing, now_ms);
        }
        // The log chooses the next timing, so this waits even if that would now be the long one again.
        let waits = matches!(timing, LeaseTiming::Shortening(_)) && now_ms < self.seen.1 + SHORTEN_MS;
        (!waits && state.next_lease_timing().is_some()).then(|| NodeLeaseAction::LeaveTiming(timing).into())
    }
}
