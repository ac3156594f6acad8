//! Measures disk usage, and reserves space so that a node can restart on a full disk.
//!
//! A node stops when a log cannot allocate its next segment. Restarting takes space too, for a segment and for the
//! snapshot that allows compaction. So the data directory holds a reserve file, which is deleted at startup if the disk
//! is full. It is created only when there is ample free space.

use std::fs::{self, OpenOptions};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use holdfast_api::backend::Footprint;
use holdfast_client::wire::cluster::Disk;
use holdfast_storage::event_log::EventLog;
use holdfast_storage::raft_log::RaftLog;
use holdfast_storage::snapshot::SnapshotStore;
use openraft_rt_tokio::TokioRuntime;
use rustix::fs::{FallocateFlags, fallocate, statvfs};

/// Enough for two log segments and a snapshot.
const RESERVE_BYTES: u64 = 192 << 20;
/// Free space required to create the reserve.
const FREE_BYTES_MIN: u64 = 4 * RESERVE_BYTES;
/// Number of empty files to reserve, in case the disk runs out of inodes first.
const RESERVE_INODES: u64 = 128;

fn inode_reserve(data: &Path) -> PathBuf {
    data.join("reserve-inodes")
}

/// `None` on a file system without a limit.
fn free_inodes(data: &Path) -> Option<u64> {
    let found = statvfs(data).ok()?;
    (found.f_files > 0).then_some(found.f_favail)
}

fn reserve(data: &Path) -> PathBuf {
    data.join("reserve")
}

fn free_bytes(data: &Path) -> io::Result<u64> {
    let found = statvfs(data)?;
    Ok(found.f_bavail.saturating_mul(found.f_frsize))
}

/// The Raft log's directory, if it is linked to another filesystem. It then has a reserve of its own.
pub(super) fn log_disk(data: &Path) -> Option<PathBuf> {
    let device = |path: &Path| fs::metadata(path).ok().map(|found| found.dev());
    super::raft_directory::external(data).filter(|log| device(log) != device(data))
}

/// Deletes a directory's reserve, if it has one.
pub(super) fn release_reserve(directory: &Path) {
    let _ = fs::remove_file(reserve(directory));
    let _ = fs::remove_dir_all(inode_reserve(directory));
}

/// Releases the reserve of each disk that is full. Call it before writing anything.
pub(super) fn release_reserves_if_full(data: &Path) {
    release_reserve_if_full_in(data);
    if let Some(log) = log_disk(data) {
        tracing::warn_span!("raft_log", directory = ?log).in_scope(|| release_reserve_if_full_in(&log));
    }
}

fn release_reserve_if_full_in(data: &Path) {
    if free_inodes(data).is_some_and(|free| free < RESERVE_INODES) {
        let released = fs::remove_dir_all(inode_reserve(data)).is_ok();
        tracing::warn!(released, "disk is out of inodes, or nearly; delete some files now");
    }
    let reserve = reserve(data);
    match free_bytes(data) {
        Ok(free) if free < RESERVE_BYTES && reserve.exists() => {
            let given = fs::remove_file(&reserve);
            tracing::warn!(
                free,
                ?given,
                "disk is full: released the reserve so that this node can start; free disk space soon"
            );
        }
        Ok(free) if free < RESERVE_BYTES => {
            tracing::warn!(
                free,
                "disk is nearly full and the reserve is used up; free disk space now"
            );
        }
        Ok(_) => {}
        Err(error) => tracing::warn!(%error, "cannot determine free disk space"),
    }
}

/// Creates any missing reserve, if its disk has ample free space.
pub(super) fn create_reserve(data: &Path, bytes: u64) {
    create_reserve_in(data, bytes);
    if let Some(log) = log_disk(data) {
        create_reserve_in(&log, bytes);
    }
}

fn create_reserve_in(data: &Path, bytes: u64) {
    let inodes = inode_reserve(data);
    if free_inodes(data).is_some_and(|free| free > 4 * RESERVE_INODES) && fs::create_dir(&inodes).is_ok() {
        // A partial inode reserve still helps.
        let _ = (0..RESERVE_INODES).try_for_each(|number| fs::write(inodes.join(number.to_string()), ""));
    }
    let reserve = reserve(data);
    if bytes == 0 || reserve.exists() || !free_bytes(data).is_ok_and(|free| free > FREE_BYTES_MIN.max(4 * bytes)) {
        return;
    }
    let created = OpenOptions::new()
        .write(true)
        .create_new(true)
        .open(&reserve)
        .and_then(|file| Ok(fallocate(&file, FallocateFlags::empty(), 0, bytes)?));
    if let Err(error) = created {
        tracing::debug!(%error, "cannot allocate the disk reserve");
        // A partial file would be mistaken for a complete reserve.
        let _ = fs::remove_file(&reserve);
    }
}

/// Measures the disk usage of this node's data directory.
pub(super) struct LocalDisk {
    pub(super) data: PathBuf,
    pub(super) log: RaftLog<TokioRuntime>,
    pub(super) events: EventLog,
    pub(super) snapshots: SnapshotStore,
}

impl Footprint for LocalDisk {
    fn measure(&self) -> Disk {
        Disk {
            raft_log_bytes: self.log.disk_bytes(),
            event_log_bytes: self.events.disk_bytes(),
            snapshot_bytes: self.snapshots.disk_bytes().unwrap_or(0),
            index_bytes: directory_bytes(&self.data.join("index")),
            reserve_bytes: fs::metadata(reserve(&self.data)).map_or(0, |found| found.len()),
            free_bytes: free_bytes(&self.data).unwrap_or(0),
            raft_free_bytes: log_disk(&self.data).map(|log| free_bytes(&log).unwrap_or(0)),
        }
    }
}

fn directory_bytes(directory: &Path) -> u64 {
    let Ok(entries) = fs::read_dir(directory) else { return 0 };
    let bytes = |entry: fs::DirEntry| match entry.metadata() {
        Ok(found) if found.is_dir() => directory_bytes(&entry.path()),
        Ok(found) => found.len(),
        Err(_) => 0,
    };
    entries.flatten().map(bytes).sum()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn reserve_is_created_once_and_counts_as_used() {
        let data = tempfile::tempdir().unwrap();
        if !free_bytes(data.path()).is_ok_and(|free| free > 2 * FREE_BYTES_MIN) {
            holdfast_base::testing::skip("this disk has no room for a reserve");
            return;
        }
        create_reserve(data.path(), RESERVE_BYTES);
        let created = fs::metadata(reserve(data.path()));
        if let Ok(created) = created {
            assert_eq!(created.len(), RESERVE_BYTES);
        }
        create_reserve(data.path(), RESERVE_BYTES);
        release_reserves_if_full(data.path());
        assert_eq!(directory_bytes(data.path()) % RESERVE_BYTES, 0);
    }
}
