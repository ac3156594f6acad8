//! Decides reports about a volume's mirror, and what a mirror may restore.

use holdfast_proto::checkpoint::Shard;
use holdfast_proto::id::NodeId;
use holdfast_proto::rejection::Rejection;
use holdfast_proto::volume::{MirrorStatus, VolumeProblem};

use crate::machine::decide::{checkpoint, validate};
use crate::machine::draft::Draft;
use crate::machine::volume::VolumeRef;

pub(super) fn report(
    draft: &Draft,
    volume: VolumeRef<'_>,
    node: NodeId,
    url: &str,
    outcome: &Result<u64, String>,
) -> Result<MirrorStatus, Rejection> {
    let is_holder = volume.files.shards().any(|shard| shard.holders.contains(&node));
    if !is_holder || volume.record.mirror.as_deref() != Some(url) {
        return Err(volume.conflict(VolumeProblem::Superseded));
    }
    let mut status = volume.status.mirrored.clone().unwrap_or_default();
    match outcome {
        // Accept any past ID: the snapshot may have been pruned while it was being mirrored.
        Ok(id) if (volume.record.index..=volume.files.committed).contains(id) => {
            (status.snapshot, status.at, status.error) = (Some(*id), Some(draft.at()), None);
        }
        Ok(id) => return Err(volume.conflict(VolumeProblem::SnapshotUnknown(*id))),
        Err(why) => status.error = Some(validate::text("failure", why).map(|()| why.clone())?),
    }
    Ok(status)
}

/// Validates a restored image archive. The volume's files are layered on its image, so the archive must be identical.
pub(super) fn archive(draft: &Draft, volume: VolumeRef<'_>, shard: &Shard) -> Result<Shard, Rejection> {
    if volume.image().and_then(|image| image.archive).map(|own| own.root) != Some(shard.root) {
        return Err(validate::out_of_range(
            "image archive",
            shard.root.digest,
            "the one that it was created with",
        ));
    }
    checkpoint::check_holders(draft, shard).map(|()| shard.clone())
}
