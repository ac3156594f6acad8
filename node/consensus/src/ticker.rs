//! Pauses openraft's periodic heartbeats while quorum rounds take their place.
//!
//! Node lease renewals confirm the leader several times a second, and each round sends heartbeats. Periodic ones on top
//! of those would dominate an idle cluster's activity. Elections have their own timer, which is never paused.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use holdfast_storage::types::Types;
use openraft::storage::RaftStateMachine;
use openraft::{AsyncRuntime, Raft};
use openraft_rt::Instant;
use openraft_rt::watch::WatchReceiver;

/// Tracks when a quorum last confirmed this replica as the leader.
pub struct LeaderLiveness<RT: AsyncRuntime> {
    last: Mutex<Option<RT::Instant>>,
}

impl<RT: AsyncRuntime> Default for LeaderLiveness<RT> {
    fn default() -> Self {
        Self { last: Mutex::new(None) }
    }
}

impl<RT: AsyncRuntime> LeaderLiveness<RT> {
    /// Records that the leader is alive now.
    pub fn record(&self) {
        *self.last.lock().unwrap_or_else(PoisonError::into_inner) = Some(RT::Instant::now());
    }

    /// Time since the last proof of liveness, or `Duration::MAX` if there was none.
    fn elapsed(&self) -> Duration {
        let last = *self.last.lock().unwrap_or_else(PoisonError::into_inner);
        last.map_or(Duration::MAX, |last| last.elapsed())
    }
}

/// Pauses and resumes the heartbeat ticker until openraft stops. Only a leader's ticker is ever paused.
///
/// It resumes after `election_ms`, the maximum election timeout, without a successful round. That is early enough,
/// because followers campaign only after a further random delay.
pub(crate) async fn run<RT, SM>(raft: Raft<Types<RT>, SM>, liveness: Arc<LeaderLiveness<RT>>, election_ms: u64)
where
    RT: AsyncRuntime,
    SM: RaftStateMachine<Types<RT>>,
{
    let timeout = Duration::from_millis(election_ms);
    let mut is_ticking = true;
    while raft.metrics().borrow_watched().running_state.is_ok() {
        let left = timeout.saturating_sub(liveness.elapsed());
        let should_tick = left.is_zero();
        if should_tick != is_ticking {
            raft.runtime_config().tick(should_tick);
            is_ticking = should_tick;
        }
        RT::sleep(if should_tick { timeout } else { left }).await;
    }
}

released_names!(ticker);

#[cfg(test)]
mod tests {
    use super::*;

    type Rt = openraft_rt_tokio::TokioRuntime;

    #[test]
    fn elapsed_time_is_unbounded_until_liveness_is_recorded() {
        let liveness = LeaderLiveness::<Rt>::default();
        assert_eq!(liveness.elapsed(), Duration::MAX);
        liveness.record();
        assert!(liveness.elapsed() < Duration::from_secs(3_600));
    }
}
