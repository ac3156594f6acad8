//! The directories of volumes on this node: working copies, and read-only copies that a tenant's leases share.
//!
//! Each is laid out like a run's directory. A run can therefore symlink to a workspace's directory, or have a private
//! copy restored into its own.

mod capture;
pub(crate) mod fill;
mod index;
mod owners;
mod restore;
mod reuse;
pub(crate) mod standby;

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, Weak};

use futures_util::future::BoxFuture;
use holdfast_base::tree::cost::Cost;
use holdfast_checkpoint::Error;
use holdfast_checkpoint::bundle::Writer;
use holdfast_checkpoint::snapshot::{Snapshot, early};
use holdfast_checkpoint::volume::{Capture, Captured, Directories, VOLUMES_DIR};
use holdfast_executor::assignment::RunKey;
use holdfast_executor::supervisor::record;
use holdfast_executor::supervisor::setup::{SETUP_FILE, Setup};
use holdfast_executor::{enter, procfs};
use holdfast_proto::id::{LeaseId, TenantId};
use holdfast_storage::machine::volume::VolumeRef;

use self::capture::{EARLY_FILE, WorkingCopy};
use self::owners::Owners;
use self::restore::Step;
use crate::admission::Work;
use crate::context::{JobContext, size};
use crate::handling::Handling;
use crate::preparation::Preparation;
use crate::scratch::volumes::{OWNERS_FILE, volume_of};
use crate::{lock, scratch};

/// A snapshot's top-level directories, in order, with their initial modes. The overlay's work directories lie beside
/// the first.
const TOP_DIRS: [(&str, u32); 3] = [("layer/upper", 0o755), ("tmp", 0o1777), ("work", 0o755)];
/// Holds the boot ID until the restored files are fsynced, so that a reboot before then invalidates them.
const VOLATILE_FILE: &str = "volatile";
/// Less data is written before the start: that is as fast as creating placeholders for it.
const DEFERRED_BYTES_MIN: u64 = 16 << 20;

/// A lock for each read-only copy that a run is restoring or waiting for.
static RESTORING: Mutex<BTreeMap<PathBuf, Arc<Mutex<()>>>> = Mutex::new(BTreeMap::new());

/// The node's file system.
pub(crate) struct Local(pub(crate) Weak<JobContext>);

fn owners_of(directory: &Path) -> io::Result<Owners> {
    record::read(directory, OWNERS_FILE)?.ok_or(io::ErrorKind::NotFound.into())
}

/// Whether a restore completed and no reboot has invalidated it. An IO error counts as intact, so that it never causes
/// a discard.
fn is_complete(directory: &Path) -> bool {
    directory.join(OWNERS_FILE).try_exists().unwrap_or(true)
        && !fs::read(directory.join(VOLATILE_FILE)).is_ok_and(|boot| boot != procfs::boot_id().as_bytes())
}

/// Whether it is complete, and its placeholders can still be told from its files.
fn is_intact(context: &JobContext, directory: &Path) -> bool {
    let is_damaged = |error: io::Error| error.kind() == io::ErrorKind::InvalidData;
    is_complete(directory) && !context.engine.fill_of(directory).is_err_and(is_damaged)
}

/// Lets a restored directory outlast a reboot. It takes a descriptor, because the path may lead to a newer one by the end.
fn make_durable(directory: &File) -> io::Result<()> {
    rustix::fs::syncfs(directory)?;
    match rustix::fs::unlinkat(directory, VOLATILE_FILE, rustix::fs::AtFlags::empty()) {
        Ok(()) | Err(rustix::io::Errno::NOENT) => directory.sync_all(),
        Err(errno) => Err(errno.into()),
    }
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
        self.0.upgrade().is_none_or(|context| is_intact(&context, directory))
    }

    fn has_owners(&self, directory: &Path, tenant: &TenantId) -> bool {
        self.0
            .upgrade()
            .is_some_and(|context| owners_of(directory).ok() == Some(Owners::of(&context, tenant)))
    }

    fn capture(&self, capture: &Capture, mut writer: Writer) -> Result<Captured, Error> {
        let run = || {
            if capture.directory.join(VOLATILE_FILE).exists() {
                make_durable(&File::open(&capture.directory)?)?;
            }
            let context = self.0.upgrade().ok_or(io::ErrorKind::NotFound)?;
            let (run, _handling) = (
                context.directory(capture.run),
                Handling::begin(&context, capture.run.lease),
            );
            scratch::storage::invalidate_size(&capture.directory);
            let fill = context.engine.fill_of(&capture.directory)?;
            if let Some(fill) = &fill {
                context.runtime.block_on(fill.lend_to(&mut writer)).map_err(into_io)?;
            }
            let source = WorkingCopy::new(&capture.directory, owners_of(&capture.directory)?, fill.as_deref());
            capture::run(capture, &run, &source, writer)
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
            let (preparation, volume) = (Preparation::new(context, &tenant, run, 0), volume_of(&directory));
            replace(&preparation, &directory, volume.zip(snapshot), unstored).map_err(Error::Read)?;
            // The start waits for neither: a sync also flushes other tenants' files. The first save repeats a failed one.
            let opened = File::open(&directory).map_err(Error::Read)?;
            context.runtime.spawn_blocking(move || make_durable(&opened));
            context.runtime.spawn_blocking(move || {
                scratch::volumes::set_stored(&directory, if unstored > 0 { 0 } else { scratch::usage(&directory) });
            });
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

/// A volume, and the snapshot of it that a restore reads. An empty volume has none.
pub(crate) type Source = Option<(LeaseId, Arc<Snapshot>)>;

/// Creates a directory that a reboot invalidates, unless a standby copy has been moved there.
fn create_directory(context: &JobContext, directory: &Path) -> io::Result<()> {
    // Only the daemon may reach a tenant's set-user-ID programs.
    DirBuilder::new().mode(0o700).recursive(true).create(directory)?;
    fs::write(directory.join(VOLATILE_FILE), procfs::boot_id())?;
    // Without this fsync, a crash could bring back the stale directory, which the replicated state would treat as the
    // newest copy.
    [directory, &context.runs.join(VOLUMES_DIR)]
        .iter()
        .try_for_each(|path| File::open(path)?.sync_all())
}

fn replace(preparation: &Preparation<'_>, directory: &Path, source: Source, extra_bytes: u64) -> io::Result<()> {
    let (context, tenant) = (preparation.context, preparation.tenant);
    let owners = Owners::of(context, tenant);
    scratch::discard(context, directory);
    let reused =
        (source.as_ref()).filter(|(volume, snapshot)| standby::take(context, tenant, *volume, snapshot, directory));
    create_directory(context, directory)?;
    let kept = reused.map_or(Ok(Vec::new()), |(_, snapshot)| {
        reuse::prune(directory, tenant, owners, &snapshot.rows)
    })?;
    if let Some((_, snapshot)) = &source {
        fs::write(directory.join(EARLY_FILE), early::of(&snapshot.rows))?;
    }
    extract(preparation, directory, source, &kept, extra_bytes, true)?;
    record::write_atomic(directory, OWNERS_FILE, &owners)
}

/// Writes a private copy of a snapshot into a run's directory. It is never saved, so it needs no space for a replica. Blocks.
pub(crate) fn private_copy(
    preparation: &Preparation<'_>,
    run: &Path,
    source: Source,
    may_defer: bool,
) -> io::Result<()> {
    extract(preparation, run, source, &[], 0, may_defer)
}

/// Reports a restore that takes a while, and fails if it must stop.
fn report_progress(preparation: &Preparation<'_>, done_bytes: u64, bytes: u64) -> io::Result<()> {
    let context = preparation.context;
    if context.clock.boot_ms() > preparation.began_ms + 1_000 {
        preparation.progress(|| format!("Restoring files: {} of {}", size(done_bytes), size(bytes)));
    }
    // A restore that makes progress has no time limit.
    Preparation::new(context, preparation.tenant, preparation.run, 0).check(0)
}

/// Creates the entries of a snapshot that are not `kept`, if the disk has room for `extra_bytes` too.
fn extract(
    preparation: &Preparation<'_>,
    directory: &Path,
    source: Source,
    kept: &[bool],
    extra_bytes: u64,
    may_defer: bool,
) -> io::Result<()> {
    let (context, tenant) = (preparation.context, preparation.tenant);
    let (owners, mut cost, mut extents) = (Owners::of(context, tenant), Cost::default(), 0);
    let rows = source.as_ref().map_or(&[][..], |(_, snapshot)| &snapshot.rows);
    for (row, _) in rows
        .iter()
        .zip(restore::plan(rows, kept, false))
        .filter(|(_, step)| *step != Step::Keep)
    {
        row.count(
            &mut cost,
            row.extents().iter().map(|(_, chunk)| u64::from(chunk.bytes)).sum(),
        );
        extents += row.extents().len() as u64;
    }
    let needed = scratch::Disk::of(context).needed_for(cost) + extra_bytes;
    scratch::ensure_store_space(context, tenant, needed)
        .map_err(|error| io::Error::other(format!("its files need {}, and {error}", size(needed))))?;
    if let Some((volume, snapshot)) = &source {
        let defers =
            may_defer && cost.data_bytes >= DEFERRED_BYTES_MIN && fill::is_supported(preparation, *volume, directory);
        let memory = defers
            .then(|| holdfast_checkpoint::snapshot::fill::admit(tenant, cost.entries, extents))
            .flatten();
        let progress = |done| report_progress(preparation, done, cost.data_bytes);
        let steps = restore::plan(rows, kept, memory.is_some());
        let placeholders = restore::run(&context.runtime, snapshot, directory, owners, steps, &progress)?;
        if let Some(memory) = memory.filter(|_| !placeholders.is_empty()) {
            snapshot.fill(*volume, directory, placeholders, memory)?;
        }
        if preparation.has_reported() {
            context.report(preparation.run, "");
        }
    }
    restore::complete(directory, owners)
}

/// Opens a snapshot that a run reads. Blocks.
pub(crate) fn open(preparation: &Preparation<'_>, volume: VolumeRef<'_>, snapshot: Option<u64>) -> io::Result<Source> {
    let context = preparation.context;
    context
        .runtime
        .block_on(context.volumes().read(preparation.run.lease, volume, snapshot))
        .map(|snapshot| Some(volume.id()).zip(snapshot))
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
    if !is_intact(preparation.context, &directory) {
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
