//! Expires the checkpoints of ended leases, and the records of ended arrays.

use holdfast_proto::checkpoint::CheckpointChange;
use holdfast_proto::command::Command;
use holdfast_proto::gate::GateAction;
use holdfast_proto::time::Timestamp;
use holdfast_storage::machine::State;

use crate::REPROPOSE_MS;

/// Leases handled in one step, so that a backlog does not crowd the log.
const EXPIRED_MAX: usize = 256;

#[derive(Debug, Default)]
pub(crate) struct Retention {
    next_ms: u64,
}

impl Retention {
    pub(crate) fn step(&mut self, now_ms: u64, stamp: Timestamp, state: &State) -> Vec<Command> {
        if now_ms < self.next_ms {
            return Vec::new();
        }
        self.next_ms = now_ms + REPROPOSE_MS;
        let due = state
            .checkpoint_sets()
            .filter(|(lease, set)| state.has_expired(*lease, set, stamp));
        let expire = |(lease, _)| Command::ChangeCheckpoints {
            lease,
            change: Box::new(CheckpointChange::Expire),
        };
        let records = state.arrays().filter(|array| state.is_forgettable(array, stamp));
        let forget = records.map(|array| GateAction::Forget(array.id).into());
        due.map(expire).chain(forget).take(EXPIRED_MAX).collect()
    }
}
