//! The outcome of sending a request to one node, which decides whether the client retries.

use reqwest::StatusCode;

use crate::wire::problem::{Problem, code};
use crate::wire::workspace::SNAPSHOT_PENDING;

/// The result of one attempt on one node.
pub(crate) enum Attempt {
    Done(reqwest::Response),
    /// A transport error with no effect. Another node may succeed.
    Unreachable(reqwest::Error),
    /// A temporary rejection with no effect.
    Retryable(Box<Problem>),
    /// It may have taken effect, so a retry must use the same request id.
    Unknown(String),
    /// A permanent rejection.
    Rejected(Box<Problem>),
}

/// Classifies an error response.
pub(crate) async fn classify(response: reqwest::Response) -> Attempt {
    let status = response.status();
    let bytes = response.bytes().await.unwrap_or_default();
    let problem: Problem = match serde_json::from_slice(&bytes) {
        Ok(problem) => problem,
        Err(_) if status.is_server_error() => return Attempt::Unknown(format!("status {status}")),
        Err(_) => status_problem(status),
    };
    match problem.code.as_str() {
        // Replace the node's message: it advises a retry, which this client already does.
        code::OUTCOME_UNKNOWN => Attempt::Unknown("timed out waiting for leader confirmation".to_owned()),
        code::TIMED_OUT => Attempt::Unknown(problem.detail),
        code::BUSY | code::NOT_FRESH | code::NOT_HERE | SNAPSHOT_PENDING => Attempt::Retryable(Box::new(problem)),
        _ => Attempt::Rejected(Box::new(problem)),
    }
}

/// Builds a problem document for a response without one, such as a proxy's.
fn status_problem(status: StatusCode) -> Problem {
    Problem {
        kind: "about:blank".to_owned(),
        title: status.canonical_reason().unwrap_or("refused").to_owned(),
        status: status.as_u16(),
        detail: format!("node returned status {status} without details"),
        code: code::BAD_REQUEST.to_owned(),
        request: None,
        index: None,
        rejection: None,
    }
}
