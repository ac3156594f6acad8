//! Reloads the previous versions of files from the newest checkpoint after a restart. A capture falls back on them when
//! a file changes while being copied.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::Member;
use crate::error::Result;
use crate::fetch::Fetcher;
use crate::layout::Layout;
use crate::scan::{Entry, Saved};
use crate::store::{Pin, total};
use crate::{lock, names, replicate, tree};

impl Member {
    /// Before the first capture, fetches the committed versions of progress files, which may change while being copied.
    pub(super) async fn recall(&self, entries: &[Entry]) -> Result<Option<Pin>> {
        let changing = entries
            .iter()
            .filter(|entry| entry.incidental && entry.saved != Saved::Never && !names::is_log(&entry.stat.path));
        let paths: BTreeSet<_> = changing.map(|entry| &entry.stat.path).collect();
        let state = self.context.state();
        // An unreachable checkpoint must not keep the job from making a new one.
        let newest = state.checkpoints_of(self.lease).and_then(|set| set.list.last());
        let newest = newest.filter(|newest| newest.is_held(|node| crate::context::is_ready(&state, node)));
        let Some(newest) = newest.filter(|_| !paths.is_empty() && lock(&self.captured).is_empty()) else {
            return Ok(None);
        };
        let fetcher = Fetcher::new(&self.context, self.lease, &self.tenant, "repair")
            .await?
            .unlisted();
        let (pin, mut layout) = (
            fetcher.store.pin(),
            Layout::read(&fetcher, newest, self.rank, None).await?,
        );
        layout.files.retain(|merged| paths.contains(&merged.file.path));
        for shard in &newest.shards {
            let mut missing = Vec::new();
            for merged in layout.files.iter().filter(|merged| merged.rank == shard.rank) {
                missing.extend(
                    tree::extents(merged.file.chunks.clone()).filter(|extent| fetcher.store.needs(&pin, extent.chunk)),
                );
            }
            let (store, bytes) = (fetcher.store.clone(), total(&tree::chunks_of(&missing)));
            self.context
                .blocking(move |context| context.check_free_space(&store, &store.directory, bytes))
                .await?;
            replicate::pull_packs(&fetcher, &[&shard.holders[..], &[self.context.node]].concat(), missing).await?;
        }
        // No file has this stamp, so each is read again.
        let files = layout
            .files
            .into_iter()
            .map(|merged| (merged.file.path.clone(), (u64::MAX, merged.file)));
        *lock(&self.captured) = Arc::new(files.collect());
        Ok(Some(pin))
    }
}
