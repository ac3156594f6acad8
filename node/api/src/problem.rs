//! API errors as `application/problem+json` responses, and the HTTP status of each rejection.
//!
//! All handlers and middleware report errors through [`Failure`]. If a command may still take effect, the code must be
//! `outcome-unknown`.

use axum::body::to_bytes;
use axum::extract::rejection::QueryRejection;
use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use holdfast_client::history::wording;
use holdfast_client::wire::problem::{Problem, code};
use holdfast_consensus::ReadError;
use holdfast_proto::customer::CustomerProblem;
use holdfast_proto::gate::GateProblem;
use holdfast_proto::id::{ParseIdError, RequestId};
use holdfast_proto::limits::TEXT_BYTES_MAX;
use holdfast_proto::rejection::Rejection;
use holdfast_proxy::response;

use crate::backend::HistoryError;
use crate::backend::JobError;

/// An API error, sent as a problem document.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Failure(Box<Problem>);

impl Failure {
    /// Creates an error that does not come from the state machine.
    pub fn new(status: StatusCode, code: &str, detail: impl Into<String>) -> Self {
        Self(Box::new(response::problem(status, code, &detail.into())))
    }

    /// Creates a 400 error for an invalid request.
    pub fn bad_request(detail: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, code::BAD_REQUEST, detail)
    }

    /// Creates a 403 error for a token that lacks permission.
    pub fn not_allowed(detail: impl Into<String>) -> Self {
        Self::new(StatusCode::FORBIDDEN, code::NOT_ALLOWED, detail)
    }

    /// Wraps a state machine rejection. `index` is its log index, or `None` if the API rejected the request before
    /// proposing it.
    pub fn rejected(rejection: Rejection, index: Option<u64>) -> Self {
        Self::rejected_in("", rejection, index)
    }

    /// Like [`Self::rejected`], with amounts in `currency`.
    pub(crate) fn rejected_in(currency: &str, rejection: Rejection, index: Option<u64>) -> Self {
        let code = match &rejection {
            Rejection::Customer { problem } => problem.code(),
            Rejection::Gate { problem } => problem.code(),
            other => other.code(),
        };
        let mut failure = Self::new(status_of(&rejection), code, wording::rejection(&rejection, currency));
        if matches!(
            rejection,
            Rejection::RequestTooOld { .. } | Rejection::RequestFromFuture { .. }
        ) {
            failure = failure.append_detail("; `holdfast cluster status` shows whether cluster time is wrong");
        }
        if rejection == CustomerProblem::OwnerOnly.into() {
            failure = failure
                .append_detail("; sharing excludes the owner's secrets, and spending by a member who has a limit");
        }
        failure.0.index = index;
        failure.0.rejection = Some(rejection);
        failure
    }

    /// Creates an `outcome-unknown` error: the command may or may not take effect.
    pub fn unknown(request: RequestId, reason: &str) -> Self {
        let detail = format!("the request may or may not take effect ({reason}); retry with the same request id");
        let mut failure = Self::new(StatusCode::SERVICE_UNAVAILABLE, code::OUTCOME_UNKNOWN, detail);
        failure.0.request = Some(request.to_string());
        failure
    }

    /// Appends text to the detail.
    #[must_use]
    pub fn append_detail(mut self, more: &str) -> Self {
        self.0.detail.push_str(more);
        self
    }

    /// Replaces the advice, which follows the first `; ` of a rejection's detail.
    pub(crate) fn replace_advice(mut self, advice: &str) -> Self {
        let cause = self.0.detail.split("; ").next().unwrap_or_default();
        self.0.detail = format!("{cause}; {advice}");
        self
    }

    /// Prepends text to the detail.
    pub(crate) fn prepend_detail(mut self, text: &str) -> Self {
        self.0.detail.insert_str(0, text);
        self
    }

    /// Replaces the first occurrence of `id` in the detail with `name`.
    pub(crate) fn replace_id(mut self, id: &str, name: &str) -> Self {
        self.0.detail = self.0.detail.replacen(id, name, 1);
        self
    }

    /// Returns the problem document.
    pub fn problem(&self) -> &Problem {
        &self.0
    }
}

impl IntoResponse for Failure {
    fn into_response(self) -> Response {
        response::of_problem(&self.0)
    }
}

/// Converts the plain-text rejections of axum's extractors, which name the parameter, into problem documents.
pub(crate) async fn normalize(response: Response) -> Response {
    let (status, kind) = (response.status(), response.headers().get(CONTENT_TYPE));
    if status.as_u16() < 400 || kind.is_some_and(|kind| !kind.as_bytes().starts_with(b"text/plain")) {
        return response;
    }
    let text = to_bytes(response.into_body(), TEXT_BYTES_MAX).await.unwrap_or_default();
    extractor_failure(status, &String::from_utf8_lossy(&text)).into_response()
}

fn extractor_failure(status: StatusCode, text: &str) -> Failure {
    let code = match status {
        StatusCode::PAYLOAD_TOO_LARGE => code::TOO_LARGE,
        _ if status.is_server_error() => code::INTERNAL,
        _ => code::BAD_REQUEST,
    };
    let detail = match text.strip_prefix("Failed to deserialize query string: ") {
        Some(cause) => match cause.split_once(": ") {
            Some((name, cause)) => format!("invalid query parameter `{name}`: {cause}"),
            None => format!("invalid query: {cause}"),
        },
        None if text.is_empty() => status.to_string(),
        None => text.to_owned(),
    };
    Failure::new(status, code, detail)
}

impl From<QueryRejection> for Failure {
    fn from(rejection: QueryRejection) -> Self {
        extractor_failure(rejection.status(), &rejection.body_text())
    }
}

impl From<ReadError> for Failure {
    fn from(error: ReadError) -> Self {
        let detail = format!(
            "no leader confirmed the read ({error}); retry, or read this node's possibly outdated state with `--stale` \
             (over HTTP, ?consistency=stale)"
        );
        Self::new(StatusCode::SERVICE_UNAVAILABLE, code::NOT_FRESH, detail)
    }
}

impl From<JobError> for Failure {
    fn from(error: JobError) -> Self {
        let (status, code) = match error {
            JobError::Invalid(_) => (StatusCode::UNPROCESSABLE_ENTITY, "job-invalid"),
            JobError::Malformed(detail) => return Self::bad_request(detail),
            JobError::Busy(_) => (StatusCode::TOO_MANY_REQUESTS, code::BUSY),
            JobError::OverQuota(_) => (StatusCode::UNPROCESSABLE_ENTITY, "storage-quota-exceeded"),
            JobError::NotFound(_) => (StatusCode::NOT_FOUND, "file-unknown"),
            JobError::Unavailable(_) => (StatusCode::SERVICE_UNAVAILABLE, "job-unavailable"),
        };
        Self::new(status, code, error.to_string())
    }
}

impl From<ParseIdError> for Failure {
    fn from(error: ParseIdError) -> Self {
        Self::bad_request(error.to_string())
    }
}

impl From<HistoryError> for Failure {
    fn from(error: HistoryError) -> Self {
        match error {
            HistoryError::Compacted { through } | HistoryError::Reset { through } => {
                let code = match error {
                    HistoryError::Reset { .. } => code::RESET,
                    _ => code::COMPACTED,
                };
                let mut failure = Self::new(StatusCode::GONE, code, error.to_string());
                failure.0.index = Some(through.index);
                failure
            }
            HistoryError::Failed { .. } => {
                Self::new(StatusCode::INTERNAL_SERVER_ERROR, code::INTERNAL, error.to_string())
            }
        }
    }
}

/// Maps a rejection to its HTTP status.
pub fn status_of(rejection: &Rejection) -> StatusCode {
    match rejection {
        Rejection::Customer { problem } => match **problem {
            CustomerProblem::ApplicationUnknown | CustomerProblem::MemberUnknown => StatusCode::NOT_FOUND,
            CustomerProblem::SignUpClosed
            | CustomerProblem::SignUpDomain
            | CustomerProblem::InvitationsOff
            | CustomerProblem::AdministratorOnly
            | CustomerProblem::OwnerOnly => StatusCode::FORBIDDEN,
            _ => StatusCode::CONFLICT,
        },
        Rejection::Gate { problem } => match **problem {
            GateProblem::NoArray(_) | GateProblem::NoTask(_) => StatusCode::NOT_FOUND,
            _ => StatusCode::CONFLICT,
        },
        Rejection::OriginNotAllowed { .. } => StatusCode::FORBIDDEN,
        Rejection::TokenExpired { .. }
        | Rejection::TokenUsed { .. }
        | Rejection::TokenWrongSecret { .. }
        | Rejection::TokenRevoked { .. }
        | Rejection::TokenWrongRole { .. } => StatusCode::FORBIDDEN,
        Rejection::NodeUnknown { .. }
        | Rejection::TokenUnknown { .. }
        | Rejection::TenantUnknown { .. }
        | Rejection::LeaseUnknown { .. }
        | Rejection::CheckpointUnknown { .. }
        | Rejection::ReservationUnknown { .. }
        | Rejection::SubscriptionUnknown { .. }
        | Rejection::ServiceUnknown { .. }
        | Rejection::VolumeUnknown { .. }
        | Rejection::WebhookUnknown { .. } => StatusCode::NOT_FOUND,
        Rejection::AccountBlocked { .. } => StatusCode::PAYMENT_REQUIRED,
        Rejection::NodeRemoved { .. } => StatusCode::GONE,
        Rejection::OutOfRange { .. }
        | Rejection::ModelUnknown { .. }
        | Rejection::CannotFit { .. }
        | Rejection::FieldUnexpected { .. }
        | Rejection::NodesUneven { .. }
        | Rejection::NodesTooFew { .. }
        | Rejection::FabricTooSmall { .. }
        | Rejection::PriceUnknown { .. }
        | Rejection::RequestTooOld { .. }
        | Rejection::RequestFromFuture { .. } => StatusCode::UNPROCESSABLE_ENTITY,
        _ => StatusCode::CONFLICT,
    }
}

released_names!(problem);

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use holdfast_proto::id::LeaseId;

    use super::*;

    #[test]
    fn rejection_includes_code_index_and_values() {
        let failure = Failure::rejected(
            Rejection::LeaseUnknown {
                lease: LeaseId::from_index(4),
            },
            Some(9),
        );
        let json = serde_json::to_value(failure.problem()).unwrap();
        assert_eq!(json["code"], "lease-unknown");
        assert_eq!(json["status"], 404);
        assert_eq!(json["index"], 9);
        assert_eq!(json["rejection"]["lease"], "lease-4");
        assert!(json["detail"].as_str().unwrap().contains("holdfast lease list"));
    }

    #[test]
    fn spending_limit_is_shown_in_its_currency() {
        let rejection = Rejection::SpendQuotaExceeded {
            tenant: "ada".parse().unwrap(),
            asked_micros: 300_000_000,
            left_micros: 0,
        };
        let failure = Failure::rejected_in("JPY", rejection, None);
        let detail = &failure.problem().detail;
        assert!(detail.starts_with("300 JPY per hour requested, 0 JPY left"), "{detail}");
    }

    #[test]
    fn unknown_outcome_includes_the_request_id() {
        let request = RequestId {
            client_ms: 5,
            random: 6,
        };
        let failure = Failure::unknown(request, "no leader");
        assert_eq!(failure.problem().request.as_deref(), Some("5-0000000000000006"));
        assert_eq!(failure.problem().status, 503);
    }
}
