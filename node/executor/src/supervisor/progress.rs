//! A record of how long a workload has run. It settles the bill when the host dies before an exit record is written.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;

use serde::{Deserialize, Serialize};

use super::lifecycle::Lifecycle;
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
}

impl Progress {
    pub(super) fn new(started_ms: u64, seen_ms: u64, lifecycle: &Lifecycle) -> Self {
        Self {
            started_ms,
            seen_ms,
            frozen_ms: lifecycle.frozen_ms(seen_ms),
        }
    }

    pub(crate) fn read(directory: &Path) -> Option<Self> {
        record::read(directory, FILE).ok()?
    }
}

/// Overwrites the record in place. It never syncs, because a slow disk must not delay a freeze.
pub(super) struct Recorder {
    file: Option<File>,
    pub next_ms: Option<u64>,
}

impl Recorder {
    pub(super) fn create(directory: &Path) -> Self {
        let file = File::create_new(directory.join(FILE)).ok();
        Self { file, next_ms: None }
    }

    pub(super) fn record(&mut self, progress: Progress) {
        if self.next_ms <= Some(progress.seen_ms)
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
        };
        for progress in [at(10, u64::MAX), at(510, 0), at(600, 0)] {
            recorder.record(progress);
        }
        assert_eq!(Progress::read(directory.path()), Some(at(510, 0)));
    }
}
