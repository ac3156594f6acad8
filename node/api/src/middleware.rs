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
use holdfast_proto::node::{NodeRole, NodeStatus};
pub use holdfast_proxy::response::harden;
use holdfast_storage::machine::state::State as Machine;

use crate::Api;
use crate::problem::Failure;

/// As many addresses as a client remembers.
const NODES_NAMED_MAX: usize = 16;
/// Blocks scripts and forms and gives the page an opaque origin. Saving and printing still work.
const SANDBOX: &str = "sandbox allow-downloads allow-modals; frame-ancestors 'none'";

/// Applies the request timeout, records metrics, and adds headers that identify this node and the replicas.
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
        && let Ok(value) = HeaderValue::from_str(&replicas(&parts.committed.state()).join(","))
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

/// Returns the addresses for clients: the voters, and then the nodes that may replace them before the client is next used.
pub(crate) fn replicas(state: &Machine) -> Vec<String> {
    let mut all = Vec::from_iter(voters(state));
    for is_ready in [true, false] {
        let others = state.present_nodes().filter(|node| {
            node.spec.role != NodeRole::Worker
                && (node.status == NodeStatus::Ready) == is_ready
                && !state.cluster.voters.contains(&node.spec.node)
        });
        let room = NODES_NAMED_MAX - all.len();
        all.extend(others.take(room).map(|node| node.spec.address.to_string()));
    }
    all
}

released_names!(middleware);
