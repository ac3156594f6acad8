//! Syncs each file of a checkpoint directory as the job closes it, and notes that in a [`journal`].
//!
//! A file system may keep a rename or a small rewrite through a power loss, and lose the half minute of data before it.
//! Syncing shrinks that to milliseconds.

pub(crate) mod journal;
#[cfg(test)]
mod tests;
mod watches;

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, SyncSender, TryRecvError};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use holdfast_executor::enter::is_running;
use holdfast_executor::supervisor::record::CHECKPOINTS_DIR;
use nix::libc;
use nix::poll::{PollFd, PollFlags, poll};
use rustix::fs::inotify::ReadFlags;

use self::journal::{Flush, Journal, Version};
use self::watches::{DELETED, WATCHES_MAX, Watches};
use super::{at_entry, describe, has_writer, open_beneath};
use crate::lock;

/// So many files share one commit of the file system's journal.
const BATCH_FILES_MAX: usize = 128;
/// From this size, a sync takes long enough to journal its beginning too.
const SLOW_SYNC_BYTES: u64 = 1 << 20;
/// The rest after each batch, which bounds the rate of those commits.
const REST: Duration = Duration::from_millis(5);
/// How often an idle flusher checks its run and its handle.
const IDLE_MS: u16 = 500;

/// Dropping it stops the flusher.
pub(crate) struct Handle {
    /// Takes the directories in which a scan has found changes, in case they have no watch.
    pub(crate) changed: SyncSender<BTreeSet<String>>,
    watches: Arc<Mutex<Watches>>,
}

impl Handle {
    /// The steps that the job may have deleted lately, whether or not a scan has seen them. Blocks.
    pub(crate) fn deleted(&self, has_ended: bool) -> Vec<String> {
        let mut watches = lock(&self.watches);
        // The flusher may be busy, and there is no later scan. While the job runs, its events must wake the flusher.
        if has_ended {
            watches.read_events();
        }
        watches.deleted.iter().cloned().collect()
    }
}

pub(crate) struct Flusher {
    run: PathBuf,
    root: PathBuf,
    /// The stamps of files that were synced before it started.
    synced: HashSet<u64>,
    watches: Arc<Mutex<Watches>>,
    journal: Journal,
}

fn write_back(file: &File, flags: libc::c_uint) {
    // SAFETY: the descriptor is open, and the other arguments are integers. The `fsync` that follows reports errors.
    unsafe { libc::sync_file_range(file.as_raw_fd(), 0, 0, flags) };
}

impl Flusher {
    pub(crate) fn new(run: &Path, synced: HashSet<u64>) -> io::Result<Self> {
        Ok(Self {
            run: run.to_owned(),
            root: run.join(CHECKPOINTS_DIR),
            synced,
            watches: Arc::new(Mutex::new(Watches::new(run.join(CHECKPOINTS_DIR))?)),
            journal: Journal::open(run)?,
        })
    }

    /// Works on a thread until the run ends.
    pub(crate) fn spawn(mut self) -> io::Result<Handle> {
        let (sender, changed) = mpsc::sync_channel(1);
        let (watches, inotify) = (self.watches.clone(), lock(&self.watches).inotify.try_clone()?);
        std::thread::Builder::new().name("flusher".into()).spawn(move || {
            lock(&self.watches).watch_missing([String::new()].into());
            loop {
                match changed.try_recv() {
                    Err(TryRecvError::Disconnected) => return,
                    directories => lock(&self.watches).watch_missing(directories.unwrap_or_default()),
                }
                let flushed = self.flush_batch();
                // The run's end also closes files, finished or not.
                if !is_running(&self.run) {
                    return;
                }
                self.journal.record(flushed.into_iter());
                std::thread::sleep(REST);
                if lock(&self.watches).queue.is_empty() {
                    let _ = poll(&mut [PollFd::new(inotify.as_fd(), PollFlags::POLLIN)], IDLE_MS);
                }
            }
        })?;
        Ok(Handle {
            changed: sender,
            watches,
        })
    }

    /// Syncs the next files, and returns those that are unchanged since, and the deletions among them.
    fn flush_batch(&mut self) -> Vec<(Version, Flush)> {
        let mut watches = lock(&self.watches);
        watches.read_events();
        let (mut files, mut gone) = (BTreeMap::new(), Vec::new());
        while files.len() < BATCH_FILES_MAX && !watches.queue.is_empty() {
            let mut events = BTreeMap::<String, ReadFlags>::new();
            let count = watches.queue.len().min(BATCH_FILES_MAX);
            for (path, event) in watches.queue.drain(..count) {
                *events.entry(path).or_insert(event) |= event;
            }
            for (path, event) in events {
                let is_deleted = event.intersects(DELETED);
                // A path that is gone again has its own event, which follows the files closed before it.
                let exists = || !is_deleted || at_entry(&self.root, &path, Path::symlink_metadata).is_ok();
                gone.extend(self.journal.note(&path, is_deleted, exists));
                // The job may remove any entry meanwhile.
                if let Ok(Some((version, file))) = self.visit(&mut watches, path, event) {
                    let (_, flush) = files.entry(version).or_insert((file, Flush::Closed));
                    if event.contains(ReadFlags::MOVED_TO) {
                        *flush = Flush::Renamed;
                    }
                }
            }
        }
        drop(watches);
        let slow = files.keys().filter(|version| version.bytes >= SLOW_SYNC_BYTES);
        self.journal.record(slow.map(|version| (*version, Flush::Incomplete)));
        // All data precedes the first commit, which could otherwise give a file its size and leave it zeros.
        for flags in [libc::SYNC_FILE_RANGE_WRITE, libc::SYNC_FILE_RANGE_WAIT_BEFORE] {
            files.values().for_each(|(file, _)| write_back(file, flags));
        }
        files.retain(|_, (file, _)| file.sync_all().is_ok());
        files.retain(|version, (file, _)| Version::of(file).is_ok_and(|now| now == *version));
        files
            .into_iter()
            .map(|(version, (_, flush))| (version, flush))
            .chain(gone)
            .collect()
    }

    /// Watches a directory, or opens a file that needs a sync.
    fn visit(&self, watches: &mut Watches, path: String, event: ReadFlags) -> io::Result<Option<(Version, File)>> {
        let found = at_entry(&self.root, &path, Path::symlink_metadata)?;
        // A directory that was merely found does not take another's watch.
        if found.is_dir() && (!event.is_empty() || watches.watches.len() < WATCHES_MAX) {
            return watches.watch(path + "/", event).map(|()| None);
        }
        if !found.is_file() || self.synced.contains(&describe(String::new(), &found).stamp) {
            return Ok(None);
        }
        let file = open_beneath(&self.root, &path)?;
        let version = Version::of(&file)?;
        // Asking the kernel fails a job's non-blocking open at that instant, so an event is trusted instead.
        let is_closed = event.intersects(ReadFlags::CLOSE_WRITE | ReadFlags::MOVED_TO) || !has_writer(&file);
        Ok(is_closed.then_some((version, file)))
    }
}
