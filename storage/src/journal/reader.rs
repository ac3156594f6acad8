//! Reads journal records concurrently with the writer.
//!
//! Every read verifies the checksum, which detects corruption that occurred after recovery.

use std::path::PathBuf;
use std::sync::{Arc, PoisonError};

use super::error::ReadError;
use super::record::{self, RecordRef};
use super::scan::{CHUNK_BYTES, Scanner, Step};
use super::{Files, Position, Record, segment};
use crate::disk::DiskFile;

/// Reads records by position. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Reader {
    pub(super) dir: PathBuf,
    pub(super) files: Files,
}

impl Reader {
    /// Reads the record at `position`. It must have been written, not just staged.
    pub fn read(&self, position: Position) -> Result<Record, ReadError> {
        let file = self.file(position.segment)?;
        let mut bytes = vec![0; position.size as usize];
        let failed = |source| ReadError::Read {
            file: self.path(position.segment),
            offset: position.offset,
            source,
        };
        let got = file.read_at(&mut bytes, u64::from(position.offset)).map_err(failed)?;
        match record::decode(&bytes[..got], position.segment) {
            record::Decoded::Record(record) => Ok(record.to_record()),
            record::Decoded::Bad(what) => Err(self.corrupt(position.segment, position.offset, what)),
            _ => Err(self.corrupt(position.segment, position.offset, "the record is missing")),
        }
    }

    /// Calls `visit` on a segment's records from `offset` to `end`, until it returns false. Offset 0 means the first
    /// record.
    pub fn scan(
        &self,
        segment: u32,
        offset: u32,
        end: u32,
        visit: impl FnMut(Position, RecordRef<'_>) -> bool,
    ) -> Result<(), ReadError> {
        self.scan_in_pieces(CHUNK_BYTES, segment, offset, end, visit)
    }

    /// Like [`Self::scan`], with a custom read size in bytes. Small reads suit scans that stop early.
    pub fn scan_in_pieces(
        &self,
        chunk_bytes: usize,
        segment: u32,
        offset: u32,
        end: u32,
        mut visit: impl FnMut(Position, RecordRef<'_>) -> bool,
    ) -> Result<(), ReadError> {
        let file = self.file(segment)?;
        let begin = offset.max(segment::HEADER_BYTES);
        let mut scanner = Scanner::new(&*file, segment, begin, end).with_chunk_bytes(chunk_bytes);
        while scanner.offset() < end {
            let at = scanner.offset();
            let failed = |source| ReadError::Read {
                file: self.path(segment),
                offset: at,
                source,
            };
            match scanner.step().map_err(failed)? {
                Step::Record(position, record) => {
                    if !visit(position, record) {
                        return Ok(());
                    }
                }
                Step::End => return Err(self.corrupt(segment, at, "the record is missing")),
                Step::Bad(what) => return Err(self.corrupt(segment, at, what)),
            }
        }
        Ok(())
    }

    fn file(&self, segment: u32) -> Result<Arc<dyn DiskFile>, ReadError> {
        let files = self.files.read().unwrap_or_else(PoisonError::into_inner);
        files.get(&segment).cloned().ok_or(ReadError::Removed { segment })
    }

    fn path(&self, segment: u32) -> PathBuf {
        segment::path(&self.dir, segment)
    }

    fn corrupt(&self, segment: u32, offset: u32, what: &'static str) -> ReadError {
        ReadError::Corrupt {
            file: self.path(segment),
            offset,
            what,
        }
    }
}
