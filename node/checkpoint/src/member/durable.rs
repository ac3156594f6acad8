//! Keeps a run's directory at least as new on its disk as the newest checkpoint, so that it can win after a power loss.
//!
//! A marker beside the directory names the shards up to which it is synced. Without a current marker, a restart uses the
//! checkpoint.

use std::path::Path;
use std::sync::Arc;

use holdfast_executor::launch_config::CHECKPOINTS_DIR;
use holdfast_proto::id::{Digest, LeaseId};
use holdfast_storage::machine::State;
use tokio::sync::oneshot;

use super::Member;
use crate::context::Context;
use crate::lock;
use crate::platform::SYNCED_SINGLY_MAX;
use crate::record::{Record, read_part};

const MARKER_FILE: &str = "checkpoints.synced";
/// A commit of at most this many new bytes waits this long for their sync, so that the marker is never behind. A larger
/// one does not wait.
const AWAITED_BYTES_MAX: u64 = 16 << 20;
const AWAITED_MS_MAX: u64 = 10_000;

/// Identifies a rank's shard in the newest checkpoint, or the lack of one.
fn newest_root(state: &State, lease: LeaseId, rank: u32) -> Digest {
    let newest = state.checkpoints_of(lease).and_then(|set| set.list.last());
    let shard = newest.and_then(|newest| newest.shards.iter().find(|shard| shard.rank == rank));
    shard.map(|shard| shard.root.digest).unwrap_or_default()
}

/// Whether the disk has everything of a run's directory that the newest checkpoint has. Blocks.
pub(crate) fn is_synced(context: &Context, run: &Path, lease: LeaseId, rank: u32) -> bool {
    let marker = context.disk.open_beneath(run, MARKER_FILE);
    let newest = newest_root(&context.state(), lease, rank).0;
    marker.is_ok_and(|marker| read_part(&*marker, 0, 64).as_chunks().0.contains(&newest))
        // Disk pressure may have evicted it.
        && context.disk.list(&run.join(CHECKPOINTS_DIR)).is_ok()
}

impl Member {
    /// Keeps the next attempt from recovering this directory, because it would not know which files were open. Blocks.
    pub(crate) fn close(&self) {
        // The run may have no marker.
        let _ = self.context.disk.remove(&self.run.join(MARKER_FILE));
    }

    /// Syncs what the last capture has changed.
    pub(super) async fn sync_capture(self: &Arc<Self>, new_bytes: u64) {
        let this = self.clone();
        let start = move || {
            let (_, stamps, _, root) = lock(&this.stamps).clone()?;
            let changed: Vec<_> = this.with_scanner(|scanner| {
                // The first sync of a run covers its restored files.
                let Record {
                    committed, restored, ..
                } = &scanner.record;
                let synced = |path: &str| committed.get(path).or(restored.get(path).map(|(stamp, _)| stamp));
                let is_changed = |(path, stamp): &(String, u64)| synced(path) != Some(stamp);
                stamps.into_iter().filter(is_changed).map(|(path, _)| path).collect()
            });
            let is_small = new_bytes <= AWAITED_BYTES_MAX && changed.len() <= SYNCED_SINGLY_MAX;
            Some(this.sync(Some(changed), Some(root))).filter(|_| is_small)
        };
        if let Some(done) = self.context.runtime.blocking(start).await {
            self.context.runtime.timeout(AWAITED_MS_MAX, done).await;
        }
    }

    /// In the background, syncs these files, or else all. Then marks the directory as synced up to the newest checkpoint,
    /// and to the shard that is about to follow it.
    pub(super) fn sync(self: &Arc<Self>, paths: Option<Vec<String>>, next: Option<Digest>) -> oneshot::Receiver<()> {
        let (this, (sender, done)) = (self.clone(), oneshot::channel());
        let newest = newest_root(&self.context.state(), self.lease, self.rank);
        self.context.runtime.spawn(async move {
            // In order, because each covers only the changes since the one before.
            let mut is_intact = this.syncing.lock().await;
            let (run, paths) = (this.run.clone(), paths.filter(|_| *is_intact));
            let sync = move |context: &Context| {
                context.platform.sync(&run, paths.as_deref())?;
                let roots = [newest.0, next.unwrap_or(newest).0];
                context.disk.replace(&run.join(MARKER_FILE), roots.as_flattened())
            };
            *is_intact = this.context.blocking(sync).await.is_ok();
            drop(sender);
        });
        done
    }
}
