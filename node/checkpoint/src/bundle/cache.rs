//! A disposable bundle in a chunk store of its own, so that deleting one directory evicts it and touches no checkpoint.

use std::sync::Arc;

use holdfast_proto::checkpoint::Chunk;
use holdfast_proto::id::TenantId;

use super::Writer;
use crate::context::Context;
use crate::error::Result;
use crate::lock;
use crate::store::Store;

/// An open cache. Until it is dropped, other nodes can read its chunks as if they were in the tenant's store.
pub struct Cache {
    pub(crate) tenant: TenantId,
    pub(crate) store: Arc<Store>,
}

impl Cache {
    pub(crate) fn writer(&self, context: &Arc<Context>) -> Writer {
        Writer {
            is_cache: true,
            ..Writer::new(context, &self.tenant, self.store.clone())
        }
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
