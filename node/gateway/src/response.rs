//! A response streamed from an instance. It holds the request's slot there, and meters it, until it ends or is dropped.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::body::{Frame, Incoming, SizeHint};
use hyper::header::CONTENT_TYPE;
use hyper::upgrade::OnUpgrade;
use hyper::{Response, StatusCode, Version};
use hyper_util::rt::TokioIo;
use tokio_util::sync::WaitForCancellationFutureOwned;

use crate::endpoint::Ticket;
use crate::headers;
use crate::tokens::TokenScanner;
use crate::upstream::{Body, Slot};

/// Streams an instance's response to the client. `slot` is set on the instance's node, and `ticket` on the client's
/// gateway.
pub(crate) fn to_client(
    mut response: Response<Incoming>,
    upgrade: Option<OnUpgrade>,
    slot: Option<Slot>,
    ticket: Option<Ticket>,
) -> Response<Body> {
    let (status, mut held) = (response.status(), None);
    headers::prepare_response(response.headers_mut());
    // Passing HTTP/1.0 on would disable keep-alive, and the client could no longer detect a truncated response.
    *response.version_mut() = Version::HTTP_11;
    match upgrade.filter(|_| status == StatusCode::SWITCHING_PROTOCOLS) {
        Some(client) => drop(tokio::spawn(splice(
            client,
            hyper::upgrade::on(&mut response),
            slot,
            ticket,
        ))),
        None => held = Some((slot, ticket)),
    }
    let (slot, ticket) = held.unwrap_or_default();
    let is_event_stream = is_event_stream(&response);
    let kind = response.headers().get(CONTENT_TYPE).filter(|_| ticket.is_some());
    let scanner = kind.and_then(|kind| TokenScanner::of(kind.as_bytes()));
    response.map(|inner| {
        ProxiedBody {
            inner,
            slot,
            ticket,
            scanner,
            revoked: None,
            has_ended: false,
            is_event_stream,
        }
        .boxed_unsync()
    })
}

pub(crate) fn is_event_stream(response: &Response<Incoming>) -> bool {
    let kind = response.headers().get(CONTENT_TYPE);
    kind.is_some_and(|kind| kind.as_bytes().starts_with(b"text/event-stream"))
}

/// Copies a WebSocket's bytes both ways.
async fn splice(client: OnUpgrade, instance: OnUpgrade, _slot: Option<Slot>, mut ticket: Option<Ticket>) {
    ticket.iter_mut().for_each(Ticket::respond);
    let (Ok(client), Ok(instance)) = tokio::join!(client, instance) else {
        return;
    };
    let (mut client, mut instance) = (TokioIo::new(client), TokioIo::new(instance));
    let revoked = ticket.as_ref().map(|ticket| ticket.revoked.clone()).unwrap_or_default();
    revoked
        .run_until_cancelled(tokio::io::copy_bidirectional(&mut client, &mut instance))
        .await;
}

struct ProxiedBody {
    inner: Incoming,
    slot: Option<Slot>,
    ticket: Option<Ticket>,
    scanner: Option<TokenScanner>,
    /// Created at the first wait, which most short responses never have.
    revoked: Option<Pin<Box<WaitForCancellationFutureOwned>>>,
    has_ended: bool,
    is_event_stream: bool,
}

impl hyper::body::Body for ProxiedBody {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        let this = self.get_mut();
        let polled = Pin::new(&mut this.inner).poll_frame(context);
        this.has_ended = matches!(polled, Poll::Ready(None));
        if let Some(ticket) = &mut this.ticket {
            match &polled {
                // Check for revocation here too: with a slow client and a fast instance, the body may never be
                // `Pending`.
                Poll::Ready(Some(Ok(_))) if !this.inner.is_end_stream() && ticket.revoked.is_cancelled() => {
                    return Poll::Ready(Some(Err(io::ErrorKind::PermissionDenied.into())));
                }
                Poll::Ready(Some(Ok(frame))) => {
                    ticket.respond();
                    if let (Some(scanner), Some(data)) = (&mut this.scanner, frame.data_ref()) {
                        scanner.feed(data);
                    }
                }
                Poll::Ready(Some(Err(_))) => ticket.counts.errors = 1,
                Poll::Ready(None) => {}
                Poll::Pending => {
                    let revoked = this
                        .revoked
                        .get_or_insert_with(|| Box::pin(ticket.revoked.clone().cancelled_owned()));
                    if revoked.as_mut().poll(context).is_ready() {
                        return Poll::Ready(Some(Err(io::ErrorKind::PermissionDenied.into())));
                    }
                }
            }
        }
        polled.map_err(io::Error::other)
    }

    fn is_end_stream(&self) -> bool {
        self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}

impl Drop for ProxiedBody {
    fn drop(&mut self) {
        let is_whole = self.has_ended || hyper::body::Body::is_end_stream(&self.inner);
        if let Some(slot) = &mut self.slot {
            // llama-server closes the connection after a stream despite its keep-alive, which would fail the next `POST`.
            slot.is_reusable = is_whole && !self.is_event_stream;
        }
        let Some(ticket) = &mut self.ticket else { return };
        if is_whole {
            ticket.respond();
        }
        if let Some(scanner) = &self.scanner {
            scanner.finish(ticket.prompt, &mut ticket.counts);
        }
    }
}
