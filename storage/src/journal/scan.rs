//! Scans the records of one segment file with a bounded buffer.
//!
//! The caller decides whether an invalid record is a torn write or corruption.

use std::io;

use super::Position;
use super::record::{self, Decoded, RecordRef};
use crate::disk::DiskFile;

/// Default I/O size.
pub(super) const CHUNK_BYTES: usize = 1 << 20;

pub(super) struct Scanner<'f> {
    file: &'f dyn DiskFile,
    segment: u32,
    /// Where the next record begins.
    offset: u32,
    limit: u32,
    buffer: Vec<u8>,
    /// Size of each read.
    chunk_bytes: usize,
    /// The file offset of the buffer's first byte.
    base: u32,
}

pub(super) enum Step<'a> {
    Record(Position, RecordRef<'a>),
    End,
    Bad(&'static str),
}

impl<'f> Scanner<'f> {
    pub(super) fn new(file: &'f dyn DiskFile, segment: u32, offset: u32, limit: u32) -> Self {
        Self {
            file,
            segment,
            offset,
            limit,
            buffer: Vec::new(),
            chunk_bytes: CHUNK_BYTES,
            base: offset,
        }
    }

    /// Sets the read size. Small reads suit scans that stop early.
    pub(super) fn with_chunk_bytes(mut self, chunk_bytes: usize) -> Self {
        self.chunk_bytes = chunk_bytes;
        self
    }

    pub(super) fn offset(&self) -> u32 {
        self.offset
    }

    pub(super) fn step(&mut self) -> io::Result<Step<'_>> {
        self.fill(record::HEADER_BYTES)?;
        if let Some(header) = self.rest().get(..4) {
            let size = record::encoded_bytes(record::u32_at(header, 0) as usize);
            if size <= self.limit.saturating_sub(self.offset) as usize {
                self.fill(size)?;
            }
        }
        let start = (self.offset - self.base) as usize;
        Ok(match record::decode(&self.buffer[start..], self.segment) {
            Decoded::Record(record) => {
                let size = record::encoded_bytes(record.payload.len()) as u32;
                let position = Position {
                    segment: self.segment,
                    offset: self.offset,
                    size,
                };
                self.offset += size;
                Step::Record(position, record)
            }
            Decoded::End => Step::End,
            Decoded::Partial => Step::Bad("the record is truncated"),
            Decoded::Bad(what) => Step::Bad(what),
        })
    }

    fn rest(&self) -> &[u8] {
        &self.buffer[(self.offset - self.base) as usize..]
    }

    /// Buffers at least `need` bytes from the current offset, or as many as remain.
    fn fill(&mut self, need: usize) -> io::Result<()> {
        if self.rest().len() >= need {
            return Ok(());
        }
        let consumed = (self.offset - self.base) as usize;
        self.buffer.drain(..consumed);
        self.base = self.offset;
        let have = self.buffer.len();
        let room = self.limit.saturating_sub(self.base) as usize;
        let want = need.max(self.chunk_bytes).min(room);
        if want > have {
            self.buffer.resize(want, 0);
            let at = u64::from(self.base) + have as u64;
            let got = self.file.read_at(&mut self.buffer[have..], at)?;
            self.buffer.truncate(have + got);
        }
        Ok(())
    }
}
