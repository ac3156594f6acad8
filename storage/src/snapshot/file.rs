//! The snapshot file format: a checksummed header frame, then the encoded state.
//!
//! The header contains the body's digest. Opening a file verifies both.

use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use holdfast_proto::frame::{self, FrameError};

use super::{CHUNK_BYTES, SnapshotDir, SnapshotError};
use crate::disk::DiskFile;
use crate::machine::State;
use crate::types::stored::{EntryId, MembersAt, kind};

/// A membership of 10,000 nodes with their addresses takes less than 10 % of this.
const HEADER_BYTES_MAX: usize = 16 << 20;

/// A snapshot's log position, membership and checksums.
#[derive(Debug, Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub struct Header {
    /// The last applied entry, if any.
    pub last: Option<EntryId>,
    /// The membership at that entry.
    pub members: MembersAt,
    /// The state's hash; compared after decoding.
    pub state_hash: [u8; 32],
    /// BLAKE3 of the body.
    pub body_hash: [u8; 32],
    /// Length of the body.
    pub body_bytes: u64,
}

/// A verified snapshot file, open for reading. Clones share the handle.
#[derive(Debug, Clone)]
pub struct SnapshotFile {
    /// The decoded header.
    pub header: Header,
    pub(super) path: PathBuf,
    file: Arc<dyn DiskFile>,
    dir: Arc<SnapshotDir>,
    body_at: u64,
}

pub(super) fn encode_header(header: &Header) -> Bytes {
    frame::encode(kind::SNAPSHOT, header)
}

/// Checks the header's CRC, which distinguishes a newer format version from a flipped bit.
fn has_valid_checksum(head: &[u8]) -> bool {
    // Bytes 12..16 of the frame header hold the CRC of everything else.
    let (prefix, payload) = (&head[..12], &head[frame::HEADER_BYTES..]);
    let sum = crc32c::crc32c_append(crc32c::crc32c(prefix), payload);
    head[12..frame::HEADER_BYTES] == sum.to_le_bytes()
}

impl SnapshotFile {
    /// Reads the whole file and verifies its header, length and digest.
    pub(super) fn verify(dir: Arc<SnapshotDir>, path: PathBuf, file: Arc<dyn DiskFile>) -> Result<Self, SnapshotError> {
        let damaged = |what: String| SnapshotError::Damaged {
            file: path.clone(),
            what,
        };
        let failed = |source| SnapshotError::Read {
            file: path.clone(),
            source,
        };
        let size = file.size().map_err(failed)?;
        let mut head = vec![0; frame::HEADER_BYTES];
        let got = file.read_at(&mut head, 0).map_err(failed)?;
        // Bytes 8..12 of the frame header hold the payload length.
        let Some(length) = head.get(8..12).filter(|_| got == head.len()) else {
            return Err(damaged("the file is too short".into()));
        };
        let mut payload = [0; 4];
        payload.copy_from_slice(length);
        let body_at = frame::HEADER_BYTES + u32::from_le_bytes(payload) as usize;
        if body_at > HEADER_BYTES_MAX || body_at as u64 > size {
            return Err(damaged("invalid length in header".into()));
        }
        head.resize(body_at, 0);
        file.read_at(&mut head, 0).map_err(failed)?;
        let header: Header = frame::decode(kind::SNAPSHOT, &head).map_err(|error| match error {
            FrameError::Version { got: 1.. } if has_valid_checksum(&head) => SnapshotError::Newer {
                file: path.clone(),
                what: error.to_string(),
            },
            error => damaged(format!("header: {error}")),
        })?;
        let wanted = body_at as u64 + header.body_bytes;
        if size != wanted {
            return Err(damaged(format!("the file has {size} bytes instead of {wanted}")));
        }
        let body_at = body_at as u64;
        let snapshot = Self {
            header,
            path,
            file,
            dir,
            body_at,
        };
        let mut hasher = blake3::Hasher::new();
        snapshot.read_chunks_from(body_at, |_, chunk| {
            hasher.update(chunk);
            Ok(())
        })?;
        if hasher.finalize() != snapshot.header.body_hash {
            let what = "content digest does not match the header".into();
            return Err(SnapshotError::Damaged {
                file: snapshot.path,
                what,
            });
        }
        Ok(snapshot)
    }

    /// Returns the file length, including the header.
    pub fn size(&self) -> u64 {
        self.body_at + self.header.body_bytes
    }

    /// Reads at `offset` in the file, including the header. A short read means end of file.
    pub fn read_at(&self, buffer: &mut [u8], offset: u64) -> Result<usize, SnapshotError> {
        let read = self.file.read_at(buffer, offset);
        read.map_err(|source| SnapshotError::Read {
            file: self.path.clone(),
            source,
        })
    }

    /// Returns the encoded state.
    pub fn body(&self) -> Result<Vec<u8>, SnapshotError> {
        let mut body = Vec::with_capacity(self.header.body_bytes as usize);
        self.read_chunks_from(self.body_at, |_, chunk| {
            body.extend_from_slice(chunk);
            Ok(())
        })?;
        Ok(body)
    }

    /// Makes `state`, which must be the state in this file, read its billing segments from the file. The handle stays
    /// valid after the file is unlinked.
    pub(crate) fn serve_segments(&self, state: &State) {
        state.books.read_segments_from(self.size(), |offset, length| {
            let file = self.file.clone();
            Arc::new(move || {
                let mut frame = vec![0; length];
                let got = file.read_at(&mut frame, offset)?;
                frame.truncate(got);
                Ok(frame.into())
            })
        });
    }

    pub(super) fn read_chunks(
        &self,
        visit: impl FnMut(u64, &[u8]) -> Result<(), SnapshotError>,
    ) -> Result<(), SnapshotError> {
        self.read_chunks_from(0, visit)
    }

    /// The same file under its new name.
    pub(super) fn renamed(&self, path: PathBuf) -> Self {
        Self { path, ..self.clone() }
    }

    pub(super) fn is_in(&self, dir: &Arc<SnapshotDir>) -> bool {
        Arc::ptr_eq(&self.dir, dir)
    }

    fn read_chunks_from(
        &self,
        from: u64,
        mut visit: impl FnMut(u64, &[u8]) -> Result<(), SnapshotError>,
    ) -> Result<(), SnapshotError> {
        let mut chunk = vec![0; CHUNK_BYTES.min(self.size() as usize).max(1)];
        let mut offset = from;
        loop {
            let got = self.read_at(&mut chunk, offset)?;
            if got == 0 {
                return Ok(());
            }
            visit(offset, &chunk[..got])?;
            offset += got as u64;
        }
    }
}
