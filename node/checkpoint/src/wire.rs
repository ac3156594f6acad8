//! Messages between nodes. Every request may be repeated.

// rkyv leaves the fields of archived variants undocumented.
#![allow(missing_docs)]

use std::collections::BTreeMap;

use bytes::Bytes;
use holdfast_proto::checkpoint::{Chunk, Shard, Transfer};
use holdfast_proto::frame::{self, FrameError};
use holdfast_proto::id::{Digest, Fence, LeaseId, TenantId};

use crate::extent::Extent;
use crate::platform::End;
use crate::rdma::Address;
use crate::scan::{Entry, Listing};

const REQUEST: u16 = frame::kind::NODE + 0x62;
const REPLY: u16 = frame::kind::NODE + 0x63;
/// Precedes each request. The older protocol on the same connection begins with a length, which is never this large.
pub(crate) const PREFIX: &[u8] = b"holdfast-chunks1";

/// One checkpoint attempt by the coordinator. Later rounds compare greater, even across daemon restarts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub struct Round {
    /// The coordinator's applied log index.
    pub(crate) since: u64,
    pub(crate) number: u64,
}

/// A request to a node.
#[derive(Debug, Clone, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub enum Request {
    /// Send these chunks. The response is their raw bytes, or empty once they are written through the RDMA `link`.
    Read {
        tenant: TenantId,
        chunks: Vec<Chunk>,
        link: Option<u64>,
    },
    /// These chunks arrived corrupt: check your copies.
    Verify { tenant: TenantId, chunks: Vec<Chunk> },
    /// Connect an RDMA queue pair to this one.
    Connect(Address),
    /// Fetch a shard from its holders. Without a round it is already committed.
    Replicate {
        lease: LeaseId,
        tenant: TenantId,
        shard: Shard,
        round: Option<(Fence, Round)>,
    },
    /// A request for this node's rank in the given attempt.
    Member(LeaseId, Fence, MemberRequest),
    /// List the transfers to this node.
    Transfers,
    /// Fetch a bundle that the log does not name yet, and keep it for a while.
    Hold {
        lease: LeaseId,
        tenant: TenantId,
        shard: Shard,
    },
    /// Fetch these chunks from the caller, for a shard that it is still capturing. From cluster version 19.
    Stage(Staging, Vec<Extent>),
}

/// A shard that is sent while it is captured.
#[derive(Debug, Clone, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub struct Staging {
    pub(crate) lease: LeaseId,
    pub(crate) tenant: TenantId,
    /// When the sender began. A different value makes the receiver discard the data staged so far.
    pub(crate) began_ms: u64,
    /// An upper bound on the bytes to come, as far as the sender knows.
    pub(crate) bytes: u64,
}

/// A request to a member of a gang.
#[derive(Debug, Clone, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub enum MemberRequest {
    /// List the checkpoint directory, unless the listing still has this digest.
    Scan(Round, Option<Digest>),
    /// Store and replicate these files.
    Capture(Round, Vec<Entry>),
    /// That round's files are committed.
    Committed(Round),
    /// To rank 0: reply once this ended rank's last checkpoint has been handled.
    Flush(u32),
    /// Has the workload ended?
    Status,
    /// List the directory at one moment, and store what may change before the capture, except for these files. True if
    /// the job has a new save. From cluster version 25.
    Cut(Round, Vec<String>, bool),
}

/// A member's stored and replicated files.
#[derive(Debug, Clone, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub struct Captured {
    pub(crate) shard: Shard,
    /// Digest of the `manifest.json` that was verified, and the size of the files that it lists.
    pub(crate) manifest: Option<(Digest, u64)>,
}

/// The response to anything but a read.
#[derive(Debug, Clone, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub enum Reply {
    /// It succeeded, the listing is unchanged, or it is too early for another cut.
    Done,
    /// Still working: repeat the request.
    Pending,
    /// The link's number, and the other queue pair.
    Connected(u64, Address),
    /// A listing and its digest.
    Listing(Listing, Digest),
    /// The shard.
    Captured(Captured),
    /// This file changed during the capture.
    Changed(String),
    /// A directory, and how it contradicts its manifest.
    Invalid(String, String),
    /// How the workload ended, and how many milliseconds ago.
    Status(Option<(End, u64)>),
    /// Running and recent transfers.
    Transfers(Vec<Transfer>),
    /// The listing of a cut.
    Cut(Listing, Savings),
    /// From cluster version 25: a shard whose files have holes or attributes, and the sizes of those by path.
    Sparse(Box<Captured>, BTreeMap<String, u64>, BTreeMap<String, u64>),
}

/// How the space that a cut's files take differs from their sizes.
#[derive(Debug, Clone, Default, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub struct Savings {
    /// How much data of its changed files the last capture had too.
    pub(crate) shared_bytes: u64,
    /// The size of the holes in each file that has any, by path.
    pub(crate) holes: BTreeMap<String, u64>,
    /// The same for extended attributes.
    pub(crate) attributes: BTreeMap<String, u64>,
}

// rkyv finds a message by its size, so a larger variant would break every response to an earlier release.
const _: () = assert!(size_of::<ArchivedReply>() == 112);

impl Savings {
    pub(crate) fn hole_bytes(&self, path: &str) -> u64 {
        self.holes.get(path).copied().unwrap_or(0)
    }
}

impl Request {
    pub(crate) fn encode(&self) -> Bytes {
        [PREFIX, &frame::encode(REQUEST, self)].concat().into()
    }

    /// Parses a request.
    pub fn decode(message: &[u8]) -> Result<Self, FrameError> {
        frame::decode(REQUEST, message.strip_prefix(PREFIX).unwrap_or_default())
    }
}

impl Reply {
    /// Serializes a reply.
    pub fn encode(&self) -> Bytes {
        frame::encode(REPLY, self)
    }

    pub(crate) fn decode(message: &[u8]) -> Result<Self, FrameError> {
        frame::decode(REPLY, message)
    }
}
