//! Forwards writes that reach a worker node.
//!
//! The leader does not trust a worker to authenticate clients, or a compromised worker could act as an operator. So the
//! worker forwards the HTTP request, and the leader checks the token itself.

use axum::body::Body;
use axum::extract::Request;
use axum::http::header::{ACCEPT_ENCODING, CONNECTION, EXPECT, HOST, TRANSFER_ENCODING};
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use holdfast_client::wire::FORWARDED;
use holdfast_client::wire::problem::{Problem, code};
use holdfast_proto::node::NodeRole;

use crate::Api;
use crate::problem::Failure;

/// Whether the request must be forwarded to the leader. Drills are not, because they target the receiving node.
pub(crate) fn must_relay(api: &Api, request: &Request) -> bool {
    let is_worker = || {
        let state = api.parts().committed.state();
        let node = state.nodes.get(&api.parts().node);
        node.is_some_and(|node| node.spec.role == NodeRole::Worker)
    };
    !matches!(*request.method(), Method::GET | Method::HEAD)
        && !request.headers().contains_key(FORWARDED)
        && !request.uri().path().starts_with("/v1/drills/")
        && is_worker()
}

fn unavailable() -> Failure {
    let detail = "this worker cannot reach a leader; retry, or use another node";
    Failure::new(StatusCode::SERVICE_UNAVAILABLE, code::BUSY, detail)
}

fn leader_url(api: &Api, uri: &Uri) -> Result<String, Failure> {
    let (leader, state) = (api.parts().standing.leadership().leader, api.parts().committed.state());
    let leader = leader
        .and_then(|leader| state.nodes.get(&leader))
        .ok_or_else(unavailable)?;
    Ok(format!(
        "https://{}{}",
        leader.spec.address,
        uri.path_and_query().map_or("/", |path| path.as_str())
    ))
}

/// Forwards a WebSocket handshake to the leader, for a stream that ends by proposing a command.
pub(crate) async fn relay_upgrade(api: &Api, uri: &Uri, headers: &HeaderMap) -> Result<reqwest::Response, Failure> {
    let mut headers = headers.clone();
    headers.remove(HOST);
    headers.remove(ACCEPT_ENCODING);
    let request = api
        .parts()
        .peers
        .get(leader_url(api, uri)?)
        .headers(headers)
        .header(FORWARDED, "1");
    let response = request.send().await.map_err(|_| unavailable())?;
    let status = response.status();
    if status == StatusCode::SWITCHING_PROTOCOLS {
        return Ok(response);
    }
    let problem: Problem = response.json().await.map_err(|_| unavailable())?;
    Err(Failure::new(status, &problem.code, problem.detail))
}

/// Returns the leader's response.
pub(crate) async fn relay(api: &Api, request: Request) -> Result<Response, Failure> {
    let (parts, url) = (api.parts(), leader_url(api, request.uri())?);
    let (mut head, body) = request.into_parts();
    for name in [HOST, CONNECTION, EXPECT, TRANSFER_ENCODING, ACCEPT_ENCODING] {
        head.headers.remove(name);
    }
    head.headers.insert(FORWARDED, HeaderValue::from_static("1"));
    let body = reqwest::Body::wrap_stream(body.into_data_stream());
    match parts
        .peers
        .request(head.method, url)
        .headers(head.headers)
        .body(body)
        .send()
        .await
    {
        Ok(response) => {
            let (status, mut headers) = (response.status(), response.headers().clone());
            headers.remove(TRANSFER_ENCODING);
            Ok((status, headers, Body::from_stream(response.bytes_stream())).into_response())
        }
        Err(error) if error.is_connect() => Err(unavailable()),
        Err(_) => {
            let detail =
                "the connection to the leader broke and the request may take effect; retry with the same request id";
            Err(Failure::new(
                StatusCode::SERVICE_UNAVAILABLE,
                code::OUTCOME_UNKNOWN,
                detail,
            ))
        }
    }
}
