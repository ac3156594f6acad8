//! Syncs each file of a checkpoint directory as the job closes it, and notes that in a [`journal`].
//!
//! A file system may keep a rename or a small rewrite through a power loss, and lose the half minute of data before it.
//! Syncing shrinks that to milliseconds.

pub(crate) mod journal;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, HashSet, VecDeque};
use std::fs::{self, File};
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, SyncSender, TryRecvError};
use std::time::Duration;

use holdfast_executor::enter::is_running;
use holdfast_executor::supervisor::record::CHECKPOINTS_DIR;
use nix::libc;
use nix::poll::{PollFd, PollFlags, poll};
use rustix::fs::inotify::{self, CreateFlags, ReadFlags, WatchFlags};

use self::journal::{Flush, Journal, Version};
use super::{at_entry, describe, has_writer, open_beneath, within};
use crate::native;

/// The host's watches are shared, so the directory that has been idle longest loses its watch.
const WATCHES_MAX: usize = 2_048;
/// A job that closes files faster than they are synced relies on the sync of its next checkpoint.
const QUEUED_MAX: usize = 16_384;
/// So many files share one commit of the file system's journal.
const BATCH_FILES_MAX: usize = 128;
/// From this size, a sync takes long enough to journal its beginning too.
const SLOW_SYNC_BYTES: u64 = 1 << 20;
/// The rest after each batch, which bounds the rate of those commits.
const REST: Duration = Duration::from_millis(5);
/// How often an idle flusher checks its run and its handle.
const IDLE_MS: u16 = 500;

/// Takes the directories in which a scan has found changes, in case they have no watch. Dropping it stops the flusher.
pub(crate) type Handle = SyncSender<BTreeSet<String>>;

pub(crate) struct Flusher {
    run: PathBuf,
    root: PathBuf,
    /// The stamps of files that were synced before it started.
    synced: HashSet<u64>,
    inotify: OwnedFd,
    /// By watch: its directory, and the `clock` of its last use.
    watches: BTreeMap<i32, (String, u64)>,
    clock: u64,
    /// Entries to look at, each with its event.
    queue: VecDeque<(String, ReadFlags)>,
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
            inotify: inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK)?,
            watches: BTreeMap::new(),
            clock: 0,
            queue: VecDeque::new(),
            journal: Journal::open(run)?,
        })
    }

    /// Works on a thread until the run ends.
    pub(crate) fn spawn(mut self) -> io::Result<Handle> {
        let (handle, changed) = mpsc::sync_channel(1);
        std::thread::Builder::new().name("flusher".into()).spawn(move || {
            self.watch_missing([String::new()].into());
            loop {
                match changed.try_recv() {
                    Err(TryRecvError::Disconnected) => return,
                    directories => self.watch_missing(directories.unwrap_or_default()),
                }
                let flushed = self.flush_batch();
                // The run's end also closes files, finished or not.
                if !is_running(&self.run) {
                    return;
                }
                self.journal.record(flushed.into_iter());
                std::thread::sleep(REST);
                if self.queue.is_empty() {
                    let _ = poll(&mut [PollFd::new(self.inotify.as_fd(), PollFlags::POLLIN)], IDLE_MS);
                }
            }
        })?;
        Ok(handle)
    }

    /// Syncs the next files, and returns those that are unchanged since, and the deletions among them.
    fn flush_batch(&mut self) -> Vec<(Version, Flush)> {
        self.read_events();
        let (mut files, mut gone) = (BTreeMap::new(), Vec::new());
        while files.len() < BATCH_FILES_MAX && !self.queue.is_empty() {
            let mut events = BTreeMap::<String, ReadFlags>::new();
            for (path, event) in self.queue.drain(..self.queue.len().min(BATCH_FILES_MAX)) {
                *events.entry(path).or_insert(event) |= event;
            }
            for (path, event) in events {
                let is_deleted = event.intersects(ReadFlags::DELETE | ReadFlags::MOVED_FROM);
                // A path that is gone again has its own event, which follows the files closed before it.
                let exists = || !is_deleted || at_entry(&self.root, &path, Path::symlink_metadata).is_ok();
                gone.extend(self.journal.note(&path, is_deleted, exists));
                // The job may remove any entry meanwhile.
                if let Ok(Some((version, file))) = self.visit(path, event) {
                    let (_, flush) = files.entry(version).or_insert((file, Flush::Closed));
                    if event.contains(ReadFlags::MOVED_TO) {
                        *flush = Flush::Renamed;
                    }
                }
            }
        }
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
    fn visit(&mut self, path: String, event: ReadFlags) -> io::Result<Option<(Version, File)>> {
        let found = at_entry(&self.root, &path, Path::symlink_metadata)?;
        // A directory that was merely found does not take another's watch.
        if found.is_dir() && (!event.is_empty() || self.watches.len() < WATCHES_MAX) {
            return self.watch(path + "/", event).map(|()| None);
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

    fn read_events(&mut self) {
        let mut buffer = [MaybeUninit::uninit(); 16 << 10];
        let mut events = inotify::Reader::new(&self.inotify, &mut buffer);
        while (self.queue.len() < QUEUED_MAX || !events.is_buffer_empty())
            && let Ok(event) = events.next()
        {
            if event.events().contains(ReadFlags::IGNORED) {
                self.watches.remove(&event.wd());
            } else if let (Some((directory, used)), Some(name)) = (self.watches.get_mut(&event.wd()), event.file_name())
            {
                self.clock += 1;
                *used = self.clock;
                let path = directory.clone() + &native::text(name.to_bytes());
                self.queue.push_back((path, event.events()));
            }
        }
    }

    fn watch_missing(&mut self, mut directories: BTreeSet<String>) {
        for (directory, _) in self.watches.values() {
            directories.remove(directory);
        }
        for directory in directories.into_iter().take(WATCHES_MAX / 2) {
            self.clock += 1;
            // The job may have removed it.
            let _ = self.watch(directory, ReadFlags::empty());
        }
    }

    /// Watches a directory, and queues what it has already with the directory's own event.
    fn watch(&mut self, directory: String, event: ReadFlags) -> io::Result<()> {
        let (watch, entries) = within(&self.root, &directory, |path| {
            let events = WatchFlags::CLOSE_WRITE | WatchFlags::CREATE | WatchFlags::MOVE | WatchFlags::DELETE;
            Ok((inotify::add_watch(&self.inotify, path, events)?, fs::read_dir(path)?))
        })?;
        let entries = entries.map_while(Result::ok);
        let paths = entries.map(|entry| directory.clone() + &native::text(entry.file_name().as_encoded_bytes()));
        let room = QUEUED_MAX.saturating_sub(self.queue.len());
        self.queue.extend(paths.take(room).map(|path| (path, event)));
        self.watches.insert(watch, (directory, self.clock));
        if self.watches.len() > WATCHES_MAX
            && let Some((&idlest, _)) = self.watches.iter().rev().min_by_key(|(_, (_, used))| *used)
        {
            self.watches.remove(&idlest);
            inotify::remove_watch(&self.inotify, idlest)?;
        }
        Ok(())
    }
}
