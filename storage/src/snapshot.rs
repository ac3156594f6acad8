//! Snapshot files: the full state at one log index, with a checksum and a state hash.
//!
//! A snapshot is written under a temporary name, fsynced, read back and verified, and only then renamed. It is verified
//! again before use. The previous snapshot is retained as a fallback in case the newest is corrupt, which works as long
//! as the log reaches back to it.

mod body;
mod file;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::disk::{Disk, Open};
use crate::types::SnapshotMeta;
use crate::types::stored::{EntryId, MembersAt};

pub use body::{Body, Pause};
pub use file::{Header, SnapshotFile};

/// Chunk size for writing, reading and verifying.
const CHUNK_BYTES: usize = 1 << 20;

/// The newest snapshot and one fallback.
const RETAINED_SNAPSHOTS: usize = 2;

/// File name given to the most recent corrupt snapshot.
const QUARANTINE_FILE: &str = "last.damaged";

/// Width of the index that starts a file name.
const INDEX_DIGITS: usize = 20;

/// An error saving or loading a snapshot.
#[derive(Debug, thiserror::Error)]
pub enum SnapshotError {
    /// The directory could not be created, listed or fsynced.
    #[error("open snapshot directory {}", dir.display())]
    Folder {
        /// The directory.
        dir: PathBuf,
        /// The I/O error.
        #[source]
        source: io::Error,
    },
    /// A file could not be written; the disk may be full.
    #[error("write snapshot {}", file.display())]
    Write {
        /// The file.
        file: PathBuf,
        /// The I/O error.
        #[source]
        source: io::Error,
    },
    /// A file could not be read.
    #[error("read snapshot {}", file.display())]
    Read {
        /// The file.
        file: PathBuf,
        /// The I/O error.
        #[source]
        source: io::Error,
    },
    /// The snapshot was written by a newer version.
    #[error("snapshot {} was written by a newer version of holdfast: {what}; upgrade and restart this node", file.display())]
    Newer {
        /// The file.
        file: PathBuf,
        /// The unsupported part of the format.
        what: String,
    },
    /// The file is corrupt.
    #[error("snapshot {} is corrupt: {what}", file.display())]
    Damaged {
        /// The file.
        file: PathBuf,
        /// The check that failed.
        what: String,
    },
}

/// A replica's snapshot directory. Clones share it.
#[derive(Debug, Clone)]
pub struct SnapshotStore {
    shared: Arc<SnapshotDir>,
}

#[derive(Debug)]
struct SnapshotDir {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    /// Counter that keeps temporary file names unique.
    next: AtomicU64,
}

/// A snapshot that is being received; see [`SnapshotStore::receive`].
#[derive(Debug)]
pub struct Incoming {
    store: SnapshotStore,
    path: PathBuf,
    file: Arc<dyn crate::disk::DiskFile>,
}

impl SnapshotStore {
    /// Opens or creates the directory, and deletes leftover temporary files.
    pub fn open(disk: Arc<dyn Disk>, dir: &Path) -> Result<Self, SnapshotError> {
        let shared = SnapshotDir {
            disk,
            dir: dir.to_owned(),
            next: AtomicU64::new(0),
        };
        let failed = |source| SnapshotError::Folder {
            dir: dir.to_owned(),
            source,
        };
        shared.disk.create_dir(dir).map_err(failed)?;
        for name in shared.disk.list(dir).map_err(failed)? {
            if name.ends_with(".tmp") {
                shared.disk.remove(&dir.join(name)).map_err(failed)?;
            }
        }
        if let Some(parent) = dir.parent() {
            shared.disk.sync_dir(parent).map_err(failed)?;
        }
        Ok(Self {
            shared: Arc::new(shared),
        })
    }

    /// Returns the newest intact snapshot, and an error for each corrupt one that was skipped.
    ///
    /// Corrupt files are renamed so that they no longer count as fallbacks.
    pub fn newest(&self) -> Result<(Option<SnapshotFile>, Vec<SnapshotError>), SnapshotError> {
        let mut damaged = Vec::new();
        for name in self.names()?.into_iter().rev() {
            match self.read(&self.shared.dir.join(&name)) {
                Ok(file) => return Ok((Some(file), damaged)),
                Err(error @ SnapshotError::Damaged { .. }) => {
                    self.quarantine(&name)?;
                    damaged.push(error);
                }
                Err(error) => return Err(error),
            }
        }
        Ok((None, damaged))
    }

    /// Returns the last index of the oldest retained snapshot, or `None` if there is no fallback yet. A restart needs
    /// no entries up to that index, even if one snapshot is corrupt.
    pub fn covered(&self) -> Result<Option<u64>, SnapshotError> {
        let names = self.names()?;
        if names.len() < RETAINED_SNAPSHOTS {
            return Ok(None);
        }
        let oldest = &names[names.len() - RETAINED_SNAPSHOTS];
        Ok(oldest.get(..INDEX_DIGITS).and_then(|digits| digits.parse().ok()))
    }

    /// Returns the total size of the directory's files.
    pub fn disk_bytes(&self) -> Result<u64, SnapshotError> {
        let SnapshotDir { disk, dir, .. } = &*self.shared;
        let failed = |source| SnapshotError::Folder {
            dir: dir.clone(),
            source,
        };
        let mut bytes = 0;
        for name in disk.list(dir).map_err(failed)? {
            // Skip a file that was concurrently renamed or deleted.
            if let Ok(file) = disk.open(&dir.join(name), Open::Read) {
                bytes += file.size().map_err(failed)?;
            }
        }
        Ok(bytes)
    }

    /// Keeps a corrupt file for inspection, replacing the previous one.
    fn quarantine(&self, name: &str) -> Result<(), SnapshotError> {
        let SnapshotDir { disk, dir, .. } = &*self.shared;
        let failed = |source| SnapshotError::Folder {
            dir: dir.clone(),
            source,
        };
        disk.rename(&dir.join(name), &dir.join(QUARANTINE_FILE))
            .map_err(failed)?;
        disk.sync_dir(dir).map_err(failed)
    }

    /// Writes and verifies a snapshot, then renames it into place.
    pub fn save(&self, header: &Header, body: &[u8]) -> Result<SnapshotFile, SnapshotError> {
        self.write(header.clone(), None, |out| out.put(body))
    }

    /// Like [`Self::save`], but `fill` streams the body. The header's body length and hash are computed here. `pause`
    /// is called after each chunk and may throttle the write.
    pub fn write(
        &self,
        header: Header,
        pause: Option<&Pause>,
        fill: impl FnOnce(&mut Body<'_>) -> Result<(), SnapshotError>,
    ) -> Result<SnapshotFile, SnapshotError> {
        let incoming = self.receive()?;
        let mut body = Body::new(&incoming, &header, pause);
        match fill(&mut body).and_then(|()| body.close(header)) {
            Ok(()) => self.adopt(&incoming.finish()?),
            Err(error) => {
                incoming.discard();
                Err(error)
            }
        }
    }

    /// Starts receiving a snapshot. Write its bytes in any order, then call [`Incoming::finish`].
    pub fn receive(&self) -> Result<Incoming, SnapshotError> {
        let number = self.shared.next.fetch_add(1, Ordering::Relaxed);
        let path = self.shared.dir.join(format!("incoming-{number}.tmp"));
        let opened = self.shared.disk.open(&path, Open::Create);
        let file = opened.map_err(|source| SnapshotError::Write {
            file: path.clone(),
            source,
        })?;
        Ok(Incoming {
            store: self.clone(),
            path,
            file,
        })
    }

    /// Durably moves a verified snapshot to its final name, and deletes old snapshots.
    ///
    /// A snapshot from another store is copied, which lets replicas in one process exchange them.
    pub fn adopt(&self, snapshot: &SnapshotFile) -> Result<SnapshotFile, SnapshotError> {
        let SnapshotDir { disk, dir, .. } = &*self.shared;
        let path = dir.join(name(snapshot.header.last));
        if snapshot.path == path && snapshot.is_in(&self.shared) {
            return Ok(snapshot.clone());
        }
        if !snapshot.is_in(&self.shared) {
            let incoming = self.receive()?;
            snapshot.read_chunks(|offset, chunk| incoming.write_at(chunk, offset))?;
            return self.adopt(&incoming.finish()?);
        }
        let failed = |source| SnapshotError::Write {
            file: path.clone(),
            source,
        };
        disk.rename(&snapshot.path, &path).map_err(failed)?;
        disk.sync_dir(dir).map_err(failed)?;
        self.remove_old()?;
        Ok(snapshot.renamed(path))
    }

    fn names(&self) -> Result<Vec<String>, SnapshotError> {
        let SnapshotDir { disk, dir, .. } = &*self.shared;
        let names = disk.list(dir).map_err(|source| SnapshotError::Folder {
            dir: dir.clone(),
            source,
        })?;
        Ok(names.into_iter().filter(|name| name.ends_with(".snap")).collect())
    }

    fn read(&self, path: &Path) -> Result<SnapshotFile, SnapshotError> {
        let opened = self.shared.disk.open(path, Open::Read);
        let file = opened.map_err(|source| SnapshotError::Read {
            file: path.to_owned(),
            source,
        })?;
        SnapshotFile::verify(self.shared.clone(), path.to_owned(), file)
    }

    fn remove_old(&self) -> Result<(), SnapshotError> {
        let SnapshotDir { disk, dir, .. } = &*self.shared;
        let failed = |source| SnapshotError::Folder {
            dir: dir.clone(),
            source,
        };
        let names = self.names()?;
        for old in names.iter().rev().skip(RETAINED_SNAPSHOTS) {
            disk.remove(&dir.join(old)).map_err(failed)?;
        }
        disk.sync_dir(dir).map_err(failed)
    }
}

impl Incoming {
    /// Writes a chunk at `offset`.
    pub fn write_at(&self, bytes: &[u8], offset: u64) -> Result<(), SnapshotError> {
        let written = self.file.write_at(bytes, offset);
        written.map_err(|source| SnapshotError::Write {
            file: self.path.clone(),
            source,
        })
    }

    /// Fsyncs and verifies the file. It keeps its temporary name until [`SnapshotStore::adopt`].
    pub fn finish(self) -> Result<SnapshotFile, SnapshotError> {
        let (shared, path) = (self.store.shared.clone(), self.path.clone());
        let synced = self.file.sync_data();
        let verified = synced
            .map_err(|source| SnapshotError::Write {
                file: path.clone(),
                source,
            })
            .and_then(|()| SnapshotFile::verify(shared, path, self.file.clone()));
        if verified.is_err() {
            self.discard();
        }
        verified
    }

    /// Deletes the partial file.
    pub fn discard(self) {
        // If this fails, the file is deleted when the store is next opened.
        let _ = self.store.shared.disk.remove(&self.path);
    }
}

/// Names sort by index, so the last one is the newest.
fn name(last: Option<EntryId>) -> String {
    let EntryId { term, node, index } = last.unwrap_or(EntryId {
        term: 0,
        node: 0,
        index: 0,
    });
    format!("{index:020}-{term:020}-{node:016x}.snap")
}

impl Header {
    /// Converts the header to openraft's snapshot metadata.
    pub fn meta(&self) -> Result<SnapshotMeta, crate::types::stored::MembersError> {
        Ok(SnapshotMeta {
            last_log_id: self.last.map(Into::into),
            last_membership: MembersAt::try_into(self.members.clone())?,
        })
    }
}
