//! Queries over volumes, workspaces and saved images.

pub(super) mod history;
mod shared;

use holdfast_proto::checkpoint::{CheckpointSet, Contents, Shard, ShardedCheckpoint};
use holdfast_proto::fields::{Entity, Fields};
use holdfast_proto::id::{LeaseId, NodeId, TenantId};
use holdfast_proto::image::Image;
use holdfast_proto::node::NodeStatus;
use holdfast_proto::rejection::Rejection;
use holdfast_proto::volume::{Mount, Volume, VolumeName, VolumeProblem, VolumeStatus, WorkingCopy};

use super::State;
use super::state::{Lease, Run};

/// A view of one volume, workspace or saved image.
#[derive(Debug, Clone, Copy)]
#[non_exhaustive]
pub struct VolumeRef<'a> {
    /// Its name.
    pub name: &'a VolumeName,
    /// Its definition.
    pub record: &'a Volume,
    /// Its working copies.
    pub status: &'a VolumeStatus,
    /// Its snapshots, oldest first, and its image archive.
    pub files: &'a CheckpointSet,
}

impl<'a> VolumeRef<'a> {
    /// The ID under which its snapshots are stored and billed.
    #[must_use]
    pub fn id(self) -> LeaseId {
        self.record.id()
    }

    /// Returns a snapshot, which has exactly one shard.
    #[must_use]
    pub fn snapshot(self, id: u64) -> Option<&'a ShardedCheckpoint> {
        self.files.list.iter().find(|snapshot| snapshot.id == id)
    }

    /// Returns the files of a snapshot.
    #[must_use]
    pub fn shard(self, id: u64) -> Option<&'a Shard> {
        self.snapshot(id)?.shards.first()
    }

    /// Returns the files of the current snapshot, unless there is none or it is lost.
    #[must_use]
    pub fn head(self) -> Option<&'a Shard> {
        self.shard(self.status.head?)
    }

    /// Returns the snapshot that a lease with this mount starts from.
    #[must_use]
    pub fn snapshot_for(self, mount: &Mount) -> Option<u64> {
        if mount.writable {
            self.status.head
        } else {
            mount.snapshot
        }
    }

    /// Returns its image, with the current holders of an archive.
    #[must_use]
    pub fn image(self) -> Option<Image> {
        self.image_of(None)
    }

    /// Returns the image of a snapshot, or the current one.
    #[doc(hidden)]
    #[must_use]
    pub fn image_of(self, snapshot: Option<u64>) -> Option<Image> {
        let wanted = snapshot
            .and_then(|id| self.contents(id))
            .map(|contents| contents.image_id);
        let other = self.record.other_images.iter().find(|other| Some(other.id) == wanted);
        let mut image = other.map_or(&self.record.image, |other| &other.image).clone()?;
        if let Some(archive) = &mut image.archive
            && let Some(stored) = self.files.uploads.iter().find(|stored| stored.root == archive.root)
        {
            archive.clone_from(stored);
        }
        Some(image)
    }

    /// Whether readers of a snapshot must leave out its layer, which was written on another image.
    #[doc(hidden)]
    #[must_use]
    pub fn omits_layer(self, snapshot: u64) -> bool {
        self.contents(snapshot).is_some_and(|contents| contents.omits_layer)
    }

    pub(super) fn contents(self, snapshot: u64) -> Option<&'a Contents> {
        self.snapshot(snapshot)?.contents.as_deref()
    }

    /// Returns the working copy that a node still has to save.
    #[must_use]
    pub fn unsaved_on(self, node: NodeId) -> Option<WorkingCopy> {
        let mut copies = self.status.dirty.iter().chain(&self.status.superseded);
        copies.find(|copy| copy.node == node).copied()
    }

    /// Whether it is unpaid, and will be deleted without a further warning.
    #[must_use]
    pub fn has_last_warning(self) -> bool {
        self.status.unpaid.is_some_and(|unpaid| unpaid.is_final)
    }

    /// Returns the rejection for a problem.
    #[must_use]
    pub fn conflict(self, problem: VolumeProblem) -> Rejection {
        let (volume, problem) = (Box::new(self.name.clone()), Box::new(problem));
        Rejection::VolumeConflict { volume, problem }
    }
}

impl State {
    fn volume_in<'a>(&'a self, fields: &'a Fields) -> Option<VolumeRef<'a>> {
        let (record, status) = (fields.volume.as_deref()?, fields.volume_status.as_deref()?);
        let stored = self.fields_of(&Entity::Checkpoints(record.id()));
        let (name, files) = (stored.snapshots_of.as_deref()?, stored.checkpoints.as_deref()?);
        Some(VolumeRef {
            name,
            record,
            status,
            files,
        })
    }

    /// Returns a volume, workspace or saved image.
    ///
    /// # Errors
    /// When there is none of this name.
    pub fn volume(&self, name: &VolumeName) -> Result<VolumeRef<'_>, Rejection> {
        let unknown = || Rejection::VolumeUnknown {
            volume: Box::new(name.clone()),
        };
        self.volume_in(self.fields_of(&Entity::Volume(name.clone())))
            .ok_or_else(unknown)
    }

    /// Returns the volume whose snapshots are stored under this ID.
    #[must_use]
    pub fn volume_by_id(&self, id: LeaseId) -> Option<VolumeRef<'_>> {
        self.volume(self.fields_of(&Entity::Checkpoints(id)).snapshots_of.as_deref()?)
            .ok()
    }

    /// Returns all volumes, workspaces and saved images, by tenant, kind and name.
    pub fn volumes(&self) -> impl Iterator<Item = VolumeRef<'_>> {
        // Their entities sort right after this one.
        const SCAN_START: Entity = Entity::Cluster;
        let entities = self.fields.iter_from(&SCAN_START);
        entities
            .take_while(|(entity, _)| matches!(entity, Entity::Cluster | Entity::Volume(_)))
            .filter_map(|(_, fields)| self.volume_in(fields))
    }

    /// Returns a lease's mounts.
    #[must_use]
    pub fn mounts_of(&self, lease: LeaseId) -> &[Mount] {
        self.lease_fields(lease).mounts.as_deref().unwrap_or_default()
    }

    /// Returns a lease's mounts with their volumes. Those of an ended lease may have been deleted or renamed since.
    pub fn mounted_by(&self, lease: LeaseId) -> impl Iterator<Item = (&Mount, VolumeRef<'_>)> {
        self.mounts_of(lease).iter().filter_map(move |mount| {
            let volume = self
                .volume(&mount.of(&self.leases.get(&lease)?.requested.tenant))
                .ok()?;
            (volume.record.named_index() < lease.index).then_some((mount, volume))
        })
    }

    /// Returns the workspace that a lease runs.
    #[must_use]
    pub fn workspace_of(&self, lease: LeaseId) -> Option<VolumeRef<'_>> {
        self.mounted_by(lease)
            .find_map(|(mount, volume)| (mount.is_root() && mount.writable).then_some(volume))
    }

    /// Returns the lease that may write a volume, until it has ended.
    #[must_use]
    pub fn writer_of(&self, volume: VolumeRef<'_>) -> Option<&Lease> {
        let lease = self.leases.get(&volume.status.writer?)?;
        (!lease.status.is_ended()).then_some(lease)
    }

    /// Returns the leases that read a volume, or wait at a gate to write it, each with its snapshot. Scans all leases.
    pub fn readers_of<'a>(&'a self, name: &'a VolumeName) -> impl Iterator<Item = (LeaseId, Option<u64>)> {
        let own = self.live_leases().filter(|lease| lease.requested.tenant == name.tenant);
        own.filter_map(|lease| {
            let reads = |mount: &&Mount| {
                (!mount.writable || self.gate(lease).is_some()) && (mount.kind, &mount.name) == (name.kind, &name.name)
            };
            Some((lease.id(), self.mounts_of(lease.id()).iter().find(reads)?.snapshot))
        })
    }

    /// Whether the attempt that writes a working copy may still be running, or may resume when its lost node returns.
    #[must_use]
    pub fn may_write(&self, copy: WorkingCopy) -> bool {
        let placements = self
            .leases
            .get(&copy.lease)
            .into_iter()
            .flat_map(|lease| lease.placements());
        placements
            .filter(|placement| (placement.token, placement.attempt) == (copy.fence.token, copy.fence.attempt))
            .filter_map(|placement| placement.member(copy.node))
            .any(|member| !member.released && matches!(member.run, Run::Accepted(_) | Run::Started(_)))
    }

    /// Returns the node of a volume's dirty working copy, unless that node is lost. No other node may write the volume.
    #[must_use]
    pub fn unsaved_node(&self, volume: VolumeRef<'_>) -> Option<NodeId> {
        Some(volume.status.dirty?.node).filter(|node| self.can_copy(*node))
    }

    /// Returns a volume that keeps a lease with these fields off a node.
    pub(super) fn unsaved_elsewhere(&self, node: NodeId, tenant: &TenantId, fields: &Fields) -> Option<&VolumeName> {
        let written = fields.mounts.iter().flatten().filter(|mount| mount.writable);
        let mut volumes = written.filter_map(|mount| self.volume(&mount.of(tenant)).ok());
        Some(
            volumes
                .find(|volume| self.unsaved_node(*volume).is_some_and(|own| own != node))?
                .name,
        )
    }

    /// Whether any node that has not been removed holds a shard. Lost nodes count.
    #[must_use]
    pub fn is_stored(&self, shard: &Shard) -> bool {
        shard
            .holders
            .iter()
            .any(|node| self.status_of(*node) != NodeStatus::Removed)
    }

    /// Returns a snapshot that a lease needs, and whose holders are all unavailable.
    #[must_use]
    pub fn awaited_snapshot(&self, lease: LeaseId) -> Option<&Shard> {
        let is_ready = |node: &NodeId| self.status_of(*node) == NodeStatus::Ready;
        self.mounted_by(lease)
            .filter(|(mount, volume)| !mount.writable || self.unsaved_node(*volume).is_none())
            .filter_map(|(mount, volume)| volume.shard(volume.snapshot_for(mount)?))
            .find(|shard| self.is_stored(shard) && !shard.holders.iter().any(is_ready))
    }

    /// Returns how much of a volume is charged for: its snapshots and its image archive, as far as nodes hold them.
    pub(super) fn billed_bytes(&self, volume: VolumeRef<'_>) -> u64 {
        let archives = volume.files.uploads.iter().filter(|shard| self.is_stored(shard));
        match self.current_policy().storage_micros_per_gb_month {
            0 => 0,
            _ => archives.fold(self.volume_bytes(volume), |sum, shard| sum.saturating_add(shard.bytes)),
        }
    }

    /// Whether a final deletion notice is running. The leader then writes regularly, so gaps in the log are outages.
    #[must_use]
    pub fn awaits_deletion(&self) -> bool {
        self.current_policy().keep_unpaid.is_some() && self.volumes().any(VolumeRef::has_last_warning)
    }

    /// Returns the size of a volume's snapshots, for its quota and its bill. Data shared with a parent counts once.
    #[must_use]
    pub fn snapshot_bytes(&self, files: &CheckpointSet) -> u64 {
        let is_stored = |snapshot: &&ShardedCheckpoint| snapshot.shards.iter().all(|shard| self.is_stored(shard));
        history::bytes(files.list.iter().filter(is_stored))
    }
}
