//! The history of one entry, from which the scans tell a save from a file that the job keeps in use.

use std::cmp::Ordering;

use holdfast_storage::disk::DiskFile;

use super::writer::Writer;
use super::{Age, Entry, Examine, SETTLED_MS, STABLE_MS, Saved, cadence, format};
use crate::names;
use crate::platform::{Access, End, Kind, Stat};
use crate::record::{Origin, Record, read_part};

/// A file that stays open or keeps changing for this long is in use, and is not being saved.
const IN_USE_MS: u64 = 10_000;
/// The same for weights, and for a file that is being written again.
const SAVE_IN_USE_MS: u64 = 60_000;
const ONE_WRITE_BYTES: u64 = 64 << 10;
/// So much of a file's end is compared to recognise an append.
const TAIL_BYTES: u64 = 32;

/// Returns a hash of what precedes the offset `end`.
pub(super) fn tail_of(file: &dyn DiskFile, end: u64) -> u64 {
    let tail = read_part(file, end.saturating_sub(TAIL_BYTES), end.min(TAIL_BYTES));
    u64::from_le_bytes(blake3::hash(&tail).as_bytes().as_chunks().0[0])
}

pub(super) struct TrackedFile {
    pub(super) entry: Entry,
    /// When it last changed or was closed.
    changed_ms: u64,
    /// When it appeared or was last settled.
    settled_at_ms: u64,
    inode: Option<u64>,
    pub(super) access: Option<Access>,
    /// A shorter settle time, for a file that is saved too often to reach [`SETTLED_MS`].
    pub(super) settle_ms: Option<u64>,
    writer: Option<Writer>,
    /// Whether its format shows it to be whole.
    format_whole: Option<bool>,
    /// It is a stream of records, and ends within one.
    ends_in_record: bool,
    pub(super) tail: u64,
    /// Its last change added data to a closed file.
    is_appended: bool,
    /// The supervisor saw it open before the workload ended.
    pub(super) was_open: bool,
}

impl TrackedFile {
    pub(super) fn new(stat: &Stat, now_ms: u64) -> Self {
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
            inode: None,
            access: None,
            settle_ms: None,
            writer: None,
            format_whole: None,
            ends_in_record: false,
            tail: 0,
            is_appended: false,
            was_open: false,
        }
    }

    /// Examines a new version.
    pub(super) fn change(&mut self, stat: &Stat, files: &dyn Examine, now_ms: u64) {
        let (access, inode) = files.access(&stat.path).unzip();
        let replaced = std::mem::replace(&mut self.inode, inode) != inode;
        let earlier = std::mem::replace(&mut self.entry.stat, stat.clone());
        if stat.kind == Kind::Link {
            self.entry.refers_to = files.link(&stat.path);
        } else if stat.kind == Kind::File {
            self.adapt_settle_time(&earlier, replaced, now_ms);
            self.inspect(files, &earlier, replaced);
        }
        (self.access, self.changed_ms) = (access, now_ms);
        // A long transfer may have passed since the last scan.
        if self.entry.age == Age::Settled {
            self.settled_at_ms = now_ms;
        }
    }

    /// Adapts the file's settle time to the interval between its rewrites.
    fn adapt_settle_time(&mut self, earlier: &Stat, replaced: bool, now_ms: u64) {
        let stat = &self.entry.stat;
        // One save may reopen a file to append to it, or to update an array in place.
        let is_update = stat.bytes > earlier.bytes || matches!(names::extension(&stat.path), "h5" | "hdf5" | "npy");
        let is_periodic = self.settle_ms.is_some() || now_ms >= self.settled_at_ms + IN_USE_MS / 2;
        let is_save = replaced || self.format_whole == Some(true) || (is_periodic && !is_update);
        if self.entry.age > Age::Open && earlier.stamp != stat.stamp {
            self.settle_ms = cadence::of_file(now_ms.saturating_sub(self.changed_ms), replaced).filter(|_| is_save);
        }
    }

    fn inspect(&mut self, files: &dyn Examine, earlier: &Stat, replaced: bool) {
        let entry = &mut self.entry;
        let Some(content) = files.content(&entry.stat.path) else {
            return;
        };
        let earlier_tail = std::mem::replace(&mut self.tail, tail_of(&*content, entry.stat.bytes));
        if format::is_known(&entry.stat.path) {
            (self.format_whole, entry.refers_to) = format::inspect(&*content, &entry.stat);
            self.ends_in_record = self.format_whole.take_if(|_| format::is_stream(&*content)) == Some(false);
            entry.ranks = format::declared_ranks(&*content, &entry.stat);
            return;
        }
        let may_be_appended = !replaced && (self.is_appended || entry.age > Age::Open);
        self.is_appended = may_be_appended
            && (1..entry.stat.bytes).contains(&earlier.bytes)
            && tail_of(&*content, earlier.bytes) == earlier_tail;
    }

    /// Whether it is a file with a set-user-ID or set-group-ID bit.
    pub(super) fn is_privileged(&self) -> bool {
        self.entry.stat.kind == Kind::File && self.access.is_some_and(|access| access.mode & 0o6000 != 0)
    }

    /// Whether the job has it open, or is likely to go on with it, as opposed to saving it anew.
    pub(super) fn is_continued(&self) -> bool {
        self.entry.age <= Age::Open || self.is_appended || self.writer.is_some_and(Writer::is_updated)
    }

    pub(super) fn is_weights(&self) -> bool {
        names::is_weights(&self.entry.stat.path)
    }

    pub(super) fn observe_writer(&mut self, open: bool, change: Option<Ordering>, stopping: bool, now_ms: u64) {
        self.writer = Writer::observe(self.writer, open, change, stopping, now_ms);
    }

    pub(super) fn age(&mut self, open: bool, settle_ms: Option<u64>, now_ms: u64) -> Age {
        if !open && self.entry.age <= Age::Open {
            self.changed_ms = now_ms;
        }
        match (open, now_ms.saturating_sub(self.changed_ms)) {
            (true, ..SETTLED_MS) => Age::Writing,
            (true, _) => Age::Open,
            // Only the exit code shows whether the stop signal has killed its writer.
            (false, _) if self.writer.is_some_and(Writer::is_stopped) && self.format_whole != Some(true) => Age::Open,
            (false, unchanged_ms) if settle_ms.is_some_and(|settle_ms| unchanged_ms >= settle_ms) => Age::Settled,
            (false, ..STABLE_MS) => Age::Fresh,
            (false, STABLE_MS..SETTLED_MS) => Age::Stable,
            (false, _) => Age::Settled,
        }
    }

    /// The file's age after the workload has exited. Killing a process also closes its files, so a file that was open
    /// then never settles unless its format shows that it is complete.
    pub(super) fn final_age(&self, end: End, changed: bool, scanned_recently: bool, now_ms: u64) -> Age {
        let has_died = self
            .writer
            .is_some_and(|writer| writer.has_died(end != End::Interrupted, now_ms));
        let (was_open, is_empty) = (self.entry.age <= Age::Open, self.entry.stat.bytes == 0);
        let may_be_cut_short = match end {
            End::Clean => false,
            _ if has_died => true,
            End::Interrupted => was_open || (changed && (!scanned_recently || is_empty)),
            End::Killed => was_open || changed,
            // A power loss discards what was not synced.
            End::Vanished => true,
        };
        match may_be_cut_short && self.format_whole != Some(true) {
            true => Age::Stable,
            false => Age::Settled,
        }
    }

    /// Compares the entry with the newest checkpoint.
    pub(super) fn compare(&mut self, record: &Record) {
        let Stat { path, stamp, .. } = &self.entry.stat;
        let restored = record.restored.get(path);
        self.entry.origin = restored
            .filter(|(recorded, _)| recorded == stamp)
            .map_or(Origin::Written, |(_, origin)| *origin);
        self.entry.saved = match record.committed.get(path).or(restored.map(|(recorded, _)| recorded)) {
            None => Saved::Never,
            Some(recorded) if recorded == stamp => Saved::Current,
            Some(_) => Saved::Outdated,
        };
    }

    /// Decides whether the file is truncated, and whether it is in use. `finished_bytes` is the size of its last
    /// finished version.
    pub(super) fn classify(&mut self, finished_bytes: Option<u64>, files: &dyn Examine, end: Option<End>, now_ms: u64) {
        if self.entry.origin != Origin::Written {
            self.entry.age = Age::Settled;
        }
        if self.entry.age == Age::Settled {
            self.settled_at_ms = now_ms;
        }
        let (Stat { path, bytes, .. }, is_weights) = (&self.entry.stat, self.is_weights());
        let is_unclosed = self.entry.age <= Age::Open || (end.is_some() && self.entry.age < Age::Settled);
        let open_ms = self.writer.map_or(0, |writer| writer.open_ms(now_ms));
        let is_short = match finished_bytes {
            // A small file is written all at once, so only an open descriptor shows that more was to come.
            Some(..ONE_WRITE_BYTES) if *bytes > 0 && !is_weights && self.writer.is_none() && !self.was_open => false,
            Some(finished) => *bytes < finished,
            None => {
                let had_content = self.entry.saved == Saved::Outdated || end == Some(End::Vanished);
                *bytes == 0 && (had_content || is_weights || names::is_pointer(names::split(path).1))
            }
        };
        // A database and its journal may shrink. They must be of one moment.
        let is_partial = is_short && (is_unclosed || self.ends_in_record);
        let is_truncated = is_partial && open_ms < SAVE_IN_USE_MS && !format::is_in_database(path, files);
        let whole = self.format_whole.or(is_truncated.then_some(false));
        self.entry.incidental = match (whole, is_unclosed) {
            (Some(false), _) => is_weights && *bytes > 0 && self.format_whole.is_none(),
            (_, true) if self.writer.is_some_and(Writer::is_updated) => true,
            (_, true) if is_weights => open_ms >= SAVE_IN_USE_MS,
            (_, true) if end != Some(End::Vanished) => open_ms >= IN_USE_MS || self.is_appended,
            (Some(true), _) => false,
            _ if self.is_appended => true,
            // One long write is a save, however long ago it began.
            _ if is_weights => !is_short && now_ms >= self.settled_at_ms + IN_USE_MS + open_ms,
            _ => now_ms >= self.settled_at_ms + IN_USE_MS,
        };
        self.entry.whole = whole;
    }
}
