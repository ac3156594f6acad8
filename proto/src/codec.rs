//! Encodes commands and events as frames whose kind is their tag.

use std::ops::Range;

use bytes::Bytes;

use crate::command::Envelope;
use crate::event::EventRecord;
use crate::frame::{ALIGNMENT, FrameError, decode_payload, encode, encode_into, kind, open};

impl Envelope {
    /// Encodes the envelope; the frame's kind is the command's tag.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        encode(kind::COMMAND + self.command.tag(), self)
    }

    /// Appends the encoded envelope to `out`, aligned for zero-copy reads, and returns its range.
    pub fn encode_into(&self, out: &mut Vec<u8>) -> Range<usize> {
        out.resize(out.len().next_multiple_of(ALIGNMENT), 0);
        let begin = out.len();
        encode_into(kind::COMMAND + self.command.tag(), self, out);
        begin..out.len()
    }

    /// Decodes an envelope whose frame carries the tag of the command inside.
    ///
    /// # Errors
    /// [`FrameError`] if the frame is invalid or exceeds the command size limit.
    pub fn decode(frame: &[u8]) -> Result<Self, FrameError> {
        if frame.len() > crate::limits::COMMAND_BYTES_MAX {
            return Err(FrameError::TooLarge { got: frame.len() });
        }
        let (got, payload) = open(frame)?;
        let envelope: Self = decode_payload(payload)?;
        let expected = kind::COMMAND + envelope.command.tag();
        if got == expected {
            Ok(envelope)
        } else {
            Err(FrameError::Kind { got, expected })
        }
    }
}

impl EventRecord {
    /// Encodes the record; the frame's kind is the event's tag.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        encode(kind::EVENT + self.event.tag(), self)
    }

    /// Appends the encoded record to `out`.
    pub fn encode_into(&self, out: &mut Vec<u8>) {
        encode_into(kind::EVENT + self.event.tag(), self, out);
    }

    /// Decodes a record whose frame carries the tag of the event inside.
    ///
    /// # Errors
    /// [`FrameError`] if the frame is invalid.
    pub fn decode(frame: &[u8]) -> Result<Self, FrameError> {
        let (got, payload) = open(frame)?;
        let record: Self = decode_payload(payload)?;
        let expected = kind::EVENT + record.event.tag();
        if got == expected {
            Ok(record)
        } else {
            Err(FrameError::Kind { got, expected })
        }
    }
}

released_names!(codec);
