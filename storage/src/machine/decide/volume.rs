//! Decides tenants' commands about volumes, workspaces and saved images.

mod image;
pub(super) mod interruption;
mod mirror;
pub(super) mod mount;
mod rename;
pub(super) mod shared;
mod snapshot;
pub(super) mod unpaid;

use holdfast_proto::billing::account::Cause;
use holdfast_proto::checkpoint::ShardedCheckpoint;
use holdfast_proto::checkpoint::{CheckpointSet, Shard};
use holdfast_proto::fields::{Entity, Fields};
use holdfast_proto::id::{LeaseId, Name, ProjectId};
use holdfast_proto::image::Image;
use holdfast_proto::job::split_url;
use holdfast_proto::rejection::Rejection;
use holdfast_proto::version;
use holdfast_proto::volume::{
    COPIED, INCONSISTENT, NewSnapshot, RECOVERED, REQUEST_BYTES_MAX, VOLUMES_MAX, Volume, VolumeAction, VolumeKind,
    VolumeName, VolumeProblem, VolumeSource, VolumeStatus,
};

use super::super::State;
use super::super::billing::funds::Spender;
use super::super::draft::Draft;
use super::super::volume::{VolumeRef, history};
use super::{checkpoint, fields, validate};

/// A pending change to a volume.
struct Change {
    name: VolumeName,
    record: Volume,
    status: VolumeStatus,
    files: CheckpointSet,
}

impl Change {
    fn of(volume: VolumeRef<'_>) -> Self {
        Self {
            name: volume.name.clone(),
            record: volume.record.clone(),
            status: volume.status.clone(),
            files: volume.files.clone(),
        }
    }

    /// Emits an event for each part that differs.
    fn emit(mut self, draft: &mut Draft) {
        self.drop_unused_images();
        let (id, [mut record, mut files, mut status]) = (self.record.id(), <[Fields; 3]>::default());
        record.volume = Some(Box::new(self.record));
        (files.checkpoints, files.snapshots_of) = (Some(Box::new(self.files)), Some(Box::new(self.name.clone())));
        status.volume_status = Some(Box::new(self.status));
        fields::set(draft, Entity::Volume(self.name.clone()), record);
        fields::set(draft, Entity::Checkpoints(id), files);
        fields::set(draft, Entity::Volume(self.name), status);
    }
}

pub(super) fn decide(
    draft: &mut Draft,
    project: Option<&ProjectId>,
    name: &VolumeName,
    action: &VolumeAction,
) -> Result<(), Rejection> {
    validate::cluster_version(draft.level(), version::WORKSPACES, "workspaces and volumes")?;
    if let VolumeAction::Create { image, request, source } = action {
        return create(draft, project, name, image.as_ref(), request, source.as_ref());
    }
    if let VolumeAction::CreateShared { root, home, key } = action {
        return shared::create(draft, project, name, (root.as_ref(), *home, *key));
    }
    change(draft, name, action)
}

fn change(draft: &mut Draft, name: &VolumeName, action: &VolumeAction) -> Result<(), Rejection> {
    let (state, volume) = (draft.state(), draft.state().volume(name)?);
    let mut change = Change::of(volume);
    match action {
        VolumeAction::Create { .. } | VolumeAction::CreateShared { .. } => unreachable!("decided by the caller"),
        VolumeAction::Measure(size) => return shared::measure(draft, name, size),
        VolumeAction::Report(copy, report) => return snapshot::report(draft, name, *copy, report),
        VolumeAction::Delete => {
            check_unused(state, volume)?;
            remove(draft, name);
            return Ok(());
        }
        _ if volume.record.on_root.is_some() => return Err(volume.conflict(VolumeProblem::Shared)),
        VolumeAction::Rename(to) => return rename::decide(draft, name, to),
        VolumeAction::SetImage { image, request } => {
            change.record.request = checked_request(request)?;
            change.set_image(draft, volume, image)?;
        }
        VolumeAction::SetRequest(request) => change.record.request = checked_request(request)?,
        VolumeAction::SetMirror(mirror) => {
            validate::text("mirror", mirror.as_deref().unwrap_or_default())?;
            if let Some(url) = mirror.as_ref().filter(|url| split_url(url).is_none()) {
                return Err(validate::out_of_range("mirror", url, "s3://BUCKET/PREFIX"));
            }
            change.record.mirror.clone_from(mirror);
            // Setting the same URL again triggers a comparison and repair of the bucket.
            change.status.mirrored = None;
        }
        VolumeAction::ReportMirror(node, url, outcome) => {
            change.status.mirrored = Some(mirror::report(draft, volume, *node, url, outcome)?)
        }
        VolumeAction::RestoreArchive(shard) => {
            let restored = mirror::archive(draft, volume, shard)?;
            change.files.uploads.retain(|other| other.root != restored.root);
            change.files.uploads.push(restored);
        }
        VolumeAction::DeleteSnapshots(only) => {
            only.map_or(Ok(()), |id| check_unused_snapshot(state, volume, id))?;
            let snapshots_in_use = change.snapshots_in_use(state);
            history::prune(&mut change.files.list, |id| {
                snapshots_in_use.contains(&id) || only.is_some_and(|only| only != id)
            });
        }
        VolumeAction::Restore(id) => {
            check_no_writer(state, volume)?;
            stored_shard(state, volume, *id)?;
            // Discard an over-limit working copy: it could never be saved as a recovered snapshot.
            if std::mem::take(&mut change.status.over_limit) {
                (change.status.dirty, change.status.failure) = (None, None);
            }
            change.supersede(draft);
            change.replace_head(draft, *id);
        }
        VolumeAction::RequestSnapshot if volume.status.dirty.is_some() => change.status.requested_index = draft.index(),
        VolumeAction::RequestSnapshot => {}
        VolumeAction::Import(id, snapshot) => {
            check_import(draft, volume, *id, snapshot)?;
            change.supersede(draft);
            change.replace_head(draft, draft.index());
            change.add(draft, snapshot, COPIED, draft.at());
        }
    }
    change.emit(draft);
    Ok(())
}

/// Stores the snapshots of an attached disk. The newest that a node holds becomes current, unless a lease has written since.
pub(super) fn attach(draft: &mut Draft, name: &VolumeName, files: CheckpointSet) -> Result<(), Rejection> {
    let (state, volume) = (draft.state(), draft.state().volume(name)?);
    let mut change = Change {
        files,
        ..Change::of(volume)
    };
    change.omit_layers_of_unknown_images();
    let status = volume.status;
    let is_unwritten = status.dirty.is_none_or(|copy| !state.nodes.contains_key(&copy.node));
    // A snapshot's ID is a log index. One from before `saved_index` was undone by a restore.
    let is_current = |snapshot: &&ShardedCheckpoint| {
        Some(snapshot.id) > status.head.max(Some(status.saved_index))
            && snapshot.is_held(|holder| state.nodes.contains_key(&holder))
            && ![RECOVERED, INCONSISTENT].contains(&snapshot.name.as_str())
    };
    if let Some(newest) = change.files.list.iter().rfind(is_current).filter(|_| is_unwritten) {
        let (id, taken) = (newest.id, newest.taken);
        change.supersede(draft);
        change.replace_head(draft, id);
        (change.status.saved, change.status.saved_index) = (taken.min(draft.at()), id);
    }
    change.emit(draft);
    Ok(())
}

/// Checks the size of a workspace's launch defaults, which are opaque JSON here.
fn checked_request(request: &str) -> Result<String, Rejection> {
    validate::within("bytes of the request", request.len(), 0..=REQUEST_BYTES_MAX).map(|()| request.to_owned())
}

/// Checks the name, the project and the tenant's number of volumes.
fn check_new(draft: &Draft, project: Option<&ProjectId>, name: &VolumeName) -> Result<(), Rejection> {
    check_name(draft, name)?;
    let count = draft
        .state()
        .volumes()
        .filter(|other| other.name.tenant == name.tenant)
        .count();
    validate::within(
        "number of volumes, workspaces and saved images",
        count + 1,
        0..=VOLUMES_MAX,
    )?;
    project.map_or(Ok(()), |project| validate::name(draft.level(), "project", project))
}

fn create(
    draft: &mut Draft,
    project: Option<&ProjectId>,
    name: &VolumeName,
    image: Option<&Image>,
    request: &str,
    source: Option<&VolumeSource>,
) -> Result<(), Rejection> {
    check_new(draft, project, name)?;
    let (state, mut record, mut status) = (draft.state(), Volume::default(), VolumeStatus::default());
    (record.index, record.created, record.project) = (draft.index(), draft.at(), project.cloned());
    (record.image, record.request, status.saved) = (image.cloned(), checked_request(request)?, draft.at());
    if let Some(image) = image {
        image::check(draft, image, name.kind != VolumeKind::Volume && source.is_none())?;
    }
    let (mut copied, mut warning, mut omits_layer) = (None, None, false);
    if let Some(source) = source {
        let original = state.volume(&VolumeName::new(&name.tenant, source.kind, &source.name))?;
        if original.record.on_root.is_some() {
            return Err(original.conflict(VolumeProblem::Shared));
        }
        if (source.kind == VolumeKind::Volume) != (name.kind == VolumeKind::Volume) {
            return Err(validate::out_of_range(
                "source",
                original.name,
                "a volume only if the copy is one",
            ));
        }
        record.image = original.image_of(source.snapshot);
        if let Some(id) = source.snapshot.or(original.status.head) {
            copied = Some(stored_shard(state, original, id)?);
            warning = snapshot::warning_of(&original.files.list, id);
            omits_layer = original.omits_layer(id);
            // An image is never saved again, so it would be billed for the omitted layer for ever.
            if omits_layer && name.kind == VolumeKind::Image {
                let allowed = "one that was saved since the change of image; start the workspace first";
                return Err(validate::out_of_range("snapshot", id, allowed));
            }
        }
    }
    check_growth(
        state,
        name,
        (project, draft.owner.as_deref()),
        copied.map_or(0, |shard| shard.bytes),
    )?;
    let mut files = CheckpointSet::new(name.tenant.clone());
    files
        .uploads
        .extend(record.image.iter().flat_map(|image| image.archive.clone()));
    let mut change = Change {
        name: name.clone(),
        record,
        status,
        files,
    };
    if let Some(shard) = copied.cloned() {
        change.replace_head(draft, draft.index());
        change.status.warning = warning;
        let copy = NewSnapshot {
            shard,
            parent: None,
            shared_bytes: 0,
        };
        change.add(draft, &copy, COPIED, draft.at());
        change.annotate(draft.index(), |contents| contents.omits_layer = omits_layer);
    }
    change.emit(draft);
    Ok(())
}

fn check_name(draft: &Draft, name: &VolumeName) -> Result<(), Rejection> {
    draft.tenant(&name.tenant)?;
    validate::name(draft.level(), "name", &name.name)?;
    // Commands accept a volume name or a lease ID in the same argument.
    if name.name.as_str().parse::<LeaseId>().is_ok() {
        return Err(validate::out_of_range(
            "name",
            &name.name,
            "something other than a lease ID",
        ));
    }
    let collides = |other: &VolumeName| {
        (&other.tenant, &other.name) == (&name.tenant, &name.name)
            && (other.kind == VolumeKind::Image) == (name.kind == VolumeKind::Image)
    };
    let existing = draft.state().volumes().find(|volume| collides(volume.name));
    existing.map_or(Ok(()), |existing| Err(existing.conflict(VolumeProblem::Exists)))
}

/// Returns the files of a snapshot that a node still has.
fn stored_shard<'a>(state: &State, volume: VolumeRef<'a>, id: u64) -> Result<&'a Shard, Rejection> {
    match volume.shard(id) {
        Some(shard) if state.is_stored(shard) => Ok(shard),
        None if volume.status.head != Some(id) => Err(volume.conflict(VolumeProblem::SnapshotUnknown(id))),
        _ => Err(volume.conflict(VolumeProblem::SnapshotLost(id))),
    }
}

fn check_quota(state: &State, name: &VolumeName, added_bytes: u64) -> Result<(), Rejection> {
    let Some(quota) = state.storage_quota(&name.tenant) else {
        return Ok(());
    };
    let needed = state.stored_by(&name.tenant).total().saturating_add(added_bytes);
    let (volume, problem) = (Box::new(name.clone()), Box::new(VolumeProblem::Quota(needed, quota)));
    (needed <= quota)
        .then_some(())
        .ok_or(Rejection::VolumeConflict { volume, problem })
}

/// Checks that a tenant may store more, and can pay for it.
fn check_growth(state: &State, name: &VolumeName, spender: Spender<'_>, bytes: u64) -> Result<(), Rejection> {
    let is_free = state.current_policy().storage_micros_per_gb_month == 0;
    let blocked = |cause: Cause| {
        Err(Rejection::AccountBlocked {
            tenant: name.tenant.clone(),
            cause,
        })
    };
    // Money that is held for a reservation pays for the files of its workspaces too.
    let is_held = |cause: &Cause| {
        let (tenant, now) = (&name.tenant, state.applied.stamp);
        *cause == Cause::Funds
            && state.standing_reservations(tenant).next().is_some()
            && state
                .cover(tenant, &state.funds_of(tenant, now))
                .is_some_and(|cover| cover > state.rounding_allowance(tenant))
    };
    state
        .blocked(&name.tenant, spender, is_free)
        .and_then(|cause| match is_held(&cause) {
            true => state.is_over_budget(&name.tenant, spender).then_some(Cause::Budget),
            false => Some(cause),
        })
        .map_or_else(|| check_quota(state, name, bytes), blocked)
}

fn check_import(draft: &Draft, volume: VolumeRef<'_>, id: LeaseId, snapshot: &NewSnapshot) -> Result<(), Rejection> {
    let state = draft.state();
    check_no_writer(state, volume)?;
    if let Some(node) = state.unsaved_node(volume) {
        return Err(volume.conflict(VolumeProblem::Unsaved(draft.node(node)?.spec.label.clone())));
    }
    if (id, snapshot.parent) != (volume.id(), volume.status.head) {
        return Err(volume.conflict(VolumeProblem::Superseded));
    }
    checkpoint::check_holders(draft, &snapshot.shard)?;
    let added = snapshot.shard.bytes.saturating_sub(snapshot.shared_bytes);
    state.check_upload(volume, added)
}

fn check_no_writer(state: &State, volume: VolumeRef<'_>) -> Result<(), Rejection> {
    let Some(writer) = state.writer_of(volume) else {
        return Ok(());
    };
    Err(volume.conflict(match (writer.end_reason(), volume.name.kind) {
        (Some(_), _) => VolumeProblem::Stopping(writer.id()),
        (None, VolumeKind::Volume) => VolumeProblem::Written(writer.id()),
        (None, _) => VolumeProblem::Started(writer.id()),
    }))
}

pub(super) fn check_unused(state: &State, volume: VolumeRef<'_>) -> Result<(), Rejection> {
    check_no_writer(state, volume)?;
    let tenant = &volume.name.tenant;
    // A service that is scaled to zero has no lease.
    for (name, service) in state.services_of(tenant) {
        let is_active = |number| {
            number == service.status.revision || [service.status.stable, service.fallback()].contains(&Some(number))
        };
        let revisions = service.revisions.iter().filter(|revision| is_active(revision.number));
        let mut mounts = revisions
            .flat_map(|revision| &revision.template.fields.mounts)
            .flatten();
        if mounts.any(|mount| mount.of(tenant) == *volume.name) {
            return Err(volume.conflict(VolumeProblem::Served(name.name.clone())));
        }
    }
    let reader = state.readers_of(volume.name).next();
    reader.map_or(Ok(()), |(lease, _)| Err(volume.conflict(VolumeProblem::Read(lease))))
}

/// The snapshots that services' revisions mount, each with its service.
fn service_snapshots<'a>(state: &'a State, volume: &'a VolumeName) -> impl Iterator<Item = (&'a Name, u64)> {
    state.services_of(&volume.tenant).flat_map(move |(name, service)| {
        let mounts = service
            .revisions
            .iter()
            .flat_map(|revision| &revision.template.fields.mounts)
            .flatten();
        mounts
            .filter(|mount| mount.of(&volume.tenant) == *volume)
            .filter_map(|mount| Some((&name.name, mount.snapshot?)))
    })
}

fn check_unused_snapshot(state: &State, volume: VolumeRef<'_>, id: u64) -> Result<(), Rejection> {
    let problem = match state.readers_of(volume.name).find(|(_, read)| *read == Some(id)) {
        _ if volume.snapshot(id).is_none() => VolumeProblem::SnapshotUnknown(id),
        _ if volume.status.head == Some(id) => VolumeProblem::SnapshotCurrent(id),
        Some((lease, _)) => VolumeProblem::Read(lease),
        None if let Some((service, _)) = service_snapshots(state, volume.name).find(|(_, read)| *read == id) => {
            VolumeProblem::Served(service.clone())
        }
        None => return Ok(()),
    };
    Err(volume.conflict(problem))
}

/// Deletes a volume with its snapshots.
pub(super) fn remove(draft: &mut Draft, name: &VolumeName) {
    let Ok(volume) = draft.state().volume(name) else { return };
    assert!(
        draft.state().writer_of(volume).is_none(),
        "{name} is deleted under its writer"
    );
    let (mut change, mut record, mut removal) = (Change::of(volume), Volume::default(), Fields::default());
    (record.index, record.created, record.deleted) = (change.record.index, change.record.created, true);
    removal.volume = Some(Box::new(record));
    if let Some(on_root) = &change.record.on_root {
        shared::queue_removal(draft, on_root);
    }
    change.files = CheckpointSet::new(name.tenant.clone());
    change.files.expires = Some(draft.at());
    change.emit(draft);
    fields::set(draft, Entity::Volume(name.clone()), removal);
}
