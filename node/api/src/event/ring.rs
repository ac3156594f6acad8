//! A ring buffer of recent events, serialized once for all of this node's subscribers.
//!
//! A lagging subscriber reads from disk until it reaches the ring. The ring always holds a contiguous range of the log,
//! so the switch leaves no gap.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use axum::body::Bytes;
use holdfast_client::wire::event::{CloudEventRef, source};
use holdfast_proto::event::EventRecord;
use holdfast_proto::id::Cursor;

use crate::auth::Caller;
use crate::backend::{Committed, HistoryError};

/// Approximate capacity of the ring.
const RING_BYTES: usize = 24 << 20;
/// Approximate size of an event's encodings relative to its frame: the frame, plus JSON of twice its length.
const FORMS: usize = 3;

/// An event with its lazily computed encodings.
#[derive(Debug)]
pub struct Line {
    /// The event.
    pub record: Arc<EventRecord>,
    source: Arc<str>,
    /// The default and the strict CloudEvents encoding.
    json: [OnceLock<Bytes>; 2],
    frame: OnceLock<Bytes>,
}

impl Line {
    fn new(record: Arc<EventRecord>, source: Arc<str>) -> Self {
        Self {
            record,
            source,
            json: Default::default(),
            frame: OnceLock::new(),
        }
    }

    /// Returns the event itself, or a copy redacted for `reader`.
    pub(super) fn shown_to(self: &Arc<Self>, reader: &Caller) -> Arc<Self> {
        let copy = |record| Arc::new(Self::new(Arc::new(record), self.source.clone()));
        super::redact::redacted(&self.record, Some(reader)).map_or_else(|| self.clone(), copy)
    }

    /// Returns the event as CloudEvents JSON.
    pub fn json(&self) -> &Bytes {
        self.json_as(false)
    }

    pub(super) fn json_as(&self, strict: bool) -> &Bytes {
        self.json[usize::from(strict)].get_or_init(|| {
            let event = CloudEventRef::of(&self.source, &self.record).strict(strict);
            serde_json::to_vec(&event).unwrap_or_default().into()
        })
    }

    /// Returns the event's frame, as stored in the log.
    pub fn frame(&self) -> &Bytes {
        self.frame.get_or_init(|| self.record.encode())
    }

    /// Estimates the size of all encodings, in bytes.
    fn weight(&self) -> usize {
        self.frame().len() * FORMS
    }
}

/// A node's cache of recent events.
#[derive(Debug, Default)]
pub struct Ring {
    kept: Mutex<Kept>,
    /// Held while extending the ring, so that only one subscriber reads new events from the log.
    reading: tokio::sync::Mutex<()>,
}

#[derive(Debug, Default)]
struct Kept {
    lines: VecDeque<Arc<Line>>,
    /// The buffer holds every event in `(after, last]`.
    after: Cursor,
    last: Cursor,
    bytes: usize,
}

impl Ring {
    /// Returns up to `limit` events strictly after a position. Empty if there are none yet.
    ///
    /// # Errors
    /// Fails if events after the position are no longer available, or the log cannot be read.
    pub async fn read(
        &self,
        committed: &dyn Committed,
        after: Cursor,
        limit: usize,
    ) -> Result<Vec<Arc<Line>>, HistoryError> {
        if let Some(lines) = self.held().after(after, limit) {
            return Ok(lines);
        }
        if after < self.held().last {
            return read_lines(committed, after, limit).await;
        }
        let _reading = self.reading.lock().await;
        // Another subscriber may have extended the ring while we waited.
        if let Some(lines) = self.held().after(after, limit) {
            return Ok(lines);
        }
        let lines = read_lines(committed, after, limit).await?;
        self.held().extend(after, &lines, lines.len() < limit);
        Ok(lines)
    }

    fn held(&self) -> MutexGuard<'_, Kept> {
        self.kept.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

async fn read_lines(committed: &dyn Committed, after: Cursor, limit: usize) -> Result<Vec<Arc<Line>>, HistoryError> {
    let records = committed.events(after, limit).await?;
    let source: Arc<str> = source(committed.state().cluster.id).into();
    let line = |record| Arc::new(Line::new(record, source.clone()));
    Ok(records.into_iter().map(line).collect())
}

impl Kept {
    /// Returns the buffered events after a position, or `None` on a cache miss.
    fn after(&self, after: Cursor, limit: usize) -> Option<Vec<Arc<Line>>> {
        if after < self.after || after >= self.last {
            return None;
        }
        let start = self.lines.partition_point(|line| line.record.cursor <= after);
        Some(self.lines.range(start..).take(limit).cloned().collect())
    }

    /// Appends the events that follow `after`. Non-contiguous events replace the buffer if they reach the end of the
    /// log, and are ignored otherwise.
    fn extend(&mut self, after: Cursor, lines: &[Arc<Line>], at_end: bool) {
        let Some(last) = lines.last() else { return };
        if after != self.last {
            if !at_end {
                return;
            }
            self.lines.clear();
            self.bytes = 0;
            self.after = after;
        }
        self.last = last.record.cursor;
        self.bytes += lines.iter().map(|line| line.weight()).sum::<usize>();
        self.lines.extend(lines.iter().cloned());
        while self.bytes > RING_BYTES {
            let Some(oldest) = self.lines.pop_front() else { break };
            self.bytes -= oldest.weight();
            self.after = oldest.record.cursor;
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use holdfast_proto::event::Event;
    use holdfast_proto::id::TokenId;
    use holdfast_proto::time::Timestamp;

    use super::*;

    fn at(index: u64) -> Cursor {
        Cursor { index, sub: 0 }
    }

    fn line(index: u64, bytes: usize) -> Arc<Line> {
        let event = Event::TokenRevoked { token: TokenId(index) };
        let record = EventRecord {
            cursor: at(index),
            at: Timestamp(index),
            request: None,
            event,
        };
        let line = Line::new(Arc::new(record), source(None).into());
        line.frame.set(vec![b' '; bytes].into()).unwrap();
        Arc::new(line)
    }

    fn indexes(lines: Option<Vec<Arc<Line>>>) -> Option<Vec<u64>> {
        Some(lines?.iter().map(|line| line.record.cursor.index).collect())
    }

    #[test]
    fn serves_only_contiguous_ranges() {
        let mut kept = Kept::default();
        kept.extend(at(7), &[line(8, 1), line(9, 1)], true);
        assert_eq!(indexes(kept.after(at(6), 9)), None, "event 7 may be missing");
        assert_eq!(indexes(kept.after(at(7), 9)), Some(vec![8, 9]));
        assert_eq!(indexes(kept.after(at(8), 9)), Some(vec![9]));
        assert_eq!(indexes(kept.after(at(9), 9)), None, "later events are not buffered");
    }

    #[test]
    fn gap_resets_the_ring_only_at_the_end_of_the_log() {
        let mut kept = Kept::default();
        kept.extend(at(0), &[line(1, 1)], true);
        kept.extend(at(50), &[line(51, 1)], false);
        assert_eq!(indexes(kept.after(at(0), 9)), Some(vec![1]));
        kept.extend(at(50), &[line(51, 1)], true);
        assert_eq!(indexes(kept.after(at(0), 9)), None);
        assert_eq!(indexes(kept.after(at(50), 9)), Some(vec![51]));
    }

    #[test]
    fn evicts_oldest_events_beyond_capacity() {
        let mut kept = Kept::default();
        let half = RING_BYTES / FORMS / 2;
        kept.extend(at(0), &[line(1, half), line(2, half)], true);
        kept.extend(at(2), &[line(3, half)], true);
        assert_eq!(indexes(kept.after(at(0), 9)), None);
        assert_eq!(indexes(kept.after(at(1), 9)), Some(vec![2, 3]));
    }
}
