//! A leader without a quorum still sends heartbeats. What a follower reports must not rely on them alone.

use std::sync::atomic::Ordering;

use holdfast_storage::types::Types;
use openraft::AsyncRuntime;
use openraft::storage::RaftStateMachine;

use crate::replica::Replica;

impl<RT, SM> Replica<RT, SM>
where
    RT: AsyncRuntime,
    SM: RaftStateMachine<Types<RT>>,
{
    /// Records since when, on the boot clock, the leader has sent nothing but heartbeats.
    #[doc(hidden)]
    pub fn set_stalled(&self, since_ms: Option<u64>) {
        self.stalled_since_ms
            .store(since_ms.unwrap_or(u64::MAX), Ordering::Relaxed);
    }

    /// Like [`Self::heard_ms_ago`], but a stalled leader counts as silent.
    #[doc(hidden)]
    pub fn quorum_ms_ago(&self) -> Option<u64> {
        let since_ms = self.stalled_since_ms.load(Ordering::Relaxed);
        Some(self.heard_ms_ago()?.max(self.clock.boot_ms().saturating_sub(since_ms)))
    }
}
