//! Sets up a run's mounts: its root (a workspace or a saved image), its named volumes and its host paths.
//!
//! A run is one attempt of a lease on this node. A writable mount uses the volume's working copy, which is saved as
//! snapshots. A read-only volume uses a shared copy of a snapshot. A root that is not saved gets a private copy.

use std::fs;
use std::io;
use std::os::unix::fs::{chown, symlink};
use std::path::Path;

use holdfast_checkpoint::Error;
use holdfast_executor::supervisor::pause;
use holdfast_executor::supervisor::placeholders::table;
use holdfast_executor::supervisor::record::WORK_DIR;
use holdfast_executor::supervisor::setup::{LAYER_DIR, Pinned, STAGE, Setup, WORKSPACE_PATH, WORKSPACE_VARIABLE};
use holdfast_proto::lease::LeaseKind;
use holdfast_proto::volume::Mount;
use holdfast_proto::volume::shared::SharedAccess;
use holdfast_storage::machine::volume::VolumeRef;
use rustix::thread::CapabilitySet;

use super::RunRequirements;
use crate::context::{JobContext, MOUNTS_DIR, TMP_DIR};
use crate::oci::Bind;
use crate::preparation::Preparation;
use crate::remote::STAGED_PREFIX;
use crate::shared::SharedVolume;
use crate::tool::NODE_FAULT;
use crate::{failed, mount_check, scratch, volume};

impl RunRequirements {
    /// Returns the mount of the run's workspace or saved image.
    pub(super) fn root_mount(&self) -> Option<&Mount> {
        self.fields.mounts.iter().flatten().find(|mount| mount.is_root())
    }

    /// Restores the run's writable volumes. Returns:
    ///
    /// - `Ok(None)`: the volumes are restored.
    /// - `Ok(Some(error))`: the restore failed for good. The caller records `error` in the setup, which ends the lease.
    /// - `Err(error)`: this node is at fault, and the lease is rescheduled.
    pub(super) fn restore_writable_volumes(&self, context: &JobContext) -> io::Result<Option<io::Error>> {
        let Err(error) = context.runtime.block_on(context.volumes().prepare(self.request.run)) else {
            return Ok(None);
        };
        let (is_lost, state) = (matches!(error, Error::SnapshotLost(..)), (context.state)());
        let error = self.classify_restore_error(context, &volume::into_io(error));
        if error.kind() == NODE_FAULT && !is_lost {
            return Err(error);
        }
        // Volumes are saved after a failed run too, so a stale directory left here would become the newest
        // snapshot.
        for (_, volume) in state
            .mounted_by(self.request.run.lease)
            .filter(|(mount, _)| mount.writable)
        {
            let is_dirty_here = volume.status.dirty.is_some_and(|copy| copy.node == context.node);
            if !is_dirty_here && !scratch::volumes::discard_working_copy(context, volume.id(), self.request.run) {
                return Err(error);
            }
        }
        Ok(Some(error))
    }

    pub(super) fn has_failed_on_this_node(&self, context: &JobContext) -> bool {
        (context.state)()
            .leases
            .get(&self.request.run.lease)
            .is_some_and(|lease| lease.failed_on.contains(&context.node))
    }

    /// Classifies a failed restore as a node fault, which reschedules the lease, unless the lease has never run and
    /// has already failed on this node, or its tenant's share of the node stayed in use.
    fn classify_restore_error(&self, context: &JobContext, error: &io::Error) -> io::Error {
        let is_busy = error.kind() == io::ErrorKind::ResourceBusy;
        let kind = if is_busy || (self.is_first_start && self.has_failed_on_this_node(context)) {
            io::ErrorKind::Other
        } else {
            NODE_FAULT
        };
        io::Error::new(kind, failed("cannot restore its files", error))
    }

    /// Links or extracts the root mount into the run's directory, and returns the bind mounts of the named volumes.
    pub(super) fn mount(&self, preparation: &Preparation<'_>, owner: Option<u32>) -> io::Result<Vec<Bind>> {
        let (context, run_dir) = (preparation.context, &self.request.folder);
        // Remove leftovers in case this run's preparation is being retried.
        [table::DIR, WORK_DIR, LAYER_DIR, TMP_DIR]
            .iter()
            .for_each(|name| scratch::discard(context, &run_dir.join(name)));
        let with_snapshots = self
            .fields
            .mounts
            .iter()
            .flatten()
            .filter(|mount| mount.access.is_none());
        let mounted = with_snapshots.map(|mount| {
            fs::create_dir_all(run_dir.join(MOUNTS_DIR))
                .and_then(|()| self.mount_one(preparation, mount, owner))
                .map_err(|error| self.classify_restore_error(context, &error))
        });
        mounted.filter_map(Result::transpose).collect()
    }

    fn mount_one(&self, preparation: &Preparation<'_>, mount: &Mount, owner: Option<u32>) -> io::Result<Option<Bind>> {
        let (context, run_dir, state) = (preparation.context, &self.request.folder, (preparation.context.state)());
        let volume = state.volume(&mount.of(self.tenant())).map_err(io::Error::other)?;
        let link = run_dir.join(MOUNTS_DIR).join(volume.record.index.to_string());
        let directory = match (mount.writable, mount.is_root()) {
            (true, _) => context.volumes().directory(volume.id()),
            (false, false) => volume::shared_copy(preparation, volume, mount.snapshot, &link)?,
            (false, true) => {
                // A plain process could rename a placeholder into its checkpoint directory, where it would count as data.
                // A gang's outputs are merged by change times, so a fill would look like a rank's write.
                let work = &self.request.work;
                let may_defer =
                    (self.is_containerized || !work.requested.workload.checkpoints) && work.members.len() == 1;
                let source = volume::open(preparation, volume, mount.snapshot)?;
                return volume::private_copy(preparation, run_dir, source, may_defer).map(|()| None);
            }
        };
        // The link protects the directory from eviction while the run is live.
        scratch::pin(&directory, &link)?;
        volume::fill::await_start(preparation, &directory)?;
        if mount.writable {
            // Lets snapshots pause the workload.
            fs::write(run_dir.join(pause::MARKER_FILE), "")?;
        }
        // If this node has no replica of the current snapshot, the next save writes a full one here, so check that it
        // fits. The check is skipped if this node already holds unsaved changes to the volume.
        let replica_bytes = scratch::volumes::bytes_without_local_replica(context, volume);
        if mount.writable && replica_bytes > 0 && volume.unsaved_on(context.node).is_none() {
            scratch::ensure_store_space(context, self.tenant(), replica_bytes)?;
        }
        let work = directory.join(WORK_DIR);
        // An image's USER must be able to write a new volume.
        if mount.writable && owner.is_some() && work.read_dir()?.next().is_none() {
            chown(&work, owner, owner)?;
        }
        if mount.is_root() {
            [WORK_DIR, LAYER_DIR, TMP_DIR]
                .iter()
                .try_for_each(|name| symlink(directory.join(name), run_dir.join(name)))?;
        }
        Ok((!mount.is_root()).then(|| Bind::new(work, &mount.target, mount.writable)))
    }

    /// Returns the mount point of its owner's home directory.
    pub(super) fn shared_home(&self) -> Option<&String> {
        let mut mounts = self.fields.mounts.iter().flatten();
        Some(&mounts.find(|mount| mount.access == Some(SharedAccess::Home))?.target)
    }

    /// Checks the run's host paths and shared volumes, and returns each with its bind mount.
    pub(super) fn pin(&self, context: &JobContext) -> io::Result<(Vec<Pinned>, Vec<Bind>)> {
        // The replicated report is empty for a moment after a daemon restart.
        let containers = self.job.volumes.first().and_then(|_| self.devices.containers(context));
        let host_paths = self.job.volumes.iter().enumerate().map(|(index, volume)| {
            let shared = containers.as_ref().and_then(|all| all.shares(self.tenant(), volume));
            let shared = shared
                .ok_or_else(|| io::Error::new(NODE_FAULT, format!("this node no longer shares {}", volume.source)))?;
            let pinned = mount_check::pin(context, &shared.path, format!("host-path-{index}"))?;
            Ok((pinned, &volume.target, volume.writable.unwrap_or(shared.writable)))
        });
        let mounts = self
            .fields
            .mounts
            .iter()
            .flatten()
            .filter(|mount| mount.access.is_some());
        let volumes = mounts.enumerate().map(|(index, mount)| {
            let id = (context.state)().volume(&mount.of(self.tenant())).map(VolumeRef::id);
            let volume = SharedVolume::find(context, id.map_err(io::Error::other)?)?.ok_or(io::ErrorKind::NotFound)?;
            // A job would wait for the quota, but a stopped instance is replaced.
            let is_service = self.request.work.requested.kind == LeaseKind::Service;
            let writable = mount.may_write() && !(is_service && volume.is_over_quota());
            Ok((
                volume.pin(context, format!("{STAGED_PREFIX}{index}"))?,
                &mount.target,
                writable,
            ))
        });
        let with_bind = |(pinned, target, writable): (Pinned, &String, bool)| {
            let bind = Bind::new(Path::new(STAGE).join(&pinned.name), target, writable);
            (pinned, bind)
        };
        host_paths
            .chain(volumes)
            .map(|found: io::Result<_>| found.map(with_bind))
            .collect()
    }

    /// Gives a plain process the same path on every node and in every fork, because virtual environments record it.
    pub(super) fn set_home(&self, setup: &mut Setup) -> io::Result<()> {
        if self.is_containerized || self.root_mount().is_none() {
            return Ok(());
        }
        let mut home = self.request.folder.join(WORK_DIR).canonicalize()?.display().to_string();
        if rustix::thread::capabilities(None)?
            .effective
            .contains(CapabilitySet::SYS_ADMIN)
        {
            WORKSPACE_PATH.clone_into(&mut home);
            setup.overrides.insert(WORKSPACE_VARIABLE.to_owned(), home.clone());
        }
        setup
            .overrides
            .extend(self.variable("HOME").is_none().then(|| ("HOME".to_owned(), home)));
        Ok(())
    }
}
