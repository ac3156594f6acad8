//! The contract between the HTTP API, which calls [`Jobs`], and `holdfast-job`, which implements it.
//!
//! It is defined beside the wire types that it carries, so that neither crate depends on the other.

pub mod listing;

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use holdfast_proto::checkpoint::Shard;
use holdfast_proto::id::{Epoch, LeaseId, NodeId, TenantId};
use holdfast_proto::image::Image;
use holdfast_proto::job::FileEntry;
use holdfast_proto::setting::Sealed;
use holdfast_proto::time::Timestamp;
use holdfast_proto::volume::shared::SharedRoot;
use holdfast_proto::volume::{NewSnapshot, VolumeKind, VolumeName};
use tokio::sync::mpsc::{Receiver, Sender};

use self::listing::Selection;
use crate::wire::job::{Frame, UploadStatus};
use crate::wire::storage::{NodeFiles, NodeStorage};

/// A tar archive in pieces.
pub type Archive = BoxStream<'static, io::Result<Bytes>>;

/// Why a request about a job's files, secrets, image or processes failed. The tenant sees the text.
#[derive(Debug, Clone, thiserror::Error)]
pub enum JobError {
    /// The request cannot work as it is.
    #[error("{0}")]
    Invalid(String),
    /// Its body cannot be read.
    #[error("{0}")]
    Malformed(String),
    /// There is no such file.
    #[error("{0}")]
    NotFound(String),
    /// A node, its disk or a registry has failed.
    #[error("{0}")]
    Unavailable(String),
    /// The tenant's earlier requests must finish first.
    #[error("{0}")]
    Busy(String),
    /// It would exceed the tenant's storage quota.
    #[error("{0}")]
    OverQuota(String),
}

/// An image in its registry.
#[derive(Debug, Clone, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct PinnedImage {
    /// The reference by digest.
    pub reference: String,
    /// The CPU architectures that it exists for.
    pub architectures: Vec<String>,
    /// Its `NVIDIA_REQUIRE_CUDA`.
    #[serde(default)]
    pub require_cuda: Option<String>,
    /// The registry is unreachable, and this is its last response.
    #[serde(default)]
    pub is_stale: bool,
}

/// A path in a snapshot.
#[derive(Debug)]
pub struct VolumePath {
    /// The volume's ID.
    pub volume: LeaseId,
    /// Unset for a volume that has never had files.
    pub snapshot: Option<u64>,
    /// As the tenant wrote it.
    pub path: String,
    /// A file's further names are archived as hard links, not as copies.
    pub hard_links: bool,
}

/// The metadata of one copy in a mirror bucket.
#[derive(Debug)]
pub struct MirrorCopy {
    /// Names this copy alone.
    pub url: String,
    /// The type of the original.
    pub kind: VolumeKind,
    /// The image below its files.
    pub image: Option<Image>,
    /// The defaults of a workspace's next start.
    pub request: String,
    /// The files are as they were at this time.
    pub saved: Timestamp,
}

/// Job operations outside the Raft log. The caller's permissions have been checked.
pub trait Jobs: Send + Sync + 'static {
    /// Encrypts a secret.
    fn seal(self: Arc<Self>, tenant: TenantId, name: String, value: String) -> JobFuture<Sealed>;

    /// Pins an image reference with the credentials of a user of the tenant.
    fn resolve(
        self: Arc<Self>,
        tenant: TenantId,
        user: Option<String>,
        reference: String,
        from_catalog: bool,
    ) -> JobFuture<PinnedImage>;

    /// Asks each node whether it has a pinned image that the tenant may use.
    fn has_image(self: Arc<Self>, tenant: TenantId, pinned: String) -> FromNodes<bool>;

    /// Asks each node for the files that it keeps for a tenant.
    fn node_storage(self: Arc<Self>, tenant: TenantId) -> FromNodes<NodeStorage>;

    /// Deletes files on each node, and returns whether all are gone. With `lease`, no other lease's scratch is deleted.
    fn delete_files(self: Arc<Self>, tenant: TenantId, files: NodeFiles, lease: Option<LeaseId>) -> FromNodes<bool>;

    /// Describes the tenant that fills a node's disk, if one does.
    #[doc(hidden)]
    fn disk_filler(self: Arc<Self>, _node: NodeId) -> BoxFuture<'static, Option<String>> {
        Box::pin(std::future::ready(None))
    }

    /// Returns how far a node has come with a volume's files, or `None` if it is fetching none.
    #[doc(hidden)]
    fn fill(self: Arc<Self>, _node: NodeId, _volume: LeaseId) -> JobFuture<Option<crate::wire::workspace::FillView>> {
        Box::pin(std::future::ready(Ok(None)))
    }

    /// Creates the directory of a new shared root.
    #[doc(hidden)]
    fn create_shared_root(self: Arc<Self>, _root: SharedRoot, _may_be_local: bool) -> JobFuture<()> {
        Box::pin(std::future::ready(Err(JobError::Invalid(
            "this node has no shared roots".to_owned(),
        ))))
    }

    /// Whether a node's current drain is known to have copied all its logs.
    fn logs_copied(&self, node: NodeId) -> bool;

    /// Finds a node with a copy of what a placement wrote on `origin`.
    fn log_holder(&self, origin: NodeId, lease: LeaseId, epoch: Epoch) -> BoxFuture<'static, Option<NodeId>>;

    /// Advances an upload.
    fn stage(self: Arc<Self>, tenant: TenantId, entries: Vec<FileEntry>) -> JobFuture<UploadStatus>;

    /// Returns the true size of an upload that a request names.
    fn upload_bytes(self: Arc<Self>, tenant: TenantId, upload: Shard) -> JobFuture<u64>;

    /// Stores chunks of an upload.
    fn receive(self: Arc<Self>, tenant: TenantId, chunks: Bytes) -> JobFuture<()>;

    /// Serves a connection to a run on this node, and returns its exit code. Dropping the future hangs up.
    fn connect(self: Arc<Self>, lease: LeaseId, input: Receiver<Frame>, output: Sender<Frame>) -> JobFuture<u8>;

    /// Streams a path of a snapshot.
    fn read_volume(self: Arc<Self>, path: VolumePath) -> JobFuture<Archive>;

    /// Merges an upload into the current snapshot, and sends the [`NewSnapshot`] as JSON; again after each further input.
    fn write_volume(
        self: Arc<Self>,
        volume: LeaseId,
        bytes: u64,
        input: Receiver<Frame>,
        output: Sender<Frame>,
    ) -> JobFuture<()>;

    /// Fails unless a volume, which need not exist yet, can be mirrored to this URL.
    fn check_mirror(self: Arc<Self>, volume: VolumeName, user: Option<String>, url: String) -> JobFuture<()>;

    /// Finds the copy that a URL means.
    fn describe_mirror(self: Arc<Self>, tenant: TenantId, user: Option<String>, url: String) -> JobFuture<MirrorCopy>;

    /// Stores and replicates that copy and its image archive. Closing `progress` cancels it.
    fn fetch_mirror(
        self: Arc<Self>,
        volume: VolumeName,
        user: Option<String>,
        url: String,
        progress: Sender<Frame>,
    ) -> JobFuture<(NewSnapshot, Option<Shard>)>;

    /// Streams a path of a lease's last run on this node.
    fn scratch(self: Arc<Self>, lease: LeaseId, path: String, selection: Selection) -> JobFuture<Archive>;

    /// Streams a path of one rank's replicated outputs.
    fn output(
        self: Arc<Self>,
        lease: LeaseId,
        tenant: TenantId,
        shard: Shard,
        path: String,
        selection: Selection,
    ) -> JobFuture<Archive>;
}

/// The result of a [`Jobs`] method.
pub type JobFuture<T> = BoxFuture<'static, Result<T, JobError>>;

/// The response of every node of the cluster; `None` for one that gave none.
pub type FromNodes<T> = BoxFuture<'static, Vec<(NodeId, Option<T>)>>;
