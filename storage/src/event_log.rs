//! The ordered log of state machine events, retained independently of the Raft log.
//!
//! A lagging replica that installs a snapshot misses the events that the snapshot skips. The log is therefore a
//! sequence of contiguous extents. Newly applied events go to the newest extent, and older extents are backfilled until
//! they reach their successor ([`EventLog::gap`], [`EventLog::fill`]).
//!
//! Only retention removes events. A reader gets either every event after its cursor, in order, or an error with the
//! cursor to resume from. Telemetry may expire earlier, so its readers also check the telemetry floor.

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

/// Event log configuration.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Options {
    /// See [`journal::Options::segment_bytes`].
    pub segment_bytes: u32,
    /// Number of recent events cached in memory for subscribers.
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

/// Retention limits. Only whole segments are deleted, so slightly more may remain.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Retention {
    /// Maximum size on disk.
    pub bytes_max: u64,
    /// Events older than this may be deleted.
    pub since: Timestamp,
}

/// An error reading events.
#[derive(Debug, thiserror::Error)]
pub enum EventsError {
    /// Retention has deleted events after the cursor.
    #[error("events up to {gone} have been compacted on this node; resume after {gone}")]
    Compacted {
        /// The last deleted cursor. Resume after it.
        gone: Cursor,
    },
    /// This replica skipped events after the cursor by installing a snapshot. Other replicas may have them.
    #[error("this node skipped events up to {gone} by installing a snapshot; try another node, or resume after {gone}")]
    Reset {
        /// The last skipped cursor. Resume after it.
        gone: Cursor,
    },
    /// The journal could not be read.
    #[error("read the event log")]
    Read(#[source] ReadError),
    /// A record could not be decoded.
    #[error("decode the event log at entry {index}: {reason}")]
    Decode {
        /// The Raft log index.
        index: u64,
        /// The decoding error.
        reason: String,
    },
}

/// An undecoded event.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RawEvent {
    /// The event's cursor.
    pub cursor: Cursor,
    /// The encoded event, for [`EventRecord::decode`].
    pub frame: Bytes,
}

/// Recovery results from [`EventLog::open`].
#[derive(Debug)]
pub struct Found {
    /// The torn write that was discarded, if any.
    pub repair: Option<Repair>,
    /// Cursor of the last recovered event.
    pub last: Cursor,
}

/// An error opening the event log or starting a new extent.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The previous extent could not be synced.
    #[error("sync the event log before skipping to a snapshot")]
    Close(#[source] WriteError),
    /// The journal could not be opened.
    #[error("open the event log")]
    Journal(#[from] journal::OpenError),
    /// The active segment's start marker could not be written.
    #[error("create the event log in {}", dir.display())]
    Begin {
        /// The extent's directory.
        dir: PathBuf,
        /// The journal error.
        #[source]
        source: WriteError,
    },
    /// The last sealed segment could not be read.
    #[error("read the end of the event log in {}", dir.display())]
    End {
        /// The extent's directory.
        dir: PathBuf,
        /// The journal error.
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
    /// Sorted by base cursor and never empty. Appends go to the last one.
    chapters: RwLock<Vec<Bound>>,
    /// See [`EventLog::trim`].
    trims: AtomicBool,
    telemetry_floor: Mutex<Cursor>,
    /// Serializes segment deletion and compaction.
    expiring: Mutex<()>,
}

/// An extent and its relation to its predecessor.
#[derive(Debug, Clone)]
struct Bound {
    /// The cursor just before the extent's first event.
    base: Cursor,
    dir: Arc<Path>,
    chapter: Arc<Chapter>,
    /// No replica has the events in the preceding gap. Not persisted: backfill rediscovers it after a restart.
    is_torn: bool,
    /// The preceding gap held only expired telemetry, so it counts as closed.
    is_joined: bool,
}

impl Bound {
    /// Whether this extent follows `before` without a gap.
    fn follows(&self, before: &Self) -> bool {
        self.is_joined || before.chapter.last() >= self.base
    }
}

/// Directory name prefix for an extent that follows a gap. The rest of the name is its base cursor.
const CHAPTER: &str = "after-";
/// Empty marker file that persists [`Bound::is_joined`] in an extent's directory.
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
    /// Opens or creates the log in `dir`.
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
        let found = newest.expect("the log has at least one extent");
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

    /// Returns the extent that receives appends.
    fn newest(&self) -> Arc<Chapter> {
        let chapters = self.chapters();
        chapters
            .last()
            .expect("the log has at least one extent")
            .chapter
            .clone()
    }

    /// Appends one entry's events, which are readable immediately. Ignores an entry that is already stored.
    pub fn append<E: Into<Arc<EventRecord>>>(&self, events: Vec<E>) -> Result<(), WriteError> {
        if events.is_empty() {
            return Ok(());
        }
        let trims = self.book.trims.load(Ordering::Relaxed);
        self.newest()
            .append(events.into_iter().map(Into::into).collect(), trims)
    }

    /// Enables writing [trimmed](holdfast_proto::frame::trimmed) frames. Call only when no build that lacks support for
    /// them will open this log again.
    pub fn trim(&self) {
        self.book.trims.store(true, Ordering::Relaxed);
    }

    /// Writes buffered events to the file once enough have accumulated, and evicts old events from the cache.
    pub fn write(&self) -> Result<(), WriteError> {
        self.newest().write()
    }

    /// Returns true if a sync is due and none is in progress. The caller must then run [`EventLog::sync`] in the
    /// background.
    pub fn begin_due_sync(&self) -> bool {
        self.newest().begin_due_sync()
    }

    /// Makes everything appended so far durable, without blocking appends.
    pub fn sync(&self) -> Result<(), WriteError> {
        self.newest().sync()
    }

    /// Returns a job that preallocates the next segment, at most once per segment.
    pub fn spare_job(&self) -> Option<SpareJob> {
        self.newest().spare_job()
    }

    /// Starts a new extent after `last`, the cursor of an installed snapshot. Existing events are kept.
    pub fn reset(&self, last: Cursor, stamp: Timestamp) -> Result<(), OpenError> {
        let newest = self.newest();
        assert!(
            newest.last() < last,
            "cannot reset an event log that ends at {} to {last}",
            newest.last()
        );
        // Entries covered by the snapshot are never replayed, so their events must be durable.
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

    /// Enforces retention by deleting the oldest sealed segments and fully expired extents.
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
            // Backfill may still add newer events to this extent, so use its successor's age while the gap is open.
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

    /// Deletes the oldest extent. Reads in progress continue on their open files.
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
            // Best effort: an empty directory is ignored on open.
            let _ = disk.remove_dir(&oldest.dir);
        }
        Ok(())
    }

    /// Returns the total size of the log's segments.
    pub fn disk_bytes(&self) -> u64 {
        self.chapters().iter().map(|bound| bound.chapter.disk_bytes()).sum()
    }

    /// Returns the cursor of the last event.
    pub fn last(&self) -> Cursor {
        self.newest().last()
    }

    /// Returns the cursor after which the log has no gaps. Older events may exist before a gap.
    pub fn floor(&self) -> Cursor {
        let chapters = self.chapters();
        let mut whole = chapters.len() - 1;
        while whole > 0 && chapters[whole].follows(&chapters[whole - 1]) {
            whole -= 1;
        }
        chapters[whole].chapter.floor()
    }

    /// Returns the cursor up to which all events have been deleted and none will be backfilled.
    pub(crate) fn expired(&self) -> Cursor {
        self.chapters()[0].chapter.floor()
    }

    /// Returns up to `limit` events after a cursor from the cache, or `None` if the cache does not go back that far.
    pub fn recent(&self, after: Cursor, limit: usize) -> Option<Vec<Arc<EventRecord>>> {
        self.newest().recent(after, limit)
    }

    /// Returns the next `limit` events after a cursor. Returns fewer only at a gap or at the end of the log.
    pub fn after(&self, mut after: Cursor, limit: usize) -> Result<Vec<Arc<EventRecord>>, EventsError> {
        let mut events: Vec<Arc<EventRecord>> = Vec::new();
        loop {
            let (here, next) = self.at(after);
            events.extend(here.chapter.after(after, limit - events.len())?);
            after = events.last().map_or(after, |event| event.cursor);
            match next {
                Some(next) if events.len() < limit => match self.step(&here, &next, after) {
                    // Deliver the events before the gap. The next read reports it.
                    Err(_) if !events.is_empty() => return Ok(events),
                    on => after = on?,
                },
                _ => return Ok(events),
            }
        }
    }

    /// Reads about `bytes` of undecoded events after a cursor from disk. Returns `None` if they are cached, or at the
    /// end of the log.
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

    /// Returns the extent that holds the events after a cursor, and its successor.
    fn at(&self, after: Cursor) -> (Bound, Option<Bound>) {
        let chapters = self.chapters();
        let at = chapters.partition_point(|bound| bound.base <= after).saturating_sub(1);
        (chapters[at].clone(), chapters.get(at + 1).cloned())
    }

    /// Returns the next cursor for a reader that has exhausted an extent, or an error if a gap follows.
    fn step(&self, here: &Bound, next: &Bound, after: Cursor) -> Result<Cursor, EventsError> {
        let gone = next.base;
        match here.chapter.last() {
            // Backfill has added events since the read.
            last if last > after => Ok(after),
            last if last >= gone || next.is_joined => Ok(gone),
            _ if next.is_torn => Err(EventsError::Compacted { gone }),
            _ => Err(EventsError::Reset { gone }),
        }
    }
}

/// Lists the base cursor and directory of each extent. The first extent is in `dir` itself, unless it has expired.
/// Later ones are in subdirectories.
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
