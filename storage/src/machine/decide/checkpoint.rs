//! Decides sharded checkpoints: commits, their holders, inheritance by a new lease, and deletion.

mod attach;
mod retention;

use holdfast_proto::checkpoint::{CheckpointChange, CheckpointSet, Chunk, INCOMPLETE_MAX, Shard, ShardedCheckpoint};
use holdfast_proto::event::Event;
use holdfast_proto::fields::{Entity, Fields, FieldsSet};
use holdfast_proto::gate::GateProblem;
use holdfast_proto::id::{Fence, LeaseId, NodeId, TenantId};
use holdfast_proto::job::Job;
use holdfast_proto::node::NodeStatus;
use holdfast_proto::rejection::Rejection;
use holdfast_proto::tenant::Principal;
use holdfast_proto::version;

use super::super::checkpoints::update;
use super::super::draft::{Draft, owns};
use super::node::check_incarnation;
use super::settle::migrate;
use super::{fees, validate};

/// Maximum number of holders of a shard: two replicas, plus unreachable ones that may return.
const HOLDERS_MAX: usize = 8;
/// Maximum number of evictions of one lease from full disks. A workload that fills every disk must eventually fail.
const DISK_EVICTIONS_MAX: u32 = 3;
// Eviction reasons, which `evict` completes with the node's name.
const DISK_FULL: &str = "stored data has filled the disk of";
const FETCH_FAILED: &str = "a checkpoint file could not be fetched on";

pub(super) fn decide(
    draft: &mut Draft,
    principal: &Principal,
    lease: LeaseId,
    change: &CheckpointChange,
) -> Result<(), Rejection> {
    validate::cluster_version(draft.state().cluster.level, version::SHARDS, "sharded checkpoints")?;
    match (change, principal) {
        (
            CheckpointChange::Commit {
                fence,
                incarnation,
                since,
                checkpoint,
            },
            Principal::Node(node),
        ) => {
            check_incarnation(&*draft.node(*node)?, *incarnation)?;
            let recovery = draft.state().recovery_fence(lease);
            let valid = recovery.or(draft.lease(lease)?.checkpoint_fence());
            check_fence(draft, *node, lease, *fence, valid)?;
            commit(draft, lease, *fence, *since, checkpoint.clone())?;
            // A placement names the checkpoint that its first attempt resumes from.
            if recovery.is_some_and(|next| next.attempt.0 == 1) {
                let (epoch, avoid) = (fence.epoch, Vec::new());
                draft.emit(Event::PlacementAbandoned { lease, epoch, avoid });
                migrate(draft, lease, "newer files were found on its node's disk");
            }
            Ok(())
        }
        (CheckpointChange::Warn { fence, step, text }, Principal::Node(node)) => {
            check_writer(draft, *node, lease, *fence)?;
            validate::text("warning", text)?;
            warn(draft, lease, *fence, *step, text);
            Ok(())
        }
        (CheckpointChange::Output { fence, shard }, Principal::Node(node)) => {
            check_fence(draft, *node, lease, *fence, draft.state().output_fence(lease, *node))?;
            save_output(draft, lease, *fence, shard.rank, Some(shard))
        }
        (CheckpointChange::KeepOutput { fence, rank }, Principal::Node(node)) => {
            check_fence(draft, *node, lease, *fence, draft.state().output_fence(lease, *node))?;
            save_output(draft, lease, *fence, *rank, None)
        }
        (CheckpointChange::Attach(found), Principal::Node(node)) => attach::decide(draft, *node, lease, found),
        (CheckpointChange::Evacuate { fence }, Principal::Node(node)) => evacuate(draft, *node, lease, *fence),
        (CheckpointChange::AddHolder { root, node }, Principal::Node(holder)) => {
            draft.node(*node)?;
            change_holders(draft, lease, *root, *holder, Some(*node))
        }
        (CheckpointChange::DropHolder { root }, Principal::Node(holder)) => {
            change_holders(draft, lease, *root, *holder, None)
        }
        (CheckpointChange::Release { root, verified }, Principal::Node(holder)) => {
            release(draft, lease, *root, *holder, *verified)
        }
        (CheckpointChange::Evict { fence }, Principal::Node(node)) => evict(draft, lease, *fence, *node, DISK_FULL),
        (CheckpointChange::FetchFailed { fence }, Principal::Node(node)) => {
            evict(draft, lease, *fence, *node, FETCH_FAILED)
        }
        (CheckpointChange::Delete { id }, _) if owns(principal, &set_of(draft, lease)?.tenant) => {
            delete(draft, lease, *id)
        }
        (CheckpointChange::Purge, _) if draft.state().array(lease).is_some() => {
            super::array::purge(draft, principal, lease)
        }
        // Accept even without stored files: the lease's nodes may still have its scratch directory.
        (CheckpointChange::Purge, _) if draft.state().checkpoints_of(lease).is_none() => {
            validate::cluster_version(draft.level(), version::TENANCY, "deleting uploads and outputs")?;
            let is_ended = draft.own_lease(lease, principal)?.status.is_ended();
            is_ended.then_some(()).ok_or(Rejection::CheckpointsInUse { lease })
        }
        (CheckpointChange::Purge, _) if owns(principal, &set_of(draft, lease)?.tenant) => purge(draft, lease),
        (CheckpointChange::Expire, _) => expire(draft, lease),
        _ => Err(Rejection::CheckpointUnknown { lease }),
    }
}

fn purge(draft: &mut Draft, lease: LeaseId) -> Result<(), Rejection> {
    validate::cluster_version(draft.level(), version::TENANCY, "deleting uploads and outputs")?;
    set_of(draft, lease)?
        .expires
        .ok_or(Rejection::CheckpointsInUse { lease })?;
    check_unread(draft, lease)?;
    remove_all(draft, lease);
    Ok(())
}

/// Rejects deleting files that a live lease uses as input.
pub(super) fn check_unread(draft: &Draft, lease: LeaseId) -> Result<(), Rejection> {
    let reader = draft.state().reader_of(lease);
    reader.map_or(Ok(()), |reader| Err(GateProblem::InUse { lease, reader }.into()))
}

fn expire(draft: &mut Draft, lease: LeaseId) -> Result<(), Rejection> {
    let set = set_of(draft, lease)?;
    let due = set.expires.ok_or(Rejection::CheckpointsInUse { lease })?;
    if !draft.state().has_expired(lease, &set, draft.at()) {
        return Err(Rejection::NotDue { lease, due });
    }
    if draft.state().keeps_outputs(lease, draft.at()) {
        return delete(draft, lease, None);
    }
    remove_all(draft, lease);
    Ok(())
}

/// Deletes the checkpoints, uploads and outputs of an ended lease, or a volume that no lease uses.
pub(super) fn remove_all(draft: &mut Draft, lease: LeaseId) {
    if let Some(name) = draft.state().volume_by_id(lease).map(|volume| volume.name.clone()) {
        return super::volume::remove(draft, &name);
    }
    if let Ok(mut set) = set_of(draft, lease) {
        (set.list, set.uploads, set.outputs) = Default::default();
        store(draft, lease, set);
    }
}

fn set_of(draft: &Draft, lease: LeaseId) -> Result<CheckpointSet, Rejection> {
    draft
        .state()
        .checkpoints_of(lease)
        .cloned()
        .ok_or(Rejection::CheckpointUnknown { lease })
}

fn set_or_empty(draft: &Draft, lease: LeaseId) -> Result<CheckpointSet, Rejection> {
    set_of(draft, lease).or_else(|_| Ok(CheckpointSet::new(draft.lease(lease)?.requested.tenant.clone())))
}

pub(super) fn check_holders(draft: &Draft, shard: &Shard) -> Result<(), Rejection> {
    validate::within("holders", shard.holders.len(), 1..=HOLDERS_MAX)?;
    shard
        .holders
        .iter()
        .try_for_each(|holder| draft.node(*holder).map(drop))
}

/// Records the uploads of this entry's lease, so that their holders keep and repair them.
pub(super) fn keep_uploads(draft: &mut Draft, job: &Job) {
    let lease = LeaseId::from_index(draft.index());
    if let Ok(mut set) = set_or_empty(draft, lease) {
        set.uploads.extend(job.uploads().cloned());
        if !set.is_empty() {
            store(draft, lease, set);
        }
    }
}

/// Records the uploads of this entry's revision of a service, which outlive its instances.
pub(super) fn keep_revision(draft: &mut Draft, tenant: &TenantId, job: &Job) {
    let mut set = CheckpointSet::new(tenant.clone());
    set.uploads.extend(job.uploads().cloned());
    if !set.is_empty() {
        store(draft, LeaseId::from_index(draft.index()), set);
    }
}

/// Deletes the uploads of a revision.
pub(super) fn drop_revision(draft: &mut Draft, index: u64) {
    let id = LeaseId::from_index(index);
    if let Ok(mut set) = set_of(draft, id) {
        (set.uploads, set.expires) = (Vec::new(), Some(draft.at()));
        store(draft, id, set);
    }
}

/// Replaces a rank's outputs, or without `shard` keeps its earlier ones.
fn save_output(
    draft: &mut Draft,
    lease: LeaseId,
    fence: Fence,
    rank: u32,
    shard: Option<&Shard>,
) -> Result<(), Rejection> {
    validate::cluster_version(
        draft.level(),
        shard.map_or(version::ACCOUNTING, |_| version::JOBS),
        "outputs",
    )?;
    let ranks = draft.lease(lease)?.nodes().count();
    validate::within("rank", rank as usize + 1, 1..=ranks)?;
    let mut set = set_or_empty(draft, lease)?;
    if let Some(shard) = shard {
        check_holders(draft, shard)?;
        set.outputs.retain(|other| other.rank != rank);
        set.outputs.push(shard.clone());
        set.outputs.sort_by_key(|output| output.rank);
    }
    let mut changed = update(lease, set);
    if draft.level() >= version::ACCOUNTING {
        let mut history = draft.state().output_history(lease).unwrap_or_default();
        history.advance(fence.epoch, fence.attempt, ranks as u32);
        history.record(rank, shard.is_some());
        changed.fields.output_history = Some(Box::new(history));
    }
    if *draft.state().fields_of(&changed.entity) != changed.fields {
        draft.emit(Event::FieldsSet(Box::new(changed)));
    }
    Ok(())
}

fn store(draft: &mut Draft, lease: LeaseId, set: CheckpointSet) {
    if draft.state().checkpoints_of(lease) != Some(&set) {
        let mut changed = update(lease, set);
        // Mark volume snapshots as such, or readers that predate volumes would mistake the ID for a lease ID.
        changed
            .fields
            .snapshots_of
            .clone_from(&draft.state().fields_of(&changed.entity).snapshots_of);
        draft.emit(Event::FieldsSet(Box::new(changed)));
    }
}

/// Checks that a node may write checkpoints. A released rank still may, because rank 0 coordinates until the last rank
/// has stopped.
fn check_writer(draft: &Draft, node: NodeId, lease: LeaseId, fence: Fence) -> Result<(), Rejection> {
    check_fence(draft, node, lease, fence, draft.lease(lease)?.checkpoint_fence())
}

fn check_fence(
    draft: &Draft,
    node: NodeId,
    lease: LeaseId,
    fence: Fence,
    valid: Option<Fence>,
) -> Result<(), Rejection> {
    let found = draft.lease(lease)?;
    if valid != Some(fence) || fence.token.era != draft.state().cluster.era {
        return Err(Rejection::CheckpointSuperseded { lease });
    }
    match found.placement.as_ref().and_then(|placement| placement.member(node)) {
        Some(member) if member.lost.is_none() => Ok(()),
        _ => Err(Rejection::NotAMember { lease, node }),
    }
}

fn commit(
    draft: &mut Draft,
    lease: LeaseId,
    fence: Fence,
    since: u64,
    mut checkpoint: ShardedCheckpoint,
) -> Result<(), Rejection> {
    let found = draft.lease(lease)?;
    validate::text("name", &checkpoint.name)?;
    validate::within("shards", checkpoint.shards.len(), 1..=found.nodes().count())?;
    checkpoint
        .shards
        .iter()
        .try_for_each(|shard| check_holders(draft, shard))?;
    let mut added = checkpoint.shards.clone();
    if let Some(contents) = &checkpoint.contents {
        validate::cluster_version(draft.level(), version::ACCOUNTING, "checkpoints of whole directories")?;
        validate::within("added sizes", contents.added_bytes.len(), added.len()..=added.len())?;
        validate::within("incomplete saves", contents.incomplete.len(), 0..=INCOMPLETE_MAX)?;
        contents
            .incomplete
            .iter()
            .try_for_each(|path| validate::text("incomplete save", path))?;
        for (shard, bytes) in added.iter_mut().zip(&contents.added_bytes) {
            shard.bytes = *bytes;
        }
    }
    let mut set = set_or_empty(draft, lease)?;
    if set.committed > since {
        return Err(Rejection::CheckpointSuperseded { lease });
    }
    (checkpoint.id, set.committed) = (draft.index(), draft.index());
    checkpoint.taken = checkpoint.taken.min(draft.at());
    draft.emit(Event::CheckpointCommitted {
        lease,
        fence,
        checkpoint: checkpoint.summary(),
    });
    // Shards of an earlier checkpoint are in the other zones already.
    let is_new = |shard: &&Shard| set.shards().all(|kept| kept.root != shard.root);
    fees::transfer(draft, &found, added.iter().filter(is_new));
    let is_member = |node| draft.state().status_of(node) != NodeStatus::Removed;
    retention::push(&mut set, checkpoint, draft.level(), is_member);
    store(draft, lease, set);
    Ok(())
}

fn evacuate(draft: &mut Draft, node: NodeId, lease: LeaseId, fence: Fence) -> Result<(), Rejection> {
    validate::cluster_version(draft.level(), version::ACCOUNTING, "migration at a shutdown")?;
    check_writer(draft, node, lease, fence)?;
    if draft.lease(lease)?.keeps_placement() {
        let (epoch, avoid) = (fence.epoch, vec![node]);
        draft.emit(Event::PlacementAbandoned { lease, epoch, avoid });
        migrate(draft, lease, "its node is shutting down");
    }
    Ok(())
}

fn warn(draft: &mut Draft, lease: LeaseId, fence: Fence, step: u64, text: &str) {
    if draft
        .state()
        .lease_fields(lease)
        .checkpoint_warning
        .as_deref()
        .unwrap_or_default()
        == text
    {
        return;
    }
    if !text.is_empty() {
        // Tell the tenant that an invalid checkpoint was skipped.
        let reason = text.to_owned();
        draft.emit(Event::CheckpointPassedOver {
            lease,
            fence,
            step,
            reason,
        });
    }
    let (entity, mut fields) = (Entity::Lease(lease), Fields::default());
    fields.checkpoint_warning = Some(text.to_owned());
    draft.emit(Event::FieldsSet(Box::new(FieldsSet { entity, fields })));
}

/// Adds a holder beside `holder`, or drops `holder` itself. A checkpoint is lost with the last holder of any shard.
fn change_holders(
    draft: &mut Draft,
    lease: LeaseId,
    root: Chunk,
    holder: NodeId,
    added: Option<NodeId>,
) -> Result<(), Rejection> {
    let mut set = set_of(draft, lease)?;
    let status = |node: &NodeId| draft.state().status_of(*node);
    let shards = set.list.iter_mut().flat_map(|checkpoint| &mut checkpoint.shards);
    let shards = shards.chain(&mut set.uploads).chain(&mut set.outputs);
    for shard in shards.filter(|shard| shard.root == root && shard.holders.contains(&holder)) {
        shard
            .holders
            .retain(|node| *node != added.unwrap_or(holder) && status(node) != NodeStatus::Removed);
        shard.holders.sort_by_key(|node| status(node) != NodeStatus::Ready);
        shard.holders.truncate(HOLDERS_MAX - 1);
        shard.holders.extend(added);
        shard.holders.sort_unstable();
    }
    for files in [&mut set.uploads, &mut set.outputs] {
        files.retain(|shard| !shard.holders.is_empty());
    }
    let newest = set.list.last().map(|checkpoint| checkpoint.id);
    let lost = set.remove_checkpoints(|checkpoint| !checkpoint.is_held(|_| true));
    store(draft, lease, set);
    for checkpoint in lost {
        report_loss(draft, lease, checkpoint.step, Some(checkpoint.id) == newest);
    }
    Ok(())
}

/// Frees a replica. The log serializes releases, so two holders cannot each rely on the other's copy.
fn release(
    draft: &mut Draft,
    lease: LeaseId,
    root: Chunk,
    node: NodeId,
    verified: Option<NodeId>,
) -> Result<(), Rejection> {
    validate::cluster_version(draft.level(), version::ACCOUNTING, "releasing replicas")?;
    let (mut set, state) = (set_of(draft, lease)?, draft.state());
    let other = verified.filter(|other| *other != node && state.is_in_service(*other));
    let is_covered = |shard: &Shard| other.is_some_and(|other| shard.holders.contains(&other));
    let is_own = |shard: &&Shard| shard.root == root && shard.holders.contains(&node);
    if !set.shards().filter(is_own).all(is_covered) && !state.is_spare(lease, root) {
        return Err(Rejection::ReplicasNeeded {
            node,
            lease,
            others: 0,
            copying: state.can_hand_over(node),
        });
    }
    // A fallback that is lost with its last replica is not reported as corrupt.
    let remains = |holder: &NodeId| *holder != node && state.status_of(*holder) != NodeStatus::Removed;
    set.remove_checkpoints(|checkpoint| {
        checkpoint
            .shards
            .iter()
            .filter(is_own)
            .any(|shard| !shard.holders.iter().any(remains))
    });
    store(draft, lease, set);
    change_holders(draft, lease, root, node, None)
}

/// Migrates a lease as after a node fault, so that the workload's exit neither counts as a failure nor uses a retry.
fn evict(draft: &mut Draft, lease: LeaseId, fence: Fence, node: NodeId, cause: &str) -> Result<(), Rejection> {
    validate::cluster_version(draft.level(), version::ACCOUNTING, "disk evictions")?;
    check_writer(draft, node, lease, fence)?;
    if !draft.lease(lease)?.keeps_placement() {
        return Ok(());
    }
    let evictions = draft.state().lease_fields(lease).disk_evictions.unwrap_or(0) + 1;
    validate::within("disk evictions", evictions, 1..=DISK_EVICTIONS_MAX)?;
    let reason = format!("{cause} node {}", draft.node(node)?.spec.label);
    let mut fields = Fields::default();
    fields.disk_evictions = Some(evictions);
    super::fields::set(draft, Entity::Lease(lease), fields);
    let (epoch, avoid) = (fence.epoch, vec![node]);
    draft.emit(Event::PlacementAbandoned { lease, epoch, avoid });
    migrate(draft, lease, &reason);
    Ok(())
}

fn report_loss(draft: &mut Draft, lease: LeaseId, step: u64, was_newest: bool) {
    let Ok(found) = draft.lease(lease) else { return };
    let fence = found.checkpoint_fence();
    draft.emit(Event::CheckpointPassedOver {
        lease,
        fence: fence.unwrap_or_default(),
        step,
        reason: "every replica of one shard is corrupt or missing".to_owned(),
    });
    // Ranks that have restored the lost checkpoint must not run with ranks that restore the previous one.
    let restoring = fence.is_none() && found.placement.is_some() && found.end_reason().is_none();
    if was_newest && restoring {
        let (epoch, avoid) = (found.epoch, Vec::new());
        draft.emit(Event::PlacementAbandoned { lease, epoch, avoid });
        migrate(draft, lease, "its newest checkpoint is lost");
    }
}

fn delete(draft: &mut Draft, lease: LeaseId, id: Option<u64>) -> Result<(), Rejection> {
    let mut set = set_of(draft, lease)?;
    if set.expires.is_none() {
        return Err(Rejection::CheckpointsInUse { lease });
    }
    if set
        .remove_checkpoints(|checkpoint| id.is_none_or(|id| id == checkpoint.id))
        .is_empty()
    {
        return Err(Rejection::CheckpointUnknown { lease });
    }
    store(draft, lease, set);
    Ok(())
}

/// Discards the checkpoints after the one that a new placement restores: their steps will be written again.
pub(super) fn roll_back(draft: &mut Draft, lease: LeaseId) {
    let Ok(mut set) = set_of(draft, lease) else { return };
    let restored = draft
        .state()
        .restorable(&set)
        .ok()
        .flatten()
        .map(|checkpoint| checkpoint.id);
    set.list.retain(|checkpoint| Some(checkpoint.id) <= restored);
    store(draft, lease, set);
}

/// Returns the checkpoint that a new lease of `tenant` inherits from `source`. The lease keeps it even if the source's
/// checkpoints are deleted.
pub(super) fn inheritance(draft: &Draft, tenant: &TenantId, source: LeaseId) -> Result<CheckpointSet, Rejection> {
    let set = set_of(draft, source)?;
    let present = |node| draft.state().status_of(node) != NodeStatus::Removed;
    match set.list.into_iter().rfind(|checkpoint| checkpoint.is_held(present)) {
        Some(newest) if set.tenant == *tenant && draft.state().volume_by_id(source).is_none() => Ok(CheckpointSet {
            committed: set.committed,
            list: vec![newest],
            ..CheckpointSet::new(set.tenant)
        }),
        _ => Err(Rejection::CheckpointUnknown { lease: source }),
    }
}

/// Gives a lease the newest available checkpoint of `source`, if there is one.
pub(super) fn inherit(draft: &mut Draft, lease: LeaseId, source: LeaseId) -> Option<()> {
    let CheckpointSet { tenant, uploads, .. } = set_or_empty(draft, lease).ok()?;
    let set = inheritance(draft, &tenant, source).ok()?;
    store(draft, lease, CheckpointSet { uploads, ..set });
    Some(())
}

/// Moves a task's checkpoints to the lease that reruns it, so that they are billed once. `earlier` keeps its reference
/// if another lease reads it.
pub(super) fn take_over(draft: &mut Draft, lease: LeaseId, earlier: LeaseId) -> Option<()> {
    let mut earlier_set = set_of(draft, earlier).ok()?;
    let newest = inheritance(draft, &earlier_set.tenant, earlier).ok()?;
    let list = std::mem::take(&mut earlier_set.list);
    store(draft, lease, CheckpointSet { list, ..newest });
    if draft.state().direct_reader(earlier).is_none() {
        store(draft, earlier, earlier_set);
    }
    Some(())
}
