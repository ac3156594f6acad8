//! Serves an HTTP/2 connection under the same limits as HTTP/1.1.
//!
//! hyper has no header or idle timeout for HTTP/2, and one connection can hold many responses. This module therefore counts
//! open requests: an idle connection is closed, and each additional unauthenticated request takes a connection slot.

use std::convert::Infallible;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::Router;
use axum::body::{Body, Bytes};
use axum::http::header::{COOKIE, HOST};
use axum::http::{HeaderValue, Request};
use axum::response::{IntoResponse, Response};
use holdfast_net::connection_limit::ConnectionPermit;
use hyper::body::{Frame, Incoming, SizeHint};
use hyper::server::conn::http2::Builder;
use hyper::service::{Service, service_fn};
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::service::TowerToHyperService;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::watch;

use super::{HEAD_BYTES_MAX, STOP_GRACE};
use crate::Limits;
use crate::admission::Permit;
use crate::middleware::busy;
use crate::unauthenticated::ConnectionAuth;

/// Most concurrent requests on one connection; RFC 9113 recommends at least 100.
const STREAMS_MAX: u32 = 128;

pub(super) async fn serve(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    router: Router,
    auth: ConnectionAuth,
    limits: Limits,
    mut stopped: watch::Receiver<()>,
) {
    let (count, open_requests) = watch::channel(0);
    let service = service_fn(|request| {
        let open = OpenRequest::new(&count);
        respond(router.clone(), auth.clone(), open, request)
    });
    let mut http = Builder::new(TokioExecutor::new());
    // Extended CONNECT stays off, so browsers open WebSockets on an HTTP/1.1 connection.
    http.max_concurrent_streams(STREAMS_MAX)
        .max_header_list_size(HEAD_BYTES_MAX as u32);
    let mut connection = pin!(http.serve_connection(TokioIo::new(stream), service));
    tokio::select! {
        _ = &mut connection => return,
        _ = stopped.changed() => {}
        () = idle(open_requests.clone(), limits.header_timeout) => {}
    }
    connection.as_mut().graceful_shutdown();
    // The shutdown waits for the client, which may never acknowledge it.
    let grace = if auth.has_token() {
        limits.slow_after
    } else {
        STOP_GRACE
    };
    tokio::select! {
        _ = connection => {}
        () = idle(open_requests, grace) => {}
    }
}

/// Completes once no request has been open for `limit`.
async fn idle(mut count: watch::Receiver<usize>, limit: Duration) {
    while count.wait_for(|open| *open == 0).await.is_ok() {
        if tokio::time::timeout(limit, count.changed()).await.is_err() {
            return;
        }
    }
}

async fn respond(
    router: Router,
    auth: ConnectionAuth,
    mut open: OpenRequest,
    mut request: Request<Incoming>,
) -> Result<Response, Infallible> {
    if !open.is_first && !auth.has_token() {
        open.permit = auth.extra_permit();
        if open.permit.is_none() {
            return Ok(busy().into_response());
        }
    }
    use_http1_headers(&mut request);
    request.extensions_mut().insert(auth.clone());
    let mut response = TowerToHyperService::new(router).call(request).await?;
    open.request = response.extensions_mut().remove();
    open.permit.take_if(|_| auth.has_token());
    let open = Arc::new(open);
    Ok(response.map(|body| Body::new(TrackedBody { body, open })))
}

/// Gives endpoints and relays one `Host` and one `Cookie` header, as RFC 9113 sections 8.2.3 and 8.3.1 require.
fn use_http1_headers<B>(request: &mut Request<B>) {
    let host = request
        .uri()
        .authority()
        .map(|host| HeaderValue::from_str(host.as_str()));
    let headers = request.headers_mut();
    if let Some(Ok(host)) = host {
        headers.insert(HOST, host);
    }
    let cookies: Vec<&[u8]> = headers.get_all(COOKIE).iter().map(HeaderValue::as_bytes).collect();
    if cookies.len() > 1
        && let Ok(joined) = HeaderValue::from_bytes(&cookies.join(&b"; "[..]))
    {
        headers.insert(COOKIE, joined);
    }
}

/// A request whose response is not yet written in full.
struct OpenRequest {
    count: watch::Sender<usize>,
    /// This is the only open request, so it uses the connection's own slot.
    is_first: bool,
    permit: Option<ConnectionPermit>,
    request: Option<Permit>,
}

impl OpenRequest {
    fn new(count: &watch::Sender<usize>) -> Self {
        count.send_modify(|open| *open += 1);
        Self {
            count: count.clone(),
            is_first: *count.borrow() == 1,
            permit: None,
            request: None,
        }
    }
}

impl Drop for OpenRequest {
    fn drop(&mut self) {
        self.count.send_modify(|open| *open -= 1);
    }
}

struct TrackedBody {
    body: Body,
    open: Arc<OpenRequest>,
}

/// Response data that keeps its request counted as open. hyper drops a body while the last frame may still be blocked
/// by flow control.
struct Unsent {
    data: Bytes,
    _open: Arc<OpenRequest>,
}

impl AsRef<[u8]> for Unsent {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

impl hyper::body::Body for TrackedBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let _open = self.open.clone();
        let frame = Pin::new(&mut self.body).poll_frame(context);
        frame.map_ok(|frame| frame.map_data(|data| Bytes::from_owner(Unsent { data, _open })))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn the_authority_becomes_the_host_and_cookies_are_joined() {
        let request = Request::get("https://gpu1:7400/v1/nodes").header(HOST, "other");
        let mut request = request.header(COOKIE, "a=1").header(COOKIE, "b=2").body(()).unwrap();
        use_http1_headers(&mut request);
        assert_eq!(request.headers()[HOST], "gpu1:7400");
        assert_eq!(Vec::from_iter(request.headers().get_all(COOKIE)), ["a=1; b=2"]);
    }
}
