//! Writes verified chunks into files: as reflinks of the local store, or as they arrive from a holder.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use holdfast_storage::disk::{Disk, Open};

use crate::context::Context;
use crate::error::{Error, Result};
use crate::fetch::Fetcher;
use crate::layout::{Batch, Part};
use crate::rdma::READ_BYTES;
use crate::reflink::REFLINK_BYTES_MIN;
use crate::store::{self, PACK_BYTES, PACK_CONCURRENCY, Store, total};

/// Writes data into existing files. Each `Part::file` is an index into `paths`.
pub(crate) async fn extract(fetcher: &Fetcher, paths: Vec<PathBuf>, batches: Vec<Batch>) -> Result<()> {
    let paths = Arc::new(paths);
    stream::iter(store::batches(batches, PACK_BYTES, |_| READ_BYTES as u32))
        .map(|batches| extract_pack(fetcher, &paths, batches))
        .buffer_unordered(PACK_CONCURRENCY)
        .try_collect()
        .await
}

fn extract_pack<'a>(
    fetcher: &'a Fetcher,
    paths: &'a Arc<Vec<PathBuf>>,
    mut batches: Vec<Batch>,
) -> BoxFuture<'a, Result<()>> {
    let one = move |batch: Batch| async move {
        let (paths, store) = (paths.clone(), fetcher.store.clone());
        let chunks: Vec<_> = batch.parts.iter().map(|part| part.chunk).collect();
        let (context, shared) = (&fetcher.context, (paths.clone(), batch.parts.clone()));
        let local = context.blocking(move |context| {
            let data = store.has(&chunks).then(|| store.read_verified(&chunks))?.ok()?;
            Some(write(&*context.disk, Some(&store), &shared.0, &shared.1, &data).map(|()| data.len() as u64))
        });
        if let Some(written) = local.await {
            return written.map(|bytes| fetcher.report(|transfer| transfer.done_bytes += bytes));
        }
        let (parts, data) = batch.fetch(fetcher).await?;
        context
            .blocking(move |context| write(&*context.disk, None, &paths, &parts, &data))
            .await
    };
    Box::pin(async move {
        if fetcher.context.platform.is_native() {
            let (paths, store) = (paths.clone(), fetcher.store.clone());
            let rest = move |context: &Context| (reflink_verified(context, &store, &paths, &mut batches), batches);
            let bytes;
            (bytes, batches) = fetcher.context.blocking(rest).await;
            fetcher.report(|transfer| transfer.done_bytes += bytes);
        }
        let written = stream::iter(batches).map(one);
        written.buffer_unordered(fetcher.reads_per_pack()).try_collect().await
    })
}

/// Splits parts into ranges that are contiguous in their file.
fn ranges(parts: &[Part]) -> impl Iterator<Item = &[Part]> {
    parts.chunk_by(|a, b| a.file == b.file && a.offset + u64::from(a.chunk.bytes) == b.offset)
}

/// Copies the large ranges that need no hashing, without reading them. Removes them from `batches`, and returns their size.
fn reflink_verified(context: &Context, store: &Store, paths: &[PathBuf], batches: &mut Vec<Batch>) -> u64 {
    let parts: Vec<_> = batches.iter().flat_map(|batch| batch.parts.clone()).collect();
    let (mut done, mut bytes, now_ms) = (BTreeSet::new(), 0, context.clock.wall_ms());
    for parts in ranges(&parts) {
        let chunks: Vec<_> = parts.iter().map(|part| part.chunk).collect();
        let copy = || {
            let file = context.disk.open(&paths[parts[0].file], Open::Write).ok()?;
            store.reflink_verified(&chunks, file.native()?, parts[0].offset, now_ms)
        };
        if total(&chunks) >= REFLINK_BYTES_MIN && store.has(&chunks) && copy().is_some() {
            done.extend(parts.iter().map(|part| (part.file, part.offset)));
            bytes += total(&chunks);
        }
    }
    batches.retain_mut(|batch| {
        batch.parts.retain(|part| !done.contains(&(part.file, part.offset)));
        !batch.parts.is_empty()
    });
    bytes
}

fn write(disk: &dyn Disk, store: Option<&Store>, paths: &[PathBuf], parts: &[Part], mut data: &[u8]) -> Result<()> {
    for parts in ranges(parts) {
        let (path, offset) = (&paths[parts[0].file], parts[0].offset);
        let chunks: Vec<_> = parts.iter().map(|part| part.chunk).collect();
        let bytes;
        (bytes, data) = data.split_at(total(&chunks) as usize);
        let file = disk.open(path, Open::Write).map_err(Error::at(path))?;
        let store = store.filter(|_| bytes.len() as u64 >= REFLINK_BYTES_MIN);
        if store
            .and_then(|store| store.reflink(&chunks, file.native()?, offset))
            .is_none()
        {
            file.write_at(bytes, offset).map_err(Error::at(path))?;
        }
    }
    Ok(())
}
