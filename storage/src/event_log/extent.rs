//! A contiguous range of events, stored in its own journal.
//!
//! Cursors only increase, and appends are idempotent. Replies to clients do not wait for an fsync here: events derive
//! from committed entries, so unsynced ones can be regenerated as long as the Raft log holds those entries.

mod read;

use std::borrow::Borrow;
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock};

use holdfast_proto::event::EventRecord;
use holdfast_proto::id::Cursor;
use holdfast_proto::time::Timestamp;

use super::{EventLogRecovery, EventsError, OpenError, Options, Retention, record};
use crate::disk::Disk;
use crate::journal::{self, Compaction, Journal, Position, RecordRef, ReplayError, Scan, SpareJob, WriteError};

/// Approximate spacing of the seek points in a segment.
const SEEK_INTERVAL_BYTES: u32 = 64 << 10;

/// Unsynced bytes that trigger a background sync. Raft log fsyncs queue behind it: at 4 MiB, p99 write latency doubled
/// with 256 clients.
const SYNC_DUE_BYTES: u32 = 512 << 10;

/// Buffered bytes that trigger a write. Until then events are served from the cache. Without buffering, every request
/// of a single client would wait for a write to the page cache.
const WRITE_DUE_BYTES: usize = 32 << 10;

#[derive(Debug)]
pub(super) struct Extent {
    core: Mutex<Core>,
    reader: journal::Reader,
    /// Readers hold this while they use file offsets, which compaction invalidates. Lock it before `core`.
    offsets: RwLock<()>,
}

#[derive(Debug)]
struct Core {
    journal: Journal,
    options: Options,
    /// Cache of all events after `recent_after`.
    recent: VecDeque<Arc<EventRecord>>,
    recent_after: Cursor,
    last: Cursor,
    last_stamp: u64,
    /// The cursor just before each segment's first event.
    bases: BTreeMap<u32, Cursor>,
    /// Sparse index of each segment, as (preceding cursor, offset) pairs. Built by recovery of the active segment, by
    /// appends and by reads.
    seek_points: BTreeMap<u32, Vec<(Cursor, u32)>>,
    /// End positions of recent reads, oldest first.
    bookmarks: VecDeque<read::Bookmark>,
    /// Whether a background sync is in progress.
    syncing: bool,
    /// Reusable encoding buffer.
    buffer: Vec<u8>,
}

fn lock(core: &Mutex<Core>) -> MutexGuard<'_, Core> {
    core.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Extent {
    /// Opens the extent in `dir`, or creates one that starts after the given cursor and time.
    pub(super) fn open(
        disk: Arc<dyn Disk>,
        dir: &Path,
        options: Options,
        base: (Cursor, Timestamp),
    ) -> Result<(Self, EventLogRecovery), OpenError> {
        let layout = journal::Options {
            purpose: "events",
            segment_bytes: options.segment_bytes,
            syncs_small: false,
        };
        let mut replay = Replay {
            last: base.0,
            last_stamp: base.1.0,
            ..Replay::default()
        };
        let (journal, recovered) = Journal::open(disk, dir, layout, Scan::Tail, |position, record| {
            replay.apply(position, record)
        })?;
        let mut core = Core {
            journal,
            options,
            recent: VecDeque::new(),
            recent_after: replay.last,
            last: replay.last,
            last_stamp: replay.last_stamp,
            bases: replay.bases,
            seek_points: replay.seek_points,
            bookmarks: VecDeque::new(),
            syncing: false,
            buffer: Vec::new(),
        };
        core.ensure_start_marker(dir)?;
        core.recent_after = core.last;
        let recovery = EventLogRecovery {
            repair: recovered.repair,
            last: core.last,
        };
        let reader = core.journal.reader();
        Ok((
            Self {
                core: Mutex::new(core),
                reader,
                offsets: RwLock::default(),
            },
            recovery,
        ))
    }

    /// Appends one entry's events, which are readable immediately. Ignores an entry that is already stored. `trims`
    /// drops the frames' trailing zeros on disk.
    pub(super) fn append(&self, events: Vec<Arc<EventRecord>>, trims: bool) -> Result<(), WriteError> {
        let Some(first) = events.first() else { return Ok(()) };
        let mut core = lock(&self.core);
        if first.cursor <= core.last {
            return Ok(());
        }
        core.stage_events(&events, trims)?;
        core.recent.extend(events);
        Ok(())
    }

    /// Writes buffered events to the file once enough have accumulated, and evicts old events from the cache.
    pub(super) fn write(&self) -> Result<(), WriteError> {
        let mut core = lock(&self.core);
        if core.journal.staged_bytes() < WRITE_DUE_BYTES && core.recent.len() <= core.options.recent_max {
            return Ok(());
        }
        core.journal.write()?;
        core.trim_recent();
        Ok(())
    }

    /// Returns true if a sync is due and none is in progress. The caller must then run [`Extent::sync`].
    pub(super) fn begin_due_sync(&self) -> bool {
        let mut core = lock(&self.core);
        let due = !core.syncing && core.journal.unsynced_bytes() >= SYNC_DUE_BYTES;
        core.syncing |= due;
        due
    }

    /// Makes everything appended so far durable, without blocking appends.
    pub(super) fn sync(&self) -> Result<(), WriteError> {
        let synced = self.sync_written();
        lock(&self.core).syncing = false;
        synced
    }

    /// Syncs and drops the cache. Afterwards only backfill adds events.
    pub(super) fn close(&self) -> Result<(), WriteError> {
        self.sync()?;
        let mut core = lock(&self.core);
        core.recent = VecDeque::new();
        core.recent_after = core.last;
        Ok(())
    }

    fn sync_written(&self) -> Result<(), WriteError> {
        let job = lock(&self.core).journal.sync_job()?;
        let Some(job) = job else { return Ok(()) };
        let synced = job.run();
        lock(&self.core).journal.note_synced(synced)
    }

    /// Returns a job that preallocates the next segment, at most once per segment.
    pub(super) fn spare_job(&self) -> Option<SpareJob> {
        lock(&self.core).journal.spare_job()
    }

    /// Appends backfilled entries, ignoring those already stored.
    pub(super) fn fill(&self, entries: &[Vec<EventRecord>]) -> Result<(), WriteError> {
        let mut core = lock(&self.core);
        for events in entries {
            if events.first().is_some_and(|first| first.cursor > core.last) {
                core.stage_events(events, false)?;
            }
        }
        core.journal.write()?;
        // No subscriber tails an old extent, so it needs no cache.
        core.recent.clear();
        core.recent_after = core.last;
        Ok(())
    }

    /// Deletes the oldest sealed segments that exceed `retention`. `later_bytes` is the size of all later extents.
    pub(super) fn retain(&self, retention: Retention, later_bytes: u64) -> Result<(), WriteError> {
        let mut core = lock(&self.core);
        let active = core.active();
        let mut bytes = core.journal.disk_bytes() + later_bytes;
        let mut keep_from = active;
        for summary in core.journal.segments() {
            // Event records store their timestamp in the `term` field.
            let expired = summary.last_term < retention.since.0;
            if summary.segment == active || !(expired || bytes > retention.bytes_max) {
                keep_from = summary.segment;
                break;
            }
            bytes = bytes.saturating_sub(core.journal.bytes_of(&summary));
        }
        core.remove_before(keep_from)
    }

    pub(super) fn next_compaction(&self) -> Option<Compaction> {
        lock(&self.core).journal.next_compaction()
    }

    pub(super) fn uncompacted_bytes(&self) -> u64 {
        lock(&self.core).journal.uncompacted_bytes()
    }

    /// Deletes a segment's telemetry, after `persist_floor` has persisted the new telemetry floor.
    pub(super) fn drop_telemetry(
        &self,
        compaction: &Compaction,
        persist_floor: impl FnOnce(Cursor) -> io::Result<()>,
    ) -> io::Result<()> {
        let mut floor = Cursor::default();
        let compacted = compaction.copy(|record| {
            let is_telemetry = record::is_telemetry(record);
            if is_telemetry {
                floor = record::last_cursor(record);
                floor.sub += 1;
            }
            !is_telemetry
        })?;
        persist_floor(floor)?;
        compaction.commit()?;
        let _offsets = self.offsets.write().unwrap_or_else(PoisonError::into_inner);
        let (mut core, segment) = (lock(&self.core), compaction.summary.segment);
        let replaced = core.journal.adopt(compacted);
        core.seek_points.remove(&segment);
        core.bookmarks.retain(|bookmark| bookmark.segment != segment);
        // Unlock first: closing the old file frees its blocks, which should not stall appends.
        drop((core, replaced));
        Ok(())
    }

    pub(super) fn disk_bytes(&self) -> u64 {
        lock(&self.core).journal.disk_bytes()
    }

    /// Returns the cursor of the last event.
    pub(super) fn last(&self) -> Cursor {
        lock(&self.core).last
    }

    /// Returns the timestamp of the last event.
    pub(super) fn last_stamp(&self) -> Timestamp {
        Timestamp(lock(&self.core).last_stamp)
    }

    /// Returns the cursor just before the oldest retained event.
    pub(super) fn floor(&self) -> Cursor {
        lock(&self.core).floor()
    }

    /// Returns up to `limit` events after a cursor from the cache, or `None` if the cache does not go back that far.
    pub(super) fn recent(&self, after: Cursor, limit: usize) -> Option<Vec<Arc<EventRecord>>> {
        let core = lock(&self.core);
        (after >= core.recent_after).then(|| core.recent_after(after, limit).cloned().collect())
    }
}

/// State rebuilt from the journal on open.
#[derive(Debug, Default)]
struct Replay {
    last: Cursor,
    last_stamp: u64,
    bases: BTreeMap<u32, Cursor>,
    seek_points: BTreeMap<u32, Vec<(Cursor, u32)>>,
}

impl Replay {
    fn apply(&mut self, position: Position, record: RecordRef<'_>) -> Result<(), ReplayError> {
        let first = !self.bases.contains_key(&position.segment);
        let cursor = record::last_cursor(record);
        match record.kind {
            record::START_MARKER if first => {
                self.bases.insert(position.segment, cursor);
            }
            kind if record::has_events(kind) && !first => {
                if cursor <= self.last {
                    return Err(
                        format!("events of entry {} are out of order after {}", record.index, self.last).into(),
                    );
                }
                add_seek_point(&mut self.seek_points, position, self.last);
            }
            kind if kind == record::START_MARKER || record::has_events(kind) => {
                return Err(format!("unexpected record kind {kind} at this position").into());
            }
            kind => return Err(ReplayError::Newer(format!("record kind {kind} of the event log"))),
        }
        self.last = cursor;
        self.last_stamp = record.term;
        Ok(())
    }
}

/// Adds a seek point unless the previous one is too close. `before` is the cursor that precedes the record.
fn add_seek_point(seek_points: &mut BTreeMap<u32, Vec<(Cursor, u32)>>, position: Position, before: Cursor) {
    let points = seek_points.entry(position.segment).or_default();
    if points
        .last()
        .is_none_or(|(_, offset)| position.offset - offset >= SEEK_INTERVAL_BYTES)
    {
        points.push((before, position.offset));
    }
}

impl Core {
    /// Writes the active segment's start marker if it is missing. After a crash during rotation, the cursor is
    /// recovered from the end of the previous segment.
    fn ensure_start_marker(&mut self, dir: &Path) -> Result<(), OpenError> {
        let active = self.active();
        if self.bases.contains_key(&active) {
            return Ok(());
        }
        let before = self.journal.segments().rev().nth(1);
        if let Some(summary) = before {
            let reader = self.journal.reader();
            let track_last = |_: Position, record: RecordRef<'_>| {
                self.last = record::last_cursor(record);
                self.last_stamp = record.term;
                true
            };
            let end = reader.scan(summary.segment, 0, summary.end, track_last);
            end.map_err(|source| OpenError::End {
                dir: dir.to_owned(),
                source,
            })?;
        }
        self.stage_start_marker();
        self.journal.sync().map_err(|source| OpenError::Begin {
            dir: dir.to_owned(),
            source,
        })
    }

    fn active(&self) -> u32 {
        let active = self.journal.segments().next_back();
        active.expect("a journal has an active segment").segment
    }

    fn floor(&self) -> Cursor {
        self.bases.first_key_value().map(|(_, base)| *base).unwrap_or_default()
    }

    fn check_retained(&self, after: Cursor) -> Result<(), EventsError> {
        let gone = self.floor();
        match after < gone {
            true => Err(EventsError::Compacted { gone }),
            false => Ok(()),
        }
    }

    fn recent_after(&self, after: Cursor, limit: usize) -> impl Iterator<Item = &Arc<EventRecord>> {
        let start = self.recent.partition_point(|event| event.cursor <= after);
        self.recent.range(start..).take(limit)
    }

    fn stage_events(&mut self, events: &[impl Borrow<EventRecord>], trims: bool) -> Result<(), WriteError> {
        let mut buffer = std::mem::take(&mut self.buffer);
        let staged = self.stage(record::from_events(events, trims, &mut buffer));
        self.buffer = buffer;
        staged
    }

    fn stage(&mut self, record: RecordRef<'_>) -> Result<(), WriteError> {
        self.journal.check_size(record.payload.len())?;
        if !self.journal.fits(record.payload.len()) {
            self.journal.rotate()?;
            self.stage_start_marker();
        }
        let position = self.journal.stage(record);
        add_seek_point(&mut self.seek_points, position, self.last);
        self.last = Cursor {
            index: record.index,
            sub: (record.node - 1) as u32,
        };
        self.last_stamp = record.term;
        Ok(())
    }

    fn stage_start_marker(&mut self) {
        let position = self.journal.stage(&record::start_marker(self.last, self.last_stamp));
        self.bases.insert(position.segment, self.last);
    }

    fn remove_before(&mut self, segment: u32) -> Result<(), WriteError> {
        self.journal.remove_before(segment)?;
        self.bases = self.bases.split_off(&segment);
        self.seek_points = self.seek_points.split_off(&segment);
        self.bookmarks.retain(|bookmark| bookmark.segment >= segment);
        Ok(())
    }

    /// Evicts the oldest cached events. They must already be written to the file.
    fn trim_recent(&mut self) {
        while self.recent.len() > self.options.recent_max {
            if let Some(event) = self.recent.pop_front() {
                self.recent_after = event.cursor;
            }
        }
    }
}
