//! HTTP clients for the far side of a proxy: a workload's port, or a node.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::combinators::UnsyncBoxBody;
use hyper::client::conn::http1::{Builder, SendRequest};
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use tokio::io::{AsyncRead, AsyncWrite};

/// Servers close idle connections after 2 s at the earliest, and a `POST` that races with the close cannot be retried.
pub const IDLE_MS_MAX: u64 = 1_000;
/// Bounds each connection's buffers, and so the size of a request's or response's head.
pub const BUFFER_BYTES: usize = 64 << 10;
/// Time to connect to another node.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Idle time before, and between, TCP keepalive probes.
const KEEPALIVE: Duration = Duration::from_secs(5);
/// How long an idle connection is reused. By default the other node closes it after 10 s, which fails a request that is
/// sent at that moment.
const REUSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Failed keepalive probes after which a connection is dropped.
const PROBES_MAX: u32 = 3;

/// The body of a proxied request or response.
pub type Body = UnsyncBoxBody<Bytes, io::Error>;

/// Speaks HTTP/1.1 as a client. Dropping a response before its end closes the connection, which cancels the request.
pub async fn handshake(stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static) -> io::Result<SendRequest<Body>> {
    let connected = Builder::new()
        .max_buf_size(BUFFER_BYTES)
        .handshake(TokioIo::new(stream))
        .await;
    let (sender, connection) = connected.map_err(io::Error::other)?;
    tokio::spawn(connection.with_upgrades());
    Ok(sender)
}

/// Builds the HTTP client for other nodes of the cluster.
///
/// # Errors
/// Fails if the client cannot use the TLS configuration.
pub fn peers(tls: ClientConfig) -> Result<reqwest::Client, reqwest::Error> {
    reqwest::Client::builder()
        .tls_backend_preconfigured(tls)
        .https_only(true)
        .no_proxy()
        .connect_timeout(CONNECT_TIMEOUT)
        .pool_idle_timeout(REUSE_TIMEOUT)
        .tcp_keepalive(KEEPALIVE)
        .tcp_keepalive_interval(KEEPALIVE)
        .tcp_keepalive_retries(PROBES_MAX)
        .redirect(reqwest::redirect::Policy::none())
        .build()
}
