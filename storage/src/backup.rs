//! The backup file format: a consistent copy of the state at one log index, taken while the cluster runs.
//!
//! A backup consists of a header frame, the state's frames, and a trailer with the digest of everything before it. The
//! state is decoded only if that digest matches.
//!
//! Backups exclude event history, workload output, checkpoints, private keys and token secrets (the state holds only
//! their digests).

use bytes::Bytes;
use holdfast_proto::frame::{self, FrameError};
use holdfast_proto::id::{ClusterId, Cursor, Digest, Era};
use holdfast_proto::time::Timestamp;

use crate::machine::{DecodeError, LEVEL_MAX, State};
use crate::types::stored::kind;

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

#[derive(Debug, Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
struct Trailer {
    bytes: u64,
    digest: [u8; 32],
}

/// A decoded and verified backup.
#[derive(Debug, Clone)]
pub struct Backup {
    /// The backup's metadata.
    pub header: BackupHeader,
    /// The state.
    pub state: State,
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

/// Streams a backup of `state` to `out`, one frame at a time.
///
/// # Errors
/// The first error from `out`, [`BackupError::NoCluster`] if the cluster is not initialized, or
/// [`BackupError::Incomplete`] if the billing records cannot be read.
pub fn write<E: From<BackupError>>(
    state: &State,
    made_by: &str,
    mut out: impl FnMut(&[u8]) -> Result<(), E>,
) -> Result<BackupHeader, E> {
    let cluster = state.cluster.id.ok_or(BackupError::NoCluster)?;
    let header = BackupHeader {
        cluster,
        era: state.cluster.era,
        level: state.cluster.level,
        index: state.applied.index,
        cursor: state.cluster.cursor,
        stamp: state.applied.stamp,
        state_hash: state.hash(),
        made_by: made_by.to_owned(),
    };
    let (mut hasher, mut bytes) = (blake3::Hasher::new(), 0);
    let mut write_hashed = |frame: &[u8]| {
        hasher.update(frame);
        bytes += frame.len() as u64;
        out(frame)
    };
    write_hashed(&frame::encode(kind::BACKUP, &header))?;
    state.try_encode_into(&mut write_hashed)?.map_err(|error| {
        tracing::error!(%error, "cannot read billing records for a backup");
        BackupError::Incomplete {
            what: "this node cannot read its billing records",
        }
    })?;
    let trailer = Trailer {
        bytes,
        digest: *hasher.finalize().as_bytes(),
    };
    out(&frame::encode(kind::BACKUP_SEAL, &trailer))?;
    Ok(header)
}

/// Decodes and verifies a backup.
///
/// # Errors
/// Fails if the backup is incomplete, corrupt or from a newer build.
pub fn read(bytes: &[u8]) -> Result<Backup, BackupError> {
    // The trailer has a fixed size, so a dummy one gives its offset from the end.
    let trailer_frame = frame::encode(
        kind::BACKUP_SEAL,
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
    let header: BackupHeader = frame::decode(kind::BACKUP, head).map_err(|error| match error {
        FrameError::Version { .. } => BackupError::Newer {
            what: error.to_string(),
        },
        error => BackupError::Header(error),
    })?;
    let trailer: Trailer = frame::decode(kind::BACKUP_SEAL, &bytes[end..]).map_err(|_| BackupError::Incomplete {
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
    if header.level > LEVEL_MAX {
        let what = format!(
            "cluster version {}, but this build supports up to {LEVEL_MAX}",
            header.level
        );
        return Err(BackupError::Newer { what });
    }
    let state = State::decode(&bytes[head.len()..end])?;
    if state.hash() != header.state_hash {
        return Err(BackupError::Hash);
    }
    Ok(Backup {
        header,
        state,
        digest: Digest(digest),
    })
}

/// Encodes a backup in memory, for tests and small clusters.
///
/// # Errors
/// [`BackupError::NoCluster`] if the cluster is not initialized, or [`BackupError::Incomplete`] as for [`write()`].
pub fn encode(state: &State, made_by: &str) -> Result<Bytes, BackupError> {
    let mut out = Vec::new();
    write(state, made_by, |frame| {
        out.extend_from_slice(frame);
        Ok::<(), BackupError>(())
    })?;
    Ok(out.into())
}

/// Returns the first frame, whose header holds the payload length in bytes 8 to 11.
fn first_frame(bytes: &[u8]) -> Option<&[u8]> {
    let length = bytes.get(8..12)?.try_into().ok().map(u32::from_le_bytes)?;
    bytes.get(..frame::HEADER_BYTES.checked_add(length as usize)?)
}
