//! Timestamps a save with the time at which the job wrote it. That precedes the wait for its files to settle, and may
//! be long before the next scan.

use std::collections::BTreeMap;
use std::ops::Range;

use holdfast_proto::time::Timestamp;

use super::group::{self, Item};
use crate::scan::Listing;

#[derive(Default)]
pub(crate) struct WriteTimes {
    /// When each version of a file was written, by rank and stamp.
    written_ms: BTreeMap<(u32, u64), u64>,
    /// When the previous scan began.
    scanned_ms: u64,
}

impl WriteTimes {
    /// Records the write times of a scan's files. `scan_ms` is the scan's wall-clock interval.
    pub(crate) fn observe(&mut self, listings: &[Listing], scan_ms: Range<u64>) {
        let date = |file: Item<'_>| {
            let version = (file.rank, file.stat.stamp);
            // A job can set any mtime, and a rank's clock can be wrong, but the change fell between two scans.
            let modified_ms = (file.stat.modified_ns / 1_000_000).max(self.scanned_ms);
            let known_ms = self.written_ms.get(&version).copied();
            (version, known_ms.unwrap_or(modified_ms).min(scan_ms.end))
        };
        self.written_ms = group::items(listings).map(date).collect();
        self.scanned_ms = scan_ms.start;
    }

    /// Returns when the last of these files was written.
    pub(super) fn of<'a, 'b: 'a>(&self, files: impl Iterator<Item = &'a Item<'b>>) -> Option<Timestamp> {
        let dates = files.filter_map(|file| self.written_ms.get(&(file.rank, file.stat.stamp)));
        dates.max().copied().map(Timestamp)
    }
}
