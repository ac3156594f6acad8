//! The production [`Transport`]: QUIC with mutual TLS.
//!
//! Raft, node-lease renewals and bulk data each have a socket (a [`Lane`]), and each traffic class has its own
//! connections, so small messages never queue behind large ones. The main socket also accepts clients, which
//! authenticate with a bearer token.

pub mod client;
mod lane;
mod probe;
mod runtime;
mod serve;
mod tune;
mod wire;

#[cfg(test)]
mod tests;

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use holdfast_base::identity::Identity;
use holdfast_proto::id::NodeId;
use quinn::crypto::rustls::{NoInitialCipherSuite, QuicClientConfig, QuicServerConfig};
use quinn::{ClientConfig, Endpoint, ServerConfig, VarInt};
use tokio::runtime::Handle;

use self::lane::{Dialler, Slots};
use self::probe::Prober;
use self::serve::Acceptor;
use self::wire::{CHANNEL, StreamSink, StreamSource};
use crate::address_book::{AddressBook, Admission, PeerAddress};
use crate::connection_limit::ConnectionLimit;
use crate::router::Router;
use crate::tls::{TlsError, peer_client, peer_server};
use crate::{Channel, Class, Lane, NetError, Transport};

/// Maximum concurrent client connections. Each costs tens of kilobytes before it authenticates.
const CLIENTS_MAX: usize = 4_096;

/// Why the sockets could not be opened.
#[derive(Debug, thiserror::Error)]
pub enum BindError {
    /// The port is taken, or the address is not this machine's.
    #[error("cannot listen on UDP {at} for {lane:?} traffic; choose another port, or stop the process using it")]
    Listen {
        /// The address.
        at: SocketAddr,
        /// The socket's lane.
        lane: Lane,
        /// The OS error.
        #[source]
        source: io::Error,
    },
    /// TLS could not be set up.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// The TLS configuration lacks QUIC's initial cipher suite.
    #[error("cannot set up QUIC")]
    Quic(#[from] NoInitialCipherSuite),
}

/// The listen address and ports. Port 0 picks a free one.
#[derive(Debug, Clone, Copy)]
pub struct Listen {
    /// The IP address, which may be a wildcard.
    pub ip: IpAddr,
    /// The port for Raft, control requests and snapshots.
    pub main_port: u16,
    /// The port for node-lease renewals.
    pub lease_port: u16,
    /// The port for transfers, events and gateway traffic.
    pub bulk_port: u16,
}

/// Arguments of [`Quic::bind`].
pub struct QuicSetup<'a> {
    /// This node's certificate and key.
    pub identity: &'a Identity,
    /// The listen address and ports.
    pub listen: Listen,
    /// Peer addresses.
    pub book: Arc<AddressBook>,
    /// The deny list of removed nodes.
    pub admission: Arc<Admission>,
    /// Dispatches incoming requests.
    pub router: Arc<Router>,
    /// Runs the main lane.
    pub runtime: Handle,
    /// Runs the lease lane on a dedicated thread, so that a busy node still renews its node lease.
    pub lease_runtime: Handle,
    /// Runs the bulk lane and high-volume client connections, so that their encryption does not delay heartbeats.
    pub bulk_runtime: Handle,
}

/// The QUIC transport.
pub struct Quic {
    main: Arc<Dialler>,
    lease: Arc<Dialler>,
    bulk: Arc<Dialler>,
    prober: Prober,
}

impl Quic {
    /// Binds the sockets and starts serving.
    pub fn bind(setup: &QuicSetup<'_>) -> Result<Self, BindError> {
        let prober = Prober::new(setup.identity, setup.admission.clone())?;
        let bind = |lane, port, runtime| bind_lane(setup, lane, port, runtime, prober.process);
        Ok(Self {
            main: bind(Lane::Main, setup.listen.main_port, &setup.runtime)?,
            lease: bind(Lane::Lease, setup.listen.lease_port, &setup.lease_runtime)?,
            bulk: bind(Lane::Bulk, setup.listen.bulk_port, &setup.bulk_runtime)?,
            prober,
        })
    }

    /// The port to which a lane is bound.
    pub fn port(&self, lane: Lane) -> io::Result<u16> {
        Ok(self.lane(lane).endpoint.local_addr()?.port())
    }

    /// Identifies the member at a main address and records the address. This reconnects a cluster whose nodes have all
    /// changed address.
    pub async fn discover(&self, host: &str, port: u16) -> Result<NodeId, String> {
        self.main
            .discover(&PeerAddress::Named(host.to_owned(), port), Class::Control)
            .await
    }

    /// The smoothed round-trip time of the open connection to a node, if any.
    pub fn round_trip(&self, to: NodeId, class: Class) -> Option<Duration> {
        Some(self.lane(class.lane()).live(to, class)?.rtt())
    }

    /// Closes all connections, waiting up to a second per socket for them to drain.
    pub async fn close(&self) {
        for lane in [&self.main, &self.lease, &self.bulk] {
            lane.endpoint.close(VarInt::from_u32(0), b"shutting down");
        }
        for lane in [&self.main, &self.lease, &self.bulk] {
            // A dead peer never acknowledges the close.
            let _ = tokio::time::timeout(Duration::from_secs(1), lane.endpoint.wait_idle()).await;
        }
    }

    fn lane(&self, lane: Lane) -> &Arc<Dialler> {
        match lane {
            Lane::Main => &self.main,
            Lane::Lease => &self.lease,
            Lane::Bulk => &self.bulk,
        }
    }
}

impl Transport for Quic {
    fn call(&self, to: NodeId, class: Class, request: Bytes) -> BoxFuture<'static, Result<Bytes, NetError>> {
        Box::pin(self.lane(class.lane()).clone().call(to, class, request))
    }

    fn open(&self, to: NodeId, class: Class) -> BoxFuture<'static, Result<Channel, NetError>> {
        let lane = self.lane(class.lane()).clone();
        Box::pin(async move {
            let (send, recv) = lane.open(to, class, CHANNEL).await?;
            Ok(Channel {
                sink: Box::new(StreamSink {
                    send,
                    peer: to,
                    class,
                    finished: false,
                }),
                source: Box::new(StreamSource { recv, peer: to, class }),
            })
        })
    }
}

fn bind_lane(
    setup: &QuicSetup<'_>,
    lane: Lane,
    port: u16,
    runtime: &Handle,
    process_id: u64,
) -> Result<Arc<Dialler>, BindError> {
    let at = SocketAddr::new(setup.listen.ip, port);
    let listen = |source| BindError::Listen { at, lane, source };
    let classes: Vec<Class> = Class::supported().filter(|class| class.lane() == lane).collect();

    let mut tls = peer_server(setup.identity, setup.admission.clone(), &classes, lane == Lane::Main)?;
    if lane == Lane::Main {
        tls.alpn_protocols.push(probe::ALPN.to_vec());
    }
    let mut server = ServerConfig::with_crypto(Arc::new(QuicServerConfig::try_from(tls)?));
    server.transport_config(Arc::new(tune::inbound_config(lane)));
    let mut clients = std::collections::BTreeMap::new();
    for class in classes {
        let tls = peer_client(setup.identity, setup.admission.clone(), class)?;
        let mut client = ClientConfig::new(Arc::new(QuicClientConfig::try_from(tls)?));
        client.transport_config(Arc::new(tune::outbound_config(class)));
        clients.insert(class, client);
    }

    let socket = tune::bind(at, lane).map_err(listen)?;
    let config = tune::endpoint_config(setup.identity, lane);
    let quinn_runtime = runtime::LaneRuntime {
        handle: runtime.clone(),
        packet_bytes_max: usize::try_from(config.get_max_udp_payload_size()).unwrap_or(usize::MAX),
    };
    let endpoint = Endpoint::new(config, Some(server), socket, Arc::new(quinn_runtime)).map_err(listen)?;
    // The other lanes share no thread with Raft.
    let learners = if lane == Lane::Main {
        setup.book.learners().clone()
    } else {
        Arc::default()
    };
    let acceptor = Acceptor {
        learners: learners.clone(),
        lane,
        book: setup.book.clone(),
        admission: setup.admission.clone(),
        router: setup.router.clone(),
        runtime: runtime.clone(),
        client_runtime: setup.bulk_runtime.clone(),
        client_limit: ConnectionLimit::new(CLIENTS_MAX),
        process: process_id,
    };
    runtime.spawn(Arc::new(acceptor).run(endpoint.clone()));
    Ok(Arc::new(Dialler {
        lane,
        endpoint,
        clients,
        cluster: setup.identity.cluster,
        book: setup.book.clone(),
        admission: setup.admission.clone(),
        runtime: runtime.clone(),
        learners,
        slots: Slots::default(),
    }))
}

released_names!(quic);
