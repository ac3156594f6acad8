//! Workspaces, volumes and saved images as clients see them.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_base::gpus::percent;
use holdfast_client::wire::lease::{LeaseOrder, LeaseView};
use holdfast_client::wire::options::LeaseRequest;
use holdfast_client::wire::workspace::{FillView, RestartView, RollbackView, SnapshotView, VolumeState, VolumeView};
use holdfast_proto::checkpoint::ShardedCheckpoint;
use holdfast_proto::fields::Entity;
use holdfast_proto::id::{LeaseId, Name, TenantId};
use holdfast_proto::image::Image;
use holdfast_proto::lease::LeaseStatus;
use holdfast_proto::node::{NodeRole, NodeStatus};
use holdfast_proto::time::Timestamp;
use holdfast_proto::volume::{FINAL, OLD_IMAGE, RECOVERED, VolumeKind};
use holdfast_storage::machine::State;
use holdfast_storage::machine::volume::VolumeRef;

use crate::account::notice;
use crate::auth::Caller;
use crate::event::redact::{is_entitled, redact_start};
use crate::read::Reading;
use crate::stop_reason::{past_cause, stopped_because};
use crate::volume::{Defaults, age, node_name, unsaved};
use crate::{Api, archive, body, lease, link};

/// A node that does not respond delays a view by no more than this.
const FILL_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(1);

/// Data that takes a pass over the whole state, and is therefore gathered once per list.
struct Usage<'a> {
    readers: BTreeMap<LeaseId, Vec<LeaseId>>,
    over_quota: BTreeSet<&'a TenantId>,
}

impl<'a> Usage<'a> {
    fn of(state: &'a State, is_wanted: &dyn Fn(&TenantId) -> bool) -> Self {
        let mut readers = BTreeMap::<_, Vec<_>>::new();
        for lease in state.live_leases().filter(|lease| is_wanted(&lease.requested.tenant)) {
            for (_, volume) in state.mounted_by(lease.id()).filter(|(mount, _)| !mount.writable) {
                readers.entry(volume.id()).or_default().push(lease.id());
            }
        }
        let stored = state.stored(is_wanted).into_iter();
        let over =
            stored.filter_map(|(tenant, stored)| (stored.total() > state.storage_quota(tenant)?).then_some(tenant));
        Self {
            readers,
            over_quota: over.collect(),
        }
    }
}

pub(super) fn all(api: &Api, caller: &Caller, reading: &Reading, kind: VolumeKind) -> Vec<VolumeView> {
    let usage = Usage::of(&reading.state, &|tenant| caller.sees_common(tenant));
    let is_listed =
        |volume: &VolumeRef<'_>| volume.name.kind == kind && caller.sees_volume(&reading.state, volume.name);
    let listed = reading.state.volumes().filter(is_listed);
    listed
        .map(|volume| build(api, caller, reading, &usage, volume))
        .collect()
}

/// Builds one view. Unlike [`all`], also searches the archive for a workspace's last lease, and asks a node for its progress.
pub(super) async fn one(api: &Api, caller: &Caller, reading: &Reading, volume: VolumeRef<'_>) -> VolumeView {
    let usage = Usage::of(&reading.state, &|tenant| *tenant == volume.name.tenant);
    let mut view = build(api, caller, reading, &usage, volume);
    if let Some(id) = view
        .last_lease
        .filter(|_| view.lease.is_none() && view.kind == VolumeKind::Workspace)
        && let Ok(Some(archived)) = archive::find(api, caller, id).await
    {
        let lease = view.lease.insert(archived.view(&reading.state));
        let cause = notice::end_cause(archived.records()).map(past_cause);
        view.stopped_because = view
            .stopped_because
            .take()
            .or(cause)
            .or_else(|| stopped_because(&reading.state, lease));
    }
    let response = fill(api, &reading.state, volume, &view.readers).await;
    (view.files_local, view.fill) = (response == Some(None), response.flatten());
    let stalled = view.fill.as_ref().and_then(|fill| fill.error.as_ref());
    view.warnings
        .extend(stalled.map(|error| format!("its remaining files cannot be fetched now: {error}")));
    view
}

/// Asks the node of the volume's writer, or else that of its newest reader. `None` without a response about a running lease.
async fn fill(api: &Api, state: &State, volume: VolumeRef<'_>, readers: &[LeaseId]) -> Option<Option<FillView>> {
    let lease = state
        .writer_of(volume)
        .or_else(|| Some(state.leases.get(readers.last()?)?))?;
    let lease = Some(lease).filter(|lease| lease.status == LeaseStatus::Active)?;
    let node = lease
        .nodes()
        .next()
        .filter(|node| state.status_of(*node) == NodeStatus::Ready)?;
    let asked = api.jobs().ok()?.clone().fill(node, volume.id());
    tokio::time::timeout(FILL_TIMEOUT, asked).await.ok()?.ok()
}

fn build(api: &Api, caller: &Caller, reading: &Reading, usage: &Usage<'_>, volume: VolumeRef<'_>) -> VolumeView {
    let (state, name, record) = (&*reading.state, volume.name, volume.record);
    let (status, files) = (volume.status, volume.files);
    let is_workspace = name.kind == VolumeKind::Workspace;
    let mut start = Defaults::of(record).start;
    let next = body::parse_value::<LeaseRequest>(&start.clone().lease_request()).ok();
    if !is_entitled(caller, &name.tenant) {
        redact_start(&mut start);
    }
    let ownership = state.ownership(&Entity::Volume(name.clone()));
    // Private leases mount shared volumes too.
    let is_visible = |id: &LeaseId| caller.sees_lease(state, &name.tenant, *id);
    let last = status.writer.filter(is_visible).and_then(|id| state.leases.get(&id));
    let lease = last.map(|last| lease::view(state, last, reading.now));
    let workspace_lease = lease.as_ref().filter(|_| is_workspace);
    let readers = usage.readers.get(&volume.id()).cloned().unwrap_or_default();
    let unsaved = unsaved(state, volume, reading.now);
    let archive_bytes: u64 = files.uploads.iter().map(|archive| archive.bytes).sum();
    let links = next
        .as_ref()
        .map(|next| link::of_workspace(api, state, volume, &next.options));
    let view = VolumeView {
        root: record.on_root.as_ref().map(|shared| shared.root.clone()),
        home: record.on_root.as_ref().is_some_and(|shared| shared.home),
        restart: restart(state, volume),
        fill: None,
        files_local: false,
        node_lost: status.dirty.is_some() && state.unsaved_node(volume).is_none(),
        owner: ownership.owner.map(str::to_owned),
        shared: ownership.is_shared,
        name: name.name.clone(),
        tenant: name.tenant.clone(),
        kind: name.kind,
        state: state_of(state, volume, unsaved.is_some(), !readers.is_empty()),
        created_ms: record.created.0,
        image: record.image.as_ref().map(|image| image.name.clone()),
        last_lease: status.writer.filter(is_visible),
        gpus: gpus(state, workspace_lease, next.as_ref().map(|next| &next.order)),
        stopped_because: stopped_by_platform(state, volume).or_else(|| stopped_because(state, workspace_lease?)),
        lease,
        request: is_workspace.then_some(start),
        ssh: is_workspace
            .then(|| crate::ssh::command(state, &name.tenant, &name.name))
            .flatten(),
        links: links
            .filter(|_| is_workspace || !caller.is_member())
            .unwrap_or_default(),
        readers: readers.into_iter().filter(is_visible).collect(),
        bytes: status
            .measured_bytes
            .or(volume.head().map(|shard| shard.bytes))
            .unwrap_or(0),
        billed_bytes: state.volume_bytes(volume).saturating_add(archive_bytes),
        snapshot: status
            .head
            .and_then(|id| Some(snapshot(state, volume, volume.snapshot(id)?))),
        saved_ms: status.saved.0,
        dirty_on: status.dirty.map(|copy| node_name(state, copy.node)),
        unsaved,
        rollback: rollback(state, volume),
        recovered: recovered(volume),
        over_quota: usage.over_quota.contains(&name.tenant),
        deleted_at_ms: status.unpaid.as_ref().map(|unpaid| unpaid.deadline.0),
        mirror: record.mirror.clone(),
        mirrored: status.mirrored.clone(),
        notice: None,
        warnings: Vec::new(),
        as_of_ms: reading.now.0,
    };
    with_warnings(state, volume, view)
}

fn stopped_by_platform(state: &State, volume: VolumeRef<'_>) -> Option<String> {
    let (status, is_workspace) = (volume.status, volume.name.kind == VolumeKind::Workspace);
    let preempted = status.preempted.as_ref().filter(|_| is_workspace);
    let stopping = status.interruption.as_ref().filter(|last| last.stopped);
    (preempted.map(|why| format!("preempted: {why}"))).or(stopping.map(|last| state.describe_interruption(last)))
}

fn with_warnings(state: &State, volume: VolumeRef<'_>, mut view: VolumeView) -> VolumeView {
    if let Some(live) = view.lease.as_mut().filter(|lease| lease.end_reason.is_none()) {
        let lease = state.leases.get(&live.id);
        live.idle_reservation = lease.and_then(|lease| state.idle_beside(lease, Timestamp(view.as_of_ms)));
        view.notice = notice::attach(state, live.clone()).notice;
    }
    view.warnings = warnings(state, volume, &view);
    view
}

/// Returns the snapshots of files recovered from a lost node, except the current one.
fn recovered(volume: VolumeRef<'_>) -> Vec<u64> {
    let all = volume.files.list.iter().filter(|snapshot| snapshot.name == RECOVERED);
    all.map(|snapshot| snapshot.id)
        .filter(|id| Some(*id) != volume.status.head)
        .collect()
}

fn restart(state: &State, volume: VolumeRef<'_>) -> Option<RestartView> {
    let last = volume.status.interruption.as_ref()?;
    Some(RestartView::new(
        last.restarted?.0,
        state.describe_interruption(last),
        last.files_from.map(|from| from.0),
    ))
}

/// Says what a change of image has left behind, until the first stop on the new image.
fn left_behind(volume: VolumeRef<'_>) -> Option<String> {
    let (changed, snapshots, name) = (volume.record.image_id?, &volume.files.list, &volume.name.name);
    if snapshots
        .iter()
        .any(|snapshot| snapshot.name == FINAL && snapshot.id > changed)
    {
        return None;
    }
    let id = snapshots
        .iter()
        .rfind(|snapshot| snapshot.name == OLD_IMAGE && snapshot.id < changed)?
        .id;
    Some(format!(
        "its image was changed; installed packages and other files outside /workspace and /tmp stay in snapshot {id}, \
         which `holdfast workspace restore {name} {id}` brings back with its image"
    ))
}

fn rollback(state: &State, volume: VolumeRef<'_>) -> Option<RollbackView> {
    volume.status.rollback.map(|lost| RollbackView {
        node: node_name(state, lost.node),
        at_ms: lost.at.0,
        files_from_ms: lost.files_from.0,
    })
}

fn state_of(state: &State, volume: VolumeRef<'_>, is_unsaved: bool, is_read: bool) -> VolumeState {
    let is_workspace = volume.name.kind == VolumeKind::Workspace;
    let writer = state.writer_of(volume);
    match writer.map(|lease| state.reported_status(lease, state.applied.stamp)) {
        Some(_) if !is_workspace => VolumeState::InUse,
        Some(LeaseStatus::Pending | LeaseStatus::Migrating) => VolumeState::Queued,
        Some(LeaseStatus::Placed | LeaseStatus::Starting) => VolumeState::Starting,
        Some(LeaseStatus::Active) => VolumeState::Running,
        Some(LeaseStatus::Frozen) => VolumeState::Frozen,
        Some(LeaseStatus::Ending(_) | LeaseStatus::Ended(_)) => VolumeState::Stopping,
        None if is_unsaved => VolumeState::Unsaved,
        None if volume.status.dirty.is_some() => VolumeState::Saving,
        None if is_workspace => VolumeState::Stopped,
        None if is_read => VolumeState::InUse,
        None => VolumeState::Available,
    }
}

/// Describes a workspace's GPUs: those allocated, those requested while queued, or those configured for the next start.
fn gpus(state: &State, lease: Option<&LeaseView>, next: Option<&LeaseOrder>) -> Option<String> {
    let (count, models, share) = match lease.filter(|lease| lease.end_reason.is_none()) {
        Some(lease) if lease.devices > 0 => {
            let held = lease.members.iter().flat_map(|member| &member.devices);
            let models: BTreeSet<_> = held
                .filter_map(|id| Some(state.devices.get(id)?.device.model.clone()))
                .collect();
            (lease.devices, Vec::from_iter(models), lease.share_milli)
        }
        Some(lease) => (lease.devices_min, lease.models.clone(), lease.share_milli),
        None => (next?.devices, next?.models.clone(), next?.share_milli),
    };
    let models = Vec::from_iter(models.iter().map(Name::as_str)).join("|");
    let share = share.map(|milli| format!(":{}", percent(milli))).unwrap_or_default();
    Some(match count {
        0 => "none".to_owned(),
        _ if models.is_empty() => format!("{count}xany{share}"),
        _ => format!("{count}x{models}{share}"),
    })
}

pub(super) fn snapshot(state: &State, volume: VolumeRef<'_>, snapshot: &ShardedCheckpoint) -> SnapshotView {
    let holders = snapshot.shards.iter().flat_map(|shard| &shard.holders);
    let ready = holders
        .filter_map(|node| state.nodes.get(node))
        .filter(|node| node.status == NodeStatus::Ready);
    let (replicas, zones): (Vec<_>, BTreeSet<_>) = ready
        .map(|node| (node.spec.label.to_string(), node.spec.zone.to_string()))
        .unzip();
    let image = volume.image_of(Some(snapshot.id));
    let is_other = image.as_ref().map(Image::digest) != volume.record.image.as_ref().map(Image::digest);
    SnapshotView {
        image: is_other.then(|| image.map_or_else(|| "none".to_owned(), |image| image.name)),
        id: snapshot.id,
        kind: snapshot.name.clone(),
        taken_ms: snapshot.taken.0,
        bytes: snapshot.bytes,
        current: volume.status.head == Some(snapshot.id),
        replicas,
        zones: Vec::from_iter(zones),
    }
}

fn rollback_warning(state: &State, volume: VolumeRef<'_>) -> Option<String> {
    let lost = volume.status.rollback?;
    let (node, from) = (node_name(state, lost.node), lost.files_from);
    Some(
        match (&volume.status.rollback_cause, volume.status.rollback_node_lost) {
            (Some(cause), _) => {
                format!("changes since {from} were discarded on node {node}; they could not be saved: {cause}")
            }
            _ if volume.head().is_some_and(|head| !state.is_stored(head)) => {
                format!("the files on node {node} were lost, and no node has the snapshot to roll back to")
            }
            (None, Some(at)) => {
                let age = age(from, at);
                format!("node {node} was lost; files were rolled back to {from}, {age} before it was declared lost")
            }
            (None, None) => format!("the files on node {node} were lost, and rolled back to {from}"),
        },
    )
}

fn warnings(state: &State, volume: VolumeRef<'_>, view: &VolumeView) -> Vec<String> {
    let unpaid = |at| {
        format!(
            "it will be deleted at {} unless the tenant pays; see `holdfast balance`",
            Timestamp(at)
        )
    };
    let mut warnings = Vec::from_iter(view.deleted_at_ms.map(unpaid));
    warnings.extend(view.unsaved.iter().chain(&volume.status.warning).cloned());
    warnings.extend(rollback_warning(state, volume));
    let inherited = volume.status.rollback.and(volume.status.rollback_warning.as_ref());
    warnings.extend(inherited.map(|warning| format!("check the restored files; {warning}")));
    warnings.extend(left_behind(volume));
    warnings.extend(
        state
            .root_of(volume)
            .and_then(|(root, _)| crate::shared_root::unavailable(state, root)),
    );
    let parents = volume
        .files
        .list
        .iter()
        .filter_map(|snapshot| snapshot.contents.as_ref()?.parent);
    // Starting it again, or restoring the snapshot, answers the warning.
    let is_new = |id: &&u64| {
        volume.status.writer.is_none_or(|last| last.index < **id) && parents.clone().all(|parent| parent != **id)
    };
    warnings.extend(view.recovered.iter().filter(is_new).map(|id| view.recovery_advice(*id)));
    let mut storage_nodes = state.present_nodes().filter(|node| node.spec.role != NodeRole::Witness);
    match view.snapshot.as_ref().map_or(&[][..], |head| &head.replicas) {
        [] if volume.status.head.is_some() => warnings.push("its snapshot has no reachable replica".to_owned()),
        [node] if storage_nodes.nth(1).is_some() => {
            warnings.push(format!("its snapshot has only one replica, on {node}"))
        }
        _ => {}
    }
    if view.mirrored.as_ref().is_some_and(|mirrored| mirrored.error.is_some()) {
        warnings.push("its mirror cannot be updated".to_owned());
    }
    if view.over_quota {
        warnings.push("the tenant is over its storage quota; see `holdfast storage show`".to_owned());
    }
    let idle = view.lease.as_ref().and_then(|lease| lease.idle_reservation);
    warnings.extend(idle.map(|id| format!("it pays for its GPUs although {id} has idle ones")));
    let notice = view.notice.as_ref();
    warnings.extend(notice.map(|notice| format!("its lease will be stopped at {}: {}", notice.stop, notice.cause)));
    warnings
}
