//! Raft log compaction and snapshot scheduling, on every replica.
//!
//! openraft's purge policy is disabled because it considers only the newest snapshot. Here an entry is purged once the
//! older of two complete snapshots covers it, so that recovery can fall back if the newest is corrupt. Entries after a
//! snapshot in transfer are also kept, so that the follower can catch up without another snapshot.
//!
//! openraft triggers snapshots by entry count. This module adds triggers for log size and snapshot age.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::future::BoxFuture;
use holdfast_storage::raft_log::RaftLog;
use holdfast_storage::snapshot::SnapshotStore;
use holdfast_storage::types::Types;
use openraft::storage::RaftStateMachine;
use openraft::{AsyncRuntime, Raft};
use openraft_rt::Instant;
use openraft_rt::watch::WatchReceiver;

/// How often to check the log.
const PERIOD: Duration = Duration::from_secs(2);
/// A larger log triggers a snapshot, regardless of its entry count.
const LOG_BYTES_MAX: u64 = 1 << 30;
/// An older snapshot triggers a new one, if any entry has been applied since.
const SNAPSHOT_AGE_MAX: Duration = Duration::from_secs(6 * 3600);
/// Minimum interval between triggers. An oversized log shrinks only after the second snapshot.
const SNAPSHOT_INTERVAL_MIN: Duration = Duration::from_secs(60);

/// Tracks the snapshots being sent to followers.
#[derive(Debug, Default)]
pub struct SnapshotTransfers {
    active: Mutex<ActiveTransfers>,
}

#[derive(Debug, Default)]
struct ActiveTransfers {
    last_id: u64,
    last_indexes: BTreeMap<u64, u64>,
}

/// Keeps the entries after a snapshot in the log. Drop it when the transfer completes or fails.
#[derive(Debug)]
pub struct TransferGuard {
    transfers: Arc<SnapshotTransfers>,
    id: u64,
}

impl SnapshotTransfers {
    fn lock(&self) -> MutexGuard<'_, ActiveTransfers> {
        self.active.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Registers the transfer of a snapshot whose last log index is `end`.
    pub fn begin(self: &Arc<Self>, end: u64) -> TransferGuard {
        let mut active = self.lock();
        active.last_id += 1;
        let id = active.last_id;
        active.last_indexes.insert(id, end);
        TransferGuard {
            transfers: self.clone(),
            id,
        }
    }

    /// Returns the lowest last index among the snapshots in transfer.
    fn lowest(&self) -> Option<u64> {
        self.lock().last_indexes.values().min().copied()
    }
}

impl Drop for TransferGuard {
    fn drop(&mut self) {
        self.transfers.lock().last_indexes.remove(&self.id);
    }
}

/// The storage information that compaction needs.
pub trait StorageStats: Send + Sync + 'static {
    /// Returns the last index that every retained snapshot covers. May block, so it runs on a blocking thread.
    fn covered(&self) -> std::io::Result<Option<u64>>;

    /// Returns the size of the Raft log on disk.
    fn log_bytes(&self) -> u64;
}

/// [`StorageStats`] for the on-disk log and snapshots.
pub struct RaftStorage<RT: AsyncRuntime> {
    /// The snapshot store.
    pub snapshots: SnapshotStore,
    /// The Raft log.
    pub log: RaftLog<RT>,
}

impl<RT: AsyncRuntime> StorageStats for RaftStorage<RT> {
    fn covered(&self) -> std::io::Result<Option<u64>> {
        self.snapshots.covered().map_err(std::io::Error::other)
    }

    fn log_bytes(&self) -> u64 {
        self.log.disk_bytes()
    }
}

/// Background task that triggers snapshots and purges the log.
pub struct Compaction<RT, SM>
where
    RT: AsyncRuntime,
    SM: RaftStateMachine<Types<RT>>,
{
    raft: Raft<Types<RT>, SM>,
    storage: Arc<dyn StorageStats>,
    transfers: Arc<SnapshotTransfers>,
    /// The lowest index in transfer at the previous check. A follower that has just installed a snapshot has not yet
    /// received the entries after it.
    recently_sent: Option<u64>,
    /// The newest snapshot's last index, and when it was first observed.
    newest: (Option<u64>, RT::Instant),
    triggered_at: Option<RT::Instant>,
}

impl<RT, SM> Compaction<RT, SM>
where
    RT: AsyncRuntime,
    SM: RaftStateMachine<Types<RT>>,
{
    /// Creates the task without starting it.
    pub fn new(raft: Raft<Types<RT>, SM>, storage: Arc<dyn StorageStats>, transfers: Arc<SnapshotTransfers>) -> Self {
        Self {
            raft,
            storage,
            transfers,
            recently_sent: None,
            newest: (None, RT::Instant::now()),
            triggered_at: None,
        }
    }

    /// Runs until openraft stops.
    pub async fn run(mut self) {
        loop {
            RT::sleep(PERIOD).await;
            let metrics = self.raft.metrics().borrow_watched().clone();
            if metrics.running_state.is_err() {
                return;
            }
            let snapshot = metrics.snapshot.map(|id| id.index);
            let applied = metrics.last_applied.map(|id| id.index);
            if snapshot != self.newest.0 {
                self.newest = (snapshot, RT::Instant::now());
            }
            if snapshot.is_some() && self.purge(metrics.purged.map(|id| id.index)).await.is_err() {
                return;
            }
            if applied > snapshot && self.is_due() {
                self.triggered_at = Some(RT::Instant::now());
                if self.raft.trigger().snapshot().await.is_err() {
                    return;
                }
            }
        }
    }

    async fn purge(&mut self, purged: Option<u64>) -> Result<(), ()> {
        let storage = self.storage.clone();
        let covered = match RT::spawn_blocking(move || storage.covered()).await {
            Ok(Ok(covered)) => covered,
            Ok(Err(error)) | Err(error) => {
                tracing::warn!(%error, "cannot inspect snapshots; skipping log compaction");
                return Ok(());
            }
        };
        let sending = self.transfers.lowest();
        let upto = purge_upto(covered, sending, self.recently_sent);
        self.recently_sent = sending;
        match upto {
            Some(upto) if Some(upto) > purged => self.raft.trigger().purge_log(upto).await.map_err(drop),
            _ => Ok(()),
        }
    }

    fn is_due(&self) -> bool {
        if self.triggered_at.is_some_and(|at| at.elapsed() < SNAPSHOT_INTERVAL_MIN) {
            return false;
        }
        self.storage.log_bytes() > LOG_BYTES_MAX || self.newest.1.elapsed() > SNAPSHOT_AGE_MAX
    }
}

/// Returns the last index that may be purged, if any.
fn purge_upto(covered: Option<u64>, sending: Option<u64>, recently_sent: Option<u64>) -> Option<u64> {
    let ends = [sending, recently_sent].into_iter().flatten();
    covered.map(|covered| ends.fold(covered, u64::min))
}

/// Spawns the compaction task.
pub fn start<RT, SM>(compaction: Compaction<RT, SM>)
where
    RT: AsyncRuntime,
    SM: RaftStateMachine<Types<RT>>,
{
    let run: BoxFuture<'static, ()> = Box::pin(compaction.run());
    drop(RT::spawn(run));
}

released_names!(compaction);

#[cfg(test)]
mod tests {
    use super::*;

    /// Purging during a transfer could leave a follower needing one snapshot after another.
    #[test]
    fn purge_keeps_entries_needed_for_fallback_or_transfer() {
        assert_eq!(purge_upto(None, None, None), None);
        assert_eq!(purge_upto(Some(100), None, None), Some(100));
        assert_eq!(purge_upto(Some(100), Some(40), None), Some(40));
        assert_eq!(purge_upto(Some(100), None, Some(60)), Some(60));
        assert_eq!(purge_upto(Some(100), Some(200), Some(60)), Some(60));
    }

    #[test]
    fn transfer_pins_the_log_until_dropped() {
        let transfers = Arc::new(SnapshotTransfers::default());
        let first = transfers.begin(7);
        let second = transfers.begin(5);
        assert_eq!(transfers.lowest(), Some(5));
        drop(second);
        assert_eq!(transfers.lowest(), Some(7));
        drop(first);
        assert_eq!(transfers.lowest(), None);
    }
}
