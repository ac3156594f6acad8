//! Copies a lease's checkpoint and upload into the store of a standby node, where a restore looks first.
//!
//! Only a pin keeps the chunks, so they are collected once the rank has started or the node is not needed after all.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};

use holdfast_base::error::chain;
use holdfast_proto::checkpoint::Shard;
use holdfast_proto::id::LeaseId;
use holdfast_proto::lease::LeaseStatus;
use holdfast_storage::machine::State;

use super::defer;
use crate::context::Context;
use crate::error::{Error, Result};
use crate::fetch::Fetcher;
use crate::layout::Layout;
use crate::pressure::Pressure;
use crate::store::{Pin, total};
use crate::tree::{self, File, chunks_of};
use crate::{lock, replicate};

/// The leases and ranks whose data this node is prefetching or keeping.
#[derive(Default)]
pub(crate) struct Prefetches(Arc<Mutex<BTreeSet<(LeaseId, u32)>>>);

impl Prefetches {
    /// Starts a task for each rank that this node has begun to stand by for.
    pub(crate) fn follow(&self, context: &Arc<Context>, state: &State) {
        for (lease, rank) in state.standby_on(context.node) {
            if lock(&self.0).insert((lease, rank)) {
                let (shared, active) = (context.clone(), self.0.clone());
                context.runtime.spawn(async move {
                    Box::pin(run(&shared, lease, rank)).await;
                    lock(&active).remove(&(lease, rank));
                });
            }
        }
    }
}

async fn run(context: &Arc<Context>, id: LeaseId, rank: u32) {
    let is_standby = |state: &State| state.standby_on(context.node).contains(&(id, rank));
    let is_needed = |state: &State| {
        let placed = state
            .leases
            .get(&id)
            .filter(|lease| lease.status == LeaseStatus::Placed);
        is_standby(state) || placed.is_some_and(|lease| lease.nodes().any(|node| node == context.node))
    };
    let mut pin = None;
    // Once the lease is placed, the restore fetches whatever is still missing.
    if let Some(Err(error)) = context.run_while(is_standby, fetch(context, id, rank, &mut pin)).await {
        tracing::info!(lease = %id, error = chain(&error), "cannot prefetch for a failover");
    }
    context.run_while(is_needed, std::future::pending::<()>()).await;
    drop(pin);
}

async fn fetch(context: &Arc<Context>, id: LeaseId, rank: u32, pin: &mut Option<Pin>) -> Result<()> {
    let state = context.state();
    let checkpoint = state.checkpoints_of(id).and_then(|set| state.restorable(set).ok()?);
    let root = state.job_of(id).and_then(|job| Some(job.upload.as_ref()?.root));
    let upload = state.uploads_of(id).1.iter().find(|shard| Some(shard.root) == root);
    let Some(lease) = state
        .leases
        .get(&id)
        .filter(|_| checkpoint.is_some() || upload.is_some())
    else {
        return Ok(());
    };
    let ranks = (state.standby_of(lease).len() as u32).max(rank + 1);
    let fetcher = Fetcher::new(context, id, &lease.requested.tenant, "prefetch").await?;
    let pin = &*pin.insert(fetcher.store.pin());
    let pulled = async {
        if let Some(upload) = upload {
            pull(&fetcher, pin, upload, fetcher.tree(upload).await?.0).await?;
        }
        let Some(checkpoint) = checkpoint else { return Ok(()) };
        let mut layout = Layout::read(&fetcher, checkpoint, rank, None).await?;
        let deferred = defer::choose(&layout, (rank, ranks));
        layout.files.retain(|merged| !deferred.contains(&merged.file.path));
        for shard in &checkpoint.shards {
            let files = Vec::from_iter(
                layout
                    .files
                    .extract_if(.., |merged| merged.rank == shard.rank)
                    .map(|merged| merged.file),
            );
            pull(&fetcher, pin, shard, files).await?;
        }
        Ok(())
    };
    fetcher.finish(pulled.await)
}

async fn pull(fetcher: &Fetcher, pin: &Pin, shard: &Shard, files: Vec<File>) -> Result<()> {
    let (store, pin, mut earlier) = (fetcher.store.clone(), pin.clone(), 0);
    fetcher.report(|transfer| earlier = transfer.total_bytes);
    let missing = fetcher.context.blocking(move |context| {
        let extents = files.into_iter().flat_map(|file| tree::extents(file.chunks));
        let missing = Vec::from_iter(extents.filter(|extent| store.needs(&pin, extent.chunk)));
        let bytes = total(&chunks_of(&missing));
        // The restore writes everything a second time, and must not fail because of this copy.
        let (needed, free_bytes) = (earlier + 2 * bytes, context.platform.room(&store.directory));
        match needed <= free_bytes / 2 && Pressure::measure(context, needed, 0) == Pressure::None {
            true => Ok((missing, bytes)),
            false => Err(Error::Full(needed, free_bytes / 2)),
        }
    });
    let (missing, bytes) = missing.await?;
    fetcher.report(|transfer| transfer.total_bytes += bytes);
    replicate::pull_packs(fetcher, &shard.holders, missing).await
}
