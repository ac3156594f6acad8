//! Chooses the files that a rank starts without. A wrong choice costs time and never data: the first open fetches the file.

use std::collections::BTreeSet;

use crate::layout::Layout;
use crate::names;
use crate::platform::LARGE_FILE_BYTES;
use crate::store::total;
use crate::tree::MergedFile;

pub(super) fn is_large(merged: &MergedFile) -> bool {
    total(&merged.file.chunks) >= LARGE_FILE_BYTES
}

/// Whether this rank wrote the file, or takes over from the one that did.
pub(super) fn is_own(layout: &Layout, merged: &MergedFile, (rank, ranks): (u32, u32)) -> bool {
    merged.rank % ranks == rank
        || layout
            .rows
            .get(&merged.file.path)
            .is_some_and(|(writer, _)| *writer == rank)
}

/// Returns the large files of older steps, and of other ranks' shards.
pub(super) fn choose(layout: &Layout, rank_and_count: (u32, u32)) -> BTreeSet<String> {
    let step = |merged: &MergedFile| merged.file.path.rsplit('/').find_map(|name| names::step(name, false));
    // Skip files without metadata (from earlier releases), whose writers are unknown, and files with hard links, which
    // a placeholder cannot have.
    let large: Vec<_> = layout
        .files
        .iter()
        .filter(|merged| {
            is_large(merged)
                && layout
                    .rows
                    .get(&merged.file.path)
                    .is_some_and(|(_, row)| row.hard_link.is_none())
        })
        .collect();
    let last = large
        .iter()
        .max_by_key(|merged| (step(merged).is_some(), merged.file.modified_ns))
        .and_then(|merged| step(merged));
    let is_older = |merged: &MergedFile| {
        layout.rows[&merged.file.path].1.superseded || (step(merged).is_some() && step(merged) < last)
    };
    // All ranks load a save that a single rank wrote, and a fetch before the start is not billed.
    let writers: BTreeSet<_> = large
        .iter()
        .filter(|merged| !is_older(merged))
        .map(|merged| merged.rank)
        .collect();
    let deferred = large
        .iter()
        .filter(|merged| is_older(merged) || (writers.len() > 1 && !is_own(layout, merged, rank_and_count)));
    deferred.map(|merged| merged.file.path.clone()).collect()
}
