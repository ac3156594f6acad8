//! Versioned, checksummed frames around rkyv archives.
//!
//! Layout, little-endian:
//! `magic u16 | version u8 | reserved u8 | kind u16 | reserved u16 | length u32 | crc32c u32`,
//! then the payload, at offset 16 to allow zero-copy reads. The checksum covers the preceding header fields and the
//! payload. Length and checksum are verified before the archive is accessed.

use std::cell::RefCell;

use bytes::Bytes;
use rkyv::api::high::{HighDeserializer, HighSerializer, HighValidator};
use rkyv::bytecheck::CheckBytes;
use rkyv::rancor::Error as ArchiveError;
use rkyv::ser::allocator::ArenaHandle;
use rkyv::util::AlignedVec;

use crate::limits::FRAME_BYTES_MAX;

/// Version of the archived layouts. Readers of version N read N-1 too.
pub const VERSION: u8 = 1;

/// Length of the header.
pub const HEADER_BYTES: usize = 16;

/// Alignment of archives in memory.
pub(crate) const ALIGNMENT: usize = 16;

/// Frames up to this length are built in the scratch buffer and copied out, which is cheaper than an aligned
/// allocation.
const SCRATCH_BYTES_MAX: usize = 64 << 10;

thread_local! {
    /// An aligned scratch buffer, for encoding and for decoding unaligned frames.
    static SCRATCH: RefCell<AlignedVec> = RefCell::default();
}

const MAGIC: u16 = 0x4648;

/// Why a frame is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    /// Shorter or longer than its header says.
    #[error("frame of {got} bytes, {expected} expected")]
    Length {
        /// The actual length.
        got: usize,
        /// The length according to the header, or the minimum frame length.
        expected: usize,
    },
    /// Over the size limit.
    #[error("frame of {got} bytes is over the limit of {FRAME_BYTES_MAX}")]
    TooLarge {
        /// The declared length.
        got: usize,
    },
    /// The magic number is wrong.
    #[error("not a frame: it starts with {got:#06x}")]
    Magic {
        /// The first two bytes.
        got: u16,
    },
    /// Written by a version that this build does not read.
    #[error("frame version {got}; this build reads up to {VERSION}, so it needs an upgrade")]
    Version {
        /// The version.
        got: u8,
    },
    /// A frame of another kind.
    #[error("frame kind {got}, {expected} expected")]
    Kind {
        /// The kind.
        got: u16,
        /// The kind that was expected.
        expected: u16,
    },
    /// The frame is corrupt.
    #[error("frame checksum is {got:#010x}, {expected:#010x} expected")]
    Checksum {
        /// Computed.
        got: u32,
        /// Stored in the header.
        expected: u32,
    },
    /// The payload is not a valid archive.
    #[error("frame payload does not hold the announced type: {reason}")]
    Payload {
        /// The validator's error.
        reason: String,
    },
}

/// Encodes `value` as a frame of `kind`.
///
/// # Panics
/// Only if allocation fails: serializing a protocol type is otherwise infallible.
#[must_use]
pub fn encode<T>(kind: u16, value: &T) -> Bytes
where
    T: for<'a> rkyv::Serialize<HighSerializer<AlignedVec, ArenaHandle<'a>, ArchiveError>>,
{
    let mut scratch = SCRATCH.take();
    scratch.clear();
    let framed = archive(kind, value, scratch);
    if framed.len() > SCRATCH_BYTES_MAX {
        return Bytes::from_owner(framed);
    }
    let bytes = Bytes::copy_from_slice(&framed);
    SCRATCH.set(framed);
    bytes
}

/// Like [`encode`], but appends to `out`.
///
/// # Panics
/// As [`encode`].
pub fn encode_into<T>(kind: u16, value: &T, out: &mut Vec<u8>)
where
    T: for<'a> rkyv::Serialize<HighSerializer<AlignedVec, ArenaHandle<'a>, ArchiveError>>,
{
    let mut scratch = SCRATCH.take();
    scratch.clear();
    let framed = archive(kind, value, scratch);
    out.extend_from_slice(&framed);
    if framed.len() <= SCRATCH_BYTES_MAX {
        SCRATCH.set(framed);
    }
}

/// Like [`encode`], but preallocates `bytes` for the payload, to avoid reallocating a large frame.
///
/// # Panics
/// As [`encode`].
#[must_use]
pub fn encode_sized<T>(kind: u16, value: &T, bytes: usize) -> Bytes
where
    T: for<'a> rkyv::Serialize<HighSerializer<AlignedVec, ArenaHandle<'a>, ArchiveError>>,
{
    Bytes::from_owner(archive(kind, value, AlignedVec::with_capacity(HEADER_BYTES + bytes)))
}

/// Writes a frame into the empty `out`. The archive stays aligned because the header's length is a multiple of its
/// alignment.
fn archive<T>(kind: u16, value: &T, mut out: AlignedVec) -> AlignedVec
where
    T: for<'a> rkyv::Serialize<HighSerializer<AlignedVec, ArenaHandle<'a>, ArchiveError>>,
{
    out.extend_from_slice(&[0; HEADER_BYTES]);
    let mut out = rkyv::api::high::to_bytes_in::<_, ArchiveError>(value, out).expect("protocol types always serialize");
    let (head, payload) = out.split_at_mut(HEADER_BYTES);
    write_header(head, kind, payload);
    out
}

/// Turns `bytes` into a frame in place, by writing the header into its first [`HEADER_BYTES`].
///
/// # Panics
/// If `bytes` is shorter than a header.
#[must_use]
pub fn seal(kind: u16, mut bytes: Vec<u8>) -> Bytes {
    let (head, payload) = bytes.split_at_mut(HEADER_BYTES);
    write_header(head, kind, payload);
    bytes.into()
}

/// Puts a frame's header in front of `payload`.
#[must_use]
pub fn encode_payload(kind: u16, payload: &[u8]) -> Bytes {
    let mut out = vec![0; HEADER_BYTES + payload.len()];
    out[HEADER_BYTES..].copy_from_slice(payload);
    seal(kind, out)
}

fn write_header(head: &mut [u8], kind: u16, payload: &[u8]) {
    let length = u32::try_from(payload.len()).expect("payloads are bounded far below 4 GiB");
    head[..2].copy_from_slice(&MAGIC.to_le_bytes());
    head[2..4].copy_from_slice(&[VERSION, 0]);
    head[4..6].copy_from_slice(&kind.to_le_bytes());
    head[6..8].copy_from_slice(&[0, 0]);
    head[8..12].copy_from_slice(&length.to_le_bytes());
    let crc = checksum(&head[..12], payload);
    head[12..].copy_from_slice(&crc.to_le_bytes());
}

/// Verifies a frame's header and checksum, and returns its kind and payload.
///
/// # Errors
/// Any [`FrameError`] but `Kind` and `Payload`.
pub fn open(frame: &[u8]) -> Result<(u16, &[u8]), FrameError> {
    let (head, payload) = frame.split_first_chunk::<HEADER_BYTES>().ok_or(FrameError::Length {
        got: frame.len(),
        expected: HEADER_BYTES,
    })?;
    let magic = u16::from_le_bytes([head[0], head[1]]);
    if magic != MAGIC {
        return Err(FrameError::Magic { got: magic });
    }
    if head[2] == 0 || head[2] > VERSION {
        return Err(FrameError::Version { got: head[2] });
    }
    let length = u32::from_le_bytes([head[8], head[9], head[10], head[11]]) as usize;
    if length > FRAME_BYTES_MAX {
        return Err(FrameError::TooLarge { got: length });
    }
    if payload.len() != length {
        return Err(FrameError::Length {
            got: frame.len(),
            expected: HEADER_BYTES + length,
        });
    }
    let expected = u32::from_le_bytes([head[12], head[13], head[14], head[15]]);
    let got = checksum(&head[..12], payload);
    if got != expected {
        return Err(FrameError::Checksum { got, expected });
    }
    Ok((u16::from_le_bytes([head[4], head[5]]), payload))
}

/// Returns a frame's kind without verifying the frame.
///
/// # Errors
/// [`FrameError::Length`] when the bytes are too short to be a frame.
pub fn peek_kind(frame: &[u8]) -> Result<u16, FrameError> {
    let head = frame.first_chunk::<HEADER_BYTES>().ok_or(FrameError::Length {
        got: frame.len(),
        expected: HEADER_BYTES,
    })?;
    Ok(u16::from_le_bytes([head[4], head[5]]))
}

/// The cluster version from which proposals are [`trimmed`] before they enter the log.
pub const TRIMMED_LEVEL: u32 = crate::version::TRIMMED_FRAMES;

/// Trailing zeros are trimmed in blocks of this many bytes.
const TRIM_BLOCK_BYTES: usize = 16;

/// Strips trailing blocks of zeros; [`restored`] reverses this. An archived enum is padded to its largest variant, so a
/// small command or event ends in about 100 zeros.
#[must_use]
pub fn trimmed(frame: &[u8]) -> &[u8] {
    let mut rest = frame;
    while let Some((before, block)) = rest.split_last_chunk::<TRIM_BLOCK_BYTES>()
        && *block == [0; TRIM_BLOCK_BYTES]
    {
        rest = before;
    }
    match frame.len() <= SCRATCH_BYTES_MAX && rest.len() >= HEADER_BYTES {
        true => rest,
        false => frame,
    }
}

/// Pads a [`trimmed`] frame to the length in its header, and passes it to `read`.
pub fn restored<R>(frame: &[u8], read: impl FnOnce(&[u8]) -> R) -> R {
    let full_length = frame.first_chunk::<HEADER_BYTES>().map_or(0, |head| {
        HEADER_BYTES.saturating_add(u32::from_le_bytes([head[8], head[9], head[10], head[11]]) as usize)
    });
    // Large frames are never trimmed, so a forged length cannot force a large allocation.
    if full_length <= frame.len() || full_length > SCRATCH_BYTES_MAX {
        return read(frame);
    }
    let mut scratch = SCRATCH.take();
    scratch.clear();
    scratch.extend_from_slice(frame);
    scratch.resize(full_length, 0);
    let read = read(&scratch);
    SCRATCH.set(scratch);
    read
}

/// Decodes a frame of `kind`.
///
/// # Errors
/// [`FrameError`] if the frame is truncated, corrupt, or of another kind or type.
pub fn decode<T>(kind: u16, frame: &[u8]) -> Result<T, FrameError>
where
    T: rkyv::Archive,
    T::Archived:
        for<'a> CheckBytes<HighValidator<'a, ArchiveError>> + rkyv::Deserialize<T, HighDeserializer<ArchiveError>>,
{
    let (got, payload) = open(frame)?;
    if got != kind {
        return Err(FrameError::Kind { got, expected: kind });
    }
    decode_payload(payload)
}

/// Verifies a frame of `kind` and returns its payload, aligned for [`view`] and for zero-copy slices. Copies only if it
/// is unaligned.
///
/// # Errors
/// As [`decode`], except `Payload`.
pub fn aligned_payload(kind: u16, frame: &Bytes) -> Result<Bytes, FrameError> {
    let (got, payload) = open(frame)?;
    if got != kind {
        return Err(FrameError::Kind { got, expected: kind });
    }
    if is_aligned(payload) {
        return Ok(frame.slice_ref(payload));
    }
    let mut aligned = AlignedVec::<ALIGNMENT>::with_capacity(payload.len());
    aligned.extend_from_slice(payload);
    Ok(Bytes::from_owner(aligned))
}

/// Validates a payload and accesses it in place.
///
/// # Errors
/// [`FrameError::Payload`] when it is not an archive of the type.
pub fn view<T>(payload: &[u8]) -> Result<&T::Archived, FrameError>
where
    T: rkyv::Archive,
    T::Archived: for<'a> CheckBytes<HighValidator<'a, ArchiveError>>,
{
    rkyv::access::<T::Archived, ArchiveError>(payload).map_err(|error| payload_error(&error))
}

/// Deserializes an archive into an owned value.
///
/// # Errors
/// [`FrameError::Payload`] if deserialization fails.
pub fn own<T>(archived: &T::Archived) -> Result<T, FrameError>
where
    T: rkyv::Archive,
    T::Archived: rkyv::Deserialize<T, HighDeserializer<ArchiveError>>,
{
    rkyv::deserialize::<T, ArchiveError>(archived).map_err(|error| payload_error(&error))
}

/// Decodes a payload returned by [`open`].
///
/// # Errors
/// [`FrameError::Payload`] when it is not an archive of the type.
pub fn decode_payload<T>(payload: &[u8]) -> Result<T, FrameError>
where
    T: rkyv::Archive,
    T::Archived:
        for<'a> CheckBytes<HighValidator<'a, ArchiveError>> + rkyv::Deserialize<T, HighDeserializer<ArchiveError>>,
{
    let decoded = if is_aligned(payload) {
        rkyv::from_bytes::<T, ArchiveError>(payload)
    } else {
        let mut scratch = SCRATCH.take();
        scratch.clear();
        scratch.extend_from_slice(payload);
        let decoded = rkyv::from_bytes::<T, ArchiveError>(&scratch);
        if scratch.len() <= SCRATCH_BYTES_MAX {
            SCRATCH.set(scratch);
        }
        decoded
    };
    decoded.map_err(|error| payload_error(&error))
}

/// Whether an archive can be read in place. With most allocators, network and disk buffers are aligned.
fn is_aligned(payload: &[u8]) -> bool {
    payload.as_ptr().align_offset(ALIGNMENT) == 0
}

fn payload_error(error: &ArchiveError) -> FrameError {
    FrameError::Payload {
        reason: error.to_string(),
    }
}

fn checksum(head: &[u8], payload: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(head), payload)
}

/// Ranges of frame kinds. Numbers are never reused.
pub mod kind {
    /// A [`crate::command::Envelope`]: this plus the command's tag.
    pub const COMMAND: u16 = 0x0000;
    /// An [`crate::event::EventRecord`]: this plus the event's tag.
    pub const EVENT: u16 = 0x4000;
    /// Messages between nodes start here; `holdfast-node` numbers them.
    pub const NODE: u16 = 0x8000;
    /// Records on disk start here; `holdfast-storage` and `holdfast-node` number them.
    pub const DISK: u16 = 0xc000;
}

released_names!(frame);
