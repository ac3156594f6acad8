//! Commands about a volume, and the reasons for rejecting them.

use serde::{Deserialize, Serialize};

use super::shared::Measurement;
use super::{VolumeKind, WorkingCopy};
use crate::checkpoint::Shard;
use crate::id::{LeaseId, Name, NodeId};
use crate::image::Image;
use crate::json_archive::{self, archive_as_json};
use crate::time::Timestamp;

/// A change to a volume, workspace or saved image. A start is a lease with a [`super::Mount`], and a stop is its release.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum VolumeAction {
    /// Creates it.
    Create {
        /// A workspace's pinned image. A copy has that of its source.
        image: Option<Image>,
        /// See [`super::Volume::request`].
        request: String,
        /// The source to clone, if any.
        source: Option<VolumeSource>,
    },
    /// Replaces [`super::Volume::request`].
    SetRequest(String),
    /// Sets or removes its mirror.
    SetMirror(Option<String>),
    /// Deletes it with its snapshots, unless a lease or a service uses it.
    Delete,
    /// Deletes one earlier snapshot, or all that no lease reads.
    DeleteSnapshots(Option<u64>),
    /// Makes a snapshot current, unless a lease writes.
    Restore(u64),
    /// Requests an immediate snapshot from the writer.
    RequestSnapshot,
    /// Adds a current snapshot that the API has built, unless a lease writes or its parent is no longer current.
    Import(LeaseId, NewSnapshot),
    /// A node reports on its working copy.
    Report(WorkingCopy, SaveReport),
    /// A holder reports the snapshot that it has copied to this URL, or why it could not.
    ReportMirror(NodeId, String, Result<u64, String>),
    /// Records the nodes that hold the image archive after it was restored from a mirror.
    RestoreArchive(Shard),
    /// Renames a workspace that no lease uses.
    Rename(Name),
    /// Gives a stopped workspace another image, without the files that were layered on the last one.
    SetImage {
        /// The pinned or uploaded image.
        image: Image,
        /// See [`super::Volume::request`].
        request: String,
    },
    /// Creates it on a shared root.
    CreateShared {
        /// May be unset while the cluster has one root.
        root: Option<Name>,
        /// See [`super::shared::SharedVolume::home`].
        home: bool,
        /// Random. It ends the directory's name, so that no other tenant can guess that.
        key: u64,
    },
    /// A node reports the size of a shared volume.
    Measure(Measurement),
}

/// A snapshot of another volume of the same tenant.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeSource {
    /// The kind of the source.
    pub kind: VolumeKind,
    /// Its name.
    pub name: Name,
    /// The current one if unset.
    pub snapshot: Option<u64>,
}

/// A snapshot that its holders have stored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewSnapshot {
    /// Its files.
    pub shard: Shard,
    /// The snapshot that it was compared with.
    pub parent: Option<u64>,
    /// Bytes shared with the parent snapshot.
    pub shared_bytes: u64,
}

/// The outcome of saving a working copy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum SaveReport {
    /// It was saved.
    Saved {
        /// The log index at which the scan began.
        since: u64,
        /// The time at which it began.
        taken: Timestamp,
        /// The workload had ended by then, and its attempt cannot continue.
        is_final: bool,
        /// Unset if the current snapshot has the same files.
        snapshot: Option<NewSnapshot>,
        /// Describes data missing from it.
        warning: Option<String>,
    },
    /// It could not be saved, and why. The node keeps it and tries again.
    Failed(String),
    /// Like `Failed`, but because the files exceed a snapshot limit.
    OverLimit(String),
    /// It is missing, or its host crashed before its files were on disk.
    Lost,
}

/// Why a command about a volume was rejected. The text follows the volume's kind and name.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum VolumeProblem {
    /// The name is taken.
    #[error("already exists")]
    Exists,
    /// A workspace has a lease.
    #[error("is already started as {0}; stop it first")]
    Started(LeaseId),
    /// A volume has a writer.
    #[error("is in use: {0} writes to it, and until that ends other leases can mount it only with :ro")]
    Written(LeaseId),
    /// Its writer is ending.
    #[error("is in use: {0} is still stopping; try again in a moment")]
    Stopping(LeaseId),
    /// A lease reads it.
    #[error("is in use: {0} reads it; release that lease or wait for its end")]
    Read(LeaseId),
    /// A service's instances mount it.
    #[error("is in use: service {0} mounts it")]
    Served(Name),
    /// This node has files that no snapshot has.
    #[error("has unsaved changes on node {0}; try again once they are saved")]
    Unsaved(Name),
    /// Its files exceed a snapshot limit, so they cannot be saved or counted against the storage quota.
    #[error(
        "cannot be saved, which blocks the tenant's other workspaces and volumes; start it and remove files, or delete it"
    )]
    OverLimit,
    /// It has no such snapshot.
    #[error("has no snapshot {0}")]
    SnapshotUnknown(u64),
    /// This snapshot is the current one.
    #[error("needs snapshot {0}, which holds its current files")]
    SnapshotCurrent(u64),
    /// No node has this snapshot.
    #[error("has lost every replica of snapshot {0}; restore another snapshot, or its mirror")]
    SnapshotLost(u64),
    /// Another writer came first.
    #[error("was changed by another writer meanwhile")]
    Superseded,
    /// Bytes that the tenant would store, and its quota.
    #[error(
        "does not fit the storage quota: {} of {} MiB; delete snapshots or volumes, or delete files in a lease with --no-gpu",
        .0.div_ceil(1 << 20), .1 >> 20
    )]
    Quota(u64, u64),
    /// The request needs snapshots.
    #[error("is a shared volume, which has no snapshots and no mirror")]
    Shared,
    /// Its owner has this home directory.
    #[error("cannot be a second home directory beside {0}")]
    SecondHome(Name),
}

archive_as_json!(VolumeProblem, json_archive::exact);
