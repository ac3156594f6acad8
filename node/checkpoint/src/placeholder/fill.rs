//! Fetches the data of placeholders: into the file when it is opened, or into the store when it is captured.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use holdfast_base::error::chain;
use holdfast_executor::assignment::RunKey;
use holdfast_executor::supervisor::placeholders::{DIR, REQUESTS_DIR, exempt_self, inodes};
use holdfast_executor::supervisor::record::EXIT_FILE;
use holdfast_proto::checkpoint::{CheckpointChange, Chunk};
use holdfast_proto::id::NodeId;
use tokio::sync::Semaphore;

use super::{Description, Placeholder, upkeep};
use crate::context::Context;
use crate::error::{Error, Result};
use crate::extract::extract;
use crate::fetch::Fetcher;
use crate::layout::{Batch, Part};
use crate::rdma::READ_BYTES;
use crate::store::{Pin, batches, total};
use crate::tree::{self, Extent, chunks_of};
use crate::{lock, replicate};

const POLL_MS: u64 = 20;
/// How long to retry unavailable holders: for a workload's open, before the lease fails over, and for the daemon's own
/// reads.
const WORKLOAD_TIMEOUT_MS: u64 = 30_000;
pub(crate) const DAEMON_TIMEOUT_MS: u64 = 15_000;
/// Concurrent fills per run. Each buffers one read window.
const FILL_CONCURRENCY: usize = 2;

/// Serves a run's requests until it has ended, if it has placeholders. Blocks.
pub(crate) fn watch(context: &Arc<Context>, run: &Path) -> io::Result<()> {
    let mut watched = lock(&context.fills.watched);
    if run.join(DIR).exists() && !run.join(EXIT_FILE).exists() && !watched.contains(run) {
        exempt_self(run)?;
        watched.insert(run.to_owned());
        context.runtime.spawn(serve(context.clone(), run.to_owned()));
    }
    Ok(())
}

async fn serve(context: Arc<Context>, run: PathBuf) {
    let slots = Arc::new(Semaphore::new(FILL_CONCURRENCY));
    let serving: Arc<Mutex<BTreeSet<u64>>> = Arc::default();
    loop {
        context.runtime.sleep(POLL_MS).await;
        let directory = run.clone();
        let requests = context.runtime.blocking(move || {
            let is_live = directory.exists() && !directory.join(EXIT_FILE).exists();
            is_live.then(|| inodes(&directory.join(DIR).join(REQUESTS_DIR)).unwrap_or_default())
        });
        let Some(requests) = requests.await else { break };
        for inode in requests.into_iter().filter(|inode| lock(&serving).insert(*inode)) {
            let (context, slots, serving) = (context.clone(), slots.clone(), serving.clone());
            let placeholder = Placeholder::new(&run, inode);
            context.runtime.clone().spawn(async move {
                let _slot = slots.acquire().await;
                let filled = placeholder.fill(&context, WORKLOAD_TIMEOUT_MS).await;
                // The open stays blocked until the workload is stopped, or it might start from scratch and save that.
                if !matches!(filled, Ok(()) | Err(Error::Expired))
                    && fail_over(&context, &placeholder.run).await == Some(true)
                {
                    return;
                }
                // If responding fails, the request file remains and is served again.
                let _ = placeholder.io(&context, |this| this.respond(filled)).await;
                lock(&serving).remove(&inode);
            });
        }
    }
    lock(&context.fills.watched).remove(&run);
}

/// Restarts a run's lease as after a node fault. Returns whether the state machine accepted the change.
async fn fail_over(context: &Context, run: &Path) -> Option<bool> {
    let RunKey { lease, epoch, attempt } = run.file_name()?.to_str()?.strip_prefix("lease-")?.parse().ok()?;
    let fence = context.state().leases.get(&lease)?.checkpoint_fence();
    let fence = fence.filter(|fence| (fence.epoch, fence.attempt) == (epoch, attempt))?;
    Some(context.change(lease, CheckpointChange::FetchFailed { fence }).await)
}

impl Description {
    /// Returns the shard's holders, or `None` if no retained checkpoint includes the shard.
    pub(super) fn holders(&self, context: &Context) -> Option<Vec<NodeId>> {
        let state = context.state();
        let shard = state
            .checkpoints_of(self.lease)?
            .shards()
            .find(|shard| shard.root == self.root)?;
        Some(shard.holders.clone())
    }
}

impl Placeholder {
    pub(super) async fn io<T: Send + 'static>(
        &self,
        context: &Context,
        work: impl FnOnce(&Self) -> io::Result<T> + Send + 'static,
    ) -> Result<T> {
        let this = self.clone();
        context
            .runtime
            .blocking(move || work(&this))
            .await
            .map_err(Error::at(&self.paths.link))
    }

    fn respond(&self, filled: Result<()>) -> io::Result<()> {
        if let Err(error) = filled {
            let path = self.description().map(|found| found.path).unwrap_or_default();
            let text = format!("holdfast: cannot fetch {path:?} of the checkpoint: {}\n", chain(&error));
            // On a full disk, the open fails without a reason.
            let _ = fs::write(&self.paths.error, text);
        }
        fs::remove_file(&self.paths.request)
    }

    /// Fetches the file's data. Retries for `timeout_ms` after the first failure to read a replica.
    pub(crate) async fn fill(&self, context: &Arc<Context>, timeout_ms: u64) -> Result<()> {
        let mut deadline_ms = None;
        loop {
            let result = Box::pin(self.try_fill(context)).await;
            let now_ms = context.clock.boot_ms();
            match result {
                Err(Error::Missing(_) | Error::Corrupt(_) | Error::Peer(..) | Error::Alone)
                    if now_ms < *deadline_ms.get_or_insert(now_ms + timeout_ms) =>
                {
                    context.runtime.sleep(1_000).await
                }
                result => return result,
            }
        }
    }

    /// Returns its chunks and their holders, or `None` if it has been filled. The caller holds its lock.
    async fn locate(&self, context: &Arc<Context>) -> Result<Option<(Description, Vec<Chunk>, Vec<NodeId>)>> {
        let read = |this: &Self| match this.paths.link.try_exists()? {
            true => this.description().map(Some),
            false => this.recover().map(|()| None),
        };
        let Some(mut description) = self.io(context, read).await? else {
            return Ok(None);
        };
        let (store, mut chunks) = (
            context.store(&description.tenant).await?,
            self.io(context, Self::chunks).await?,
        );
        if description.holders(context).is_none() && !store.has(&chunks) {
            let newest = upkeep::Newest::read(context, &description).await?;
            (description, chunks) = self.follow(context, &newest).await?;
        }
        let holders = description.holders(context).unwrap_or_default();
        Ok(Some((description, chunks, holders)))
    }

    async fn try_fill(&self, context: &Arc<Context>) -> Result<()> {
        let _lock = context.fills.lock_of(&self.paths.link).lock_owned().await;
        let shared = context.clone();
        self.io(context, move |this| watch(&shared, &this.run)).await?;
        let Some((description, chunks, holders)) = self.locate(context).await? else {
            return Ok(());
        };
        // Use the current size: the workload may have called truncate(2), which needs no open.
        let bytes = self.io(context, |this| Ok(this.paths.link.metadata()?.len())).await?;
        let parts = tree::extents(chunks).take_while(|extent| extent.offset < bytes);
        let parts = parts.map(|Extent { offset, chunk }| Part { file: 0, offset, chunk });
        let batches = batches(parts, READ_BYTES, |part| part.chunk.bytes);
        let batches = batches
            .into_iter()
            .map(|parts| Batch {
                holders: holders.clone(),
                parts,
            })
            .collect();
        let fetcher = Fetcher::new(context, description.lease, &description.tenant, "restore").await?;
        fetcher.report(|transfer| transfer.total_bytes = bytes);
        let write = async {
            let (store, run) = (fetcher.store.clone(), self.run.clone());
            context
                .blocking(move |context| context.check_free_space(&store, &run, bytes))
                .await?;
            self.io(context, Self::begin_writing).await?;
            let written = extract(&fetcher, vec![self.paths.link.clone()], batches).await;
            match written {
                Ok(()) => self.io(context, move |this| this.finish(bytes)).await,
                Err(_) => written.and(self.io(context, move |this| this.end_writing(bytes).map(drop)).await),
            }
        };
        fetcher.finish(write.await)
    }

    /// Brings its chunks into the local store, pins them and returns them. `None` if it has been filled.
    pub(crate) async fn store(&self, context: &Arc<Context>, pin: &Pin) -> Result<Option<Vec<Chunk>>> {
        let _lock = context.fills.lock_of(&self.paths.link).lock_owned().await;
        let Some((description, chunks, holders)) = self.locate(context).await? else {
            return Ok(None);
        };
        let store = context.store(&description.tenant).await?;
        let missing: Vec<_> = tree::extents(chunks.clone())
            .filter(|extent| store.needs(pin, extent.chunk))
            .collect();
        if !missing.is_empty() {
            let bytes = total(&chunks_of(&missing));
            context
                .blocking(move |context| context.check_free_space(&store, &store.directory, bytes))
                .await?;
            let fetcher = Fetcher::new(context, description.lease, &description.tenant, "repair").await?;
            fetcher.report(|transfer| transfer.total_bytes = bytes);
            // List this node as a holder, to bypass the disk headroom required for other nodes' replicas.
            let holders = [&holders[..], &[context.node]].concat();
            fetcher.finish(replicate::pull_packs(&fetcher, &holders, missing).await)?;
        }
        Ok(Some(chunks))
    }
}
