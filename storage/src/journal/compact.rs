//! Replaces a sealed segment with a shorter one that has only some of its records.
//!
//! The copy is synced under a temporary name and then renamed, so a crash leaves one whole segment or the other.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use super::scan::CHUNK_BYTES;
use super::segment::{self, HEADER_BYTES, SEAL_BYTES};
use super::{Journal, Reader, RecordRef, Summary, lock_files, record};
use crate::disk::{Disk, DiskFile, Open};

/// A compacted segment counts as at least `1 / SHRINK_MAX` of a full one, so that a limit on bytes also bounds open files.
const SHRINK_MAX: u32 = 16;

/// A compaction, which runs outside the owner's lock. The owner must not remove the segment meanwhile.
pub(crate) struct Compaction {
    disk: Arc<dyn Disk>,
    reader: Reader,
    purpose: &'static str,
    pub(crate) summary: Summary,
}

/// The shorter segment.
pub(crate) struct CompactedSegment {
    file: Arc<dyn DiskFile>,
    summary: Summary,
}

impl Journal {
    /// Prepares a compaction of the oldest uncompacted sealed segment.
    pub(crate) fn next_compaction(&self) -> Option<Compaction> {
        let mut segments = self.sealed.values();
        Some(Compaction {
            summary: *segments.find(|summary| !self.compacted.contains(&summary.segment))?,
            disk: self.disk.clone(),
            reader: self.reader(),
            purpose: self.options.purpose,
        })
    }

    /// Switches reads to the compacted segment and returns the old file, whose record positions are now invalid.
    pub(crate) fn adopt(&mut self, CompactedSegment { file, summary }: CompactedSegment) -> Option<Arc<dyn DiskFile>> {
        let replaced = self.sealed.insert(summary.segment, summary);
        assert!(replaced.is_some(), "segment {} was removed", summary.segment);
        self.compacted.insert(summary.segment);
        lock_files(&self.files).insert(summary.segment, file)
    }

    /// Returns a segment's contribution to [`Journal::disk_bytes`].
    pub(crate) fn bytes_of(&self, summary: &Summary) -> u64 {
        u64::from(match self.compacted.contains(&summary.segment) {
            true => (summary.end + SEAL_BYTES).max(self.options.segment_bytes / SHRINK_MAX),
            false => self.options.segment_bytes,
        })
    }

    /// Returns the size of the sealed segments that have not been compacted.
    pub(crate) fn uncompacted_bytes(&self) -> u64 {
        (self.sealed.len() - self.compacted.len()) as u64 * u64::from(self.options.segment_bytes)
    }
}

impl Compaction {
    /// Copies the records that `keep` accepts, and the last one, which the seal describes.
    pub(crate) fn copy(&self, mut keep: impl FnMut(RecordRef<'_>) -> bool) -> io::Result<CompactedSegment> {
        let file = self.disk.open(&self.temp_path(), Open::Create)?;
        let Summary { segment, end, .. } = self.summary;
        let (mut chunk, mut offset, mut records, mut written) = (Vec::new(), HEADER_BYTES, 0, Ok(()));
        let scanned = self.reader.scan(segment, 0, end, |position, record| {
            let is_last = position.offset + position.size == end;
            if is_last || keep(record) {
                record::encode(record, segment, offset, &mut chunk);
                records += 1;
            }
            if is_last || chunk.len() >= CHUNK_BYTES {
                // Sync in chunks: one large fsync would delay the Raft log's.
                written = file.write_at(&chunk, offset.into()).and_then(|()| file.sync_data());
                offset += chunk.len() as u32;
                chunk.clear();
            }
            written.is_ok()
        });
        scanned.map_err(io::Error::other).and(written)?;
        let summary = Summary {
            end: offset,
            records,
            ..self.summary
        };
        file.write_at(&segment::encode_seal(&summary), offset.into())?;
        file.write_at(
            &segment::compacted_header(segment, offset + SEAL_BYTES, self.purpose),
            0,
        )?;
        file.sync_data()?;
        Ok(CompactedSegment { file, summary })
    }

    /// Gives the copy the segment's name. Readers keep the old file until [`Journal::adopt`].
    pub(crate) fn commit(&self) -> io::Result<()> {
        self.disk.rename(&self.temp_path(), &self.path())?;
        self.disk.sync_dir(&self.reader.dir)
    }

    fn path(&self) -> PathBuf {
        segment::path(&self.reader.dir, self.summary.segment)
    }

    fn temp_path(&self) -> PathBuf {
        self.path().with_extension("new")
    }

    /// Deletes the copy after a failed compaction. If deletion fails too, the next startup removes the file.
    pub(crate) fn abandon(&self) {
        let _ = self.disk.remove(&self.temp_path());
    }
}
