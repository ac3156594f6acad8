//! Forwards requests that only another node can serve.
//!
//! Connections use TLS verified against the cluster CA, and a grant replaces the caller's token. The other node checks
//! the caller's permissions itself. A request is forwarded at most once.

use std::time::Duration;

use axum::http::header::ACCEPT;
use axum::http::header::{AUTHORIZATION, CONNECTION, SEC_WEBSOCKET_KEY, SEC_WEBSOCKET_VERSION, UPGRADE};
use axum::http::{HeaderMap, HeaderValue, StatusCode, Uri};
use holdfast_base::join::JoinRequest;
use holdfast_client::wire::FORWARDED;
use holdfast_client::wire::problem::{Problem, code};
use holdfast_proto::id::NodeId;
use holdfast_proto::id::{Epoch, LeaseId};
use holdfast_proto::node::NodeStatus;
pub use holdfast_proxy::upstream::peers;
use holdfast_storage::machine::state::Lease;
use reqwest::RequestBuilder;

use crate::Api;
use crate::auth::grant;
use crate::problem::Failure;

/// Timeout for a voter to commit a join and sign the certificate.
const JOIN_TIMEOUT: Duration = Duration::from_secs(8);

/// Builds a join request to a voter. Its timeout does not exceed the joining node's.
pub fn admission(peers: &reqwest::Client, address: &str, request: &JoinRequest) -> RequestBuilder {
    let url = format!("https://{address}/v1/join");
    peers
        .post(url)
        .header(FORWARDED, "1")
        .timeout(JOIN_TIMEOUT)
        .json(request)
}

/// Builds a request for a rank's log on the node that wrote it.
pub fn member_log(
    peers: &reqwest::Client,
    address: &str,
    lease: LeaseId,
    rank: u32,
    epoch: Epoch,
    position: u64,
    follow: bool,
) -> RequestBuilder {
    let after = format!("{rank}:{epoch}:{position}");
    let url = format!(
        "https://{address}/v1/leases/{lease}/logs?rank={rank}&epoch={epoch}&after={after}&follow={follow}&consistency=stale"
    );
    peers
        .get(url)
        .header(FORWARDED, "1")
        .header(ACCEPT, "application/x-ndjson")
}

/// Timeout for the other node's response headers.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(8);

/// The node that runs or last ran a rank of a lease.
pub(crate) fn node_of(lease: &Lease, rank: u32) -> Result<NodeId, Failure> {
    let id = lease.id();
    let Some(placement) = &lease.placement else {
        return Err(Failure::new(
            StatusCode::NOT_FOUND,
            "file-unknown",
            format!("{id} has not started"),
        ));
    };
    let member = placement.members.iter().find(|member| member.allocation.rank == rank);
    let absent = || {
        Failure::bad_request(format!(
            "{id} has ranks 0 to {}",
            placement.members.len().saturating_sub(1)
        ))
    };
    member.map(|member| member.allocation.node).ok_or_else(absent)
}

/// Forwards a GET request or WebSocket handshake to another node, and propagates its error response.
pub(crate) async fn relay(
    api: &Api,
    node: NodeId,
    lease: LeaseId,
    uri: &Uri,
    headers: &HeaderMap,
) -> Result<reqwest::Response, Failure> {
    let path = uri.path_and_query().map_or("/", |path| path.as_str());
    get(api, node, lease, path, headers, None).await
}

/// Like [`relay`], for any path of the lease. `headers` authenticates the caller.
pub(crate) async fn get(
    api: &Api,
    node: NodeId,
    lease: LeaseId,
    path: &str,
    headers: &HeaderMap,
    body: Option<Vec<u8>>,
) -> Result<reqwest::Response, Failure> {
    let grant = async { grant::exchange(api, headers.get(AUTHORIZATION)?, node, lease).await };
    get_with(api, node, grant, path, headers, body).await
}

/// Like [`get`], authenticated by a grant.
pub(crate) async fn get_with(
    api: &Api,
    node: NodeId,
    grant: impl Future<Output = Option<HeaderValue>>,
    path: &str,
    headers: &HeaderMap,
    body: Option<Vec<u8>>,
) -> Result<reqwest::Response, Failure> {
    let target = api.parts().committed.state().nodes.get(&node).cloned();
    let label = target
        .as_ref()
        .map_or_else(|| node.to_string(), |target| target.spec.label.to_string());
    let unreachable = || {
        Failure::new(
            StatusCode::SERVICE_UNAVAILABLE,
            code::NODE_UNREACHABLE,
            format!("node {label} is unreachable"),
        )
    };
    let target = target.filter(|target| target.status == NodeStatus::Ready && !headers.contains_key(FORWARDED));
    let mut request = api.parts().peers.get(format!(
        "https://{}{path}",
        target.ok_or_else(unreachable)?.spec.address
    ));
    request = request.header(AUTHORIZATION, grant.await.ok_or_else(unreachable)?);
    for name in [CONNECTION, UPGRADE, SEC_WEBSOCKET_KEY, SEC_WEBSOCKET_VERSION] {
        if let Some(value) = headers.get(&name) {
            request = request.header(name, value);
        }
    }
    if let Some(body) = body {
        request = request.body(body);
    }
    let sent = tokio::time::timeout(RESPONSE_TIMEOUT, request.header(FORWARDED, "1").send()).await;
    let response = sent.ok().and_then(Result::ok).ok_or_else(unreachable)?;
    let status = response.status();
    if status.is_success() || status == StatusCode::SWITCHING_PROTOCOLS {
        return Ok(response);
    }
    let problem: Problem = response.json().await.map_err(|_| unreachable())?;
    Err(Failure::new(status, &problem.code, problem.detail))
}
