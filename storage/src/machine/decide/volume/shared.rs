//! Decides shared roots and their volumes: creation, home directories, sizes and deletion.

use std::path::Path;

use holdfast_proto::billing::account::Cause;
use holdfast_proto::checkpoint::CheckpointSet;
use holdfast_proto::command::{Command, CreateLease};
use holdfast_proto::fields::{Entity, Fields};
use holdfast_proto::id::{LeaseId, Name, NodeId, ProjectId};
use holdfast_proto::job::relative_parts;
use holdfast_proto::lease::LeaseKind;
use holdfast_proto::rejection::Rejection;
use holdfast_proto::version::RELEASE_0_4;
use holdfast_proto::volume::shared::{
    DELETED_MAX, Measurement, ROOTS_MAX, RootAction, SharedAccess, SharedRoot, SharedVolume,
};
use holdfast_proto::volume::{Mount, Volume, VolumeName, VolumeProblem, VolumeStatus};

use super::snapshot::OVER_QUOTA_BYTES;
use super::{Change, check_growth, check_new, check_quota};
use crate::machine::State;
use crate::machine::decide::{fields, owner, settle, validate};
use crate::machine::draft::Draft;
use crate::machine::volume::VolumeRef;

impl State {
    /// Checks that a volume's tenant may store this much more in it, and can pay for it.
    ///
    /// # Errors
    /// When the tenant is blocked, or would exceed its quota.
    #[doc(hidden)]
    pub fn check_upload(&self, volume: VolumeRef<'_>, bytes: u64) -> Result<(), Rejection> {
        let spender = (volume.record.project.as_ref(), self.owner_of(volume.record.index));
        check_growth(self, volume.name, spender, bytes)
    }
}

/// Returns the named root, or else the only one.
fn find_root<'a>(state: &'a State, name: Option<&Name>) -> Result<(&'a Name, &'a SharedRoot), Rejection> {
    let roots = state.shared_roots();
    let found = match name {
        Some(name) => roots.get_key_value(name),
        None => roots.first_key_value().filter(|_| roots.len() == 1),
    };
    found.ok_or_else(|| {
        let allowed = match Vec::from_iter(roots.keys().map(Name::as_str)).join(", ") {
            none if none.is_empty() => "one that an operator has named with `holdfast shared-root create`".to_owned(),
            names => format!("one of {names}"),
        };
        validate::out_of_range("shared root", name.map_or("missing", Name::as_str), &allowed)
    })
}

fn store_root(draft: &mut Draft, name: &Name, root: Option<SharedRoot>) {
    let mut roots = draft.state().shared_roots().clone();
    roots.remove(name);
    roots.extend(root.map(|root| (name.clone(), root)));
    fields::change(draft, Entity::Cluster, |fields| fields.shared_roots = Some(roots));
}

/// Only a node that offers a root may report on it.
fn check_reporter(state: &State, node: NodeId, root: &SharedRoot) -> Result<(), Rejection> {
    state.mount_problem(node, &root.directory()).map_or(Ok(()), |_| {
        Err(validate::out_of_range("node", node, "one that offers the shared root"))
    })
}

pub(in crate::machine::decide) fn decide_root(
    draft: &mut Draft,
    name: &Name,
    action: &RootAction,
) -> Result<(), Rejection> {
    validate::cluster_version(draft.level(), RELEASE_0_4, "shared roots")?;
    let state = draft.state();
    let root = match action {
        RootAction::Set(given) => {
            check_root(state, name, given)?;
            let mut root = state.shared_roots().get(name).unwrap_or(given).clone();
            (root.path, root.quota_command) = (given.path.clone(), given.quota_command.clone());
            Some(root)
        }
        RootAction::Purged(node, directory) => {
            let mut root = find_root(state, Some(name))?.1.clone();
            check_reporter(state, *node, &root)?;
            root.deleted.retain(|other| other != directory);
            Some(root)
        }
        _ => {
            let (_, root) = find_root(state, Some(name))?;
            if let Some(VolumeRef { name: volume, .. }) = state.volumes_on(name).next() {
                let allowed = format!("empty, but it has volume {} of tenant {}", volume.name, volume.tenant);
                return Err(validate::out_of_range("shared root", name, &allowed));
            }
            if let Some(directory) = root.deleted.first().filter(|_| state.nodes_offering(root).count() > 0) {
                let allowed = format!("empty, but a node is still removing {directory}");
                return Err(validate::out_of_range("shared root", name, &allowed));
            }
            None
        }
    };
    store_root(draft, name, root);
    Ok(())
}

fn check_root(state: &State, name: &Name, root: &SharedRoot) -> Result<(), Rejection> {
    validate::name(state.cluster.level, "shared root", name)?;
    // Nodes report the longer path.
    validate::text("path", &root.directory())?;
    for (field, path) in [
        ("path", Some(&root.path)),
        ("quota command", root.quota_command.as_ref()),
    ] {
        let Some(path) = path else { continue };
        validate::text(field, path)?;
        if path.strip_prefix('/').and_then(relative_parts).is_none() {
            return Err(validate::out_of_range(field, path, "an absolute path without `..`"));
        }
    }
    let others = state.shared_roots().keys().filter(|other| *other != name).count();
    validate::within("number of shared roots", others + 1, 0..=ROOTS_MAX)
}

pub(super) fn create(
    draft: &mut Draft,
    project: Option<&ProjectId>,
    name: &VolumeName,
    (root, home, key): (Option<&Name>, bool, u64),
) -> Result<(), Rejection> {
    validate::cluster_version(draft.level(), RELEASE_0_4, "shared volumes")?;
    check_new(draft, project, name)?;
    let (state, user, prefix) = (draft.state(), draft.owner.as_deref(), format!("{}/", name.tenant));
    let (root_name, root) = find_root(state, root)?;
    let deleted = root.deleted.iter().filter(|other| other.starts_with(&prefix)).count();
    validate::within(
        "number of volumes that are still being deleted",
        deleted,
        0..=DELETED_MAX,
    )?;
    if let Some(first) = state.home_of(&name.tenant, user).filter(|_| home) {
        let problem = Box::new(VolumeProblem::SecondHome(first.name.name.clone()));
        let volume = Box::new(name.clone());
        return Err(Rejection::VolumeConflict { volume, problem });
    }
    check_growth(state, name, (project, user), 0)?;
    let (mut record, mut status) = (Volume::default(), VolumeStatus::default());
    (record.index, record.created, record.project) = (draft.index(), draft.at(), project.cloned());
    let directory = format!("{prefix}{}-{}-{key:x}", name.name, record.index);
    record.on_root = Some(SharedVolume::new(root_name.clone(), directory, home));
    (status.saved, status.measured_bytes) = (draft.at(), Some(0));
    let (name, files) = (name.clone(), CheckpointSet::new(name.tenant.clone()));
    Change {
        name,
        record,
        status,
        files,
    }
    .emit(draft);
    Ok(())
}

/// Rejects sharing a resource while one of its leases has a home directory, which its owner never chose to mount.
pub(in crate::machine::decide) fn check_share(state: &State, entity: &Entity) -> Result<(), Rejection> {
    let has_home = |id: &LeaseId| {
        let mut mounts = state.mounts_of(*id).iter();
        mounts.any(|mount| mount.access == Some(SharedAccess::Home))
            && state.parent_resource(*id).unwrap_or(Entity::Lease(*id)) == *entity
    };
    match state.live_leases().map(|lease| lease.id()).find(has_home) {
        Some(id) => {
            let allowed = "stopped first, or every member could open its owner's home directory";
            Err(validate::out_of_range(&id.to_string(), "still active", allowed))
        }
        None => Ok(()),
    }
}

/// Makes a home directory that changes hands an ordinary shared volume, so that it does not become its new owner's home.
pub(in crate::machine::decide) fn end_home(draft: &mut Draft, name: &VolumeName) {
    let Ok(mut change) = draft.state().volume(name).map(Change::of) else {
        return;
    };
    if let Some(shared) = change.record.on_root.as_mut().filter(|shared| shared.home) {
        shared.home = false;
        change.emit(draft);
    }
}

/// Has a node remove the files of a volume that is being deleted.
pub(super) fn queue_removal(draft: &mut Draft, shared: &SharedVolume) {
    let mut root = draft.state().shared_roots().get(&shared.root).cloned();
    assert!(root.is_some(), "shared root {} was deleted with volumes", shared.root);
    root.iter_mut()
        .for_each(|root| root.deleted.push(shared.directory.clone()));
    store_root(draft, &shared.root, root);
}

/// Records a size. While the tenant is over its quota, the writers of a volume that keeps growing are stopped.
pub(super) fn measure(draft: &mut Draft, name: &VolumeName, size: &Measurement) -> Result<(), Rejection> {
    let (state, volume) = (draft.state(), draft.state().volume(name)?);
    let found = state
        .root_of(volume)
        .filter(|(_, shared)| shared.directory == size.directory);
    let (root, _) = found.ok_or_else(|| volume.conflict(VolumeProblem::Superseded))?;
    check_reporter(state, size.node, root)?;
    validate::text("warning", size.warning.as_deref().unwrap_or_default())?;
    let (mut change, before) = (Change::of(volume), state.volume_bytes(volume));
    let is_over = state.shared_limit(volume).is_some_and(|limit| size.bytes > limit);
    let bytes_max = volume
        .status
        .bytes_max
        .unwrap_or(before.saturating_add(OVER_QUOTA_BYTES));
    change.status.bytes_max = is_over.then_some(bytes_max);
    (change.status.measured_bytes, change.status.warning) = (Some(size.bytes), size.warning.clone());
    let writes = |mount: &Mount| mount.may_write() && mount.of(&name.tenant) == *name;
    let stopped = state.placed_leases().filter(|lease| {
        is_over
            && size.bytes > bytes_max.max(before)
            && lease.requested.tenant == name.tenant
            && state.mounts_of(lease.id()).iter().any(writes)
    });
    let stopped = Vec::from_iter(stopped.map(|lease| lease.id()));
    change.emit(draft);
    for lease in stopped {
        settle::end_unpaid(draft, lease, Cause::Storage);
    }
    Ok(())
}

/// Checks a mount that is of a shared volume, or claims to be.
pub(super) fn check_mount(
    state: &State,
    volume: VolumeRef<'_>,
    mount: &Mount,
    create: &CreateLease,
) -> Result<(), Rejection> {
    if volume.record.on_root.is_none() || mount.access.is_none() || mount.writable {
        let given = "mounted as another kind of volume";
        return Err(validate::out_of_range(
            &volume.name.to_string(),
            given,
            "mounted as what it is",
        ));
    }
    // An instance over the quota gets the volume read-only, so that its service stays up.
    let is_exempt = create.kind == LeaseKind::Service || state.may_clean_up(&create.tenant, &create.request);
    match mount.may_write() && !is_exempt {
        true => check_quota(state, volume.name, 0),
        false => Ok(()),
    }
}

/// Gives a new lease its owner's home directory. A shared workspace, service or array gets none, because colleagues
/// choose what runs in it.
pub(in crate::machine::decide) fn add_home(draft: &Draft, command: &Command, fields: &mut Fields) {
    let create = match command {
        Command::CreateLease(create) => &**create,
        Command::CreateLeaseWith(create) => &create.lease,
        _ => return,
    };
    let (state, tenant) = (draft.state(), &create.tenant);
    let Some(home) = state.home_of(tenant, draft.owner.as_deref()) else {
        return;
    };
    let service = create.label.clone().filter(|_| create.kind == LeaseKind::Service);
    let service = service.map(|name| Entity::Service(tenant.clone(), name));
    let parent = service.or_else(|| owner::parent(state, command, fields));
    let target = format!("/home/{}", home.name.name);
    let named = fields.mounts.iter().flatten().filter(|other| !other.is_root());
    let host_paths = fields
        .job
        .iter()
        .flat_map(|job| &job.volumes)
        .map(|other| &other.target);
    let is_taken =
        (named.map(|other| &other.target).chain(host_paths)).any(|other| Path::new(&target).starts_with(other));
    if !is_taken && parent.is_none_or(|parent| !state.ownership(&parent).is_shared) {
        let mount = Mount::shared(home.name.name.clone(), target, SharedAccess::Home);
        fields.mounts.get_or_insert_default().push(mount);
    }
}
