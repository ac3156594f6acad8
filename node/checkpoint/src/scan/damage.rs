//! Judges a directory after a power loss, which keeps renames and deletions but may lose the data written before them.
//!
//! Every whole file on the disk wins. But a job may have deleted a file because of data that is now lost, as when it
//! rotates saves, so if anything is lost, the files return whose deletion the flusher had not yet passed.

use std::collections::BTreeSet;

use super::file::tail_of;
use super::{Entry, Examine, Saved, Scanner, format};
use crate::names;
use crate::platform::flusher::journal::Flush;
use crate::platform::{Kind, Stat};

impl Scanner {
    /// Whether a file is known to be as the job finished it.
    pub(super) fn is_intact(&self, entry: &Entry) -> bool {
        // One save may close and open its file many times, so only a rename can vouch for a replacement.
        let needed = match entry.saved {
            Saved::Current => return true,
            Saved::Never => Flush::Closed,
            _ => Flush::Renamed,
        };
        self.flushed.get(&entry.stat.stamp) >= Some(&needed) && !self.was_open(&entry.stat)
    }

    /// Marks the entries that must keep their committed version as not whole.
    pub(super) fn distrust_after_loss(&self, entries: &mut [Entry], files: &dyn Examine) {
        for entry in entries.iter_mut().filter(|entry| entry.saved != Saved::Current) {
            // What a job keeps in use has parts that were synced earlier.
            let is_in_use = |path| {
                self.record.open.contains(path)
                    || format::is_in_database(path, files)
                    || self.has_grown(&entry.stat, files)
            };
            if self.flushed.get(&entry.stat.stamp) == Some(&Flush::Incomplete) && !is_in_use(&entry.stat.path) {
                (entry.whole, entry.incidental) = (Some(false), false);
            }
        }
        let name = |path: &str| names::split(path).1.to_owned();
        let is_lost = |entry: &&Entry| {
            entry.stat.kind == Kind::File && entry.saved != Saved::Current && entry.whole == Some(false)
        };
        let lost = BTreeSet::from_iter(entries.iter().filter(is_lost).map(|entry| name(&entry.stat.path)));
        for entry in entries.iter_mut().filter(|entry| entry.saved == Saved::Outdated) {
            let path = &entry.stat.path;
            let is_distrusted = match entry.stat.kind {
                Kind::Link => entry
                    .refers_to
                    .as_ref()
                    .is_some_and(|target| lost.contains(&name(target))),
                Kind::Deleted if self.safe_deletions.covers(path) => false,
                // The checkpoint has it half written, so it replaces no save. Its data is synced under any new name.
                Kind::Deleted if self.record.open.contains(path) && !self.record.finished.contains_key(path) => false,
                Kind::Deleted => !lost.is_empty() && !format::is_in_database(path, files) && !self.is_taken(path),
                // It is still in use, unless its format shows it to be a save.
                Kind::File => {
                    entry.incidental |= self.record.open.contains(path) && entry.whole.is_none();
                    false
                }
                Kind::Directory | Kind::Unsupported => false,
            };
            if is_distrusted {
                (entry.whole, entry.incidental) = (Some(false), false);
            }
        }
    }

    /// Whether a file is its committed version with data appended.
    fn has_grown(&self, Stat { path, bytes, .. }: &Stat, files: &dyn Examine) -> bool {
        let committed = self.record.finished.get(path).filter(|size| (1..*bytes).contains(size));
        let found = committed.and_then(|size| Some(tail_of(&*files.content(path)?, *size)));
        found.is_some() && found.as_ref() == self.record.tails.get(path)
    }

    /// Whether an entry of another type now has the place of a deleted one, or of one of its directories.
    fn is_taken(&self, path: &str) -> bool {
        let mut directories = path.match_indices('/').map(|(end, _)| &path[..end]);
        self.tracked.contains_key(&format!("{path}/")) || directories.any(|name| self.tracked.contains_key(name))
    }
}
