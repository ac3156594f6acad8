//! Messages of the checkpoint transfer protocol.
//!
//! A workload's node pushes to a store in another zone, and a node that resumes the workload fetches from there.
//! Requests are self-contained and idempotent. Progress is kept on the receiver's disk, so a transfer survives lost
//! replies, reconnects and restarts of either side. Data is encrypted only in transit, and there are no deltas within a
//! file.
//!
//! A message is a 4-byte big-endian header length, the header (a checksummed frame) and the body. Replies about file
//! data carry the file index and offset, which both sides check.

// rkyv derives archived copies of the enums, whose fields it leaves undocumented; every field here is documented.
#![allow(missing_docs)]

use bytes::{BufMut, Bytes, BytesMut};
use holdfast_proto::frame::{self, FrameError};
use holdfast_proto::id::{Digest, Fence, LeaseId};

/// The frame kind of a request header.
const KIND_REQUEST: u16 = frame::kind::NODE + 0x60;
/// The frame kind of a reply header.
const KIND_REPLY: u16 = frame::kind::NODE + 0x61;

/// Bytes of one piece. A round trip moves one piece of each file in flight; 2 MiB keeps a 1 ms path busy at more than
/// 10 Gb/s and stays within one frame of the transport.
pub const PIECE_BYTES: u32 = 2 << 20;

/// Identifies a checkpoint of one attempt of a lease.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize,
)]
pub struct CheckpointName {
    /// The lease.
    pub lease: LeaseId,
    /// The fencing token of the attempt that saved it. Stores reject stale ones.
    pub fence: Fence,
    /// The rank that saved it.
    pub rank: u32,
    /// The step after which it was saved.
    pub step: u64,
}

/// A file that the receiver lacks in whole or in part.
#[derive(Debug, Clone, Copy, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub struct MissingFile {
    /// The file's index in the manifest.
    pub file: u32,
    /// The number of bytes already received.
    pub offset: u64,
}

/// A request to a store.
#[derive(Debug, Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub enum Request {
    /// Fences off older tokens. Replies: `Fenced` or `Stale`, both with a durable token.
    Fence {
        /// The lease.
        lease: LeaseId,
        /// The token of the attempt that is about to start.
        fence: Fence,
    },
    /// Starts or resumes a push. The body is the manifest. Replies: `Held`, `Needed` or `Stale`.
    Offer {
        /// The checkpoint.
        name: CheckpointName,
    },
    /// Appends the body to a file. Replies: `Took`, `At`, `NotOffered` or `Stale`.
    Piece {
        /// The checkpoint.
        name: CheckpointName,
        /// The file's index in the manifest.
        file: u32,
        /// The body's offset in the file.
        offset: u64,
    },
    /// Verifies and publishes the checkpoint. Replies: `Held`, `Corrupt`, `NotOffered` or `Stale`.
    Commit {
        /// The checkpoint.
        name: CheckpointName,
        /// Digest of its manifest.
        manifest: Digest,
    },
    /// Reads a stored checkpoint's manifest. Replies: `Manifest` or `NotHeld`.
    Manifest {
        /// The lease.
        lease: LeaseId,
        /// Digest of the manifest.
        manifest: Digest,
    },
    /// Reads a byte range of a stored file. Replies: `Bytes` or `NotHeld`.
    Read {
        /// The lease.
        lease: LeaseId,
        /// Digest of the manifest.
        manifest: Digest,
        /// The file's index in the manifest.
        file: u32,
        /// The start of the range.
        offset: u64,
        /// The maximum length.
        bytes: u32,
    },
}

/// A store's reply.
#[derive(Debug, Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub enum Reply {
    /// The fencing token was recorded.
    Fenced {
        /// The highest token that the store has seen.
        shown: Fence,
    },
    /// The checkpoint is stored, verified and durable.
    Held,
    /// These files are missing or incomplete.
    Needed {
        /// The files, with the offsets from which to resume.
        files: Vec<MissingFile>,
    },
    /// The piece was written.
    Took {
        /// The file's index in the manifest.
        file: u32,
        /// The file's new length.
        offset: u64,
    },
    /// The piece was not written, because its offset differs from the file's length.
    At {
        /// The file's index in the manifest.
        file: u32,
        /// The file's length, from which to resume.
        offset: u64,
    },
    /// These files did not match the manifest and were removed.
    Corrupt {
        /// Their indexes in the manifest.
        files: Vec<u32>,
    },
    /// The attempt has been fenced by a newer token.
    Stale {
        /// The newer token.
        shown: Fence,
    },
    /// No offer of this checkpoint is open here: offer it again.
    NotOffered,
    /// The body is the manifest.
    Manifest,
    /// The body is the requested range.
    Bytes {
        /// The file's index in the manifest.
        file: u32,
        /// The body's offset in the file.
        offset: u64,
    },
    /// The checkpoint is not in this store.
    NotHeld,
    /// The receiver's replica may be lagging, so the caller should retry.
    NotYet,
}

/// Why a message could not be decoded.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum WireError {
    /// The message ends before its header does.
    #[error("truncated transfer message")]
    Short,
    /// The header is invalid.
    #[error("invalid transfer message header")]
    Head(#[from] FrameError),
}

impl Request {
    /// Encodes the request with its body.
    pub fn encode(&self, body: &[u8]) -> Bytes {
        join(&frame::encode(KIND_REQUEST, self), body)
    }

    /// Splits a message into the request and its body.
    ///
    /// # Errors
    /// When the message is truncated or not a valid request.
    pub fn decode(message: &Bytes) -> Result<(Self, Bytes), WireError> {
        let (header, body) = split(message)?;
        Ok((frame::decode(KIND_REQUEST, &header)?, body))
    }
}

impl Reply {
    /// Encodes the reply with its body.
    pub fn encode(&self, body: &[u8]) -> Bytes {
        join(&frame::encode(KIND_REPLY, self), body)
    }

    /// Splits a message into the reply and its body.
    ///
    /// # Errors
    /// When the message is truncated or not a valid reply.
    pub fn decode(message: &Bytes) -> Result<(Self, Bytes), WireError> {
        let (header, body) = split(message)?;
        Ok((frame::decode(KIND_REPLY, &header)?, body))
    }
}

fn join(header: &[u8], body: &[u8]) -> Bytes {
    let length = u32::try_from(header.len()).expect("a header's length fits in u32");
    let mut out = BytesMut::with_capacity(4 + header.len() + body.len());
    out.put_u32(length);
    out.put_slice(header);
    out.put_slice(body);
    out.freeze()
}

fn split(message: &Bytes) -> Result<(Bytes, Bytes), WireError> {
    let (length, rest) = message.split_first_chunk::<4>().ok_or(WireError::Short)?;
    let length = u32::from_be_bytes(*length) as usize;
    if rest.len() < length {
        return Err(WireError::Short);
    }
    Ok((message.slice(4..4 + length), message.slice(4 + length..)))
}

released_names!(wire);

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn messages_round_trip_with_their_bodies() {
        let request = Request::Fence {
            lease: LeaseId::from_index(7),
            fence: Fence::default(),
        };
        assert_eq!(
            Request::decode(&request.encode(b"body")),
            Ok((request, Bytes::from_static(b"body")))
        );
        let reply = Reply::Needed {
            files: vec![MissingFile { file: 1, offset: 2 }],
        };
        assert_eq!(Reply::decode(&reply.encode(b"")), Ok((reply, Bytes::new())));
    }

    #[test]
    fn corrupt_headers_are_errors_and_never_panic() {
        let good = Reply::Corrupt { files: vec![1, 2, 3] }.encode(b"xyz");
        let header = 4 + u32::from_be_bytes(good[..4].try_into().unwrap()) as usize;
        for index in 0..header {
            let mut bad = good.to_vec();
            bad[index] ^= 0x41;
            assert!(Reply::decode(&Bytes::from(bad)).is_err(), "byte {index}");
        }
        for length in 0..header {
            assert!(Reply::decode(&good.slice(..length)).is_err());
        }
        assert!(Request::decode(&good).is_err(), "a reply must not decode as a request");
    }
}
