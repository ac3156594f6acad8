//! Requests to an instance on another node, over the cluster's mutually authenticated QUIC connections.
//!
//! Each request has its own channel. The instance's node admits the request before it is sent as HTTP/1.1. This costs a
//! round trip, but if that node has just died, the request is known to be unsent and safe to retry.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use holdfast_base::env::{Clock, OsClock};
use holdfast_net::{Channel, Class, Service};
use holdfast_proto::id::{LeaseId, NodeId};
use holdfast_storage::machine::service::Phase;
use http_body_util::BodyExt;
use hyper::Request;
use hyper::body::Incoming;
use hyper::client::conn::http1::SendRequest;
use hyper::server::conn::http1::Builder;
use hyper::service::service_fn;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;

use crate::context::Context;
use crate::upstream::{BUFFER_BYTES, Body, DispatchError, handshake};
use crate::{link, lock, response, tunnel};

/// Another instance is tried after this long.
const ADMIT_TIMEOUT: Duration = Duration::from_secs(1);
/// Follows the lease in the first frame of an anonymous request.
const ANONYMOUS: &str = " anonymous";
const ADMITTED: &[u8] = b"admitted";
const BUSY: &[u8] = b"busy";
const UNREACHABLE: &[u8] = b"unreachable";

/// Returns a connection for one request that the instance's node has admitted.
pub(crate) async fn open(
    context: &Context,
    node: NodeId,
    lease: LeaseId,
    is_anonymous: bool,
) -> Result<SendRequest<Body>, DispatchError> {
    let admission = async {
        let mut channel = context.parts.transport.open(node, Class::Gateway).await.ok()?;
        let suffix = if is_anonymous { ANONYMOUS } else { "" };
        channel.sink.send(format!("{lease}{suffix}").into()).await.ok()?;
        Some((channel.source.next().await.ok()??, channel))
    };
    match tokio::time::timeout(ADMIT_TIMEOUT, admission).await {
        Ok(Some((reply, channel))) if reply == ADMITTED => handshake(tunnel::open(channel))
            .await
            .map_err(|_| DispatchError::Unreachable),
        Ok(Some((reply, _))) if reply == BUSY => Err(DispatchError::Busy),
        _ => Err(DispatchError::Unreachable),
    }
}

/// Serves other nodes' gateways: their requests as channels, and their load reports and wake-ups as calls.
pub(crate) struct Responder(pub(crate) Arc<Context>);

impl Service for Responder {
    fn call(self: Arc<Self>, from: NodeId, request: Bytes) -> BoxFuture<'static, Result<Bytes, holdfast_net::Refusal>> {
        if let Ok(service) = serde_json::from_slice(&request) {
            return Box::pin(async move {
                crate::scaling::scale_from_zero(&self.0, &service).await;
                Ok(Bytes::new())
            });
        }
        let report = serde_json::from_slice(&request).map_err(|error| holdfast_net::Refusal(error.to_string()));
        let stored = report.map(|loads| lock(&self.0.loads).insert(from, (OsClock.boot_ms(), loads)));
        Box::pin(std::future::ready(stored.map(|_| Bytes::new())))
    }

    fn channel(self: Arc<Self>, from: NodeId, channel: Channel) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            // The sender has checked the caller's key, so it must be a gateway that the operator can see.
            let state = self.0.parts.source.state();
            if state.may_vote(from) || state.host_of(from).is_some_and(|host| host.gateway.is_some()) {
                drop(state);
                serve(&self.0, from, channel).await;
            }
        })
    }
}

/// Whether the instance's service has no ready instance on another node.
fn is_last(context: &Context, lease: LeaseId) -> bool {
    let state = context.parts.source.state();
    let found = state.leases.get(&lease).and_then(|lease| state.as_instance(lease));
    let mut members = found.into_iter().flat_map(|(service, _)| state.instances(service));
    members.all(|member| member.phase() != Phase::Ready || member.node() == Some(context.parts.node))
}

async fn serve(context: &Arc<Context>, from: NodeId, mut channel: Channel) -> Option<()> {
    let first = channel.source.next().await.ok()??;
    let text = std::str::from_utf8(&first).ok()?;
    let Ok(lease) = text.trim_end_matches(ANONYMOUS).parse::<LeaseId>() else {
        return link::accept(context, from, &first, channel).await;
    };
    // Held until the other gateway closes the channel, and so has the whole response.
    let open = context.lifecycle.admit_relayed(|| is_last(context, lease));
    let local = context.routes().locals.get(&lease).filter(|_| open.is_some()).cloned();
    let admitted = async {
        local
            .ok_or(DispatchError::Unreachable)?
            .admit(text.ends_with(ANONYMOUS))
            .await
    }
    .await;
    let reply = match admitted {
        Ok(_) => ADMITTED,
        Err(DispatchError::Busy) => BUSY,
        Err(DispatchError::Unreachable) => UNREACHABLE,
    };
    channel.sink.send(Bytes::from_static(reply)).await.ok()?;
    let Ok(slot) = admitted else {
        return channel.sink.finish().await.ok();
    };
    let slot = std::sync::Mutex::new(Some(slot));
    let service = service_fn(|mut request: Request<Incoming>| {
        let slot = lock(&slot).take();
        async move {
            let (mut slot, upgrade) = (
                slot.ok_or(io::ErrorKind::InvalidInput)?,
                request.extensions_mut().remove::<OnUpgrade>(),
            );
            let response = slot
                .send(request.map(|body| body.map_err(io::Error::other).boxed_unsync()))
                .await?;
            io::Result::Ok(response::to_client(response, upgrade, Some(slot), None))
        }
    });
    let connection = Builder::new()
        .max_buf_size(BUFFER_BYTES)
        .serve_connection(TokioIo::new(tunnel::open(channel)), service);
    connection.with_upgrades().await.ok()
}
