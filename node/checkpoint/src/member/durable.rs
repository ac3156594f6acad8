//! Keeps a run's directory at least as new on its disk as the newest checkpoint, so that it can win after a power loss.
//!
//! A marker beside the directory names the shard up to which it is synced. Without a current marker, a restart uses the
//! checkpoint.

use std::path::Path;
use std::sync::Arc;

use holdfast_executor::launch_config::CHECKPOINTS_DIR;
use holdfast_proto::id::{Digest, LeaseId};
use holdfast_storage::machine::State;

use super::Member;
use crate::context::Context;
use crate::record::read_part;

const MARKER_FILE: &str = "checkpoints.synced";

/// Identifies a rank's shard in the newest checkpoint, or the lack of one.
pub(super) fn newest_root(state: &State, lease: LeaseId, rank: u32) -> Digest {
    let newest = state.checkpoints_of(lease).and_then(|set| set.list.last());
    let shard = newest.and_then(|newest| newest.shards.iter().find(|shard| shard.rank == rank));
    shard.map(|shard| shard.root.digest).unwrap_or_default()
}

/// Whether the disk has everything of a run's directory that the newest checkpoint has. Blocks.
pub(crate) fn is_synced(context: &Context, run: &Path, lease: LeaseId, rank: u32) -> bool {
    let marker = context.disk.open_beneath(run, MARKER_FILE);
    marker.is_ok_and(|marker| read_part(&*marker, 0, 32) == newest_root(&context.state(), lease, rank).0)
        // Disk pressure may have evicted it.
        && context.disk.list(&run.join(CHECKPOINTS_DIR)).is_ok()
}

impl Member {
    /// In the background, syncs these files, or else all, and then marks the directory as synced up to `root`.
    pub(super) fn sync(self: &Arc<Self>, paths: Option<Vec<String>>, root: Digest) {
        let this = self.clone();
        self.context.runtime.spawn(async move {
            // In order, because each covers only the changes since the one before.
            let mut is_intact = this.syncing.lock().await;
            let (run, paths) = (this.run.clone(), paths.filter(|_| *is_intact));
            let sync = move |context: &Context| {
                context.platform.sync(&run, paths.as_deref())?;
                context.disk.replace(&run.join(MARKER_FILE), &root.0)
            };
            *is_intact = this.context.blocking(sync).await.is_ok();
        });
    }
}
