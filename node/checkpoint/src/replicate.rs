//! Gives a shard another replica: the holder chooses a node, and that node fetches the chunks it lacks.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use futures_util::{FutureExt as _, StreamExt as _, TryStreamExt as _, stream};
use holdfast_proto::checkpoint::Shard;
use holdfast_proto::id::{Fence, LeaseId, NodeId, TenantId};
use holdfast_proto::node::{NodeRole, NodeStatus};
use holdfast_storage::machine::State;
use holdfast_transfer::manifest::digest_of;

use crate::context::{Context, is_current, is_ready};
use crate::error::{Error, Result};
use crate::fetch::Fetcher;
use crate::layout;
use crate::pressure::Pressure;
use crate::rdma::READ_BYTES;
use crate::store::claim::Claim;
use crate::store::pack::PackWriter;
use crate::store::{PACK_BYTES, PACK_CONCURRENCY, Pin, batches, total};
use crate::tree::{self, Extent, chunks_of};
use crate::wire::{Request, Round};

/// Nodes tried for one replica before the failure is reported.
const TARGETS_MAX: usize = 12;
/// This many of the best targets are always tried. The rest are rotated, so that retries eventually find any node with
/// space.
const TARGETS_FIXED: usize = 4;

/// Nodes that could take a replica, best first. Empty only if there are no others at all.
///
/// Reachable nodes come first, then those not draining, those in another zone than `holders`, and those that hold the rank's last
/// shard and so most chunks. Rendezvous hashing spreads the rest.
pub(crate) fn targets(state: &State, lease: LeaseId, rank: u32, holders: &[NodeId]) -> Vec<NodeId> {
    let zones: BTreeSet<_> = holders
        .iter()
        .filter_map(|node| Some(&state.nodes.get(node)?.spec.zone))
        .collect();
    let last = state
        .checkpoints_of(lease)
        .and_then(|set| set.list.last()?.shards.iter().find(|shard| shard.rank == rank));
    let stores = state
        .present_nodes()
        .filter(|node| node.spec.role != NodeRole::Witness && node.status != NodeStatus::Joined);
    let mut others: Vec<_> = stores
        .map(|node| &node.spec)
        .filter(|spec| !holders.contains(&spec.node))
        .collect();
    others.sort_by_cached_key(|spec| {
        let warm = last.is_some_and(|shard| shard.holders.contains(&spec.node));
        let weight = digest_of(
            [lease.index, rank.into(), spec.node.0]
                .map(u64::to_le_bytes)
                .as_flattened(),
        );
        (
            !is_ready(state, spec.node),
            state.drains.contains_key(&spec.node),
            zones.contains(&spec.zone),
            !warm,
            weight,
        )
    });
    others.into_iter().map(|spec| spec.node).collect()
}

/// Whether all targets are unreachable, and the cluster has a quorum without them, so that they may stay down.
pub(crate) fn are_down(state: &State, targets: &[NodeId]) -> bool {
    let voters = &state.cluster.voters;
    let voter_targets = targets.iter().filter(|node| voters.contains(node)).count();
    voter_targets * 2 < voters.len() && !targets.iter().any(|node| is_ready(state, *node))
}

/// Sends a `Replicate` request to one target after another, and returns the one that succeeded or the first error.
pub(crate) async fn to_any(context: &Context, mut targets: Vec<NodeId>, request: Request) -> Result<NodeId> {
    let mut first_error = None;
    if targets.len() > TARGETS_MAX {
        let others = &mut targets[TARGETS_FIXED..];
        others.rotate_left(context.clock.boot_ms() as usize % others.len());
    }
    for target in targets.into_iter().take(TARGETS_MAX) {
        match context.call(target, request.clone()).await {
            Ok(_) => return Ok(target),
            Err(error) => first_error = first_error.or(Some(error)),
        }
    }
    Err(first_error.unwrap_or(Error::Alone))
}

/// Makes this node a durable holder of a shard.
pub(crate) async fn receive(
    context: &Arc<Context>,
    lease: LeaseId,
    tenant: &TenantId,
    shard: &Shard,
    round: Option<(Fence, Round)>,
) -> Result<()> {
    receive_rest(context, lease, tenant, shard, round, None).await
}

/// As [`receive`], continuing the transfer that has `staged` a part of it.
pub(crate) async fn receive_rest(
    context: &Arc<Context>,
    lease: LeaseId,
    tenant: &TenantId,
    shard: &Shard,
    round: Option<(Fence, Round)>,
    staged: Option<Arc<Fetcher>>,
) -> Result<()> {
    let wanted = |state: &State| match round {
        Some((fence, round)) => state.applied.index < round.since || is_current(state, lease, fence),
        // Without a claim, only this node's view of the log keeps the shard from collection.
        None => state
            .checkpoints_of(lease)
            .is_some_and(|set| set.shards().any(|known| known.root == shard.root)),
    };
    let claim = round.map(|(_, round)| Claim {
        lease,
        rank: shard.rank,
        round,
        root: shard.root,
    });
    if round.is_none() && !shard.holders.contains(&context.node) {
        // Otherwise a replica that was moved off this disk under pressure would come straight back.
        let bytes = shard.bytes;
        if context.blocking(move |context| Pressure::after(context, bytes)).await > Pressure::None {
            return Err(Error::Full(bytes, 0));
        }
    }
    let purpose = if round.is_some() { "replicate" } else { "repair" };
    let fetcher = match staged {
        Some(fetcher) => fetcher,
        None => Arc::new(Fetcher::new(context, lease, tenant, purpose).await?),
    };
    let result = context.run_while(wanted, pull(&fetcher, shard, claim)).await;
    if round.is_none() && matches!(result, Some(Ok(_))) {
        context.hold_until_committed(lease, tenant, shard.root);
    }
    fetcher.finish(result.unwrap_or(Err(Error::Fenced)).map(drop))
}

/// Fetches a bundle and keeps it until the Raft log references it or the hold expires.
pub(crate) async fn hold(context: &Arc<Context>, lease: LeaseId, tenant: &TenantId, shard: &Shard) -> Result<()> {
    let fetcher = Fetcher::new(context, lease, tenant, "replicate").await?;
    let pulled = pull(&fetcher, shard, None).await;
    fetcher.finish(pulled.map(|pin| {
        context
            .holds
            .keep(&fetcher.store, tenant, &pin, context.clock.boot_ms());
        context.hold_until_committed(lease, tenant, shard.root);
    }))
}

async fn pull(fetcher: &Fetcher, shard: &Shard, claim: Option<Claim>) -> Result<Pin> {
    let (files, list, data) = fetcher.tree(shard).await?;
    let pin = fetcher.store.pin();
    let (store, pinned) = (fetcher.store.clone(), pin.clone());
    let headroom = match claim {
        Some(_) => layout::headroom_of(fetcher, shard, &files).await?,
        None => 0,
    };
    let is_repair = shard.holders.contains(&fetcher.context.node);
    let missing = fetcher.context.blocking(move |context| {
        let extents = files.into_iter().flat_map(|file| tree::extents(file.chunks));
        let missing: Vec<_> = extents.filter(|extent| store.needs(&pinned, extent.chunk)).collect();
        let bytes = total(&chunks_of(&missing));
        match is_repair {
            true => context.check_free_space(&store, &store.directory, bytes)?,
            false => context.check_budget(&store, bytes + headroom)?,
        }
        claim.map_or(Ok(()), |claim| store.claim(claim))?;
        // The file list goes first, so that a collection keeps what arrives of an interrupted transfer.
        if list.iter().filter(|chunk| store.needs(&pinned, **chunk)).count() > 0 {
            let mut writer = PackWriter::new(&store);
            writer.append(&list, &data)?;
            writer.seal()?;
        }
        Ok::<_, Error>((missing, bytes))
    });
    let (missing, bytes) = missing.await?;
    fetcher.report(|transfer| {
        (transfer.total_bytes, transfer.done_bytes) = (shard.bytes.max(bytes), shard.bytes.saturating_sub(bytes))
    });
    pull_packs(fetcher, &shard.holders, missing).await?;
    Ok(pin)
}

/// Stores chunks that the caller has pinned.
pub(crate) async fn pull_packs(fetcher: &Fetcher, holders: &[NodeId], extents: Vec<Extent>) -> Result<()> {
    stream::iter(batches(extents, PACK_BYTES, |extent| extent.chunk.bytes))
        .map(|extents| pull_pack(fetcher, holders, extents))
        .buffer_unordered(PACK_CONCURRENCY)
        .try_collect()
        .await
}

pub(crate) fn pull_pack<'a>(
    fetcher: &'a Fetcher,
    holders: &'a [NodeId],
    extents: Vec<Extent>,
) -> BoxFuture<'a, Result<()>> {
    Box::pin(async move {
        let runtime = &fetcher.context.runtime;
        // Concurrent transfers were all admitted against the same free space.
        let (store, bytes) = (fetcher.store.clone(), total(&chunks_of(&extents)));
        if !holders.contains(&fetcher.context.node) {
            fetcher
                .context
                .blocking(move |context| context.check_budget(&store, bytes))
                .await?;
        }
        let read = |batch: Vec<Extent>| fetcher.data(holders, chunks_of(&batch)).map(|data| (batch, data));
        let mut reads = stream::iter(batches(extents, READ_BYTES, |extent| extent.chunk.bytes))
            .map(read)
            .buffered(fetcher.reads_per_pack());
        let mut writer = PackWriter::new(&fetcher.store);
        let result = loop {
            match reads.next().await {
                Some((batch, Ok(data))) => {
                    writer = runtime
                        .blocking(move || writer.append_extents(&batch, &data).map(|()| writer))
                        .await?
                }
                Some((_, Err(error))) => break Err(error),
                None => break Ok(()),
            }
        };
        // Seal even after a failure, so that a retry fetches only the remainder.
        runtime.blocking(move || writer.seal()).await.and(result)
    })
}
