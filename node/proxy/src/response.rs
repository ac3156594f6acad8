//! The error responses and headers that the HTTP API and the console's proxy share.

use axum::Json;
use axum::extract::Request;
use axum::http::header::{CACHE_CONTROL, CONTENT_TYPE, RETRY_AFTER, WWW_AUTHENTICATE, X_CONTENT_TYPE_OPTIONS};
use axum::http::{HeaderValue, StatusCode};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use holdfast_client::wire::problem::{Problem, code};

/// Describes an error that does not come from the state machine.
pub fn problem(status: StatusCode, code: &str, detail: &str) -> Problem {
    // The detail may echo request data, so replace control characters to prevent terminal escape injection.
    let sanitize = |c: char| if c.is_control() { '\u{fffd}' } else { c };
    let detail = detail.chars().map(sanitize).collect();
    Problem {
        kind: format!("urn:holdfast:problem:{code}"),
        title: code.replace('-', " "),
        status: status.as_u16(),
        detail,
        code: code.to_owned(),
        request: None,
        index: None,
        rejection: None,
    }
}

/// Sends a problem document.
pub fn of_problem(problem: &Problem) -> Response {
    let status = StatusCode::from_u16(problem.status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    let mut response = (status, Json(problem)).into_response();
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/problem+json"));
    match status {
        StatusCode::UNAUTHORIZED => {
            headers.insert(WWW_AUTHENTICATE, HeaderValue::from_static("Bearer realm=\"holdfast\""));
        }
        StatusCode::TOO_MANY_REQUESTS if problem.code == code::QUEUE_FULL => {
            headers.insert(RETRY_AFTER, HeaderValue::from_static("60"));
        }
        StatusCode::SERVICE_UNAVAILABLE | StatusCode::TOO_MANY_REQUESTS => {
            headers.insert(RETRY_AFTER, HeaderValue::from_static("1"));
        }
        _ => {}
    }
    response
}

/// Disables MIME sniffing, and caching unless the handler sets `Cache-Control`.
pub async fn harden(request: Request, next: Next) -> Response {
    let mut response = next.run(request).await;
    let headers = response.headers_mut();
    headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    headers
        .entry(CACHE_CONTROL)
        .or_insert(HeaderValue::from_static("no-store"));
    response
}
