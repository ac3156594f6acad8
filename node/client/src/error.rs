//! How a request to a cluster ends without an answer to it.

use holdfast_proto::id::RequestId;

use crate::wire::problem::Problem;

/// Why a request did not succeed.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    /// No node answers.
    #[error("no node answers at {}; is one running there (`holdfast serve`)?", addresses.join(", "))]
    Unreachable {
        /// The nodes that were tried.
        addresses: Vec<String>,
        /// What the last one's connection said.
        #[source]
        source: Option<reqwest::Error>,
    },
    /// Whoever answers is not of the cluster whose authority is known here.
    #[error(
        "what answers at {} is of another cluster than the certificate here: look at the address, or give that cluster's authority in HOLDFAST_CA",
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
    #[error("it is not known whether request {request} took effect ({reason}); check before you try again")]
    Unknown {
        /// The request.
        request: RequestId,
        /// What the last try came to.
        reason: String,
    },
    /// A node answered with something else than was asked for.
    #[error("the node at {address} answers with something that this program does not understand: {reason}")]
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
