//! Watches one rank's checkpoint directory: which entries differ from the newest checkpoint, and how far each file is
//! from being finished.

mod cadence;
mod damage;
mod file;
pub(crate) mod format;
mod writer;

use std::collections::{BTreeMap, HashMap};
use std::path::Path;
use std::sync::Arc;

use holdfast_executor::supervisor::open_files::OpenFiles;
use holdfast_storage::disk::{Disk, DiskFile};
use holdfast_transfer::manifest::MANIFEST_NAME;

use self::file::TrackedFile;
use crate::names;
use crate::platform::flusher::journal::{Deletions, Flush};
use crate::platform::{Access, End, Kind, Platform, Stat, as_placeholder, open_file};
use crate::record::{Origin, Record};

/// Far longer than a tick of file timestamps, so that any later write changes the `stamp` (a metadata fingerprint).
const STABLE_MS: u64 = 100;
/// How long a plain file must stay closed and unchanged to count as settled.
pub(crate) const SETTLED_MS: u64 = 3_000;
/// Scans pause during a transfer. After a longer gap than this, a write in progress at the end may have gone unseen.
const SCAN_GAP_MS_MAX: u64 = 2_000;
/// A job may delete its only save this long before it begins the next.
const DELETED_MS: u64 = 60_000;

/// How far a file is from being finished.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub enum Age {
    /// Open for writing, and changed lately.
    Writing,
    /// Open for writing, but idle.
    Open,
    /// Closed, but changed since the last scan.
    Fresh,
    /// Closed and unchanged in two scans. After the workload's end: its writer may have been killed.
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
    /// Used only in plans, from cluster version 25: the entry belongs to an unfinished save, and keeps the version that
    /// the newest checkpoint has.
    Previous,
}

/// One entry of a listing.
#[derive(Debug, Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub struct Entry {
    pub(crate) stat: Stat,
    pub(crate) age: Age,
    /// Whether the file is complete; `None` if nothing shows that.
    pub(crate) whole: Option<bool>,
    /// The checkpoint that its content names, or the target of a symlink. Empty for another program's `manifest.json`.
    pub(crate) refers_to: Option<String>,
    /// How many ranks write this step, if it is a manifest that says so.
    pub(crate) ranks: Option<u32>,
    /// The job keeps it open, appends to it or changes it all the time, so it is no part of any save.
    pub(crate) incidental: bool,
    pub(crate) origin: Origin,
    pub(crate) saved: Saved,
}

impl Entry {
    /// Whether the job keeps it in use, as opposed to saving it.
    pub(crate) fn is_in_use(&self) -> bool {
        self.incidental && self.whole != Some(false)
    }

    /// The step that it declares, if it is a manifest.
    pub(crate) fn declared_step(&self) -> Option<u64> {
        let (directory, name) = names::split(&self.stat.path);
        names::manifest_step(directory).filter(|_| name == MANIFEST_NAME && self.refers_to.is_none())
    }
}

/// A member's checkpoint directory.
#[derive(Debug, Clone, Default, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub struct Listing {
    pub(crate) entries: Vec<Entry>,
    /// Set if the workload had ended before the scan.
    pub(crate) end: Option<End>,
}

/// Examines the entries of a listing: in the directory itself, or as a capture has stored them.
pub(crate) trait Examine {
    fn is_open(&self, path: &str) -> bool;
    /// An entry's mode and owner, and its inode number.
    fn access(&self, path: &str) -> Option<(Access, u64)>;
    fn link(&self, path: &str) -> Option<String>;
    fn content(&self, path: &str) -> Option<Arc<dyn DiskFile>>;
}

/// A checkpoint directory as it is now.
pub(crate) struct Live<'a> {
    pub(crate) disk: &'a dyn Disk,
    pub(crate) platform: &'a dyn Platform,
    pub(crate) root: &'a Path,
}

impl Examine for Live<'_> {
    fn is_open(&self, path: &str) -> bool {
        self.platform.is_open(self.root, path)
    }

    fn access(&self, path: &str) -> Option<(Access, u64)> {
        self.platform.access(self.root, path)
    }

    fn link(&self, path: &str) -> Option<String> {
        self.platform.read_link(self.root, path)
    }

    fn content(&self, path: &str) -> Option<Arc<dyn DiskFile>> {
        let file = open_file(self.disk, self.root, path).ok()?;
        as_placeholder(self.root, file.native()).is_none().then_some(file)
    }
}

fn entry_without_content(path: &str, kind: Kind) -> Entry {
    let stat = Stat {
        path: path.to_owned(),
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
    /// How the workload had ended at the last scan. Ages are then final.
    pub(crate) end: Option<End>,
    /// When the last scan was. Before the first, when watching began.
    scanned_ms: u64,
    pub(crate) record: Record,
    /// The workload has been signalled to stop.
    pub(crate) stopping: bool,
    /// What the supervisor saw before the workload ended.
    pub(crate) open_files: Option<OpenFiles>,
    /// After a power loss, what the flusher's journal proves, by stamp.
    pub(crate) flushed: HashMap<u64, Flush>,
    pub(crate) safe_deletions: Deletions,
    steps: cadence::Steps,
    /// The recorded paths that are gone, with the time and whether their format showed them to be whole.
    deleted: BTreeMap<String, (u64, Option<bool>)>,
}

impl Scanner {
    /// Scans a real directory.
    #[cfg(test)]
    pub(crate) fn scan_directory(&mut self, root: &Path, now_ms: u64, end: Option<End>) -> Listing {
        let (disk, platform) = (&holdfast_storage::disk::RealDisk, &crate::platform::Linux);
        self.scan(
            platform.list(root).unwrap(),
            &Live { disk, platform, root },
            now_ms,
            end,
        )
    }

    pub(crate) fn new(record: Record, scanned_ms: u64) -> Self {
        Self {
            record,
            scanned_ms,
            ..Self::default()
        }
    }

    /// Compares a directory's entries with the last scan.
    pub(crate) fn scan(&mut self, found: Vec<Stat>, files: &dyn Examine, now_ms: u64, end: Option<End>) -> Listing {
        let mut before = std::mem::take(&mut self.tracked);
        // Next to weights, a file that keeps changing is a progress file. Without weights, it is the job's state.
        let has_weights = before.values().any(|file| file.is_weights() && !file.entry.is_in_use());
        // A scan can fall between the renames of two files.
        let is_alone = before.values().filter(|file| file.settle_ms == Some(0)).count() <= 1;
        let settle_ms_min = if is_alone { 0 } else { STABLE_MS };
        let scanned_recently = now_ms < self.scanned_ms + SCAN_GAP_MS_MAX;
        for stat in found {
            let (known, is_file) = (before.remove(&stat.path), stat.kind == Kind::File);
            let changed = known.as_ref().is_none_or(|known| known.entry.stat.stamp != stat.stamp);
            if known.is_none() && is_file && !self.record.restored.contains_key(&stat.path) {
                self.steps.add(&stat.path, now_ms);
            }
            let mut file = known.unwrap_or_else(|| TrackedFile::new(&stat, now_ms));
            let change = changed.then(|| stat.bytes.cmp(&file.entry.stat.bytes));
            if changed {
                file.change(&stat, files, now_ms);
            }
            file.compare(&self.record);
            if end == Some(End::Vanished) && (changed || end != self.end) && self.is_intact(&file.entry) {
                file.entry.age = Age::Settled;
            } else if changed || (file.entry.age < Age::Settled && self.end.is_none()) {
                let open = is_file && end.is_none() && files.is_open(&stat.path);
                file.observe_writer(open, change, self.stopping, now_ms);
                let is_saved = !has_weights || file.is_weights() || names::is_pointer(names::split(&stat.path).1);
                let settle_ms = file.settle_ms.filter(|_| is_saved);
                let settle_ms = settle_ms.or_else(|| self.steps.rest_ms(&stat.path)).filter(|_| is_file);
                file.entry.age = match end {
                    Some(_) if !is_file => Age::Settled,
                    Some(end) => file.final_age(end, changed && !self.was_closed(&stat), scanned_recently, now_ms),
                    None => file.age(open, settle_ms.map(|ms| ms.max(settle_ms_min)), now_ms),
                };
            }
            file.was_open = self.was_open(&stat);
            file.classify(self.record.finished.get(&stat.path).copied(), files, end, now_ms);
            self.tracked.insert(stat.path, file);
        }
        (self.end, self.scanned_ms) = (end, now_ms);
        let deletions = self.deletions(&before, now_ms);
        let entries = self.tracked.values().map(|file| file.entry.clone());
        let mut entries: Vec<_> = entries.chain(self.omission()).chain(deletions).collect();
        if end == Some(End::Vanished) {
            self.distrust_after_loss(&mut entries, files);
        }
        Listing { entries, end }
    }

    /// Whether the supervisor saw any version of a file open.
    fn was_open(&self, stat: &Stat) -> bool {
        let open = self.open_files.as_ref();
        open.is_some_and(|open| !open.was_closed(names::split(&stat.path).1, 0))
    }

    /// Whether the supervisor saw this version of a file closed.
    fn was_closed(&self, stat: &Stat) -> bool {
        let open = self.open_files.as_ref();
        open.is_some_and(|open| open.was_closed(names::split(&stat.path).1, stat.modified_ns))
    }

    /// An entry without a path that reports what a restore omits: the older steps, or the set-ID bits of the file in
    /// `refers_to`.
    fn omission(&self) -> Option<Entry> {
        let refers_to = match self.record.lacks_older {
            true => None,
            false => Some(self.tracked.iter().find(|(_, file)| file.is_privileged())?.0.clone()),
        };
        Some(Entry {
            refers_to,
            ..entry_without_content("", Kind::Unsupported)
        })
    }

    /// The entries of the newest checkpoint that the job has deleted. `gone` are those of the last scan.
    fn deletions(&mut self, gone: &BTreeMap<String, TrackedFile>, now_ms: u64) -> Vec<Entry> {
        let recorded = self.record.committed.keys().chain(self.record.restored.keys());
        let date = |path: &String| {
            let new = || (now_ms, gone.get(path).and_then(|file| file.entry.whole));
            (path.clone(), self.deleted.get(path).copied().unwrap_or_else(new))
        };
        self.deleted = recorded
            .filter(|path| !self.tracked.contains_key(*path))
            .map(date)
            .collect();
        let entry = |(path, (since_ms, whole)): (&String, &(u64, Option<bool>))| Entry {
            age: match now_ms.saturating_sub(*since_ms) {
                _ if self.end == Some(End::Clean) => Age::Settled,
                ..SETTLED_MS => Age::Fresh,
                SETTLED_MS..DELETED_MS => Age::Stable,
                _ => Age::Settled,
            },
            whole: whole.filter(|is_whole| *is_whole),
            saved: Saved::Outdated,
            ..entry_without_content(path, Kind::Deleted)
        };
        self.deleted.iter().map(entry).collect()
    }

    /// An entry's mode and owner in the last scan.
    pub(crate) fn access(&self, path: &str) -> Option<Access> {
        self.tracked.get(path)?.access
    }

    /// Records the stamps of a checkpoint that was planned from the last scan. The `carried` paths kept their versions.
    pub(crate) fn commit(&mut self, stamps: BTreeMap<String, u64>, carried: &[String]) {
        self.record = self.record_after(stamps, carried);
    }

    /// Returns the record as [`Self::commit`] would leave it.
    pub(crate) fn record_after(&self, mut stamps: BTreeMap<String, u64>, carried: &[String]) -> Record {
        let mut record = self.record.clone();
        let Record {
            committed,
            restored,
            finished,
            tails,
            open,
            ..
        } = &mut record;
        let finished_bytes = |(path, stamp): (&String, &u64)| {
            let Entry {
                stat, age, incidental, ..
            } = &self.tracked.get(path)?.entry;
            let is_finished = stat.kind == Kind::File && stat.stamp == *stamp && *age >= Age::Stable && !incidental;
            is_finished.then(|| (path.clone(), stat.bytes))
        };
        let mut sizes: BTreeMap<_, _> = stamps.iter().filter_map(finished_bytes).collect();
        let is_open = |path: &&String| self.tracked.get(*path).is_some_and(TrackedFile::is_continued);
        let still_open = carried.iter().filter(|path| open.contains(*path));
        *open = stamps.keys().filter(is_open).chain(still_open).cloned().collect();
        let mut ends = BTreeMap::from_iter(sizes.keys().map(|path| (path.clone(), self.tracked[path].tail)));
        for path in carried {
            ends.extend(tails.remove_entry(path));
            let stamp = committed.get(path).or(restored.get(path).map(|(stamp, _)| stamp));
            stamps.extend(stamp.map(|stamp| (path.clone(), *stamp)));
            sizes.extend(finished.remove_entry(path));
        }
        (*committed, *finished, *tails) = (stamps, sizes, ends);
        restored.retain(|path, _| self.tracked.contains_key(path));
        record
    }
}
