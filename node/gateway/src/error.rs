//! The gateway's own error responses, in the format that OpenAI clients expect.

use bytes::Bytes;
use hyper::header::{CONTENT_TYPE, HeaderValue, RETRY_AFTER, WWW_AUTHENTICATE};
use hyper::{Response, StatusCode};
use serde_json::{Value, json};

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Error {
    #[error("{0}")]
    Unauthorized(&'static str),
    #[error("this key or token may not call this service")]
    Forbidden,
    #[error(
        "this service does not allow requests from this origin; see `holdfast service update NAME --allow-origin ORIGIN`"
    )]
    Origin,
    #[error("unknown path; use a service's URL, or /v1/... with `model` in the body")]
    Path,
    #[error("there is no such service; see `holdfast service list`")]
    Service,
    #[error("no service has the name or model {0:?}; see GET /v1/models")]
    Model(String),
    #[error("`model` in the JSON body, form or query must name a service; or use the service's own URL or API key")]
    NoModel,
    #[error("no running service returned an object with this ID; name its service with `?model=NAME`")]
    Object,
    #[error("the request body exceeds {0} MiB")]
    TooLarge(u64),
    #[error("the request body arrives too slowly")]
    SlowBody,
    #[error("the request body is malformed or was cut off")]
    BrokenBody,
    #[error("this gateway has no room for another large request; retry, or use another gateway")]
    SpoolFull,
    #[error(
        "this gateway cannot catch up with the cluster to look up the key or service; retry, or use another gateway"
    )]
    Stale,
    #[error("every instance is at its concurrency limit")]
    Overloaded,
    #[error("this gateway has too many open requests without a key; retry, or send an API key")]
    AnonymousLimit,
    /// The rate, and the seconds until the next request is admitted.
    #[error("this API key is limited to {0} requests a minute; retry in {1} s")]
    KeyRate(u32, u16),
    #[error("this API key has used its budget of {0} tokens")]
    KeyBudget(u64),
    #[error("no instance is ready, and the queue is full")]
    QueueFull,
    #[error("no instance became ready in time; see `holdfast service show NAME`")]
    QueueTimeout,
    #[error("the service is not running: {0}")]
    NotRunning(String),
    #[error("the instance failed before it responded, and the request is not safe to repeat")]
    Upstream,
}

impl Error {
    /// The status, the code, and after how many seconds a retry may succeed.
    pub(crate) fn kind(&self) -> (StatusCode, &'static str, Option<u16>) {
        match self {
            Self::Unauthorized(_) => (StatusCode::UNAUTHORIZED, "invalid_api_key", None),
            Self::Forbidden => (StatusCode::FORBIDDEN, "forbidden", None),
            Self::Origin => (StatusCode::FORBIDDEN, "origin_not_allowed", None),
            Self::Path => (StatusCode::NOT_FOUND, "unknown_path", None),
            Self::Service => (StatusCode::NOT_FOUND, "service_not_found", None),
            Self::Model(_) => (StatusCode::NOT_FOUND, "model_not_found", None),
            Self::NoModel => (StatusCode::BAD_REQUEST, "model_missing", None),
            Self::Object => (StatusCode::NOT_FOUND, "object_not_found", None),
            Self::TooLarge(_) => (StatusCode::PAYLOAD_TOO_LARGE, "body_too_large", None),
            Self::SlowBody => (StatusCode::REQUEST_TIMEOUT, "body_timeout", None),
            Self::BrokenBody => (StatusCode::BAD_REQUEST, "body_malformed", None),
            Self::SpoolFull => (StatusCode::SERVICE_UNAVAILABLE, "gateway_full", Some(5)),
            Self::Stale => (StatusCode::SERVICE_UNAVAILABLE, "gateway_stale", Some(1)),
            Self::Overloaded | Self::AnonymousLimit => (StatusCode::TOO_MANY_REQUESTS, "overloaded", Some(1)),
            Self::KeyRate(_, seconds) => (StatusCode::TOO_MANY_REQUESTS, "rate_limit_exceeded", Some(*seconds)),
            Self::KeyBudget(_) => (StatusCode::TOO_MANY_REQUESTS, "insufficient_quota", None),
            Self::QueueFull => (StatusCode::SERVICE_UNAVAILABLE, "queue_full", Some(5)),
            Self::QueueTimeout => (StatusCode::SERVICE_UNAVAILABLE, "queue_timeout", Some(5)),
            Self::NotRunning(_) => (StatusCode::SERVICE_UNAVAILABLE, "service_not_running", Some(60)),
            Self::Upstream => (StatusCode::BAD_GATEWAY, "instance_failed", None),
        }
    }

    pub(crate) fn response(&self) -> Response<Bytes> {
        let (status, code, retry_after) = self.kind();
        let error =
            json!({ "message": self.to_string(), "type": "holdfast_gateway_error", "code": code, "param": null });
        let mut response = json_response(&json!({ "error": error }));
        *response.status_mut() = status;
        response
            .headers_mut()
            .extend(retry_after.map(|seconds| (RETRY_AFTER, HeaderValue::from(seconds))));
        if status == StatusCode::UNAUTHORIZED {
            response
                .headers_mut()
                .insert(WWW_AUTHENTICATE, HeaderValue::from_static("Bearer realm=\"holdfast\""));
        }
        response
    }
}

pub(crate) fn json_response(value: &Value) -> Response<Bytes> {
    let mut response = Response::new(value.to_string().into());
    response
        .headers_mut()
        .insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response
}
