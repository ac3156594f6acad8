//! The ordered log of state machine events, retained independently of the Raft log.
//!
//! A lagging replica that installs a snapshot misses the events that the snapshot skips. The log is therefore a
//! sequence of contiguous extents. Newly applied events go to the newest extent, and older extents are backfilled until
//! they reach their successor ([`EventLog::gap`], [`EventLog::fill`]).
//!
//! Only retention removes events. A reader gets either every event after its cursor, in order, or an error with the
//! cursor to resume from. Telemetry may expire earlier, so its readers also check the telemetry floor.

mod backfill;
mod extent;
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

pub use self::backfill::{FillError, Gap};
use self::extent::Extent;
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
pub struct EventLogRecovery {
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
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    options: Options,
    /// Sorted by base cursor and never empty. Appends go to the last one.
    extents: RwLock<Vec<ExtentSlot>>,
    /// See [`EventLog::trim`].
    trims: AtomicBool,
    telemetry_floor: Mutex<Cursor>,
    /// Serializes segment deletion and compaction.
    expiring: Mutex<()>,
}

/// An extent and its relation to its predecessor.
#[derive(Debug, Clone)]
struct ExtentSlot {
    /// The cursor just before the extent's first event.
    base: Cursor,
    dir: Arc<Path>,
    extent: Arc<Extent>,
    /// No replica has the events in the preceding gap. Not persisted: backfill rediscovers it after a restart.
    is_gap_permanent: bool,
    /// The preceding gap held only expired telemetry, so it counts as closed.
    is_joined: bool,
}

impl ExtentSlot {
    /// Whether this extent follows `before` without a gap.
    fn follows(&self, before: &Self) -> bool {
        self.is_joined || before.extent.last() >= self.base
    }
}

/// Directory name prefix for an extent that follows a gap. The rest of the name is its base cursor.
const EXTENT_PREFIX: &str = "after-";
/// Empty marker file that persists [`ExtentSlot::is_joined`] in an extent's directory.
const JOINED: &str = "joined";

fn extent_dir(dir: &Path, base: Cursor) -> PathBuf {
    dir.join(format!("{EXTENT_PREFIX}{}-{}", base.index, base.sub))
}

fn parse_cursor(name: &str, prefix: &str) -> Option<Cursor> {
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
    pub fn open(disk: Arc<dyn Disk>, dir: &Path, options: Options) -> Result<(Self, EventLogRecovery), OpenError> {
        let failed = |source| journal::OpenError::Folder {
            dir: dir.to_owned(),
            source,
        };
        let mut locations = find_extents(&*disk, dir).map_err(failed)?;
        locations.sort_unstable();
        let mut extents = Vec::with_capacity(locations.len());
        let mut newest = None;
        for (base, dir) in locations {
            let (extent, recovery) = Extent::open(disk.clone(), &dir, options, (base, Timestamp(0)))?;
            newest = Some(recovery);
            extents.push(ExtentSlot {
                is_joined: disk.list(&dir).map_err(failed)?.iter().any(|name| name == JOINED),
                base,
                dir: dir.into(),
                extent: Arc::new(extent),
                is_gap_permanent: false,
            });
        }
        let recovery = newest.expect("the log has at least one extent");
        let shared = Shared {
            telemetry_floor: Mutex::new(telemetry::find_floor(&disk.list(dir).map_err(failed)?)),
            expiring: Mutex::default(),
            disk,
            dir: dir.to_owned(),
            options,
            extents: RwLock::new(extents),
            trims: AtomicBool::new(false),
        };
        Ok((
            Self {
                shared: Arc::new(shared),
            },
            recovery,
        ))
    }

    fn extents(&self) -> RwLockReadGuard<'_, Vec<ExtentSlot>> {
        self.shared.extents.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn extents_mut(&self) -> RwLockWriteGuard<'_, Vec<ExtentSlot>> {
        self.shared.extents.write().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the extent that receives appends.
    fn newest(&self) -> Arc<Extent> {
        let extents = self.extents();
        extents.last().expect("the log has at least one extent").extent.clone()
    }

    /// Appends one entry's events, which are readable immediately. Ignores an entry that is already stored.
    pub fn append<E: Into<Arc<EventRecord>>>(&self, events: Vec<E>) -> Result<(), WriteError> {
        if events.is_empty() {
            return Ok(());
        }
        let trims = self.shared.trims.load(Ordering::Relaxed);
        self.newest()
            .append(events.into_iter().map(Into::into).collect(), trims)
    }

    /// Enables writing [trimmed](holdfast_proto::frame::trimmed) frames. Call only when no build that lacks support for
    /// them will open this log again.
    pub fn trim(&self) {
        self.shared.trims.store(true, Ordering::Relaxed);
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
        let slot = self.create_extent(last, stamp)?;
        self.extents_mut().push(slot);
        Ok(())
    }

    fn create_extent(&self, base: Cursor, stamp: Timestamp) -> Result<ExtentSlot, OpenError> {
        let Shared { disk, dir, options, .. } = &*self.shared;
        let dir = extent_dir(dir, base);
        let (extent, _) = Extent::open(disk.clone(), &dir, *options, (base, stamp))?;
        Ok(ExtentSlot {
            base,
            dir: dir.into(),
            extent: Arc::new(extent),
            is_gap_permanent: false,
            is_joined: false,
        })
    }

    /// Enforces retention by deleting the oldest sealed segments and fully expired extents.
    pub fn retain(&self, retention: Retention) -> Result<(), WriteError> {
        let _expiring = self.shared.expiring.lock().unwrap_or_else(PoisonError::into_inner);
        loop {
            let extents = self.extents().clone();
            let [oldest, rest @ ..] = &extents[..] else {
                return Ok(());
            };
            let others = rest.iter().map(|slot| slot.extent.disk_bytes()).sum();
            oldest.extent.retain(retention, others)?;
            let Some(next) = rest.first() else { return Ok(()) };
            // Backfill may still add newer events to this extent, so use its successor's age while the gap is open.
            let youngest = match next.follows(oldest) || next.is_gap_permanent {
                true => &oldest.extent,
                false => &next.extent,
            };
            let is_expired = youngest.last_stamp() < retention.since;
            if !is_expired && oldest.extent.disk_bytes() + others <= retention.bytes_max {
                return Ok(());
            }
            self.remove_oldest()?;
        }
    }

    /// Deletes the oldest extent. Reads in progress continue on their open files.
    fn remove_oldest(&self) -> Result<(), WriteError> {
        let oldest = self.extents_mut().remove(0);
        let disk = &*self.shared.disk;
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
        if *oldest.dir != *self.shared.dir {
            // Best effort: an empty directory is ignored on open.
            let _ = disk.remove_dir(&oldest.dir);
        }
        Ok(())
    }

    /// Returns the total size of the log's segments.
    pub fn disk_bytes(&self) -> u64 {
        self.extents().iter().map(|slot| slot.extent.disk_bytes()).sum()
    }

    /// Returns the cursor of the last event.
    pub fn last(&self) -> Cursor {
        self.newest().last()
    }

    /// Returns the cursor after which the log has no gaps. Older events may exist before a gap.
    pub fn floor(&self) -> Cursor {
        let extents = self.extents();
        let mut first = extents.len() - 1;
        while first > 0 && extents[first].follows(&extents[first - 1]) {
            first -= 1;
        }
        extents[first].extent.floor()
    }

    /// Returns the cursor up to which all events have been deleted and none will be backfilled.
    pub(crate) fn expired(&self) -> Cursor {
        self.extents()[0].extent.floor()
    }

    /// Returns up to `limit` events after a cursor from the cache, or `None` if the cache does not go back that far.
    pub fn recent(&self, after: Cursor, limit: usize) -> Option<Vec<Arc<EventRecord>>> {
        self.newest().recent(after, limit)
    }

    /// Returns the next `limit` events after a cursor. Returns fewer only at a gap or at the end of the log.
    pub fn after(&self, mut after: Cursor, limit: usize) -> Result<Vec<Arc<EventRecord>>, EventsError> {
        let mut events: Vec<Arc<EventRecord>> = Vec::new();
        loop {
            let (current, next) = self.locate(after);
            events.extend(current.extent.after(after, limit - events.len())?);
            after = events.last().map_or(after, |event| event.cursor);
            match next {
                Some(next) if events.len() < limit => match self.advance(&current, &next, after) {
                    // Deliver the events before the gap. The next read reports it.
                    Err(_) if !events.is_empty() => return Ok(events),
                    resume_after => after = resume_after?,
                },
                _ => return Ok(events),
            }
        }
    }

    /// Reads about `bytes` of undecoded events after a cursor from disk. Returns `None` if they are cached, or at the
    /// end of the log.
    pub fn raw_after(&self, mut after: Cursor, bytes: usize) -> Result<Option<Vec<RawEvent>>, EventsError> {
        loop {
            let (current, next) = self.locate(after);
            let events = current.extent.raw_after(after, bytes)?;
            let Some(next) = next.filter(|_| events.is_none()) else {
                return Ok(events);
            };
            match self.advance(&current, &next, after)? {
                same if same == after => return Ok(None),
                resume_after => after = resume_after,
            }
        }
    }

    /// Returns the extent that holds the events after a cursor, and its successor.
    fn locate(&self, after: Cursor) -> (ExtentSlot, Option<ExtentSlot>) {
        let extents = self.extents();
        let at = extents.partition_point(|slot| slot.base <= after).saturating_sub(1);
        (extents[at].clone(), extents.get(at + 1).cloned())
    }

    /// Returns the next cursor for a reader that has exhausted an extent, or an error if a gap follows.
    fn advance(&self, current: &ExtentSlot, next: &ExtentSlot, after: Cursor) -> Result<Cursor, EventsError> {
        let gone = next.base;
        match current.extent.last() {
            // Backfill has added events since the read.
            last if last > after => Ok(after),
            last if last >= gone || next.is_joined => Ok(gone),
            _ if next.is_gap_permanent => Err(EventsError::Compacted { gone }),
            _ => Err(EventsError::Reset { gone }),
        }
    }
}

/// Lists the base cursor and directory of each extent. The first extent is in `dir` itself, unless it has expired.
/// Later ones are in subdirectories.
fn find_extents(disk: &dyn Disk, dir: &Path) -> io::Result<Vec<(Cursor, PathBuf)>> {
    disk.create_dir(dir)?;
    let names = disk.list(dir)?;
    let mut extents = Vec::new();
    for base in names.iter().filter_map(|name| parse_cursor(name, EXTENT_PREFIX)) {
        let subdir = extent_dir(dir, base);
        if disk.list(&subdir)?.iter().any(|name| is_segment(name)) {
            extents.push((base, subdir));
        }
    }
    if extents.is_empty() || names.iter().any(|name| is_segment(name)) {
        extents.push((Cursor::default(), dir.to_owned()));
    }
    Ok(extents)
}

released_names!(event_log);
