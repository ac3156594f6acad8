//! Grants replace the caller's token when a request for a lease's logs, files or terminal is forwarded to another node.
//!
//! A node that may vote sends the grant to the lease's node over their mutually authenticated connection. The HTTP
//! request then presents the grant's secret, which is valid once, on that node, for that lease. Workers obtain grants
//! through a voter.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use axum::extract::Request;
use axum::http::header::AUTHORIZATION;
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode};
use holdfast_client::wire::FORWARDED;
use holdfast_net::Class;
use holdfast_proto::frame;
use holdfast_proto::id::{LeaseId, NodeId, TokenId};
use holdfast_proto::node::NodeStatus;
use holdfast_proto::version;
use serde::{Deserialize, Serialize};

use super::{Caller, authenticate, bearer_token, remaining_validity, state_with};
use crate::Api;
use crate::problem::Failure;

/// Frame kind of a [`Message`].
#[doc(hidden)]
pub const KIND: u16 = frame::kind::NODE + 0xb1;

const SCHEME: &str = "Grant ";
/// Lifetime of an unused grant. A stream opened with it lasts as long as the caller's token.
const TTL_MS: u64 = 30_000;
/// Time for one node to respond.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Serialize, Deserialize)]
pub(crate) enum Message {
    /// To the lease's node, which responds with the grant's secret.
    Issue { token: TokenId, lease: LeaseId },
    /// From a worker to a voter, which responds with the secret of a grant on `node`.
    Delegate {
        authorization: String,
        node: NodeId,
        lease: LeaseId,
    },
}

struct Grant {
    token: TokenId,
    lease: LeaseId,
    until_ms: u64,
}

/// The unused grants on this node, by secret.
#[derive(Default)]
pub(crate) struct Grants(Mutex<BTreeMap<String, Grant>>);

impl Grants {
    fn current(&self, now_ms: u64) -> MutexGuard<'_, BTreeMap<String, Grant>> {
        let mut grants = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        grants.retain(|_, grant| now_ms < grant.until_ms);
        grants
    }
}

async fn call(api: &Api, node: NodeId, message: &Message, timeout: Duration) -> Option<String> {
    let request = frame::encode_payload(KIND, &serde_json::to_vec(message).ok()?);
    let calling = api.peers.transport.get()?.call(node, Class::Control, request);
    String::from_utf8(tokio::time::timeout(timeout, calling).await.ok()?.ok()?.into()).ok()
}

/// Returns the `Authorization` to send to a lease's node in place of the caller's; `None` if that node cannot be reached.
pub(crate) async fn exchange(
    api: &Api,
    authorization: &HeaderValue,
    node: NodeId,
    lease: LeaseId,
) -> Option<HeaderValue> {
    let (me, state) = (api.parts().node, api.parts().committed.state());
    // Nodes of earlier releases do not support grants.
    if state.cluster.level < version::TENANCY {
        return Some(authorization.clone());
    }
    let mut secret = None;
    if state.may_vote(me) {
        secret = issue(api, authorization, node, lease).await;
    } else {
        let authorization = authorization.to_str().ok()?.to_owned();
        let message = Message::Delegate {
            authorization,
            node,
            lease,
        };
        for voter in state
            .cluster
            .voters
            .iter()
            .filter(|voter| state.status_of(**voter) == NodeStatus::Ready)
        {
            secret = call(api, *voter, &message, 3 * CALL_TIMEOUT).await;
            if secret.is_some() {
                break;
            }
        }
    }
    HeaderValue::try_from(format!("{SCHEME}{}", secret?)).ok()
}

async fn issue(api: &Api, authorization: &HeaderValue, node: NodeId, lease: LeaseId) -> Option<String> {
    let bearer = bearer_token(&HeaderMap::from_iter([(AUTHORIZATION, authorization.clone())])).ok()?;
    issue_for(api, authenticate(api, &bearer).await.ok()?.token, node, lease).await
}

/// Like [`exchange`], for a caller that this node has authenticated by an SSH key. The lease's node rejects the request
/// if it comes from a worker.
pub(crate) async fn issue_header(api: &Api, token: TokenId, node: NodeId, lease: LeaseId) -> Option<HeaderValue> {
    HeaderValue::try_from(format!("{SCHEME}{}", issue_for(api, token, node, lease).await?)).ok()
}

async fn issue_for(api: &Api, token: TokenId, node: NodeId, lease: LeaseId) -> Option<String> {
    if node == api.parts().node {
        return Some(store(api, token, lease));
    }
    let message = Message::Issue { token, lease };
    match call(api, node, &message, CALL_TIMEOUT).await {
        // The connection may date from before the node's restart.
        None => call(api, node, &message, CALL_TIMEOUT).await,
        secret => secret,
    }
}

fn store(api: &Api, token: TokenId, lease: LeaseId) -> String {
    let (entropy, now_ms) = (&api.parts().entropy, api.parts().clock.boot_ms());
    let secret = format!("{:016x}{:016x}", entropy.random_u64(), entropy.random_u64());
    let until_ms = now_ms + TTL_MS;
    api.grants
        .current(now_ms)
        .insert(secret.clone(), Grant { token, lease, until_ms });
    secret
}

/// Handles another node's message. Workers are not trusted, so they must present the caller's token.
pub(crate) async fn respond(api: &Api, from: NodeId, message: Message) -> Option<String> {
    match message {
        Message::Issue { token, lease } => api
            .parts()
            .committed
            .state()
            .may_vote(from)
            .then(|| store(api, token, lease)),
        Message::Delegate {
            authorization,
            node,
            lease,
        } => issue(api, &authorization.parse().ok()?, node, lease).await,
    }
}

/// Returns the lease of a forwarded request for logs, files or a terminal, or the volume ID of a forwarded copy.
fn lease_of(request: &Request) -> Option<LeaseId> {
    let (collection, rest) = request.uri().path().strip_prefix("/v1/")?.split_once('/')?;
    let (lease, part) = rest.split_once('/')?;
    let is_granted = matches!(
        (collection, part),
        ("leases", "logs" | "files" | "connect") | ("volumes", "import" | "files")
    );
    let is_relayed = request.method() == Method::GET && request.headers().contains_key(FORWARDED);
    (is_relayed && is_granted).then(|| lease.parse().ok())?
}

/// Whether an authenticated request came with a grant, and so from a node.
pub(crate) fn is_present(headers: &HeaderMap) -> bool {
    headers
        .get(AUTHORIZATION)
        .is_some_and(|value| value.as_bytes().starts_with(SCHEME.as_bytes()))
}

/// Consumes the request's grant, if any, and returns the token that it represents.
pub(super) fn take(api: &Api, request: &Request) -> Option<Result<TokenId, Failure>> {
    let secret = request
        .headers()
        .get(AUTHORIZATION)?
        .to_str()
        .ok()?
        .strip_prefix(SCHEME)?;
    let grant = api.grants.current(api.parts().clock.boot_ms()).remove(secret);
    let grant = grant.filter(|grant| Some(grant.lease) == lease_of(request));
    Some(grant.map(|grant| grant.token).ok_or_else(invalid))
}

/// Returns the caller behind a grant, if their token is still valid.
pub(super) async fn caller(api: &Api, token: TokenId) -> Result<Caller, Failure> {
    let state = state_with(api, token).await;
    let caller = state.access_tokens.get(&token).map(|access| Caller::of(access));
    let now = super::token_time(api);
    caller
        .filter(|caller| remaining_validity(&state, caller, now).is_some())
        .ok_or_else(invalid)
}

fn invalid() -> Failure {
    Failure::new(
        StatusCode::UNAUTHORIZED,
        "token-unknown",
        "the grant is not valid for this request",
    )
}
