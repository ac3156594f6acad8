//! Persists the highest committed index that each replica has acknowledged (its *promise*), outside the Raft log.
//!
//! Every replica stores the indexes of all replicas, which the leader distributes. If a log loses acknowledged entries
//! (a rolled-back disk image, a restored directory, a drive that drops fsynced writes), its own node detects that at
//! startup, and so does any later leader.
//!
//! A promise covers only committed entries, so it never expires and those entries must never be truncated.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use holdfast_proto::frame::{self, FrameError};

use crate::disk::{Disk, Open};
use crate::types::stored::kind;

/// The highest committed index that each node has acknowledged, by node id.
pub type AckedIndexes = BTreeMap<u64, u64>;

/// An error loading or saving acknowledged indexes.
#[derive(Debug, thiserror::Error)]
pub enum PromiseError {
    /// A file operation failed.
    #[error("write acknowledged indexes in {}", file.display())]
    Files {
        /// The file.
        file: PathBuf,
        /// The I/O error.
        #[source]
        source: io::Error,
    },
    /// The file is corrupt or was written by a newer version.
    #[error("read acknowledged indexes in {}", file.display())]
    Content {
        /// The file.
        file: PathBuf,
        /// The decoding error.
        #[source]
        source: FrameError,
    },
}

/// The file that stores the acknowledged indexes.
#[derive(Debug, Clone)]
pub struct PromiseFile {
    disk: Arc<dyn Disk>,
    path: PathBuf,
}

impl PromiseFile {
    /// Returns a handle to the file in the data directory `data`.
    pub fn in_data(disk: Arc<dyn Disk>, data: &Path) -> Self {
        Self {
            disk,
            path: data.join("promises"),
        }
    }

    /// Loads the indexes. A missing file yields an empty map.
    ///
    /// # Errors
    /// [`PromiseError`] if the file exists but cannot be read.
    pub fn load(&self) -> Result<AckedIndexes, PromiseError> {
        let file = match self.disk.open(&self.path, Open::Read) {
            Ok(file) => file,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(AckedIndexes::new()),
            Err(error) => return Err(self.io_error(error)),
        };
        let mut bytes = vec![0; file.size().map_err(|error| self.io_error(error))? as usize];
        file.read_at(&mut bytes, 0).map_err(|error| self.io_error(error))?;
        let pairs = frame::decode::<Vec<(u64, u64)>>(kind::PROMISES, &bytes);
        let pairs = pairs.map_err(|source| PromiseError::Content {
            file: self.path.clone(),
            source,
        })?;
        Ok(pairs.into_iter().collect())
    }

    /// Replaces the file atomically and durably.
    ///
    /// # Errors
    /// [`PromiseError`] on an I/O error. The file is never left partly written.
    pub fn save(&self, acked: &AckedIndexes) -> Result<(), PromiseError> {
        self.write(acked).map_err(|error| self.io_error(error))
    }

    fn write(&self, acked: &AckedIndexes) -> io::Result<()> {
        let pairs: Vec<(u64, u64)> = acked.iter().map(|(node, index)| (*node, *index)).collect();
        self.disk.replace(&self.path, &frame::encode(kind::PROMISES, &pairs))
    }

    fn io_error(&self, source: io::Error) -> PromiseError {
        PromiseError::Files {
            file: self.path.clone(),
            source,
        }
    }
}

released_names!(promise);

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::disk::memory::{Faults, MemoryDisk};

    #[test]
    fn save_is_atomic_under_crashes() {
        let (old, new) = (AckedIndexes::from([(1, 5)]), AckedIndexes::from([(1, 9), (2, 7)]));
        for call in 0..6 {
            let disk = MemoryDisk::new(call);
            disk.create_dir(Path::new("/data")).unwrap();
            let file = PromiseFile::in_data(Arc::new(disk.clone()), Path::new("/data"));
            assert_eq!(file.load().unwrap(), AckedIndexes::new());
            file.save(&old).unwrap();
            disk.set_faults(Faults {
                power_off_after: Some(call),
                ..Faults::default()
            });
            let saved = file.save(&new).is_ok();
            disk.crash();
            let found = file.load().unwrap();
            assert!(found == new || (found == old && !saved), "call {call}: {found:?}");
        }
    }
}
