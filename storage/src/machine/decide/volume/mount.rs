//! Validates a lease's mounts, and transfers write access to its volumes from one attempt to the next.

use holdfast_proto::command::CreateLease;
use holdfast_proto::fields::Fields;
use holdfast_proto::id::{Fence, LeaseId, NodeId, TenantId};
use holdfast_proto::image::Image;
use holdfast_proto::job::{Job, PATHS_MAX, is_mount_point, relative_parts};
use holdfast_proto::lease::{Isolation, LeaseKind};
use holdfast_proto::rejection::Rejection;
use holdfast_proto::volume::{Mount, SNAPSHOTS_MAX, VolumeKind, VolumeProblem, WorkingCopy};

use super::{Change, check_no_writer, check_quota, stored_shard};
use crate::machine::State;
use crate::machine::decide::validate;
use crate::machine::draft::Draft;
use crate::machine::volume::VolumeRef;

fn require(is_valid: bool, volume: VolumeRef<'_>, given: &str, allowed: &str) -> Result<(), Rejection> {
    is_valid
        .then_some(())
        .ok_or_else(|| validate::out_of_range(&volume.name.to_string(), given, allowed))
}

pub(in crate::machine::decide) fn check(draft: &Draft, create: &CreateLease, fields: &Fields) -> Result<(), Rejection> {
    let Some(mounts) = &fields.mounts else { return Ok(()) };
    let (state, job) = (draft.state(), fields.job.as_deref().cloned().unwrap_or_default());
    validate::within("number of volumes", mounts.len(), 1..=PATHS_MAX)?;
    for (at, mount) in mounts.iter().enumerate() {
        let volume = state.volume(&mount.of(&create.tenant))?;
        let is_repeated =
            |other: &Mount| other.is_root() == mount.is_root() && (mount.is_root() || other.name == mount.name);
        require(
            !mounts[..at].iter().any(is_repeated),
            volume,
            "mounted twice",
            "mounted once",
        )?;
        if mount.is_root() {
            check_root(volume, mount, create, &job)?;
        } else {
            let others = mounts[..at]
                .iter()
                .filter(|other| !other.is_root())
                .map(|other| &other.target);
            check_target(
                volume,
                &mount.target,
                others.chain(job.volumes.iter().map(|shared| &shared.target)),
            )?;
        }
        if mount.access.is_some() || volume.record.on_root.is_some() {
            super::shared::check_mount(state, volume, mount, create)?;
        } else if mount.writable {
            check_writer(state, volume, create, fields)?;
        } else {
            validate::within("number of snapshots in use", volume.files.list.len(), 0..=SNAPSHOTS_MAX)?;
        }
        if let Some(head) = mount
            .snapshot
            .filter(|_| !mount.writable)
            .or(volume.status.head)
            .filter(|_| !mount.writable || state.unsaved_node(volume).is_none())
        {
            stored_shard(state, volume, head)?;
        }
    }
    Ok(())
}

fn check_target<'a>(
    volume: VolumeRef<'_>,
    target: &str,
    mut others: impl Iterator<Item = &'a String>,
) -> Result<(), Rejection> {
    validate::text("volume target", target)?;
    let given = format!("mounted at {target}");
    require(
        is_mount_point(target),
        volume,
        &given,
        "at an absolute path outside /proc, /sys, /dev and /holdfast",
    )?;
    // Whatever is written to a hidden mount would end up elsewhere.
    let overlaps = |other: &String| {
        let [own, other] = [target, other].map(|path| relative_parts(path.trim_start_matches('/')).unwrap_or_default());
        own.starts_with(&other) || other.starts_with(&own)
    };
    require(
        !others.any(overlaps),
        volume,
        &given,
        "at a path that overlaps no other volume's",
    )
}

fn check_root(volume: VolumeRef<'_>, mount: &Mount, create: &CreateLease, job: &Job) -> Result<(), Rejection> {
    let own = volume.image_of(volume.snapshot_for(mount));
    let is_own_image = job.image.as_ref().map(Image::digest) == own.as_ref().map(Image::digest);
    require(is_own_image, volume, "used with another image", "used with its own")?;
    require(
        mount.target.is_empty() && create.workload.folder.is_none(),
        volume,
        "used with a folder",
        "used without one",
    )?;
    // Every start would write these over the tenant's files, or hide them.
    let is_plain =
        job.upload.is_none() && job.inputs.is_empty() && job.outputs.is_empty() && !create.workload.checkpoints;
    require(
        is_plain || !mount.writable,
        volume,
        "started with an upload, inputs, outputs or checkpoints",
        "started without them",
    )
}

fn check_writer(state: &State, volume: VolumeRef<'_>, create: &CreateLease, fields: &Fields) -> Result<(), Rejection> {
    require(volume.name.kind != VolumeKind::Image, volume, "writable", "read-only")?;
    let is_single_node =
        match create.request.is_cpu_only() && state.cluster.level >= holdfast_proto::version::RELEASE_0_4 {
            true => !fields.may_span(&create.request),
            false => create.request.single_node || create.request.devices_max <= 1,
        };
    require(
        is_single_node,
        volume,
        "written from several nodes",
        "written from one node, or mounted with :ro",
    )?;
    // Two instances, or an isolated one and its replacement, would both write.
    let is_exclusive = create.kind != LeaseKind::Service && create.terms.isolation != Isolation::Keep;
    require(
        is_exclusive,
        volume,
        "written by a service or with --isolation keep",
        "mounted with :ro",
    )?;
    if !fields.is_gated() {
        check_no_writer(state, volume)?;
    }
    let owner = |volume: &VolumeRef<'_>| state.owner_of(volume.id().index);
    let blocks = |other: &VolumeRef<'_>| {
        let is_colleagues =
            state.cluster.level >= holdfast_proto::version::RELEASE_0_4 && owner(other) != owner(&volume);
        other.status.over_limit && other.name.tenant == create.tenant && !volume.status.over_limit && !is_colleagues
    };
    // An over-limit volume blocks its owner's other writers, except a lease that mounts it writable to repair it.
    if let Some(other) = state.volumes().filter(blocks).find(|other| {
        fields
            .mounts
            .iter()
            .flatten()
            .all(|mount| !mount.writable || mount.name != other.name.name)
    }) {
        return Err(other.conflict(VolumeProblem::OverLimit));
    }
    match state.may_clean_up(&create.tenant, &create.request) {
        true => Ok(()),
        false => check_quota(state, volume.name, 0),
    }
}

/// Pins the snapshots that a new lease or revision reads. An instance keeps those of its revision.
pub(in crate::machine::decide) fn resolve(state: &State, tenant: &TenantId, mounts: &mut [Mount]) {
    for mount in mounts {
        let read = state.volume(&mount.of(tenant)).ok().filter(|_| !mount.writable);
        mount.snapshot = read.and_then(|volume| mount.snapshot.or(volume.status.head));
    }
}

fn change_writable_volumes(draft: &mut Draft, lease: LeaseId, update: impl Fn(&Draft, &mut Change)) {
    let written = draft.state().mounted_by(lease).filter(|(mount, _)| mount.writable);
    for mut change in Vec::from_iter(written.map(|(_, volume)| Change::of(volume))) {
        update(draft, &mut change);
        change.emit(draft);
    }
}

/// Makes a new lease the writer of its volumes.
pub(in crate::machine::decide) fn requested(draft: &mut Draft, lease: LeaseId) {
    change_writable_volumes(draft, lease, |_, Change { status, .. }| {
        (status.writer, status.rollback, status.bytes_max) = (Some(lease), None, None);
        (status.preempted, status.interruption) = (None, None);
    });
}

/// Records why a workspace is being stopped.
pub(in crate::machine::decide) fn preempted(draft: &mut Draft, lease: LeaseId, reason: &str) {
    if let Some(mut change) = draft.state().workspace_of(lease).map(Change::of) {
        change.status.preempted = Some(reason.to_owned());
        change.emit(draft);
    }
}

/// Fences the working copies of other nodes, so that the snapshot which this node restores stays current.
pub(in crate::machine::decide) fn placed(draft: &mut Draft, lease: LeaseId, node: NodeId) {
    change_writable_volumes(draft, lease, |draft, change| {
        if change.status.dirty.is_some_and(|copy| copy.node != node) {
            change.supersede(draft);
        }
    });
}

/// Gives an accepted attempt the right to commit snapshots.
pub(in crate::machine::decide) fn accepted(draft: &mut Draft, lease: LeaseId, node: NodeId, fence: Fence) {
    // An accepted attempt advances `saved`, so none has run on the files of such a rollback.
    let status = draft.state().workspace_of(lease).map(|volume| volume.status);
    let rollback = status.and_then(|status| status.rollback.filter(|lost| lost.files_from == status.saved));
    change_writable_volumes(draft, lease, |draft, Change { status, .. }| {
        match status.dirty.replace(WorkingCopy { node, lease, fence }) {
            Some(earlier) => assert_eq!(earlier.node, node, "{lease} was placed without fencing a working copy"),
            None => status.saved = draft.at(),
        }
        status.superseded.retain(|copy| copy.node != node);
        status.clean_on = None;
    });
    super::interruption::restarted(draft, lease, rollback.map(|lost| lost.files_from));
}
