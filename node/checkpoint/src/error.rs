//! Why a checkpoint could not be captured, transferred or restored.

use std::io;
use std::path::{Path, PathBuf};

use holdfast_proto::id::Digest;

/// A failed checkpoint operation. Tenants see its text.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A local file operation failed.
    #[error("cannot access {0}")]
    Disk(PathBuf, #[source] io::Error),
    /// Bytes needed, and bytes free above the reserve.
    #[error("not enough disk space: {} MiB needed, {} MiB available", .0.div_ceil(1 << 20), .1 >> 20)]
    Full(u64, u64),
    /// Older steps exceed the tenant's storage quota.
    #[error("the storage quota is used up")]
    Quota,
    /// The local store lacks a chunk.
    #[error("chunk {0} is missing")]
    Missing(Digest),
    /// A file was restored as a placeholder, and no retained checkpoint has its data.
    #[error("no retained checkpoint contains the file")]
    Expired,
    /// No node holds a snapshot. The fields are the volume's name and the snapshot's ID.
    #[error("every replica of snapshot {1} of {0} is lost; restore another snapshot, or its mirror")]
    SnapshotLost(String, u64),
    /// Data does not match its digest.
    #[error("chunk {0} has the wrong size or digest")]
    Corrupt(Digest),
    /// A shard's file list is malformed or unsafe.
    #[error("invalid file list: {0}")]
    Tree(String),
    /// The workload rewrote or deleted this file.
    #[error("{0} changed while it was being copied")]
    Changed(String),
    /// A directory, and how it contradicts its `manifest.json`.
    #[error("{0}: {1}")]
    Invalid(String, String),
    /// A request to another node failed. The fields are the node's name and the cause.
    #[error("node {0}: {1}")]
    Peer(String, String),
    /// No node can take or supply a replica.
    #[error("no other node is reachable")]
    Alone,
    /// A file could not be read.
    #[error(transparent)]
    Read(io::Error),
    /// A tenant has uploaded twice the size limit within minutes.
    #[error("too much was uploaded to this node recently; try again in 20 minutes")]
    UploadRate,
    /// A download was abandoned.
    #[error("the client disconnected")]
    Disconnected,
    /// The attempt is over, or has not started here.
    #[error("this attempt of the lease is not running")]
    Fenced,
}

impl Error {
    /// Whether this node's own disk lacks room.
    pub(crate) fn is_full(&self) -> bool {
        match self {
            Self::Full(..) => true,
            Self::Disk(_, error) => error.kind() == io::ErrorKind::StorageFull,
            _ => false,
        }
    }

    /// The error with its causes as text. A lack of room keeps its kind.
    pub(crate) fn into_io(self) -> io::Error {
        let kind = if self.is_full() {
            io::ErrorKind::StorageFull
        } else {
            io::ErrorKind::Other
        };
        io::Error::new(kind, holdfast_base::error::chain(&self))
    }

    pub(crate) fn at(path: &Path) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::Disk(path.to_owned(), source)
    }
}

pub(crate) type Result<T, E = Error> = std::result::Result<T, E>;
