//! Writes verified chunks into files: as reflinks of the local store, or as they arrive from a holder.

use std::path::PathBuf;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use holdfast_storage::disk::{Disk, Open};

use crate::error::{Error, Result};
use crate::fetch::Fetcher;
use crate::layout::{Batch, Part};
use crate::rdma::READ_BYTES;
use crate::store::{self, PACK_BYTES, PACK_CONCURRENCY, Store, total};

/// Below this size, writing the data is faster than a reflink.
const REFLINK_BYTES_MIN: usize = 256 << 10;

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
    batches: Vec<Batch>,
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
    Box::pin(
        stream::iter(batches)
            .map(one)
            .buffer_unordered(fetcher.reads_per_pack())
            .try_collect(),
    )
}

fn write(disk: &dyn Disk, store: Option<&Store>, paths: &[PathBuf], parts: &[Part], mut data: &[u8]) -> Result<()> {
    for parts in parts.chunk_by(|a, b| a.file == b.file && a.offset + u64::from(a.chunk.bytes) == b.offset) {
        let (path, offset) = (&paths[parts[0].file], parts[0].offset);
        let chunks: Vec<_> = parts.iter().map(|part| part.chunk).collect();
        let bytes;
        (bytes, data) = data.split_at(total(&chunks) as usize);
        let file = disk.open(path, Open::Write).map_err(Error::at(path))?;
        let store = store.filter(|_| bytes.len() >= REFLINK_BYTES_MIN);
        if store
            .and_then(|store| store.reflink(&chunks, file.native()?, offset))
            .is_none()
        {
            file.write_at(bytes, offset).map_err(Error::at(path))?;
        }
    }
    Ok(())
}
