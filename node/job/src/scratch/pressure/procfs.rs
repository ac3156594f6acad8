//! Reads a run's disk activity from `/proc`.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use holdfast_executor::enter;
use rustix::fs::{AtFlags, CWD, StatxFlags, makedev, statx};

use crate::scratch::children;

/// The disk space of files that a run has deleted but keeps open or mapped.
pub(super) fn unlinked(directory: &Path) -> u64 {
    let device = directory.metadata().map_or(0, |found| found.dev());
    let open = enter::pids(directory)
        .into_iter()
        .flat_map(|pid| ["fd", "map_files"].map(|list| children(format!("/proc/{pid}/{list}").as_ref())))
        .flatten();
    // Without this flag, a file on a hung file server would block the check of every workload.
    let stat = |fd: PathBuf| statx(CWD, fd, AtFlags::STATX_DONT_SYNC, StatxFlags::BASIC_STATS).ok();
    let files = open
        .filter_map(stat)
        .filter(|file| file.stx_nlink == 0 && makedev(file.stx_dev_major, file.stx_dev_minor) == device);
    files
        .map(|file| (file.stx_ino, file.stx_blocks * 512))
        .collect::<BTreeMap<_, _>>()
        .values()
        .sum()
}

/// The bytes that a run's processes and their ended children have passed to `write`.
pub(super) fn written(directory: &Path) -> u64 {
    let of = |pid| {
        let counters = std::fs::read_to_string(format!("/proc/{pid}/io")).ok()?;
        counters
            .lines()
            .find_map(|line| line.strip_prefix("wchar: ")?.parse::<u64>().ok())
    };
    enter::pids(directory).into_iter().filter_map(of).sum()
}
