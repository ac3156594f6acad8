//! Guards the disk: enforces the scratch limit, evicts what ended runs left, and stops a workload before it starves the Raft log.
//!
//! Measuring and deleting go through `du` and `rm`, which follow no symlink and cope with trees of any depth.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::{Arc, Weak};
use std::time::Duration;

use holdfast_executor::assignment::RunKey;
use holdfast_executor::enter;
use holdfast_executor::launch_config::CHECKPOINTS_DIR;
use holdfast_executor::supervised::TRASH_DIR;
use holdfast_executor::supervisor::record::{CLAIM_FILE, WORK_DIR};
use holdfast_executor::supervisor::setup::{LAYER_DIR, SECRETS_FILE, SETUP_FILE, STDERR_DIR, STDOUT_DIR};

use crate::context::{CACHES_DIR, EVICTION, IMAGES_DIR, Parts, TMP_DIR, USED_LINKS, size};
use crate::lock;

/// Time between two looks at the free space while workloads run, and otherwise.
const BUSY_TICK: Duration = Duration::from_millis(50);
const IDLE_TICK: Duration = Duration::from_millis(500);
/// Time between two rounds of housekeeping, and the longest between two measurements of the runs.
const TIDY_EVERY_MS: u64 = 5_000;
const MEASURE_EVERY_MS: u64 = 60_000;
/// Time for eviction to free a full disk before a workload is killed without evidence against it.
const LAST_RESORT_MS: u64 = 15_000;

#[derive(Debug, Clone, Copy)]
pub(crate) struct Disk {
    total: u64,
    pub(crate) free: u64,
    /// While inodes are scarcer than blocks, each counts as this many bytes; otherwise 0.
    inode_bytes: u64,
}

impl Disk {
    pub(crate) fn of(parts: &Parts) -> Self {
        let unknown = Self {
            total: u64::MAX,
            free: u64::MAX,
            inode_bytes: 0,
        };
        rustix::fs::statvfs(&parts.runs).map_or(unknown, |disk| {
            let (total, free) = (disk.f_blocks * disk.f_frsize, disk.f_bavail * disk.f_frsize);
            // Some file systems have no fixed number of inodes, and report 0.
            let each = total
                .checked_div(disk.f_files)
                .filter(|each| *each > 0 && each * disk.f_favail < free);
            Self {
                total,
                free: each.map_or(free, |each| each * disk.f_favail),
                inode_bytes: each.unwrap_or(0),
            }
        })
    }

    /// What a directory takes of whichever runs out first.
    pub(crate) fn usage(self, directory: &Path) -> u64 {
        match self.inode_bytes {
            0 => usage(directory),
            each => usage(directory).max(du("--inodes", directory) * each),
        }
    }

    /// The scratch limit of one run.
    fn limit(self, parts: &Parts) -> u64 {
        self.configured(parts.config.scratch_mib)
    }

    pub(crate) fn image_limit(self, parts: &Parts) -> u64 {
        self.configured(parts.config.image_mib)
    }

    fn configured(self, mib: Option<u64>) -> u64 {
        mib.map_or(self.total / 2, |mib| mib.saturating_mul(1 << 20))
    }

    /// Below 20 % free, or 20 GiB on a large disk, old files are evicted.
    fn is_under_pressure(self) -> bool {
        self.free < (self.total / 5).min(20 << 30)
    }

    /// Below this, the fastest-growing workload is killed. It is within the reserve that checkpoints and uploads leave.
    fn floor(self) -> u64 {
        (self.total / 25).min(800 << 20)
    }
}

/// The largest file that a container may create. `fallocate` could otherwise take the whole disk between two looks.
pub(crate) fn file_bytes_max(parts: &Parts) -> u64 {
    let disk = Disk::of(parts);
    disk.free.saturating_sub(disk.floor()).max(disk.floor())
}

/// Protects an image or a cache from eviction for as long as the run that holds `link` is live, and marks it as recently used.
pub(crate) fn claim(shared: &Path, link: &Path) -> io::Result<()> {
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
pub(crate) fn discard(parts: &Parts, path: &Path) {
    let name = format!("{:016x}", parts.entropy.random_u64());
    // A full disk may have no room for the new name.
    if fs::rename(path, parts.runs.join(TRASH_DIR).join(name)).is_err() && path.exists() {
        delete(&[path.to_owned()]);
    }
}

pub(crate) fn delete(paths: &[PathBuf]) {
    let status = Command::new("rm")
        .args(["-rf", "--one-file-system", "--"])
        .args(paths)
        .stdin(Stdio::null())
        .status();
    if !status.as_ref().is_ok_and(|status| status.success()) {
        tracing::warn!(?status, "cannot delete old scratch files");
    }
}

/// The disk space of a directory.
pub(crate) fn usage(directory: &Path) -> u64 {
    du("-k", directory) << 10
}

fn du(unit: &str, directory: &Path) -> u64 {
    // It reports the total even if files vanish under it.
    let output = Command::new("du")
        .args(["-sx", unit, "--"])
        .arg(directory)
        .stdin(Stdio::null())
        .output();
    let text = output
        .map(|output| String::from_utf8_lossy(&output.stdout).into_owned())
        .unwrap_or_default();
    text.split_whitespace()
        .next()
        .and_then(|total| total.parse().ok())
        .unwrap_or(0)
}

/// The disk space of files that a run has deleted but keeps open or mapped.
fn unlinked(directory: &Path) -> u64 {
    let device = directory.metadata().map_or(0, |found| found.dev());
    let open = enter::pids(directory)
        .into_iter()
        .flat_map(|pid| ["fd", "map_files"].map(|list| children(format!("/proc/{pid}/{list}").as_ref())))
        .flatten();
    let files = open
        .filter_map(|fd| fd.metadata().ok())
        .filter(|file| file.nlink() == 0 && file.dev() == device);
    files
        .map(|file| (file.ino(), file.blocks() * 512))
        .collect::<BTreeMap<_, _>>()
        .values()
        .sum()
}

fn children(directory: &Path) -> Vec<PathBuf> {
    fs::read_dir(directory)
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.path())
        .collect()
}

fn is_staging(path: &Path) -> bool {
    path.file_name()
        .is_some_and(|name| name.as_encoded_bytes().starts_with(b"."))
}

/// Creates the shared directories, and discards what an earlier daemon was pulling.
pub(crate) fn open(parts: &Parts) -> io::Result<()> {
    [TRASH_DIR, IMAGES_DIR, CACHES_DIR]
        .iter()
        .try_for_each(|name| fs::create_dir_all(parts.runs.join(name)))?;
    children(&parts.runs.join(IMAGES_DIR))
        .iter()
        .filter(|path| is_staging(path))
        .for_each(|path| discard(parts, path));
    Ok(())
}

/// Splits the runs on disk into live and ended ones. `None` while the state may be too old to tell.
fn runs(parts: &Parts) -> Option<(Vec<RunKey>, Vec<RunKey>)> {
    // The directories first: the state then knows every run among them.
    let (all, state) = (parts.runs_on_disk(), (parts.state)());
    state
        .nodes
        .get(&parts.node)
        .filter(|node| node.incarnation == Some(parts.incarnation))?;
    let assigned = state.assignments(parts.node);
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
            .partition(|run| is_live(run) || enter::is_running(&parts.directory(*run))),
    )
}

fn empty_trash(parts: &Parts) {
    children(&parts.runs.join(TRASH_DIR)).chunks(256).for_each(delete);
}

/// Removes what is never needed again: runs that were prepared but not launched, and the secrets of a supervisor that was killed.
fn tidy(parts: &Parts) {
    for directory in runs(parts)
        .into_iter()
        .flat_map(|(_, ended)| ended)
        .map(|run| parts.directory(run))
    {
        match directory.join(CLAIM_FILE).exists() {
            true => drop(fs::remove_file(directory.join(SECRETS_FILE))),
            false => discard(parts, &directory),
        }
    }
    empty_trash(parts);
}

/// Deletes until the pressure is gone and `bytes` fit: ended runs' files, then unused images and caches, then ended runs' logs; oldest first.
fn evict(parts: &Parts, bytes: u64) {
    empty_trash(parts);
    let Some((_, ended)) = runs(parts) else { return };
    let oldest_first = |mut paths: Vec<PathBuf>| {
        paths.sort_by_cached_key(|path| path.metadata().map(|found| (found.mtime(), found.mtime_nsec())).ok());
        paths
    };
    let ended = oldest_first(ended.into_iter().map(|run| parts.directory(run)).collect());
    let files = ended
        .iter()
        .flat_map(|run| [TMP_DIR, LAYER_DIR, CHECKPOINTS_DIR, WORK_DIR].map(|name| run.join(name)));
    let shared = oldest_first(
        [IMAGES_DIR, CACHES_DIR]
            .iter()
            .flat_map(|name| children(&parts.runs.join(name)))
            .collect(),
    );
    let is_log = |path: &PathBuf| {
        path.file_name()
            .and_then(OsStr::to_str)
            .is_some_and(|name| name.starts_with("out.") || [STDOUT_DIR, STDERR_DIR].contains(&name))
    };
    // A client may still be reading the output of the run that ended last.
    let logs = ended
        .iter()
        .rev()
        .skip(1)
        .rev()
        .flat_map(|run| children(run))
        .filter(is_log);
    for path in files
        .chain(shared.into_iter().filter(|path| !is_staging(path)))
        .chain(logs)
        .filter(|path| path.exists())
    {
        if !Disk::of(parts).is_under_pressure() && parts.check_room(bytes).is_ok() {
            return;
        }
        let eviction = lock(&EVICTION);
        let Some((live, _)) = runs(parts) else { return };
        let links = live
            .into_iter()
            .flat_map(|run| USED_LINKS.map(|name| parts.directory(run).join(name)));
        if !links
            .filter_map(|link| link.read_link().ok())
            .collect::<BTreeSet<_>>()
            .contains(&path)
        {
            tracing::info!(path = %path.display(), "evicting to free disk space");
            discard(parts, &path);
            drop(eviction);
            empty_trash(parts);
        }
    }
}

/// Evicts until a run can write this much more. Nothing is evicted for what no run may have.
pub(crate) fn make_room(parts: &Parts, bytes: u64) -> io::Result<()> {
    let limit = Disk::of(parts).limit(parts);
    if bytes > limit {
        return Err(io::Error::other(format!(
            "it has {}, and the scratch limit is {}",
            size(bytes),
            size(limit)
        )));
    }
    if parts.check_room(bytes).is_err() {
        evict(parts, bytes);
    }
    parts.check_room(bytes)
}

/// Housekeeping and eviction, on a thread of their own because deleting can take minutes. Ends with the node.
pub(crate) fn collect(parts: &Weak<Parts>) {
    let (mut next_tidy_ms, mut evicted_at) = (0, u64::MAX);
    while let Some(parts) = parts.upgrade() {
        let (disk, due) = (Disk::of(&parts), parts.clock.boot_ms() >= next_tidy_ms);
        // A disk that stays full of other data is not searched at every tick.
        if disk.is_under_pressure() && (due || disk.free != evicted_at) {
            evict(&parts, 0);
            evicted_at = Disk::of(&parts).free;
        }
        if due {
            tidy(&parts);
            next_tidy_ms = parts.clock.boot_ms() + TIDY_EVERY_MS;
        }
        drop(parts);
        std::thread::sleep(if disk.is_under_pressure() {
            4 * BUSY_TICK
        } else {
            IDLE_TICK
        });
    }
}

/// Kills workloads that exceed their scratch limit or endanger the Raft log. Ends with the node.
pub(crate) fn watch(parts: &Weak<Parts>) {
    let mut meter = Meter::default();
    while let Some(parts) = parts.upgrade() {
        let busy = !(parts.state)().assignments(parts.node).is_empty();
        match busy {
            true => meter.look(&parts),
            false => meter = Meter::default(),
        }
        drop(parts);
        std::thread::sleep(if busy { BUSY_TICK } else { IDLE_TICK / 2 });
    }
}

#[derive(Default)]
struct Meter {
    /// Each run's usage, with its tenant's cache, when the disk was last above the floor.
    baseline: BTreeMap<RunKey, u64>,
    /// What the fullest run could still write at the last measurement.
    headroom: u64,
    /// No run can be over its limit while more than this is free.
    safe_above: u64,
    next_ms: u64,
    /// Since when the disk has been far below the floor, without a kill.
    critical_since_ms: Option<u64>,
}

impl Meter {
    fn look(&mut self, parts: &Arc<Parts>) {
        let (disk, now_ms) = (Disk::of(parts), parts.clock.boot_ms());
        // Space that a deletion frees is there for a run to take.
        self.safe_above = self.safe_above.max(disk.free.saturating_sub(self.headroom));
        self.critical_since_ms.take_if(|_| disk.free >= disk.floor() / 4);
        if disk.free > self.safe_above && now_ms < self.next_ms {
            return;
        }
        let limit = disk.limit(parts);
        let (mut measured, mut largest) = (BTreeMap::new(), 0);
        for run in parts
            .runs_on_disk()
            .into_iter()
            .filter(|run| enter::is_running(&parts.directory(*run)))
        {
            let directory = parts.directory(run);
            let (limited, own) = (
                directory.join(SETUP_FILE).exists(),
                disk.usage(&directory) + unlinked(&directory),
            );
            if limited && own > limit {
                kill(
                    run,
                    &directory,
                    &format!(
                        "killed: its files use {}, and the scratch limit is {}",
                        size(own),
                        size(limit)
                    ),
                );
            }
            largest = largest.max(if limited && own <= limit { own } else { 0 });
            measured.insert(
                run,
                own + directory
                    .join(USED_LINKS[1])
                    .read_link()
                    .map_or(0, |cache| disk.usage(&cache)),
            );
        }
        if disk.free < disk.floor() / 4 {
            self.critical_since_ms.get_or_insert(now_ms);
        }
        let culprit = self.culprit(parts, disk, &measured);
        if let Some((run, why)) = culprit {
            let reason = format!("killed: the node's disk is nearly full, and {why}");
            // Also through the log, because the disk may have no room for the workload's output. The kill must not wait for it.
            let (reporter, text) = (parts.clone(), format!("The workload was {reason}"));
            parts.runtime.spawn_blocking(move || reporter.report(run, &text));
            kill(run, &parts.directory(run), &reason);
            self.critical_since_ms = None;
        }
        if culprit.is_some() || disk.free >= disk.floor() {
            self.baseline = measured;
        }
        // In steps, so that a run just below its limit or a disk just above the floor is not measured without pause.
        self.headroom = (limit - largest)
            .min(disk.free.saturating_sub(disk.floor()))
            .max(disk.floor().min(limit) / 32);
        (self.safe_above, self.next_ms) = (disk.free.saturating_sub(self.headroom), now_ms + MEASURE_EVERY_MS);
    }

    /// The run to kill for the sake of the Raft log, and why.
    fn culprit(&self, parts: &Parts, disk: Disk, measured: &BTreeMap<RunKey, u64>) -> Option<(RunKey, &'static str)> {
        let growth =
            |(run, now): (&RunKey, &u64)| (now.saturating_sub(self.baseline.get(run).copied().unwrap_or(0)), *run);
        // A workload that barely writes is not the cause, whatever its size.
        let culprit = measured
            .iter()
            .map(growth)
            .max()
            .filter(|(grown, _)| disk.free < disk.floor() && *grown > disk.floor() / 32);
        // Files can be hidden from every measurement, so the last resort is the newest sandbox.
        let state = (parts.state)();
        let is_sandboxed = |run: &RunKey| {
            let lease = state.leases.get(&run.lease);
            lease.is_some_and(|lease| state.sandbox_uid(&lease.requested.tenant).is_some())
        };
        let is_critical = self
            .critical_since_ms
            .is_some_and(|since_ms| parts.clock.boot_ms() > since_ms + LAST_RESORT_MS);
        let culprit = culprit.map(|(_, run)| (run, "this workload was filling it"));
        let newest = || measured.keys().copied().rfind(is_sandboxed).filter(|_| is_critical);
        culprit.or_else(|| Some((newest()?, "this was its newest sandbox")))
    }
}

fn kill(run: RunKey, directory: &Path, reason: &str) {
    let killed = enter::kill(directory, reason);
    tracing::warn!(%run, ?killed, "{reason}");
}
