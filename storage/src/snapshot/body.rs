//! Streams a snapshot body to disk, with hashing and optional throttling.
//!
//! The header precedes the body but contains its digest, so it is written last, into reserved space. Its length does
//! not depend on the body.

use std::sync::Arc;

use super::file::{Header, encode_header};
use super::{CHUNK_BYTES, Incoming, SnapshotError};

/// Throttling hook, called on the writing thread with the number of bytes just written. It may sleep.
pub type Pause = Arc<dyn Fn(usize) + Send + Sync>;

/// A buffered writer for a snapshot body.
pub struct Body<'s> {
    incoming: &'s Incoming,
    pause: Option<&'s Pause>,
    /// File offset of the body.
    begin: u64,
    written: u64,
    buffer: Vec<u8>,
    hasher: blake3::Hasher,
}

impl<'s> Body<'s> {
    pub(super) fn new(incoming: &'s Incoming, header: &Header, pause: Option<&'s Pause>) -> Self {
        Self {
            incoming,
            pause,
            begin: encode_header(header).len() as u64,
            written: 0,
            buffer: Vec::new(),
            hasher: blake3::Hasher::new(),
        }
    }

    /// Appends bytes.
    ///
    /// # Errors
    /// [`SnapshotError::Write`] if the write fails.
    pub fn put(&mut self, bytes: &[u8]) -> Result<(), SnapshotError> {
        self.hasher.update(bytes);
        self.buffer.extend_from_slice(bytes);
        if self.buffer.len() >= CHUNK_BYTES {
            self.flush()?;
        }
        Ok(())
    }

    fn flush(&mut self) -> Result<(), SnapshotError> {
        for chunk in self.buffer.chunks(CHUNK_BYTES) {
            self.incoming.write_at(chunk, self.begin + self.written)?;
            self.written += chunk.len() as u64;
            if let Some(pause) = self.pause {
                pause(chunk.len());
            }
        }
        self.buffer.clear();
        Ok(())
    }

    pub(super) fn close(&mut self, mut header: Header) -> Result<(), SnapshotError> {
        self.flush()?;
        header.body_bytes = self.written;
        header.body_hash = *self.hasher.finalize().as_bytes();
        let head = encode_header(&header);
        assert_eq!(
            head.len() as u64,
            self.begin,
            "the header length must not depend on the body"
        );
        self.incoming.write_at(&head, 0)
    }
}
