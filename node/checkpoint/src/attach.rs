//! Finds stored data on a disk that another node has written, such as one that survived the loss of its cluster.
//!
//! Each store lists the checkpoints and snapshots that its node holds, because a backup may be older than all of them. A node
//! that starts on another's store offers them to the log.

use std::collections::BTreeMap;
use std::sync::Arc;

use holdfast_proto::checkpoint::{CheckpointChange, CheckpointSet, Chunk, Shard};
use holdfast_proto::id::{LeaseId, NodeId, TenantId};
use holdfast_proto::version;
use holdfast_storage::machine::State;
use serde::{Deserialize, Serialize};

use crate::context::{CHECK_MS, Context};
use crate::error::{Error, Result};
use crate::record::read_part;
use crate::store::Store;
use crate::tree;

const HOLDINGS_FILE: &str = "holdings.json";
/// Another node's holdings. Their data is kept for as long as this file exists.
const FOUND_FILE: &str = "found.json";
/// How long a restore waits for this node to offer what it has found.
const WAIT_MS: u64 = 30_000;

/// This is a stored format.
#[derive(Serialize, Deserialize)]
struct Holdings {
    node: NodeId,
    sets: Vec<(LeaseId, CheckpointSet)>,
}

fn load(context: &Context, store: &Store, name: &str) -> Option<Holdings> {
    let file = context.disk.open_beneath(&store.directory, name).ok()?;
    serde_json::from_slice(&read_part(&*file, 0, u64::MAX)).ok()
}

/// Returns the sets that another node held in this store. Blocks.
fn found(context: &Context, store: &Store) -> Result<Vec<(LeaseId, CheckpointSet)>> {
    let mut sets = load(context, store, FOUND_FILE)
        .map(|found| found.sets)
        .unwrap_or_default();
    if let Some(other) = load(context, store, HOLDINGS_FILE).filter(|holdings| holdings.node != context.node) {
        sets.extend(other.sets);
        save(
            context,
            store,
            FOUND_FILE,
            &Holdings {
                sets: sets.clone(),
                ..other
            },
        )?;
        let path = store.directory.join(HOLDINGS_FILE);
        context.disk.remove(&path).map_err(Error::at(&path))?;
    }
    Ok(sets)
}

fn save(context: &Context, store: &Store, name: &str, holdings: &Holdings) -> Result<()> {
    let (path, text) = (store.directory.join(name), serde_json::to_vec(holdings));
    let saved = text
        .map_err(Into::into)
        .and_then(|text| context.disk.replace(&path, &text));
    saved.map_err(Error::at(&path))
}

/// Lists what this node holds, before a collection deletes the rest. Returns the roots that were found instead. Blocks.
pub(crate) fn record(context: &Context, state: &State, store: &Store, tenant: &TenantId) -> Result<Vec<Chunk>> {
    let found = found(context, store)?;
    let is_held = |set: &CheckpointSet| {
        let mut shards = set.list.iter().flat_map(|checkpoint| &checkpoint.shards);
        set.tenant == *tenant && shards.any(|shard| shard.holders.contains(&context.node))
    };
    let sets = state.checkpoint_sets().filter(|(_, set)| is_held(set));
    let (node, sets) = (
        context.node,
        Vec::from_iter(sets.map(|(lease, set)| (lease, set.clone()))),
    );
    if load(context, store, HOLDINGS_FILE)
        .map(|last| last.sets)
        .unwrap_or_default()
        != sets
    {
        // A full disk needs the collection more.
        save(context, store, HOLDINGS_FILE, &Holdings { node, sets })
            .or_else(|error| error.is_full().then_some(()).ok_or(error))?;
    }
    Ok(found
        .iter()
        .flat_map(|(_, set)| set.shards())
        .map(|shard| shard.root)
        .collect())
}

/// Returns the sets of which a store has whole shards that the log may lack, with this node as their holder. Blocks.
fn offers(context: &Context, state: &State, tenant: &TenantId) -> Result<BTreeMap<LeaseId, CheckpointSet>> {
    let store = context.open_store(tenant)?;
    let is_lost = |set: &CheckpointSet| set.tenant == *tenant && set.shards().any(|shard| !state.is_stored(shard));
    let lost = state.checkpoint_sets().filter(|(_, set)| is_lost(set));
    let lost = lost.map(|(lease, set)| (lease, set.clone()));
    let mut sets = BTreeMap::from_iter(lost.chain(found(context, &store)?));
    let is_whole = |shard: &Shard| tree::chunks_below(&store, shard.root).is_ok_and(|chunks| store.has(&chunks));
    sets.retain(|_, set| {
        let checkpoints = set.list.iter_mut().flat_map(|checkpoint| &mut checkpoint.shards);
        let shards = checkpoints.chain(&mut set.uploads).chain(&mut set.outputs);
        let whole = shards.filter(|shard| is_whole(shard));
        whole.map(|shard| shard.holders = vec![context.node]).count() > 0
    });
    Ok(sets)
}

/// Offers what this node's disk has to the log. Runs once, when the daemon starts.
pub(crate) async fn run(context: Arc<Context>) {
    let _attaching = context.attaching.lock().await;
    let state = loop {
        match context.caught_up() {
            Some(state) => break state,
            None => context.runtime.sleep(CHECK_MS).await,
        }
    };
    let names = context.blocking(|context| context.disk.list(&context.stores));
    for tenant in names
        .await
        .unwrap_or_default()
        .iter()
        .filter_map(|name| name.parse::<TenantId>().ok())
    {
        let (state, owner) = (state.clone(), tenant.clone());
        let sets = context.blocking(move |context| offers(context, &state, &owner)).await;
        let mut is_complete = sets.is_ok();
        for (lease, set) in sets.unwrap_or_default() {
            context
                .run_while(
                    |state| state.cluster.level < version::RELEASE_0_4,
                    std::future::pending::<()>(),
                )
                .await;
            let is_attached = context.change(lease, CheckpointChange::Attach(Box::new(set))).await;
            tracing::info!(%tenant, %lease, is_attached, "found stored data on this disk");
            is_complete &= is_attached;
        }
        let path = context.stores.join(tenant.as_str()).join(FOUND_FILE);
        match is_complete {
            true => drop(context.blocking(move |context| context.disk.remove(&path)).await),
            false => tracing::warn!(
                ?path,
                "this disk has data that the cluster does not know; deleting this file frees it"
            ),
        }
    }
}

/// Waits until a restore can rely on the log's checkpoints.
pub(crate) async fn wait(context: &Context) {
    if context.state().cluster.level >= version::RELEASE_0_4 {
        context.runtime.timeout(WAIT_MS, context.attaching.lock()).await;
    }
}
