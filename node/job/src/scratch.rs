//! Guards the disk: enforces the scratch limit, evicts what ended runs left, and stops a workload before it starves the Raft log.
//!
//! Measuring and deleting go through `du` and `rm`, which follow no symlink and cope with trees of any depth.

mod disk;
pub(crate) mod filler;
mod logs;
mod pressure;
pub(crate) mod quota;
pub(crate) mod storage;
mod unsaved;
pub(crate) mod volumes;

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, Weak};
use std::time::Duration;

use holdfast_base::tool::Tool;
use holdfast_checkpoint::platform::{Linux, Platform};
use holdfast_checkpoint::volume::VOLUMES_DIR;
use holdfast_executor::assignment::RunKey;
use holdfast_executor::enter;
use holdfast_executor::launch_config::CHECKPOINTS_DIR;
use holdfast_executor::log_store::RETIRED_DIR;
use holdfast_executor::priority::demote_child;
use holdfast_executor::supervised::TRASH_DIR;
use holdfast_executor::supervisor::record::{CLAIM_FILE, EXIT_FILE, WORK_DIR};
use holdfast_executor::supervisor::setup::{LAYER_DIR, SECRETS_FILE};
use holdfast_proto::host::HostReport;
use holdfast_proto::id::{LeaseId, TenantId};
use tokio::sync::watch::Sender;

pub(crate) use self::disk::Disk;
pub(crate) use self::pressure::{is_disk_to_blame, is_filled_by_others, watch};
use crate::context::{
    CACHE_LINK, CACHES_DIR, DOWNLOADS_DIR, EVICTION, IMAGE_LINK, IMAGES_DIR, JobContext, MOUNTS_DIR, TMP_DIR, size,
};
use crate::lock;
use crate::tree::Dir;

/// Polling intervals for free space, with and without running workloads.
const BUSY_TICK: Duration = Duration::from_millis(50);
const IDLE_TICK: Duration = Duration::from_millis(500);
/// Time between two rounds of housekeeping.
const HOUSEKEEPING_EVERY_MS: u64 = 5_000;
/// Batch size for `du`. One process per ended run would cost more than a short job itself.
const RUNS_PER_DU: usize = 32;
/// The directories that a workload writes in its run, least valuable first.
const WRITTEN_DIRS: [&str; 4] = [TMP_DIR, LAYER_DIR, CHECKPOINTS_DIR, WORK_DIR];

/// Disk usage of stored logs, downloads and ended runs, as of the last housekeeping. It is counted only as far as a run
/// could need it.
static EVICTABLE: AtomicU64 = AtomicU64::new(0);
/// When disk pressure last evicted a file, on the boot clock.
static LAST_EVICTED_MS: Mutex<Option<u64>> = Mutex::new(None);

impl JobContext {
    /// Fails if writing this much would use the space or inodes reserved for the Raft log.
    pub(crate) fn check_room(&self, bytes: u64) -> io::Result<()> {
        match Linux.room(&self.runs) {
            room if room > bytes => Disk::of(self).check_inodes(),
            room => Err(io::Error::new(
                io::ErrorKind::StorageFull,
                format!("the node's disk has only {} left", size(room)),
            )),
        }
    }
}

/// The most space that a container may allocate at once. `fallocate` could otherwise fill the disk between two polls.
pub(crate) fn file_bytes_max(context: &JobContext) -> u64 {
    let disk = Disk::of(context);
    let available = disk.free.saturating_add(EVICTABLE.load(Ordering::Relaxed));
    available
        .saturating_sub(disk.hard_threshold())
        .max(disk.hard_threshold())
}

/// Protects an image, a cache or a volume's directory from eviction for as long as the run that holds `link` is live,
/// and marks it as recently used.
pub(crate) fn pin(shared: &Path, link: &Path) -> io::Result<()> {
    let _eviction = lock(&EVICTION);
    // It may not exist yet.
    let _ = rustix::fs::utimensat(rustix::fs::CWD, shared, &NOW, rustix::fs::AtFlags::empty());
    if link.is_symlink() {
        Ok(())
    } else {
        std::os::unix::fs::symlink(shared, link)
    }
}

const NOW: rustix::fs::Timestamps = {
    let now = rustix::fs::Timespec {
        tv_sec: 0,
        tv_nsec: rustix::fs::UTIME_NOW,
    };
    rustix::fs::Timestamps {
        last_access: now,
        last_modification: now,
    }
};

/// Moves a file or directory to the trash, if it exists.
pub(crate) fn discard(context: &JobContext, path: &Path) {
    storage::invalidate_size(path);
    let name = format!("{:016x}", context.entropy.random_u64());
    // A full disk may have no room for the new name.
    if fs::rename(path, context.runs.join(TRASH_DIR).join(name)).is_err() && path.exists() {
        if path.parent() == Some(&context.runs.join(VOLUMES_DIR)) {
            drop(fs::remove_file(path.join(volumes::OWNERS_FILE)));
        }
        delete(&[path.to_owned()]);
    }
}

pub(crate) fn delete(paths: &[PathBuf]) {
    // Most directories of ended runs are empty, and a process for each would let a writer outrun eviction.
    let paths = Vec::from_iter(paths.iter().filter(|path| fs::remove_dir(path).is_err()));
    if paths.is_empty() {
        return;
    }
    let status = Tool::Rm
        .command()
        .args(["-rf", "--one-file-system", "--"])
        .args(paths)
        .stdin(Stdio::null())
        .spawn()
        .inspect(demote_child)
        .and_then(|mut child| child.wait());
    if !status.as_ref().is_ok_and(|status| status.success()) {
        tracing::warn!(?status, "cannot delete old scratch files");
    }
}

/// The disk space of a directory.
pub(crate) fn usage(directory: &Path) -> u64 {
    du("-k", directory) << 10
}

fn du(unit: &str, directory: &Path) -> u64 {
    du_each(unit, &[directory]).first().map_or(0, |(_, total)| *total)
}

fn du_each(unit: &str, directories: &[&Path]) -> Vec<(PathBuf, u64)> {
    // `du` prints the total even if files vanish while it runs.
    let output = Tool::Du
        .command()
        .args(["-sx", unit, "--"])
        .args(directories)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .inspect(demote_child)
        .and_then(|child| child.wait_with_output());
    let text = output
        .map(|output| String::from_utf8_lossy(&output.stdout).into_owned())
        .unwrap_or_default();
    let lines = text.lines().filter_map(|line| line.split_once('\t'));
    lines
        .filter_map(|(total, path)| Some((PathBuf::from(path), total.trim().parse().ok()?)))
        .collect()
}

pub(crate) fn children(directory: &Path) -> Vec<PathBuf> {
    fs::read_dir(directory)
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.path())
        .collect()
}

/// Whether a path is an image that is still being pulled: its name starts with a dot.
pub(crate) fn is_staging(path: &Path) -> bool {
    path.file_name()
        .is_some_and(|name| name.as_encoded_bytes().starts_with(b"."))
}

/// Creates the shared directories, and discards what an earlier daemon was pulling.
pub(crate) fn open(context: &JobContext) -> io::Result<()> {
    [TRASH_DIR, RETIRED_DIR, IMAGES_DIR, CACHES_DIR, VOLUMES_DIR]
        .iter()
        .try_for_each(|name| fs::create_dir_all(context.runs.join(name)))?;
    children(&context.runs.join(IMAGES_DIR))
        .iter()
        .filter(|path| is_staging(path))
        .for_each(|path| discard(context, path));
    Ok(())
}

/// Splits the runs on disk into live and ended ones. `None` while the state may be stale.
fn runs(context: &JobContext) -> Option<(Vec<RunKey>, Vec<RunKey>)> {
    // List the directories before reading the state, so that the state includes every listed run.
    let (all, state) = (context.runs_on_disk(), (context.state)());
    state
        .nodes
        .get(&context.node)
        .filter(|node| node.incarnation == Some(context.incarnation))?;
    let assigned = state.assignments(context.node);
    let attempts: BTreeMap<_, _> = assigned
        .iter()
        .map(|one| ((one.lease.id(), one.placement.epoch), one.placement.attempt))
        .collect();
    let is_live = |run: &RunKey| {
        attempts
            .get(&(run.lease, run.epoch))
            .is_some_and(|attempt| run.attempt >= *attempt)
    };
    Some(
        all.into_iter()
            .partition(|run| is_live(run) || enter::is_running(&context.directory(*run))),
    )
}

fn empty_trash(context: &JobContext) {
    children(&context.runs.join(TRASH_DIR)).chunks(256).for_each(delete);
}

/// Removes what is never needed again: runs that were prepared but not launched, and the secrets of a supervisor that was killed.
fn collect_garbage(context: &JobContext) {
    let (disk, mut evictable) = (Disk::of(context), crate::download_cache::bytes(context));
    let ended = runs(context).into_iter().flat_map(|(_, ended)| ended);
    let ended: Vec<PathBuf> = ended.map(|run| context.directory(run)).collect();
    for directory in &ended {
        match directory.join(CLAIM_FILE).exists() {
            true => drop(fs::remove_file(directory.join(SECRETS_FILE))),
            false => discard(context, directory),
        }
    }
    if disk.free.saturating_add(evictable) < disk.limit(context) {
        evictable += logs::bytes(context);
    }
    for batch in ended.chunks(RUNS_PER_DU) {
        if disk.free.saturating_add(evictable) < disk.limit(context) {
            let written = batch.iter().flat_map(|run| WRITTEN_DIRS.map(|name| run.join(name)));
            let has_files = |path: &PathBuf| fs::read_dir(path).is_ok_and(|mut files| files.next().is_some());
            evictable += storage::size_of_ended(context, &written.filter(has_files).collect::<Vec<_>>());
        }
    }
    evictable += volumes::prune(context)
        .iter()
        .map(|path| storage::size_of(context, path))
        .sum::<u64>();
    EVICTABLE.store(evictable, Ordering::Relaxed);
    empty_trash(context);
}

/// Discards the files of one or all of a tenant's ended leases. Returns false if any remain.
fn discard_ended(context: &JobContext, tenant: &TenantId, only: Option<LeaseId>) -> bool {
    let (Some((live, ended)), state) = (runs(context), (context.state)()) else {
        return false;
    };
    let is_chosen = |run: &RunKey| {
        let lease = state
            .leases
            .get(&run.lease)
            .filter(|_| only.is_none_or(|only| only == run.lease));
        lease.is_some_and(|lease| lease.requested.tenant == *tenant && lease.status.is_ended())
    };
    for run in ended.into_iter().filter(is_chosen) {
        WRITTEN_DIRS
            .iter()
            .for_each(|name| discard(context, &context.directory(run).join(name)));
    }
    !live.iter().any(is_chosen)
}

fn oldest_first(mut paths: Vec<PathBuf>) -> Vec<PathBuf> {
    paths.sort_by_cached_key(|path| path.metadata().map(|found| (found.mtime(), found.mtime_nsec())).ok());
    paths
}

/// Fails unless a copy of a download fits without disk pressure. Only older downloads are evicted for it, and only if that is enough.
pub(crate) fn admit_download(context: &JobContext, bytes: u64) -> io::Result<()> {
    if !could_cache(context, bytes) {
        return Err(io::ErrorKind::StorageFull.into());
    }
    let older = oldest_first(children(&context.runs.join(DOWNLOADS_DIR)));
    for path in older.iter().take_while(|_| !Disk::of(context).can_cache(bytes)) {
        discard(context, path);
        empty_trash(context);
    }
    Ok(())
}

/// Whether this much would fit in place of all cached downloads.
pub(crate) fn could_cache(context: &JobContext, bytes: u64) -> bool {
    Disk::of(context).can_cache(bytes.saturating_sub(crate::download_cache::bytes(context)))
}

/// Oldest first.
fn images_and_caches(context: &JobContext) -> Vec<PathBuf> {
    let all = [IMAGES_DIR, CACHES_DIR]
        .iter()
        .flat_map(|name| children(&context.runs.join(name)));
    oldest_first(all.filter(|path| !is_staging(path)).collect())
}

/// Makes room for replicas: deletes standby copies, stored logs, downloads, then unused images and caches, unless even all of them would not be enough.
pub(crate) fn evict_caches(context: &JobContext, is_enough: &dyn Fn(u64) -> bool) {
    let Some(pins) = pins(context) else { return };
    let mut unused = images_and_caches(context);
    unused.retain(|path| pins.iter().all(|(_, pinned)| pinned != path));
    unused.splice(..0, volumes::prune(context));
    let unused_bytes: u64 = unused.iter().map(|path| storage::size_of(context, path)).sum();
    if !is_enough(unused_bytes + logs::bytes(context) + crate::download_cache::bytes(context)) {
        return;
    }
    let remove = |paths: Vec<PathBuf>| {
        for path in paths.iter().take_while(|_| !is_enough(0)) {
            if volumes::discard_saved(context, path) {
                tracing::info!(path = %path.display(), "evicted to make room for replicas");
                empty_trash(context);
            }
        }
    };
    remove(volumes::standby_directories(context));
    logs::evict(context, || !is_enough(0));
    remove([oldest_first(children(&context.runs.join(DOWNLOADS_DIR))), unused].concat());
    logs::evict_recent(context, Vec::new(), || !is_enough(0));
}

/// Deletes until the pressure is gone and `bytes` fit: standby copies, stored logs, then the oldest of downloads, ended runs' files,
/// saved volumes, unused images and caches, and ended runs' logs.
fn evict(context: &JobContext, bytes: u64) {
    empty_trash(context);
    let Some((_, ended)) = runs(context) else { return };
    logs::store_retired(context);
    empty_trash(context);
    let mut ended = Vec::from_iter(ended.into_iter().map(|run| (run, context.directory(run))));
    // Sort by the exit file, because eviction changes the directory's mtime.
    ended.sort_by_cached_key(|(_, path)| {
        let exit = path.join(EXIT_FILE).metadata().or_else(|_| path.metadata());
        exit.and_then(|found| found.modified()).ok()
    });
    // After a warning, a run may have the only copy of files that its last checkpoint lacks.
    let state = (context.state)();
    let has_warning = |run: &RunKey| {
        state
            .lease_fields(run.lease)
            .checkpoint_warning
            .as_ref()
            .is_some_and(|text| !text.is_empty())
    };
    let files = |is_unprotected: bool| {
        let runs = ended.iter().filter(move |(run, _)| has_warning(run) == is_unprotected);
        runs.flat_map(|(_, run)| WRITTEN_DIRS.map(|name| run.join(name)))
    };
    let needs_space = || Disk::of(context).is_under_pressure() || context.check_room(bytes).is_err();
    let remove = |path: PathBuf| {
        if volumes::discard_saved(context, &path) {
            tracing::info!(path = %path.display(), "evicted to free disk space");
            *lock(&LAST_EVICTED_MS) = Some(context.clock.boot_ms());
            empty_trash(context);
        }
    };
    volumes::standby_directories(context)
        .into_iter()
        .take_while(|_| needs_space())
        .for_each(remove);
    // Stored logs go next: they count towards no tenant's share, so they must not displace other files.
    logs::evict(context, needs_space);
    oldest_first(children(&context.runs.join(DOWNLOADS_DIR)))
        .into_iter()
        .chain(files(false))
        .chain(volumes::directories(context))
        .chain(images_and_caches(context))
        .filter(|path| path.exists())
        .take_while(|_| needs_space())
        .for_each(remove);
    if needs_space() {
        let mut held: u64 = files(true).map(|path| storage::size_of(context, &path)).sum();
        for path in files(true).filter(|path| path.exists()) {
            let room = Linux.room(&context.runs);
            let blocks_request = (room..room.saturating_add(held)).contains(&bytes) && bytes > 0;
            if (held > Disk::of(context).free || blocks_request) && needs_space() {
                held = held.saturating_sub(storage::size_of(context, &path));
                remove(path);
            }
        }
    }
    // A client may still be reading the output of the run that ended last.
    ended.pop();
    logs::evict_recent(context, ended, needs_space);
}

/// The images, caches and volumes of live runs, each with the run. `None` while the state may be stale.
pub(crate) fn pins(context: &JobContext) -> Option<Vec<(RunKey, PathBuf)>> {
    let links = runs(context)?.0.into_iter().flat_map(|run| {
        let directory = context.directory(run);
        let links = children(&directory.join(MOUNTS_DIR))
            .into_iter()
            .chain([IMAGE_LINK, CACHE_LINK].map(|name| directory.join(name)));
        links.map(move |link| (run, link))
    });
    Some(
        links
            .filter_map(|(run, link)| Some((run, link.read_link().ok()?)))
            .collect(),
    )
}

/// Discards a path unless a live run pins it. Atomic with respect to `pin`.
pub(crate) fn discard_unused(context: &JobContext, path: &Path) -> bool {
    let _eviction = lock(&EVICTION);
    let is_unused = pins(context).is_some_and(|pins| pins.iter().all(|(_, pinned)| pinned != path));
    if is_unused {
        discard(context, path);
    }
    is_unused
}

/// Evicts until a run can write `bytes` more. A size over the scratch limit fails without evicting.
pub(crate) fn make_room(context: &JobContext, tenant: &TenantId, bytes: u64) -> io::Result<()> {
    check_limit(bytes, Disk::of(context).limit(context))?;
    free_up(context, tenant, bytes, bytes)
}

fn check_limit(bytes: u64, limit: u64) -> io::Result<()> {
    let excess = || {
        io::Error::other(format!(
            "it has {}, and the scratch limit is {}",
            size(bytes),
            size(limit)
        ))
    };
    (bytes <= limit).then_some(()).ok_or_else(excess)
}

/// Holds the entries that are created below a lease's directory to the scratch limit, whatever creates them.
pub(crate) fn limited(context: &JobContext, lease: LeaseId, directory: Dir) -> Dir {
    let (disk, limit) = (Disk::of(context), Disk::of(context).limit(context));
    directory.metered(context.party_of(lease), move |created| {
        check_limit(disk.space_for(created), limit)
    })
}

/// Fails unless the disk has room for an upload. The client's stated size is untrusted, so eviction stops once disk
/// pressure ends.
pub(crate) fn admit_upload(context: &JobContext, tenant: &TenantId, bytes: u64) -> io::Result<()> {
    if Disk::of(context).is_under_pressure() && (context.state)().sandbox_uid(tenant).is_some() {
        evict(context, 0);
        // The remaining space is for running workloads and for tenants that store little.
        let (disk, stored) = (Disk::of(context), context.engine.stored_bytes(tenant));
        if disk.is_under_pressure() && stored > disk.free {
            let stored = size(stored);
            let text = format!(
                "the node's disk is nearly full, and the tenant stores {stored} on it; see `holdfast storage show`"
            );
            return Err(io::Error::new(io::ErrorKind::StorageFull, text));
        }
    }
    free_up(context, tenant, bytes, 0)
}

/// Fails unless the disk has room for a checkpoint, an output or a replica. Evicts for it only if that would free
/// enough.
pub(crate) fn ensure_store_space(context: &JobContext, tenant: &TenantId, bytes: u64) -> io::Result<()> {
    let would_fit = bytes < Disk::of(context).free.saturating_add(EVICTABLE.load(Ordering::Relaxed));
    free_up(context, tenant, bytes, if would_fit { bytes } else { 0 })
}

/// Evicts to make room for `evicted` bytes. If `bytes` still do not fit on a nearly full disk, kills a workload of
/// another tenant that is over its fair share.
fn free_up(context: &JobContext, tenant: &TenantId, bytes: u64, evicted: u64) -> io::Result<()> {
    if context.check_room(bytes).is_err() {
        evict(context, evicted);
    }
    if context.check_room(bytes).is_err()
        && Disk::of(context).is_under_pressure()
        && pressure::relieve(context, tenant, bytes)
    {
        evict(context, evicted);
    }
    context.check_room(bytes)
}

/// Reports whether the disk is too full to start workloads, even after eviction.
fn report_full(context: &JobContext, host: &Sender<HostReport>) {
    let is_full = context.check_room(0).is_err();
    filler::update(context, is_full);
    if host.send_if_modified(|host| std::mem::replace(&mut host.disk_full, is_full) != is_full) {
        match is_full {
            true => tracing::warn!("the disk of {} is too full to start workloads", context.data.display()),
            false => tracing::info!("the disk has room for workloads again"),
        }
    }
}

/// Housekeeping and eviction, on a thread of their own because deleting can take minutes. Ends with the node.
pub(crate) fn collect(context: &Weak<JobContext>, host: &Sender<HostReport>) {
    let (mut next_housekeeping_ms, mut free_after_eviction, mut unswept) = (0, u64::MAX, Vec::new());
    let mut had_room_ms = None;
    while let Some(context) = context.upgrade() {
        let (disk, due) = (Disk::of(&context), context.clock.boot_ms() >= next_housekeeping_ms);
        // A disk that stays full of other data is not searched at every tick.
        if disk.is_under_pressure() && (due || disk.free != free_after_eviction) {
            evict(&context, 0);
            context.engine.relieve_disk();
            free_after_eviction = Disk::of(&context).free;
        }
        if due {
            let deaths = crate::handling::deaths(&context);
            host.send_if_modified(|host| std::mem::replace(&mut host.died_handling, deaths.clone()) != deaths);
            storage::enforce_quotas(&context);
            unsaved::evict(&context, &mut had_room_ms);
            logs::sweep(&context, &mut unswept);
            collect_garbage(&context);
            report_full(&context, host);
            next_housekeeping_ms = context.clock.boot_ms() + HOUSEKEEPING_EVERY_MS;
        }
        drop(context);
        std::thread::sleep(if disk.is_under_pressure() {
            4 * BUSY_TICK
        } else {
            IDLE_TICK
        });
    }
}
