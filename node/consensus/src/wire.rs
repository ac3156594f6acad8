//! Wire formats for Raft messages, snapshot transfers and control requests.
//!
//! openraft's types change between releases, so they are converted to these stable ones. Frame kinds are never reused,
//! and undecodable messages are rejected. The sender's identity comes from the transport, never from the message.

// rkyv's derived archive types have no documentation.
#![allow(missing_docs)]

use bytes::Bytes;
use holdfast_proto::event::Event;
use holdfast_proto::frame::{self, FrameError};
use holdfast_proto::id::{Cursor, Digest};
use holdfast_proto::rejection::Rejection;
use holdfast_storage::types::stored::{EntryId, Members, MembersAt, MembersError};
use holdfast_storage::types::{Entry, LeaderId, LogId, Payload, Proposal, SnapshotMeta, Types, Vote};
use openraft::AsyncRuntime;
use openraft::raft::{
    AppendEntriesRequest, StreamAppendError, StreamAppendResult, TransferLeaderError, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use rkyv::Archived;

/// Frame kinds for node-to-node messages. Offsets from 0x20 are defined elsewhere.
pub mod kind {
    use holdfast_proto::frame::kind::NODE;

    /// [`super::WireVoteRequest`].
    pub const VOTE: u16 = NODE + 0x01;
    /// [`super::WireVoteRequest`], as a pre-vote.
    pub const PRE_VOTE: u16 = NODE + 0x02;
    /// [`super::WireVoteResponse`].
    pub const VOTED: u16 = NODE + 0x03;
    /// [`super::Append`].
    pub const APPEND: u16 = NODE + 0x04;
    /// [`super::AppendResponse`].
    pub const APPENDED: u16 = NODE + 0x05;
    /// [`super::Transfer`].
    pub const TRANSFER: u16 = NODE + 0x06;
    /// [`super::TransferResponse`].
    pub const TRANSFERRED: u16 = NODE + 0x07;
    /// [`super::SnapshotOffer`].
    pub const SNAPSHOT_OFFER: u16 = NODE + 0x08;
    /// [`super::SnapshotOfferResponse`].
    pub const SNAPSHOT_OFFER_RESPONSE: u16 = NODE + 0x09;
    /// [`super::SnapshotChunk`].
    pub const SNAPSHOT_CHUNK: u16 = NODE + 0x0a;
    /// [`super::SnapshotResult`].
    pub const SNAPSHOT_RESULT: u16 = NODE + 0x0b;
    /// [`super::EventsRequest`].
    pub const EVENTS_REQUEST: u16 = NODE + 0x0c;
    /// [`super::EventsResponse`].
    pub const EVENTS_RESPONSE: u16 = NODE + 0x0d;
    /// [`super::ControlRequest`].
    pub const CONTROL_REQUEST: u16 = NODE + 0x10;
    /// [`super::ControlResponse`].
    pub const CONTROL_RESPONSE: u16 = NODE + 0x11;

    released_names!(wire::kind);
}

/// Why a message could not be decoded.
#[derive(Debug, thiserror::Error)]
pub enum WireError {
    /// The frame is malformed or of the wrong kind.
    #[error("cannot decode a Raft message")]
    Frame(#[from] FrameError),
    /// The membership is invalid.
    #[error("Raft message has an invalid membership")]
    Members(#[from] MembersError),
    /// The entries are not consecutive, so they would be appended at the wrong indexes.
    #[error("append request has entry {found}, expected entry {wanted}")]
    Gap {
        /// The index received.
        found: u64,
        /// The index expected.
        wanted: u64,
    },
}

/// A vote, granted by a quorum or not.
#[derive(Debug, Clone, Copy, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub struct WireVote {
    /// Term.
    pub term: u64,
    /// Candidate or leader.
    pub node: u64,
    /// Whether a quorum granted it.
    pub committed: bool,
}

impl From<&Vote> for WireVote {
    fn from(vote: &Vote) -> Self {
        Self {
            term: vote.leader_id.term,
            node: vote.leader_id.node_id,
            committed: vote.committed,
        }
    }
}

impl From<WireVote> for Vote {
    fn from(vote: WireVote) -> Self {
        Self {
            leader_id: LeaderId {
                term: vote.term,
                node_id: vote.node,
            },
            committed: vote.committed,
        }
    }
}

/// A vote or pre-vote request.
#[derive(Debug, Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub struct WireVoteRequest {
    /// The candidate and its term.
    pub vote: WireVote,
    /// End of the candidate's log.
    pub last: Option<EntryId>,
    /// Whether the election is part of a leadership transfer.
    pub transfer: bool,
}

/// The response to a [`WireVoteRequest`].
#[derive(Debug, Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub struct WireVoteResponse {
    /// The voter's current vote.
    pub vote: WireVote,
    /// Whether it was granted.
    pub granted: bool,
    /// End of the voter's log.
    pub last: Option<EntryId>,
}

/// Entries to append; none in a heartbeat.
#[derive(Debug, Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub struct Append {
    /// The leader's vote.
    pub vote: WireVote,
    /// The entry before the first.
    pub prev: Option<EntryId>,
    /// The last committed entry.
    pub commit: Option<EntryId>,
    /// The entries.
    pub entries: Vec<WireEntry>,
}

/// A log entry.
#[derive(Debug, Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub struct WireEntry {
    /// Its id.
    pub id: EntryId,
    /// Its payload.
    pub payload: WirePayload,
}

/// A log entry's payload.
#[derive(Debug, Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub enum WirePayload {
    /// The no-op that starts a leader's term.
    Blank,
    /// An encoded envelope.
    Proposal(Bytes),
    /// A membership change.
    Members(Members),
}

/// The response to an [`Append`].
#[derive(Debug, Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub enum AppendResponse {
    /// The log matches the leader's, and is durable, up to this entry.
    Matching(Option<EntryId>),
    /// The log does not contain the request's `prev` entry.
    Conflict(EntryId),
    /// The follower knows a newer leader or candidate.
    HigherVote(WireVote),
}

/// A leadership transfer: makes the target start an election immediately.
#[derive(Debug, Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub struct Transfer {
    /// The current leader.
    pub from: WireVote,
    /// The target node.
    pub to: u64,
    /// The entry that the target's log must contain first.
    pub last: Option<EntryId>,
}

/// The response to a [`Transfer`].
#[derive(Debug, Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub enum TransferResponse {
    /// The target starts an election.
    Accepted,
    /// The target's vote has changed.
    VoteChanged {
        /// The vote expected.
        expected: WireVote,
        /// The vote found.
        actual: WireVote,
    },
    /// The target has not flushed the required entry.
    LogNotFlushed {
        /// The entry expected.
        expected: Option<EntryId>,
        /// The entry found.
        actual: Option<EntryId>,
    },
}

/// Starts a snapshot transfer. Chunks follow once the receiver has returned an offset.
#[derive(Debug, Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub struct SnapshotOffer {
    /// The leader's vote.
    pub vote: WireVote,
    /// The last entry that it covers.
    pub last: Option<EntryId>,
    /// Members at that entry.
    pub members: MembersAt,
    /// Its length.
    pub bytes: u64,
    /// BLAKE3 hash of the whole snapshot.
    pub digest: [u8; 32],
}

/// The response to a [`SnapshotOffer`].
#[derive(Debug, Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub enum SnapshotOfferResponse {
    /// Resume from this offset. An earlier attempt delivered the bytes before it.
    From(u64),
    /// The follower knows a newer leader or candidate.
    HigherVote(WireVote),
}

/// A chunk of a snapshot.
#[derive(Debug, Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub struct SnapshotChunk {
    /// Byte offset. The receiver checks it, so that a lost chunk cannot shift the rest.
    pub offset: u64,
    /// The data.
    pub bytes: Bytes,
}

/// The result of a snapshot transfer.
#[derive(Debug, Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub enum SnapshotResult {
    /// The snapshot is installed. Carries the follower's vote.
    Installed(WireVote),
    /// The data does not match the offer. The next attempt starts from the beginning.
    Damaged,
}

/// Requests events from another replica, for backfill.
#[derive(Debug, Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub struct EventsRequest {
    /// The last event that the requester has.
    pub after: Cursor,
}

/// The response to an [`EventsRequest`].
#[derive(Debug, Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub enum EventsResponse {
    /// The next event frames, never splitting a log entry. Empty at the end of the log.
    Events(Vec<Bytes>),
    /// This replica lacks some of the requested events, up to this position.
    Gone(Cursor),
    /// As `Events`, but telemetry up to this position has expired. From cluster version 24 on.
    WithoutTelemetry(Vec<Bytes>, Cursor),
}

/// A request between replicas outside the Raft protocol.
#[derive(Debug, Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub enum ControlRequest {
    /// Forwards an encoded envelope for the leader to propose.
    Propose(Bytes),
    /// Requests the read index for a linearizable read.
    ReadIndex,
    /// Requests the receiver's wall clock time.
    Wall,
    /// Requests the CA key for a new voter.
    AuthorityKey,
    /// Notifies the receiver that it has lost acknowledged entries and must stop.
    Forgot,
    /// Shares how much of the committed log each node has acknowledged, as (node, index) pairs. The response is
    /// [`ControlResponse::Noted`].
    Promised(Vec<(u64, u64)>),
    /// Requests the state hash at a position where replicas disagree. Also prompts the receiver to check its own.
    StateHash(Cursor),
    /// Requests the receiver's last log entry at startup. Earlier releases reject this.
    StartedWith,
    /// Requests the CA key from before a restore. The [`ControlResponse::AuthorityKey`] is empty if the node has none.
    PreviousKey,
}

/// The response to a [`ControlRequest`].
#[derive(Debug, Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub enum ControlResponse {
    /// The command took effect.
    Applied {
        /// Log index.
        index: u64,
        /// The events that it produced.
        events: Vec<Event>,
    },
    /// The command was rejected.
    Refused {
        /// The reason.
        rejection: Rejection,
        /// Log index.
        index: u64,
    },
    /// This node is not the leader. Nothing was proposed or confirmed.
    NotLeader {
        /// The leader, if known.
        leader: Option<u64>,
    },
    /// The command may or may not take effect.
    Unknown {
        /// Why the outcome is unknown.
        reason: String,
    },
    /// A linearizable read must wait until this index is applied.
    ReadIndex(u64),
    /// Wall clock time, in milliseconds since the Unix epoch.
    Wall(u64),
    /// The CA key, PEM-encoded.
    AuthorityKey(String),
    /// An empty acknowledgement.
    Noted,
    /// The state hash, or `None` if it is no longer available.
    StateHash(Option<Digest>),
    /// The last entry of the log when the process started.
    StartedWith(Option<EntryId>),
}

/// Encodes entries to append.
pub fn append<RT: AsyncRuntime>(request: &AppendEntriesRequest<Types<RT>>) -> Bytes {
    let append = Append {
        vote: (&request.vote).into(),
        prev: request.prev_log_id.map(EntryId::from),
        commit: request.leader_commit.map(EntryId::from),
        entries: request.entries.iter().map(wire_entry).collect(),
    };
    let bytes = |entry: &WireEntry| match &entry.payload {
        WirePayload::Proposal(bytes) => bytes.len() + APPEND_ENTRY_BYTES,
        _ => 2 * APPEND_ENTRY_BYTES,
    };
    let bytes = append.entries.iter().map(bytes).sum::<usize>() + APPEND_ENTRY_BYTES;
    frame::encode_sized(kind::APPEND, &append, bytes)
}

/// Approximate encoded size of an entry, excluding its proposal.
const APPEND_ENTRY_BYTES: usize = 128;

/// Decodes entries to append.
pub fn read_append<RT: AsyncRuntime>(bytes: &Bytes) -> Result<AppendEntriesRequest<Types<RT>>, WireError> {
    let buffer = frame::aligned_payload(kind::APPEND, bytes)?;
    let append = frame::view::<Append>(&buffer)?;
    let prev = append.prev.as_ref().map(log_id);
    let first = prev.map_or(0, |prev| prev.index.saturating_add(1));
    let entries = (first..).zip(append.entries.iter()).map(|(wanted, entry)| {
        let log_id = log_id(&entry.id);
        let payload = payload(&buffer, &entry.payload)?;
        match log_id.index == wanted {
            true => Ok(Entry { log_id, payload }),
            false => Err(WireError::Gap {
                found: log_id.index,
                wanted,
            }),
        }
    });
    Ok(AppendEntriesRequest {
        vote: Vote {
            leader_id: LeaderId {
                term: append.vote.term.to_native(),
                node_id: append.vote.node.to_native(),
            },
            committed: append.vote.committed,
        },
        prev_log_id: prev,
        leader_commit: append.commit.as_ref().map(log_id),
        entries: entries.collect::<Result<_, _>>()?,
    })
}

fn wire_entry(entry: &Entry) -> WireEntry {
    let payload = match &entry.payload {
        Payload::Blank => WirePayload::Blank,
        Payload::Normal(proposal) => WirePayload::Proposal(proposal.0.clone()),
        Payload::Membership(members) => WirePayload::Members(members.into()),
    };
    WireEntry {
        id: entry.log_id.into(),
        payload,
    }
}

fn log_id(id: &Archived<EntryId>) -> LogId {
    LogId {
        leader_id: LeaderId {
            term: id.term.to_native(),
            node_id: id.node.to_native(),
        },
        index: id.index.to_native(),
    }
}

/// Decodes a payload without copying proposals. Sharing the frame's buffer wastes little, because the log keeps all
/// entries of an append for about the same time.
fn payload(buffer: &Bytes, wire: &Archived<WirePayload>) -> Result<Payload, WireError> {
    Ok(match wire {
        ArchivedWirePayload::Blank => Payload::Blank,
        ArchivedWirePayload::Proposal(bytes) => Payload::Normal(Proposal(buffer.slice_ref(bytes))),
        ArchivedWirePayload::Members(members) => Payload::Membership(frame::own::<Members>(members)?.try_into()?),
    })
}

/// Encodes an append response.
pub fn appended<RT: AsyncRuntime>(result: &StreamAppendResult<Types<RT>>) -> Bytes {
    let appended = match result {
        Ok(matching) => AppendResponse::Matching(matching.map(EntryId::from)),
        Err(StreamAppendError::Conflict(at)) => AppendResponse::Conflict((*at).into()),
        Err(StreamAppendError::HigherVote(vote)) => AppendResponse::HigherVote(vote.into()),
    };
    frame::encode(kind::APPENDED, &appended)
}

/// Decodes an append response.
pub fn read_appended<RT: AsyncRuntime>(bytes: &[u8]) -> Result<StreamAppendResult<Types<RT>>, WireError> {
    Ok(match frame::decode(kind::APPENDED, bytes)? {
        AppendResponse::Matching(matching) => Ok(matching.map(LogId::from)),
        AppendResponse::Conflict(at) => Err(StreamAppendError::Conflict(at.into())),
        AppendResponse::HigherVote(vote) => Err(StreamAppendError::HigherVote(vote.into())),
    })
}

/// Encodes a vote or pre-vote request, depending on `kind`.
pub fn vote<RT: AsyncRuntime>(request: &VoteRequest<Types<RT>>, kind: u16) -> Bytes {
    let message = WireVoteRequest {
        vote: (&request.vote).into(),
        last: request.last_log_id.map(EntryId::from),
        transfer: request.leadership_transfer_from.is_some(),
    };
    frame::encode(kind, &message)
}

/// Decodes a vote or pre-vote request. A leadership transfer comes from the preceding term, but the frame does not say
/// from which node, so `leadership_transfer_from` has the candidate's ID.
pub fn read_vote<RT: AsyncRuntime>(bytes: &[u8], kind: u16) -> Result<VoteRequest<Types<RT>>, WireError> {
    let message: WireVoteRequest = frame::decode(kind, bytes)?;
    let mut request = VoteRequest::new(message.vote.into(), message.last.map(LogId::from));
    let WireVote { term, node, .. } = message.vote;
    request.leadership_transfer_from = message
        .transfer
        .then(|| Vote::new_committed(term.saturating_sub(1), node));
    Ok(request)
}

/// Encodes a vote response.
pub fn voted<RT: AsyncRuntime>(response: &VoteResponse<Types<RT>>) -> Bytes {
    let message = WireVoteResponse {
        vote: (&response.vote).into(),
        granted: response.vote_granted,
        last: response.last_log_id.map(EntryId::from),
    };
    frame::encode(kind::VOTED, &message)
}

/// Decodes a vote response.
pub fn read_voted<RT: AsyncRuntime>(bytes: &[u8]) -> Result<VoteResponse<Types<RT>>, WireError> {
    let message: WireVoteResponse = frame::decode(kind::VOTED, bytes)?;
    Ok(VoteResponse::new(
        Vote::from(message.vote),
        message.last.map(LogId::from),
        message.granted,
    ))
}

/// Encodes a leadership transfer request.
pub fn transfer<RT: AsyncRuntime>(request: &TransferLeaderRequest<Types<RT>>) -> Bytes {
    let transfer = Transfer {
        from: request.from_leader().into(),
        to: *request.to_node_id(),
        last: request.last_log_id().copied().map(EntryId::from),
    };
    frame::encode(kind::TRANSFER, &transfer)
}

/// Decodes a leadership transfer request.
pub fn read_transfer<RT: AsyncRuntime>(bytes: &[u8]) -> Result<TransferLeaderRequest<Types<RT>>, WireError> {
    let transfer: Transfer = frame::decode(kind::TRANSFER, bytes)?;
    Ok(TransferLeaderRequest::new(
        transfer.from.into(),
        transfer.to,
        transfer.last.map(LogId::from),
    ))
}

/// Encodes a leadership transfer response.
pub fn transferred<RT: AsyncRuntime>(response: &TransferLeaderResponse<Types<RT>>) -> Bytes {
    let transferred = match response {
        Ok(()) => TransferResponse::Accepted,
        Err(TransferLeaderError::VoteChanged { expected, actual }) => TransferResponse::VoteChanged {
            expected: expected.into(),
            actual: actual.into(),
        },
        Err(TransferLeaderError::LogNotFlushed { expected, actual }) => TransferResponse::LogNotFlushed {
            expected: expected.map(EntryId::from),
            actual: actual.map(EntryId::from),
        },
    };
    frame::encode(kind::TRANSFERRED, &transferred)
}

/// Decodes a leadership transfer response.
pub fn read_transferred<RT: AsyncRuntime>(bytes: &[u8]) -> Result<TransferLeaderResponse<Types<RT>>, WireError> {
    Ok(match frame::decode(kind::TRANSFERRED, bytes)? {
        TransferResponse::Accepted => Ok(()),
        TransferResponse::VoteChanged { expected, actual } => Err(TransferLeaderError::VoteChanged {
            expected: expected.into(),
            actual: actual.into(),
        }),
        TransferResponse::LogNotFlushed { expected, actual } => Err(TransferLeaderError::LogNotFlushed {
            expected: expected.map(LogId::from),
            actual: actual.map(LogId::from),
        }),
    })
}

/// Builds a snapshot offer.
pub fn snapshot_offer(vote: &Vote, meta: &SnapshotMeta, bytes: u64, digest: [u8; 32]) -> SnapshotOffer {
    SnapshotOffer {
        vote: vote.into(),
        last: meta.last_log_id.map(EntryId::from),
        members: (&meta.last_membership).into(),
        bytes,
        digest,
    }
}

/// Extracts the snapshot metadata from an offer.
pub fn snapshot_meta(offer: &SnapshotOffer) -> Result<SnapshotMeta, WireError> {
    Ok(SnapshotMeta {
        last_log_id: offer.last.map(LogId::from),
        last_membership: offer.members.clone().try_into()?,
    })
}

released_names!(wire);

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    type Rt = openraft_rt_tokio::TokioRuntime;

    fn id(index: u64) -> LogId {
        LogId {
            leader_id: LeaderId { term: 3, node_id: 7 },
            index,
        }
    }

    fn leader() -> Vote {
        Vote {
            leader_id: LeaderId { term: 3, node_id: 7 },
            committed: true,
        }
    }

    #[test]
    fn append_round_trips_every_entry_kind() {
        let members = Members {
            voters: vec![vec![1, 2], vec![2, 3]],
            peers: (1..=4).map(|id| (id, format!("h{id}:1"))).collect(),
        };
        let entries = vec![
            Entry {
                log_id: id(5),
                payload: Payload::Blank,
            },
            Entry {
                log_id: id(6),
                payload: Payload::Normal(Proposal(Bytes::from_static(b"x"))),
            },
            Entry {
                log_id: id(7),
                payload: Payload::Membership(members.try_into().unwrap()),
            },
        ];
        for entries in [Vec::new(), entries] {
            let request = AppendEntriesRequest::<Types<Rt>> {
                vote: leader(),
                prev_log_id: Some(id(4)),
                leader_commit: None,
                entries: entries.clone(),
            };
            let read = read_append::<Rt>(&append(&request)).unwrap();
            assert_eq!(
                (read.vote, read.prev_log_id, read.leader_commit),
                (leader(), Some(id(4)), None)
            );
            assert_eq!(read.entries, entries);
        }
    }

    #[test]
    fn append_with_a_gap_is_rejected() {
        let entry = |index| Entry {
            log_id: id(index),
            payload: Payload::Blank,
        };
        // The previous index, the indexes sent, and the index that the error reports as expected.
        for (prev, indexes, wanted) in [(Some(4), [6, 7], 5), (Some(4), [5, 7], 6), (None, [1, 2], 0)] {
            let request = AppendEntriesRequest::<Types<Rt>> {
                vote: leader(),
                prev_log_id: prev.map(id),
                leader_commit: None,
                entries: indexes.map(entry).to_vec(),
            };
            let read = read_append::<Rt>(&append(&request));
            assert!(
                matches!(read, Err(WireError::Gap { wanted: at, .. }) if at == wanted),
                "{read:?}"
            );
        }
    }

    #[test]
    fn append_responses_and_transfers_round_trip() {
        for result in [
            Ok(None),
            Ok(Some(id(1))),
            Err(StreamAppendError::Conflict(id(2))),
            Err(StreamAppendError::HigherVote(leader())),
        ] {
            assert_eq!(read_appended::<Rt>(&appended::<Rt>(&result)).unwrap(), result);
        }
        for response in [
            Ok(()),
            Err(TransferLeaderError::VoteChanged {
                expected: leader(),
                actual: leader(),
            }),
            Err(TransferLeaderError::LogNotFlushed {
                expected: Some(id(1)),
                actual: None,
            }),
        ] {
            assert_eq!(read_transferred::<Rt>(&transferred::<Rt>(&response)).unwrap(), response);
        }
        let request = TransferLeaderRequest::<Types<Rt>>::new(leader(), 9, Some(id(8)));
        assert_eq!(read_transfer::<Rt>(&transfer(&request)).unwrap(), request);
    }

    #[test]
    fn pre_vote_does_not_decode_as_a_vote() {
        let mut request = VoteRequest::<Types<Rt>>::new(leader(), Some(id(1)));
        request.leadership_transfer_from = Some(Vote::new_committed(2, 7));
        let bytes = vote(&request, kind::PRE_VOTE);
        assert_eq!(read_vote::<Rt>(&bytes, kind::PRE_VOTE).unwrap(), request);
        assert!(read_vote::<Rt>(&bytes, kind::VOTE).is_err());
        let response = VoteResponse::<Types<Rt>>::new(leader(), None, false);
        assert_eq!(read_voted::<Rt>(&voted(&response)).unwrap(), response);
    }

    #[test]
    fn corrupt_or_truncated_frames_are_rejected() {
        let request = AppendEntriesRequest::<Types<Rt>> {
            vote: leader(),
            prev_log_id: Some(id(5)),
            leader_commit: None,
            entries: vec![Entry {
                log_id: id(6),
                payload: Payload::Normal(Proposal(Bytes::from_static(b"xyz"))),
            }],
        };
        let bytes = append(&request);
        assert!(read_append::<Rt>(&bytes).is_ok());
        for offset in 0..bytes.len() {
            let mut changed = bytes.to_vec();
            changed[offset] ^= 0x41;
            // The reserved bytes of the header are covered by the checksum too.
            assert!(read_append::<Rt>(&changed.into()).is_err(), "byte {offset}");
            assert!(
                read_append::<Rt>(&bytes.slice(..offset)).is_err(),
                "truncated at {offset}"
            );
        }
    }
}
