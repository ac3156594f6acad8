//! One unbroken run of events, in a journal of its own: everything from its first event to its last.
//!
//! The event log appends to the newest chapter at apply, and to an older one what it was missing. It lies off the
//! acknowledgement path: an event is derived from a committed entry, so losing unsynced ones costs nothing while the entry
//! can still be applied again.
//!
//! The rules: positions only rise, and appending a position again changes nothing; a reader gets every event after its
//! cursor, or is told that they are gone and where to go on.

mod read;

use std::borrow::Borrow;
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock};

use holdfast_proto::event::EventRecord;
use holdfast_proto::id::Cursor;
use holdfast_proto::time::Timestamp;

use super::{EventsError, Found, OpenError, Options, Retention, record};
use crate::disk::Disk;
use crate::journal::{self, Compaction, Journal, Objection, Position, RecordRef, Scan, SpareJob, WriteError};

/// A place to begin a scan is kept for about each this many bytes of a segment.
const LANDMARK_BYTES: u32 = 64 << 10;

/// A sync is due when so many bytes are not durable. The syncs of the Raft log stand in line behind them: with 4 MiB, a hundredth of
/// 256 clients waited twice as long for their writes.
const SYNC_DUE_BYTES: u32 = 512 << 10;

/// So many bytes go to the file together, and are read from memory until then: otherwise a lone client's every write waits for one to the
/// page cache before it is answered.
const WRITE_DUE_BYTES: usize = 32 << 10;

/// An unbroken run of events.
#[derive(Debug)]
pub(super) struct Chapter {
    core: Mutex<Core>,
    reader: journal::Reader,
    /// Readers hold it while they use offsets, which a compaction changes. Taken before `core`.
    offsets: RwLock<()>,
}

#[derive(Debug)]
struct Core {
    journal: Journal,
    options: Options,
    /// The newest events; everything after `recent_after` is here.
    recent: VecDeque<Arc<EventRecord>>,
    recent_after: Cursor,
    last: Cursor,
    last_stamp: u64,
    /// The last position before each segment.
    bases: BTreeMap<u32, Cursor>,
    /// Places in the active segment and the ones closed since the start, and where readers have been.
    landmarks: BTreeMap<u32, Vec<(Cursor, u32)>>,
    /// Where readers stopped last.
    stops: VecDeque<read::Stop>,
    /// A sync that was due is under way.
    syncing: bool,
    /// Where the events of an entry are encoded.
    room: Vec<u8>,
}

fn held(core: &Mutex<Core>) -> MutexGuard<'_, Core> {
    core.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Chapter {
    /// Opens the chapter in `dir`; where nothing is there yet, one is made that begins behind a position.
    pub(super) fn open(
        disk: Arc<dyn Disk>,
        dir: &Path,
        options: Options,
        beginning: (Cursor, Timestamp),
    ) -> Result<(Self, Found), OpenError> {
        let layout = journal::Options {
            purpose: "events",
            segment_bytes: options.segment_bytes,
            syncs_small: false,
        };
        let mut replay = Replay {
            last: beginning.0,
            last_stamp: beginning.1.0,
            ..Replay::default()
        };
        let (journal, recovered) = Journal::open(disk, dir, layout, Scan::Tail, |position, record| {
            replay.take(position, record)
        })?;
        let mut core = Core {
            journal,
            options,
            recent: VecDeque::new(),
            recent_after: replay.last,
            last: replay.last,
            last_stamp: replay.last_stamp,
            bases: replay.bases,
            landmarks: replay.landmarks,
            stops: VecDeque::new(),
            syncing: false,
            room: Vec::new(),
        };
        core.settle_beginning(dir)?;
        core.recent_after = core.last;
        let found = Found {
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
            found,
        ))
    }

    /// Appends the events of one entry; an entry that is here already is passed over. They are readable at once. `trims` says whether
    /// their frames are trimmed in the file.
    pub(super) fn append(&self, events: Vec<Arc<EventRecord>>, trims: bool) -> Result<(), WriteError> {
        let Some(first) = events.first() else { return Ok(()) };
        let mut core = held(&self.core);
        if first.cursor <= core.last {
            return Ok(());
        }
        core.stage_events(&events, trims)?;
        core.recent.extend(events);
        Ok(())
    }

    /// Hands what was appended to the file once it is worth it, and lets go of old events in memory.
    pub(super) fn write(&self) -> Result<(), WriteError> {
        let mut core = held(&self.core);
        if core.journal.staged_bytes() < WRITE_DUE_BYTES && core.recent.len() <= core.options.recent_max {
            return Ok(());
        }
        core.journal.write()?;
        core.trim_recent();
        Ok(())
    }

    /// Says, once, that [`Chapter::sync`] is due, off the path of whoever appends.
    pub(super) fn begin_due_sync(&self) -> bool {
        let mut core = held(&self.core);
        let due = !core.syncing && core.journal.unsynced_bytes() >= SYNC_DUE_BYTES;
        core.syncing |= due;
        due
    }

    /// Makes everything appended so far durable. Appending goes on meanwhile.
    pub(super) fn sync(&self) -> Result<(), WriteError> {
        let synced = self.sync_written();
        held(&self.core).syncing = false;
        synced
    }

    /// Makes everything durable and lets go of what is in memory: nothing more is applied here.
    pub(super) fn close(&self) -> Result<(), WriteError> {
        self.sync()?;
        let mut core = held(&self.core);
        core.recent = VecDeque::new();
        core.recent_after = core.last;
        Ok(())
    }

    fn sync_written(&self) -> Result<(), WriteError> {
        let job = held(&self.core).journal.sync_job()?;
        let Some(job) = job else { return Ok(()) };
        let synced = job.run();
        held(&self.core).journal.note_synced(synced)
    }

    /// Returns the work of preparing the next segment, once for each.
    pub(super) fn spare_job(&self) -> Option<SpareJob> {
        held(&self.core).journal.spare_job()
    }

    /// Appends what was missing behind the last event, entry by entry; what is here already is passed over.
    pub(super) fn fill(&self, entries: &[Vec<EventRecord>]) -> Result<(), WriteError> {
        let mut core = held(&self.core);
        for events in entries {
            if events.first().is_some_and(|first| first.cursor > core.last) {
                core.stage_events(events, false)?;
            }
        }
        core.journal.write()?;
        // Nobody follows closely here, so nothing is kept in memory.
        core.recent.clear();
        core.recent_after = core.last;
        Ok(())
    }

    /// Removes the oldest closed segments that retention lets go; `others` are the bytes of what follows in other chapters.
    pub(super) fn retain(&self, retention: Retention, others: u64) -> Result<(), WriteError> {
        let mut core = held(&self.core);
        let active = core.active();
        let mut bytes = core.journal.disk_bytes() + others;
        let mut keep_from = active;
        for summary in core.journal.segments() {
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
        held(&self.core).journal.next_compaction()
    }

    pub(super) fn uncompacted_bytes(&self) -> u64 {
        held(&self.core).journal.uncompacted_bytes()
    }

    /// Deletes a segment's telemetry, once `announce` has recorded the position that follows it.
    pub(super) fn drop_telemetry(
        &self,
        compaction: &Compaction,
        announce: impl FnOnce(Cursor) -> io::Result<()>,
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
        announce(floor)?;
        compaction.commit()?;
        let _offsets = self.offsets.write().unwrap_or_else(PoisonError::into_inner);
        let (mut core, segment) = (held(&self.core), compaction.summary.segment);
        let replaced = core.journal.adopt(compacted);
        core.landmarks.remove(&segment);
        core.stops.retain(|stop| stop.segment != segment);
        // Closing the old file frees its blocks, for which no append should wait.
        drop((core, replaced));
        Ok(())
    }

    /// Returns how many bytes the log's segments take on disk.
    pub(super) fn disk_bytes(&self) -> u64 {
        held(&self.core).journal.disk_bytes()
    }

    /// Returns the position of the last event.
    pub(super) fn last(&self) -> Cursor {
        held(&self.core).last
    }

    /// Returns when the last event was stamped.
    pub(super) fn last_stamp(&self) -> Timestamp {
        Timestamp(held(&self.core).last_stamp)
    }

    /// Returns the last position that is gone: everything after it can be read.
    pub(super) fn floor(&self) -> Cursor {
        held(&self.core).floor()
    }

    /// Returns the next `limit` events after a cursor if all that follow it are in memory.
    pub(super) fn recent(&self, after: Cursor, limit: usize) -> Option<Vec<Arc<EventRecord>>> {
        let core = held(&self.core);
        (after >= core.recent_after).then(|| core.recent_after(after, limit).cloned().collect())
    }
}

/// What is read back when the log is opened.
#[derive(Debug, Default)]
struct Replay {
    last: Cursor,
    last_stamp: u64,
    bases: BTreeMap<u32, Cursor>,
    landmarks: BTreeMap<u32, Vec<(Cursor, u32)>>,
}

impl Replay {
    fn take(&mut self, position: Position, record: RecordRef<'_>) -> Result<(), Objection> {
        let first = !self.bases.contains_key(&position.segment);
        let cursor = record::last_cursor(record);
        match record.kind {
            record::MARK if first => {
                self.bases.insert(position.segment, cursor);
            }
            kind if record::has_events(kind) && !first => {
                if cursor <= self.last {
                    return Err(format!("the events of entry {} follow {}", record.index, self.last).into());
                }
                note_landmark(&mut self.landmarks, position, self.last);
            }
            kind if kind == record::MARK || record::has_events(kind) => {
                return Err(format!("record kind {kind} is out of place").into());
            }
            kind => return Err(Objection::Newer(format!("record kind {kind} of the event log"))),
        }
        self.last = cursor;
        self.last_stamp = record.term;
        Ok(())
    }
}

/// Keeps a place to begin at: `before` is the last position before it.
fn note_landmark(landmarks: &mut BTreeMap<u32, Vec<(Cursor, u32)>>, position: Position, before: Cursor) {
    let places = landmarks.entry(position.segment).or_default();
    if places
        .last()
        .is_none_or(|(_, offset)| position.offset - offset >= LANDMARK_BYTES)
    {
        places.push((before, position.offset));
    }
}

impl Core {
    /// Gives a new active segment its mark. After a crash between closing one and marking the next, the end of the
    /// closed one says where the log stands.
    fn settle_beginning(&mut self, dir: &Path) -> Result<(), OpenError> {
        let active = self.active();
        if self.bases.contains_key(&active) {
            return Ok(());
        }
        let before = self.journal.segments().rev().nth(1);
        if let Some(summary) = before {
            let reader = self.journal.reader();
            let note = |_: Position, record: RecordRef<'_>| {
                self.last = record::last_cursor(record);
                self.last_stamp = record.term;
                true
            };
            let end = reader.scan(summary.segment, 0, summary.end, note);
            end.map_err(|source| OpenError::End {
                dir: dir.to_owned(),
                source,
            })?;
        }
        self.stage_mark();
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

    fn check_kept(&self, after: Cursor) -> Result<(), EventsError> {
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
        let mut room = std::mem::take(&mut self.room);
        let staged = self.stage(record::from_events(events, trims, &mut room));
        self.room = room;
        staged
    }

    fn stage(&mut self, record: RecordRef<'_>) -> Result<(), WriteError> {
        self.journal.check_size(record.payload.len())?;
        if !self.journal.fits(record.payload.len()) {
            self.journal.rotate()?;
            self.stage_mark();
        }
        let position = self.journal.stage(record);
        note_landmark(&mut self.landmarks, position, self.last);
        self.last = Cursor {
            index: record.index,
            sub: (record.node - 1) as u32,
        };
        self.last_stamp = record.term;
        Ok(())
    }

    fn stage_mark(&mut self) {
        let position = self.journal.stage(&record::from_mark(self.last, self.last_stamp));
        self.bases.insert(position.segment, self.last);
    }

    fn remove_before(&mut self, segment: u32) -> Result<(), WriteError> {
        self.journal.remove_before(segment)?;
        self.bases = self.bases.split_off(&segment);
        self.landmarks = self.landmarks.split_off(&segment);
        self.stops.retain(|stop| stop.segment >= segment);
        Ok(())
    }

    /// Lets go of the oldest events in memory; all of them have been written.
    fn trim_recent(&mut self) {
        while self.recent.len() > self.options.recent_max {
            if let Some(event) = self.recent.pop_front() {
                self.recent_after = event.cursor;
            }
        }
    }
}
