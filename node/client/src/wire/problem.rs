//! Errors as RFC 9457 problem documents.

use holdfast_proto::rejection::Rejection;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// An error response.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Problem {
    /// `urn:holdfast:problem:` and the code.
    #[serde(rename = "type")]
    pub kind: String,
    /// A summary, the same for all problems with this code.
    pub title: String,
    /// HTTP status.
    pub status: u16,
    /// The cause and the next step.
    pub detail: String,
    /// Stable error code, from the state machine or the API layer.
    pub code: String,
    /// The request id to retry with, when the outcome is unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request: Option<String>,
    /// Log index at which the command was rejected.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub index: Option<u64>,
    /// The rejection with its values.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<Object>)]
    pub rejection: Option<Rejection>,
}

/// Error codes of the API layer. The state machine's are in `Rejection::CODES`.
pub mod code {
    /// The request is invalid for this endpoint.
    pub const BAD_REQUEST: &str = "bad-request";
    /// The body exceeds the size limit.
    pub const TOO_LARGE: &str = "too-large";
    /// The request has no token.
    pub const TOKEN_MISSING: &str = "token-missing";
    /// The token cannot be parsed.
    pub const TOKEN_MALFORMED: &str = "token-malformed";
    /// The token's role does not allow this.
    pub const NOT_ALLOWED: &str = "not-allowed";
    /// There is no such endpoint.
    pub const NO_SUCH_PATH: &str = "no-such-path";
    /// The endpoint does not support this method.
    pub const METHOD_NOT_ALLOWED: &str = "method-not-allowed";
    /// The node is not being drained.
    pub const NOT_DRAINED: &str = "not-drained";
    /// The command needs a higher cluster version; some node still runs an older release.
    pub const LEVEL_TOO_LOW: &str = "level-too-low";
    /// The request id is older than the deduplication window. An earlier attempt may still have taken effect.
    pub const REQUEST_TOO_OLD: &str = "request-too-old";
    /// The command may or may not have taken effect; retry with the same request id.
    pub const OUTCOME_UNKNOWN: &str = "outcome-unknown";
    /// The node could not serve a linearizable read.
    pub const NOT_FRESH: &str = "not-fresh";
    /// Too many requests are being served.
    pub const BUSY: &str = "busy";
    /// The tenant has reached its limit of queued leases.
    pub const QUEUE_FULL: &str = "queue-full";
    /// The request exceeded the server's timeout.
    pub const TIMED_OUT: &str = "timed-out";
    /// Retention has deleted the requested events. The response has the cursor to resume after.
    pub const COMPACTED: &str = "compacted";
    /// This node skipped the requested events by installing a snapshot; another may have them. The response has the
    /// cursor to resume after on this node.
    pub const RESET: &str = "reset";
    /// The cursor is past the end of the committed log.
    pub const CURSOR_FROM_FUTURE: &str = "cursor-from-future";
    /// The `cursor` of a list is not the `next` of one of its pages.
    pub const CURSOR_INVALID: &str = "cursor-invalid";
    /// The cursor belongs to another cluster.
    pub const OTHER_CLUSTER: &str = "other-cluster";
    /// An earlier attempt of this request created the token, and its secret was lost with that response.
    pub const SECRET_LOST: &str = "secret-lost";
    /// The workload's log is unavailable: its node is gone, or it never started.
    pub const LOG_ABSENT: &str = "log-absent";
    /// The node that has the data is unreachable.
    pub const NODE_UNREACHABLE: &str = "node-unreachable";
    /// This node cannot serve the request, but another can.
    pub const NOT_HERE: &str = "not-here";
    /// Failover drills are disabled on this node.
    pub const DRILLS_OFF: &str = "drills-off";
    /// The node is not the leader in the given term.
    pub const NOT_LEADING: &str = "not-leading";
    /// An internal error.
    pub const INTERNAL: &str = "internal";
}
