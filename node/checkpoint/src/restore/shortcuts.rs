//! The files of a restore that need not be written: those that are deferred, and those that the last run here still has.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use holdfast_executor::launch_config::CHECKPOINTS_DIR;
use holdfast_executor::supervisor::placeholders;
use holdfast_proto::checkpoint::ShardedCheckpoint;

use super::{defer, keep};
use crate::fetch::Fetcher;
use crate::layout::Layout;
use crate::native;
use crate::placeholder::{Description, Placeholder};
use crate::store::{Store, total};
use crate::tree::{MergedFile, is_hole};

/// A way to restore a large file without writing its data now.
enum Shortcut {
    /// Create a placeholder, whose data is fetched on first open.
    Defer,
    /// Reuse the file. Holds the previous run's directory and the file's change stamp there.
    Reuse(PathBuf, u64),
}

/// The shortcut for each file that has one, by path.
#[derive(Default)]
pub(super) struct Shortcuts(BTreeMap<String, (Shortcut, Description)>);

impl Shortcuts {
    pub(super) async fn find(
        fetcher: &Fetcher,
        checkpoint: &ShardedCheckpoint,
        layout: &Layout,
        rank_and_count: (u32, u32),
        run: &Path,
    ) -> Self {
        let (context, lease, run, mut found) = (&fetcher.context, fetcher.lease(), run.to_owned(), Self::default());
        if !context.platform.is_native() || !layout.files.iter().any(defer::is_large) {
            return found;
        }
        let (can_defer, last) = context
            .blocking(move |context| (placeholders::is_supported(&run), keep::last_run(context, lease)))
            .await;
        let deferred = defer::choose(layout, rank_and_count);
        for merged in &layout.files {
            let shard = checkpoint.shards.iter().find(|shard| shard.rank == merged.rank);
            let Some(shard) = shard.filter(|_| defer::is_large(merged)) else {
                continue;
            };
            let (shortcut, own) = if can_defer && deferred.contains(&merged.file.path) {
                (Shortcut::Defer, defer::is_own(layout, merged, rank_and_count))
            } else if let Some(last) = &last
                && let Some(stamp) = keep::verify(context, &fetcher.store, last, &merged.file).await
            {
                (Shortcut::Reuse(last.clone(), stamp), false)
            } else {
                continue;
            };
            let (tenant, path) = (fetcher.tenant.clone(), merged.file.path.clone());
            let description = Description {
                lease,
                tenant,
                path: path.clone(),
                checkpoint: checkpoint.id,
                root: shard.root,
                rank: shard.rank,
                own,
            };
            found.0.insert(path, (shortcut, description));
        }
        found
    }

    pub(super) fn covers(&self, merged: &MergedFile) -> bool {
        self.0.contains_key(&merged.file.path)
    }

    /// The total size of the files without a shortcut, less their holes.
    pub(super) fn bytes_to_write(&self, layout: &Layout) -> u64 {
        layout
            .files
            .iter()
            .filter(|merged| !self.covers(merged))
            .flat_map(|merged| &merged.file.chunks)
            .filter(|chunk| !is_hole(chunk))
            .map(|chunk| u64::from(chunk.bytes))
            .sum()
    }

    /// [`Self::bytes_to_write`], plus this rank's deferred files that its store must still fetch and keep.
    pub(super) fn space_needed(&self, layout: &Layout, store: &Store) -> u64 {
        let own = layout
            .files
            .iter()
            .filter(|merged| self.0.get(&merged.file.path).is_some_and(|(_, found)| found.own));
        let absent = own
            .map(|merged| &merged.file.chunks)
            .filter(|chunks| !store.has(chunks));
        self.bytes_to_write(layout) + absent.map(|chunks| total(chunks)).sum::<u64>()
    }

    /// Applies the shortcuts to a run's empty files. A file that cannot be reused falls back to a normal write. Blocks.
    pub(super) fn apply(&mut self, layout: &Layout, run: &Path) -> io::Result<()> {
        for MergedFile { file, .. } in &layout.files {
            let target = run.join(CHECKPOINTS_DIR).join(native::path(&file.path));
            match self.0.get(&file.path) {
                Some((Shortcut::Defer, description)) => {
                    Placeholder::create(run, &File::create(target)?, description, &file.chunks)?
                }
                Some((Shortcut::Reuse(last, stamp), description)) => {
                    if let Err(error) = keep::take(last, *stamp, &target, description, file) {
                        tracing::debug!(%error, "cannot keep a file of the last run");
                        fs::remove_file(&target)?;
                        File::create_new(&target)?.set_len(total(&file.chunks))?;
                        self.0.remove(&file.path);
                    }
                }
                None => {}
            }
        }
        Ok(())
    }
}
