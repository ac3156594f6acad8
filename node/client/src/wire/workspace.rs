//! Workspaces, volumes and saved images.

use holdfast_proto::id::{LeaseId, Name};
use holdfast_proto::volume::{MirrorStatus, VolumeKind};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use utoipa::ToSchema;

use super::lease::LeaseView;
use super::link::LinkView;

/// How long a workspace runs unless its start says otherwise: 7 days.
pub const DURATION_MS_DEFAULT: u64 = 7 * 24 * 3_600_000;
/// Problem code of a request that waits for a snapshot. Repeat it with the same request ID.
pub const SNAPSHOT_PENDING: &str = "snapshot-pending";
/// How long the client retries after [`SNAPSHOT_PENDING`].
pub(crate) const SNAPSHOT_TIMEOUT: std::time::Duration = std::time::Duration::from_hours(1);

/// Request fields that describe the GPUs. A start that has `devices` replaces them all.
const GPU_FIELDS: [&str; 12] = [
    "devices",
    "devices_max",
    "share_milli",
    "models",
    "same_model",
    "same_island",
    "device_kind",
    "device_memory_mib_min",
    "compute_capability_min",
    "prefer_models",
    "cpu_milli_per_device",
    "memory_mib_per_device",
];
/// Request fields for the GPUs' pricing plan and node selection. A start without GPUs does not inherit them.
const GPU_TERMS_FIELDS: [&str; 4] = ["plan", "spot_ceiling_micros", "labels", "rdma"];
/// Request fields that apply to one start only.
const SINGLE_START_FIELDS: [&str; 6] = [
    "duration_ms",
    "start_by_ms",
    "zones",
    "prefer_zones",
    "device_ids",
    "reservation",
];

/// Members of a lease request, all optional. Those that are absent repeat the last start, and `null` resets one.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(value_type = Object)]
pub struct WorkspaceStart(pub Map<String, Value>);

impl WorkspaceStart {
    fn has_no_gpus(&self) -> bool {
        self.0.get("devices").and_then(Value::as_f64) == Some(0.0)
    }

    /// Returns these defaults overridden by the fields of `start`. `environment` and `job` are merged key by key.
    #[must_use]
    pub fn merged(&self, start: &Self) -> Self {
        let mut merged = self.0.clone();
        let is_replaced = |name: &str| {
            (GPU_FIELDS.contains(&name) && start.0.contains_key("devices"))
                || (GPU_TERMS_FIELDS.contains(&name) && start.has_no_gpus())
                // Naming a port as private must not leave it public.
                || (name == "public_ports" && start.0.get("ports").is_some_and(Value::is_array))
                || (name == "spot_ceiling_micros" && start.0.contains_key("plan"))
        };
        merged.retain(|name, _| !is_replaced(name));
        for (name, value) in start.0.clone() {
            let value = match (merged.remove(&name), value) {
                (_, Value::Null) => continue,
                (before, Value::Object(given)) if name == "environment" || name == "job" => {
                    let mut members = before
                        .and_then(|before| before.as_object().cloned())
                        .unwrap_or_default();
                    members.extend(given);
                    members.retain(|_, value| !value.is_null());
                    members.into()
                }
                (_, value) => value,
            };
            merged.insert(name, value);
        }
        Self(merged)
    }

    /// Returns the defaults for the next start. A start without GPUs keeps the previous GPU settings.
    #[must_use]
    pub fn after(&self, start: &Self) -> Self {
        let mut persistent = start.clone();
        let keeps_gpus = start.has_no_gpus() && self.0.contains_key("devices") && !self.has_no_gpus();
        let is_single_start = |name: &str| {
            SINGLE_START_FIELDS.contains(&name)
                || (keeps_gpus && (GPU_FIELDS.contains(&name) || GPU_TERMS_FIELDS.contains(&name)))
        };
        persistent.0.retain(|name, _| !is_single_start(name));
        self.merged(&persistent)
    }

    /// Returns the lease request, with defaults for what a workspace may leave out.
    #[must_use]
    pub fn lease_request(mut self) -> Value {
        self.0.entry("duration_ms").or_insert(DURATION_MS_DEFAULT.into());
        self.0.entry("command").or_insert(Value::Array(Vec::new()));
        self.0.extend([
            ("kind".to_owned(), "session".into()),
            ("single_node".to_owned(), true.into()),
        ]);
        self.0.into()
    }
}

/// A new workspace: its name, and the members of its first start, of which `devices` is required.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct WorkspaceOrder {
    /// Unique among the tenant's workspaces and volumes.
    pub name: Name,
    /// Its first start.
    #[serde(flatten)]
    pub start: WorkspaceStart,
}

/// A new, empty volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct VolumeOrder {
    /// Unique among the tenant's workspaces and volumes.
    pub name: Name,
}

/// A fork or a saved image.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct CopyOrder {
    /// The name of the copy.
    pub name: Name,
    /// Copy this snapshot, and not the current files.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub snapshot: Option<u64>,
}

/// A workspace's new name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct RenameOrder {
    /// Unique among the tenant's workspaces and volumes.
    pub name: Name,
}

impl RenameOrder {
    /// Takes the fields in their order.
    #[must_use]
    pub fn new(name: Name) -> Self {
        Self { name }
    }
}

/// A return to an earlier snapshot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RestoreOrder {
    /// Its ID.
    pub snapshot: u64,
}

/// Where a workspace or a volume is mirrored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct MirrorOrder {
    /// `s3://BUCKET/PREFIX`, or `null` for no mirror.
    pub url: Option<String>,
}

/// The state of a workspace or volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum VolumeState {
    /// The workspace's lease waits for a node.
    Queued,
    /// Its node is preparing it.
    Starting,
    /// It runs.
    Running,
    /// Its node is unreachable.
    Frozen,
    /// Its lease is ending.
    Stopping,
    /// The writer has ended, and its last changes are being saved.
    Saving,
    /// The writer has ended, and its last changes cannot be saved now; see `unsaved`.
    Unsaved,
    /// The workspace has no lease, and its snapshot has every file.
    Stopped,
    /// A lease uses the volume or image.
    InUse,
    /// No lease uses the volume or image.
    Available,
}

/// A workspace, volume or saved image.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct VolumeView {
    /// Its name.
    pub name: Name,
    /// Its owner.
    pub tenant: Name,
    /// Its type.
    pub kind: VolumeKind,
    /// Its state.
    pub state: VolumeState,
    /// When it was created.
    pub created_ms: u64,
    /// The name of the image below its files.
    pub image: Option<String>,
    /// The last lease that was allowed to write: a workspace's last start.
    pub last_lease: Option<LeaseId>,
    /// That lease, with its node and price. Lists omit it once it is archived.
    pub lease: Option<LeaseView>,
    /// The GPUs of a started workspace, or else those of its next start, such as `8xh100` or `none`.
    pub gpus: Option<String>,
    /// Why a workspace stopped.
    pub stopped_because: Option<String>,
    /// The defaults of a workspace's next start. Tokens that cannot start it see no values of variables.
    pub request: Option<WorkspaceStart>,
    /// The OpenSSH command that reaches a workspace with a stored key.
    pub ssh: Option<String>,
    /// A workspace's links.
    pub links: Vec<LinkView>,
    /// The leases that read a snapshot of it, or all that mount a shared volume.
    pub readers: Vec<LeaseId>,
    /// The size of its current snapshot.
    pub bytes: u64,
    /// The size of all its snapshots and its image archive, which is billed and counts against the quota.
    pub billed_bytes: u64,
    /// Its current snapshot.
    pub snapshot: Option<SnapshotView>,
    /// The current snapshot has everything that was written before this time.
    pub saved_ms: u64,
    /// The node that may have newer files.
    pub dirty_on: Option<String>,
    /// Why the files on `dirty_on` cannot be saved now.
    pub unsaved: Option<String>,
    /// Present if it went back to its last snapshot because a node was lost.
    pub rollback: Option<RollbackView>,
    /// Snapshots of files that a lost node brought back.
    pub recovered: Vec<u64>,
    /// The tenant is over its storage quota.
    pub over_quota: bool,
    /// When it will be deleted unless the tenant pays.
    pub deleted_at_ms: Option<u64>,
    /// The `s3://` prefix that gets a copy.
    pub mirror: Option<String>,
    /// The mirror's progress.
    pub mirrored: Option<MirrorStatus>,
    /// The notice that its lease will be stopped.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub notice: Option<super::account::NoticeView>,
    /// Human-readable warnings about the fields above.
    pub warnings: Vec<String>,
    /// The cluster's time of this view.
    pub as_of_ms: u64,
    /// The user who owns it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner: Option<String>,
    /// All members of its tenant may use it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[schema(required = false)]
    pub shared: bool,
    /// The last restart since the workspace was started.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restart: Option<RestartView>,
    /// The node in `dirty_on` is lost.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[schema(required = false)]
    pub node_lost: bool,
    /// The shared root that has its files, if it is a shared volume. Its sizes are then as last measured.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub root: Option<Name>,
    /// It is its owner's home directory.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[schema(required = false)]
    pub home: bool,
    /// How far its lease's node has come with its files, while it fetches them. Lists omit it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fill: Option<FillView>,
    /// That node has just confirmed that it has nothing left to fetch. Lists omit it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[schema(required = false)]
    pub files_local: bool,
}

/// The progress of files that are fetched in the background.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct FillView {
    /// The data that is on the node, or no longer needed.
    pub done_bytes: u64,
    /// The data that the start did not wait for.
    pub total_bytes: u64,
    /// Why no data arrives at present.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

impl FillView {
    /// Creates it.
    #[must_use]
    pub fn new(done_bytes: u64, total_bytes: u64, error: Option<String>) -> Self {
        Self {
            done_bytes,
            total_bytes,
            error,
        }
    }
}

impl VolumeView {
    /// Says how to use or dismiss one of the `recovered` snapshots.
    #[doc(hidden)]
    #[must_use]
    pub fn recovery_advice(&self, id: u64) -> String {
        let Self { kind, name, .. } = self;
        format!(
            "snapshot {id} has files recovered from a lost node; to make them current, stop using the {kind} and run \
             `holdfast {kind} restore {name} {id}`; to discard them, run `holdfast {kind} delete-snapshot {name} {id}`"
        )
    }
}

/// A workspace lost its processes, and started again.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct RestartView {
    /// When it started again.
    pub at_ms: u64,
    /// Why, such as `node gpu1 was lost`.
    pub cause: String,
    /// Its files went back to this time; null if it kept them.
    pub files_from_ms: Option<u64>,
}

impl RestartView {
    /// Takes the fields in their order.
    #[must_use]
    pub fn new(at_ms: u64, cause: String, files_from_ms: Option<u64>) -> Self {
        Self {
            at_ms,
            cause,
            files_from_ms,
        }
    }
}

/// A return to the last snapshot after the loss of a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RollbackView {
    /// The node.
    pub node: String,
    /// When the files on that node were abandoned.
    pub at_ms: u64,
    /// The files are as they were at this time.
    pub files_from_ms: u64,
}

/// A snapshot of a workspace or a volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct SnapshotView {
    /// Its ID.
    pub id: u64,
    /// `periodic`, `stop`, `copy`, `recovered`, `inconsistent` or `old-image`.
    pub kind: String,
    /// When it was taken.
    pub taken_ms: u64,
    /// The size of its files.
    pub bytes: u64,
    /// The next start gets it.
    pub current: bool,
    /// The reachable nodes that have it.
    pub replicas: Vec<String>,
    /// Their zones.
    pub zones: Vec<String>,
    /// The name of the image that a restore brings back with it, if that is not the current one; `none` for no image.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image: Option<String>,
}

/// Workspaces.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct WorkspaceList {
    /// Ordered by tenant and name.
    pub workspaces: Vec<VolumeView>,
}

/// Volumes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct VolumeList {
    /// Ordered by tenant and name.
    pub volumes: Vec<VolumeView>,
}

/// Saved images.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct SavedImageList {
    /// Ordered by tenant and name.
    pub images: Vec<VolumeView>,
}

/// The snapshots of a workspace or a volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct SnapshotList {
    /// Newest first.
    pub snapshots: Vec<SnapshotView>,
}

/// The storage usage of a workspace, volume or saved image.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct VolumeStorage {
    /// Its type.
    pub kind: VolumeKind,
    /// Its name.
    pub name: Name,
    /// Its snapshots; data that they share counts once.
    pub snapshot_bytes: u64,
    /// Its image archive.
    pub upload_bytes: u64,
}
