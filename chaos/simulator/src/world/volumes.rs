//! Runs the production [`Volumes`] over modelled working copies, wired as the job service does.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use holdfast_checkpoint::bundle::Writer;
use holdfast_checkpoint::snapshot::{Content, Row, Snapshot};
use holdfast_checkpoint::volume::{Capture, Captured, Directories, Volumes};
use holdfast_checkpoint::{Engine, Error};
use holdfast_executor::assignment::RunKey;
use holdfast_proto::command::Command;
use holdfast_proto::id::LeaseId;
use holdfast_storage::machine::State;

use super::cluster::Machine;
use super::supervisors::Supervisors;
use super::working_copies::Directory;
use crate::check::volumes::{Access, EMPTY};
use crate::mutant::Mutant;
use crate::random::Stream;
use crate::runtime;

const SNAPSHOT_INTERVAL_MS: u64 = 1_000;
/// The duration of a restore, during which the directory is incomplete.
const RESTORE_DURATION: Duration = Duration::from_millis(30);
const EVICTION_INTERVAL: Duration = Duration::from_millis(100);
/// Rare enough that warm starts and stale directories occur too.
const EVICTIONS_PER_1000: u64 = 30;

/// The volumes of one daemon.
#[derive(Clone)]
pub(super) struct Mounter {
    volumes: Arc<Volumes>,
    supervisors: Supervisors,
}

impl Mounter {
    pub(super) fn start(machine: &Machine, engine: Arc<Engine>, mutant: Option<Mutant>) -> Self {
        let supervisors = machine.supervisors.clone();
        let volumes = Volumes::start(
            engine,
            Arc::new(SimulatedWorkingCopies(supervisors.clone(), mutant)),
            SNAPSHOT_INTERVAL_MS,
        );
        let mounter = Self { volumes, supervisors };
        let rng = runtime::stream("evictions", &[machine.id.0, machine.incarnation_and_boot().0.into()]);
        runtime::spawn_on(machine.host, mounter.clone().evict(rng));
        mounter
    }

    async fn evict(self, mut rng: Stream) {
        loop {
            runtime::sleep(EVICTION_INTERVAL).await;
            let mut files = self.supervisors.copies().files();
            files
                .directories
                .retain(|id, _| !rng.chance(EVICTIONS_PER_1000) || self.volumes.lock_unused(*id).is_none());
        }
    }

    pub(super) fn follow(&self, state: &State) {
        self.volumes.follow(state);
    }

    pub(super) async fn prepare(&self, state: &State, run: RunKey) -> Result<(), Error> {
        self.volumes.prepare(run).await?;
        let (copies, mut written) = (self.supervisors.copies(), Vec::new());
        let mounts = Vec::from_iter(state.mounted_by(run.lease).filter(|(mount, _)| mount.access.is_none()));
        for (mount, volume) in mounts {
            if mount.writable {
                written.push(volume.id());
            } else {
                let snapshot = self.volumes.read(run.lease, volume, mount.snapshot).await?;
                copies.report(volume.id(), Access::Read(run.lease, version_in(snapshot).await?));
            }
        }
        copies.files().mounts.insert(run, written);
        Ok(())
    }

    /// Delays an exit report until the final snapshots are committed.
    pub(super) async fn hold(&self, report: &Command) {
        if let Command::ReportExited {
            lease, epoch, attempt, ..
        } = *report.split().0
        {
            self.volumes.finish(RunKey { lease, epoch, attempt }).await;
        }
    }
}

struct SimulatedWorkingCopies(Supervisors, Option<Mutant>);

fn id_of(directory: &Path) -> LeaseId {
    let index = directory.file_name().and_then(|name| name.to_str()?.parse().ok());
    LeaseId::from_index(index.expect("a working copy is named after its volume"))
}

async fn version_in(snapshot: Option<Arc<Snapshot>>) -> Result<u64, Error> {
    let Some(snapshot) = snapshot else { return Ok(EMPTY) };
    let chunks = snapshot
        .rows
        .iter()
        .flat_map(Row::extents)
        .map(|(_, chunk)| *chunk)
        .collect();
    let data = snapshot.read(chunks).await?;
    snapshot.finish();
    Ok(u64::from_be_bytes(
        *data.last_chunk().expect("the last file is the version"),
    ))
}

impl Directories for SimulatedWorkingCopies {
    fn is_running(&self, run: RunKey) -> bool {
        self.0.is_running(run)
    }

    fn is_intact(&self, directory: &Path) -> bool {
        self.0.copies().files().directories.contains_key(&id_of(directory))
    }

    fn capture(&self, capture: &Capture, mut writer: Writer) -> Result<Captured, Error> {
        if self.1 == Some(Mutant::FinalSnapshotSkipped) && !capture.is_live {
            return Ok(Captured::default());
        }
        let (copies, id) = (self.0.copies(), id_of(&capture.directory));
        let synced = copies
            .files()
            .directories
            .get_mut(&id)
            .map(|found| *found.durable.insert(found.version));
        let (version, mut rows) = (synced.expect("only an intact directory is captured"), Vec::new());
        for (path, data) in [("shared", &[7; 200][..]), ("version", &version.to_be_bytes()[..])] {
            let content = Content::File(data.len() as u64, vec![(0, writer.add_chunk(data)?)]);
            rows.push(Row::new(path, content, 0o644));
        }
        let written = writer.finish_snapshot(&rows)?;
        copies.report(id, Access::Captured(written.shard.root.digest, version));
        Ok(Captured {
            written: Some(written),
            ..Captured::default()
        })
    }

    fn restore(
        &self,
        _: RunKey,
        directory: PathBuf,
        snapshot: Option<Arc<Snapshot>>,
    ) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(async move {
            if self.1 == Some(Mutant::StaleWorkingCopy) && self.is_intact(&directory) {
                return Ok(());
            }
            let (copies, id) = (self.0.copies(), id_of(&directory));
            copies.files().directories.remove(&id);
            runtime::sleep(RESTORE_DURATION).await;
            let version = version_in(snapshot).await?;
            copies
                .files()
                .directories
                .insert(id, Directory { version, durable: None });
            Ok(())
        })
    }
}
