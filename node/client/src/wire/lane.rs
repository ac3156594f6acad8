//! The QUIC command protocol: rkyv frames over one ordered channel, with ALPN `holdfast/client/1`.
//!
//! After a [`Hello`] and its [`HelloResponse`], the client sends [`CommandBatch`] frames and the node sends [`ResultBatch`] frames.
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
    /// [`super::HelloResponse`].
    pub const HELLO_RESPONSE: u16 = NODE + 0x71;
    /// [`super::CommandBatch`].
    pub const COMMANDS: u16 = NODE + 0x72;
    /// [`super::ResultBatch`].
    pub const RESULTS: u16 = NODE + 0x73;

    released_names!(wire::lane::kind);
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
pub enum HelloResponse {
    /// The token is valid; commands may follow.
    Welcome {
        /// The responding node.
        node: NodeId,
        /// The leader's address, if it is another node.
        leader: Option<String>,
        /// The replicas' addresses, voters first, for client failover.
        nodes: Vec<String>,
    },
    /// The token is invalid or the node is at capacity. The channel closes.
    Refused(ErrorResponse),
}

/// A batch of commands.
#[derive(Debug, Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub struct CommandBatch {
    /// The commands. Barring failures, they enter the log in this order.
    pub asks: Vec<CommandRequest>,
}

/// A borrowed [`CommandBatch`] with the same encoding.
#[derive(Debug, rkyv::Archive, rkyv::Serialize)]
pub struct CommandBatchRef<'a> {
    /// See [`CommandBatch::asks`].
    #[rkyv(with = Map<Inline>)]
    pub asks: Vec<&'a CommandRequest>,
}

/// One command.
#[derive(Debug, Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub struct CommandRequest {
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
pub struct ResultBatch {
    /// The leader's address, if it is another node. Connecting to it saves a hop.
    pub leader: Option<String>,
    /// The results.
    pub ends: Vec<CommandResult>,
}

/// The result of one command.
#[derive(Debug, Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub struct CommandResult {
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
    Refused(ErrorResponse),
    /// It may or may not take effect. Retry with the same request id.
    Unknown {
        /// A human-readable cause.
        reason: String,
    },
}

/// An error response, equivalent to the HTTP API's [`Problem`].
#[derive(Debug, Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub struct ErrorResponse {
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

impl From<ErrorResponse> for Problem {
    fn from(response: ErrorResponse) -> Self {
        Self {
            kind: format!("urn:holdfast:problem:{}", response.code),
            title: response.code.replace('-', " "),
            status: response.status,
            detail: response.detail,
            code: response.code,
            request: None,
            index: response.index,
            rejection: response.rejection,
        }
    }
}

impl From<&Problem> for ErrorResponse {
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

released_names!(wire::lane);

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use holdfast_proto::frame;

    use super::*;

    #[test]
    fn borrowed_and_owned_batches_encode_identically() {
        let request = |number| CommandRequest {
            number,
            request: RequestId::default(),
            events: number == 2,
            command: Command::Annotate {
                subject: "test".parse().unwrap(),
                text: format!("note {number}, too long to be stored inline"),
            },
        };
        let owned = CommandBatch {
            asks: vec![request(1), request(2), request(3)],
        };
        let borrowed = CommandBatchRef {
            asks: owned.asks.iter().collect(),
        };
        let bytes = frame::encode(kind::COMMANDS, &borrowed);
        assert_eq!(bytes, frame::encode(kind::COMMANDS, &owned));
        assert_eq!(frame::decode::<CommandBatch>(kind::COMMANDS, &bytes).unwrap(), owned);
    }
}
