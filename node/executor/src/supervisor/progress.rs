//! A record of how long a workload has run. It settles the bill when the host dies before an exit record is written.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;

use holdfast_proto::billing::runtime::RunTime;
use holdfast_proto::time::Span;
use serde::{Deserialize, Serialize};

use super::lifecycle::{EndCause, Lifecycle, Phase};
use super::record;

const FILE: &str = "progress.json";
const INTERVAL_MS: u64 = 500;
/// Within one sector, so that a power loss cannot tear it.
const RECORD_BYTES: usize = 128;

/// Times on the boot clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Progress {
    pub started_ms: u64,
    pub seen_ms: u64,
    pub frozen_ms: u64,
    /// When SIGTERM was sent because the lease expired or ran out of money.
    pub expired_ms: Option<u64>,
}

impl Progress {
    pub(super) fn new(started_ms: u64, seen_ms: u64, lifecycle: &Lifecycle) -> Self {
        let is_expired = matches!(lifecycle.phase(), Phase::Stopping { cause, .. } if cause == EndCause::RunUntil);
        Self {
            started_ms,
            seen_ms,
            frozen_ms: lifecycle.frozen_ms(seen_ms),
            expired_ms: is_expired.then_some(seen_ms),
        }
    }

    /// Adds the time since the expiry to a measurement that ends at `until_ms`.
    pub(crate) fn with_stop(&self, mut time: RunTime, until_ms: u64) -> RunTime {
        time.stopping = self.expired_ms.map(|since_ms| Span(until_ms.saturating_sub(since_ms)));
        time
    }

    pub(crate) fn read(directory: &Path) -> Option<Self> {
        record::read(directory, FILE).ok()?
    }
}

/// Overwrites the record in place. It never syncs, because a slow disk must not delay a freeze.
pub(super) struct Recorder {
    file: Option<File>,
    expired_ms: Option<u64>,
    pub next_ms: Option<u64>,
}

impl Recorder {
    pub(super) fn create(directory: &Path) -> Self {
        let file = File::create_new(directory.join(FILE)).ok();
        Self {
            file,
            expired_ms: None,
            next_ms: None,
        }
    }

    pub(super) fn record(&mut self, mut progress: Progress) {
        // The first expiry time is written at once, and kept.
        let has_just_expired = self.expired_ms.is_none() && progress.expired_ms.is_some();
        self.expired_ms = self.expired_ms.or(progress.expired_ms);
        progress.expired_ms = self.expired_ms;
        if (has_just_expired || self.next_ms <= Some(progress.seen_ms))
            && let (Some(file), Ok(text)) = (&self.file, serde_json::to_string(&progress))
        {
            self.next_ms = Some(progress.seen_ms + INTERVAL_MS);
            // If the disk is full, billing falls back to the times in the Raft log.
            let _ = file.write_all_at(format!("{text:RECORD_BYTES$}").as_bytes(), 0);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_latest_record_of_an_interval_is_read_back() {
        let directory = tempfile::tempdir().unwrap();
        let mut recorder = Recorder::create(directory.path());
        assert_eq!(Progress::read(directory.path()), None);
        let at = |seen_ms, frozen_ms| Progress {
            started_ms: 7,
            seen_ms,
            frozen_ms,
            expired_ms: None,
        };
        for progress in [at(10, u64::MAX), at(510, 0), at(600, 0)] {
            recorder.record(progress);
        }
        assert_eq!(Progress::read(directory.path()), Some(at(510, 0)));
    }

    #[test]
    fn the_time_of_an_expiry_is_written_at_once_and_kept() {
        let directory = tempfile::tempdir().unwrap();
        let mut recorder = Recorder::create(directory.path());
        let mut stopping = |seen_ms, is_expired: bool| {
            recorder.record(Progress {
                started_ms: 7,
                seen_ms,
                frozen_ms: 0,
                expired_ms: is_expired.then_some(seen_ms),
            });
            let progress = Progress::read(directory.path()).unwrap();
            progress.with_stop(RunTime::default(), 5_000).stopping
        };
        assert_eq!(stopping(10, false), None);
        for (seen_ms, is_expired) in [(100, true), (1_000, true), (2_000, false)] {
            assert_eq!(stopping(seen_ms, is_expired), Some(Span(4_900)));
        }
    }

    #[test]
    fn a_record_without_an_expiry_time_is_read() {
        let progress: Progress = serde_json::from_str(r#"{"started_ms":7,"seen_ms":9,"frozen_ms":0}"#).unwrap();
        assert_eq!(progress.expired_ms, None);
    }
}
