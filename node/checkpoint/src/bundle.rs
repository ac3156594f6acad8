//! Uploads and outputs: directory trees with modes and symlinks, kept in the same stores as checkpoints.
//!
//! A bundle is a shard of two files: `entries`, a JSON list of [`FileEntry`], and `data`, whose chunks are those of all entries.
//! So replication, repair and collection treat it like a checkpoint. This is a stored format.

mod cache;

use std::collections::BTreeSet;
use std::io::Read;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::try_join_all;
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt, TryStreamExt};
use holdfast_base::tree::cost::Cost;
use holdfast_proto::checkpoint::{Chunk, Shard};
use holdfast_proto::id::{NodeId, TenantId};
use holdfast_proto::job::{CHUNK_BYTES, FileEntry, UPLOAD_BYTES_MAX};
use holdfast_proto::node::NodeStatus;

pub use self::cache::Cache;
use crate::context::{CHECK_MS, Context};
use crate::error::{Error, Result};
use crate::fetch::Fetcher;
use crate::rdma::READ_BYTES;
use crate::store::pack::PackWriter;
use crate::store::{PACK_BYTES, Pin, Store, batches, chunk_of, total};
use crate::tree::{self, File};

/// Concurrent reads per reader.
const READ_AHEAD: usize = 4;
/// Longest wait for a holder that is unreachable but not lost.
const HOLDER_WAIT_MS: u64 = 10_000;

/// The buffer for a file grows from this size to that of a chunk.
const FIRST_READ_BYTES: usize = 8 << 10;

/// Adds file contents to a tenant's store. All calls block.
pub struct Writer {
    pub(crate) context: Arc<Context>,
    tenant: TenantId,
    pub(crate) store: Arc<Store>,
    pub(crate) pin: Pin,
    pack: PackWriter,
    pack_bytes: u64,
    /// While set, full packs wait here for the next flush instead of being fsynced.
    unsealed: Option<Vec<PackWriter>>,
    /// The store is a [`Cache`]: it is never garbage-collected, and writing to it never triggers eviction.
    is_cache: bool,
    /// Chunks that a snapshot may refer to although the store lacks them, and the nodes that have them.
    pub(crate) borrowed: BTreeSet<Chunk>,
    pub(crate) lenders: Vec<NodeId>,
}

impl Writer {
    pub(crate) fn new(context: &Arc<Context>, tenant: &TenantId, store: Arc<Store>) -> Self {
        Self {
            context: context.clone(),
            tenant: tenant.clone(),
            pin: store.pin(),
            pack: PackWriter::new(&store),
            store,
            pack_bytes: 0,
            unsealed: None,
            is_cache: false,
            borrowed: BTreeSet::new(),
            lenders: Vec::new(),
        }
    }

    /// Stores everything that `reader` has, and returns its chunks.
    pub fn add(&mut self, mut reader: impl Read) -> Result<Vec<Chunk>> {
        // `read_to_end` would clear the buffer for each chunk, which takes as long as hashing it.
        let (mut chunks, mut buffer, mut filled) = (Vec::new(), vec![0; FIRST_READ_BYTES], 0);
        loop {
            let count = match reader.read(&mut buffer[filled..]) {
                Err(error) if error.kind() == std::io::ErrorKind::Interrupted => continue,
                count => count.map_err(Error::Read)?,
            };
            filled += count;
            if filled == CHUNK_BYTES || (count == 0 && filled > 0) {
                chunks.push(self.add_chunk(&buffer[..std::mem::take(&mut filled)])?);
            }
            if count == 0 {
                return Ok(chunks);
            }
            if filled == buffer.len() {
                buffer.resize((2 * filled).min(CHUNK_BYTES), 0);
            }
        }
    }

    /// Stores one chunk of at most 1 MiB.
    pub fn add_chunk(&mut self, data: &[u8]) -> Result<Chunk> {
        assert!(data.len() <= CHUNK_BYTES);
        let chunk = chunk_of(data);
        self.put(chunk, data).map(|()| chunk)
    }

    /// Pins a stored chunk against garbage collection. Returns false if the chunk is absent and must be added.
    pub fn keep(&self, chunk: Chunk) -> bool {
        self.store.pin_present(&self.pin, chunk) || self.borrowed.contains(&chunk)
    }

    pub(crate) fn put(&mut self, chunk: Chunk, data: &[u8]) -> Result<()> {
        if self.store.needs(&self.pin, chunk) {
            if !self.is_cache {
                self.context
                    .check_free_space(&self.store, &self.store.directory, data.len() as u64)?;
            }
            self.pack.append(&[chunk], data)?;
            self.pack_bytes += data.len() as u64;
        }
        if self.pack_bytes >= PACK_BYTES {
            let full = self.next_pack();
            match &mut self.unsealed {
                Some(unsealed) => unsealed.push(full),
                None => full.seal()?,
            }
        }
        Ok(())
    }

    fn next_pack(&mut self) -> PackWriter {
        self.pack_bytes = 0;
        std::mem::replace(&mut self.pack, PackWriter::new(&self.store))
    }

    /// Postpones every fsync until the next flush.
    pub(crate) fn postpone_syncs(&mut self) {
        self.unsealed.get_or_insert_default();
    }

    /// Makes what has been added durable, and visible to [`Self::keep`].
    pub fn flush(&mut self) -> Result<()> {
        let earlier = self.unsealed.take().into_iter().flatten();
        earlier.chain([self.next_pack()]).try_for_each(PackWriter::seal)
    }

    /// Protects chunks from garbage collection for a while. Returns the tenant's recently uploaded bytes.
    fn hold(&self, chunks: &[Chunk], uploaded: u64) -> u64 {
        let digests = chunks.iter().map(|chunk| chunk.digest).collect();
        self.context.holds.add(
            &self.store,
            &self.tenant,
            digests,
            uploaded,
            self.context.clock.boot_ms(),
        )
    }

    /// Stores a client's chunks, each preceded by its length as a big-endian u32.
    pub fn receive(mut self, mut body: &[u8]) -> Result<()> {
        if self.hold(&[], body.len() as u64) > 2 * UPLOAD_BYTES_MAX {
            return Err(Error::UploadRate);
        }
        let mut chunks = Vec::new();
        while !body.is_empty() {
            let length = body
                .split_off(..4)
                .and_then(|length| length.try_into().ok())
                .map(u32::from_be_bytes);
            let length = length
                .map(|length| length as usize)
                .filter(|length| *length <= CHUNK_BYTES);
            let data = length.and_then(|length| body.split_off(..length));
            chunks.extend(self.add(data.ok_or_else(|| Error::Tree("a chunk is truncated or too large".to_owned()))?)?);
        }
        self.flush()?;
        self.hold(&chunks, 0);
        Ok(())
    }

    /// Whether the store has this file list already.
    #[doc(hidden)]
    pub fn has_list(&self, entries: &[FileEntry]) -> bool {
        let has = |list: Vec<u8>| list.chunks(CHUNK_BYTES).all(|part| self.store.has(&[chunk_of(part)]));
        serde_json::to_vec(entries).is_ok_and(has)
    }

    /// Stores a bundle's file list and returns the bundle as a shard, whose size is the tree's [`Cost`]. The inner error
    /// lists the chunks that this store lacks.
    pub fn finish(mut self, entries: &[FileEntry]) -> Result<Result<Shard, Vec<Chunk>>> {
        self.flush()?;
        let data: Vec<Chunk> = entries.iter().flat_map(|entry| &entry.chunks).copied().collect();
        if !self.is_cache {
            self.hold(&data, 0);
        }
        let missing: BTreeSet<Chunk> = data
            .iter()
            .copied()
            .filter(|chunk| !self.store.has(&[*chunk]))
            .collect();
        if !missing.is_empty() {
            return Ok(Err(missing.into_iter().collect()));
        }
        let (list, bytes) = (
            serde_json::to_vec(entries).map_err(|error| Error::Tree(error.to_string()))?,
            Cost::of(entries).bytes(),
        );
        if list.len() as u64 > LIST_BYTES_MAX {
            return Err(Error::Tree(format!("more than {} MiB of names", LIST_BYTES_MAX >> 20)));
        }
        if !self.is_cache && !self.has_list(entries) {
            self.hold(&[], list.len() as u64);
        }
        let file = |path: &str, chunks| File {
            path: path.to_owned(),
            modified_ns: 0,
            chunks,
        };
        let files = vec![file("entries", self.add(&list[..])?), file("data", data)];
        let root = tree::encode(&files, |chunk, data| self.put(chunk, data))?;
        self.flush()?;
        if !self.is_cache {
            self.context
                .holds
                .keep(&self.store, &self.tenant, &self.pin, self.context.clock.boot_ms());
        }
        Ok(Ok(Shard {
            rank: 0,
            root,
            bytes,
            holders: vec![self.context.node],
        }))
    }
}

/// A bundle that is being read from its holders.
pub struct Reader {
    fetcher: Fetcher,
    shard: Shard,
    /// The bundle's entries. Remove some to skip their data.
    pub entries: Vec<FileEntry>,
}

impl Reader {
    pub(crate) async fn open(fetcher: Fetcher, shard: Shard) -> Result<Self> {
        let (files, ..) = fetcher.tree(&shard).await?;
        let list = files
            .into_iter()
            .find(|file| file.path == "entries" && total(&file.chunks) <= LIST_BYTES_MAX);
        let mut json = Vec::new();
        for chunk in list.ok_or_else(|| Error::Tree("not an upload".to_owned()))?.chunks {
            json.extend_from_slice(&fetcher.read(&shard.holders, vec![chunk]).await?);
        }
        let entries: Vec<FileEntry> = serde_json::from_slice(&json).map_err(|error| Error::Tree(error.to_string()))?;
        if entries
            .iter()
            .flat_map(|entry| &entry.chunks)
            .any(|chunk| chunk.bytes as usize > CHUNK_BYTES)
        {
            return Err(Error::Tree("oversized chunk".to_owned()));
        }
        Ok(Self {
            fetcher,
            shard,
            entries,
        })
    }

    /// Returns the entries, and marks the transfer as complete.
    pub(crate) fn into_entries(self) -> Result<Vec<FileEntry>> {
        self.fetcher.finish(Ok(())).map(|()| self.entries)
    }

    /// Returns the entries, and their contents back to back.
    pub fn into_data(self) -> (Vec<FileEntry>, BoxStream<'static, Result<Bytes>>) {
        let chunks = self.entries.iter().flat_map(|entry| &entry.chunks).copied();
        let batches = batches(chunks, READ_BYTES, |chunk| chunk.bytes).into_iter();
        self.fetcher
            .report(|transfer| transfer.total_bytes = self.entries.iter().map(FileEntry::bytes).sum());
        let start = (self.fetcher, self.shard.holders, batches);
        let data = stream::try_unfold(start, |(fetcher, holders, mut batches)| async move {
            if batches.len() == 0 {
                return fetcher.finish(Ok(())).map(|()| None);
            }
            // Finish all reads before yielding, so that a slow consumer cannot hold the node's read slots.
            let mut reads = Vec::new();
            for batch in batches.by_ref().take(READ_AHEAD) {
                reads.push(read_with_retries(&fetcher, &holders, batch));
            }
            let data = try_join_all(reads).await?;
            if batches.len() == 0 {
                fetcher.finish(Ok(()))?;
            }
            Ok(Some((data, (fetcher, holders, batches))))
        });
        let data = data.map_ok(|group| stream::iter(group).map(Ok)).try_flatten();
        (self.entries, data.boxed())
    }
}

/// Reads chunks. On failure, waits for unreachable holders and retries once: a busy holder can miss a few heartbeats,
/// which must not restart a long transfer.
pub(crate) async fn read_with_retries(fetcher: &Fetcher, holders: &[NodeId], chunks: Vec<Chunk>) -> Result<Bytes> {
    if let Ok(data) = fetcher.data(holders, chunks.clone()).await {
        return Ok(data);
    }
    let (context, deadline_ms) = (&fetcher.context, fetcher.context.clock.boot_ms() + HOLDER_WAIT_MS);
    let is_unreachable = |node: &NodeId| context.state().status_of(*node) == NodeStatus::Unreachable;
    while holders.iter().any(is_unreachable) && context.clock.boot_ms() < deadline_ms {
        context.runtime.sleep(CHECK_MS).await;
    }
    fetcher.data(holders, chunks).await
}

/// Maximum size of a file list. Fits the maximum file count with long paths, and 500 GiB of chunks.
const LIST_BYTES_MAX: u64 = 128 << 20;
