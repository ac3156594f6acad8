//! Reads verified chunks from wherever they are: the local store, a holder over RDMA, or a holder over QUIC.
//!
//! Replication, repair, restore and download all pull through here.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use holdfast_base::error::chain;
use holdfast_proto::checkpoint::{Chunk, Shard, Transfer};
use holdfast_proto::id::{LeaseId, NodeId, TenantId};

use crate::context::{CALL_MS, Context};
use crate::error::{Error, Result};
use crate::lock;
use crate::rdma::{QueuePair, READ_BYTES};
use crate::store::{self, PACK_CONCURRENCY, Store, batches, total};
use crate::tree::{self, File};
use crate::window::{READS_MIN, Window};
use crate::wire::{Reply, Request};

/// Concurrent reads for operations that do not use the adaptive window.
pub(crate) const READ_CONCURRENCY: usize = READS_MIN;
/// A read times out below this many bytes per millisecond: its share of the pacer's lowest rate.
const SLOWEST_BYTES_PER_MS: u64 = 32;
/// Finished transfers that a node remembers.
const HISTORY: usize = 64;

struct Link {
    peer: NodeId,
    number: u64,
    pair: Box<dyn QueuePair>,
}

/// One transfer to this node.
pub(crate) struct Fetcher {
    pub(crate) context: Arc<Context>,
    pub(crate) store: Arc<Store>,
    pub(crate) tenant: TenantId,
    started_ms: u64,
    progress: Arc<Mutex<Transfer>>,
    window: Mutex<Window>,
    /// Holders that have failed, and are now tried last.
    failed: Mutex<BTreeSet<NodeId>>,
    /// Idle RDMA links; `None` once RDMA has failed.
    links: Mutex<Option<Vec<Link>>>,
}

impl Fetcher {
    pub(crate) async fn new(context: &Arc<Context>, lease: LeaseId, tenant: &TenantId, purpose: &str) -> Result<Self> {
        let store = context.store(tenant).await?;
        let progress = Arc::new(Mutex::new(Transfer {
            lease,
            tenant: tenant.clone(),
            purpose: purpose.to_owned(),
            from: Vec::new(),
            to: context.node,
            status: "running".to_owned(),
            started_ms: context.clock.wall_ms(),
            elapsed_ms: 0,
            total_bytes: 0,
            done_bytes: 0,
            quic_bytes: 0,
            rdma_bytes: 0,
            error: None,
        }));
        let mut all = lock(&context.transfers);
        let old = ..all.len().saturating_sub(HISTORY);
        all.extract_if(old, |transfer| Arc::strong_count(transfer) == 1)
            .for_each(drop);
        all.push(progress.clone());
        Ok(Self {
            context: context.clone(),
            store,
            tenant: tenant.clone(),
            started_ms: context.clock.boot_ms(),
            progress,
            window: Mutex::new(Window::new(context.clock.boot_ms())),
            failed: Mutex::default(),
            links: Mutex::new(Some(Vec::new())),
        })
    }

    pub(crate) fn lease(&self) -> LeaseId {
        lock(&self.progress).lease
    }

    /// Hides a transfer that only reads file lists.
    pub(crate) fn unlisted(self) -> Self {
        self.unlist();
        self
    }

    pub(crate) fn unlist(&self) {
        lock(&self.context.transfers).retain(|transfer| !Arc::ptr_eq(transfer, &self.progress));
    }

    /// Returns the read window divided among the packs that are fetched concurrently.
    pub(crate) fn reads_per_pack(&self) -> usize {
        lock(&self.window).reads.div_ceil(PACK_CONCURRENCY)
    }

    /// Measures the round trip to a holder while the link is idle.
    pub(crate) async fn probe(&self, holder: NodeId) -> Result<()> {
        // Send two requests, because the first may include a handshake.
        self.request(holder, &[], None).await?;
        self.request(holder, &[], None).await.map(drop)
    }

    pub(crate) fn report(&self, update: impl FnOnce(&mut Transfer)) {
        let mut progress = lock(&self.progress);
        progress.elapsed_ms = self.context.clock.boot_ms() - self.started_ms;
        update(&mut progress);
        // The size of a shard that arrives during its capture is not final.
        progress.total_bytes = progress.total_bytes.max(progress.done_bytes);
    }

    pub(crate) fn finish(&self, result: Result<()>) -> Result<()> {
        self.report(|transfer| match &result {
            Ok(()) => transfer.status = "done".to_owned(),
            Err(error) => (transfer.status, transfer.error) = ("failed".to_owned(), Some(chain(error))),
        });
        result
    }

    /// Returns a shard's files, followed by the chunks and raw bytes of its file list and root.
    pub(crate) async fn tree(&self, shard: &Shard) -> Result<(Vec<File>, Vec<Chunk>, Vec<u8>)> {
        let root = self.read(&shard.holders, vec![shard.root]).await?;
        let (mut chunks, mut data) = (tree::decode_root(&root)?, Vec::new());
        for batch in batches(chunks.clone(), READ_BYTES, |chunk| chunk.bytes) {
            data.extend_from_slice(&self.read(&shard.holders, batch).await?);
        }
        let files = tree::decode_list(&data)?;
        chunks.push(shard.root);
        data.extend_from_slice(&root);
        Ok((files, chunks, data))
    }

    /// Reads file data, which counts as progress.
    pub(crate) async fn data(&self, holders: &[NodeId], chunks: Vec<Chunk>) -> Result<Bytes> {
        let data = self.read(holders, chunks).await?;
        self.report(|transfer| transfer.done_bytes += data.len() as u64);
        Ok(data)
    }

    pub(crate) async fn read(&self, holders: &[NodeId], chunks: Vec<Chunk>) -> Result<Bytes> {
        let mut last = Error::Alone;
        if self.store.has(&chunks) || holders.contains(&self.context.node) {
            let (store, chunks) = (self.store.clone(), chunks.clone());
            match self
                .context
                .runtime
                .blocking(move || store.read_verified(&chunks))
                .await
            {
                Ok(data) => return Ok(data.into()),
                Err(error) => last = error,
            }
        }
        for holder in self.nearest_first(holders) {
            match self.read_from(holder, &chunks).await {
                Ok(data) => return Ok(data),
                Err(error) => last = error,
            }
            lock(&self.failed).insert(holder);
        }
        Err(last)
    }

    fn nearest_first(&self, holders: &[NodeId]) -> Vec<NodeId> {
        let (state, own, failed) = (self.context.state(), self.context.node, lock(&self.failed));
        let zone = |node| state.nodes.get(&node).map(|node| &node.spec.zone);
        let mut others: Vec<_> = holders.iter().copied().filter(|holder| *holder != own).collect();
        // The last term spreads a gang's readers over the holders.
        others.sort_by_key(|node| {
            (
                failed.contains(node),
                self.context.rdma_with(*node).is_none(),
                zone(*node) != zone(own),
                node.0 ^ own.0,
            )
        });
        others
    }

    async fn read_from(&self, holder: NodeId, chunks: &[Chunk]) -> Result<Bytes> {
        let context = &self.context;
        context.pacer.admit(total(chunks)).await;
        match self.over_rdma(holder, chunks).await {
            Ok(Some(data)) => return Ok(data),
            Ok(None) => {}
            Err(error) if lock(&self.links).take().is_some() => {
                tracing::warn!(%error, "RDMA failed; continuing over QUIC");
                self.report(|transfer| transfer.error = Some(format!("RDMA failed: {error}")));
            }
            Err(_) => {}
        }
        let data = self.request(holder, chunks, None).await?;
        self.report(|transfer| transfer.quic_bytes += data.len() as u64);
        let round_trip_ms = lock(&context.round_trips).get(&holder).copied().unwrap_or(0);
        lock(&self.window).received(data.len() as u64, round_trip_ms, context.clock.boot_ms());
        let verified = self.verified(holder, chunks, data).await;
        if verified.is_err() {
            let (tenant, chunks) = (self.tenant.clone(), chunks.to_vec());
            // This fails precisely when the holder's own copy is corrupt, which it then repairs.
            let _ = context.call(holder, Request::Verify { tenant, chunks }).await;
        }
        verified
    }

    async fn request(&self, holder: NodeId, chunks: &[Chunk], link: Option<u64>) -> Result<Bytes> {
        let request = Request::Read {
            tenant: self.tenant.clone(),
            chunks: chunks.to_vec(),
            link,
        };
        let _slot = self.context.receiving.acquire().await;
        self.context
            .send(
                holder,
                &request.encode(),
                CALL_MS + total(chunks) / SLOWEST_BYTES_PER_MS,
            )
            .await
    }

    async fn verified(&self, holder: NodeId, chunks: &[Chunk], data: Bytes) -> Result<Bytes> {
        self.report(|transfer| {
            transfer
                .from
                .extend(Some(holder).filter(|holder| !transfer.from.contains(holder)))
        });
        let chunks = chunks.to_vec();
        let verified = self
            .context
            .runtime
            .blocking(move || store::verify(&chunks, &data).map(|()| data));
        verified.await.map_err(|error| self.context.peer_error(holder, error))
    }

    /// `None` if RDMA is not to be used with this holder.
    async fn over_rdma(&self, holder: NodeId, chunks: &[Chunk]) -> Result<Option<Bytes>> {
        let Some(link) = self.link(holder).await? else {
            return Ok(None);
        };
        self.request(holder, chunks, Some(link.number)).await?;
        let data = link.pair.received(total(chunks).min(READ_BYTES) as usize);
        if let Some(links) = &mut *lock(&self.links) {
            links.insert(0, link);
            links.truncate(READ_CONCURRENCY);
        }
        let data = self.verified(holder, chunks, data.into()).await?;
        self.report(|transfer| transfer.rdma_bytes += data.len() as u64);
        Ok(Some(data))
    }

    async fn link(&self, peer: NodeId) -> Result<Option<Link>> {
        let context = &self.context;
        let Some((verbs, port)) = context.rdma_with(peer) else {
            return Ok(None);
        };
        let idle = lock(&self.links)
            .as_mut()
            .map(|links| links.extract_if(.., |link| link.peer == peer).next());
        let Some(None) = idle else { return Ok(idle.flatten()) };
        let local = |error| context.peer_error(context.node, chain(&error));
        let mut pair = context
            .runtime
            .blocking(move || verbs.open(&port))
            .await
            .map_err(local)?;
        let Reply::Connected(number, address) = context.call(peer, Request::Connect(pair.address())).await? else {
            return Err(context.unexpected(peer));
        };
        let connected = context
            .runtime
            .blocking(move || pair.connect(address).map(|()| Some(Link { peer, number, pair })));
        connected.await.map_err(local)
    }
}

impl Drop for Fetcher {
    fn drop(&mut self) {
        let mut transfer = lock(&self.progress);
        if transfer.status == "running" {
            (transfer.status, transfer.error) = ("failed".to_owned(), Some("cancelled".to_owned()));
        }
    }
}
