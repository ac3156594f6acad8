//! Accepts clients' TLS connections.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use holdfast_net::connection_limit::Places;
use holdfast_net::linger::Lingering;
use hyper::server::conn::http1::Builder;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use socket2::{SockRef, TcpKeepalive};
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;

use crate::context::Context;
use crate::upstream::BUFFER_BYTES;
use crate::{headers, link, proxy};

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Time for a request's head, and so for an idle connection: above the 60 s after which load balancers close theirs.
const HEAD_TIMEOUT: Duration = Duration::from_secs(75);
/// A client that has vanished, or has stopped reading, frees its instance after this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// Pause after a failed accept, such as for lack of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

pub(crate) async fn run(
    context: Arc<Context>,
    listener: TcpListener,
    mut tls: rustls::ServerConfig,
    connections_max: usize,
) {
    tls.alpn_protocols = vec![b"http/1.1".to_vec()];
    let (acceptor, places) = (TlsAcceptor::from(Arc::new(tls)), Places::new(connections_max));
    let mut http = Builder::new();
    http.timer(TokioTimer::new())
        .header_read_timeout(HEAD_TIMEOUT)
        .max_buf_size(BUFFER_BYTES);
    loop {
        let Ok((stream, from)) = listener.accept().await else {
            tokio::time::sleep(ACCEPT_PAUSE).await;
            continue;
        };
        let (Some(place), Some(client)) = (places.take(from.ip()), headers::client_address(from.ip())) else {
            continue;
        };
        let socket = SockRef::from(&stream);
        let _ = stream.set_nodelay(true);
        let _ = socket.set_tcp_keepalive(&TcpKeepalive::new().with_time(STALL_TIMEOUT));
        #[cfg(target_os = "linux")]
        let _ = socket.set_tcp_user_timeout(Some(STALL_TIMEOUT));
        let (context, http, handshake) = (context.clone(), http.clone(), acceptor.accept(Lingering::Open(stream)));
        tokio::spawn(async move {
            let Ok(Ok(stream)) = tokio::time::timeout(HANDSHAKE_TIMEOUT, handshake).await else {
                return;
            };
            let (context, client) = (&context, &client);
            let service = service_fn(|request| async move {
                Ok::<_, Infallible>(match link::addressed(context, request.headers()) {
                    Some(host) => Box::pin(link::serve(context, client, host, request)).await,
                    None => proxy::serve(context, client, request).await,
                })
            });
            drop(
                http.serve_connection(TokioIo::new(stream), service)
                    .with_upgrades()
                    .await,
            );
            drop(place);
        });
    }
}
