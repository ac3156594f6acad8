//! Lists one rank's checkpoint directory, and tracks how long each file has been closed and unchanged.

mod cadence;
pub(crate) mod format;
mod view;
mod writer;

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use holdfast_executor::supervisor::open_files::OpenFiles;
use holdfast_storage::disk::Disk;

use self::writer::Writer;
use crate::names;
use crate::platform::{Access, End, Kind, Platform, Stat, as_placeholder};
use crate::record::{Origin, Record};

/// Far longer than a tick of file timestamps, so that any later write changes the `stamp` (a metadata fingerprint).
const STABLE_MS: u64 = 100;
/// How long a plain file must stay closed and unchanged to count as settled.
pub(crate) const SETTLED_MS: u64 = 3_000;
/// A small file that has not settled for this long is treated as a progress file, and must not delay checkpoints.
const PROGRESS_FILE_MS: u64 = 10_000;
/// Scans pause during a transfer. After a longer gap than this, a write in progress at the end may have gone unseen.
const SCAN_GAP_MS_MAX: u64 = 2_000;
/// Like [`PROGRESS_FILE_MS`], for a file of any size that stays open and idle, such as a database, or stays truncated.
const STUCK_MS: u64 = 60_000;
/// A job may delete its only checkpoint this long before it writes the next.
const DELETED_STATE_MS: u64 = 600_000;
const SMALL_BYTES: u64 = 1 << 20;

/// How far a file is from being finished.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub enum Age {
    /// Open for writing, and changed lately.
    Writing,
    /// Open for writing, but idle.
    Open,
    /// Closed, but changed since the last scan.
    Fresh,
    /// Closed and unchanged in two scans.
    Stable,
    /// Closed and unchanged for a few seconds.
    Settled,
}

/// Whether a file is in the newest checkpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub enum Saved {
    /// Not in the checkpoint.
    Never,
    /// With older content.
    Outdated,
    /// With its current content.
    Current,
    /// Used only in plans: a later step replaces the file, whether or not it was saved.
    Superseded,
}

/// One entry of a listing.
#[derive(Debug, Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub struct Entry {
    pub(crate) stat: Stat,
    pub(crate) age: Age,
    /// Whether the file is complete; `None` if its format does not show that.
    pub(crate) whole: Option<bool>,
    /// The checkpoint that its content names, or the target of a symlink.
    pub(crate) refers_to: Option<String>,
    /// How many ranks write this step, if it is a manifest that says so.
    pub(crate) ranks: Option<u32>,
    /// A log or progress file: it is included in checkpoints, but neither causes nor delays one.
    pub(crate) incidental: bool,
    pub(crate) origin: Origin,
    pub(crate) saved: Saved,
}

/// A member's checkpoint directory.
#[derive(Debug, Clone, Default, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub struct Listing {
    pub(crate) entries: Vec<Entry>,
    /// Set if the workload had ended before the scan.
    pub(crate) end: Option<End>,
}

struct TrackedFile {
    entry: Entry,
    /// When it last changed or was closed.
    changed_ms: u64,
    /// When it appeared or was last settled.
    settled_at_ms: u64,
    largest: u64,
    inode: Option<u64>,
    access: Option<Access>,
    /// A shorter settle time, for a file that is saved too often to reach [`SETTLED_MS`].
    settle_ms: Option<u64>,
    writer: Option<Writer>,
}

impl TrackedFile {
    fn new(stat: &Stat, now_ms: u64) -> Self {
        let entry = Entry {
            stat: stat.clone(),
            age: Age::Fresh,
            whole: None,
            refers_to: None,
            ranks: None,
            incidental: false,
            origin: Origin::Written,
            saved: Saved::Never,
        };
        Self {
            entry,
            changed_ms: now_ms,
            settled_at_ms: now_ms,
            largest: 0,
            inode: None,
            access: None,
            settle_ms: None,
            writer: None,
        }
    }

    /// Adapts the file's settle time to the interval between its rewrites.
    fn rewritten(&mut self, stat: &Stat, inode: Option<u64>, now_ms: u64) {
        let replaced = std::mem::replace(&mut self.inode, inode) != inode;
        // One save may reopen a file to append to it, or to update an array in place.
        let is_update =
            stat.bytes > self.entry.stat.bytes || matches!(names::extension(&stat.path), "h5" | "hdf5" | "npy");
        let is_periodic = self.settle_ms.is_some() || now_ms >= self.settled_at_ms + PROGRESS_FILE_MS / 2;
        let is_save = replaced || self.entry.whole == Some(true) || (is_periodic && !is_update);
        if self.entry.age > Age::Open && self.entry.stat.stamp != stat.stamp {
            self.settle_ms = cadence::of_file(now_ms - self.changed_ms, replaced).filter(|_| is_save);
        }
    }

    fn inspect(&mut self, disk: &dyn Disk, root: &Path) {
        let entry = &mut self.entry;
        if format::is_known(&entry.stat.path)
            && let Ok(opened) = disk.open_beneath(root, &entry.stat.path)
            && as_placeholder(root, opened.native()).is_none()
        {
            (entry.whole, entry.refers_to) = format::inspect(&*opened, &entry.stat);
            entry.ranks = format::declared_ranks(&*opened, &entry.stat);
        }
    }

    /// Whether it is a file with a set-user-ID or set-group-ID bit.
    fn is_privileged(&self) -> bool {
        self.entry.stat.kind == Kind::File && self.access.is_some_and(|access| access.mode & 0o6000 != 0)
    }

    /// Whether it is a text file, or a small file that is not weights.
    fn is_minor(&self) -> bool {
        let path = &self.entry.stat.path;
        names::is_text(path) || (self.largest < SMALL_BYTES && !names::is_weights(path))
    }

    /// Whether the job keeps the file open and updates it, like a database. Such a file is never finished, so it is
    /// copied as it is, as if after a crash.
    fn is_in_use(&self, now_ms: u64) -> bool {
        let Entry { stat, age, saved, .. } = &self.entry;
        let for_ms = if self.is_minor() { PROGRESS_FILE_MS } else { STUCK_MS };
        self.writer
            .is_some_and(|writer| *age < Age::Settled && writer.is_in_use(*saved != Saved::Never, for_ms, now_ms))
            && cadence::step_of(&stat.path).is_none()
            && names::final_name(&stat.path).is_none()
    }

    fn listed(&self, now_ms: u64) -> Entry {
        match self.is_in_use(now_ms) {
            true => Entry {
                age: Age::Fresh,
                incidental: true,
                ..self.entry.clone()
            },
            false => self.entry.clone(),
        }
    }

    fn age(&mut self, open: bool, settle_ms: Option<u64>, now_ms: u64) -> Age {
        if !open && self.entry.age <= Age::Open {
            self.changed_ms = now_ms;
        }
        let may_be_truncated = self.writer.is_some_and(Writer::is_stopped) && self.entry.whole != Some(true);
        match (open, now_ms.saturating_sub(self.changed_ms)) {
            (true, ..SETTLED_MS) => Age::Writing,
            (true, _) => Age::Open,
            (false, STABLE_MS..) if may_be_truncated => Age::Stable,
            (false, _) if may_be_truncated => Age::Fresh,
            (false, unchanged_ms) if settle_ms.is_some_and(|settle_ms| unchanged_ms >= settle_ms) => Age::Settled,
            (false, ..STABLE_MS) => Age::Fresh,
            (false, STABLE_MS..SETTLED_MS) => Age::Stable,
            (false, _) => Age::Settled,
        }
    }

    /// The file's age after the workload has exited. Killing a process also closes its files, so a possibly truncated
    /// file never settles unless its format shows that it is complete.
    fn final_age(&mut self, end: End, changed: bool, scanned_recently: bool, now_ms: u64) -> Age {
        let has_died = self
            .writer
            .is_some_and(|writer| writer.has_died(end != End::Interrupted, now_ms));
        let entry = &mut self.entry;
        let empty_weights = entry.stat.bytes == 0 && names::is_weights(&entry.stat.path);
        let may_be_truncated = match end {
            End::Clean => false,
            _ if has_died => true,
            End::Interrupted => entry.age <= Age::Open || (changed && (!scanned_recently || entry.stat.bytes == 0)),
            // Ended by a signal, or by the node or its reboot (`Vanished`).
            End::Killed | End::Vanished => entry.age <= Age::Open || changed,
        };
        if may_be_truncated && empty_weights {
            entry.whole = Some(false);
        }
        if may_be_truncated && entry.whole != Some(true) {
            Age::Stable
        } else {
            Age::Settled
        }
    }

    fn classify(&mut self, record: &Record, now_ms: u64) {
        let Stat { path, stamp, bytes, .. } = &self.entry.stat;
        let restored = record.restored.get(path);
        self.entry.origin = restored
            .filter(|(recorded, _)| recorded == stamp)
            .map_or(Origin::Written, |(_, origin)| *origin);
        self.entry.saved = match record.committed.get(path).or(restored.map(|(recorded, _)| recorded)) {
            None => Saved::Never,
            Some(recorded) if recorded == stamp => Saved::Current,
            Some(_) => Saved::Outdated,
        };
        if self.entry.origin != Origin::Written {
            self.entry.age = Age::Settled;
        }
        if self.entry.age == Age::Settled {
            self.settled_at_ms = now_ms;
        }
        self.largest = self.largest.max(*bytes);
        let is_abandoned = match self.entry.age {
            Age::Open => !names::is_weights(path),
            age => age == Age::Settled && self.entry.whole == Some(false),
        };
        let is_stuck = is_abandoned
            && self.entry.saved == Saved::Never
            && now_ms >= self.changed_ms + STUCK_MS
            && names::final_name(path).is_none();
        let is_progress_file = is_stuck || (now_ms >= self.settled_at_ms + PROGRESS_FILE_MS && self.is_minor());
        self.entry.incidental = names::is_log(path) || names::is_media(path) || is_progress_file;
    }
}

/// A synthetic entry with an empty path, which describes the whole directory.
fn synthetic_entry(kind: Kind) -> Entry {
    let stat = Stat {
        path: String::new(),
        kind,
        bytes: 0,
        modified_ns: 0,
        stamp: 0,
    };
    TrackedFile::new(&stat, 0).entry
}

#[derive(Default)]
pub(crate) struct Scanner {
    tracked: BTreeMap<String, TrackedFile>,
    /// The scan after the workload's end has happened, and ages are final.
    ended: bool,
    /// When the last scan was. Before the first, when watching began.
    scanned_ms: u64,
    pub(crate) record: Record,
    /// Every node can store symlinks and deletions.
    pub(crate) whole_tree: bool,
    /// The workload has been signalled to stop.
    pub(crate) stopping: bool,
    /// What the supervisor saw before the workload ended.
    pub(crate) open_files: Option<OpenFiles>,
    steps: cadence::Steps,
    view: view::View,
    /// How many recorded paths are gone, and since when.
    deleted: (usize, u64),
}

impl Scanner {
    pub(crate) fn new(record: Record, scanned_ms: u64) -> Self {
        Self {
            record,
            scanned_ms,
            ..Self::default()
        }
    }

    pub(crate) fn scan(
        &mut self,
        disk: &dyn Disk,
        platform: &dyn Platform,
        root: &Path,
        now_ms: u64,
        end: Option<End>,
    ) -> io::Result<Listing> {
        let found = self.view.list(disk, platform, root)?;
        let mut before = std::mem::take(&mut self.tracked);
        // Next to weights, a small file that keeps changing is a progress file. Without weights, it is the job's state.
        let has_state = before.values().any(|file| !file.is_minor() && !file.entry.incidental);
        // A scan can fall between the renames of two files.
        let is_alone = before.values().filter(|file| file.settle_ms == Some(0)).count() <= 1;
        let settle_ms_min = if is_alone { 0 } else { STABLE_MS };
        let scanned_recently = now_ms < self.scanned_ms + SCAN_GAP_MS_MAX;
        for (mut stat, target) in found {
            let target = target.filter(|_| stat.kind != Kind::Link || self.whole_tree);
            if stat.kind == Kind::Link && target.is_none() {
                stat.kind = Kind::Unsupported;
            }
            let (known, is_file) = (before.remove(&stat.path), stat.kind == Kind::File);
            let changed = known.as_ref().is_none_or(|known| known.entry.stat.stamp != stat.stamp);
            if known.is_none() && is_file && self.whole_tree && !self.record.restored.contains_key(&stat.path) {
                self.steps.add(&stat.path, now_ms);
            }
            let mut file = known.unwrap_or_else(|| TrackedFile::new(&stat, now_ms));
            let change = changed.then(|| stat.bytes.cmp(&file.entry.stat.bytes));
            if changed {
                let found = self.whole_tree.then(|| platform.access(root, &stat.path));
                let (access, inode) = found.flatten().unzip();
                file.access = access;
                if is_file && self.whole_tree {
                    file.rewritten(&stat, inode, now_ms);
                }
                (file.entry.stat, file.changed_ms) = (stat.clone(), now_ms);
                // A long transfer may have passed since the last scan.
                if file.entry.age == Age::Settled {
                    file.settled_at_ms = now_ms;
                }
            }
            if changed || (file.entry.age < Age::Settled && !self.ended) {
                let open = is_file && end.is_none() && platform.is_open(root, &stat.path);
                file.writer = Writer::observe(file.writer, open, change, self.stopping, now_ms);
                if is_file && (!open || file.is_in_use(now_ms)) && (changed || file.entry.age < Age::Stable) {
                    file.inspect(disk, root);
                }
                let is_saved = !has_state || !file.is_minor() || names::is_pointer(names::split(&stat.path).1);
                let settle_ms = file
                    .settle_ms
                    .filter(|_| is_saved)
                    .or_else(|| self.steps.rest_ms(&stat.path));
                file.entry.age = match end {
                    Some(end) => file.final_age(end, changed && !self.was_closed(&stat), scanned_recently, now_ms),
                    None => file.age(
                        open,
                        settle_ms.filter(|_| is_file).map(|ms| ms.max(settle_ms_min)),
                        now_ms,
                    ),
                };
            }
            // An open pointer may be half written.
            let target = target.filter(|_| file.entry.age > Age::Open);
            file.entry.refers_to = target.or(file.entry.refers_to);
            file.classify(&self.record, now_ms);
            self.tracked.insert(stat.path, file);
        }
        (self.ended, self.scanned_ms) = (end.is_some(), now_ms);
        let omission = self.omission();
        let deletion = self.deletion(now_ms, end);
        let entries = self.tracked.values().map(|file| file.listed(now_ms));
        let entries = entries.chain(omission).chain(deletion).collect();
        Ok(Listing { entries, end })
    }

    /// Whether the supervisor saw this version of a file closed.
    fn was_closed(&self, stat: &Stat) -> bool {
        let open = self.open_files.as_ref();
        open.is_some_and(|open| open.was_closed(names::split(&stat.path).1, stat.modified_ns))
    }

    /// A synthetic entry that reports what a restore omits: the older steps, or the set-ID bits of the file in
    /// `refers_to`.
    fn omission(&self) -> Option<Entry> {
        let refers_to = match self.record.lacks_older {
            true => None,
            false => Some(self.tracked.iter().find(|(_, file)| file.is_privileged())?.0.clone()),
        };
        Some(Entry {
            refers_to,
            ..synthetic_entry(Kind::Unsupported)
        })
    }

    /// A synthetic entry that stands for all files deleted since the last checkpoint.
    fn deletion(&mut self, now_ms: u64, end: Option<End>) -> Option<Entry> {
        let recorded = self.record.committed.keys().chain(self.record.restored.keys());
        let mut gone = recorded.filter(|path| self.whole_tree && !self.tracked.contains_key(*path));
        let count = gone.clone().count();
        let is_state =
            |path: &String| !path.ends_with('/') && !names::is_text(path) && cadence::step_of(path).is_none();
        let wait_ms = if gone.any(is_state) {
            DELETED_STATE_MS
        } else {
            SETTLED_MS
        };
        if count != self.deleted.0 {
            self.deleted = (count, now_ms);
        }
        let mut entry = synthetic_entry(Kind::Deleted);
        if end == Some(End::Clean) || now_ms >= self.deleted.1 + wait_ms {
            entry.age = Age::Settled;
        }
        (count > 0).then_some(entry)
    }

    /// An entry's mode and owner in the last scan.
    pub(crate) fn access(&self, path: &str) -> Option<Access> {
        self.tracked.get(path)?.access
    }

    /// Records the stamps of a checkpoint that was planned from the last scan.
    pub(crate) fn commit(&mut self, stamps: BTreeMap<String, u64>) {
        self.record.committed = stamps;
        self.record.restored.retain(|path, _| self.tracked.contains_key(path));
    }
}
