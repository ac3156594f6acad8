//! Errors of the HTTPS client.

use holdfast_proto::id::RequestId;

use crate::wire::problem::Problem;

/// A failed request.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    /// No node responded.
    #[error("cannot reach a node at {}; is `holdfast serve` running there?", addresses.join(", "))]
    Unreachable {
        /// The nodes that were tried.
        addresses: Vec<String>,
        /// The last connection error.
        #[source]
        source: Option<reqwest::Error>,
    },
    /// No server presented a certificate signed by the configured CA.
    #[error(
        "the server at {} does not match the configured cluster CA; check the address, or set HOLDFAST_CA to that cluster's CA",
        addresses.join(", ")
    )]
    Stranger {
        /// The nodes that were tried.
        addresses: Vec<String>,
    },
    /// A node rejected the request, which had no effect.
    #[error("{}", problem.detail)]
    Refused {
        /// The error response.
        problem: Box<Problem>,
    },
    /// The request may or may not have taken effect.
    #[error("outcome of request {request} is unknown ({reason}); check whether it took effect before retrying")]
    Unknown {
        /// The request.
        request: RequestId,
        /// Why the last attempt failed.
        reason: String,
    },
    /// A node sent an invalid or incomplete response.
    #[error("invalid response from {address}: {reason}")]
    Garbled {
        /// The node.
        address: String,
        /// The decoding or transport error.
        reason: String,
    },
    /// The client cannot be set up.
    #[error("cannot set up an HTTPS client")]
    Setup(#[source] reqwest::Error),
}

impl ClientError {
    /// Returns the problem document if the request was rejected.
    pub fn problem(&self) -> Option<&Problem> {
        match self {
            Self::Refused { problem } => Some(problem),
            _ => None,
        }
    }
}
