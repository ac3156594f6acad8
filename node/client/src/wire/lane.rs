//! The QUIC command protocol: rkyv frames over one ordered channel, with ALPN `holdfast/client/1`.
//!
//! After a [`Hello`] and its [`Answered`], the client sends [`Asked`] frames and the node sends [`Told`] frames.
//! Results arrive in any order and are matched to commands by sequence number.
//!
//! Frame kinds are never reused. A changed layout needs a new kind or protocol name.

// The archived types that rkyv derives have no doc comments.
#![allow(missing_docs)]

use std::fmt;

use holdfast_proto::command::Command;
use holdfast_proto::event::Event;
use holdfast_proto::id::{NodeId, RequestId};
use holdfast_proto::rejection::Rejection;
use rkyv::with::{Inline, Map};

use super::problem::Problem;

/// The protocol name.
pub const ALPN: &[u8] = holdfast_net::CLIENT_ALPN;

/// Kinds of frames.
pub mod kind {
    use holdfast_proto::frame::kind::NODE;

    /// [`super::Hello`].
    pub const HELLO: u16 = NODE + 0x70;
    /// [`super::Answered`].
    pub const ANSWERED: u16 = NODE + 0x71;
    /// [`super::Asked`].
    pub const ASKED: u16 = NODE + 0x72;
    /// [`super::Told`].
    pub const TOLD: u16 = NODE + 0x73;
}

/// The first frame of a channel, which authenticates the client.
#[derive(Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub struct Hello {
    /// The access token, including its secret.
    pub token: String,
}

impl fmt::Debug for Hello {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("Hello")
    }
}

/// The response to a [`Hello`].
#[derive(Debug, Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub enum Answered {
    /// The token is valid; commands may follow.
    Welcome {
        /// The responding node.
        node: NodeId,
        /// The leader's address, if it is another node.
        leader: Option<String>,
        /// The voters' addresses, for client failover.
        nodes: Vec<String>,
    },
    /// The token is invalid or the node is at capacity. The channel closes.
    Refused(Refused),
}

/// A batch of commands.
#[derive(Debug, Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub struct Asked {
    /// The commands. Barring failures, they enter the log in this order.
    pub asks: Vec<Ask>,
}

/// A borrowed [`Asked`] with the same encoding.
#[derive(Debug, rkyv::Archive, rkyv::Serialize)]
pub struct Asking<'a> {
    /// See [`Asked::asks`].
    #[rkyv(with = Map<Inline>)]
    pub asks: Vec<&'a Ask>,
}

/// One command.
#[derive(Debug, Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub struct Ask {
    /// The client's sequence number, unique on the channel.
    pub number: u64,
    /// The request id, which makes retries idempotent.
    pub request: RequestId,
    /// Whether to return the resulting events.
    pub events: bool,
    /// The command.
    pub command: Command,
}

/// A batch of results.
#[derive(Debug, Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub struct Told {
    /// The leader's address, if it is another node. Connecting to it saves a hop.
    pub leader: Option<String>,
    /// The results.
    pub ends: Vec<End>,
}

/// The result of one command.
#[derive(Debug, Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub struct End {
    /// The command's sequence number.
    pub number: u64,
    /// The outcome.
    pub outcome: Outcome,
}

/// The outcome of a command.
#[derive(Debug, Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub enum Outcome {
    /// It took effect, and is durable on a quorum.
    Applied {
        /// The log index at which the request was first applied.
        index: u64,
        /// The resulting events, if requested.
        events: Vec<Event>,
    },
    /// It was rejected and had no effect.
    Refused(Refused),
    /// It may or may not take effect. Retry with the same request id.
    Unknown {
        /// A human-readable cause.
        reason: String,
    },
}

/// An error response, equivalent to the HTTP API's [`Problem`].
#[derive(Debug, Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub struct Refused {
    /// The HTTP status.
    pub status: u16,
    /// Stable code.
    pub code: String,
    /// The cause and the next step.
    pub detail: String,
    /// Log index at which the command was rejected.
    pub index: Option<u64>,
    /// The rejection with its values.
    pub rejection: Option<Rejection>,
}

impl From<Refused> for Problem {
    fn from(refused: Refused) -> Self {
        Self {
            kind: format!("urn:holdfast:problem:{}", refused.code),
            title: refused.code.replace('-', " "),
            status: refused.status,
            detail: refused.detail,
            code: refused.code,
            request: None,
            index: refused.index,
            rejection: refused.rejection,
        }
    }
}

impl From<&Problem> for Refused {
    fn from(problem: &Problem) -> Self {
        Self {
            status: problem.status,
            code: problem.code.clone(),
            detail: problem.detail.clone(),
            index: problem.index,
            rejection: problem.rejection.clone(),
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use holdfast_proto::frame;

    use super::*;

    #[test]
    fn borrowed_and_owned_batches_encode_identically() {
        let ask = |number| Ask {
            number,
            request: RequestId::default(),
            events: number == 2,
            command: Command::Annotate {
                subject: "test".parse().unwrap(),
                text: format!("note {number}, too long to be stored inline"),
            },
        };
        let asked = Asked {
            asks: vec![ask(1), ask(2), ask(3)],
        };
        let asking = Asking {
            asks: asked.asks.iter().collect(),
        };
        let bytes = frame::encode(kind::ASKED, &asking);
        assert_eq!(bytes, frame::encode(kind::ASKED, &asked));
        assert_eq!(frame::decode::<Asked>(kind::ASKED, &bytes).unwrap(), asked);
    }
}
