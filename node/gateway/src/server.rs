//! Accepts clients' TLS connections.

mod client;
mod http1;
mod http2;
mod stall;

use std::sync::Arc;
use std::time::Duration;

use holdfast_net::connection_limit::ConnectionLimit;
use holdfast_net::linger::Lingering;
use socket2::{SockRef, TcpKeepalive};
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;

use self::client::Client;
use crate::context::Context;
use crate::headers;

type Stream = tokio_rustls::server::TlsStream<Lingering>;

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for request headers, and thus for idle connections. It exceeds the 60 s idle timeout of load balancers.
const HEAD_TIMEOUT: Duration = Duration::from_secs(75);
/// A client that has vanished, or has stopped reading, frees its instance after this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// Time for a closing connection to deliver the end of its last response.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(5);
/// Pause after a failed accept, such as for lack of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

pub(crate) async fn run(
    context: Arc<Context>,
    listener: TcpListener,
    mut tls: rustls::ServerConfig,
    connections_max: usize,
) {
    tls.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    let (acceptor, permits) = (TlsAcceptor::from(Arc::new(tls)), ConnectionLimit::new(connections_max));
    while let Some(accepted) = context.lifecycle.closing.run_until_cancelled(listener.accept()).await {
        let Ok((stream, from)) = accepted else {
            tokio::time::sleep(ACCEPT_PAUSE).await;
            continue;
        };
        let (Some(permit), Some(address)) = (permits.take(from.ip()), headers::client_address(from.ip())) else {
            continue;
        };
        let socket = SockRef::from(&stream);
        let _ = stream.set_nodelay(true);
        let _ = socket.set_tcp_keepalive(&TcpKeepalive::new().with_time(STALL_TIMEOUT));
        #[cfg(target_os = "linux")]
        let _ = socket.set_tcp_user_timeout(Some(STALL_TIMEOUT));
        let client = Arc::new(Client {
            context: context.clone(),
            address,
            requests: Arc::default(),
        });
        let (permits, open) = (permits.clone(), context.lifecycle.connections.open());
        let handshake = acceptor.accept(Lingering::Open(stream));
        tokio::spawn(async move {
            let Ok(Ok(stream)) = tokio::time::timeout(HANDSHAKE_TIMEOUT, handshake).await else {
                return;
            };
            client.requests.touch();
            match stream.get_ref().1.alpn_protocol() {
                Some(b"h2") => Box::pin(http2::serve(stream, &client, || permits.take(from.ip()))).await,
                _ => http1::serve(stream, &client).await,
            }
            drop((permit, open));
        });
    }
}

/// Drives a connection's graceful shutdown, with a timeout because the client may never react.
async fn finish(connection: impl Future, client: &Client) {
    client.requests.touch();
    tokio::select! {
        _ = connection => {}
        () = client.requests.idle(FLUSH_TIMEOUT) => {}
    }
}
