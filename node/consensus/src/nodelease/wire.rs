//! Wire format of the node lease protocol: one frame per request or response.
//!
//! Decoding a corrupt, oversized or wrong-version frame returns an error, never a panic or a partial message.

// rkyv's derive gives the fields of archived struct variants no documentation of their own.
#![allow(missing_docs)]

use bytes::Bytes;
use holdfast_proto::frame;
use holdfast_proto::id::{Generation, Incarnation, LeaseId, NodeId, Nonce};

/// Frame kind, in the range for node-to-node messages.
const KIND: u16 = frame::kind::NODE + 0x20;
/// Maximum frame size. Fits one [`RunFor`] per device of the largest node, with headroom.
pub const FRAME_BYTES_MAX: usize = 64 * 1024;

/// A request to renew a node lease.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize,
)]
pub struct Renew {
    /// The requesting node.
    pub node: NodeId,
    /// Identifies the current run of its daemon.
    pub incarnation: Incarnation,
    /// The lease generation to renew.
    pub generation: Generation,
    /// Matches the response to this request.
    pub nonce: Nonce,
    /// Whether the sender holds an unexpired renewal of this generation, which shows that responses reach it.
    pub in_force: bool,
}

/// How long a workload lease may still run on the node.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize,
)]
pub struct RunFor {
    /// The lease.
    pub lease: LeaseId,
    /// Milliseconds, measured from when the request was sent.
    pub ms: u64,
}

/// Reserved ID in [`Renewed::run_for`] that carries the node lease duration, if it is longer than the default.
///
/// The leader sends the duration because the node's replica may not have applied the setting yet.
pub(super) const NODE_LEASE: LeaseId = LeaseId {
    cell: 0,
    index: u64::MAX,
};

/// A renewal granted by the leader.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub struct Renewed {
    /// The request's nonce.
    pub nonce: Nonce,
    /// The requesting node.
    pub node: NodeId,
    /// The request's incarnation.
    pub incarnation: Incarnation,
    /// The renewed generation.
    pub generation: Generation,
    /// Commit index of the confirming quorum round. The node must apply up to it before acting on this renewal.
    pub barrier: u64,
    /// Suggested delay until the next request, so that it shares a quorum round with others. The client clamps it.
    pub again_ms: u64,
    /// Remaining time of each lease on the node. Each holds a device, so there are at most `NODE_DEVICES_MAX`.
    pub run_for: Vec<RunFor>,
}

/// The reason that a renewal was rejected.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize,
)]
pub enum Refusal {
    /// This voter is not the leader.
    NotLeader {
        /// The leader, if known.
        leader: Option<NodeId>,
    },
    /// The generation was revoked. The node must propose `ReturnNode` to get a new one.
    GivenUp {
        /// The revoked generation.
        generation: Generation,
        /// Must be echoed in `ReturnNode`, to prove that the leader's responses reach the node.
        challenge: Nonce,
    },
    /// The request's incarnation or generation is stale.
    Moved {
        /// The generation in the leader's state.
        generation: Generation,
    },
    /// The node is not in the leader's state.
    Unknown,
}

/// A voter's response to [`Renew`].
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub enum Reply {
    /// The lease was renewed.
    Renewed(Renewed),
    /// The request was rejected.
    Refused {
        /// The request's nonce.
        nonce: Nonce,
        /// The reason for the rejection.
        refusal: Refusal,
    },
}

/// The payload of a frame.
#[derive(Debug, Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub enum Message {
    /// A request from a node to a voter.
    Question(Renew),
    /// A response from a voter to a node.
    Reply(Reply),
}

/// A node lease frame could not be decoded.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum WireError {
    /// The frame exceeds [`FRAME_BYTES_MAX`].
    #[error("invalid lease frame length: {0} bytes")]
    Length(usize),
    /// The frame is truncated, corrupt, or of the wrong kind or version.
    #[error("cannot read a lease frame")]
    Frame(#[source] frame::FrameError),
}

/// Encodes a message as one frame.
///
/// # Panics
/// If the frame exceeds [`FRAME_BYTES_MAX`], which the limit on devices per node rules out.
#[must_use]
pub fn encode(message: &Message) -> Bytes {
    let bytes = frame::encode(KIND, message);
    assert!(bytes.len() <= FRAME_BYTES_MAX);
    bytes
}

/// Decodes one frame.
///
/// # Errors
/// When the bytes are not exactly one message of this version.
pub fn decode(bytes: &[u8]) -> Result<Message, WireError> {
    if bytes.len() > FRAME_BYTES_MAX {
        return Err(WireError::Length(bytes.len()));
    }
    frame::decode(KIND, bytes).map_err(WireError::Frame)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use holdfast_proto::limits;

    use super::*;

    fn renewed(leases: usize) -> Message {
        Message::Reply(Reply::Renewed(Renewed {
            nonce: Nonce(1),
            node: NodeId(2),
            incarnation: Incarnation(3),
            generation: Generation(4),
            barrier: 5,
            again_ms: 500,
            run_for: (0..leases as u64)
                .map(|index| RunFor {
                    lease: LeaseId::from_index(index),
                    ms: 9,
                })
                .collect(),
        }))
    }

    #[test]
    fn messages_round_trip_including_the_largest() {
        let request = Renew {
            node: NodeId(1),
            incarnation: Incarnation(2),
            generation: Generation(3),
            nonce: Nonce(4),
            in_force: true,
        };
        let rejected = |refusal| {
            Message::Reply(Reply::Refused {
                nonce: Nonce(7),
                refusal,
            })
        };
        for message in [
            Message::Question(request),
            renewed(0),
            renewed(limits::NODE_DEVICES_MAX),
            rejected(Refusal::NotLeader {
                leader: Some(NodeId(9)),
            }),
            rejected(Refusal::GivenUp {
                generation: Generation(1),
                challenge: Nonce(2),
            }),
            rejected(Refusal::Moved {
                generation: Generation(1),
            }),
            rejected(Refusal::Unknown),
        ] {
            assert_eq!(decode(&encode(&message)).unwrap(), message);
        }
    }

    #[test]
    fn corrupt_frames_are_rejected() {
        let frame = encode(&renewed(3));
        for at in 0..frame.len() {
            for bit in [1, 0x80] {
                let mut bad = frame.to_vec();
                bad[at] ^= bit;
                assert!(decode(&bad).is_err(), "byte {at}");
            }
            assert!(decode(&frame[..at]).is_err());
        }
        assert_eq!(
            decode(&vec![0; FRAME_BYTES_MAX + 1]),
            Err(WireError::Length(FRAME_BYTES_MAX + 1))
        );
    }

    #[test]
    fn random_payload_with_a_valid_checksum_does_not_panic() {
        let mut state = 7_u64;
        for length in 0..200 {
            let mut next = || {
                state = crate::nodelease::mix(state);
                state.to_le_bytes()[0]
            };
            let body: Vec<u8> = (0..length).map(|_| next()).collect();
            let _ = decode(&frame::encode_payload(KIND, &body));
        }
    }
}
