//! The inotify watches on a checkpoint directory, and the events that they have delivered.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::{fs, io};

use rustix::fs::inotify::{self, CreateFlags, ReadFlags, WatchFlags};

use crate::platform::within;
use crate::{names, native};

/// The host's watches are shared, so the directory that has been idle longest loses its watch.
pub(super) const WATCHES_MAX: usize = 2_048;
/// A job that closes files faster than they are synced relies on the sync of its next checkpoint.
const QUEUED_MAX: usize = 16_384;
/// Far more steps than a job deletes between two scans.
const DELETED_MAX: usize = 1_024;
pub(super) const DELETED: ReadFlags = ReadFlags::DELETE.union(ReadFlags::MOVED_FROM);

pub(super) struct Watches {
    root: PathBuf,
    pub(super) inotify: OwnedFd,
    /// By watch: its directory, and the `clock` of its last use.
    pub(super) watches: BTreeMap<i32, (String, u64)>,
    clock: u64,
    /// Entries to look at, each with its event.
    pub(super) queue: VecDeque<(String, ReadFlags)>,
    /// The directories and numbered files that the job has deleted or renamed, newest first.
    pub(super) deleted: VecDeque<String>,
}

impl Watches {
    pub(super) fn new(root: PathBuf) -> io::Result<Self> {
        Ok(Self {
            root,
            inotify: inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK)?,
            watches: BTreeMap::new(),
            clock: 0,
            queue: VecDeque::new(),
            deleted: VecDeque::new(),
        })
    }

    pub(super) fn read_events(&mut self) {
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
                let (is_directory, kinds) = (event.events().contains(ReadFlags::ISDIR), event.events());
                if kinds.intersects(DELETED) && (is_directory || names::step(names::split(&path).1, true).is_some()) {
                    self.deleted.truncate(DELETED_MAX - 1);
                    self.deleted
                        .push_front(path.clone() + if is_directory { "/" } else { "" });
                }
                self.queue.push_back((path, kinds));
            }
        }
    }

    pub(super) fn watch_missing(&mut self, mut directories: BTreeSet<String>) {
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
    pub(super) fn watch(&mut self, directory: String, event: ReadFlags) -> io::Result<()> {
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
