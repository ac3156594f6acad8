//! rustls configurations for node-to-node mutual TLS, the HTTPS server, its clients and joining nodes.
//!
//! A peer's certificate must be signed by the cluster CA, carry this cluster's ID, and have a key that hashes to the
//! node ID in its name. A dialled peer must also be the intended node. Session resumption is disabled because it would
//! skip these checks.
//!
//! Nodes ignore each other's validity periods: the Raft log decides membership, and removed nodes are always rejected.
//! After a clock step or years of downtime, nodes can thus still connect, which they need to renew their certificates.
//! Clients cannot see removals, so they do check expiry.

pub mod custom;

use std::sync::Arc;

use holdfast_base::identity::Identity;
use holdfast_base::identity::ca::fingerprint;
use holdfast_base::identity::certificate::{Subject, cluster_name, node_name};
use holdfast_base::identity::secret::constant_time_eq;
use holdfast_proto::id::{ClusterId, NodeId};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{Resumption, WebPkiServerVerifier};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, DistinguishedName, Error, RootCertStore, ServerConfig,
    SignatureScheme,
};

use crate::address_book::Admission;
use crate::{CLIENT_ALPN, Class};

/// A failure to build a TLS configuration.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// rustls rejected a certificate, key or setting.
    #[error("cannot set up TLS")]
    Setup(#[source] Error),
    /// The cluster CA cannot be used as a trust root.
    #[error("cannot use the cluster CA as a trust root")]
    Verifier(#[source] rustls::client::VerifierBuilderError),
}

/// The cryptography of every TLS connection.
#[doc(hidden)]
#[must_use]
#[expect(
    deprecated,
    reason = "ring lacks post-quantum key exchange, but SSH, S3 and secrets use it too"
)]
pub fn provider() -> Arc<CryptoProvider> {
    use rustls::crypto::ring::{default_provider, kx_group};
    Arc::new(CryptoProvider {
        // Not rustls's order: nodes of every release recognise Holdfast's own clients by this one.
        kx_groups: vec![kx_group::X25519, kx_group::SECP256R1, kx_group::SECP384R1],
        ..default_provider()
    })
}

fn roots(ca: &CertificateDer<'static>) -> Result<Arc<RootCertStore>, TlsError> {
    let mut roots = RootCertStore::empty();
    roots.add(ca.clone()).map_err(TlsError::Setup)?;
    Ok(Arc::new(roots))
}

/// The server side of node-to-node connections, for the classes of one socket.
///
/// With `serves_clients`, the handshake needs no certificate. The accept loop then closes, unread, any connection
/// without one unless it uses [`CLIENT_ALPN`].
pub fn peer_server(
    identity: &Identity,
    admission: Arc<Admission>,
    classes: &[Class],
    serves_clients: bool,
) -> Result<ServerConfig, TlsError> {
    let inner = WebPkiClientVerifier::builder_with_provider(roots(identity.ca_certificate())?, provider())
        .build()
        .map_err(TlsError::Verifier)?;
    let verifier = PeerVerifier {
        members: MembershipCheck {
            cluster: identity.cluster,
            admission,
        },
        client: Some(inner),
        server: None,
        serves_clients,
    };
    // rustls would choose P-384, which costs a round trip because peers send an X25519 key share.
    let mut provider = Arc::unwrap_or_clone(provider());
    provider
        .kx_groups
        .retain(|group| group.name() != rustls::NamedGroup::secp384r1);
    let mut config = ServerConfig::builder_with_provider(Arc::new(provider))
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(TlsError::Setup)?
        .with_client_cert_verifier(Arc::new(verifier))
        .with_cert_resolver(identity.cert_resolver());
    let names = classes.iter().map(|class| class.alpn());
    config.alpn_protocols = names
        .chain(serves_clients.then_some(CLIENT_ALPN))
        .map(<[u8]>::to_vec)
        .collect();
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Ok(config)
}

/// The client side of node-to-node connections of one class.
pub fn peer_client(identity: &Identity, admission: Arc<Admission>, class: Class) -> Result<ClientConfig, TlsError> {
    let inner = server_verifier(identity.ca_certificate())?;
    let verifier = PeerVerifier {
        members: MembershipCheck {
            cluster: identity.cluster,
            admission,
        },
        client: None,
        server: Some(inner),
        serves_clients: false,
    };
    let mut config = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(TlsError::Setup)?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier))
        .with_client_auth_cert(identity.chain(), identity.private_key())
        .map_err(TlsError::Setup)?;
    config.alpn_protocols = vec![class.alpn().to_vec()];
    config.resumption = Resumption::disabled();
    Ok(config)
}

/// The HTTPS server. Clients authenticate with bearer tokens.
pub fn https_server(identity: &Identity) -> Result<ServerConfig, TlsError> {
    let mut config = ServerConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .map_err(TlsError::Setup)?
        .with_no_client_auth()
        .with_cert_resolver(identity.cert_resolver());
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    // A client that reads and writes one OpenSSL connection from two threads, as Python's `websockets.sync` does, can lose its
    // first request if tickets arrive meanwhile. In TLS 1.3, resumption would save no round trip.
    config.send_tls13_tickets = 0;
    Ok(config)
}

/// An HTTPS client that accepts any node of the cluster, at any address.
pub fn https_client(ca: &CertificateDer<'static>, cluster: ClusterId) -> Result<ClientConfig, TlsError> {
    let verifier = ClusterVerifier {
        inner: server_verifier(ca)?,
        name: name_of(&cluster_name(cluster))?,
    };
    client_without_certificate(Arc::new(verifier))
}

/// A QUIC client that accepts any node of the cluster, at any address. It authenticates with a bearer token.
pub fn lane_client(ca: &CertificateDer<'static>, cluster: ClusterId) -> Result<ClientConfig, TlsError> {
    let verifier = ClusterVerifier {
        inner: server_verifier(ca)?,
        name: name_of(&cluster_name(cluster))?,
    };
    let mut config = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(TlsError::Setup)?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier))
        .with_no_client_auth();
    config.alpn_protocols = vec![CLIENT_ALPN.to_vec()];
    config.resumption = Resumption::disabled();
    Ok(config)
}

/// An HTTPS client for external servers, which uses the system's trust roots.
pub fn web_client() -> Result<ClientConfig, TlsError> {
    let verifier = rustls_platform_verifier::Verifier::new(provider()).map_err(TlsError::Setup)?;
    client_without_certificate(Arc::new(verifier))
}

/// An HTTPS client that pins the CA fingerprint from a join token.
pub fn joining_client(ca_fingerprint: [u8; 32]) -> Result<ClientConfig, TlsError> {
    client_without_certificate(Arc::new(PinnedVerifier {
        ca_fingerprint,
        provider: provider(),
    }))
}

/// Whether an error was caused by the server presenting an unexpected CA. That suggests a join token of another
/// cluster, or a man in the middle.
pub fn is_ca_mismatch(error: &(dyn std::error::Error + 'static)) -> bool {
    if let Some(error) = error.downcast_ref::<Error>() {
        return matches!(error, Error::InvalidCertificate(CertificateError::UnknownIssuer));
    }
    // `io::Error::source` skips the wrapped error, so check that separately.
    let inner = error.downcast_ref::<std::io::Error>().and_then(std::io::Error::get_ref);
    inner.is_some_and(|inner| is_ca_mismatch(inner)) || error.source().is_some_and(is_ca_mismatch)
}

/// The name under which `node` is dialled.
pub fn dialled_name(node: NodeId, cluster: ClusterId) -> String {
    node_name(node, cluster)
}

fn client_without_certificate(verifier: Arc<dyn ServerCertVerifier>) -> Result<ClientConfig, TlsError> {
    let mut config = ClientConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .map_err(TlsError::Setup)?
        .dangerous()
        .with_custom_certificate_verifier(verifier)
        .with_no_client_auth();
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(config)
}

fn server_verifier(ca: &CertificateDer<'static>) -> Result<Arc<WebPkiServerVerifier>, TlsError> {
    WebPkiServerVerifier::builder_with_provider(roots(ca)?, provider())
        .build()
        .map_err(TlsError::Verifier)
}

fn name_of(name: &str) -> Result<ServerName<'static>, TlsError> {
    ServerName::try_from(name.to_owned()).map_err(|_| TlsError::Setup(Error::General("not a DNS name".into())))
}

/// Checks that a peer belongs to this cluster and has not been removed.
#[derive(Debug)]
struct MembershipCheck {
    cluster: ClusterId,
    admission: Arc<Admission>,
}

impl MembershipCheck {
    fn check(&self, certificate: &CertificateDer<'_>) -> Result<Subject, Error> {
        let subject = Subject::read(certificate).map_err(|error| Error::General(error.to_string()))?;
        if subject.cluster != self.cluster {
            let text = format!(
                "node {} belongs to cluster {}, expected {}",
                subject.node, subject.cluster, self.cluster
            );
            tracing::warn!(peer = %subject.node, theirs = %subject.cluster, ours = %self.cluster, "rejected a node of another cluster");
            return Err(Error::General(text));
        }
        if self.admission.is_removed(subject.node) {
            if self.admission.note_rejection(subject.node) {
                tracing::warn!(peer = %subject.node, "rejected a removed node");
            }
            return Err(Error::InvalidCertificate(CertificateError::Revoked));
        }
        Ok(subject)
    }

    /// Clamps `now` to the certificate's validity period, which disables the expiry check.
    fn clamp_to_validity(subject: &Subject, now: UnixTime) -> UnixTime {
        let seconds = |date: i64| u64::try_from(date).unwrap_or(0);
        let at = now.as_secs().min(seconds(subject.not_after_s));
        UnixTime::since_unix_epoch(std::time::Duration::from_secs(at.max(seconds(subject.not_before_s))))
    }
}

#[derive(Debug)]
struct PeerVerifier {
    members: MembershipCheck,
    client: Option<Arc<dyn ClientCertVerifier>>,
    server: Option<Arc<WebPkiServerVerifier>>,
    /// Whether the socket also serves clients, which present no certificate.
    serves_clients: bool,
}

/// Node-to-node connections use TLS 1.3 only.
fn no_tls12() -> Result<HandshakeSignatureValid, Error> {
    Err(Error::General("TLS 1.2 is not supported between nodes".into()))
}

impl ClientCertVerifier for PeerVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn client_auth_mandatory(&self) -> bool {
        !self.serves_clients
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let subject = self.members.check(end_entity)?;
        let inner = self.client.as_ref().ok_or(Error::General("not a server".into()))?;
        inner.verify_client_cert(
            end_entity,
            intermediates,
            MembershipCheck::clamp_to_validity(&subject, now),
        )
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        no_tls12()
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        rustls::crypto::verify_tls13_signature(
            message,
            certificate,
            signature,
            &provider().signature_verification_algorithms,
        )
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        provider().signature_verification_algorithms.supported_schemes()
    }
}

impl ServerCertVerifier for PeerVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let subject = self.members.check(end_entity)?;
        let inner = self.server.as_ref().ok_or(Error::General("not a client".into()))?;
        // The name contains the node and cluster IDs, so this also proves that the intended node responded.
        inner.verify_server_cert(
            end_entity,
            intermediates,
            server_name,
            ocsp,
            MembershipCheck::clamp_to_validity(&subject, now),
        )
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        no_tls12()
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        rustls::crypto::verify_tls13_signature(
            message,
            certificate,
            signature,
            &provider().signature_verification_algorithms,
        )
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        provider().signature_verification_algorithms.supported_schemes()
    }
}

/// Verifies any node of one cluster, under whatever host name it was dialled.
#[derive(Debug)]
struct ClusterVerifier {
    inner: Arc<WebPkiServerVerifier>,
    name: ServerName<'static>,
}

impl ServerCertVerifier for ClusterVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.inner
            .verify_server_cert(end_entity, intermediates, &self.name, ocsp, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.inner.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.inner.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.inner.supported_verify_schemes()
    }
}

/// Verifies a server by the fingerprint of the CA in its chain. Ignores the validity period, so that a machine with a
/// wrong clock gets the join response that reports both times.
#[derive(Debug)]
struct PinnedVerifier {
    ca_fingerprint: [u8; 32],
    provider: Arc<CryptoProvider>,
}

impl ServerCertVerifier for PinnedVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let pinned = |certificate: &&CertificateDer<'_>| {
            fingerprint(certificate).is_ok_and(|found| constant_time_eq(&found, &self.ca_fingerprint))
        };
        let Some(ca) = intermediates.iter().find(pinned) else {
            return Err(Error::InvalidCertificate(CertificateError::UnknownIssuer));
        };
        let general = |error: &dyn std::error::Error| Error::General(error.to_string());
        let subject = Subject::read(end_entity).map_err(|error| general(&error))?;
        let inner = server_verifier(&ca.clone().into_owned()).map_err(|error| general(&error))?;
        let name = name_of(&cluster_name(subject.cluster)).map_err(|error| general(&error))?;
        inner.verify_server_cert(
            end_entity,
            intermediates,
            &name,
            ocsp,
            MembershipCheck::clamp_to_validity(&subject, now),
        )
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        rustls::crypto::verify_tls12_signature(
            message,
            certificate,
            signature,
            &self.provider.signature_verification_algorithms,
        )
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        rustls::crypto::verify_tls13_signature(
            message,
            certificate,
            signature,
            &self.provider.signature_verification_algorithms,
        )
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}

released_names!(tls);

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::io::{Read, Write};
    use std::net::{TcpListener, TcpStream};

    use holdfast_base::env::{Clock, OsClock};
    use holdfast_base::identity::ca::{ClusterCa, NodeKey};

    use super::*;

    const CLUSTER: ClusterId = ClusterId([3; 16]);

    fn member(ca: &ClusterCa) -> Identity {
        let key = NodeKey::generate().unwrap();
        let certificate = ca.issue(&key.spki(), CLUSTER, &[], OsClock.wall_ms()).unwrap();
        Identity::assemble(&key, certificate, ca.certificate().clone()).unwrap()
    }

    fn new_ca() -> ClusterCa {
        ClusterCa::generate(CLUSTER, OsClock.wall_ms()).unwrap()
    }

    /// Sends one byte over TLS. Returns what the server read, and the client's result.
    fn send_secret(server: ServerConfig, client: ClientConfig) -> (Option<u8>, std::io::Result<()>) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let at = listener.local_addr().unwrap();
        let serving = std::thread::spawn(move || {
            let (mut socket, _) = listener.accept().unwrap();
            let mut session = rustls::ServerConnection::new(Arc::new(server)).unwrap();
            let mut byte = [0];
            rustls::Stream::new(&mut session, &mut socket)
                .read_exact(&mut byte)
                .ok()
                .map(|()| byte[0])
        });
        let mut socket = TcpStream::connect(at).unwrap();
        let mut session = rustls::ClientConnection::new(Arc::new(client), "127.0.0.1".try_into().unwrap()).unwrap();
        let sent = rustls::Stream::new(&mut session, &mut socket).write_all(b"s");
        drop(socket);
        (serving.join().unwrap(), sent)
    }

    #[test]
    fn the_https_server_sends_no_session_tickets() {
        assert_eq!(https_server(&member(&new_ca())).unwrap().send_tls13_tickets, 0);
    }

    #[test]
    fn a_joining_machine_talks_only_to_the_cluster_of_its_token() {
        let ours = new_ca();
        let pinned = fingerprint(ours.certificate()).unwrap();
        let (read, sent) = send_secret(https_server(&member(&ours)).unwrap(), joining_client(pinned).unwrap());
        assert!(sent.is_ok());
        assert_eq!(read, Some(b's'));

        let (read, sent) = send_secret(
            https_server(&member(&new_ca())).unwrap(),
            joining_client(pinned).unwrap(),
        );
        assert!(is_ca_mismatch(&sent.unwrap_err()));
        assert_eq!(read, None, "nothing is sent to another cluster");
    }

    #[test]
    fn a_chain_that_only_includes_the_pinned_ca_is_rejected() {
        let (ours, theirs) = (new_ca(), new_ca());
        let key = NodeKey::generate().unwrap();
        let certificate = theirs.issue(&key.spki(), CLUSTER, &[], OsClock.wall_ms()).unwrap();
        // The chain includes our CA, which did not sign the leaf.
        let impostor = Identity::assemble(&key, certificate, ours.certificate().clone()).unwrap();
        let pinned = fingerprint(ours.certificate()).unwrap();
        let (read, sent) = send_secret(https_server(&impostor).unwrap(), joining_client(pinned).unwrap());
        assert!(sent.is_err());
        assert_eq!(read, None);
    }

    #[test]
    fn clients_reject_an_expired_certificate_until_it_is_renewed() {
        const YEAR_MS: u64 = 365 * 86_400_000;
        let (ours, key, now_ms) = (new_ca(), NodeKey::generate().unwrap(), OsClock.wall_ms());
        let issue = |at_ms| ours.issue(&key.spki(), CLUSTER, &[], at_ms).unwrap();
        let node = Identity::assemble(&key, issue(now_ms - 2 * YEAR_MS), ours.certificate().clone()).unwrap();
        let (server, client) = (
            https_server(&node).unwrap(),
            https_client(ours.certificate(), CLUSTER).unwrap(),
        );
        assert!(node.is_renewal_due(now_ms).unwrap());
        assert!(send_secret(server.clone(), client.clone()).1.is_err());

        let directory = tempfile::tempdir().unwrap();
        node.renew(directory.path(), issue(now_ms)).unwrap();
        assert!(!node.is_renewal_due(now_ms).unwrap());
        assert!(send_secret(server, client).1.is_ok());
        assert!(
            node.renew(directory.path(), member(&ours).chain().remove(0)).is_err(),
            "another node's certificate is rejected"
        );
    }

    #[test]
    fn any_node_of_the_cluster_serves_https_under_any_address() {
        let ours = new_ca();
        let client = || https_client(ours.certificate(), CLUSTER).unwrap();
        assert!(send_secret(https_server(&member(&ours)).unwrap(), client()).1.is_ok());
        assert!(
            send_secret(https_server(&member(&new_ca())).unwrap(), client())
                .1
                .is_err()
        );
        assert!(
            send_secret(
                https_server(&member(&ours)).unwrap(),
                https_client(ours.certificate(), ClusterId([4; 16])).unwrap()
            )
            .1
            .is_err()
        );
    }

    #[test]
    fn a_peer_accepts_the_first_key_share() {
        let (node, class) = (member(&new_ca()), Class::Control);
        let server = peer_server(&node, Arc::default(), &[class], false).unwrap();
        let client = peer_client(&node, Arc::default(), class).unwrap();
        let mut server = rustls::ServerConnection::new(Arc::new(server)).unwrap();
        let mut client = rustls::ClientConnection::new(Arc::new(client), "node".try_into().unwrap()).unwrap();
        let mut hello = Vec::new();
        client.write_tls(&mut hello).unwrap();
        server.read_tls(&mut &hello[..]).unwrap();
        server.process_new_packets().unwrap();
        assert_eq!(server.handshake_kind(), Some(rustls::HandshakeKind::Full));
    }

    #[test]
    fn a_removed_node_is_logged_once() {
        let admission = Admission::default();
        let logged = [1, 1, 2, 1].map(|node| admission.note_rejection(NodeId(node)));
        assert_eq!(logged, [true, false, true, false]);
    }
}
