//! Decides what a node has found on a disk that another node wrote.

use holdfast_proto::checkpoint::{CheckpointSet, KEPT, Shard, ShardedCheckpoint};
use holdfast_proto::event::Event;
use holdfast_proto::id::{LeaseId, NodeId};
use holdfast_proto::rejection::Rejection;
use holdfast_proto::version;
use holdfast_proto::volume::SNAPSHOTS_MAX;

use super::{HOLDERS_MAX, set_or_empty, store};
use crate::machine::decide::settle::migrate;
use crate::machine::decide::{validate, volume};
use crate::machine::disk_wait;
use crate::machine::draft::Draft;

/// Makes `node` a holder of the shards that `found` names it for, and adds the checkpoints that are newer than any that
/// the log knows. Older ones were deleted or replaced, and are added only if the lease can use no later one.
pub(super) fn decide(draft: &mut Draft, node: NodeId, lease: LeaseId, found: &CheckpointSet) -> Result<(), Rejection> {
    validate::cluster_version(draft.level(), version::RELEASE_0_4, "attaching a disk")?;
    validate::within("checkpoints", found.list.len(), 0..=2 * SNAPSHOTS_MAX)?;
    let (mut set, state) = (set_or_empty(draft, lease)?, draft.state());
    let is_deleted = state.checkpoints_of(lease).is_none() && draft.lease(lease)?.status.is_ended();
    if set.tenant != found.tenant || is_deleted {
        return Err(Rejection::CheckpointUnknown { lease });
    }
    let is_held = |checkpoint: &&ShardedCheckpoint| checkpoint.is_held(|holder| state.nodes.contains_key(&holder));
    let newest = |set: &CheckpointSet| set.list.iter().rfind(is_held).map(|checkpoint| checkpoint.id);
    let (before, last_known) = (newest(&set), set.list.last().map(|last| last.id));
    let is_newer = |id: u64| id >= set.committed && Some(id) > last_known && id < draft.index();
    let is_fallback =
        |id: u64| Some(id) > before && Some(id) < last_known && set.list.iter().all(|known| known.id != id);
    // Those that this disk only lists are added too, so that the disk that has them can become their holder.
    let added = Vec::from_iter(
        found
            .list
            .iter()
            .filter(|found| is_newer(found.id) || is_fallback(found.id))
            .cloned(),
    );
    set.committed = added
        .iter()
        .map(|added| added.id)
        .filter(|id| is_newer(*id))
        .max()
        .unwrap_or(set.committed);
    set.list.extend(added);
    set.list.sort_by_key(|checkpoint| checkpoint.id);
    let is_found = |shard: &Shard| {
        found
            .shards()
            .any(|other| other.root == shard.root && other.holders == [node])
    };
    let checkpoints = set.list.iter_mut().flat_map(|checkpoint| &mut checkpoint.shards);
    for shard in checkpoints
        .chain(&mut set.uploads)
        .chain(&mut set.outputs)
        .filter(|shard| is_found(shard))
    {
        shard
            .holders
            .retain(|holder| *holder != node && state.nodes.contains_key(holder));
        shard.holders.truncate(HOLDERS_MAX - 1);
        shard.holders.push(node);
        shard.holders.sort_unstable();
    }
    let after = newest(&set);
    if let Some(name) = state.volume_by_id(lease).map(|volume| volume.name.clone()) {
        volume::attach(draft, &name, set)?;
        disk_wait::prolong(draft, 0);
        return Ok(());
    }
    disk_wait::prolong(draft, 0);
    while set.list.len() > KEPT {
        set.list.remove(usize::from(Some(set.list[0].id) == after));
    }
    store(draft, lease, set);
    // The lease was placed to start from an older checkpoint, or from none.
    if let Some(placed) = draft
        .lease(lease)
        .ok()
        .filter(|placed| placed.keeps_placement() && after > before)
    {
        let (epoch, avoid) = (placed.epoch, Vec::new());
        draft.emit(Event::PlacementAbandoned { lease, epoch, avoid });
        migrate(draft, lease, "its checkpoint was found on an attached disk");
    }
    Ok(())
}
