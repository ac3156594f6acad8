//! Searches the event log without decoding the events that are not wanted.

use std::sync::Arc;

use holdfast_proto::event::EventRecord;
use holdfast_proto::frame;
use holdfast_proto::id::Cursor;

use crate::backend::{CommittedState, HistoryError};

/// Size of one batch from disk, and of one from memory.
const BATCH_BYTES: usize = 256 << 10;
const BATCH_EVENTS: usize = 512;

/// Consecutive events.
pub(crate) struct Batch {
    /// The events whose tag matches the filter.
    pub(crate) wanted: Vec<Arc<EventRecord>>,
    /// The last event scanned, whether or not it matches.
    pub(crate) last: Arc<EventRecord>,
}

/// Reads some events after a position; `None` at the end of the log.
pub(crate) async fn batch(
    log: &dyn CommittedState,
    after: Cursor,
    is_wanted: impl Fn(u16) -> bool,
) -> Result<Option<Batch>, HistoryError> {
    let Some(raw) = log.raw_events(after, BATCH_BYTES).await? else {
        let mut wanted = log.events(after, BATCH_EVENTS).await?;
        let last = wanted.last().cloned();
        wanted.retain(|record| is_wanted(record.event.tag()));
        return Ok(last.map(|last| Batch { wanted, last }));
    };
    let failed = |error: frame::FrameError| HistoryError::Failed {
        reason: error.to_string(),
    };
    let decode = |bytes: &[u8]| EventRecord::decode(bytes).map(Arc::new).map_err(failed);
    let mut wanted = Vec::new();
    for event in &raw {
        let kind = frame::peek_kind(&event.frame).map_err(failed)?;
        if is_wanted(kind.wrapping_sub(frame::kind::EVENT)) {
            wanted.push(decode(&event.frame)?);
        }
    }
    let last = raw.last().map(|last| decode(&last.frame)).transpose()?;
    Ok(last.map(|last| Batch { wanted, last }))
}

/// The position after every event of a log entry.
pub(crate) fn end_of(index: u64) -> Cursor {
    Cursor { index, sub: u32::MAX }
}

/// Finds the position before the first retained event at or after a time, by bisection.
pub(crate) async fn seek(log: &dyn CommittedState, at_ms: u64) -> Result<Cursor, HistoryError> {
    let (mut before, mut high) = (log.floor(), log.state().cluster.cursor.index);
    while before.index + 1 < high {
        let middle = before.index.midpoint(high);
        match log.events(end_of(middle), 1).await?.first() {
            Some(record) if record.at.0 < at_ms => before = record.cursor,
            _ => high = middle,
        }
    }
    Ok(before)
}
