//! Serves one HTTP/1.1 connection.

use std::convert::Infallible;
use std::pin::pin;
use std::time::Duration;

use futures_util::FutureExt;
use hyper::header::{CONNECTION, HeaderValue};
use hyper::server::conn::http1::Builder;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};

use super::client::Client;
use super::{HEAD_TIMEOUT, Stream, finish};
use crate::upload::Upload;
use crate::upstream::BUFFER_BYTES;

/// A busy client sends its next request within this time. Closing sooner would race with that request.
const REUSE_WINDOW: Duration = Duration::from_secs(1);

pub(super) async fn serve(stream: Stream, client: &Client) {
    let lifecycle = &client.context.lifecycle;
    let service = service_fn(|request: hyper::Request<_>| {
        client.respond(request.map(Upload::new)).map(|mut response| {
            if lifecycle.is_stopping() {
                // A WebSocket handshake keeps its own value.
                let close = HeaderValue::from_static("close");
                response.headers_mut().entry(CONNECTION).or_insert(close);
            }
            Ok::<_, Infallible>(response)
        })
    });
    let mut http = Builder::new();
    http.timer(TokioTimer::new())
        .header_read_timeout(HEAD_TIMEOUT)
        .max_buf_size(BUFFER_BYTES);
    let mut connection = pin!(http.serve_connection(TokioIo::new(stream), service).with_upgrades());
    let closing = async {
        // Each poll locks the token, so every connection has its own.
        lifecycle.closing.child_token().cancelled().await;
        client.requests.idle(REUSE_WINDOW).await;
    };
    tokio::select! {
        biased;
        _ = &mut connection => return,
        () = closing => {}
    }
    connection.as_mut().graceful_shutdown();
    finish(connection, client).await;
}
