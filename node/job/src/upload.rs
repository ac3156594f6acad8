//! Stages and replicates uploads on the receiving node, and converts between bundles and directory trees.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read};
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{BoxFuture, Shared};
use futures_util::stream::BoxStream;
use futures_util::{FutureExt, TryStreamExt};
use holdfast_base::error::chain;
use holdfast_base::share::Party;
use holdfast_base::tree::cost::Cost;
use holdfast_checkpoint::bundle::Reader;
use holdfast_client::job_backend::JobError;
use holdfast_client::wire::job::UploadStatus;
use holdfast_proto::checkpoint::{Chunk, Shard};
use holdfast_proto::id::{NodeId, TenantId};
use holdfast_proto::job::FileEntry;
use holdfast_proto::node::NodeStatus;
use tokio_util::io::{StreamReader, SyncIoBridge};

use crate::admission::Work;
use crate::context::JobContext;
use crate::preparation::Preparation;
use crate::scratch::{self, storage};
use crate::tree::{Dir, Entry, Kind};
use crate::{failed, lock};

/// How long one request waits for replication.
const POLL: Duration = Duration::from_secs(2);

type Replication = Shared<BoxFuture<'static, Result<Shard, JobError>>>;

/// Most uploads whose size is remembered.
const SIZES_MAX: usize = 4_096;

#[derive(Default)]
pub(crate) struct Uploads {
    /// Replications in progress, by tenant and root.
    running: Mutex<BTreeMap<(TenantId, Chunk), Replication>>,
    /// The sizes of recent uploads, so that an array's tasks read their upload's file list only once.
    sizes: Mutex<BTreeMap<Chunk, u64>>,
}

/// Fails unless the tenant's quota and the disk have room for this much more. Blocks.
fn admit(context: &JobContext, tenant: &TenantId, bytes: u64) -> Result<(), JobError> {
    storage::check_quota(context, tenant, "upload", bytes)?;
    let room = scratch::admit_upload(context, tenant, bytes);
    room.map_err(|error| JobError::Unavailable(format!("cannot store the upload: {error}")))
}

pub(crate) fn not_stored(error: holdfast_checkpoint::Error) -> JobError {
    let text = format!("cannot store the upload: {}", chain(&error));
    match error {
        // The request is malformed, so a retry cannot help.
        holdfast_checkpoint::Error::Tree(_) => JobError::Malformed(text),
        _ => JobError::Unavailable(text),
    }
}

impl Uploads {
    /// Returns an upload's true size.
    pub(crate) async fn size(&self, context: &JobContext, tenant: &TenantId, upload: &Shard) -> Result<u64, JobError> {
        if let Some(bytes) = lock(&self.sizes).get(&upload.root) {
            return Ok(*bytes);
        }
        let bytes = context.engine.bundle_bytes(tenant, upload).await;
        let bytes = bytes.map_err(|error| {
            JobError::Invalid(format!("cannot read the upload: {}; upload it again", chain(&error)))
        })?;
        self.remember(upload.root, bytes);
        Ok(bytes)
    }

    fn remember(&self, root: Chunk, bytes: u64) {
        let mut sizes = lock(&self.sizes);
        if sizes.len() >= SIZES_MAX {
            sizes.pop_first();
        }
        sizes.insert(root, bytes);
    }

    pub(crate) async fn stage(
        &self,
        context: &Arc<JobContext>,
        tenant: TenantId,
        entries: Vec<FileEntry>,
    ) -> Result<UploadStatus, JobError> {
        let owner = tenant.clone();
        let store = move |context: &JobContext| {
            let writer = context.engine.write_bundle(&owner).map_err(not_stored)?;
            let overhead = Cost::of(&entries).overhead_bytes();
            if !writer.has_list(&entries) {
                admit(context, &owner, overhead)?;
            }
            let stored = writer.finish(&entries).map_err(not_stored)?;
            if let Err(missing) = &stored {
                let bytes: u64 = missing.iter().map(|chunk| u64::from(chunk.bytes)).sum();
                admit(context, &owner, overhead + bytes)?;
            }
            Ok::<_, JobError>(stored)
        };
        let shard = match context
            .blocking(Work::Request(Party::Tenant(tenant.clone())), store)
            .await?
        {
            Ok(shard) => shard,
            Err(missing) => return Ok(UploadStatus { missing, upload: None }),
        };
        self.remember(shard.root, shard.bytes);
        let (key, engine) = ((tenant.clone(), shard.root), context.engine.clone());
        let start = || {
            let replication = async move { engine.replicate_bundle(None, &tenant, shard).await.map_err(not_stored) }
                .boxed()
                .shared();
            context.runtime.spawn(replication.clone());
            replication
        };
        let replication = {
            let mut running = lock(&self.running);
            // A result that nobody collected goes stale when the replica's hold expires.
            running.retain(|_, replication| replication.peek().is_none());
            running.entry(key).or_insert_with(start).clone()
        };
        let upload = tokio::time::timeout(POLL, replication).await.ok().transpose()?;
        Ok(UploadStatus {
            missing: Vec::new(),
            upload,
        })
    }
}

/// Describes a bundle's entry as part of a tree.
pub(crate) fn entry_of(stored: &FileEntry) -> Entry {
    let kind = match &stored.link {
        Some(target) => Kind::Link(target.into()),
        None if stored.path.ends_with('/') => Kind::Directory,
        None => Kind::File(stored.bytes()),
    };
    Entry {
        path: stored.path.trim_end_matches('/').into(),
        mode: stored.mode,
        modified_s: stored.modified_s,
        kind,
    }
}

/// Passes each entry of a bundle to `visit`, with its content. Blocks.
pub(crate) fn read(
    context: &JobContext,
    bundle: Reader,
    visit: impl FnMut(Entry, &mut dyn Read) -> io::Result<()>,
) -> io::Result<()> {
    read_data(context, bundle.into_data(), visit)
}

/// A bundle's entries, and their data back to back.
pub(crate) type Contents = (
    Vec<FileEntry>,
    BoxStream<'static, Result<Bytes, holdfast_checkpoint::Error>>,
);

/// As [`read`], for data that may have been fetched already.
pub(crate) fn read_data(
    context: &JobContext,
    (entries, data): Contents,
    mut visit: impl FnMut(Entry, &mut dyn Read) -> io::Result<()>,
) -> io::Result<()> {
    let data = StreamReader::new(data.map_err(|error| io::Error::other(chain(&error))));
    let mut data = SyncIoBridge::new_with_handle(data, context.runtime.clone());
    entries.iter().try_for_each(|stored| {
        let mut content = (&mut data).take(stored.bytes());
        visit(entry_of(stored), &mut content)?;
        io::copy(&mut content, &mut io::sink()).map(drop)
    })
}

/// Opens one of a lease's uploads at its current holders.
fn open(preparation: &Preparation<'_>, tenant: &TenantId, upload: &Shard) -> io::Result<Reader> {
    let (context, lease) = (preparation.context, preparation.run.lease);
    let state = (context.state)();
    let (_, uploads) = state.uploads_of(lease);
    let known = uploads.iter().find(|known| known.root == upload.root).cloned();
    // After a restore from backup, the recorded holders may not exist in this cluster.
    let exists = |node: &NodeId| state.status_of(*node) != NodeStatus::Removed;
    let Some(shard) = known.filter(|shard| shard.holders.iter().any(exists)) else {
        preparation.is_error_permanent.set(true);
        return Err(io::Error::other("every replica of the upload is lost; upload it again"));
    };
    drop(state);
    let bundle = context
        .runtime
        .block_on(context.engine.read_bundle(lease, tenant, shard));
    let bundle = bundle.map_err(|error| failed("cannot read the upload", &error))?;
    preparation
        .check(scratch::Disk::of(context).space_for(Cost::of(&bundle.entries)))
        .map(|()| bundle)
}

/// Unpacks a lease's code. Blocks.
pub(crate) fn fetch_tree(
    preparation: &Preparation<'_>,
    tenant: &TenantId,
    upload: &Shard,
    into: &Dir,
) -> io::Result<()> {
    read(
        preparation.context,
        open(preparation, tenant, upload)?,
        |entry, content| into.write(&entry, content),
    )
}

/// Writes the one file of an upload. Blocks.
pub(crate) fn fetch_file(
    preparation: &Preparation<'_>,
    tenant: &TenantId,
    upload: &Shard,
    to: &Path,
) -> io::Result<()> {
    let mut file = File::create(to)?;
    read(preparation.context, open(preparation, tenant, upload)?, |_, content| {
        io::copy(content, &mut file).map(drop)
    })
}
