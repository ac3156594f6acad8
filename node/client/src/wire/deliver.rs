//! The rkyv frames of an event subscription over QUIC.
//!
//! The client opens a channel with [`Subscribe`] instead of a hello, and receives [`super::lane::HelloResponse`]. After that
//! only the node sends: [`kind::DELIVERED`] frames with events, and [`NoteFrame`] frames. Events are sent byte for byte as
//! stored in the log, so one encoding serves every subscriber.

// The archived types that rkyv derives have no doc comments.
#![allow(missing_docs)]

use std::fmt;

use bytes::Bytes;
use holdfast_proto::event::EventRecord;
use holdfast_proto::frame::{self, FrameError};
use holdfast_proto::id::Cursor;

/// Kinds of frames.
pub mod kind {
    use holdfast_proto::frame::kind::NODE;

    /// [`super::Subscribe`].
    pub const SUBSCRIBE: u16 = NODE + 0x74;
    /// Events, as [`super::put`] writes them.
    pub const DELIVERED: u16 = NODE + 0x75;
    /// [`super::NoteFrame`].
    pub const NOTED: u16 = NODE + 0x76;
}

/// Opens a subscription.
#[derive(Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub struct Subscribe {
    /// The access token, including its secret.
    pub token: String,
    /// A query string as for `GET /v1/events`.
    pub query: String,
}

impl fmt::Debug for Subscribe {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "Subscribe({})", self.query)
    }
}

/// A control message with its position in the stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub struct NoteFrame {
    /// The type of message.
    pub note: Note,
    /// The cursor to resume after.
    pub next: Cursor,
}

/// A control message in an event stream. All except `Bookmark` end the stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub enum Note {
    /// All matching events up to the cursor have been sent.
    Bookmark,
    /// Retention has deleted the events up to the cursor.
    Compacted,
    /// The node skipped the events up to the cursor by installing a snapshot. Another node may have them.
    Reset,
    /// The subscriber's queue stayed full.
    TooSlow,
    /// The token was revoked or has expired.
    TokenEnded,
}

impl Note {
    /// All variants.
    pub const ALL: [Self; 5] = [
        Self::Bookmark,
        Self::Compacted,
        Self::Reset,
        Self::TooSlow,
        Self::TokenEnded,
    ];

    /// Returns its name in text streams.
    #[must_use]
    pub fn word(self) -> &'static str {
        match self {
            Self::Bookmark => "bookmark",
            Self::Compacted => "compacted",
            Self::Reset => "reset",
            Self::TooSlow => "too-slow",
            Self::TokenEnded => "token-ended",
        }
    }
}

/// Size of each event's length prefix.
pub const LENGTH_BYTES: usize = 4;

/// Begins a frame of events; [`put`] fills it and [`frame::seal`] closes it.
#[must_use]
pub fn begin(bytes: usize) -> Vec<u8> {
    let mut out = Vec::with_capacity(frame::HEADER_BYTES + bytes);
    out.resize(frame::HEADER_BYTES, 0);
    out
}

/// Appends an encoded event with its length prefix.
pub fn put(event: &[u8], out: &mut Vec<u8>) {
    let length = u32::try_from(event.len()).expect("a frame is bounded far below 4 GiB");
    out.extend_from_slice(&length.to_le_bytes());
    out.extend_from_slice(event);
}

/// Decodes the next event and advances `rest` past it. Returns `None` at the end.
///
/// # Errors
/// If the event is truncated or invalid.
pub fn take(rest: &mut Bytes) -> Result<Option<EventRecord>, FrameError> {
    if rest.is_empty() {
        return Ok(None);
    }
    let truncated = |expected: usize| FrameError::Length {
        got: rest.len(),
        expected,
    };
    let head = rest
        .first_chunk::<LENGTH_BYTES>()
        .ok_or_else(|| truncated(LENGTH_BYTES))?;
    let end = LENGTH_BYTES.saturating_add(u32::from_le_bytes(*head) as usize);
    let event = rest.get(LENGTH_BYTES..end).ok_or_else(|| truncated(end))?;
    let record = EventRecord::decode(event)?;
    *rest = rest.slice(end..);
    Ok(Some(record))
}

released_names!(wire::deliver);

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use holdfast_proto::event::Event;
    use holdfast_proto::id::TokenId;
    use holdfast_proto::time::Timestamp;

    use super::*;

    fn record(index: u64) -> EventRecord {
        EventRecord {
            cursor: Cursor { index, sub: 0 },
            at: Timestamp(index),
            request: None,
            event: Event::TokenRevoked { token: TokenId(index) },
        }
    }

    #[test]
    fn events_round_trip_and_truncation_is_rejected() {
        let mut bytes = begin(0);
        for index in 1..=3 {
            put(&record(index).encode(), &mut bytes);
        }
        let sealed = frame::seal(kind::DELIVERED, bytes);
        let (kind, payload) = frame::open(&sealed).unwrap();
        assert_eq!(kind, kind::DELIVERED);
        let payload = sealed.slice_ref(payload);
        let mut rest = payload.clone();
        for index in 1..=3 {
            assert_eq!(take(&mut rest).unwrap(), Some(record(index)));
        }
        assert_eq!(take(&mut rest).unwrap(), None);
        for length in 1..payload.len() {
            let mut cut = payload.slice(..length);
            let mut whole = 0;
            let ended = loop {
                match take(&mut cut) {
                    Ok(Some(_)) => whole += 1,
                    Ok(None) => break true,
                    Err(_) => break false,
                }
            };
            assert!(whole < 3 && (!ended || length % (payload.len() / 3) == 0), "{length}");
        }
    }

    #[test]
    fn note_names_are_unique() {
        let words: std::collections::BTreeSet<&str> = Note::ALL.into_iter().map(Note::word).collect();
        assert_eq!(words.len(), Note::ALL.len());
    }
}
