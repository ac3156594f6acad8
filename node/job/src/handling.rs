//! Records whose files the daemon is handling, so that its successor can report what it died of.
//!
//! A lease that has killed two daemons is not placed on a third. A marker names its boot, because a machine's death says
//! nothing about its leases, and a daemon that stops in order removes all markers.

use std::fs;
use std::path::{Path, PathBuf};

use holdfast_base::tree::modified_s;
use holdfast_executor::procfs::boot_id;
use holdfast_proto::host::DIED_HANDLING_MAX;
use holdfast_proto::id::LeaseId;

use crate::context::JobContext;

/// Beside the runs. Each marker is named `LEASE.INCARNATION.RANDOM`.
const MARKERS_DIR: &str = "handling";
/// A lease that was merely present at two deaths is not held back for longer than this.
const REMEMBERED_S: u64 = 24 * 3_600;

/// A marker, which is removed when this is dropped.
pub(crate) struct Handling(PathBuf);

impl Handling {
    /// Blocks.
    pub(crate) fn begin(context: &JobContext, lease: LeaseId) -> Self {
        let (directory, random) = (context.runs.join(MARKERS_DIR), context.entropy.random_u64());
        let path = directory.join(format!("{}.{}.{random:x}", lease.index, context.incarnation.0));
        // On a full disk, the work goes on without one.
        let _ = fs::create_dir_all(directory).and_then(|()| fs::write(&path, boot_id()));
        Self(path)
    }
}

impl Drop for Handling {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.0);
    }
}

/// Returns the leases that earlier daemons died handling, and removes the markers that no longer count. Blocks.
pub(crate) fn deaths(context: &JobContext) -> Vec<LeaseId> {
    let (state, now_s, mut leases) = ((context.state)(), context.clock.wall_ms() / 1_000, Vec::new());
    let markers = fs::read_dir(context.runs.join(MARKERS_DIR)).into_iter().flatten();
    for path in markers.flatten().map(|entry| entry.path()) {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let mut numbers = name.split('.').map_while(|number| number.parse().ok());
        let Some((index, _)) = numbers
            .next()
            .zip(numbers.next())
            .filter(|(_, by)| *by != context.incarnation.0)
        else {
            continue;
        };
        let lease = LeaseId::from_index(index);
        let is_live = state
            .leases
            .get(&lease)
            .map_or(index > state.applied.index, |lease| !lease.status.is_ended());
        let is_recent = path
            .metadata()
            .is_ok_and(|found| now_s < modified_s(&found) + REMEMBERED_S);
        match is_live && is_recent && fs::read(&path).is_ok_and(|boot| boot == boot_id().as_bytes()) {
            true => leases.push(lease),
            false => drop(fs::remove_file(&path)),
        }
    }
    leases.sort_unstable();
    leases.dedup();
    leases.truncate(DIED_HANDLING_MAX);
    leases
}

/// Removes the markers beside the runs in `runs`, when the daemon stops in order.
pub fn forget_handling(runs: &Path) {
    // There may be none.
    let _ = fs::remove_dir_all(runs.join(MARKERS_DIR));
}
