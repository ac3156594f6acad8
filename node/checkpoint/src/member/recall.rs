//! Takes entries from the newest checkpoint instead of the directory: the last finished version of an unfinished save.

use std::collections::BTreeMap;

use holdfast_storage::machine::State;

use super::Member;
use crate::capture::{Capture, Carried};
use crate::error::{Error, Result};
use crate::fetch::Fetcher;
use crate::layout::Layout;
use crate::metadata::Row;
use crate::platform::{End, Kind};
use crate::scan::{Entry, Saved};
use crate::store::total;
use crate::wire::Round;
use crate::{replicate, tree};

const CATCH_UP_MS: u64 = 5_000;

impl Member {
    /// Moves the entries that keep their committed version to [`Capture::carried`], and fetches their chunks.
    pub(super) async fn recall(&self, round: Round, capture: &mut Capture) -> Result<()> {
        let has_vanished = self.end().is_some_and(|(end, _)| end == End::Vanished);
        if !has_vanished && !capture.entries.iter().any(|entry| entry.saved == Saved::Previous) {
            return Ok(());
        }
        // A replica that lags would take an older checkpoint for the newest.
        let (lags, timeout) = (
            |state: &State| state.applied.index < round.since,
            self.context.runtime.sleep(CATCH_UP_MS),
        );
        if self.context.run_while(lags, timeout).await.is_some() {
            return Err(Error::Alone);
        }
        let state = self.context.state();
        let newest = state.checkpoints_of(self.lease).and_then(|set| set.list.last());
        let fetcher = Fetcher::new(&self.context, self.lease, &self.tenant, "repair");
        let fetcher = fetcher.await?.unlisted();
        let (mut files, mut rows) = (BTreeMap::new(), BTreeMap::new());
        if let Some(newest) = newest {
            let layout = Layout::read(&fetcher, newest, self.rank, Some(&self.run)).await?;
            files.extend(
                layout
                    .files
                    .into_iter()
                    .map(|merged| (merged.file.path.clone(), merged)),
            );
            rows = layout.rows;
        }
        // A file that was restored or fetched late may have its size and time on the disk, and not yet its data.
        let is_carried = |entry: &mut Entry| {
            let committed = files.get(&entry.stat.path).map(|merged| &merged.file);
            let committed = committed.map(|file| (file.modified_ns, total(&file.chunks)));
            entry.saved == Saved::Previous
                || (has_vanished && committed == Some((entry.stat.modified_ns, entry.stat.bytes)))
        };
        let mut missing: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for Entry { stat, saved, .. } in Vec::from_iter(capture.entries.extract_if(.., is_carried)) {
            let (file, row) = (files.remove(&stat.path), rows.remove(&stat.path));
            // An uploaded file has no committed version. Without a checkpoint, a restart gets it again.
            if file.is_none() && row.is_none() && stat.kind != Kind::Deleted && newest.is_none() {
                return Err(Error::Changed(stat.path));
            }
            if let Some(merged) = &file {
                let extents = tree::extents(merged.file.chunks.clone());
                let needed = extents.filter(|extent| fetcher.store.needs(&capture.pin, extent.chunk));
                missing.entry(merged.rank).or_default().extend(needed);
            }
            capture.carried.push(Carried {
                file: file.map(|merged| merged.file),
                row: row.map(|(_, row)| Row {
                    superseded: saved == Saved::Superseded,
                    // These IDs hold within one shard.
                    hard_link: None,
                    ..row
                }),
                path: stat.path,
            });
        }
        for shard in newest.iter().flat_map(|newest| &newest.shards) {
            let missing = missing.remove(&shard.rank).unwrap_or_default();
            let (store, bytes) = (fetcher.store.clone(), total(&tree::chunks_of(&missing)));
            self.context
                .blocking(move |context| context.check_free_space(&store, &store.directory, bytes))
                .await?;
            replicate::pull_packs(&fetcher, &[&shard.holders[..], &[self.context.node]].concat(), missing).await?;
        }
        Ok(())
    }
}
