//! Reads and writes snapshot files in chunks for transfer.
//!
//! A partially received snapshot is kept so that its transfer can resume; an offer of a different snapshot discards it.
//! The store validates the finished file, and this module checks that it matches the offered digest.

use std::io;
use std::sync::{Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use holdfast_storage::snapshot::{Incoming, SnapshotError, SnapshotFile, SnapshotStore};

use super::snapshot::{SnapshotFiles, SnapshotFingerprint};

/// Read size when hashing a snapshot.
const CHUNK_BYTES: usize = 1024 * 1024;

/// [`SnapshotFiles`] backed by a replica's snapshot store.
pub struct StoredSnapshots {
    store: SnapshotStore,
    partial: Mutex<Option<PartialSnapshot>>,
}

struct PartialSnapshot {
    fingerprint: SnapshotFingerprint,
    incoming: Incoming,
    received: u64,
}

impl StoredSnapshots {
    /// Wraps `store`, with no transfer in progress.
    pub fn new(store: SnapshotStore) -> Self {
        Self {
            store,
            partial: Mutex::new(None),
        }
    }

    fn partial(&self) -> MutexGuard<'_, Option<PartialSnapshot>> {
        self.partial.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl SnapshotFiles<SnapshotFile> for StoredSnapshots {
    fn describe(&self, snapshot: &SnapshotFile) -> io::Result<SnapshotFingerprint> {
        let mut hasher = blake3::Hasher::new();
        let mut offset = 0;
        while offset < snapshot.size() {
            let chunk = self.read(snapshot, offset, CHUNK_BYTES)?;
            if chunk.is_empty() {
                return Err(io::Error::new(
                    io::ErrorKind::UnexpectedEof,
                    "snapshot file was truncated",
                ));
            }
            hasher.update(&chunk);
            offset += chunk.len() as u64;
        }
        Ok(SnapshotFingerprint {
            bytes: snapshot.size(),
            digest: *hasher.finalize().as_bytes(),
        })
    }

    fn read(&self, snapshot: &SnapshotFile, offset: u64, max_bytes: usize) -> io::Result<Bytes> {
        let mut chunk = vec![0; max_bytes];
        let mut filled = 0;
        while filled < max_bytes {
            let got = snapshot
                .read_at(&mut chunk[filled..], offset + filled as u64)
                .map_err(io::Error::other)?;
            if got == 0 {
                break;
            }
            filled += got;
        }
        chunk.truncate(filled);
        Ok(chunk.into())
    }

    fn begin(&self, fingerprint: &SnapshotFingerprint) -> io::Result<u64> {
        let mut partial = self.partial();
        if let Some(current) = partial.as_ref().filter(|current| current.fingerprint == *fingerprint) {
            return Ok(current.received);
        }
        if let Some(old) = partial.take() {
            old.incoming.discard();
        }
        let incoming = self.store.receive().map_err(io::Error::other)?;
        *partial = Some(PartialSnapshot {
            fingerprint: *fingerprint,
            incoming,
            received: 0,
        });
        Ok(0)
    }

    fn write(&self, fingerprint: &SnapshotFingerprint, offset: u64, chunk: &Bytes) -> io::Result<()> {
        let mut partial = self.partial();
        let current = partial
            .as_mut()
            .filter(|current| current.fingerprint == *fingerprint && current.received == offset);
        let current = current.ok_or_else(replaced)?;
        current.incoming.write_at(chunk, offset).map_err(io::Error::other)?;
        current.received += chunk.len() as u64;
        Ok(())
    }

    fn finish(&self, fingerprint: &SnapshotFingerprint) -> io::Result<Option<SnapshotFile>> {
        let complete = self
            .partial()
            .take_if(|current| current.fingerprint == *fingerprint && current.received == fingerprint.bytes);
        match complete.ok_or_else(replaced)?.incoming.finish() {
            Ok(file) if self.describe(&file)? == *fingerprint => Ok(Some(file)),
            Ok(_) | Err(SnapshotError::Damaged { .. }) => Ok(None),
            Err(error) => Err(io::Error::other(error)),
        }
    }
}

fn replaced() -> io::Error {
    io::Error::other("another snapshot is being received")
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::path::Path;
    use std::sync::Arc;

    use holdfast_storage::disk::memory::MemoryDisk;
    use holdfast_storage::snapshot::Header;
    use holdfast_storage::types::stored::MembersAt;

    use super::*;

    fn snapshots(seed: u64) -> StoredSnapshots {
        StoredSnapshots::new(SnapshotStore::open(Arc::new(MemoryDisk::new(seed)), Path::new("/s")).unwrap())
    }

    fn saved(snapshots: &StoredSnapshots, body: &[u8]) -> SnapshotFile {
        let header = Header {
            last: None,
            members: MembersAt::default(),
            state_hash: [0; 32],
            body_hash: *blake3::hash(body).as_bytes(),
            body_bytes: body.len() as u64,
        };
        snapshots.store.save(&header, body).unwrap()
    }

    /// If transfers restarted from zero, a snapshot that always times out would never arrive.
    #[test]
    fn interrupted_transfer_resumes() {
        let (from, to) = (snapshots(1), snapshots(2));
        for bytes in [0, 1, CHUNK_BYTES - 1, 3 * CHUNK_BYTES + 5] {
            let file = saved(&from, &vec![7; bytes]);
            let fingerprint = from.describe(&file).unwrap();
            let mut offset = to.begin(&fingerprint).unwrap();
            assert_eq!(offset, 0);
            while offset < fingerprint.bytes {
                let chunk = from.read(&file, offset, 999_983).unwrap();
                to.write(&fingerprint, offset, &chunk).unwrap();
                offset += chunk.len() as u64;
                // Simulate an interruption after every chunk.
                assert_eq!(to.begin(&fingerprint).unwrap(), offset);
            }
            let received = to.finish(&fingerprint).unwrap().unwrap();
            assert_eq!(received.body().unwrap(), vec![7; bytes]);
        }
    }

    #[test]
    fn mismatched_or_corrupt_snapshot_is_discarded() {
        let (from, to) = (snapshots(1), snapshots(2));
        let file = saved(&from, b"state");
        let mut fingerprint = from.describe(&file).unwrap();
        let whole = from.read(&file, 0, 1_000).unwrap();
        fingerprint.digest[0] ^= 1;
        to.begin(&fingerprint).unwrap();
        to.write(&fingerprint, 0, &whole).unwrap();
        assert!(to.finish(&fingerprint).unwrap().is_none());

        let fingerprint = from.describe(&file).unwrap();
        let mut damaged = whole.to_vec();
        *damaged.last_mut().unwrap() ^= 1;
        assert_eq!(to.begin(&fingerprint).unwrap(), 0);
        to.write(&fingerprint, 0, &damaged.into()).unwrap();
        assert!(to.finish(&fingerprint).unwrap().is_none());
    }

    #[test]
    fn chunk_at_wrong_offset_or_of_replaced_transfer_is_rejected() {
        let (from, to) = (snapshots(1), snapshots(2));
        let fingerprint = from.describe(&saved(&from, b"state")).unwrap();
        to.begin(&fingerprint).unwrap();
        assert!(to.write(&fingerprint, 1, &Bytes::from_static(b"x")).is_err());
        to.begin(&SnapshotFingerprint {
            bytes: 1,
            ..fingerprint
        })
        .unwrap();
        assert!(to.write(&fingerprint, 0, &Bytes::from_static(b"x")).is_err());
        assert!(to.finish(&fingerprint).is_err());
    }
}
