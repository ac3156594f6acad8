//! Lets a starting node find out whether another process already runs under its identity.
//!
//! A probe has its own ALPN protocol, so that it is served while a starting node blocks all other traffic (its
//! quarantine) and never changes the address book: a copy of a node must not divert the original's traffic. The
//! response is text: a process id, then the addresses known for the prober.

use std::hash::{BuildHasher, RandomState};
use std::net::SocketAddr;
use std::sync::Arc;

use futures_util::future::{select_ok, try_join_all};
use holdfast_base::identity::Identity;
use holdfast_proto::id::NodeId;
use quinn::crypto::rustls::QuicClientConfig;
use quinn::{ClientConfig, Connection, ConnectionError, TransportErrorCode};
use tokio::time::timeout;

use super::lane::{DIAL_TIMEOUT, resolve};
use super::{BindError, Quic, tune};
use crate::address_book::{AddressBook, Admission, PeerAddress};
use crate::tls::{dialled_name, peer_client};
use crate::{Class, Lane};

pub(super) const ALPN: &[u8] = b"holdfast/probe/1";
/// The TLS alert with which a node of an earlier release rejects a probe.
const NO_APPLICATION_PROTOCOL: u8 = 120;
/// The TLS alert with which members reject a removed node.
const CERTIFICATE_REVOKED: u8 = 44;
const RESPONSE_BYTES_MAX: usize = 4_096;

/// The probing side of one process.
pub(super) struct Prober {
    me: NodeId,
    /// A random ID that distinguishes this process from another with the same certificate.
    pub(super) process: u64,
    config: ClientConfig,
}

impl Prober {
    pub(super) fn new(identity: &Identity, admission: Arc<Admission>) -> Result<Self, BindError> {
        let mut tls = peer_client(identity, admission, Class::Control)?;
        tls.alpn_protocols = vec![ALPN.to_vec()];
        let mut config = ClientConfig::new(Arc::new(QuicClientConfig::try_from(tls)?));
        config.transport_config(Arc::new(tune::outbound_config(Class::Control)));
        Ok(Self {
            me: identity.node,
            process: RandomState::new().hash_one(()),
            config,
        })
    }
}

enum Response {
    Text(String),
    Unsupported,
}

/// Responds to the probe of the authenticated node `peer`.
pub(super) async fn respond(connection: &Connection, peer: NodeId, process: u64, book: &AddressBook) {
    let Ok((mut send, _request)) = connection.accept_bi().await else {
        return;
    };
    let mut text = format!("{process}\n");
    for address in book.addresses(peer, Lane::Main) {
        text += &match address {
            PeerAddress::Named(host, port) => format!("{host} {port}\n"),
            PeerAddress::Heard(at) => format!("{} {}\n", at.ip(), at.port()),
        };
    }
    if send.write_all(text.as_bytes()).await.is_ok() && send.finish().is_ok() {
        // Closing first could discard the response.
        connection.closed().await;
    }
}

impl Quic {
    /// Fetches the addresses that `peer` has for this node; `None` if it does not respond.
    pub async fn known_at(&self, peer: NodeId) -> Option<Vec<PeerAddress>> {
        let addresses = self.main.book.addresses(peer, Lane::Main);
        let probes = addresses.iter().map(|address| {
            Box::pin(async move {
                let probe = async { self.probe(peer, resolve(address).await.ok()?).await };
                timeout(DIAL_TIMEOUT, probe).await.ok().flatten().ok_or(())
            })
        });
        if addresses.is_empty() {
            return None;
        }
        let Response::Text(text) = select_ok(probes).await.ok()?.0 else {
            return Some(Vec::new());
        };
        let address = |line: &str| {
            let (host, port) = line.split_once(' ')?;
            Some(PeerAddress::Named(host.to_owned(), port.parse().ok()?))
        };
        Some(text.lines().skip(1).filter_map(address).collect())
    }

    /// Whether `peer` proves its identity and then rejects this node as removed from the cluster.
    #[doc(hidden)]
    pub async fn is_revoked_by(&self, peer: NodeId) -> bool {
        for address in self.main.book.addresses(peer, Lane::Main) {
            let closed = async {
                let (at, name) = (resolve(&address).await.ok()?, dialled_name(peer, self.main.cluster));
                let connecting = self.main.endpoint.connect_with(self.prober.config.clone(), at, &name);
                // In TLS 1.3, the client finishes its handshake before the server checks its certificate.
                let connection = connecting.ok()?.await.ok()?;
                Some(connection.closed().await)
            };
            if let Ok(Some(ConnectionError::ConnectionClosed(close))) = timeout(DIAL_TIMEOUT, closed).await {
                return close.error_code == TransportErrorCode::crypto(CERTIFICATE_REVOKED);
            }
        }
        false
    }

    /// Checks that no other process with this node's certificate responds at any of the addresses.
    ///
    /// # Errors
    /// The address of such a process, as soon as one is found.
    pub async fn rule_out_duplicate(&self, addresses: &[PeerAddress]) -> Result<(), SocketAddr> {
        let checks = addresses.iter().map(|address| async move {
            let found = async {
                let at = resolve(address).await.ok()?;
                self.is_duplicate(at).await.then_some(at)
            };
            timeout(DIAL_TIMEOUT, found).await.ok().flatten().map_or(Ok(()), Err)
        });
        try_join_all(checks).await.map(drop)
    }

    async fn is_duplicate(&self, at: SocketAddr) -> bool {
        let Prober { me, process, .. } = self.prober;
        match self.probe(me, at).await {
            Some(Response::Text(text)) => text.lines().next() != Some(&process.to_string()),
            // The responder runs an earlier release, so it is another process. An ordinary handshake shows whether it
            // has this node's identity.
            Some(Response::Unsupported) => {
                let name = dialled_name(me, self.main.cluster);
                self.main.connect(at, Class::Control, &name).await.is_ok()
            }
            None => false,
        }
    }

    async fn probe(&self, node: NodeId, at: SocketAddr) -> Option<Response> {
        let (config, name) = (self.prober.config.clone(), dialled_name(node, self.main.cluster));
        let connection = match self.main.endpoint.connect_with(config, at, &name).ok()?.await {
            Ok(connection) => connection,
            Err(ConnectionError::ConnectionClosed(close))
                if close.error_code == TransportErrorCode::crypto(NO_APPLICATION_PROTOCOL) =>
            {
                return Some(Response::Unsupported);
            }
            Err(_) => return None,
        };
        let (mut send, mut recv) = connection.open_bi().await.ok()?;
        send.finish().ok()?;
        let bytes = recv.read_to_end(RESPONSE_BYTES_MAX).await.ok()?;
        String::from_utf8(bytes).ok().map(Response::Text)
    }
}
