//! Judges a directory after a power loss, which keeps renames and deletions but may lose the data written before them.
//!
//! A job may have removed or advanced any file because of data that is now lost, as when it rotates saves, or counts
//! its results. From the first lost write on, closed and deleted files therefore keep the checkpoint's version.

use std::collections::BTreeSet;

use super::{Entry, Examine, Saved, Scanner, format};
use crate::names;
use crate::platform::Kind;
use crate::record::Record;

/// What files that serve one purpose have in common: the directory without its digits, and the extension.
fn family(path: &str) -> (String, &str) {
    (names::without_digits(names::split(path).0), names::extension(path))
}

impl Scanner {
    /// Marks the entries that must keep their committed version as not whole.
    pub(super) fn distrust_after_loss(&self, entries: &mut [Entry], files: &dyn Examine) {
        let Record { finished, open, .. } = &self.record;
        // An empty file has lost its data, unless all of its family in the checkpoint are empty too.
        let families = |is_empty: bool| {
            let files = finished.iter().filter(|(_, bytes)| (**bytes == 0) == is_empty);
            BTreeSet::from_iter(files.map(|(path, _)| family(path)))
        };
        let markers = &families(true) - &families(false);
        let is_marker = |Entry { stat, saved, .. }: &Entry| {
            stat.bytes == 0 && *saved == Saved::Never && markers.contains(&family(&stat.path))
        };
        let is_lost = |entry: &&Entry| {
            let is_changed = entry.stat.kind == Kind::File && entry.saved != Saved::Current;
            is_changed && entry.whole == Some(false) && !is_marker(entry)
        };
        let lost_ns = entries.iter().filter(is_lost).map(|entry| entry.stat.modified_ns).min();
        for entry in entries {
            let path = &entry.stat.path;
            let is_later = lost_ns.is_some_and(|lost_ns| entry.stat.modified_ns >= lost_ns);
            let is_distrusted = match entry.stat.kind {
                Kind::File if is_marker(entry) => {
                    entry.whole = is_later.then_some(false);
                    continue;
                }
                _ if entry.saved != Saved::Outdated => false,
                Kind::Link => is_later,
                Kind::File if open.contains(path) => {
                    // It is still in use, unless its format shows it to be a save.
                    entry.incidental |= entry.whole.is_none();
                    continue;
                }
                Kind::File => is_later && !format::is_in_database(path, files),
                // A deletion has no time.
                Kind::Deleted => lost_ns.is_some() && !format::is_in_database(path, files) && !self.is_taken(path),
                Kind::Directory | Kind::Unsupported => false,
            };
            if is_distrusted {
                (entry.whole, entry.incidental) = (Some(false), false);
            }
        }
    }

    /// Whether an entry of another type now has the place of a deleted one, or of one of its directories.
    fn is_taken(&self, path: &str) -> bool {
        let mut directories = path.match_indices('/').map(|(end, _)| &path[..end]);
        self.tracked.contains_key(&format!("{path}/")) || directories.any(|name| self.tracked.contains_key(name))
    }
}
