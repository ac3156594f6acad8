//! Reads an extent's events from the cache, falling back to disk.
//!
//! The seek index is not persisted, so the first read of a segment sealed before startup scans from its beginning. Each
//! disk read leaves a bookmark, which lets a sequential reader resume without scanning.

use std::sync::{Arc, PoisonError};

use bytes::Bytes;
use holdfast_proto::event::EventRecord;
use holdfast_proto::id::Cursor;

use super::super::{EventsError, RawEvent, record};
use super::{Core, Extent, SEEK_INTERVAL_BYTES, lock};
use crate::journal::{self, Position, ReadError, RecordRef};

const BOOKMARKS_MAX: usize = 256;

/// Disk read size, roughly one batch of events.
const READ_BYTES: usize = 256 << 10;

/// The file position at which the events after `last` start.
#[derive(Debug, Clone, Copy)]
pub(super) struct Bookmark {
    last: Cursor,
    pub(super) segment: u32,
    offset: u32,
}

/// A byte range to scan in a segment.
struct ScanRange {
    segment: u32,
    offset: u32,
    end: u32,
}

impl Extent {
    /// Returns the next `limit` events after a cursor. Returns fewer only at the end of the extent.
    pub(in super::super) fn after(&self, after: Cursor, limit: usize) -> Result<Vec<Arc<EventRecord>>, EventsError> {
        let _offsets = self.offsets.read().unwrap_or_else(PoisonError::into_inner);
        let mut events = Vec::new();
        loop {
            let after = events.last().map_or(after, |event: &Arc<EventRecord>| event.cursor);
            let left = limit - events.len();
            let range = {
                let core = lock(&self.core);
                core.check_retained(after)?;
                if left == 0 || after >= core.recent_after {
                    events.extend(core.recent_after(after, left).cloned());
                    return Ok(events);
                }
                core.seek(after)
            };
            match self.read(&range, after, left) {
                Ok(batch) => events.extend(batch),
                // Retention deleted the segment concurrently. The next iteration reports that.
                Err(EventsError::Read(ReadError::Removed { .. })) => {}
                Err(error) => return Err(error),
            }
        }
    }

    /// Reads about `bytes` of undecoded events after a cursor from disk. Returns `None` if they are cached, or at the
    /// end of the extent.
    pub(in super::super) fn raw_after(
        &self,
        after: Cursor,
        bytes: usize,
    ) -> Result<Option<Vec<RawEvent>>, EventsError> {
        if self.is_recent(after) {
            return Ok(None);
        }
        let events = self.copy_after(after, bytes)?;
        Ok(Some(events).filter(|events| !events.is_empty()))
    }

    fn is_recent(&self, after: Cursor) -> bool {
        let core = lock(&self.core);
        after >= core.recent_after
    }

    /// Like [`Self::raw_after`], but also returns cached events. Stops at an entry boundary, and returns nothing at the
    /// end of the extent.
    pub(in super::super) fn copy_after(&self, after: Cursor, bytes: usize) -> Result<Vec<RawEvent>, EventsError> {
        let _offsets = self.offsets.read().unwrap_or_else(PoisonError::into_inner);
        loop {
            let range = {
                let mut core = lock(&self.core);
                core.check_retained(after)?;
                // Flush buffered events so that the scan sees them. A failure stops the journal, and the writer reports
                // it.
                let _ = core.journal.write();
                core.seek(after)
            };
            match self.read_raw(&range, after, bytes) {
                Err(EventsError::Read(ReadError::Removed { .. })) => {}
                read => return read,
            }
        }
    }

    fn read_raw(&self, range: &ScanRange, after: Cursor, bytes: usize) -> Result<Vec<RawEvent>, EventsError> {
        let mut copied = Vec::with_capacity(bytes + bytes / 8);
        let mut found: Vec<(Cursor, usize, usize)> = Vec::new();
        let mut bookmark = None;
        self.visit(range, after, |position, record| {
            let mut sub = 0;
            record::frames(record, |frame| {
                let cursor = Cursor {
                    index: record.index,
                    sub,
                };
                sub += 1;
                if cursor > after {
                    found.push((cursor, copied.len(), frame.len()));
                    copied.extend_from_slice(frame);
                }
            })?;
            bookmark = found.last().map(|(last, ..)| Bookmark::past(*last, position));
            Ok(copied.len() < bytes)
        })?;
        self.save_bookmark(bookmark);
        let copied = Bytes::from(copied);
        let event = |(cursor, from, length)| RawEvent {
            cursor,
            frame: copied.slice(from..from + length),
        };
        Ok(found.into_iter().map(event).collect())
    }

    fn read(&self, range: &ScanRange, after: Cursor, limit: usize) -> Result<Vec<Arc<EventRecord>>, EventsError> {
        let mut events: Vec<Arc<EventRecord>> = Vec::new();
        let mut bookmark = None;
        self.visit(range, after, |position, record| {
            let batch = record::to_events(record)?;
            events.extend(batch.into_iter().filter(|event| event.cursor > after).map(Arc::new));
            let cut = events.len() > limit;
            events.truncate(limit);
            bookmark = events.last().map(|last| match cut {
                true => Bookmark::at(last.cursor, position),
                false => Bookmark::past(last.cursor, position),
            });
            Ok(events.len() < limit)
        })?;
        self.save_bookmark(bookmark);
        Ok(events)
    }

    /// Calls `take` on each record in the range that has events after the cursor, until it returns false.
    fn visit(
        &self,
        range: &ScanRange,
        after: Cursor,
        mut take: impl FnMut(Position, RecordRef<'_>) -> Result<bool, record::EventsError>,
    ) -> Result<(), EventsError> {
        let mut failed = None;
        let visit = |position: Position, record: RecordRef<'_>| {
            if !record::has_events(record.kind) || record::last_cursor(record) <= after {
                return true;
            }
            take(position, record).unwrap_or_else(|error| {
                let reason = journal::describe(&error);
                failed = Some(EventsError::Decode {
                    index: record.index,
                    reason,
                });
                false
            })
        };
        self.reader
            .scan_in_pieces(READ_BYTES, range.segment, range.offset, range.end, visit)
            .map_err(EventsError::Read)?;
        failed.map_or(Ok(()), Err)
    }

    fn save_bookmark(&self, bookmark: Option<Bookmark>) {
        if let Some(bookmark) = bookmark {
            lock(&self.core).save_bookmark(bookmark);
        }
    }
}

impl Bookmark {
    /// Points at the record, which still has unread events.
    fn at(last: Cursor, position: Position) -> Self {
        Self {
            last,
            segment: position.segment,
            offset: position.offset,
        }
    }

    /// Points just past the record.
    fn past(last: Cursor, position: Position) -> Self {
        Self {
            last,
            segment: position.segment,
            offset: position.offset + position.size,
        }
    }
}

impl Core {
    /// Saves a bookmark, and also adds it as a seek point if none is nearby. Segments sealed before startup get seek
    /// points only this way.
    fn save_bookmark(&mut self, bookmark: Bookmark) {
        if !self.bases.contains_key(&bookmark.segment) {
            // Retention deleted the segment during the read.
            return;
        }
        let points = self.seek_points.entry(bookmark.segment).or_default();
        let at = points.partition_point(|(_, offset)| *offset <= bookmark.offset);
        let far = |offset: u32| bookmark.offset.abs_diff(offset) >= SEEK_INTERVAL_BYTES;
        let [before, next] = [at.checked_sub(1), Some(at)].map(|place| place.and_then(|place| points.get(place)));
        if before.is_none_or(|(_, offset)| far(*offset)) && next.is_none_or(|(_, offset)| far(*offset)) {
            points.insert(at, (bookmark.last, bookmark.offset));
        }
        self.bookmarks.retain(|old| old.last != bookmark.last);
        if self.bookmarks.len() == BOOKMARKS_MAX {
            self.bookmarks.pop_front();
        }
        self.bookmarks.push_back(bookmark);
    }

    /// Returns the range to scan for the first event after a cursor.
    fn seek(&self, after: Cursor) -> ScanRange {
        let at = self.bases.iter().rev().find(|(_, base)| **base <= after);
        // The caller has checked the cursor against the floor, so a segment matches.
        let segment = at.map_or_else(|| self.active(), |(segment, _)| *segment);
        let here = |bookmark: &&Bookmark| bookmark.last == after && bookmark.segment == segment;
        let offset = self.bookmarks.iter().rev().find(here).map(|bookmark| bookmark.offset);
        let offset = offset.unwrap_or_else(|| {
            let points = self.seek_points.get(&segment).map_or(&[][..], Vec::as_slice);
            let at = points.partition_point(|(before, _)| *before <= after);
            if at == 0 { 0 } else { points[at - 1].1 }
        });
        ScanRange {
            segment,
            offset,
            end: self.journal.readable_end(segment),
        }
    }
}
