//! A socket's accept loop, which dispatches incoming streams to services.
//!
//! Every stream is attributed to the node in the connection's verified certificate, and removing that node closes its
//! connections. Clients have no node identity and can reach only the client service.

use std::sync::Arc;
use std::time::Duration;

use holdfast_base::identity::certificate::Subject;
use holdfast_proto::id::NodeId;
use quinn::crypto::rustls::HandshakeData;
use quinn::{Connection, Endpoint, RecvStream, SendStream, VarInt};
use rustls::pki_types::CertificateDer;
use tokio::runtime::Handle;
use tokio::task::JoinSet;

use super::probe;
use super::runtime::Affinity;
use super::wire::{CALL, CHANNEL, CLIENT, StreamSink, StreamSource, consume_fin, read_frame, write_response};
use crate::address_book::{AddressBook, Admission};
use crate::connection_limit::ConnectionLimit;
use crate::learners::Learners;
use crate::router::{Offload, Router};
use crate::{CLIENT_ALPN, Channel, Class, Lane};

/// Timeout for receiving the request on a new stream, and for a client to open a channel.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// Channels that one client connection may have open.
const CLIENT_CHANNELS_MAX: usize = 16;
/// Requests that one gateway may have open on this node's instances; each is a stream.
const GATEWAY_STREAMS_MAX: VarInt = VarInt::from_u32(4_096);
/// The send window of a client connection, which bounds the memory that a stalled subscriber holds.
const CLIENT_SEND_BYTES: u64 = 2 * 1_024 * 1_024;
/// QUIC close code: a node-to-node protocol was used without a certificate.
const NO_CERTIFICATE: VarInt = VarInt::from_u32(3);
/// QUIC close code: the client connection limit was reached.
const TOO_MANY_CLIENTS: VarInt = VarInt::from_u32(4);
/// QUIC close code: the peer was removed from the cluster.
const REMOVED: VarInt = VarInt::from_u32(2);

/// Accepts and serves the connections of one lane.
pub(super) struct Acceptor {
    pub(super) lane: Lane,
    pub(super) book: Arc<AddressBook>,
    pub(super) admission: Arc<Admission>,
    pub(super) router: Arc<Router>,
    pub(super) runtime: Handle,
    /// Runs high-volume client connections, so that their encryption does not delay consensus.
    pub(super) client_runtime: Handle,
    pub(super) learners: Arc<Learners>,
    pub(super) client_limit: Arc<ConnectionLimit>,
    /// Identifies this process to probes.
    pub(super) process: u64,
}

impl Acceptor {
    /// Accepts until the endpoint is closed.
    pub(super) async fn run(self: Arc<Self>, endpoint: Endpoint) {
        while let Some(incoming) = endpoint.accept().await {
            let acceptor = self.clone();
            // The handshake identifies the peer but is also the costly part, so guess its runtime from the source
            // address.
            let mut observed = self.book.observed().into_iter();
            let likely_peer = observed.find_map(|(node, at)| (at == incoming.remote_address()).then_some(node));
            let affinity = Affinity::default();
            if let Some(node) = likely_peer {
                affinity.follow(node, &self.learners);
            }
            likely_peer
                .map_or(&self.runtime, |node| self.runtime_of(node))
                .spawn(async move {
                    let accepted = async { affinity.start(|| incoming.accept())?.await };
                    match accepted.await {
                        Ok(connection) if protocol(&connection).as_deref() == Some(CLIENT_ALPN) => {
                            let clients = acceptor.client_runtime.clone();
                            let offload: Offload = Arc::new(move || affinity.move_to(&clients));
                            acceptor.serve_client(connection, offload).await;
                        }
                        Ok(connection) => acceptor.serve(connection, affinity).await,
                        // Failed handshakes are normal on an open port. The verifier logs rejected nodes.
                        Err(error) => tracing::debug!(%error, "cannot accept a connection"),
                    }
                });
        }
    }

    fn runtime_of(&self, peer: NodeId) -> &Handle {
        self.learners.runtime_of(peer).unwrap_or(&self.runtime)
    }

    async fn serve(self: Arc<Self>, connection: Connection, affinity: Affinity) {
        if let (Some(probe::ALPN), Some(peer)) = (protocol(&connection).as_deref(), peer_node(&connection)) {
            return probe::respond(&connection, peer, self.process, &self.book).await;
        }
        let Some((peer, class)) = identify(&connection) else {
            connection.close(NO_CERTIFICATE, b"node certificate required");
            return;
        };
        if class.lane() != self.lane || self.admission.is_removed(peer) {
            connection.close(REMOVED, b"");
            return;
        }
        if class == Class::Gateway {
            connection.set_max_concurrent_bi_streams(GATEWAY_STREAMS_MAX);
        }
        self.book.observe(peer, self.lane, connection.remote_address());
        affinity.follow(peer, &self.learners);
        let lane_runtime = self.runtime.clone();
        affinity.spawn(&lane_runtime, Box::pin(self.serve_streams(connection, peer, class)));
    }

    async fn serve_streams(self: Arc<Self>, connection: Connection, peer: NodeId, class: Class) {
        let accept = async {
            tokio::select! {
                biased;
                () = self.admission.until_released() => {}
                _ = connection.closed() => return,
            }
            while let Ok((send, recv)) = connection.accept_bi().await {
                // Only voters send Raft requests, even if this replica still lists the peer as a learner.
                let runtime = if class == Class::Control {
                    self.runtime_of(peer)
                } else {
                    &self.runtime
                };
                runtime.spawn(self.clone().serve_stream(peer, class, send, recv));
            }
        };
        tokio::select! {
            () = accept => {}
            () = self.admission.until_removed(peer) => connection.close(REMOVED, b"removed from the cluster"),
        }
    }

    /// Serves a client's channels. A connection without any is closed after a timeout, because it holds memory without
    /// being authenticated.
    async fn serve_client(self: Arc<Self>, connection: Connection, offload: Offload) {
        let Some(_permit) = self.client_limit.take(connection.remote_address().ip()) else {
            return connection.close(TOO_MANY_CLIENTS, b"too many clients on this node; try another node");
        };
        connection.set_send_window(CLIENT_SEND_BYTES);
        let mut channels = JoinSet::new();
        loop {
            let accepted = tokio::select! {
                accepted = tokio::time::timeout(REQUEST_TIMEOUT, connection.accept_bi()),
                    if channels.len() < CLIENT_CHANNELS_MAX => accepted,
                Some(_) = channels.join_next() => continue,
            };
            match accepted {
                Ok(Ok((send, recv))) => {
                    let serving = self.clone().serve_client_channel(send, recv, offload.clone());
                    channels.spawn_on(serving, &self.runtime);
                }
                Ok(Err(_)) => break,
                Err(_) if channels.is_empty() => break,
                Err(_) => {}
            }
        }
        connection.close(VarInt::from_u32(0), b"");
        // Each task ends when its stream does.
        channels.detach_all();
    }

    async fn serve_client_channel(self: Arc<Self>, send: SendStream, mut recv: RecvStream, offload: Offload) {
        let mut kind = [0];
        let begun = tokio::time::timeout(REQUEST_TIMEOUT, recv.read_exact(&mut kind)).await;
        let (Ok(Ok(())), Some(service), CHANNEL) = (begun, self.router.client_service(), kind[0]) else {
            return;
        };
        let sink = Box::new(StreamSink {
            send,
            peer: CLIENT,
            class: Class::Control,
            finished: false,
        });
        let source = Box::new(StreamSource {
            recv,
            peer: CLIENT,
            class: Class::Control,
        });
        service.serve(Channel { sink, source }, offload).await;
    }

    async fn serve_stream(self: Arc<Self>, peer: NodeId, class: Class, mut send: SendStream, mut recv: RecvStream) {
        let mut kind = [0];
        if !matches!(
            tokio::time::timeout(REQUEST_TIMEOUT, recv.read_exact(&mut kind)).await,
            Ok(Ok(()))
        ) {
            return;
        }
        let service = self.router.service(class);
        match kind[0] {
            CALL => {
                let request = tokio::time::timeout(REQUEST_TIMEOUT, read_frame(&mut recv, peer, class)).await;
                let Ok(Ok(Some(request))) = request else { return };
                consume_fin(&mut recv);
                let response = match service {
                    Ok(service) => service.call(peer, request).await,
                    Err(refusal) => Err(refusal),
                };
                if let Err(error) = write_response(&mut send, peer, class, response).await {
                    tracing::trace!(%peer, %error, "cannot send a response");
                }
            }
            CHANNEL => {
                let Ok(service) = service else { return };
                let sink = Box::new(StreamSink {
                    send,
                    peer,
                    class,
                    finished: false,
                });
                let source = Box::new(StreamSource { recv, peer, class });
                service.channel(peer, Channel { sink, source }).await;
            }
            other => tracing::debug!(%peer, kind = other, "unknown stream kind"),
        }
    }
}

/// The node and the class of a connection, from its handshake.
pub(super) fn identify(connection: &Connection) -> Option<(NodeId, Class)> {
    Some((peer_node(connection)?, Class::from_alpn(&protocol(connection)?)?))
}

/// The node in the peer's certificate.
fn peer_node(connection: &Connection) -> Option<NodeId> {
    let chain = connection
        .peer_identity()?
        .downcast::<Vec<CertificateDer<'static>>>()
        .ok()?;
    Some(Subject::read(chain.first()?).ok()?.node)
}

/// The negotiated ALPN protocol.
fn protocol(connection: &Connection) -> Option<Vec<u8>> {
    connection.handshake_data()?.downcast::<HandshakeData>().ok()?.protocol
}
