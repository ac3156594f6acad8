//! Reads signs of progress from a run's directory and processes.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::{Mutex, PoisonError};

use holdfast_proto::id::LeaseId;

use crate::launch_config::CHECKPOINTS_DIR;
use crate::procfs;
use crate::supervisor::output::output_end;
use crate::supervisor::progress::Progress;
use crate::supervisor::record::{self, IDENTITY_FILE, Identity};

/// Limits the cost of scanning one tenant's directory.
const ENTRIES_MAX: usize = 200_000;
/// Experiment trackers keep appending to small files while a job hangs, so only this much counts as a save.
const SAVE_BYTES_MIN: u64 = 1 << 20;

/// The leases whose terminals have had input since [`take_typing`].
static TYPING: Mutex<BTreeSet<LeaseId>> = Mutex::new(BTreeSet::new());

/// Records input to one of a lease's terminals.
pub fn record_typing(lease: LeaseId) {
    TYPING.lock().unwrap_or_else(PoisonError::into_inner).insert(lease);
}

/// Returns the leases in which somebody has typed since the last call.
pub fn take_typing() -> BTreeSet<LeaseId> {
    std::mem::take(&mut TYPING.lock().unwrap_or_else(PoisonError::into_inner))
}

/// The counters in a supervisor's latest progress record.
#[derive(Debug, Clone, Copy, Default)]
pub struct Counters {
    /// When the record was written, on the boot clock.
    pub at_ms: u64,
    /// Bytes of standard output and standard error.
    pub output_bytes: u64,
    /// How long the workload has been frozen.
    pub frozen_ms: u64,
}

impl Counters {
    /// Returns `None` before the workload starts.
    pub fn read(run_dir: &Path) -> Option<Self> {
        let progress = Progress::read(run_dir)?;
        Some(Self {
            at_ms: progress.seen_ms,
            output_bytes: output_end(run_dir).ok()?,
            frozen_ms: progress.frozen_ms,
        })
    }
}

/// A fingerprint of what a workload has written.
#[derive(Debug, Clone, Copy)]
pub struct Files {
    checkpoints: u64,
    written_bytes: u64,
}

impl Files {
    /// Walks the checkpoint directory. The processes' counters reveal a save to any other place, such as a volume.
    pub fn read(run_dir: &Path) -> Self {
        Self {
            checkpoints: fingerprint(&run_dir.join(CHECKPOINTS_DIR)),
            written_bytes: written_bytes(run_dir).unwrap_or(0),
        }
    }

    /// Whether the workload has been saving since an earlier reading.
    pub fn differ(self, earlier: Self) -> bool {
        self.checkpoints != earlier.checkpoints || self.written_bytes.abs_diff(earlier.written_bytes) >= SAVE_BYTES_MIN
    }
}

fn written_bytes(run: &Path) -> Option<u64> {
    let identity: Identity = record::read(run, IDENTITY_FILE).ok()??;
    let mut pids = identity.group.pids();
    // Without a cgroup, scan for the supervisor's descendants.
    if identity.group.seats.is_empty() {
        pids.extend(procfs::descendants(identity.pid).ok()?.into_keys());
    }
    // A process's counter includes the children that it has reaped.
    let written = |pid| {
        let counters = fs::read_to_string(format!("/proc/{pid}/io")).ok()?;
        counters
            .lines()
            .find_map(|line| line.strip_prefix("wchar: ")?.parse().ok())
    };
    Some(pids.into_iter().filter_map(written).fold(0, u64::wrapping_add))
}

/// Combines the sizes and modification times in a tree, without following symlinks.
fn fingerprint(root: &Path) -> u64 {
    let (mut directories, mut left, mut total) = (vec![root.to_owned()], ENTRIES_MAX, 0_u64);
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(directory).into_iter().flatten().take(left).flatten() {
            left -= 1;
            let Ok(file) = entry.metadata() else { continue };
            total = total.wrapping_add(file.len() ^ (file.mtime() << 32 | file.mtime_nsec()).cast_unsigned());
            directories.extend(file.is_dir().then(|| entry.path()));
        }
    }
    total
}
