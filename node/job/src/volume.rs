//! The directories of volumes on this node: working copies, and read-only copies that a tenant's leases share.
//!
//! Each is laid out like a run's directory. A run can therefore symlink to a workspace's directory, or have a private
//! copy restored into its own.

mod capture;
mod index;
mod owners;
mod restore;

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, Weak};

use futures_util::future::BoxFuture;
use holdfast_checkpoint::Error;
use holdfast_checkpoint::bundle::Writer;
use holdfast_checkpoint::snapshot::{Snapshot, cost_of};
use holdfast_checkpoint::volume::{Capture, Captured, Directories, VOLUMES_DIR};
use holdfast_executor::assignment::RunKey;
use holdfast_executor::supervisor::record;
use holdfast_executor::supervisor::setup::{SETUP_FILE, Setup};
use holdfast_executor::{enter, procfs};
use holdfast_proto::id::TenantId;
use holdfast_storage::machine::volume::VolumeRef;

use self::owners::Owners;
use crate::admission::Work;
use crate::context::{JobContext, size};
use crate::handling::Handling;
use crate::preparation::Preparation;
use crate::scratch::volumes::OWNERS_FILE;
use crate::{lock, scratch};

/// A snapshot's top-level directories, in order, with their initial modes. The overlay's work directories lie beside
/// the first.
const TOP_DIRS: [(&str, u32); 3] = [("layer/upper", 0o755), ("tmp", 0o1777), ("work", 0o755)];
/// Holds the boot ID until the restored files are fsynced, so that a reboot before then invalidates them.
const VOLATILE_FILE: &str = "volatile";

/// A lock for each read-only copy that a run is restoring or waiting for.
static RESTORING: Mutex<BTreeMap<PathBuf, Arc<Mutex<()>>>> = Mutex::new(BTreeMap::new());

/// The node's file system.
pub(crate) struct Local(pub(crate) Weak<JobContext>);

fn owners_of(directory: &Path) -> io::Result<Owners> {
    record::read(directory, OWNERS_FILE)?.ok_or(io::ErrorKind::NotFound.into())
}

/// Whether a restore completed and no reboot has invalidated it. An IO error counts as intact, so that it never causes
/// a discard.
fn is_intact(directory: &Path) -> bool {
    directory.join(OWNERS_FILE).try_exists().unwrap_or(true)
        && !fs::read(directory.join(VOLATILE_FILE)).is_ok_and(|boot| boot != procfs::boot_id().as_bytes())
}

impl Directories for Local {
    fn is_running(&self, run: RunKey) -> bool {
        self.0
            .upgrade()
            .is_none_or(|context| enter::is_running(&context.directory(run)))
    }

    fn never_ran(&self, run: RunKey) -> bool {
        let setup = self
            .0
            .upgrade()
            .and_then(|context| record::read::<Setup>(&context.directory(run), SETUP_FILE).ok()?);
        setup.is_some_and(|setup| setup.failure.is_some())
    }

    fn is_intact(&self, directory: &Path) -> bool {
        is_intact(directory)
    }

    fn has_owners(&self, directory: &Path, tenant: &TenantId) -> bool {
        self.0
            .upgrade()
            .is_some_and(|context| owners_of(directory).ok() == Some(Owners::of(&context, tenant)))
    }

    fn capture(&self, capture: &Capture, writer: Writer) -> Result<Captured, Error> {
        let run = || {
            let volatile = capture.directory.join(VOLATILE_FILE);
            if volatile.exists() {
                let directory = File::open(&capture.directory)?;
                rustix::fs::syncfs(&directory)?;
                fs::remove_file(volatile).and_then(|()| directory.sync_all())?;
            }
            let context = self.0.upgrade().ok_or(io::ErrorKind::NotFound)?;
            let (run, _handling) = (
                context.directory(capture.run),
                Handling::begin(&context, capture.run.lease),
            );
            scratch::storage::invalidate_size(&capture.directory);
            capture::run(capture, &run, owners_of(&capture.directory)?, writer)
        };
        run().map_err(Error::Read)
    }

    fn rest_ms(&self, directory: &Path) -> u64 {
        capture::take_rest_ms(directory)
    }

    fn restore(
        &self,
        run: RunKey,
        directory: PathBuf,
        snapshot: Option<Arc<Snapshot>>,
    ) -> BoxFuture<'_, Result<(), Error>> {
        let restore = move |context: &JobContext| {
            let tenant = (context.state)()
                .leases
                .get(&run.lease)
                .ok_or(Error::Fenced)?
                .requested
                .tenant
                .clone();
            // The volume's first save copies the chunks that the local store lacks.
            let shard = snapshot.as_ref().map(|snapshot| &snapshot.shard);
            let unstored = shard
                .filter(|shard| !shard.holders.contains(&context.node))
                .map_or(0, |shard| shard.bytes);
            replace(
                &Preparation::new(context, &tenant, run, 0),
                &directory,
                snapshot,
                unstored,
            )
            .map_err(Error::Read)?;
            scratch::volumes::set_stored(&directory, if unstored > 0 { 0 } else { scratch::usage(&directory) });
            Ok(())
        };
        Box::pin(async move {
            self.0
                .upgrade()
                .ok_or(Error::Fenced)?
                .blocking(Work::Own, restore)
                .await
        })
    }
}

fn replace(
    preparation: &Preparation<'_>,
    directory: &Path,
    snapshot: Option<Arc<Snapshot>>,
    extra_bytes: u64,
) -> io::Result<()> {
    let context = preparation.context;
    scratch::discard(context, directory);
    // Only the daemon may reach a tenant's set-user-ID programs.
    DirBuilder::new().mode(0o700).create(directory)?;
    fs::write(directory.join(VOLATILE_FILE), procfs::boot_id())?;
    // Without this fsync, a crash could bring back the stale directory, which the replicated state would treat as the
    // newest copy.
    [directory, &context.runs.join(VOLUMES_DIR)]
        .iter()
        .try_for_each(|path| File::open(path)?.sync_all())?;
    extract_snapshot(preparation, directory, snapshot, extra_bytes)?;
    record::write_atomic(directory, OWNERS_FILE, &Owners::of(context, preparation.tenant))
}

/// Writes a snapshot into a directory that has none of its entries, if the disk has room for `extra_bytes` too. Blocks.
pub(crate) fn extract_snapshot(
    preparation: &Preparation<'_>,
    directory: &Path,
    snapshot: Option<Arc<Snapshot>>,
    extra_bytes: u64,
) -> io::Result<()> {
    let (context, tenant) = (preparation.context, preparation.tenant);
    let (rows, owners) = (
        snapshot.as_ref().map_or(&[][..], |snapshot| &snapshot.rows),
        Owners::of(context, tenant),
    );
    let cost = cost_of(rows);
    let (bytes, needed) = (
        cost.data_bytes,
        scratch::Disk::of(context).needed_for(cost) + extra_bytes,
    );
    scratch::ensure_store_space(context, tenant, needed)
        .map_err(|error| io::Error::other(format!("its files need {}, and {error}", size(needed))))?;
    if let Some(snapshot) = &snapshot {
        let progress = |done: u64| {
            if context.clock.boot_ms() > preparation.began_ms + 1_000 {
                preparation.progress(|| format!("Restoring files: {} of {}", size(done), size(bytes)));
            }
            // A restore that makes progress has no time limit.
            Preparation::new(context, tenant, preparation.run, 0).check(0)
        };
        restore::run(&context.runtime, snapshot, directory, owners, &progress)?;
        if preparation.has_reported() {
            context.report(preparation.run, "");
        }
    }
    restore::complete(directory, owners)
}

/// Opens a snapshot that a run reads. Blocks.
pub(crate) fn open(
    preparation: &Preparation<'_>,
    volume: VolumeRef<'_>,
    snapshot: Option<u64>,
) -> io::Result<Option<Arc<Snapshot>>> {
    let context = preparation.context;
    context
        .runtime
        .block_on(context.volumes().read(preparation.run.lease, volume, snapshot))
        .map_err(into_io)
}

/// Returns the read-only copy of a snapshot, which `link` protects from eviction. Blocks.
pub(crate) fn shared_copy(
    preparation: &Preparation<'_>,
    volume: VolumeRef<'_>,
    snapshot: Option<u64>,
    link: &Path,
) -> io::Result<PathBuf> {
    let directory = scratch::volumes::shared_directory(preparation.context, volume, snapshot);
    scratch::pin(&directory, link)?;
    let mut restoring = lock(&RESTORING);
    restoring.retain(|_, copy_lock| Arc::strong_count(copy_lock) > 1);
    let copy_lock = restoring.entry(directory.clone()).or_default().clone();
    drop(restoring);
    let _guard = lock(&copy_lock);
    if !is_intact(&directory) {
        replace(preparation, &directory, open(preparation, volume, snapshot)?, 0)?;
    }
    Ok(directory)
}

pub(crate) fn into_io(error: Error) -> io::Error {
    match error {
        Error::Read(error) => error,
        Error::Missing(_) => io::Error::other(error),
        Error::Tree(_) => io::Error::new(io::ErrorKind::FileTooLarge, error.to_string()),
        error => io::Error::other(holdfast_base::error::chain(&error)),
    }
}
