//! Keeps writes away from a process that goes through the files, as `cp -a` does.
//!
//! A write changes its file's time for a moment, which ext4 cannot avoid. Such a process reads each file's time before it opens the
//! file, and it catches up with the fill, so it would often copy a wrong one. Files near it are therefore written while it waits.

use std::collections::BTreeSet;

/// A process that has opened a placeholder is likely to look at one of this many files on each side, within this time.
const NEAR_FILES: u32 = 1_024;
const NEXT_MS: u64 = 1_000;
/// A leaky bucket: writes are deferred for at most `1 / SHARE` of the time, after an initial burst.
const SHARE: u64 = 4;
const DEBT_MS_MAX: u64 = 80_000;

#[derive(Default)]
pub(super) struct Reader {
    /// The files whose data a process waits for.
    awaited: BTreeSet<u32>,
    position: u32,
    until_ms: u64,
    /// When writes will have had their share of the time again.
    repaid_ms: u64,
}

impl Reader {
    pub(super) fn waits_for(&mut self, position: u32) {
        self.awaited.insert(position);
    }

    pub(super) fn is_waiting_for(&self, position: u32) -> bool {
        self.awaited.contains(&position)
    }

    /// Notes an open that returns.
    pub(super) fn opens(&mut self, position: u32, now_ms: u64) {
        self.awaited.remove(&position);
        let until_ms = self.until_ms.max(now_ms + NEXT_MS);
        let repaid_ms = self.repaid_ms.max(now_ms) + SHARE * (until_ms - self.until_ms.max(now_ms));
        if repaid_ms <= now_ms + DEBT_MS_MAX {
            (self.position, self.until_ms, self.repaid_ms) = (position, until_ms, repaid_ms);
        }
    }

    /// Whether a write to a file should wait.
    pub(super) fn may_look_at(&self, position: u32, now_ms: u64) -> bool {
        self.awaited.is_empty() && now_ms < self.until_ms && position.abs_diff(self.position) <= NEAR_FILES
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn near_files_are_written_only_while_it_waits_or_once_it_has_stopped() {
        let mut reader = Reader::default();
        assert!(!reader.may_look_at(6, 0));
        reader.opens(5, 0);
        assert!(reader.may_look_at(6, 999));
        assert!(!reader.may_look_at(6, 1_000) && !reader.may_look_at(5_000, 0));
        reader.waits_for(7);
        assert!(!reader.may_look_at(6, 500));
        reader.opens(7, 9_000);
        assert!(reader.may_look_at(6, 9_500));
    }

    #[test]
    fn a_process_that_never_stops_leaves_writes_most_of_the_time() {
        let mut reader = Reader::default();
        let delayed = Vec::from_iter((0..10_000).map(|tenths| {
            reader.opens(5, tenths * 100);
            reader.may_look_at(6, tenths * 100 + 50)
        }));
        assert!(delayed[..200].iter().all(|is_delayed| *is_delayed));
        assert!(delayed.iter().filter(|is_delayed| **is_delayed).count() < 3_000);
    }
}
