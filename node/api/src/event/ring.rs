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
use crate::backend::{CommittedState, HistoryError};

/// Approximate capacity of the ring.
const RING_BYTES: usize = 24 << 20;
/// Approximate size of an event's encodings relative to its frame: the frame, plus JSON of twice its length.
const SIZE_FACTOR: usize = 3;

/// An event with its lazily computed encodings.
#[derive(Debug)]
pub struct CachedEvent {
    /// The event.
    pub record: Arc<EventRecord>,
    source: Arc<str>,
    /// The default and the strict CloudEvents encoding.
    json: [OnceLock<Bytes>; 2],
    frame: OnceLock<Bytes>,
}

impl CachedEvent {
    fn new(record: Arc<EventRecord>, source: Arc<str>) -> Self {
        Self {
            record,
            source,
            json: Default::default(),
            frame: OnceLock::new(),
        }
    }

    /// Returns the event itself, or a copy redacted for `reader`.
    pub(super) fn for_reader(self: &Arc<Self>, reader: &Caller) -> Arc<Self> {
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
        self.frame().len() * SIZE_FACTOR
    }
}

/// A node's cache of recent events.
#[derive(Debug, Default)]
pub struct Ring {
    buffer: Mutex<Buffer>,
    /// Held while extending the ring, so that only one subscriber reads new events from the log.
    fill_lock: tokio::sync::Mutex<()>,
}

#[derive(Debug, Default)]
struct Buffer {
    events: VecDeque<Arc<CachedEvent>>,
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
        committed: &dyn CommittedState,
        after: Cursor,
        limit: usize,
    ) -> Result<Vec<Arc<CachedEvent>>, HistoryError> {
        if let Some(events) = self.lock().after(after, limit) {
            return Ok(events);
        }
        if after < self.lock().last {
            return read_log(committed, after, limit).await;
        }
        let _guard = self.fill_lock.lock().await;
        // Another subscriber may have extended the ring while we waited.
        if let Some(events) = self.lock().after(after, limit) {
            return Ok(events);
        }
        let events = read_log(committed, after, limit).await?;
        self.lock().extend(after, &events, events.len() < limit);
        Ok(events)
    }

    fn lock(&self) -> MutexGuard<'_, Buffer> {
        self.buffer.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

async fn read_log(
    committed: &dyn CommittedState,
    after: Cursor,
    limit: usize,
) -> Result<Vec<Arc<CachedEvent>>, HistoryError> {
    let records = committed.events(after, limit).await?;
    let source: Arc<str> = source(committed.state().cluster.id).into();
    let cached = |record| Arc::new(CachedEvent::new(record, source.clone()));
    Ok(records.into_iter().map(cached).collect())
}

impl Buffer {
    /// Returns the buffered events after a position, or `None` on a cache miss.
    fn after(&self, after: Cursor, limit: usize) -> Option<Vec<Arc<CachedEvent>>> {
        if after < self.after || after >= self.last {
            return None;
        }
        let start = self.events.partition_point(|event| event.record.cursor <= after);
        Some(self.events.range(start..).take(limit).cloned().collect())
    }

    /// Appends the events that follow `after`. Non-contiguous events replace the buffer if they reach the end of the
    /// log, and are ignored otherwise.
    fn extend(&mut self, after: Cursor, events: &[Arc<CachedEvent>], at_end: bool) {
        let Some(last) = events.last() else { return };
        if after != self.last {
            if !at_end {
                return;
            }
            self.events.clear();
            self.bytes = 0;
            self.after = after;
        }
        self.last = last.record.cursor;
        self.bytes += events.iter().map(|event| event.weight()).sum::<usize>();
        self.events.extend(events.iter().cloned());
        while self.bytes > RING_BYTES {
            let Some(oldest) = self.events.pop_front() else { break };
            self.bytes -= oldest.weight();
            self.after = oldest.record.cursor;
        }
    }
}

released_names!(event::ring);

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

    fn event_at(index: u64, bytes: usize) -> Arc<CachedEvent> {
        let event = Event::TokenRevoked { token: TokenId(index) };
        let record = EventRecord {
            cursor: at(index),
            at: Timestamp(index),
            request: None,
            event,
        };
        let cached = CachedEvent::new(Arc::new(record), source(None).into());
        cached.frame.set(vec![b' '; bytes].into()).unwrap();
        Arc::new(cached)
    }

    fn indexes(events: Option<Vec<Arc<CachedEvent>>>) -> Option<Vec<u64>> {
        Some(events?.iter().map(|event| event.record.cursor.index).collect())
    }

    #[test]
    fn serves_only_contiguous_ranges() {
        let mut buffer = Buffer::default();
        buffer.extend(at(7), &[event_at(8, 1), event_at(9, 1)], true);
        assert_eq!(indexes(buffer.after(at(6), 9)), None, "event 7 may be missing");
        assert_eq!(indexes(buffer.after(at(7), 9)), Some(vec![8, 9]));
        assert_eq!(indexes(buffer.after(at(8), 9)), Some(vec![9]));
        assert_eq!(indexes(buffer.after(at(9), 9)), None, "later events are not buffered");
    }

    #[test]
    fn gap_resets_the_ring_only_at_the_end_of_the_log() {
        let mut buffer = Buffer::default();
        buffer.extend(at(0), &[event_at(1, 1)], true);
        buffer.extend(at(50), &[event_at(51, 1)], false);
        assert_eq!(indexes(buffer.after(at(0), 9)), Some(vec![1]));
        buffer.extend(at(50), &[event_at(51, 1)], true);
        assert_eq!(indexes(buffer.after(at(0), 9)), None);
        assert_eq!(indexes(buffer.after(at(50), 9)), Some(vec![51]));
    }

    #[test]
    fn evicts_oldest_events_beyond_capacity() {
        let mut buffer = Buffer::default();
        let half = RING_BYTES / SIZE_FACTOR / 2;
        buffer.extend(at(0), &[event_at(1, half), event_at(2, half)], true);
        buffer.extend(at(2), &[event_at(3, half)], true);
        assert_eq!(indexes(buffer.after(at(0), 9)), None);
        assert_eq!(indexes(buffer.after(at(1), 9)), Some(vec![2, 3]));
    }
}
