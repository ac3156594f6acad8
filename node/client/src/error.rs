//! How a request to a cluster ends without an answer to it.

use holdfast_proto::id::RequestId;

use crate::wire::problem::Problem;

/// Why a request did not succeed.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    /// No node answers.
    #[error("cannot reach a node at {}; is `holdfast serve` running there?", addresses.join(", "))]
    Unreachable {
        /// The nodes that were tried.
        addresses: Vec<String>,
        /// What the last one's connection said.
        #[source]
        source: Option<reqwest::Error>,
    },
    /// Whoever answers is not of the cluster whose authority is known here.
    #[error(
        "the server at {} does not match the configured cluster CA; check the address, or set HOLDFAST_CA to that cluster's CA",
        addresses.join(", ")
    )]
    Stranger {
        /// The nodes that were tried.
        addresses: Vec<String>,
    },
    /// A node refused it. It has no effect.
    #[error("{}", problem.detail)]
    Refused {
        /// How.
        problem: Box<Problem>,
    },
    /// It may or may not have taken effect.
    #[error("outcome of request {request} is unknown ({reason}); check whether it took effect before retrying")]
    Unknown {
        /// The request.
        request: RequestId,
        /// What the last try came to.
        reason: String,
    },
    /// A node answered with something else than was asked for.
    #[error("invalid response from {address}: {reason}")]
    Garbled {
        /// The node.
        address: String,
        /// What is odd.
        reason: String,
    },
    /// The client cannot be set up.
    #[error("cannot set up an HTTPS client")]
    Setup(#[source] reqwest::Error),
}

impl ClientError {
    /// The problem document of a refusal.
    pub fn problem(&self) -> Option<&Problem> {
        match self {
            Self::Refused { problem } => Some(problem),
            _ => None,
        }
    }
}
