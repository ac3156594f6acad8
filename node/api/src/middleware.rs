//! Middleware for all requests: timeouts, metrics and common response headers.

use std::time::Duration;

use axum::extract::{MatchedPath, Request, State};
use axum::http::header::CONTENT_SECURITY_POLICY;
use axum::http::{HeaderValue, Method, StatusCode};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use holdfast_base::env::OsClock;
use holdfast_client::wire::problem::code;
use holdfast_client::wire::{NODES, SERVED_BY};
pub use holdfast_proxy::response::harden;
use holdfast_storage::machine::state::State as Machine;

use crate::Api;
use crate::problem::Failure;

/// Maximum voter addresses in a response header.
const NODES_NAMED_MAX: usize = 7;
/// Blocks scripts and forms and gives the page an opaque origin. Saving and printing still work.
const SANDBOX: &str = "sandbox allow-downloads allow-modals; frame-ancestors 'none'";

/// Applies the request timeout, records metrics, and adds headers that identify this node and the voters.
pub async fn instrument(State(api): State<Api>, request: Request, next: Next) -> Response {
    let path = request
        .extensions()
        .get::<MatchedPath>()
        .map_or("none", MatchedPath::as_str)
        .to_owned();
    let method = request.method().clone();
    let started_us = OsClock.boot_us();
    let mut response = serve(&api, request, next).await;
    let latency = Duration::from_micros(OsClock.boot_us().saturating_sub(started_us));
    api.histograms.observe_request(&method, &path, latency);
    api.requests.count(&method, &path, response.status());

    let parts = api.parts();
    let headers = response.headers_mut();
    if let Ok(value) = HeaderValue::from_str(&parts.node.to_string()) {
        headers.insert(SERVED_BY, value);
    }
    if response.status() != StatusCode::UNAUTHORIZED
        && path.starts_with("/v1/")
        && let Ok(value) = HeaderValue::from_str(&voters_header(&parts.committed.state()))
    {
        response.headers_mut().insert(NODES, value);
    }
    response
}

async fn serve(api: &Api, request: Request, next: Next) -> Response {
    let is_write = request.method() != Method::GET;
    match tokio::time::timeout(api.limits().request_timeout, next.run(request)).await {
        Ok(response) => response,
        Err(_) => {
            let detail = match is_write {
                true => "request timed out and may still take effect; retry with the same request id",
                false => "request timed out",
            };
            let code = if is_write {
                code::OUTCOME_UNKNOWN
            } else {
                code::TIMED_OUT
            };
            Failure::new(StatusCode::GATEWAY_TIMEOUT, code, detail).into_response()
        }
    }
}

/// Keeps a response from acting as a page of the console's origin: logs and files are written by tenants.
#[doc(hidden)]
pub async fn sandbox(request: Request, next: Next) -> Response {
    let mut response = next.run(request).await;
    let headers = response.headers_mut();
    // Browsers enforce every policy, so an endpoint's own, such as the invoice's, cannot lift the sandbox.
    let deny_all = HeaderValue::from_static("default-src 'none'");
    headers.entry(CONTENT_SECURITY_POLICY).or_insert(deny_all);
    headers.append(CONTENT_SECURITY_POLICY, HeaderValue::from_static(SANDBOX));
    response
}

/// Returns the error for a node at its concurrency limit.
pub(crate) fn busy() -> Failure {
    let detail = "too many concurrent requests on this node; retry, or use another node";
    Failure::new(StatusCode::SERVICE_UNAVAILABLE, code::BUSY, detail)
}

/// Returns the voters' addresses.
pub(crate) fn voters(state: &Machine) -> impl Iterator<Item = String> + '_ {
    let voters = state.cluster.voters.iter().filter_map(|id| state.nodes.get(id));
    voters.take(NODES_NAMED_MAX).map(|node| node.spec.address.to_string())
}

fn voters_header(state: &Machine) -> String {
    voters(state).collect::<Vec<_>>().join(",")
}

released_names!(middleware);
