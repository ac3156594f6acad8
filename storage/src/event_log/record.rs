//! The event log's journal records: one per Raft entry that emitted events, and a marker at the start of each segment.
//!
//! Events are stored as length-prefixed `holdfast_proto` frames. Record kinds must never be reused.

use std::borrow::Borrow;

use bytes::Bytes;
use holdfast_proto::event::{Event, EventRecord};
use holdfast_proto::frame::{self, FrameError};
use holdfast_proto::id::Cursor;
use holdfast_proto::topic::Topic;

use crate::journal::{Record, RecordRef};

/// One entry's events. `term` holds their timestamp, `node` their count and `index` the Raft index.
const EVENTS: u8 = 16;
/// The cursor of the last event before this segment. `node` holds the cursor's `sub`.
pub(super) const START_MARKER: u8 = 17;
/// As [`EVENTS`], but each frame is trimmed.
const TRIMMED_EVENTS: u8 = 18;

/// Whether a record holds the events of an entry.
pub(super) fn has_events(kind: u8) -> bool {
    matches!(kind, EVENTS | TRIMMED_EVENTS)
}

/// Whether a record holds telemetry and nothing else.
pub(super) fn is_telemetry(record: RecordRef<'_>) -> bool {
    let mut only_telemetry = true;
    let check = |frame: &[u8]| {
        let tag = frame::peek_kind(frame)
            .ok()
            .map(|kind| kind.wrapping_sub(frame::kind::EVENT));
        let mut known = Event::TABLE.iter();
        only_telemetry &= known.any(|(known, _, topic)| *topic == Topic::Telemetry && Some(*known) == tag);
    };
    has_events(record.kind) && frames(record, check).is_ok() && only_telemetry
}

/// An error decoding a record's events.
#[derive(Debug, thiserror::Error)]
pub(super) enum EventsError {
    #[error("the events of entry {index} are truncated")]
    Short { index: u64 },
    #[error("event {at} of entry {index}")]
    Event {
        index: u64,
        at: usize,
        #[source]
        source: FrameError,
    },
}

/// Builds the record for one entry's events, using `payload` as its buffer.
pub(super) fn from_events<'p>(
    events: &[impl Borrow<EventRecord>],
    trims: bool,
    payload: &'p mut Vec<u8>,
) -> RecordRef<'p> {
    let first = events.first().expect("an entry without events has no record").borrow();
    payload.clear();
    for event in events {
        let head = payload.len();
        payload.extend_from_slice(&[0; 4]);
        event.borrow().encode_into(payload);
        if trims {
            let trimmed = frame::trimmed(&payload[head + 4..]).len();
            payload.truncate(head + 4 + trimmed);
        }
        // A frame is bounded far below 4 GiB.
        let length = (payload.len() - head - 4) as u32;
        payload[head..head + 4].copy_from_slice(&length.to_le_bytes());
    }
    RecordRef {
        kind: if trims { TRIMMED_EVENTS } else { EVENTS },
        term: first.at.0,
        node: events.len() as u64,
        index: first.cursor.index,
        payload,
    }
}

pub(super) fn to_events(record: RecordRef<'_>) -> Result<Vec<EventRecord>, EventsError> {
    let index = record.index;
    let mut events = Vec::with_capacity(record.node.min(1024) as usize);
    let mut failed = None;
    frames(record, |frame| match EventRecord::decode(frame) {
        Ok(event) => events.push(event),
        Err(source) => {
            let at = events.len();
            failed.get_or_insert(EventsError::Event { index, at, source });
        }
    })?;
    failed.map_or(Ok(events), Err)
}

/// Calls `visit` on each event frame in a record, in order.
pub(super) fn frames(record: RecordRef<'_>, mut visit: impl FnMut(&[u8])) -> Result<(), EventsError> {
    let index = record.index;
    let mut found = 0;
    let mut rest = record.payload;
    while let Some((length, after)) = rest.split_first_chunk::<4>() {
        let length = u32::from_le_bytes(*length) as usize;
        frame::restored(after.get(..length).ok_or(EventsError::Short { index })?, &mut visit);
        rest = &after[length..];
        found += 1;
    }
    if rest.is_empty() && found == record.node {
        Ok(())
    } else {
        Err(EventsError::Short { index })
    }
}

pub(super) fn start_marker(last: Cursor, stamp: u64) -> Record {
    Record {
        kind: START_MARKER,
        term: stamp,
        node: u64::from(last.sub),
        index: last.index,
        payload: Bytes::new(),
    }
}

/// Returns the cursor of a record's last event, or the cursor stored in a start marker.
pub(super) fn last_cursor(record: RecordRef<'_>) -> Cursor {
    let sub = if record.kind == START_MARKER {
        record.node
    } else {
        record.node.saturating_sub(1)
    };
    Cursor {
        index: record.index,
        sub: sub as u32,
    }
}
