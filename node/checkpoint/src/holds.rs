//! Keeps chunks that the log does not name yet: uploads before their lease, and outputs before their commit.

use std::collections::BTreeMap;
use std::sync::Mutex;

use holdfast_proto::id::{Digest, TenantId};

use crate::lock;
use crate::store::{Pin, Store};

/// A hold lasts until the end of the next period: 10 to 20 minutes.
const PERIOD_MS: u64 = 10 * 60_000;

/// One pin for each tenant and period, with the bytes uploaded in it.
#[derive(Default)]
pub(crate) struct Holds(Mutex<BTreeMap<(TenantId, u64), (Pin, u64)>>);

impl Holds {
    /// Protects chunks from collection, and returns how much the tenant has uploaded recently, with `uploaded`.
    pub(crate) fn add(
        &self,
        store: &Store,
        tenant: &TenantId,
        digests: Vec<Digest>,
        uploaded: u64,
        now_ms: u64,
    ) -> u64 {
        let mut holds = lock(&self.0);
        let (pin, bytes) = holds
            .entry((tenant.clone(), now_ms / PERIOD_MS))
            .or_insert_with(|| (store.pin(), 0));
        lock(pin).extend(digests);
        *bytes += uploaded;
        drop(holds);
        self.uploaded(tenant)
    }

    /// How much a tenant has uploaded recently.
    pub(crate) fn uploaded(&self, tenant: &TenantId) -> u64 {
        let holds = lock(&self.0);
        let own = holds.iter().filter(|((owner, _), _)| owner == tenant);
        own.map(|(_, (_, bytes))| bytes).sum()
    }

    /// Lets a tenant's chunks be collected. What it has uploaded still counts towards its rate.
    pub(crate) fn release(&self, store: &Store, tenant: &TenantId) {
        let mut holds = lock(&self.0);
        let own = holds.iter_mut().filter(|((owner, _), _)| owner == tenant);
        own.for_each(|(_, (pin, _))| *pin = store.pin());
    }

    /// Takes over what an operation has pinned.
    pub(crate) fn keep(&self, store: &Store, tenant: &TenantId, pin: &Pin, now_ms: u64) {
        let digests: Vec<_> = lock(pin).iter().copied().collect();
        self.add(store, tenant, digests, 0, now_ms);
    }

    pub(crate) fn prune(&self, now_ms: u64) {
        lock(&self.0).retain(|(_, period), _| period + 1 >= now_ms / PERIOD_MS);
    }
}
