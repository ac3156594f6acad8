//! Accounts for a leader that has lost its quorum. It still sends heartbeats, so they do not prove that the cluster is
//! healthy.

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

    /// Like [`Self::last_contact_ms_ago`], but ignores heartbeats from a stalled leader.
    #[doc(hidden)]
    pub fn quorum_ms_ago(&self) -> Option<u64> {
        let since_ms = self.stalled_since_ms.load(Ordering::Relaxed);
        Some(
            self.last_contact_ms_ago()?
                .max(self.clock.boot_ms().saturating_sub(since_ms)),
        )
    }
}
