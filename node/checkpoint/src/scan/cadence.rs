//! Shortens the settle time (how long a file must stay unchanged) when the job saves too often for the default.
//!
//! Repeated saves reveal the save interval. If each file must stay unchanged for half of it, all files are settled
//! together only during the longest pause, which falls between two saves.

use std::collections::BTreeMap;

use super::{SETTLED_MS, STABLE_MS};
use crate::names;

/// With a longer save interval, the default settle time works.
const INTERVAL_MS_MAX: u64 = SETTLED_MS + 1_000;
/// A file that is replaced this often is new in nearly every scan.
const EVERY_SCAN_MS: u64 = 500;
const STEPS_KEPT: usize = 64;

/// Returns the settle time for a file that was rewritten, or `replaced` by a rename, after `interval_ms`.
pub(super) fn of_file(interval_ms: u64, replaced: bool) -> Option<u64> {
    match interval_ms {
        ..EVERY_SCAN_MS if replaced => Some(0),
        ..INTERVAL_MS_MAX => Some((interval_ms / 2).max(STABLE_MS)),
        _ => None,
    }
}

/// When each of the highest steps appeared, and how many files it has had.
#[derive(Default)]
pub(super) struct Steps(BTreeMap<u64, (u64, usize)>);

fn step_of(path: &str) -> Option<u64> {
    let is_final = path.split('/').all(|name| names::final_name(name).is_none());
    path.rsplit('/')
        .find_map(|name| names::step(name, false))
        .filter(|_| is_final)
}

impl Steps {
    /// Notes a new file.
    pub(super) fn add(&mut self, path: &str, now_ms: u64) {
        if let Some(step) = step_of(path) {
            self.0.entry(step).or_insert((now_ms, 0)).1 += 1;
        }
        if self.0.len() > STEPS_KEPT {
            self.0.pop_first();
        }
    }

    /// Returns a short settle time if the file's step closely followed the previous step and has at least as many
    /// files.
    pub(super) fn rest_ms(&self, path: &str) -> Option<u64> {
        let step = step_of(path)?;
        let ((began_ms, files), (_, (earlier_ms, previous_files))) =
            (self.0.get(&step)?, self.0.range(..step).next_back()?);
        let interval_ms = began_ms.saturating_sub(*earlier_ms);
        (files >= previous_files && (STABLE_MS..INTERVAL_MS_MAX).contains(&interval_ms)).then_some(STABLE_MS)
    }
}
