//! The backup file format: a consistent copy of the state at one log index, taken while the cluster runs.
//!
//! A backup consists of a header frame, the state's frames, and a trailer with the digest of everything before it. The
//! state is decoded only if that digest matches.
//!
//! Backups exclude event history, workload output, checkpoints, private keys and token secrets (the state holds only
//! their digests).

use bytes::Bytes;
#[doc(hidden)]
pub use holdfast_proto::backup::{ArchivedBackupHeader, BackupHeaderResolver};
pub use holdfast_proto::backup::{BackupError, BackupHeader};
use holdfast_proto::backup::{Envelope, Trailer, open};
use holdfast_proto::frame;
use holdfast_proto::id::Digest;

use crate::machine::{LEVEL_MAX, State};
use crate::types::stored::kind;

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
    let Envelope { header, state, digest } = open(bytes)?;
    if header.level > LEVEL_MAX {
        let what = format!(
            "cluster version {}, but this build supports up to {LEVEL_MAX}",
            header.level
        );
        return Err(BackupError::Newer { what });
    }
    let state = State::decode(state)?;
    if state.hash() != header.state_hash {
        return Err(BackupError::Hash);
    }
    Ok(Backup { header, state, digest })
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
