//! Writes the union of a checkpoint's shards into a run's directory, before its workload starts.
//!
//! Nothing is fsynced or renamed: a run starts only if the daemon that restored it reports success.

use std::path::Path;
use std::sync::Arc;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use holdfast_executor::launch_config::CHECKPOINTS_DIR;
use holdfast_proto::checkpoint::{Chunk, Shard, ShardedCheckpoint};
use holdfast_proto::id::{Fence, LeaseId, NodeId};
use holdfast_storage::disk::{Disk, Open};
use holdfast_storage::machine::State;

use crate::context::Context;
use crate::error::{Error, Result};
use crate::fetch::{Fetcher, READS_AT_ONCE};
use crate::rdma::READ_BYTES;
use crate::record::{Origin, Record};
use crate::store::{Store, batches, total};
use crate::tree::{self, Merged};

/// Tries, a second apart: long enough for holders to repair a corrupt shard or declare it lost.
const TRIES: u32 = 15;

/// A chunk and where it belongs.
pub(crate) struct Part {
    pub(crate) file: usize,
    pub(crate) offset: u64,
    pub(crate) chunk: Chunk,
}

/// One request's worth of a checkpoint.
pub(crate) struct Batch {
    pub(crate) holders: Vec<NodeId>,
    pub(crate) parts: Vec<Part>,
}

impl Batch {
    pub(crate) async fn fetch(self, fetcher: &Fetcher) -> Result<(Vec<Part>, bytes::Bytes)> {
        let data = fetcher
            .data(&self.holders, self.parts.iter().map(|part| part.chunk).collect())
            .await?;
        Ok((self.parts, data))
    }
}

/// Returns the files that `rank` gets, and their data as batches in file order.
pub(crate) async fn layout(
    fetcher: &Fetcher,
    checkpoint: &ShardedCheckpoint,
    rank: u32,
) -> Result<(Vec<Merged>, Vec<Batch>)> {
    let list = |shard: Shard| async move { fetcher.tree(&shard).await.map(|(files, ..)| (shard.rank, files)) };
    let files = tree::union(
        stream::iter(checkpoint.shards.clone())
            .map(list)
            .buffered(READS_AT_ONCE)
            .try_collect()
            .await?,
        rank,
    );
    let mut all = Vec::new();
    for shard in &checkpoint.shards {
        let mut parts = Vec::new();
        for (file, merged) in files.iter().enumerate().filter(|(_, merged)| merged.rank == shard.rank) {
            let mut offset = 0;
            for &chunk in &merged.file.chunks {
                parts.push(Part { file, offset, chunk });
                offset += u64::from(chunk.bytes);
            }
        }
        all.extend(
            batches(parts, READ_BYTES, |part| part.chunk.bytes)
                .into_iter()
                .map(|parts| Batch {
                    holders: shard.holders.clone(),
                    parts,
                }),
        );
    }
    fetcher.report(|transfer| transfer.total_bytes = size(&files));
    Ok((files, all))
}

fn size(files: &[Merged]) -> u64 {
    files.iter().map(|merged| total(&merged.file.chunks)).sum()
}

/// Restores the lease's newest checkpoint. The log keeps that the same for all ranks until they have started.
pub(crate) async fn restore(context: &Arc<Context>, lease: LeaseId, fence: Fence, run: &Path) -> Result<()> {
    let rank = |state: &State| {
        let placement = state
            .leases
            .get(&lease)
            .filter(|lease| lease.end_reason().is_none())?
            .placement
            .as_ref()?;
        let member = placement
            .member(context.node)
            .filter(|_| placement.token == fence.token && !placement.given_up)?;
        Some(member.allocation.rank)
    };
    let try_once = || async {
        let Some(set) = context.state().checkpoints_of(lease).cloned() else {
            return Ok(());
        };
        let Some(checkpoint) = set.list.last() else {
            return Ok(());
        };
        let rank = rank(&context.state()).ok_or(Error::Fenced)?;
        let fetcher = Fetcher::new(context, lease, &set.tenant, "restore").await?;
        fetcher.finish(write(&fetcher, checkpoint, rank, run).await)
    };
    let tries = async {
        for _ in 1..TRIES {
            match try_once().await {
                Err(Error::Missing(_) | Error::Corrupt(_) | Error::Peer(..) | Error::Alone) => {
                    context.runtime.sleep(1_000).await
                }
                result => return result,
            }
        }
        try_once().await
    };
    context
        .during(|state| rank(state).is_some(), tries)
        .await
        .unwrap_or(Err(Error::Fenced))
}

pub(crate) async fn write(fetcher: &Fetcher, checkpoint: &ShardedCheckpoint, rank: u32, run: &Path) -> Result<()> {
    let context = &fetcher.context;
    let (files, batches) = layout(fetcher, checkpoint, rank).await?;
    let target = Arc::new((run.join(CHECKPOINTS_DIR), files));
    let (shared, store) = (target.clone(), fetcher.store.clone());
    context
        .blocking(move |context| create(context, &store, &shared.0, &shared.1))
        .await?;
    let fill = |batch: Batch| {
        let shared = target.clone();
        async move {
            let (parts, data) = batch.fetch(fetcher).await?;
            context
                .blocking(move |context| fill(&*context.disk, &shared.0, &shared.1, &parts, &data))
                .await
        }
    };
    stream::iter(batches)
        .map(fill)
        .buffer_unordered(READS_AT_ONCE)
        .try_collect::<()>()
        .await?;
    let (run, owner) = (run.to_owned(), context.state().sandbox_uid(&fetcher.tenant));
    context
        .blocking(move |context| record(context, &target.0, &target.1, rank, owner)?.save(&*context.disk, &run))
        .await
}

/// Starts from an empty directory, so that no path leads through a symlink.
fn create(context: &Context, store: &Store, directory: &Path, files: &[Merged]) -> Result<()> {
    let disk = &context.disk;
    let emptied = disk.create_dir(directory).and_then(|()| disk.remove_all(directory));
    emptied
        .and_then(|()| disk.create_dir(directory))
        .map_err(Error::at(directory))?;
    context.check_room(store, directory, size(files))?;
    for merged in files {
        let path = directory.join(&merged.file.path);
        disk.create_dir(path.parent().unwrap_or(directory))
            .and_then(|()| disk.open(&path, Open::Create))
            .map_err(Error::at(&path))?;
    }
    Ok(())
}

fn fill(disk: &dyn Disk, directory: &Path, files: &[Merged], parts: &[Part], mut data: &[u8]) -> Result<()> {
    for parts in parts.chunk_by(|a, b| a.file == b.file) {
        let path = directory.join(&files[parts[0].file].file.path);
        let bytes;
        (bytes, data) = data.split_at(parts.iter().map(|part| part.chunk.bytes as usize).sum());
        disk.open(&path, Open::Write)
            .and_then(|file| file.write_at(bytes, parts[0].offset))
            .map_err(Error::at(&path))?;
    }
    Ok(())
}

fn record(context: &Context, directory: &Path, files: &[Merged], own: u32, owner: Option<u32>) -> Result<Record> {
    let mut record = Record::default();
    for Merged { file, rank, differs } in files {
        let path = directory.join(&file.path);
        context
            .platform
            .set_modified(&path, file.modified_ns)
            .map_err(Error::at(&path))?;
        // Before the stamp is taken, which a later change of owner would invalidate.
        if let Some(uid) = owner {
            context.platform.set_owner(&path, uid).map_err(Error::at(&path))?;
        }
        let stat = context.platform.stat(directory, &file.path).map_err(Error::at(&path))?;
        let origin = if *differs && *rank == own {
            Origin::Own
        } else {
            Origin::Shared(*rank)
        };
        record.restored.insert(stat.path, (stat.stamp, origin));
    }
    Ok(record)
}
