//! A disposable bundle in a chunk store of its own, so that deleting one directory evicts it and touches no checkpoint.

use std::path::PathBuf;
use std::sync::Arc;

use holdfast_proto::checkpoint::{Chunk, Shard};
use holdfast_proto::id::{LeaseId, TenantId};

use super::{Reader, Writer};
use crate::context::Context;
use crate::engine::Engine;
use crate::error::Result;
use crate::fetch::Fetcher;
use crate::lock;
use crate::store::Store;

/// An open cache. Until it is dropped, other nodes can read its chunks as if they were in the tenant's store.
pub struct Cache {
    tenant: TenantId,
    store: Arc<Store>,
}

impl Engine {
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
        Writer {
            is_cache: true,
            ..Writer::new(&self.context, &cache.tenant, cache.store.clone())
        }
    }

    /// As [`Self::read_bundle`], from this node's own copy.
    pub async fn read_cache(&self, lease: LeaseId, cache: &Cache, shard: Shard) -> Result<Reader> {
        let mut fetcher = Fetcher::new(&self.context, lease, &cache.tenant, "download").await?;
        fetcher.store = cache.store.clone();
        Reader::open(fetcher, shard).await
    }
}

impl Context {
    /// Returns the tenant's main store, unless only one of its caches has these chunks. Blocks.
    pub(crate) fn store_with(&self, tenant: &TenantId, chunks: &[Chunk]) -> Result<Arc<Store>> {
        let store = self.open_store(tenant)?;
        if store.has(chunks) {
            return Ok(store);
        }
        let caches = lock(&self.caches);
        let own = caches.iter().filter(|(owner, _)| owner == tenant);
        let found = own
            .filter_map(|(_, cache)| cache.upgrade())
            .rfind(|cache| cache.has(chunks));
        Ok(found.unwrap_or(store))
    }
}
