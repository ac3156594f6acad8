//! Holds the opens of the placeholders in a run's workspace, saved image and volumes.

use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use nix::sys::fanotify::{Fanotify, FanotifyEvent, MarkFlags, MaskFlags};
use rustix::fs::OFlags;

use super::table::{self, DIR, FILLER_FILE, Filler, HANDLES_FILE, HEADER_FILE, Handle, MOUNTS_DIR, STAGES_FILE, Stage};
use super::{identify, respond, unmark};
use crate::supervisor::{clock, record};

/// A request is repeated this often, because the daemon may have restarted.
const REPEAT_MS: u64 = 500;
/// The daemon hears this often of opens that need not wait, and keeps its writes away from their neighbours.
const TELL_MS: u64 = 100;
/// An open that has waited for long is looked at less often.
const POLLS_PER_WAIT: u64 = 16;
const POLL_MS_MAX: u64 = 50;

struct Table {
    directory: PathBuf,
    stages: File,
}

/// An open that waits.
struct Held {
    event: FanotifyEvent,
    placeholder: Marked,
    since_ms: u64,
    /// The last request, and when it was sent.
    requested: Option<(Stage, u64)>,
}

/// A placeholder's inode number, its table and its position there.
type Marked = (u64, u32, u32);

#[derive(Default)]
pub(super) struct Mounted {
    tables: Vec<Table>,
    /// Sorted.
    marked: Vec<Marked>,
    held: Vec<Held>,
    pipe: Option<File>,
    told_ms: u64,
}

/// A table disappears once all of its data is there.
fn unless_complete<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

impl Mounted {
    pub(super) fn open(run: &Path) -> io::Result<Self> {
        let mut directories = vec![run.join(DIR)];
        for link in unless_complete(fs::read_dir(run.join(MOUNTS_DIR)))?
            .into_iter()
            .flatten()
        {
            directories.push(link?.path().join(DIR));
        }
        let mut this = Self::default();
        for directory in directories {
            let header = directory.join(HEADER_FILE).metadata();
            let stages = unless_complete(header.and_then(|_| File::open(directory.join(STAGES_FILE))))?;
            this.tables.extend(stages.map(|stages| Table { directory, stages }));
        }
        if !this.is_empty() {
            this.pipe = Some(table::pipe(run.parent().unwrap_or(run), OFlags::NONBLOCK)?);
        }
        Ok(this)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.tables.is_empty()
    }

    pub(super) fn mark(&mut self, group: &Fanotify) -> io::Result<()> {
        for (number, table) in (0..).zip(&self.tables) {
            // The kernel takes no `O_PATH` descriptor for a mark, and any other open would be an event for other runs.
            let descriptors = File::open("/proc/self/fd")?;
            let read = |name| unless_complete(fs::read(table.directory.join(name))).map(Option::unwrap_or_default);
            let (handles, stages) = (read(HANDLES_FILE)?, read(STAGES_FILE)?);
            for (position, (handle, stage)) in (0..).zip(Handle::decode(&handles).zip(stages)) {
                if Stage::of(stage) < Stage::Released
                    && let Some(file) = handle.open(&table.stages, OFlags::PATH)?
                {
                    let name = file.as_raw_fd().to_string();
                    group.mark(
                        MarkFlags::FAN_MARK_ADD,
                        MaskFlags::FAN_OPEN_PERM,
                        &descriptors,
                        Some(&*name),
                    )?;
                    self.marked.push((handle.inode, number, position));
                }
            }
        }
        self.marked.sort_unstable();
        Ok(())
    }

    /// Forgets the tables once all are complete, and returns whether that has just happened.
    pub(super) fn complete(&mut self) -> bool {
        let is_deleted = |table: &Table| table.stages.metadata().is_ok_and(|found| found.nlink() == 0);
        let is_done =
            |(_, table, at): &Marked| Stage::read(&self.tables[*table as usize].stages, *at) >= Stage::Released;
        let has_ended = !self.is_empty()
            && self.held.is_empty()
            && self.tables.iter().all(is_deleted)
            && self.marked.iter().all(is_done);
        if has_ended {
            *self = Self::default();
        }
        has_ended
    }

    pub(super) fn next_ms(&self) -> Option<u64> {
        let now_ms = clock::boot_ms();
        let waited_ms = self.held.iter().map(|held| now_ms - held.since_ms).min()?;
        Some(now_ms + (waited_ms / POLLS_PER_WAIT).clamp(1, POLL_MS_MAX))
    }

    /// Takes an event, or returns it if it is not about one of these placeholders.
    pub(super) fn take(&mut self, group: &Fanotify, event: FanotifyEvent) -> Option<FanotifyEvent> {
        let found = event.fd().and_then(|fd| {
            let inode = rustix::fs::fstat(fd).ok()?.st_ino;
            let at = self.marked.binary_search_by_key(&inode, |marked| marked.0).ok()?;
            Some((fd, self.marked[at]))
        });
        let Some((fd, placeholder)) = found else {
            return Some(event);
        };
        let filler = record::read::<Filler>(&self.tables[placeholder.1 as usize].directory, FILLER_FILE);
        match filler.ok().flatten() {
            Some(filler) if filler.process.is_some() && filler.process == identify(event.pid()) => {
                if table::mount_of(fd).is_ok_and(|mount| mount == filler.mount) {
                    let ignore = MarkFlags::FAN_MARK_IGNORED_MASK | MarkFlags::FAN_MARK_IGNORED_SURV_MODIFY;
                    let flags = MarkFlags::FAN_MARK_ADD | MarkFlags::FAN_MARK_MOUNT | ignore;
                    // Without this mark, the fill is only slower.
                    let _ = group.mark(flags, MaskFlags::FAN_OPEN_PERM, fd, None::<&Path>);
                }
                respond(group, &event, true);
            }
            _ => self.held.push(Held {
                event,
                placeholder,
                since_ms: clock::boot_ms(),
                requested: None,
            }),
        }
        None
    }

    /// Allows the opens whose files are ready, and requests the others.
    pub(super) fn serve(&mut self, group: &Fanotify) {
        let Some(pipe) = &self.pipe else { return };
        let now_ms = clock::boot_ms();
        self.held.retain_mut(|held| {
            let (inode, number, position) = held.placeholder;
            let stage = Stage::read(&self.tables[number as usize].stages, position);
            let is_reader = || held.event.fd().is_some_and(|fd| table::check_no_writer(fd).is_ok());
            let needed = match stage {
                Stage::Empty => Stage::Written,
                Stage::Written | Stage::Synced if !is_reader() => Stage::Released,
                _ => {
                    if stage == Stage::Released {
                        unmark(group, &held.event);
                    }
                    if now_ms >= self.told_ms + TELL_MS {
                        self.told_ms = now_ms;
                        table::send(pipe, (inode, Stage::Written));
                    }
                    respond(group, &held.event, stage != Stage::Deleted);
                    return false;
                }
            };
            if held
                .requested
                .is_none_or(|(last, at_ms)| last != needed || now_ms >= at_ms + REPEAT_MS)
            {
                table::send(pipe, (inode, needed));
                held.requested = Some((needed, now_ms));
            }
            true
        });
    }
}
