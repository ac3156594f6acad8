//! The HTTPS server. Neither TLS nor the API's token authentication can be disabled.

mod http2;

use std::future::Future;
use std::io;
use std::net::TcpListener;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use axum::{Extension, Router};
use holdfast_net::linger::Lingering;
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use rustls::ServerConfig;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_rustls::TlsAcceptor;
use tower_layer::Layer;

use crate::Api;
use crate::admission::STREAM_IDLE_MAX;
use crate::unauthenticated::ConnectionAuth;

/// Time for open requests to finish at shutdown, after which streams are closed.
const STOP_GRACE: Duration = Duration::from_secs(2);
/// Pause after a failed accept, such as for lack of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);
/// Maximum number of request headers.
const HEADERS_MAX: usize = 64;
/// Maximum size of the request line and headers.
const HEAD_BYTES_MAX: usize = 32 * 1_024;

/// Serves `api` on `listener` until `stop` completes.
///
/// # Errors
/// When the listener cannot be used.
pub async fn serve(
    api: &Api,
    listener: TcpListener,
    tls: ServerConfig,
    stop: impl Future<Output = ()> + Send,
) -> io::Result<()> {
    serve_with(api, Router::new(), listener, tls, stop).await
}

/// Like [`serve`], with further routes that need no token.
///
/// # Errors
/// When the listener cannot be used.
#[doc(hidden)]
pub async fn serve_with(
    api: &Api,
    pages: Router,
    listener: TcpListener,
    tls: ServerConfig,
    stop: impl Future<Output = ()> + Send,
) -> io::Result<()> {
    listener.set_nonblocking(true)?;
    let (listener, limits) = (tokio::net::TcpListener::from_std(listener)?, *api.limits());
    let acceptor = TlsAcceptor::from(Arc::new(tls));
    // ALPN selects the HTTP version, because detecting it from the first bytes has no timeout.
    let mut http = http1::Builder::new();
    http.timer(TokioTimer::new())
        .header_read_timeout(limits.header_timeout)
        .max_headers(HEADERS_MAX)
        .max_buf_size(HEAD_BYTES_MAX);
    let guard = axum::middleware::from_fn_with_state(api.clone(), crate::link::reject_link_hosts);
    let (router, mut stop) = (api.router().merge(pages).layer(guard).with_state(()), pin!(stop));
    let (mut connections, (stopping, stopped)) = (JoinSet::new(), watch::channel(()));
    loop {
        let accepted = tokio::select! {
            biased;
            () = &mut stop => break,
            Some(_) = connections.join_next() => continue,
            accepted = listener.accept() => accepted,
        };
        let Ok((stream, from)) = accepted else {
            tokio::time::sleep(ACCEPT_PAUSE).await;
            continue;
        };
        let Some(permit) = ConnectionAuth::admit(&api.unauthenticated, from.ip()) else {
            continue;
        };
        // Nagle's algorithm would delay a terminal's echo.
        let _ = stream.set_nodelay(true);
        // This also ends a connection whose client reads nothing, whatever it was upgraded to.
        let _ = socket2::SockRef::from(&stream).set_tcp_user_timeout(Some(STREAM_IDLE_MAX));
        let handshake = tokio::time::timeout(limits.header_timeout, acceptor.accept(Lingering::Open(stream)));
        let (http, router, mut stopped) = (http.clone(), router.clone(), stopped.clone());
        let closed = permit.closed();
        let serving = async move {
            let Ok(Ok(stream)) = handshake.await else { return };
            if stream.get_ref().1.alpn_protocol() == Some(b"h2") {
                return http2::serve(stream, router, permit, limits, stopped).await;
            }
            let service = Extension(permit).layer(router);
            let connection = http.serve_connection(TokioIo::new(stream), TowerToHyperService::new(service));
            let mut connection = pin!(connection.with_upgrades());
            tokio::select! {
                _ = &mut connection => return,
                _ = stopped.changed() => connection.as_mut().graceful_shutdown(),
            }
            drop(connection.await);
        };
        connections.spawn(async move {
            tokio::select! {
                () = serving => {}
                () = closed => {}
            }
        });
    }
    drop((listener, stopping));
    drop(tokio::time::timeout(STOP_GRACE, connections.join_all()).await);
    Ok(())
}
