//! The event log: what the machine decided, in order, kept by its own retention.
//!
//! The adapter appends at apply; subscribers, the API and the projections read. A replica that was behind and took a
//! snapshot in lacks the events that it stepped over. So the log is a row of chapters, each without a gap: the newest is
//! appended to at apply, an older one is filled until it meets the next ([`EventLog::gap`], [`EventLog::fill`]).
//!
//! The rules: only retention removes events; a reader gets every event after its cursor in order, or is told which ones
//! are not here and where to go on. Telemetry may expire earlier, so its readers also check the telemetry floor.

mod chapter;
mod fill;
mod record;
mod telemetry;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

use bytes::Bytes;
use holdfast_proto::event::EventRecord;
use holdfast_proto::id::Cursor;
use holdfast_proto::time::Timestamp;

use self::chapter::Chapter;
pub use self::fill::{FillError, Gap};
use crate::disk::Disk;
use crate::journal::{self, ReadError, Repair, SpareJob, WriteError};

/// How an event log is kept.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Options {
    /// See [`journal::Options::segment_bytes`].
    pub segment_bytes: u32,
    /// How many of the newest events are kept in memory for subscribers.
    pub recent_max: usize,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            segment_bytes: 64 << 20,
            recent_max: 16 << 10,
        }
    }
}

/// What of the past is kept. Whole segments go at a time, so a little more stays.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Retention {
    /// Most bytes on disk.
    pub bytes_max: u64,
    /// Events stamped before this may go.
    pub since: Timestamp,
}

/// Why events could not be read.
#[derive(Debug, thiserror::Error)]
pub enum EventsError {
    /// Events after the cursor are gone from this replica.
    #[error("events up to {gone} are no longer kept here; go on after {gone}")]
    Compacted {
        /// The last position that is gone: reading after it works.
        gone: Cursor,
    },
    /// This replica was behind, and a snapshot took it over the events after the cursor; other nodes may have them.
    #[error("a snapshot stepped over the events up to {gone} here; another node may have them, or go on after {gone}")]
    Reset {
        /// The last position that was stepped over: reading after it works.
        gone: Cursor,
    },
    /// The journal could not be read.
    #[error("read the event log")]
    Read(#[source] ReadError),
    /// A record is not what it should be.
    #[error("decode the event log at entry {index}: {reason}")]
    Decode {
        /// The entry.
        index: u64,
        /// What is wrong.
        reason: String,
    },
}

/// An event as it lies in the log, not looked into.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RawEvent {
    /// Its position.
    pub cursor: Cursor,
    /// Its frame: [`EventRecord::decode`] reads it.
    pub frame: Bytes,
}

/// What opening found, beside the log.
#[derive(Debug)]
pub struct Found {
    /// The torn end that was cut off, if there was one.
    pub repair: Option<Repair>,
    /// The last position that survived.
    pub last: Cursor,
}

/// Why an event log could not be opened, or gone on with elsewhere.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// What it held so far could not be made durable.
    #[error("close a chapter of the event log")]
    Close(#[source] WriteError),
    /// Its journal could not.
    #[error("open the event log")]
    Journal(#[from] journal::OpenError),
    /// Its first record could not be written.
    #[error("create the event log in {}", dir.display())]
    Begin {
        /// The log's folder.
        dir: PathBuf,
        /// What the journal said.
        #[source]
        source: WriteError,
    },
    /// The segment before the last could not be read.
    #[error("read the end of the event log in {}", dir.display())]
    End {
        /// The log's folder.
        dir: PathBuf,
        /// What the journal said.
        #[source]
        source: ReadError,
    },
}

/// The event log; clones share it.
#[derive(Debug, Clone)]
pub struct EventLog {
    book: Arc<Book>,
}

#[derive(Debug)]
struct Book {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    options: Options,
    /// By their beginnings; there is always one, and the last one is appended to.
    chapters: RwLock<Vec<Bound>>,
    /// See [`EventLog::trim`].
    trims: AtomicBool,
    telemetry_floor: Mutex<Cursor>,
    /// Keeps the removal and the compaction of segments apart.
    expiring: Mutex<()>,
}

/// A chapter in its place.
#[derive(Debug, Clone)]
struct Bound {
    /// The last position before it.
    base: Cursor,
    dir: Arc<Path>,
    chapter: Arc<Chapter>,
    /// No replica has the events between the chapter before and this one any more. Found out again after a restart.
    is_torn: bool,
    /// Only expired telemetry lies between the chapter before and this one.
    is_joined: bool,
}

impl Bound {
    /// Reports whether this chapter goes on where the one before ends.
    fn follows(&self, before: &Self) -> bool {
        self.is_joined || before.chapter.last() >= self.base
    }
}

/// The folder of a chapter that a snapshot has begun names the last position before it.
const CHAPTER: &str = "after-";
/// An empty file in the directory of a chapter that [is joined](Bound::is_joined).
const JOINED: &str = "joined";

fn chapter_dir(dir: &Path, base: Cursor) -> PathBuf {
    dir.join(format!("{CHAPTER}{}-{}", base.index, base.sub))
}

fn position_in(name: &str, prefix: &str) -> Option<Cursor> {
    let (index, sub) = name.strip_prefix(prefix)?.split_once('-')?;
    Some(Cursor {
        index: index.parse().ok()?,
        sub: sub.parse().ok()?,
    })
}

fn is_segment(name: &str) -> bool {
    name.ends_with(".seg")
}

impl EventLog {
    /// Opens the log in `dir`, or makes it there.
    pub fn open(disk: Arc<dyn Disk>, dir: &Path, options: Options) -> Result<(Self, Found), OpenError> {
        let failed = |source| journal::OpenError::Folder {
            dir: dir.to_owned(),
            source,
        };
        let mut places = find_chapters(&*disk, dir).map_err(failed)?;
        places.sort_unstable();
        let mut chapters = Vec::with_capacity(places.len());
        let mut newest = None;
        for (base, dir) in places {
            let (chapter, found) = Chapter::open(disk.clone(), &dir, options, (base, Timestamp(0)))?;
            newest = Some(found);
            chapters.push(Bound {
                is_joined: disk.list(&dir).map_err(failed)?.iter().any(|name| name == JOINED),
                base,
                dir: dir.into(),
                chapter: Arc::new(chapter),
                is_torn: false,
            });
        }
        let found = newest.expect("there is always a chapter");
        let book = Book {
            telemetry_floor: Mutex::new(telemetry::find_floor(&disk.list(dir).map_err(failed)?)),
            expiring: Mutex::default(),
            disk,
            dir: dir.to_owned(),
            options,
            chapters: RwLock::new(chapters),
            trims: AtomicBool::new(false),
        };
        Ok((Self { book: Arc::new(book) }, found))
    }

    fn chapters(&self) -> RwLockReadGuard<'_, Vec<Bound>> {
        self.book.chapters.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn chapters_mut(&self) -> RwLockWriteGuard<'_, Vec<Bound>> {
        self.book.chapters.write().unwrap_or_else(PoisonError::into_inner)
    }

    /// The chapter that is appended to.
    fn newest(&self) -> Arc<Chapter> {
        let chapters = self.chapters();
        chapters.last().expect("there is always a chapter").chapter.clone()
    }

    /// Appends the events of one entry; an entry that is here already is passed over. They are readable at once.
    pub fn append<E: Into<Arc<EventRecord>>>(&self, events: Vec<E>) -> Result<(), WriteError> {
        if events.is_empty() {
            return Ok(());
        }
        let trims = self.book.trims.load(Ordering::Relaxed);
        self.newest()
            .append(events.into_iter().map(Into::into).collect(), trims)
    }

    /// From now on events are written [trimmed](holdfast_proto::frame::trimmed): no build reads this folder any more that does not know of it.
    pub fn trim(&self) {
        self.book.trims.store(true, Ordering::Relaxed);
    }

    /// Hands what was appended to the file once it is worth it, and lets go of old events in memory.
    pub fn write(&self) -> Result<(), WriteError> {
        self.newest().write()
    }

    /// Says, once, that [`EventLog::sync`] is due, off the path of whoever appends.
    pub fn begin_due_sync(&self) -> bool {
        self.newest().begin_due_sync()
    }

    /// Makes everything appended so far durable. Appending goes on meanwhile.
    pub fn sync(&self) -> Result<(), WriteError> {
        self.newest().sync()
    }

    /// Returns the work of preparing the next segment, once for each.
    pub fn spare_job(&self) -> Option<SpareJob> {
        self.newest().spare_job()
    }

    /// Goes on after `last`, because a snapshot has stepped over the events between. What is here already stays.
    pub fn reset(&self, last: Cursor, stamp: Timestamp) -> Result<(), OpenError> {
        let newest = self.newest();
        assert!(
            newest.last() < last,
            "the event log reaches to {}, so nothing is missing before {last}",
            newest.last()
        );
        // Once the snapshot counts, its entries cannot be applied here again.
        newest.close().map_err(OpenError::Close)?;
        let bound = self.begin_chapter(last, stamp)?;
        self.chapters_mut().push(bound);
        Ok(())
    }

    fn begin_chapter(&self, base: Cursor, stamp: Timestamp) -> Result<Bound, OpenError> {
        let Book { disk, dir, options, .. } = &*self.book;
        let dir = chapter_dir(dir, base);
        let (chapter, _) = Chapter::open(disk.clone(), &dir, *options, (base, stamp))?;
        Ok(Bound {
            base,
            dir: dir.into(),
            chapter: Arc::new(chapter),
            is_torn: false,
            is_joined: false,
        })
    }

    /// Removes the oldest events that retention lets go: closed segments, and chapters that it wants nothing of.
    pub fn retain(&self, retention: Retention) -> Result<(), WriteError> {
        let _expiring = self.book.expiring.lock().unwrap_or_else(PoisonError::into_inner);
        loop {
            let chapters = self.chapters().clone();
            let [oldest, rest @ ..] = &chapters[..] else {
                return Ok(());
            };
            let others = rest.iter().map(|bound| bound.chapter.disk_bytes()).sum();
            oldest.chapter.retain(retention, others)?;
            let Some(next) = rest.first() else { return Ok(()) };
            // While it is being filled, younger events than its last one are to come.
            let youngest = match next.follows(oldest) || next.is_torn {
                true => &oldest.chapter,
                false => &next.chapter,
            };
            let is_expired = youngest.last_stamp() < retention.since;
            if !is_expired && oldest.chapter.disk_bytes() + others <= retention.bytes_max {
                return Ok(());
            }
            self.remove_oldest()?;
        }
    }

    /// Removes the oldest chapter; whoever reads it goes on reading.
    fn remove_oldest(&self) -> Result<(), WriteError> {
        let oldest = self.chapters_mut().remove(0);
        let disk = &*self.book.disk;
        let failed = |file: &Path, source| WriteError::Remove {
            file: file.to_owned(),
            source,
        };
        let names = disk.list(&oldest.dir).map_err(|source| failed(&oldest.dir, source))?;
        for name in names.iter().filter(|name| is_segment(name) || *name == JOINED) {
            let file = oldest.dir.join(name);
            disk.remove(&file).map_err(|source| failed(&file, source))?;
        }
        disk.sync_dir(&oldest.dir)
            .map_err(|source| failed(&oldest.dir, source))?;
        if *oldest.dir != *self.book.dir {
            // An empty folder that stays is no chapter, and in nobody's way.
            let _ = disk.remove_dir(&oldest.dir);
        }
        Ok(())
    }

    /// Returns how many bytes the log's segments take on disk.
    pub fn disk_bytes(&self) -> u64 {
        self.chapters().iter().map(|bound| bound.chapter.disk_bytes()).sum()
    }

    /// Returns the position of the last event.
    pub fn last(&self) -> Cursor {
        self.newest().last()
    }

    /// Returns the position after which every event can be read up to the end. There may be older ones, behind which some are missing.
    pub fn floor(&self) -> Cursor {
        let chapters = self.chapters();
        let mut whole = chapters.len() - 1;
        while whole > 0 && chapters[whole].follows(&chapters[whole - 1]) {
            whole -= 1;
        }
        chapters[whole].chapter.floor()
    }

    /// Returns the position up to which no event is left, and none will be backfilled.
    pub(crate) fn expired(&self) -> Cursor {
        self.chapters()[0].chapter.floor()
    }

    /// Returns the next `limit` events after a cursor if all that follow it are in memory.
    pub fn recent(&self, after: Cursor, limit: usize) -> Option<Vec<Arc<EventRecord>>> {
        self.newest().recent(after, limit)
    }

    /// Returns the next `limit` events after a cursor; fewer only where the log ends, or others are missing.
    pub fn after(&self, mut after: Cursor, limit: usize) -> Result<Vec<Arc<EventRecord>>, EventsError> {
        let mut events: Vec<Arc<EventRecord>> = Vec::new();
        loop {
            let (here, next) = self.at(after);
            events.extend(here.chapter.after(after, limit - events.len())?);
            after = events.last().map_or(after, |event| event.cursor);
            match next {
                Some(next) if events.len() < limit => match self.step(&here, &next, after) {
                    Err(_) if !events.is_empty() => return Ok(events),
                    on => after = on?,
                },
                _ => return Ok(events),
            }
        }
    }

    /// Returns the events after a cursor as they lie on disk, about `bytes` of them, without decoding any; `None` where they are in
    /// memory, or the log ends.
    pub fn raw_after(&self, mut after: Cursor, bytes: usize) -> Result<Option<Vec<RawEvent>>, EventsError> {
        loop {
            let (here, next) = self.at(after);
            let events = here.chapter.raw_after(after, bytes)?;
            let Some(next) = next.filter(|_| events.is_none()) else {
                return Ok(events);
            };
            match self.step(&here, &next, after)? {
                same if same == after => return Ok(None),
                on => after = on,
            }
        }
    }

    /// The chapter in which the events after a cursor are, and the one behind it.
    fn at(&self, after: Cursor) -> (Bound, Option<Bound>) {
        let chapters = self.chapters();
        let at = chapters.partition_point(|bound| bound.base <= after).saturating_sub(1);
        (chapters[at].clone(), chapters.get(at + 1).cloned())
    }

    /// Goes on behind the end of a chapter, where a reader stands at `after`; gives where it reads next.
    fn step(&self, here: &Bound, next: &Bound, after: Cursor) -> Result<Cursor, EventsError> {
        let gone = next.base;
        match here.chapter.last() {
            // It has been filled since it was read.
            last if last > after => Ok(after),
            last if last >= gone || next.is_joined => Ok(gone),
            _ if next.is_torn => Err(EventsError::Compacted { gone }),
            _ => Err(EventsError::Reset { gone }),
        }
    }
}

/// The chapters in a log's folder: one in itself, unless retention took it, and one in each folder that a snapshot began.
fn find_chapters(disk: &dyn Disk, dir: &Path) -> io::Result<Vec<(Cursor, PathBuf)>> {
    disk.create_dir(dir)?;
    let names = disk.list(dir)?;
    let mut chapters = Vec::new();
    for base in names.iter().filter_map(|name| position_in(name, CHAPTER)) {
        let folder = chapter_dir(dir, base);
        if disk.list(&folder)?.iter().any(|name| is_segment(name)) {
            chapters.push((base, folder));
        }
    }
    if chapters.is_empty() || names.iter().any(|name| is_segment(name)) {
        chapters.push((Cursor::default(), dir.to_owned()));
    }
    Ok(chapters)
}
