//! Gives a filling disk back to workloads: moves replicas to other nodes, and at last releases those that are not needed.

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
use crate::fetch::READS_AT_ONCE;
use crate::maintenance::held;
use crate::pressure::Pressure;
use crate::rdma::READ_BYTES;
use crate::store::batches;
use crate::wire::Request;
use crate::{lock, replicate, tree};

/// Failures after which a round ends: the other nodes are probably full too.
const FAILURES_MAX: usize = 16;
/// Measuring the pressure takes a whole collection. It follows each hundredth of the replicas, or this much data.
const UNMEASURED_BYTES_MAX: u64 = 16 << 20;

impl Engine {
    /// Has `evict_caches` called before a replica is shed or rejected. Its argument returns whether freeing so many more bytes
    /// would be enough. It may block.
    pub fn on_pressure(&self, evict_caches: impl Fn(&dyn Fn(u64) -> bool) + Send + Sync + 'static) {
        self.context.evict_caches.get_or_init(|| Box::new(evict_caches));
    }

    /// Fails over each failed run for which `is_disk_to_blame` returns true. It may block.
    pub fn on_failure(&self, is_disk_to_blame: impl Fn(RunKey) -> bool + Send + Sync + 'static) {
        self.context.is_disk_to_blame.get_or_init(|| Box::new(is_disk_to_blame));
    }

    /// Starts to release replicas if the disk is nearly full, sooner than maintenance would.
    pub fn relieve_disk(self: &Arc<Self>) {
        self.context.runtime.spawn(self.clone().release_replicas());
    }

    /// Has a run that is about to be killed for stored data fail over instead of fail.
    pub fn evict(&self, run: RunKey) {
        lock(&self.maintenance.evicted).insert(run);
    }

    pub(crate) async fn release_replicas(self: Arc<Self>) {
        // Reduce redundancy only if a workload needs the space.
        if !self.context.state().leases_on(self.context.node).is_empty()
            && let Ok(_alone) = self.maintenance.releasing.try_lock()
        {
            self.shed(Pressure::Release).await;
        }
    }

    /// Whether the pressure is at `level` even without garbage and caches.
    async fn is_pressed(self: &Arc<Self>, level: Pressure) -> bool {
        let engine = self.clone();
        let check = move |context: &Context| {
            if Pressure::measure(context, 0, 0) >= level {
                engine.maintenance.sweep(context);
            }
            Pressure::after(context, 0) >= level
        };
        self.context.blocking(check).await
    }

    /// Sheds one replica after another while the pressure is at `level`: fallbacks first, then the largest.
    pub(crate) async fn shed(self: &Arc<Self>, level: Pressure) {
        let context = &self.context;
        if context.state().cluster.level < version::ACCOUNTING || !self.is_pressed(level).await {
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
        let (share, mut unmeasured) = (100 * UNMEASURED_BYTES_MAX / own.len().max(1) as u64, 0);
        for (lease, _, shard) in own {
            match shed_one(context, lease, shard.root, level).await {
                Ok(true) if unmeasured + shard.bytes.max(share) < UNMEASURED_BYTES_MAX => {
                    unmeasured += shard.bytes.max(share)
                }
                Ok(true) if !self.is_pressed(level).await => return,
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

/// Returns whether this node has ceased to hold the shard.
async fn shed_one(context: &Arc<Context>, lease: LeaseId, root: Chunk, level: Pressure) -> Result<bool> {
    let state = context.state();
    let Some(set) = state.checkpoints_of(lease) else {
        return Ok(false);
    };
    let is_own = |shard: &&Shard| shard.root == root && shard.holders.contains(&context.node);
    let Some(shard) = set.shards().find(is_own) else {
        return Ok(false);
    };
    // The next save would need the room again, and an unsaved working copy cannot leave.
    let written = state
        .volume_by_id(lease)
        .filter(|volume| volume.unsaved_on(context.node).is_some());
    if written
        .and_then(|volume| volume.head())
        .is_some_and(|head| head.root == root)
    {
        return Ok(false);
    }
    let stays = |node: &NodeId| *node != context.node && state.is_in_service(*node);
    let others: Vec<_> = shard.holders.iter().copied().filter(stays).collect();
    let verified = match (level, &others[..]) {
        (Pressure::Release, _) if state.is_spare(lease, root) => None,
        (Pressure::Release, []) => return Ok(false),
        (Pressure::Release, [other]) | (_, [other, _, ..]) => Some(*other),
        _ => {
            let mut targets = replicate::targets(&state, lease, shard.rank, &others);
            targets.retain(stays);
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

/// Has a holder reread its copy, which may become the only one.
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
        .buffer_unordered(READS_AT_ONCE)
        .map_ok(drop)
        .try_collect()
        .await
}
