//! The engine's operations on the snapshots of volumes.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use bytes::BytesMut;
use futures_util::future::join_all;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use holdfast_base::share::{LIST_MEMORY, Party};
use holdfast_proto::checkpoint::Shard;
use holdfast_proto::id::{LeaseId, NodeId, TenantId};

use super::Engine;
use crate::error::{Error, Result};
use crate::fetch::{Fetcher, READ_CONCURRENCY};
use crate::replicate;
use crate::snapshot::fill::Fill;
use crate::snapshot::{ROWS, Snapshot, Written, decode, read_batches, row_bytes, validate};
use crate::store::total;
use crate::wire::Request;

/// Decoded rows take up to this many times their stored size.
const DECODED_GROWTH: u64 = 2;
/// How long a read waits for the tenant's other lists to leave memory.
const MEMORY_WAIT_MS: u64 = 300_000;

impl Engine {
    /// Reads the list of a snapshot. The transfer is listed under `lease`.
    pub async fn read_snapshot(&self, lease: LeaseId, tenant: &TenantId, shard: Shard) -> Result<Arc<Snapshot>> {
        let fetcher = Fetcher::new(&self.context, lease, tenant, "restore").await?;
        fetcher.report(|transfer| transfer.total_bytes = shard.bytes);
        let (mut segments, ..) = fetcher.tree(&shard).await?;
        segments.retain(|file| file.path.starts_with(ROWS));
        let (party, mib) = (
            Party::Tenant(tenant.clone()),
            (DECODED_GROWTH * row_bytes(&segments)?) >> 20,
        );
        let waited = self
            .context
            .runtime
            .timeout(MEMORY_WAIT_MS, LIST_MEMORY.wait(&party, mib));
        let mut memory = waited.await.unwrap_or_else(|| LIST_MEMORY.empty(&party));
        memory.grow_to(mib).map_err(|error| Error::Read(error.into()))?;
        let chunks: Vec<_> = segments.iter().flat_map(|file| &file.chunks).copied().collect();
        let mut reads = Vec::new();
        for batch in read_batches(chunks, |chunk| chunk.bytes) {
            reads.push(fetcher.read(&shard.holders, batch));
        }
        let mut reads = stream::iter(reads).buffered(READ_CONCURRENCY).boxed();
        let (mut data, mut encoded) = (BytesMut::new(), Vec::new());
        for segment in &segments {
            let bytes = total(&segment.chunks) as usize;
            while data.len() < bytes {
                data.extend_from_slice(&reads.try_next().await?.ok_or(Error::Missing(shard.root.digest))?);
            }
            encoded.push(data.split_to(bytes).to_vec());
        }
        drop(reads);
        let decoded = self.context.runtime.blocking(move || {
            let mut rows = Vec::new();
            for segment in encoded {
                rows.extend(decode(&segment)?);
            }
            validate(&rows).map(|()| rows)
        });
        Ok(Arc::new(Snapshot {
            rows: decoded.await?,
            fetcher,
            shard,
            memory,
        }))
    }

    /// Returns the fill of a restored directory that has placeholders, and resumes it after a restart. Blocks.
    #[doc(hidden)]
    pub fn fill_of(&self, directory: &Path) -> std::io::Result<Option<Arc<Fill>>> {
        Fill::open(&self.context, directory, None)
    }

    /// Has the nodes that lent chunks to a snapshot store it. They fetch the rest from this node.
    pub(crate) async fn replicate_to_lenders(
        &self,
        lease: LeaseId,
        tenant: &TenantId,
        shard: &Shard,
        lenders: &[NodeId],
    ) -> Result<Shard> {
        let hold = |node: &NodeId| {
            let (tenant, shard) = (tenant.clone(), shard.clone());
            self.context.call(*node, Request::Hold { lease, tenant, shard })
        };
        let (mut holders, mut failure) = (Vec::new(), Error::Alone);
        for (node, result) in lenders.iter().zip(join_all(lenders.iter().map(hold)).await) {
            match result {
                Ok(_) => holders.push(*node),
                Err(error) => failure = error,
            }
        }
        (!holders.is_empty())
            .then(|| Shard {
                holders,
                ..shard.clone()
            })
            .ok_or(failure)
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
        // The two have the cost of their entries in common, apart from the segments of the list that differ.
        let known = BTreeSet::from_iter(files.iter().flat_map(|file| &file.chunks));
        let changed = new.rows.iter().filter(|chunk| !known.contains(chunk));
        let overhead = (new.shard.bytes - new_data).saturating_sub(changed.map(|chunk| u64::from(chunk.bytes)).sum());
        let rows = parent.bytes.saturating_sub(total(&data)).min(overhead);
        data.retain(|chunk| new.chunks.contains(chunk));
        Ok(total(&data) + rows)
    }
}
