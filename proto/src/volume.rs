//! Durable directories that outlive leases: volumes, workspaces and saved images.
//!
//! All three are a [`Volume`]. Its snapshots are stored as a checkpoint set, under a lease ID derived from the log
//! index of its creation, which no real lease uses. They are therefore replicated, repaired, garbage-collected and
//! metered like checkpoints.
//!
//! Stored as optional fields (see [`crate::fields`]): append members only, and skip them while unset.

mod action;
#[doc(hidden)]
pub mod shared;
mod unpaid;

use std::fmt;

use serde::{Deserialize, Serialize};

pub use self::action::{NewSnapshot, SaveReport, VolumeAction, VolumeProblem, VolumeSource};
use self::shared::{SharedAccess, SharedVolume};
pub use self::unpaid::{KEEP_UNPAID, Unpaid, UnpaidNotice, UnpaidStage};
use crate::failover::Interruption;
use crate::id::{Fence, LeaseId, Name, NodeId, ProjectId, TenantId};
use crate::image::Image;
use crate::json_archive::{self, archive_as_json};
use crate::time::Timestamp;

/// Maximum volumes, workspaces and saved images per tenant; every node keeps them in memory.
pub const VOLUMES_MAX: usize = 500;
/// Maximum snapshots per volume, with those that leases read. Each commit logs them all.
pub const SNAPSHOTS_MAX: usize = 64;
/// Longest [`Volume::request`].
pub const REQUEST_BYTES_MAX: usize = 128 << 10;

/// Names a snapshot that was taken while its writer ran.
pub const PERIODIC: &str = "periodic";
/// Names a snapshot that was taken after its writer had stopped.
pub const FINAL: &str = "stop";
/// Names a snapshot that a fork, an upload or a bucket supplied.
pub const COPIED: &str = "copy";
/// Names the snapshot of a superseded working copy. It becomes current only if the tenant restores it.
pub const RECOVERED: &str = "recovered";

/// Names a snapshot whose files are from different moments. It becomes current only if the tenant restores it.
pub const INCONSISTENT: &str = "inconsistent";

/// Names the last snapshot before a change of image. It is kept until the tenant deletes it.
pub const OLD_IMAGE: &str = "old-image";

/// The kind of a durable directory.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum VolumeKind {
    /// Leases mount it at a path.
    Volume,
    /// It holds everything that is written on top of an image.
    Workspace,
    /// An immutable copy of a workspace.
    Image,
}

impl fmt::Display for VolumeKind {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(match self {
            Self::Volume => "volume",
            Self::Workspace => "workspace",
            Self::Image => "image",
        })
    }
}

/// Identifies a volume, workspace or saved image.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct VolumeName {
    /// The owner.
    pub tenant: TenantId,
    /// Its kind.
    pub kind: VolumeKind,
    /// A tenant's volumes and workspaces share one namespace.
    pub name: Name,
}

impl VolumeName {
    /// Builds one from borrowed parts.
    #[must_use]
    pub fn new(tenant: &TenantId, kind: VolumeKind, name: &Name) -> Self {
        let (tenant, name) = (tenant.clone(), name.clone());
        Self { tenant, kind, name }
    }
}

impl fmt::Display for VolumeName {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{} {}", self.kind, self.name)
    }
}

archive_as_json!(VolumeName, json_archive::exact);

/// The definition of a volume, workspace or saved image.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema), schema(as = StoredVolume))]
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Volume {
    /// The log index of its creation.
    pub index: u64,
    /// When it was created.
    pub created: Timestamp,
    /// The project that pays for its storage.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub project: Option<ProjectId>,
    /// The pinned base image on which its files are layered.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image: Option<Image>,
    /// The defaults for a workspace's next start, as JSON that only the API reads.
    pub request: String,
    /// The `s3://` prefix that gets a copy of its current snapshot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mirror: Option<String>,
    /// Set only in the event that removes it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub deleted: bool,
    /// Set once it has been renamed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub renamed: Option<Renamed>,
    /// The log index of the change to `image`; unset for the image that it was created with.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image_id: Option<u64>,
    /// The other images that its snapshots are layered on.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub other_images: Vec<OtherImage>,
    /// Set if its files are on a shared root instead of in snapshots.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub on_root: Option<SharedVolume>,
}

/// The last change of a workspace's name.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Renamed {
    /// Its log index. Earlier leases and events that have the new name are about another workspace.
    pub index: u64,
    /// The name that it was created with, which its links keep.
    pub first_name: Name,
}

impl Renamed {
    /// Takes the fields in their order.
    #[must_use]
    pub fn new(index: u64, first_name: Name) -> Self {
        Self { index, first_name }
    }
}

/// An image that a workspace had.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct OtherImage {
    /// See [`Volume::image_id`].
    pub id: Option<u64>,
    /// Unset if it had none.
    pub image: Option<Image>,
}

impl OtherImage {
    /// Takes the fields in their order.
    #[must_use]
    pub fn new(id: Option<u64>, image: Option<Image>) -> Self {
        Self { id, image }
    }
}

impl Volume {
    /// The ID under which its snapshots are stored and billed.
    #[must_use]
    pub fn id(&self) -> LeaseId {
        LeaseId::from_index(self.index)
    }

    /// The log index from which it has had its name.
    #[must_use]
    pub fn named_index(&self) -> u64 {
        self.renamed.as_ref().map_or(self.index, |renamed| renamed.index)
    }
}

/// The directory in which one attempt of a lease writes or wrote a volume.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkingCopy {
    /// The node that holds the directory.
    pub node: NodeId,
    /// The writer.
    pub lease: LeaseId,
    /// Its attempt.
    pub fence: Fence,
}

/// A volume went back to its last snapshot, because its working copy was lost.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema), schema(as = VolumeRollback))]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rollback {
    /// The node of the working copy.
    pub node: NodeId,
    /// When the working copy was abandoned.
    pub at: Timestamp,
    /// The files are as they were at this time.
    pub files_from: Timestamp,
}

/// Where a volume's files are, and how recent its snapshot is.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema), schema(as = StoredVolumeStatus))]
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct VolumeStatus {
    /// The current snapshot; unset while the volume has never had files.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub head: Option<u64>,
    /// The current snapshot has everything that was written before this time.
    pub saved: Timestamp,
    /// The log index that corresponds to `saved`.
    pub saved_index: u64,
    /// The log index of the last request for a snapshot.
    pub requested_index: u64,
    /// The last lease that was allowed to write.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub writer: Option<LeaseId>,
    /// The working copy that may be newer than the current snapshot. Only it can replace that snapshot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dirty: Option<WorkingCopy>,
    /// The node whose directory equals the current snapshot, unless it has been evicted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub clean_on: Option<NodeId>,
    /// Abandoned dirty working copies. Their nodes save them as extra snapshots when they can.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub superseded: Vec<WorkingCopy>,
    /// The last rollback, until a later lease writes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rollback: Option<Rollback>,
    /// The warning of the snapshot used by that rollback. Later snapshots inherit the damage, but not the warning.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rollback_warning: Option<String>,
    /// If that rollback discarded a working copy that could not be saved: why it could not.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rollback_cause: Option<String>,
    /// Why the last attempt to save the dirty working copy failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure: Option<String>,
    /// Describes data missing from the current snapshot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
    /// While the tenant is over its storage quota, the size above which the writer is stopped.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bytes_max: Option<u64>,
    /// When it will be deleted unless its tenant pays.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unpaid: Option<Unpaid>,
    /// Why the last start of a workspace was preempted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub preempted: Option<String>,
    /// The state of its mirror; unset until the first attempt ends.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mirrored: Option<MirrorStatus>,
    /// The save failed because the files exceed a snapshot limit, which the tenant must fix.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub over_limit: bool,
    /// When the node of that rollback was declared lost.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rollback_node_lost: Option<Timestamp>,
    /// The [`Volume::image_id`] of each node's superseded working copy, where it is set.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub superseded_images: Vec<(NodeId, u64)>,
    /// The last time that a workspace lost its processes, until its next start.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub interruption: Option<Interruption>,
    /// The size of a shared volume, once it has been measured.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub measured_bytes: Option<u64>,
}

/// The state of a volume's copy in a bucket.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct MirrorStatus {
    /// The last snapshot that was copied completely.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub snapshot: Option<u64>,
    /// When that copy was completed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub at: Option<Timestamp>,
    /// Why the last attempt failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

/// A lease's use of a volume, workspace or saved image of its tenant.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema), schema(as = VolumeMount))]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Mount {
    /// A workspace or an image is the root of the workload.
    pub kind: VolumeKind,
    /// Its name.
    pub name: Name,
    /// Where a volume appears in the container.
    pub target: String,
    /// The lease is the only writer. Otherwise it mounts a volume read-only, or gets a private copy of a workspace or
    /// image.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub writable: bool,
    /// The snapshot that a reader gets at every start. The state machine sets it to the one that is current at the request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub snapshot: Option<u64>,
    /// Set for a shared volume. It has no working copy, so the log never makes its mounts `writable`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub access: Option<SharedAccess>,
}

impl Mount {
    /// Builds a request for one. `target` is empty for a root.
    #[must_use]
    pub fn new(kind: VolumeKind, name: Name, target: String, writable: bool) -> Self {
        Self {
            kind,
            name,
            target,
            writable,
            snapshot: None,
            access: None,
        }
    }

    /// Builds a request for a shared volume.
    #[doc(hidden)]
    #[must_use]
    pub fn shared(name: Name, target: String, access: SharedAccess) -> Self {
        Self {
            access: Some(access),
            ..Self::new(VolumeKind::Volume, name, target, false)
        }
    }

    /// Whether the workload may change the files, alone or beside others.
    #[doc(hidden)]
    #[must_use]
    pub fn may_write(&self) -> bool {
        self.writable || self.access.is_some_and(|access| access != SharedAccess::Read)
    }

    /// Whether it supplies the workload's image layer, home and working directory.
    #[must_use]
    pub fn is_root(&self) -> bool {
        self.kind != VolumeKind::Volume
    }

    /// The full name of what it mounts.
    #[must_use]
    pub fn of(&self, tenant: &TenantId) -> VolumeName {
        VolumeName::new(tenant, self.kind, &self.name)
    }
}
