//! Protects chunks that the log does not reference yet from garbage collection: uploads before their lease exists, and
//! outputs before their commit.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::Mutex;

use holdfast_proto::checkpoint::{Chunk, Shard};
use holdfast_proto::id::{Digest, LeaseId, NodeId, TenantId};
use holdfast_storage::machine::State;

use crate::store::{Pin, Store};
use crate::{lock, tree};

/// A hold lasts until the end of the next period (10 to 20 minutes), unless the log references its shard sooner.
const PERIOD_MS: u64 = 10 * 60_000;

#[derive(Default)]
pub(crate) struct Holds {
    /// One pin for each tenant and period, with the bytes uploaded in it.
    pins: Mutex<BTreeMap<(TenantId, u64), (Pin, u64)>>,
    pending: Mutex<Vec<Pending>>,
}

/// A whole shard whose holders in the log do not include this node yet.
struct Pending {
    tenant: TenantId,
    root: Chunk,
    /// The indexes of the leases that the shard may belong to.
    leases: RangeInclusive<u64>,
    /// The volume, if the shard is a snapshot.
    volume: Option<LeaseId>,
    period: u64,
}

/// The committed shards that this node holds, newest first within a lease.
pub(crate) fn held(state: &State, node: NodeId) -> impl Iterator<Item = (LeaseId, &TenantId, &Shard)> {
    let all = state
        .checkpoint_sets()
        .flat_map(|(lease, set)| set.shards().map(move |shard| (lease, &set.tenant, shard)));
    all.filter(move |(.., shard)| shard.holders.contains(&node))
}

impl Holds {
    pub(crate) fn add_pending(&self, state: &State, lease: LeaseId, tenant: &TenantId, root: Chunk, now_ms: u64) {
        let leases = match lease.index {
            0 => state.applied.index + 1..=u64::MAX,
            index => index..=index,
        };
        let (tenant, period) = (tenant.clone(), now_ms / PERIOD_MS);
        lock(&self.pending).push(Pending {
            tenant,
            root,
            leases,
            volume: state.volume_by_id(lease).map(|_| lease),
            period,
        });
    }

    /// Releases the holds on shards that the log now references, so that they are collected once the log drops them.
    /// Returns the roots that are still pending. Blocks.
    pub(crate) fn settle(&self, state: &State, node: NodeId, store: &Store, tenant: &TenantId) -> Vec<Chunk> {
        let referenced = LazyCell::new(|| {
            let own = held(state, node).filter(|(_, owner, _)| *owner == tenant);
            BTreeSet::from_iter(own.map(|(lease, _, shard)| (shard.root, lease.index)))
        });
        let is_referenced = |pending: &Pending| {
            let [first, last] = [pending.leases.start(), pending.leases.end()].map(|index| (pending.root, *index));
            referenced.range(first..=last).next().is_some()
        };
        // A volume can be deleted before any collection has seen its last snapshot in the log.
        let is_deleted = |id: LeaseId| id.index <= state.applied.index && state.volume_by_id(id).is_none();
        let referenced = Vec::from_iter(lock(&self.pending).extract_if(.., |pending| {
            pending.tenant == *tenant && (is_referenced(pending) || pending.volume.is_some_and(is_deleted))
        }));
        for chunk in referenced
            .iter()
            .flat_map(|referenced| tree::chunks_below(store, referenced.root).unwrap_or_default())
        {
            for (_, (pin, _)) in lock(&self.pins).iter().filter(|((owner, _), _)| owner == tenant) {
                lock(pin).remove(&chunk.digest);
            }
        }
        let all = lock(&self.pending);
        all.iter()
            .filter(|pending| pending.tenant == *tenant)
            .map(|pending| pending.root)
            .collect()
    }

    /// Pins chunks and adds `uploaded` to the tenant's recently uploaded bytes. Returns the new total.
    pub(crate) fn add(
        &self,
        store: &Store,
        tenant: &TenantId,
        digests: Vec<Digest>,
        uploaded: u64,
        now_ms: u64,
    ) -> u64 {
        let mut holds = lock(&self.pins);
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
        let holds = lock(&self.pins);
        let own = holds.iter().filter(|((owner, _), _)| owner == tenant);
        own.map(|(_, (_, bytes))| bytes).sum()
    }

    /// Unpins a tenant's chunks. The uploaded bytes still count towards its rate limit.
    pub(crate) fn release(&self, store: &Store, tenant: &TenantId) {
        lock(&self.pending).retain(|pending| pending.tenant != *tenant);
        let mut holds = lock(&self.pins);
        let own = holds.iter_mut().filter(|((owner, _), _)| owner == tenant);
        own.for_each(|(_, (pin, _))| *pin = store.pin());
    }

    /// Extends an operation's pin into a hold, so that its chunks outlive the operation.
    pub(crate) fn keep(&self, store: &Store, tenant: &TenantId, pin: &Pin, now_ms: u64) {
        let digests: Vec<_> = lock(pin).iter().copied().collect();
        self.add(store, tenant, digests, 0, now_ms);
    }

    pub(crate) fn prune(&self, now_ms: u64) {
        lock(&self.pending).retain(|pending| pending.period + 1 >= now_ms / PERIOD_MS);
        lock(&self.pins).retain(|(_, period), _| period + 1 >= now_ms / PERIOD_MS);
    }
}
