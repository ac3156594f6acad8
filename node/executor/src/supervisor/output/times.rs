//! The time index of an output segment, for `logs --since`.
//!
//! It is a file of marks, each two little-endian `u64`s: a wall-clock time in milliseconds and an offset. The output from that
//! offset to the next mark was written before that time.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

/// Writes the index of one segment.
#[derive(Debug)]
pub(super) struct TimeIndex {
    path: PathBuf,
    file: File,
    marks: u64,
    until_ms: u64,
}

/// Where the index of the segment that starts at `start` is.
pub(super) fn path(directory: &Path, start: u64) -> PathBuf {
    directory.join(format!("times.{start:020}"))
}

impl TimeIndex {
    pub(super) fn create(path: PathBuf) -> io::Result<Self> {
        Ok(Self {
            file: File::create(&path)?,
            path,
            marks: 0,
            until_ms: 0,
        })
    }

    /// Records that the output from `offset` on is written now.
    pub(super) fn mark(&mut self, now_ms: u64, offset: u64) {
        if now_ms < self.until_ms {
            return;
        }
        // The resolution drops from 10 ms to a second as the index grows, which limits it to 1.4 MB a day.
        self.until_ms = now_ms + (self.marks / 16).clamp(10, 1_000);
        self.marks += 1;
        if self
            .file
            .write_all([self.until_ms, offset].map(u64::to_le_bytes).as_flattened())
            .is_err()
        {
            // An incomplete index would hide output; without one, readers get too much instead.
            let _ = fs::remove_file(&self.path);
        }
    }
}

/// The offset of the first output written at or after `since_ms`, if any.
///
/// A segment without an index counts as written at its modification time.
#[doc(hidden)]
pub fn output_since(directory: &Path, since_ms: u64) -> io::Result<Option<u64>> {
    let first = |(start, segment): (u64, PathBuf)| {
        let Ok(index) = fs::read(path(directory, start)) else {
            let modified = fs::metadata(segment)
                .ok()?
                .modified()
                .ok()?
                .duration_since(UNIX_EPOCH)
                .ok()?;
            return (modified >= Duration::from_millis(since_ms)).then_some(start);
        };
        let marks = index.as_chunks::<8>().0.as_chunks::<2>().0;
        let older = marks.partition_point(|[until_ms, _]| u64::from_le_bytes(*until_ms) <= since_ms);
        marks.get(older).map(|[_, offset]| u64::from_le_bytes(*offset))
    };
    Ok(super::segments(directory)?.into_iter().find_map(first))
}
