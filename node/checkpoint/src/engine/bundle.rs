//! The engine's operations on uploads and outputs.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use holdfast_base::tree::cost::Cost;
use holdfast_proto::checkpoint::{CheckpointChange, Shard};
use holdfast_proto::id::{Fence, LeaseId, TenantId};

use super::Engine;
use crate::bundle::{Cache, Reader, Writer};
use crate::error::Result;
use crate::fetch::Fetcher;
use crate::store::Store;
use crate::wire::Request;
use crate::{lock, replicate};

/// Sentinel for an upload that has no lease yet. Because the ID is constant, a tenant's uploads all replicate to the
/// same node.
const NO_LEASE: LeaseId = LeaseId { cell: 0, index: 0 };

impl Engine {
    /// Opens a tenant's store for a bundle. Blocks.
    pub fn write_bundle(&self, tenant: &TenantId) -> Result<Writer> {
        Ok(Writer::new(&self.context, tenant, self.context.open_store(tenant)?))
    }

    /// Registers a callback that runs before a write fails for lack of disk space. It receives the tenant and the bytes
    /// needed, and may block.
    pub fn on_shortage(&self, free_space: impl Fn(&TenantId, u64) + Send + Sync + 'static) {
        self.context.free_space.get_or_init(|| Box::new(free_space));
    }

    /// Returns the size of a tenant's store on this node: its uploads, outputs and checkpoints. Blocks.
    pub fn stored_bytes(&self, tenant: &TenantId) -> u64 {
        let exists = self.context.stores.join(tenant.as_str()).exists();
        let store = exists.then(|| self.context.open_store(tenant).ok()).flatten();
        store.map_or(0, |store| store.bytes())
    }

    /// Returns how much of what a tenant has uploaded to this node belongs to no lease. Blocks.
    pub fn unused_upload_bytes(&self, tenant: &TenantId) -> u64 {
        let (uploaded, state) = (self.context.holds.uploaded(tenant), self.context.state());
        let Some(Ok(store)) = (uploaded > 0).then(|| self.context.open_store(tenant)) else {
            return 0;
        };
        let sets = state.checkpoint_sets().filter(|(_, set)| set.tenant == *tenant);
        let held = sets
            .flat_map(|(_, set)| set.shards())
            .filter(|shard| shard.holders.contains(&self.context.node));
        let used: BTreeMap<_, _> = held.map(|shard| (shard.root, shard.bytes)).collect();
        used.into_values()
            .fold(store.bytes(), u64::saturating_sub)
            .min(uploaded)
    }

    /// Releases a tenant's unused uploads for garbage collection. Returns false if they must stay because the tenant is
    /// writing outputs or volumes, whose uncommitted chunks share the same pins. Blocks.
    pub fn release_uploads(&self, tenant: &TenantId) -> bool {
        let state = self.context.state();
        let mut placed = state
            .live_leases()
            .filter(|lease| lease.requested.tenant == *tenant && lease.placement.is_some());
        let writes_volume = state
            .volumes()
            .any(|volume| volume.name.tenant == *tenant && volume.status.dirty.is_some());
        if writes_volume || placed.any(|lease| state.job_of(lease.id()).is_some_and(|job| !job.outputs.is_empty())) {
            return self.unused_upload_bytes(tenant) == 0;
        }
        let store = self.context.open_store(tenant);
        store.map(|store| self.context.holds.release(&store, tenant)).is_ok()
    }

    /// Returns a bundle's cost, from the list that its holders have.
    pub async fn bundle_bytes(&self, tenant: &TenantId, shard: &Shard) -> Result<u64> {
        let entries = self
            .read_bundle(NO_LEASE, tenant, shard.clone())
            .await?
            .into_entries()?;
        Ok(self.context.runtime.blocking(move || Cost::of(&entries).bytes()).await)
    }

    /// Copies a bundle to another node, in another zone if there is one. A cluster of one node keeps one copy.
    pub async fn replicate_bundle(&self, lease: Option<LeaseId>, tenant: &TenantId, mut shard: Shard) -> Result<Shard> {
        let (lease, state) = (lease.unwrap_or(NO_LEASE), self.context.state());
        self.context.hold_until_committed(lease, tenant, shard.root);
        let mut targets = replicate::targets(&state, lease, shard.rank, &shard.holders);
        // If no other node is ready, keep a single replica. Maintenance adds the second later.
        targets.retain(|node| crate::context::is_ready(&state, *node));
        drop(state);
        if !targets.is_empty() {
            let request = Request::Hold {
                lease,
                tenant: tenant.clone(),
                shard: shard.clone(),
            };
            shard
                .holders
                .push(replicate::to_any(&self.context, targets, request).await?);
            shard.holders.sort_unstable();
        }
        Ok(shard)
    }

    /// Records a rank's outputs. False if the attempt has been superseded.
    pub async fn commit_output(&self, lease: LeaseId, fence: Fence, shard: Shard) -> bool {
        self.context
            .change(lease, CheckpointChange::Output { fence, shard })
            .await
    }

    /// Records that a rank's attempt wrote no outputs. False if the attempt has been superseded.
    pub async fn keep_output(&self, lease: LeaseId, fence: Fence, rank: u32) -> bool {
        self.context
            .change(lease, CheckpointChange::KeepOutput { fence, rank })
            .await
    }

    /// Reads the list of a bundle from its holders.
    pub async fn read_bundle(&self, lease: LeaseId, tenant: &TenantId, shard: Shard) -> Result<Reader> {
        let fetcher = Fetcher::new(&self.context, lease, tenant, "download").await?;
        Reader::open(fetcher, shard).await
    }

    /// Opens or creates a cache. Blocks.
    pub fn open_cache(&self, tenant: &TenantId, directory: PathBuf) -> Result<Cache> {
        let store = Store::open(self.context.disk.clone(), directory)?;
        let mut caches = lock(&self.context.caches);
        caches.retain(|(_, store)| store.strong_count() > 0);
        caches.push((tenant.clone(), Arc::downgrade(&store)));
        Ok(Cache {
            tenant: tenant.clone(),
            store,
        })
    }

    /// As [`Self::write_bundle`]. The caller watches the free space.
    pub fn write_cache(&self, cache: &Cache) -> Writer {
        cache.writer(&self.context)
    }

    /// As [`Self::read_bundle`], from this node's own copy.
    pub async fn read_cache(&self, lease: LeaseId, cache: &Cache, shard: Shard) -> Result<Reader> {
        let mut fetcher = Fetcher::new(&self.context, lease, &cache.tenant, "download").await?;
        fetcher.store = cache.store.clone();
        Reader::open(fetcher, shard).await
    }
}
