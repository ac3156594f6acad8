//! Relieves disk pressure: moves replicas to other nodes and, as a last resort, deletes redundant ones.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::sync::Arc;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use holdfast_base::error::chain;
use holdfast_executor::assignment::RunKey;
use holdfast_proto::checkpoint::{CheckpointChange, Chunk, Shard};
use holdfast_proto::id::{LeaseId, NodeId, TenantId};
use holdfast_proto::version;

use crate::context::Context;
use crate::engine::Engine;
use crate::error::Result;
use crate::fetch::READ_CONCURRENCY;
use crate::maintenance::held;
use crate::pressure::Pressure;
use crate::rdma::READ_BYTES;
use crate::store::batches;
use crate::wire::Request;
use crate::{lock, replicate, tree};

/// Failures after which a round ends: the other nodes are probably full too.
const FAILURES_MAX: usize = 16;
/// Measuring disk pressure needs a full garbage collection, so it is repeated only after shedding this much data or 1 %
/// of the replicas.
const UNMEASURED_BYTES_MAX: u64 = 16 << 20;

impl Engine {
    /// Registers a callback that runs before a replica is shed or rejected, and may block. Its predicate argument
    /// returns whether freeing a given number of additional bytes would be enough.
    pub fn on_pressure(&self, evict_caches: impl Fn(&dyn Fn(u64) -> bool) + Send + Sync + 'static) {
        self.context.evict_caches.get_or_init(|| Box::new(evict_caches));
    }

    /// Registers a callback that decides whether a full disk caused a run's failure. Such runs fail over. The callback
    /// may block.
    pub fn on_failure(&self, is_disk_to_blame: impl Fn(RunKey) -> bool + Send + Sync + 'static) {
        self.context.is_disk_to_blame.get_or_init(|| Box::new(is_disk_to_blame));
    }

    /// Starts to release replicas if the disk is nearly full, sooner than maintenance would.
    pub fn relieve_disk(self: &Arc<Self>) {
        self.context.runtime.spawn(self.clone().release_replicas());
    }

    /// Marks a run that is about to be killed because stored data has filled the disk, so that it fails over instead of
    /// failing.
    pub fn evict(&self, run: RunKey) {
        lock(&self.maintenance.evicted).insert(run);
    }

    pub(crate) async fn release_replicas(self: Arc<Self>) {
        // Reduce redundancy only if a workload needs the space.
        if !self.context.state().leases_on(self.context.node).is_empty()
            && let Ok(_guard) = self.maintenance.releasing.try_lock()
        {
            self.shed(Pressure::Release).await;
        }
    }

    /// Whether disk pressure is still at least `level` after garbage collection and cache eviction.
    async fn is_under_pressure(self: &Arc<Self>, level: Pressure) -> bool {
        let engine = self.clone();
        let check = move |context: &Context| {
            if Pressure::measure(context, 0, 0) >= level {
                engine.maintenance.sweep(context);
            }
            Pressure::after(context, 0) >= level
        };
        self.context.blocking(check).await
    }

    /// Sheds replicas while disk pressure is at least `level`: fallback checkpoints first, then the largest.
    pub(crate) async fn shed(self: &Arc<Self>, level: Pressure) {
        let context = &self.context;
        if context.state().cluster.level < version::ACCOUNTING || !self.is_under_pressure(level).await {
            return;
        }
        let Some(state) = context.caught_up() else { return };
        let (running, mut seen, mut failures) = (state.leases_on(context.node), BTreeSet::new(), 0);
        let mut own =
            Vec::from_iter(held(&state, context.node).filter(|(lease, _, shard)| seen.insert((*lease, shard.root))));
        own.sort_by_cached_key(|(lease, _, shard)| {
            let is_fallback = state.is_spare(*lease, shard.root);
            // The next capture of a lease that runs here would store its chunks again.
            (!is_fallback, running.contains(lease), Reverse(shard.bytes))
        });
        // Each replica counts as at least `bytes_min`, so that 1 % of them add up to `UNMEASURED_BYTES_MAX`.
        let (bytes_min, mut unmeasured) = (100 * UNMEASURED_BYTES_MAX / own.len().max(1) as u64, 0);
        for (lease, _, shard) in own {
            match shed_one(context, lease, shard.root, level).await {
                Ok(true) if unmeasured + shard.bytes.max(bytes_min) < UNMEASURED_BYTES_MAX => {
                    unmeasured += shard.bytes.max(bytes_min)
                }
                Ok(true) if !self.is_under_pressure(level).await => return,
                Ok(true) => unmeasured = 0,
                Ok(false) => {}
                Err(_) if failures == FAILURES_MAX => return,
                Err(error) => {
                    failures += 1;
                    tracing::debug!(%lease, error = chain(&error), "cannot shed a replica");
                }
            }
        }
    }
}

/// Moves or releases one replica. Returns whether this node no longer holds the shard.
async fn shed_one(context: &Arc<Context>, lease: LeaseId, root: Chunk, level: Pressure) -> Result<bool> {
    let state = context.state();
    let Some(set) = state.checkpoints_of(lease) else {
        return Ok(false);
    };
    let is_own = |shard: &&Shard| shard.root == root && shard.holders.contains(&context.node);
    let Some(shard) = set.shards().find(is_own) else {
        return Ok(false);
    };
    // Keep the current snapshot of a volume with unsaved changes here. Its working copy cannot move, and the next save
    // would need the space again.
    let written = state
        .volume_by_id(lease)
        .filter(|volume| volume.unsaved_on(context.node).is_some());
    if written
        .and_then(|volume| volume.head())
        .is_some_and(|head| head.root == root)
    {
        return Ok(false);
    }
    let is_other_in_service = |node: &NodeId| *node != context.node && state.is_in_service(*node);
    let others: Vec<_> = shard.holders.iter().copied().filter(is_other_in_service).collect();
    let verified = match (level, &others[..]) {
        (Pressure::Release, _) if state.is_spare(lease, root) => None,
        (Pressure::Release, []) => return Ok(false),
        (Pressure::Release, [other]) | (_, [other, _, ..]) => Some(*other),
        _ => {
            let mut targets = replicate::targets(&state, lease, shard.rank, &others);
            targets.retain(is_other_in_service);
            let (tenant, shard) = (set.tenant.clone(), shard.clone());
            let node = replicate::to_any(
                context,
                targets,
                Request::Replicate {
                    lease,
                    tenant,
                    shard,
                    round: None,
                },
            )
            .await?;
            context.change(lease, CheckpointChange::AddHolder { root, node }).await;
            Some(node)
        }
    };
    if let Some(other) = verified {
        verify(context, other, &set.tenant, root).await?;
    }
    tracing::info!(%lease, ?level, "shedding a replica to free disk space");
    Ok(context
        .change(lease, CheckpointChange::Release { root, verified })
        .await)
}

/// Asks a holder to verify its replica, which may become the only one.
async fn verify(context: &Arc<Context>, holder: NodeId, tenant: &TenantId, root: Chunk) -> Result<()> {
    let store = context.store(tenant).await?;
    let chunks = context.blocking(move |_| tree::chunks_below(&store, root)).await?;
    stream::iter(batches(chunks, READ_BYTES, |chunk| chunk.bytes))
        .map(|chunks| {
            context.call(
                holder,
                Request::Verify {
                    tenant: tenant.clone(),
                    chunks,
                },
            )
        })
        .buffer_unordered(READ_CONCURRENCY)
        .map_ok(drop)
        .try_collect()
        .await
}
