//! Keeps this node's working copies of volumes in step with the log: restores one before its writer starts, and saves it
//! periodically and after the writer's end.
//!
//! The Raft log alone determines whether a directory is dirty, clean or stale, so a restarted daemon resumes where it
//! stopped.

mod save;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use futures_util::future::BoxFuture;
use holdfast_base::share::{Party, Pool, Share};
use holdfast_executor::assignment::RunKey;
use holdfast_executor::supervisor::setup::LAYER_DIR;
use holdfast_proto::checkpoint::Chunk;
use holdfast_proto::id::{LeaseId, TenantId};
use holdfast_proto::volume::WorkingCopy;
use holdfast_storage::machine::State;
use holdfast_storage::machine::volume::VolumeRef;
use tokio::sync::{Notify, OwnedMutexGuard};

use crate::bundle::Writer;
use crate::engine::Engine;
use crate::error::{Error, Result};
use crate::lock;
use crate::snapshot::{Snapshot, Written, components};

/// Holds the working copies, beside the runs. Each is named after its volume's log index.
pub const VOLUMES_DIR: &str = "volumes";
/// Longest wait for a final snapshot, during which the lease keeps its GPUs. The save continues afterwards.
const EXIT_WAIT_MS: u64 = 30 * 60_000;
/// Replaces [`EXIT_WAIT_MS`] for a lease that is being stopped, since another lease may need its GPUs. Long enough for
/// a host shutdown.
const STOP_WAIT_MS: u64 = 90_000;
/// Maximum concurrent captures and restores, per node and per tenant. Each holds its file list in memory.
const CONCURRENCY_MAX: u64 = 32;
const TENANT_CONCURRENCY_MAX: u64 = 4;
const EXIT_POLL_MS: u64 = 20;
/// How often the replicated state is scanned for unsaved working copies that have no save task.
const RESCAN_MS: u64 = 2_000;

/// A request to store a working copy.
pub struct Capture {
    /// Its directory.
    pub directory: PathBuf,
    /// Its owner.
    pub tenant: TenantId,
    /// The workload may be changing it.
    pub is_live: bool,
    /// The run that writes it.
    pub run: RunKey,
    /// The root of the current snapshot.
    pub head: Option<Chunk>,
}

/// A stored working copy.
#[derive(Default)]
pub struct Captured {
    /// May be unset if it equals the current snapshot.
    pub written: Option<Written>,
    /// Says why the snapshot is inconsistent, if it is.
    pub warning: Option<String>,
}

/// The file system of working copies. The simulator has its own. Calls block, unless they return a future.
pub trait Directories: Send + Sync + 'static {
    /// Whether a run has processes, even frozen ones.
    fn is_running(&self, run: RunKey) -> bool;
    /// Whether a run ended before its workload began.
    fn never_ran(&self, _run: RunKey) -> bool {
        false
    }

    /// Whether a directory was restored completely, and no crash can have undone that.
    fn is_intact(&self, directory: &Path) -> bool;
    /// Whether its files have the owners that the tenant's workloads have now.
    fn has_owners(&self, _directory: &Path, _tenant: &TenantId) -> bool {
        true
    }

    /// Stores a directory. Whatever it stores is durable in the directory too.
    fn capture(&self, capture: &Capture, writer: Writer) -> Result<Captured>;
    /// How long the workload should run before the next capture, because the last one paused it.
    fn rest_ms(&self, _directory: &Path) -> u64 {
        0
    }

    /// Replaces a directory with a snapshot, or with an empty volume, for a run.
    fn restore(&self, run: RunKey, directory: PathBuf, snapshot: Option<Arc<Snapshot>>) -> BoxFuture<'_, Result<()>>;
}

/// One volume's directory on this node.
#[derive(Default)]
struct LocalVolume {
    /// Held while it is saved, restored or deleted.
    exclusive: Arc<tokio::sync::Mutex<()>>,
    /// Held by the task that saves it.
    saver: Arc<tokio::sync::Mutex<()>>,
    wake: Notify,
    /// The last run whose exit the executor has seen, and how many saves have failed since.
    exited: Mutex<Option<(RunKey, u32)>>,
}

/// The working copies of one node.
pub struct Volumes {
    engine: Arc<Engine>,
    directories: Arc<dyn Directories>,
    interval_ms: u64,
    locals: Mutex<BTreeMap<LeaseId, Arc<LocalVolume>>>,
    permits: Pool,
}

fn run_of(copy: WorkingCopy) -> RunKey {
    RunKey {
        lease: copy.lease,
        epoch: copy.fence.epoch,
        attempt: copy.fence.attempt,
    }
}

/// Whether `run` is the next attempt of its lease's current placement. A preparation can outlive its placement, and
/// must not touch a later one's files.
fn is_next(state: &State, run: RunKey) -> bool {
    let placement = state
        .leases
        .get(&run.lease)
        .filter(|lease| lease.keeps_placement())
        .and_then(|lease| lease.placement.as_ref());
    placement.is_some_and(|placement| (placement.epoch, placement.attempt.next()) == (run.epoch, run.attempt))
}

fn written_by(state: &State, lease: LeaseId) -> impl Iterator<Item = VolumeRef<'_>> {
    state
        .mounted_by(lease)
        .filter_map(|(mount, volume)| mount.writable.then_some(volume))
}

impl Volumes {
    /// Starts saving dirty working copies every `interval_ms`. Its tasks end with the runtime.
    pub fn start(engine: Arc<Engine>, directories: Arc<dyn Directories>, interval_ms: u64) -> Arc<Self> {
        let volumes = Arc::new(Self {
            engine,
            directories,
            interval_ms,
            locals: Mutex::default(),
            permits: Pool::new("threads for snapshots", CONCURRENCY_MAX, TENANT_CONCURRENCY_MAX),
        });
        let this = volumes.clone();
        volumes.engine.context.runtime.spawn(async move {
            loop {
                this.engine.context.runtime.sleep(RESCAN_MS).await;
                let is_used =
                    |local: &Arc<LocalVolume>| Arc::strong_count(local) + Arc::strong_count(&local.exclusive) > 2;
                lock(&this.locals).retain(|_, local| is_used(local));
                if let Some(state) = this.engine.context.caught_up() {
                    state.volumes().for_each(|volume| this.wake(volume));
                }
            }
        });
        volumes
    }

    /// Where a volume's working copy is.
    pub fn directory(&self, volume: LeaseId) -> PathBuf {
        self.engine
            .context
            .runs
            .join(VOLUMES_DIR)
            .join(volume.index.to_string())
    }

    fn local(&self, volume: LeaseId) -> Arc<LocalVolume> {
        lock(&self.locals).entry(volume).or_default().clone()
    }

    async fn acquire_permits(&self, tenant: &TenantId) -> Share {
        self.permits.wait(&Party::Tenant(tenant.clone()), 1).await
    }

    /// Wakes or starts the volume's save task, if this node has unsaved changes.
    fn wake(self: &Arc<Self>, volume: VolumeRef<'_>) {
        if volume.unsaved_on(self.engine.context.node).is_none() {
            return;
        }
        let (this, id, local) = (self.clone(), volume.id(), self.local(volume.id()));
        match local.saver.clone().try_lock_owned() {
            Ok(saver) => self.engine.context.runtime.spawn(async move {
                this.save_until_clean(id, &local).await;
                drop(saver);
            }),
            Err(_) => local.wake.notify_one(),
        }
    }

    /// Serves requests for snapshots at once. Call it when the state has changed.
    pub fn follow(self: &Arc<Self>, state: &State) {
        for lease in state.leases_on(self.engine.context.node) {
            written_by(state, lease)
                .filter(|volume| volume.status.requested_index > volume.status.saved_index)
                .for_each(|volume| self.wake(volume));
        }
    }

    /// Gives a run the working copies of the volumes that it writes.
    pub async fn prepare(&self, run: RunKey) -> Result<()> {
        let written: Vec<_> = written_by(&self.engine.context.state(), run.lease)
            .map(VolumeRef::id)
            .collect();
        for id in written {
            let _exclusive = self.local(id).exclusive.clone().lock_owned().await;
            self.prepare_one(run, id).await?;
        }
        Ok(())
    }

    async fn prepare_one(&self, run: RunKey, id: LeaseId) -> Result<()> {
        let context = &self.engine.context;
        loop {
            let state = context.state();
            let volume = state
                .volume_by_id(id)
                .filter(|_| is_next(&state, run))
                .ok_or(Error::Fenced)?;
            let (unsaved, tenant) = (volume.unsaved_on(context.node), volume.name.tenant.clone());
            let (directories, directory) = (self.directories.clone(), self.directory(id));
            let inspect = move || {
                let is_usable = directories.is_intact(&directory) && directories.has_owners(&directory, &tenant);
                (
                    is_usable,
                    unsaved.is_some_and(|copy| directories.is_running(run_of(copy))),
                )
            };
            let (is_usable, is_running) = context.runtime.blocking(inspect).await;
            let is_current = volume.status.dirty.map(|copy| copy.node).or(volume.status.clean_on) == Some(context.node);
            match unsaved {
                // The executor is about to kill the frozen writer of an earlier lease.
                Some(_) if is_running => context.runtime.sleep(crate::context::CHECK_MS).await,
                _ if is_usable && is_current => return Ok(()),
                Some(copy) => self.save(id, copy, save::Mode::LastResort).await?,
                None => {
                    let _permits = self.acquire_permits(&volume.name.tenant).await;
                    let snapshot = self.read(run.lease, volume, volume.status.head).await?;
                    return self.directories.restore(run, self.directory(id), snapshot).await;
                }
            }
        }
    }

    /// Opens one of a volume's snapshots for a lease. An empty volume has none.
    pub async fn read(
        &self,
        lease: LeaseId,
        volume: VolumeRef<'_>,
        snapshot: Option<u64>,
    ) -> Result<Option<Arc<Snapshot>>> {
        let Some(id) = snapshot else { return Ok(None) };
        let shard = volume
            .shard(id)
            .filter(|shard| self.engine.context.state().is_stored(shard));
        let shard = shard.ok_or_else(|| Error::SnapshotLost(volume.name.to_string(), id))?;
        let mut snapshot = self
            .engine
            .read_snapshot(lease, &volume.name.tenant, shard.clone())
            .await?;
        if volume.omits_layer(id) {
            let own = Arc::get_mut(&mut snapshot).expect("a snapshot that was just opened is not shared");
            // No hard link leads into the layer: the workload sees it as another file system.
            own.rows
                .retain(|row| components(&row.path).next() != Some(LAYER_DIR.as_bytes()));
        }
        Ok(Some(snapshot))
    }

    /// Waits for the final snapshots of a run whose processes have ended. False if one failed, which the log records.
    pub async fn finish(self: &Arc<Self>, run: RunKey) -> bool {
        let context = &self.engine.context;
        let began_ms = context.clock.boot_ms();
        let mut poll_ms = EXIT_POLL_MS;
        loop {
            let (state, mut failures) = (context.state(), Vec::new());
            for volume in written_by(&state, run.lease).filter(|volume| volume.status.dirty.map(run_of) == Some(run)) {
                let local = self.local(volume.id());
                let mut exited = lock(&local.exited);
                exited.take_if(|(earlier, _)| *earlier != run);
                failures.push(exited.get_or_insert((run, 0)).1);
                drop(exited);
                self.wake(volume);
            }
            let waited_ms = context.clock.boot_ms() - began_ms;
            if failures.iter().all(|count| *count >= save::FINAL_SAVE_ATTEMPTS_MAX) || waited_ms > EXIT_WAIT_MS {
                return failures.is_empty();
            }
            if waited_ms > STOP_WAIT_MS
                && !state
                    .leases
                    .get(&run.lease)
                    .is_some_and(|lease| lease.keeps_placement())
            {
                return true;
            }
            context.runtime.sleep(poll_ms).await;
            poll_ms = (poll_ms + 1).min(RESCAN_MS);
        }
    }

    /// Locks a directory for the run that is being prepared to write it, unless it is unsaved.
    pub async fn lock_saved(&self, id: LeaseId, run: RunKey) -> Option<OwnedMutexGuard<()>> {
        let (exclusive, state) = (
            self.local(id).exclusive.clone().lock_owned().await,
            self.engine.context.state(),
        );
        (is_next(&state, run) && state.volume_by_id(id)?.unsaved_on(self.engine.context.node).is_none())
            .then_some(exclusive)
    }

    /// Locks a directory for deletion, unless it is unsaved or a lease on this node writes it. Also returns whether it is current.
    pub fn lock_unused(&self, id: LeaseId) -> Option<(OwnedMutexGuard<()>, bool)> {
        let exclusive = self.lock_unwritten(id)?;
        let (state, node) = (self.engine.context.state(), self.engine.context.node);
        let Some(volume) = state.volume_by_id(id) else {
            return Some((exclusive, false));
        };
        volume
            .unsaved_on(node)
            .is_none()
            .then_some((exclusive, volume.status.clean_on == Some(node)))
    }

    /// Locks a directory, even an unsaved one, unless a lease on this node writes it.
    #[doc(hidden)]
    pub fn lock_unwritten(&self, id: LeaseId) -> Option<OwnedMutexGuard<()>> {
        let exclusive = self.local(id).exclusive.clone().try_lock_owned().ok()?;
        let (state, node) = (self.engine.context.caught_up()?, self.engine.context.node);
        let writer = state.volume_by_id(id).and_then(|volume| state.writer_of(volume));
        writer
            .is_none_or(|lease| lease.nodes().all(|member| member != node))
            .then_some(exclusive)
    }
}
