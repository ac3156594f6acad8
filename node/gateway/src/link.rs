//! Links: a host name for each of a lease's ports, served by every gateway.
//!
//! `host_name` finds the lease in this replica's state, `ticket` authenticates the visitor, and `browser` keeps other pages out. Each
//! request then gets a connection of its own to the port, through the lease's node. [`Loopback`] does the same on a user's machine.

pub mod ticket;

use std::sync::Arc;
use std::time::Duration;

use holdfast_base::env::{Clock, OsClock};
use holdfast_net::{Channel, Class};
use holdfast_proto::fields::Entity;
use holdfast_proto::id::{Fence, LeaseId, NodeId, TenantId, TokenId};
pub use holdfast_proxy::link::Loopback;
pub(crate) use holdfast_proxy::link::browser;
pub(crate) use holdfast_proxy::link::page::Page;
use holdfast_proxy::link::{forward, page};
use holdfast_storage::machine::State;
use hyper::header::{HOST, HeaderValue};
use hyper::{HeaderMap, Request, Response};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::auth::{may_use, valid_token};
use crate::context::{Context, TenantSlots};
use crate::headers::FORWARDED_FOR;
pub(crate) use crate::host_name::is_service_label;
pub use crate::host_name::{Domain, Owner, service_label};
use crate::upload::Upload;
use crate::upstream::{BUFFER_BYTES, Body, blocking, handshake};
use crate::{lock, tunnel};

/// Browsers accept a cookie with this prefix only from the host itself, so no sibling can plant one.
pub(crate) const COOKIE: &str = "__Host-holdfast-link";
/// Maximum open requests and WebSockets per tenant and node. Public links are counted separately, so that anonymous
/// visitors cannot lock the tenant out.
const CONNECTIONS_MAX: usize = 512;
/// Maximum concurrent connection attempts per tenant. Each blocks a thread for seconds if the workload's backlog is
/// full.
const DIALS_MAX: usize = 8;
/// How long a rejected request waits for this replica to catch up.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);
/// Time for another node to connect to the port.
const RELAY_TIMEOUT: Duration = Duration::from_secs(8);
/// How often an open connection checks its token and its lease.
const ACCESS_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// A link and its caller's credentials. Also the first frame sent to the lease's node.
#[derive(Clone, Serialize, Deserialize)]
struct LinkRequest {
    /// The first label of the host name.
    label: String,
    /// The access token that the cookie represents.
    token: Option<TokenId>,
    cookie: Option<String>,
}

/// A link's current destination.
#[derive(PartialEq, Eq)]
struct Target {
    tenant: TenantId,
    lease: LeaseId,
    node: NodeId,
    fence: Fence,
    port: u16,
    public: bool,
}

impl Target {
    fn tenant_semaphore(&self, slots: &TenantSlots, size: usize) -> Arc<Semaphore> {
        let (key, new) = ((self.tenant.clone(), self.public), || Arc::new(Semaphore::new(size)));
        lock(slots).entry(key).or_insert_with(new).clone()
    }
}

/// Verifies a host's session cookie and returns its access token's ID.
pub(crate) fn signed_in(context: &Context, label: &str, cookie: &str) -> Option<TokenId> {
    let key = |token| Some(valid_token(&context.parts.source.state(), token)?.secret);
    ticket::holder(context.ca.get()?, label, cookie, OsClock.wall_ms(), key)
}

impl LinkRequest {
    fn target(&self, state: &State) -> Result<Target, Page> {
        let (owner, port) = Owner::find(state, &self.label).ok_or(Page::Unknown)?;
        let gone = if owner.is_workspace { Page::Stopped } else { Page::Ended };
        let lease = owner.lease.filter(|lease| lease.end_reason().is_none()).ok_or(gone)?;
        let mut ports = state.lease_fields(lease.id()).ports.iter().flatten();
        let public = ports.find(|linked| linked.port == port).ok_or(Page::Unknown)?.public;
        let is_entitled = self
            .token
            .is_some_and(|token| may_use(state, token, owner.tenant, || Entity::Lease(lease.id())));
        if !public && !is_entitled {
            return Err(Page::SignedOut);
        }
        let placement = lease
            .placement
            .as_ref()
            .filter(|placement| placement.attempt_runs() && lease.keeps_placement());
        let node = placement.and_then(|placement| Some(placement.members.first()?.allocation.node));
        let (node, fence) = node.zip(lease.checkpoint_fence()).ok_or(Page::Waiting)?;
        let (tenant, lease) = (owner.tenant.clone(), lease.id());
        Ok(Target {
            tenant,
            lease,
            node,
            fence,
            port,
            public,
        })
    }
}

/// Returns the label of the link or service host that a request is for, if it is for one.
pub(crate) fn host_label(context: &Context, headers: &HeaderMap) -> Option<String> {
    Domain::of(&context.parts.config)?.label_in(headers.get(HOST)?.to_str().ok()?)
}

pub(crate) async fn serve(
    context: &Arc<Context>,
    client: &HeaderValue,
    label: String,
    mut request: Request<Upload>,
) -> Response<Body> {
    if let Some(ticket) = browser::ticket(request.uri()) {
        return sign_in(context, &label, ticket).await;
    }
    request.headers_mut().insert(FORWARDED_FOR, client.clone());
    handle(context, label, request).await.unwrap_or_else(Page::response)
}

pub(crate) async fn sign_in(context: &Context, label: &str, ticket: &str) -> Response<Body> {
    let redeem = || {
        let key = |token| Some(valid_token(&context.parts.source.state(), token)?.secret);
        let cookie = context
            .ca
            .get()
            .and_then(|ca| ticket::redeem(ca, label, ticket, OsClock.wall_ms(), key));
        cookie.ok_or(Page::SignedOut)
    };
    let (cookie, age_s) = (
        retry_after_catch_up(context, redeem).await.ok(),
        ticket::COOKIE_LIFE_MS / 1_000,
    );
    page::home(cookie.map(|value| format!("{COOKIE}={value}; Secure; Max-Age={age_s}")))
}

/// Retries a failed lookup after this replica catches up, so that a new lease or token works on every node at once.
async fn retry_after_catch_up<T>(context: &Context, mut lookup: impl FnMut() -> Result<T, Page>) -> Result<T, Page> {
    if let Ok(found) = lookup() {
        return Ok(found);
    }
    drop(tokio::time::timeout(CATCH_UP_TIMEOUT, context.parts.linearize.linearize()).await);
    lookup()
}

/// Authorizes a request and takes a connection slot. `is_verified` means that a voter-eligible node has already
/// verified the cookie.
async fn admit(
    context: &Context,
    link_request: &mut LinkRequest,
    is_verified: bool,
) -> Result<(Target, OwnedSemaphorePermit), Page> {
    let lookup = || {
        if !is_verified {
            link_request.token = link_request
                .cookie
                .as_ref()
                .and_then(|cookie| signed_in(context, &link_request.label, cookie));
        }
        link_request.target(&context.parts.source.state())
    };
    let target = retry_after_catch_up(context, lookup).await?;
    let own = target.tenant_semaphore(&context.link_slots, CONNECTIONS_MAX);
    Ok((target, own.try_acquire_owned().map_err(|_| Page::Busy)?))
}

async fn handle(context: &Arc<Context>, label: String, request: Request<Upload>) -> Result<Response<Body>, Page> {
    let cookie = browser::cookie(request.headers(), COOKIE).map(str::to_owned);
    let mut link_request = LinkRequest {
        label,
        token: None,
        cookie,
    };
    let (target, slot) = admit(context, &mut link_request, false).await?;
    let public = target.public;
    if !public {
        browser::check_origin(&request, "https")?;
    }
    let (ours, theirs) = tokio::io::duplex(BUFFER_BYTES);
    if target.node == context.parts.node {
        let workload = dial(context, &target).await?;
        tokio::spawn(bridge(context.clone(), link_request, (target, slot), theirs, workload));
    } else {
        let opened = tokio::time::timeout(RELAY_TIMEOUT, relay(context, link_request.clone(), target.node)).await;
        let workload = tunnel::open(opened.ok().flatten().ok_or(Page::Waiting)??);
        tokio::spawn(bridge(context.clone(), link_request, (target, slot), theirs, workload));
    }
    let mut sender = handshake(ours).await.map_err(|_| Page::Failed)?;
    forward::exchange(&mut sender, request, "https", public).await
}

async fn dial(context: &Context, target: &Target) -> Result<TcpStream, Page> {
    let (connect, &Target { lease, fence, port, .. }) = (context.parts.connect.clone(), target);
    let permit = target.tenant_semaphore(&context.link_dials, DIALS_MAX).acquire_owned();
    let permit = tokio::time::timeout(RELAY_TIMEOUT / 2, permit)
        .await
        .map_err(|_| Page::Busy)?;
    let connecting = blocking(move || {
        // The thread outlasts a visitor who leaves.
        let _permit = permit;
        connect(lease, fence, port)
    });
    let connected = connecting.await.and_then(|stream| {
        // A template's Unix socket has no such option.
        let _ = stream.set_nodelay(true);
        stream.set_nonblocking(true).and_then(|()| TcpStream::from_std(stream))
    });
    connected.map_err(|error| match error.kind() {
        // The port's template has failed.
        std::io::ErrorKind::ConnectionAborted => Page::Crashing,
        _ => Page::Starting,
    })
}

/// Asks the lease's node for a connection to the port. `None` if that node does not respond.
async fn relay(context: &Context, mut link_request: LinkRequest, node: NodeId) -> Option<Result<Channel, Page>> {
    // The lease's node could keep the cookie and replay it after a migration. Only a worker, whose own check is not
    // trusted, sends it.
    link_request
        .cookie
        .take_if(|_| context.parts.source.state().may_vote(context.parts.node));
    let mut channel = context.parts.transport.open(node, Class::Gateway).await.ok()?;
    channel
        .sink
        .send(serde_json::to_vec(&link_request).ok()?.into())
        .await
        .ok()?;
    let problem: Option<Page> = serde_json::from_slice(&channel.source.next().await.ok()??).ok()?;
    Some(problem.map_or(Ok(channel), Err))
}

/// Serves another node's [`relay`].
pub(crate) async fn accept(context: &Arc<Context>, from: NodeId, first: &[u8], mut channel: Channel) -> Option<()> {
    let mut link_request: LinkRequest = serde_json::from_slice(first).ok()?;
    let is_verified = context.parts.source.state().may_vote(from);
    let connected = match admit(context, &mut link_request, is_verified).await {
        Ok(admitted) => dial(context, &admitted.0).await.map(|workload| (admitted, workload)),
        Err(page) => Err(page),
    };
    let reply = serde_json::to_vec(&connected.as_ref().err()).ok()?;
    channel.sink.send(reply.into()).await.ok()?;
    let Ok((admitted, workload)) = connected else {
        return channel.sink.finish().await.ok();
    };
    bridge(context.clone(), link_request, admitted, tunnel::open(channel), workload).await;
    Some(())
}

/// Copies bytes while the caller stays authorized and the target is unchanged, so that a revocation or migration ends
/// streams and WebSockets.
async fn bridge(
    context: Arc<Context>,
    link_request: LinkRequest,
    (target, _slot): (Target, OwnedSemaphorePermit),
    visitor: impl AsyncRead + AsyncWrite,
    workload: impl AsyncRead + AsyncWrite,
) {
    let ended = async {
        while link_request.target(&context.parts.source.state()).as_ref() == Ok(&target) {
            tokio::time::sleep(ACCESS_CHECK_INTERVAL).await;
        }
    };
    tokio::select! {
        () = forward::splice(visitor, workload) => {}
        () = ended => {}
    }
}
