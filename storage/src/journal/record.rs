//! Record encoding: a 40-byte header, the payload, and zero padding to a multiple of 8 bytes.
//!
//! Each header stores the segment's durable offset at the time of writing. Recovery uses it to distinguish torn writes
//! from corruption: a bad record below a later record's durable offset was once synced, so the disk has corrupted it.
//!
//! The checksum covers the segment number, which detects writes misdirected to another segment.

use bytes::Bytes;

/// Bytes before the payload.
pub(super) const HEADER_BYTES: usize = 40;

/// Record alignment, which lets recovery search for valid records after a corrupt one.
pub(super) const ALIGN: usize = 8;

/// Position of the durable offset field in the header.
pub(super) const DURABLE: usize = 12;

/// The highest valid record kind.
const KIND_MAX: u8 = 63;

/// A journal record. The log built on the journal defines the meaning of its fields.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Record {
    /// Record type, from 1 to 63. Values are never reused.
    pub kind: u8,
    /// The term in the Raft log, or the timestamp in the event log.
    pub term: u64,
    /// The leader's ID in the Raft log. The event log stores an event count or a cursor's `sub` here.
    pub node: u64,
    /// The log index.
    pub index: u64,
    /// Opaque data.
    pub payload: Bytes,
}

/// A [`Record`] with a borrowed payload.
#[derive(Debug, Clone, Copy)]
pub struct RecordRef<'a> {
    /// See [`Record::kind`].
    pub kind: u8,
    /// See [`Record::term`].
    pub term: u64,
    /// See [`Record::node`].
    pub node: u64,
    /// See [`Record::index`].
    pub index: u64,
    /// See [`Record::payload`].
    pub payload: &'a [u8],
}

impl<'a> From<&'a Record> for RecordRef<'a> {
    fn from(record: &'a Record) -> Self {
        Self {
            kind: record.kind,
            term: record.term,
            node: record.node,
            index: record.index,
            payload: &record.payload,
        }
    }
}

impl RecordRef<'_> {
    /// Copies the record out of the read buffer.
    pub fn to_record(self) -> Record {
        let payload = Bytes::copy_from_slice(self.payload);
        Record {
            kind: self.kind,
            term: self.term,
            node: self.node,
            index: self.index,
            payload,
        }
    }
}

/// The result of [`decode`].
#[derive(Debug)]
pub(super) enum Decoded<'a> {
    /// A valid record.
    Record(RecordRef<'a>),
    /// Zeros: nothing was written here.
    End,
    /// The record extends past the end of the buffer.
    Partial,
    /// Neither zeros nor a record.
    Bad(&'static str),
}

/// Returns the encoded size of a record with `payload` bytes.
pub(super) fn encoded_bytes(payload: usize) -> usize {
    (HEADER_BYTES + payload).next_multiple_of(ALIGN)
}

/// Appends the record's bytes to `out`.
///
/// Byte offsets in the header: payload length 0, CRC32C 4, kind 8, durable offset 12, term 16, node 24, index 32.
pub(super) fn encode(record: RecordRef<'_>, segment: u32, durable: u32, out: &mut Vec<u8>) {
    assert!(
        (1..=KIND_MAX).contains(&record.kind),
        "record kind {} is out of range",
        record.kind
    );
    let start = out.len();
    // Segments are at most 1 GiB and a record fits into one, so its length fits.
    out.extend_from_slice(&(record.payload.len() as u32).to_le_bytes());
    out.extend_from_slice(&[0; 4]);
    out.extend_from_slice(&[record.kind, 0, 0, 0]);
    out.extend_from_slice(&durable.to_le_bytes());
    out.extend_from_slice(&record.term.to_le_bytes());
    out.extend_from_slice(&record.node.to_le_bytes());
    out.extend_from_slice(&record.index.to_le_bytes());
    out.extend_from_slice(record.payload);
    let sum = checksum(&out[start..], segment);
    out[start + 4..start + 8].copy_from_slice(&sum.to_le_bytes());
    out.resize(start + encoded_bytes(record.payload.len()), 0);
}

/// Reads the record at the start of `bytes`.
pub(super) fn decode(bytes: &[u8], segment: u32) -> Decoded<'_> {
    let Some(header) = bytes.get(..HEADER_BYTES) else {
        return if bytes.iter().all(|byte| *byte == 0) {
            Decoded::End
        } else {
            Decoded::Bad("the record is truncated")
        };
    };
    if header.iter().all(|byte| *byte == 0) {
        return Decoded::End;
    }
    let kind = header[8];
    if kind == 0 || kind > KIND_MAX || header[9..12] != [0; 3] {
        return Decoded::Bad("invalid record header");
    }
    let size = HEADER_BYTES + u32_at(header, 0) as usize;
    let Some(whole) = bytes.get(..size) else {
        return Decoded::Partial;
    };
    if u32_at(header, 4) != checksum(whole, segment) {
        return Decoded::Bad("the checksum does not match");
    }
    Decoded::Record(RecordRef {
        kind,
        term: u64_at(header, 16),
        node: u64_at(header, 24),
        index: u64_at(header, 32),
        payload: &whole[HEADER_BYTES..],
    })
}

fn checksum(record: &[u8], segment: u32) -> u32 {
    let sum = crc32c::crc32c(&segment.to_le_bytes());
    let sum = crc32c::crc32c_append(sum, &record[..4]);
    crc32c::crc32c_append(sum, &record[8..])
}

pub(super) fn u32_at(bytes: &[u8], offset: usize) -> u32 {
    let mut word = [0; 4];
    word.copy_from_slice(&bytes[offset..offset + 4]);
    u32::from_le_bytes(word)
}

pub(super) fn u64_at(bytes: &[u8], offset: usize) -> u64 {
    let mut word = [0; 8];
    word.copy_from_slice(&bytes[offset..offset + 8]);
    u64::from_le_bytes(word)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample() -> Record {
        Record {
            kind: 3,
            term: 7,
            node: 1 << 60,
            index: 42,
            payload: Bytes::from_static(b"thirteen byte"),
        }
    }

    fn bytes(record: &Record) -> Vec<u8> {
        let mut out = Vec::new();
        encode(record.into(), 9, 64, &mut out);
        out
    }

    #[test]
    fn record_round_trips() {
        let out = bytes(&sample());
        assert_eq!(out.len(), encoded_bytes(13));
        let Decoded::Record(read) = decode(&out, 9) else {
            panic!("no record")
        };
        assert_eq!(read.to_record(), sample());
        assert_eq!(u32_at(&out, DURABLE), 64);
    }

    #[test]
    fn detects_every_bit_flip() {
        let out = bytes(&sample());
        for bit in 0..(HEADER_BYTES + 13) * 8 {
            let mut changed = out.clone();
            changed[bit / 8] ^= 1 << (bit % 8);
            assert!(
                !matches!(decode(&changed, 9), Decoded::Record(_)),
                "flip of bit {bit} not detected"
            );
        }
    }

    #[test]
    fn rejects_record_from_another_segment() {
        assert!(matches!(decode(&bytes(&sample()), 8), Decoded::Bad(_)));
    }

    #[test]
    fn zeros_decode_as_end_and_short_buffer_as_partial() {
        assert!(matches!(decode(&[0; 200], 9), Decoded::End));
        assert!(matches!(decode(&bytes(&sample())[..HEADER_BYTES], 9), Decoded::Partial));
    }
}
