//! Moves the node lease duration towards its configured value.

use holdfast_proto::command::Command;
use holdfast_proto::node_lease::{LeaseTiming, NodeLeaseAction, WAN_TTL_MS};
use holdfast_storage::machine::State;

/// Every long node lease has expired this long after the leader stopped granting them, with room for clock drift.
const SHORTEN_MS: u64 = WAN_TTL_MS + WAN_TTL_MS / 10;
const CHECK_INTERVAL_MS: u64 = 500;

#[derive(Debug, Default)]
pub(crate) struct LeaseTimer {
    /// The timing in force, and when this leader first saw it.
    seen: (LeaseTiming, u64),
    next_check_ms: u64,
}

impl LeaseTimer {
    pub(crate) fn step(&mut self, now_ms: u64, state: &State) -> Option<Command> {
        if now_ms < self.next_check_ms {
            return None;
        }
        self.next_check_ms = now_ms + CHECK_INTERVAL_MS;
        let timing = state.lease_timing();
        if timing != self.seen.0 {
            self.seen = (timing, now_ms);
        }
        // The state machine chooses the next timing when it applies the command, so wait even if the configuration now
        // asks for long leases again.
        let must_wait = matches!(timing, LeaseTiming::Shortening(_)) && now_ms < self.seen.1 + SHORTEN_MS;
        (!must_wait && state.next_lease_timing().is_some()).then(|| NodeLeaseAction::LeaveTiming(timing).into())
    }
}

#[cfg(test)]
mod tests {
    use holdfast_proto::event::{Event, EventRecord};
    use holdfast_proto::fields::{Entity, Fields, FieldsSet};

    use super::*;

    fn state_with(timing: LeaseTiming) -> State {
        let (mut state, entity, mut fields) = (State::default(), Entity::Cluster, Fields::default());
        fields.lease_timing = Some(timing);
        state.fold(&EventRecord {
            cursor: Default::default(),
            at: Default::default(),
            request: None,
            event: Event::FieldsSet(Box::new(FieldsSet { entity, fields })),
        });
        state
    }

    #[test]
    fn each_shortening_waits_out_the_long_leases() {
        let mut timer = LeaseTimer::default();
        for (now_ms, timing, advances) in [
            (50_000, LeaseTiming::Wan, true),
            (60_000, LeaseTiming::Shortening(1), false),
            (70_500, LeaseTiming::Shortening(1), false),
            (71_000, LeaseTiming::Shortening(1), true),
            (72_000, LeaseTiming::Shortening(2), false),
            (90_000, LeaseTiming::Metro, false),
        ] {
            let expected = advances.then(|| NodeLeaseAction::LeaveTiming(timing).into());
            assert_eq!(timer.step(now_ms, &state_with(timing)), expected, "at {now_ms}");
        }
    }
}
