//! Renames a workspace. Its snapshots, mirror and bills follow its ID, which stays.

use holdfast_proto::fields::Entity;
use holdfast_proto::id::Name;
use holdfast_proto::rejection::Rejection;
use holdfast_proto::version::RELEASE_0_4;
use holdfast_proto::volume::{Renamed, Volume, VolumeKind, VolumeName};

use super::{check_name, check_unused};
use crate::machine::decide::{fields, validate};
use crate::machine::draft::Draft;

pub(super) fn decide(draft: &mut Draft, old: &VolumeName, to: &Name) -> Result<(), Rejection> {
    validate::cluster_version(draft.level(), RELEASE_0_4, "renaming a workspace")?;
    // Workspaces and services store the names of the volumes and images that they will mount.
    if old.kind != VolumeKind::Workspace {
        return Err(validate::out_of_range("kind", old.kind, "workspace"));
    }
    let (state, new) = (draft.state(), VolumeName::new(&old.tenant, old.kind, to));
    let volume = state.volume(old)?;
    check_name(draft, &new)?;
    // A lease finds its mounts by name.
    check_unused(state, volume)?;

    let (mut record, files, mut removal) = (volume.record.clone(), volume.files.clone(), Volume::default());
    let first_name = record
        .renamed
        .take()
        .map_or_else(|| old.name.clone(), |last| last.first_name);
    let (id, index) = (record.id(), draft.index());
    record.renamed = Some(Renamed::new(index, first_name));
    (removal.index, removal.created, removal.deleted) = (record.index, record.created, true);
    removal.renamed.clone_from(&record.renamed);
    let mut moved = state.fields_of(&Entity::Volume(old.clone())).clone();
    moved.volume = Some(Box::new(record));
    // In this order the ID always leads to a volume, so its storage meter keeps running.
    fields::set(draft, Entity::Volume(new.clone()), moved);
    fields::change(draft, Entity::Checkpoints(id), |fields| {
        (fields.checkpoints, fields.snapshots_of) = (Some(Box::new(files)), Some(Box::new(new)));
    });
    fields::change(draft, Entity::Volume(old.clone()), |fields| {
        fields.volume = Some(Box::new(removal))
    });
    Ok(())
}
