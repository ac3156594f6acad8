//! Decides the aliases of partitions, and checks the record of a job that was submitted with Slurm's commands.

use holdfast_proto::command::CreateLease;
use holdfast_proto::fields::{Entity, Fields};
use holdfast_proto::id::Name;
use holdfast_proto::lease::LeaseKind;
use holdfast_proto::limits::LEASE_DEVICES_MAX;
use holdfast_proto::rejection::Rejection;
use holdfast_proto::slurm::PARTITIONS_MAX;
use holdfast_proto::version::RELEASE_0_4;

use super::super::draft::Draft;
use super::{fields, validate};

pub(super) fn set_partition(draft: &mut Draft, name: &Name, models: Option<&[Name]>) -> Result<(), Rejection> {
    validate::cluster_version(draft.level(), RELEASE_0_4, "this setting")?;
    let mut all = (draft.state().fields_of(&Entity::Cluster).partitions.clone()).unwrap_or_default();
    match models {
        Some(models) => {
            validate::within("number of models", models.len(), 0..=PARTITIONS_MAX)?;
            all.insert(name.clone(), models.to_vec());
        }
        None if all.remove(name).is_some() => {}
        None => return Err(validate::out_of_range("partition", name, "an alias that exists")),
    }
    validate::within("number of partitions", all.len(), 0..=PARTITIONS_MAX)?;
    fields::change(draft, Entity::Cluster, |fields| fields.partitions = Some(all));
    Ok(())
}

pub(super) fn check(create: &CreateLease, fields: &Fields) -> Result<(), Rejection> {
    let is_workspace = (fields.mounts.iter().flatten()).any(|mount| mount.is_root() && mount.writable);
    let set = [("slurm", fields.slurm.is_some()), ("restart", fields.restart.is_some())];
    if let Some((name, _)) = set.iter().find(|(_, is_set)| *is_set)
        && (create.kind != LeaseKind::Job || is_workspace)
    {
        return Err(validate::out_of_range(name, "set", "set only for a job"));
    }
    let named = fields.slurm.iter().map(|job| job.nodelist.len().max(job.exclude.len()));
    validate::within("number of named nodes", named.sum(), 0..=LEASE_DEVICES_MAX as usize)?;
    let mut texts = fields.slurm.iter().flat_map(|job| job.texts());
    texts.try_for_each(|text| validate::text("a Slurm job's name, path or comment", text))
}
