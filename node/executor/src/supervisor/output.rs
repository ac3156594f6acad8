//! Stores a workload's output as a byte stream in rotating segment files.
//!
//! Each segment is named after the offset of its first byte, so offsets are stable and readers can detect gaps. A write
//! error never blocks the workload: the bytes are counted as lost.

mod times;

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};

use self::times::TimeIndex;
pub use self::times::output_since;
use super::spec::OutputLimits;

/// Segments are `out.<offset>.log`, the offset in 20 digits.
const PREFIX: &str = "out.";
const SUFFIX: &str = ".log";

/// Writes the stream.
#[derive(Debug)]
pub struct OutputWriter {
    dir: PathBuf,
    limits: OutputLimits,
    open: Option<File>,
    open_bytes: u64,
    end: u64,
    lost: u64,
    wall_ms: Option<fn() -> u64>,
    index: Option<TimeIndex>,
}

impl OutputWriter {
    /// Creates a writer that starts at offset 0 in an empty directory.
    pub fn new(dir: &Path, limits: OutputLimits) -> Self {
        Self {
            dir: dir.to_owned(),
            limits,
            open: None,
            open_bytes: 0,
            end: 0,
            lost: 0,
            wall_ms: None,
            index: None,
        }
    }

    /// Also records when output is written, by this clock.
    pub(super) fn timed(mut self, wall_ms: fn() -> u64) -> Self {
        self.wall_ms = Some(wall_ms);
        self
    }

    /// Appends bytes and never fails. Bytes that cannot be written still advance the offset, so readers see the gap.
    pub fn append(&mut self, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            let room = self.limits.segment_bytes.max(1).saturating_sub(self.open_bytes);
            if self.open.is_none() || room == 0 {
                if self.next_segment().is_err() {
                    return self.record_lost(bytes.len());
                }
                continue;
            }
            let (chunk, rest) = bytes.split_at(bytes.len().min(usize::try_from(room).unwrap_or(usize::MAX)));
            if let Some((index, wall_ms)) = self.index.as_mut().zip(self.wall_ms) {
                index.mark(wall_ms(), self.end);
            }
            let written = self.open.as_mut().map(|file| file.write_all(chunk));
            if !matches!(written, Some(Ok(()))) {
                // Part of it may have been written. The next segment begins at the right offset again.
                self.open = None;
                return self.record_lost(bytes.len());
            }
            self.open_bytes += chunk.len() as u64;
            self.end += chunk.len() as u64;
            bytes = rest;
        }
    }

    /// Bytes that were not written.
    pub fn lost(&self) -> u64 {
        self.lost
    }

    fn record_lost(&mut self, bytes: usize) {
        self.lost += bytes as u64;
        self.end += bytes as u64;
    }

    fn next_segment(&mut self) -> io::Result<()> {
        // Delete old segments first, to make room on a full disk.
        let segments = segments(&self.dir)?;
        let keep = (self.limits.segments.max(1) - 1) as usize;
        for (start, path) in segments.iter().take(segments.len().saturating_sub(keep)) {
            let _ = fs::remove_file(path);
            let _ = fs::remove_file(times::path(&self.dir, *start));
        }
        let path = self.dir.join(format!("{PREFIX}{:020}{SUFFIX}", self.end));
        self.open = Some(OpenOptions::new().create(true).append(true).open(path)?);
        self.open_bytes = 0;
        self.index = self
            .wall_ms
            .and_then(|_| TimeIndex::create(times::path(&self.dir, self.end)).ok());
        Ok(())
    }
}

/// A piece of the stream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OutputChunk {
    /// Offset of the first byte. It exceeds the requested offset if earlier bytes are gone.
    pub offset: u64,
    /// The data, empty at the end of the stream.
    pub bytes: Vec<u8>,
}

/// Reads up to `max` bytes from `offset` on.
pub fn read_output(dir: &Path, offset: u64, max: usize) -> io::Result<OutputChunk> {
    let segments = segments(dir)?;
    let at = segments.iter().rposition(|(start, _)| *start <= offset).unwrap_or(0);
    for (start, path) in segments.iter().skip(at) {
        let Ok(mut file) = File::open(path) else { continue }; // Dropped since the listing.
        let skip = offset.saturating_sub(*start);
        file.seek(SeekFrom::Start(skip))?;
        let mut bytes = Vec::new();
        file.take(max as u64).read_to_end(&mut bytes)?;
        if !bytes.is_empty() {
            return Ok(OutputChunk {
                offset: start + skip,
                bytes,
            });
        }
    }
    Ok(OutputChunk {
        offset,
        bytes: Vec::new(),
    })
}

/// Returns the offset just past the last stored byte.
pub fn output_end(dir: &Path) -> io::Result<u64> {
    match segments(dir)?.last() {
        Some((start, path)) => Ok(start + fs::metadata(path)?.len()),
        None => Ok(0),
    }
}

fn segments(dir: &Path) -> io::Result<Vec<(u64, PathBuf)>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let name = entry.file_name();
        let start = name
            .to_str()
            .and_then(|name| name.strip_prefix(PREFIX)?.strip_suffix(SUFFIX)?.parse().ok());
        if let Some(start) = start {
            found.push((start, entry.path()));
        }
    }
    found.sort_unstable();
    Ok(found)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn writer(dir: &Path, segment_bytes: u64, segments: u32) -> OutputWriter {
        OutputWriter::new(
            dir,
            OutputLimits {
                segment_bytes,
                segments,
            },
        )
    }

    #[test]
    fn offsets_are_stable_across_rotation() {
        let dir = tempfile::tempdir().unwrap();
        let mut output = writer(dir.path(), 10, 3);
        for round in 0..10u8 {
            output.append(&[b'0' + round; 7]);
        }
        assert_eq!(output_end(dir.path()).unwrap(), 70);
        let first = read_output(dir.path(), 0, 100).unwrap();
        assert_eq!((first.offset, first.bytes.len()), (40, 10));
        let inside = read_output(dir.path(), 65, 100).unwrap();
        assert_eq!((inside.offset, inside.bytes), (65, b"99999".to_vec()));
        assert!(read_output(dir.path(), 70, 100).unwrap().bytes.is_empty());
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 3);
    }

    #[test]
    fn output_is_found_by_time_and_indexes_rotate_with_their_segments() {
        let dir = tempfile::tempdir().unwrap();
        let mut output = writer(dir.path(), 10, 2);
        for clock in [|| 1_000, || 2_000, || 3_000, || 4_000] {
            output = output.timed(clock);
            output.append(b"1234567");
        }
        let found = [0, 2_500, 3_000, 3_010, 4_010].map(|since_ms| output_since(dir.path(), since_ms).unwrap());
        assert_eq!(found, [Some(10), Some(14), Some(14), Some(21), None]);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 4);
    }

    #[test]
    fn output_without_an_index_is_found_by_modification_time() {
        let dir = tempfile::tempdir().unwrap();
        writer(dir.path(), 10, 2).append(b"0123456789abc");
        let first = File::open(&segments(dir.path()).unwrap()[0].1).unwrap();
        first.set_modified(std::time::UNIX_EPOCH).unwrap();
        let found = [0, 1, u64::MAX].map(|since_ms| output_since(dir.path(), since_ms).unwrap());
        assert_eq!(found, [Some(0), Some(10), None]);
    }

    #[test]
    fn large_write_is_split_and_disk_use_stays_bounded() {
        let dir = tempfile::tempdir().unwrap();
        let mut output = writer(dir.path(), 100, 2);
        output.append(&vec![b'x'; 100_000]);
        let used: u64 = fs::read_dir(dir.path())
            .unwrap()
            .map(|entry| entry.unwrap().metadata().unwrap().len())
            .sum();
        assert_eq!(
            (used, output_end(dir.path()).unwrap(), output.lost()),
            (200, 100_000, 0)
        );
    }

    #[test]
    fn failed_write_is_counted_as_lost_and_advances_the_offset() {
        let dir = tempfile::tempdir().unwrap();
        let inner = dir.path().join("gone");
        let mut output = writer(&inner, 10, 2);
        output.append(b"lost!");
        assert_eq!(output.lost(), 5);
        fs::create_dir(&inner).unwrap();
        output.append(b"kept");
        assert_eq!(
            read_output(&inner, 0, 10).unwrap(),
            OutputChunk {
                offset: 5,
                bytes: b"kept".to_vec()
            }
        );
    }
}
