//! The engine's operations on the snapshots of volumes.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use holdfast_proto::checkpoint::Shard;
use holdfast_proto::id::{LeaseId, TenantId};

use super::Engine;
use crate::error::Result;
use crate::fetch::{Fetcher, READ_CONCURRENCY};
use crate::replicate;
use crate::snapshot::{ROWS, Snapshot, Written, decode, read_batches, row_bytes, validate};
use crate::store::total;

impl Engine {
    /// Reads the list of a snapshot. The transfer is listed under `lease`.
    pub async fn read_snapshot(&self, lease: LeaseId, tenant: &TenantId, shard: Shard) -> Result<Arc<Snapshot>> {
        let fetcher = Fetcher::new(&self.context, lease, tenant, "restore").await?;
        fetcher.report(|transfer| transfer.total_bytes = shard.bytes);
        let (mut segments, ..) = fetcher.tree(&shard).await?;
        segments.retain(|file| file.path.starts_with(ROWS));
        row_bytes(&segments)?;
        let chunks: Vec<_> = segments.iter().flat_map(|file| &file.chunks).copied().collect();
        let mut reads = Vec::new();
        for batch in read_batches(chunks, |chunk| chunk.bytes) {
            reads.push(fetcher.read(&shard.holders, batch));
        }
        let data: Vec<Bytes> = stream::iter(reads)
            .buffered(READ_CONCURRENCY)
            .boxed()
            .try_collect()
            .await?;
        let decoded = self.context.runtime.blocking(move || {
            let (mut data, mut rows) = (Bytes::from(data.concat()), Vec::new());
            for segment in segments {
                rows.extend(decode(&data.split_to(total(&segment.chunks) as usize))?);
            }
            validate(&rows).map(|()| rows)
        });
        Ok(Arc::new(Snapshot {
            rows: decoded.await?,
            fetcher,
            shard,
        }))
    }

    /// Copies a snapshot into the local store, which keeps it for ten minutes, so that another can be built on it.
    pub async fn fetch_snapshot(&self, volume: LeaseId, tenant: &TenantId, shard: &Shard) -> Result<()> {
        replicate::hold(&self.context, volume, tenant, shard).await
    }

    /// Returns the number of bytes that a new snapshot shares with its parent.
    pub async fn shared_bytes(&self, volume: LeaseId, tenant: &TenantId, new: &Written, parent: &Shard) -> Result<u64> {
        let fetcher = Fetcher::new(&self.context, volume, tenant, "replicate")
            .await?
            .unlisted();
        let (mut files, ..) = fetcher.tree(parent).await?;
        let mut data = files.pop().map(|data| data.chunks).unwrap_or_default();
        let new_data: u64 = new.chunks.iter().map(|chunk| u64::from(chunk.bytes)).sum();
        let rows = parent
            .bytes
            .saturating_sub(total(&data))
            .min(new.shard.bytes - new_data);
        data.retain(|chunk| new.chunks.contains(chunk));
        Ok(total(&data) + rows)
    }
}
