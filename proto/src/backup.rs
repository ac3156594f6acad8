//! The header and trailer of a backup file. They can be checked without the state machine, which decodes what lies between.

use crate::frame::kind::DISK;
use crate::frame::{self, FrameError};
use crate::id::{ClusterId, Cursor, Digest, Era};
use crate::time::Timestamp;

/// The frame kind of a [`BackupHeader`].
pub const HEADER: u16 = DISK + 5;
/// The frame kind of a [`Trailer`].
pub const TRAILER: u16 = DISK + 6;

/// Backup metadata.
#[derive(Debug, Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub struct BackupHeader {
    /// The cluster.
    pub cluster: ClusterId,
    /// The cluster's era, which disaster recovery increments.
    pub era: Era,
    /// The cluster version.
    pub level: u32,
    /// Index of the last applied entry.
    pub index: u64,
    /// Cursor of the last event.
    pub cursor: Cursor,
    /// Cluster time of the last applied entry.
    pub stamp: Timestamp,
    /// The state's hash.
    pub state_hash: Digest,
    /// Version of the binary that wrote the backup.
    pub made_by: String,
}

/// The last frame of a backup.
#[derive(Debug, Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub struct Trailer {
    /// Length of everything before it.
    pub bytes: u64,
    /// BLAKE3 digest of those bytes.
    pub digest: [u8; 32],
}

/// A backup whose length and digest are correct.
pub struct Envelope<'a> {
    /// The backup's metadata.
    pub header: BackupHeader,
    /// The state's frames.
    pub state: &'a [u8],
    /// BLAKE3 digest of everything before the trailer.
    pub digest: Digest,
}

/// An error writing or reading a backup.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// The cluster is not initialized.
    #[error("there is no cluster to back up yet")]
    NoCluster,
    /// The file is truncated or has trailing data, or part of the state could not be read for writing.
    #[error("the backup is incomplete: {what}; create another, and keep older backups until it is verified")]
    Incomplete {
        /// Description of the problem.
        what: &'static str,
    },
    /// The backup was written by a newer build.
    #[error("the backup was written by a newer version of holdfast: {what}")]
    Newer {
        /// The unsupported version.
        what: String,
    },
    /// The header is invalid.
    #[error("not a holdfast backup, or its header is corrupt")]
    Header(#[source] FrameError),
    /// The contents do not match the trailer's digest.
    #[error("the backup is corrupt: checksum mismatch")]
    Digest,
    /// The state could not be decoded.
    #[error("decode the state in the backup")]
    State(#[from] DecodeError),
    /// The decoded state's hash differs from the one in the header.
    #[error(
        "backup state hash does not match its header; this build applies events differently, do not restore with it"
    )]
    Hash,
}

/// An error decoding a state snapshot.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// A frame is corrupt or has an unsupported version.
    #[error("frame at byte {at} of the state")]
    Frame {
        /// Byte offset of the frame.
        at: usize,
        /// The cause.
        #[source]
        source: FrameError,
    },
    /// A frame has an unknown kind.
    #[error("frame kind {kind:#06x} at byte {at} is no part of a state; this build may be too old")]
    Kind {
        /// Byte offset of the frame.
        at: usize,
        /// The unknown kind.
        kind: u16,
    },
    /// The input ends before the end frame.
    #[error("the state is cut off after {at} bytes")]
    Truncated {
        /// Length of the input in bytes.
        at: usize,
    },
    /// Bytes follow the end of the state.
    #[error("{extra} bytes follow the state")]
    Trailing {
        /// Number of trailing bytes.
        extra: usize,
    },
}

/// Checks a backup's length and digest.
///
/// # Errors
/// Fails if the backup is incomplete or corrupt.
pub fn open(bytes: &[u8]) -> Result<Envelope<'_>, BackupError> {
    // The trailer has a fixed size, so a dummy one gives its offset from the end.
    let trailer_frame = frame::encode(
        TRAILER,
        &Trailer {
            bytes: 0,
            digest: [0; 32],
        },
    );
    let Some(end) = bytes.len().checked_sub(trailer_frame.len()) else {
        return Err(BackupError::Incomplete {
            what: "file is too short",
        });
    };
    let head = first_frame(bytes).ok_or_else(|| match frame::open(bytes) {
        Err(error @ FrameError::Magic { .. }) => BackupError::Header(error),
        _ => BackupError::Incomplete {
            what: "file is too short",
        },
    })?;
    let header: BackupHeader = frame::decode(HEADER, head).map_err(|error| match error {
        FrameError::Version { .. } => BackupError::Newer {
            what: error.to_string(),
        },
        error => BackupError::Header(error),
    })?;
    let trailer: Trailer = frame::decode(TRAILER, &bytes[end..]).map_err(|_| BackupError::Incomplete {
        what: "trailer is missing",
    })?;
    if trailer.bytes != end as u64 {
        return Err(BackupError::Incomplete {
            what: "length does not match the trailer",
        });
    }
    let digest = *blake3::hash(&bytes[..end]).as_bytes();
    if digest != trailer.digest {
        return Err(BackupError::Digest);
    }
    Ok(Envelope {
        header,
        state: bytes.get(head.len()..end).unwrap_or_default(),
        digest: Digest(digest),
    })
}

/// Returns the first frame, whose header holds the payload length in bytes 8 to 11.
fn first_frame(bytes: &[u8]) -> Option<&[u8]> {
    let length = bytes.get(8..12)?.try_into().ok().map(u32::from_le_bytes)?;
    bytes.get(..frame::HEADER_BYTES.checked_add(length as usize)?)
}
