//! Keeps this node's stores in line with the log: collects garbage, scrubs and repairs its own copies, and rebuilds lost replicas.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};

use futures_util::future::join_all;
use holdfast_base::error::chain;
use holdfast_executor::assignment::RunKey;
use holdfast_proto::checkpoint::{CheckpointChange, Chunk, Shard};
use holdfast_proto::id::{LeaseId, NodeId, TenantId};
use holdfast_proto::node::NodeStatus;
use holdfast_storage::machine::State;

use crate::context::{Context, is_ready};
use crate::error::{Error, Result};
pub(crate) use crate::holds::held;
use crate::placeholder::upkeep;
use crate::pressure::Pressure;
use crate::store::Store;
use crate::wire::Request;
use crate::{attach, lock, replicate, tree};

pub(crate) const EVERY_MS: u64 = 3_000;
/// How long a node is lost before its replicas are rebuilt, so that failover has the network first.
const LOST_MS: u64 = 10_000;
/// Bytes scrubbed in one round: about 11 MiB/s. A small chunk counts as `SEEK_BYTES`.
const SCRUB_BYTES: u64 = 32 << 20;
const SEEK_BYTES: u64 = 32 << 10;
/// Idle rounds per round of scrubbing. The pause between two passes is capped at a week.
const IDLE_ROUNDS: u64 = 100;
const IDLE_ROUNDS_MAX: u64 = 7 * 86_400_000 / EVERY_MS;
/// Garbage collection reads every tree of a store, so it then pauses for one round per this many roots: 150 s for
/// 100,000 outputs.
const ROOTS_PER_ROUND: u64 = 2_000;
/// A backlog of at least this many under-replicated shards is rebuilt concurrently, because it is mostly the small
/// outputs of a job array.
const BACKLOG_MIN: usize = 64;
const REBUILD_CONCURRENCY: usize = 8;

/// A shard's root, and whether the log names this node as a holder. If not, the shard may still be arriving.
type Root = (Chunk, bool);

#[derive(Default)]
pub(crate) struct Maintenance {
    /// Each tenant's roots at the last garbage collection, and whether all their chunks were present.
    marked: Mutex<BTreeMap<TenantId, BTreeMap<Root, bool>>>,
    scrubber: Mutex<Scrubber>,
    /// When each tenant's next garbage collection is due. Locked for a whole collection, because a concurrent one would
    /// release pins that the first relies on.
    due_ms: Mutex<BTreeMap<TenantId, u64>>,
    pub(crate) releasing: tokio::sync::Mutex<()>,
    /// Runs that were killed because stored data filled the disk. Entries are kept while the lease is on this node.
    pub(crate) evicted: Mutex<BTreeSet<RunKey>>,
}

/// Rereads stored chunks, so that corruption is found while another replica can repair it.
#[derive(Default)]
struct Scrubber {
    /// The remainder of this pass: the roots of shards, and the chunks of the shard in progress.
    roots: BTreeSet<(TenantId, Chunk)>,
    chunks: Option<(Arc<Store>, Vec<Chunk>)>,
    /// Rounds between the end of this pass and the next.
    idle_rounds: u64,
}

impl Scrubber {
    /// Scrubs the next batch of chunks, or counts down the pause between passes. Blocks.
    fn round(&mut self, context: &Context, state: &State) {
        if self.roots.is_empty() && self.chunks.is_none() {
            self.idle_rounds = self.idle_rounds.saturating_sub(1);
            if self.idle_rounds == 0 {
                // Skip shards with no other ready holder: a damaged replica that cannot be repaired is dropped,
                // including its intact files.
                let is_source = |node: &NodeId| *node != context.node && is_ready(state, *node);
                let shards = held(state, context.node).filter(|(.., shard)| shard.holders.iter().any(is_source));
                self.roots = shards.map(|(_, tenant, shard)| (tenant.clone(), shard.root)).collect();
            }
            return;
        }
        self.idle_rounds = (self.idle_rounds + IDLE_ROUNDS).min(IDLE_ROUNDS_MAX);
        let mut bytes = 0;
        while bytes < SCRUB_BYTES
            && let Some((store, chunk)) = self.next_chunk(context)
        {
            bytes += SEEK_BYTES.max(chunk.bytes.into());
            // The store forgets a corrupt chunk, and `heal` fetches it. A missing one may just have been collected.
            match store.read_verified(&[chunk]) {
                Ok(_) | Err(Error::Missing(_)) => {}
                Err(error) => tracing::warn!(error = chain(&error), "scrubbing found a damaged replica"),
            }
        }
    }

    fn next_chunk(&mut self, context: &Context) -> Option<(Arc<Store>, Chunk)> {
        loop {
            if let Some((store, chunks)) = &mut self.chunks
                && let Some(chunk) = chunks.pop()
            {
                return Some((store.clone(), chunk));
            }
            self.chunks = None;
            let (tenant, root) = self.roots.pop_first()?;
            // Collection handles a store or a tree that cannot be read.
            if let Ok(store) = context.open_store(&tenant) {
                self.chunks = tree::chunks_below(&store, root).ok().map(|chunks| (store, chunks));
            }
        }
    }
}

impl Maintenance {
    /// Collects garbage and runs one round of scrubbing. Blocks.
    pub(crate) fn collect(&self, context: &Context) {
        self.sweep(context);
        if let Some(state) = context.caught_up() {
            lock(&self.evicted).retain(|run| state.leases_on(context.node).contains(&run.lease));
            lock(&self.scrubber).round(context, &state);
        }
    }

    pub(crate) fn sweep(&self, context: &Context) {
        let mut due_ms = lock(&self.due_ms);
        let is_under_pressure = Pressure::measure(context, 0, 0) > Pressure::None;
        // A stale state could miss committed shards that no local claim protects any more.
        let Some(state) = context.caught_up() else { return };
        let on_disk = context.disk.list(&context.stores).unwrap_or_default();
        let mut tenants: BTreeSet<TenantId> = on_disk.iter().filter_map(|name| name.parse().ok()).collect();
        tenants.extend(held(&state, context.node).map(|(_, tenant, _)| tenant.clone()));
        due_ms.retain(|_, due_ms| !is_under_pressure && context.clock.boot_ms() < *due_ms);
        tenants.retain(|tenant| !due_ms.contains_key(tenant));
        for tenant in tenants {
            if let Err(error) = self.collect_tenant(context, &tenant, is_under_pressure) {
                lock(&self.marked).remove(&tenant);
                tracing::warn!(%tenant, error = chain(&error), "cannot remove old checkpoints");
            }
            let rounds = lock(&self.marked).get(&tenant).map_or(0, BTreeMap::len) as u64 / ROOTS_PER_ROUND;
            due_ms.extend((rounds > 0).then(|| (tenant, context.clock.boot_ms() + rounds * EVERY_MS)));
        }
    }

    fn collect_tenant(&self, context: &Context, tenant: &TenantId, is_under_pressure: bool) -> Result<()> {
        let store = context.open_store(tenant)?;
        let changed = store.begin_collection()?;
        let state = context.state();
        let pending = context.holds.settle(&state, context.node, &store, tenant);
        let sets = state.checkpoint_sets().filter(|(_, set)| set.tenant == *tenant);
        let shards = sets.flat_map(|(_, set)| set.shards());
        let here = shards
            .map(|shard| (shard.root, shard.holders.contains(&context.node)))
            .filter(|(root, held)| *held || (!is_under_pressure && store.has(&[*root])));
        let roots: BTreeSet<Root> = here
            .chain(
                store
                    .claimed(&state)?
                    .into_iter()
                    .chain(pending)
                    .map(|root| (root, false)),
            )
            .collect();
        if !changed
            && lock(&self.marked)
                .get(tenant)
                .is_some_and(|last| last.keys().eq(&roots))
        {
            return Ok(());
        }
        let (mut live, mut marked) = (BTreeSet::new(), BTreeMap::new());
        for root in attach::record(context, &state, &store, tenant)? {
            live.extend(tree::chunks_below(&store, root).into_iter().flatten());
        }
        for root in roots {
            let chunks = match tree::chunks_below(&store, root.0) {
                // A client supplies the root of its upload, which need not be a tree.
                Err(Error::Missing(_) | Error::Corrupt(_) | Error::Tree(_)) => None,
                chunks => Some(chunks?),
            };
            marked.insert(root, chunks.as_ref().is_some_and(|chunks| store.has(chunks)));
            live.extend(chunks.into_iter().flatten());
        }
        let mut retained = upkeep::retained(context, tenant).map_err(Error::at(&context.runs))?;
        if !retained.is_subset(&live) {
            // Removing a placeholder changes no root.
            store.collect_again();
            live.append(&mut retained);
        }
        lock(&self.marked).insert(tenant.clone(), marked);
        store.sweep(&live)
    }

    /// Repairs this node's damaged replicas from other holders, and drops those that cannot be repaired.
    pub(crate) async fn heal(&self, context: &Arc<Context>) {
        if lock(&self.marked)
            .values()
            .flat_map(BTreeMap::values)
            .all(|is_complete| *is_complete)
        {
            return;
        }
        let is_damaged = |tenant, root| {
            lock(&self.marked)
                .get(tenant)
                .and_then(|roots| roots.get(&(root, true)))
                == Some(&false)
        };
        let state = context.state();
        let damaged: Vec<_> = held(&state, context.node)
            .filter(|(_, tenant, shard)| is_damaged(*tenant, shard.root))
            .collect();
        for (lease, tenant, shard) in damaged {
            match replicate::receive(context, lease, tenant, shard, None).await {
                // An IO error says nothing about the copy, which may have been completed since it was marked.
                Ok(()) | Err(Error::Disk(..) | Error::Fenced) => {}
                Err(error) => {
                    tracing::warn!(%lease, error = chain(&error), "giving up a damaged checkpoint replica");
                    context
                        .change(lease, CheckpointChange::DropHolder { root: shard.root })
                        .await;
                }
            }
        }
    }
}

/// Returns candidate nodes for an additional replica. A shard should be in two zones, on nodes that are not draining,
/// lost or removed.
fn rebuild_targets(state: &State, lease: LeaseId, shard: &Shard, now_ms: u64) -> Vec<NodeId> {
    let will_remain = |id: &NodeId| match state.nodes.get(id).filter(|_| !state.drains.contains_key(id)) {
        Some(node) if node.status == NodeStatus::Lost => now_ms < node.since.0 + LOST_MS,
        node => node.is_some_and(|node| node.status != NodeStatus::Removed),
    };
    let zone = |id: &NodeId| state.nodes.get(id).map(|node| &node.spec.zone);
    let remaining: Vec<_> = shard.holders.iter().copied().filter(will_remain).collect();
    let zones: BTreeSet<_> = remaining.iter().map(zone).collect();
    if zones.len() > 1 {
        return Vec::new();
    }
    let mut targets = replicate::targets(state, lease, shard.rank, &remaining);
    targets.retain(|node| {
        is_ready(state, *node) && will_remain(node) && (remaining.len() < 2 || !zones.contains(&zone(node)))
    });
    targets
}

/// Copies under-replicated shards. The first reachable holder of each does so.
pub(crate) async fn rebuild(context: &Context) {
    let Some(state) = context.caught_up() else { return };
    let mut seen = BTreeSet::new();
    let is_first_ready_holder =
        |shard: &Shard| shard.holders.iter().find(|node| is_ready(&state, **node)) == Some(&context.node);
    // Whether there is a target depends only on the holders, which many shards have in common.
    let (mut under_replicated, now_ms) = (BTreeMap::new(), context.clock.wall_ms());
    let mut own: Vec<_> = held(&state, context.node)
        .filter(|&(lease, _, shard)| {
            let needs_replica =
                || is_first_ready_holder(shard) && !rebuild_targets(&state, lease, shard, now_ms).is_empty();
            *under_replicated.entry(&shard.holders).or_insert_with(needs_replica)
        })
        .filter(|(lease, _, shard)| seen.insert((*lease, shard.root)))
        .collect();
    // Drains wait for the shards that have no replica on a node in service.
    let in_service = |node: &&NodeId| state.is_in_service(**node);
    own.sort_by_cached_key(|(.., shard)| shard.holders.iter().filter(in_service).count());
    for batch in own.chunks(if own.len() < BACKLOG_MIN {
        1
    } else {
        REBUILD_CONCURRENCY
    }) {
        let copies = Vec::from_iter(
            batch
                .iter()
                .map(|&(lease, tenant, shard)| rebuild_one(context, lease, tenant, shard)),
        );
        join_all(copies).await;
    }
}

async fn rebuild_one(context: &Context, lease: LeaseId, tenant: &TenantId, shard: &Shard) {
    let targets = rebuild_targets(&context.state(), lease, shard, context.clock.wall_ms());
    if targets.is_empty() {
        return;
    }
    let request = Request::Replicate {
        lease,
        tenant: tenant.clone(),
        shard: shard.clone(),
        round: None,
    };
    match replicate::to_any(context, targets, request).await {
        Ok(node) => drop(
            context
                .change(lease, CheckpointChange::AddHolder { root: shard.root, node })
                .await,
        ),
        Err(error) => tracing::warn!(%lease, error = chain(&error), "cannot rebuild a checkpoint replica"),
    }
}
