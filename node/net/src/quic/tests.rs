#![allow(clippy::unwrap_used)]

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::sync::atomic::{AtomicUsize, Ordering};

use holdfast_base::env::{Clock, OsClock};
use holdfast_base::identity::ca::{ClusterCa, NodeKey};
use holdfast_base::identity::certificate::node_name;
use holdfast_proto::id::ClusterId;
use holdfast_proto::node::NodeAddress;
use rustls::pki_types::CertificateDer;

use super::*;
use crate::{Refusal, Service};

const CLUSTER: ClusterId = ClusterId([3; 16]);
/// Generous, for heavily loaded machines.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Responds with the caller's ID and the request, and counts calls and channels.
#[derive(Default)]
struct Echo {
    served: AtomicUsize,
}

impl Service for Echo {
    fn call(self: Arc<Self>, from: NodeId, request: Bytes) -> BoxFuture<'static, Result<Bytes, Refusal>> {
        self.served.fetch_add(1, Ordering::SeqCst);
        let response = if request == "refuse" {
            Err(Refusal("not today".into()))
        } else {
            Ok(Bytes::from(format!("{from} {request:?}")))
        };
        Box::pin(std::future::ready(response))
    }

    fn channel(self: Arc<Self>, _: NodeId, mut channel: Channel) -> BoxFuture<'static, ()> {
        self.served.fetch_add(1, Ordering::SeqCst);
        Box::pin(async move {
            loop {
                let sent = match channel.source.next().await {
                    Ok(Some(frame)) => channel.sink.send(frame).await,
                    Ok(None) => break,
                    Err(_) => return,
                };
                if sent.is_err() {
                    return;
                }
            }
            let _ = channel.sink.finish().await;
        })
    }
}

/// rustls reads the real clock, so certificates are issued at the real time.
fn now_ms() -> u64 {
    OsClock.wall_ms()
}

struct Node {
    id: NodeId,
    quic: Quic,
    echo: Arc<Echo>,
    book: Arc<AddressBook>,
    admission: Arc<Admission>,
    router: Arc<Router>,
}

fn start(identity: &Identity, listen: Listen, runtime: &Handle) -> Node {
    let (book, admission, router) = (
        Arc::new(AddressBook::default()),
        Arc::new(Admission::default()),
        Arc::new(Router::new()),
    );
    let echo = Arc::new(Echo::default());
    for class in Class::ALL {
        assert!(router.register(class, echo.clone()));
    }
    let setup = QuicSetup {
        identity,
        listen,
        book: book.clone(),
        admission: admission.clone(),
        router: router.clone(),
        runtime: runtime.clone(),
        lease_runtime: runtime.clone(),
        bulk_runtime: runtime.clone(),
    };
    Node {
        id: identity.node,
        quic: Quic::bind(&setup).unwrap(),
        echo,
        book,
        admission,
        router,
    }
}

const EPHEMERAL: Listen = Listen {
    ip: IpAddr::V4(Ipv4Addr::LOCALHOST),
    main_port: 0,
    lease_port: 0,
    bulk_port: 0,
};

impl Node {
    fn address(&self) -> NodeAddress {
        let port = |lane| self.quic.port(lane).unwrap();
        NodeAddress {
            host: "127.0.0.1".into(),
            main_port: port(Lane::Main),
            lease_port: port(Lane::Lease),
            bulk_port: port(Lane::Bulk),
        }
    }

    fn listen(&self) -> Listen {
        let at = self.address();
        Listen {
            ip: EPHEMERAL.ip,
            main_port: at.main_port,
            lease_port: at.lease_port,
            bulk_port: at.bulk_port,
        }
    }

    fn add_peer(&self, other: &Self) {
        self.book.commit(other.id, &other.address());
    }

    fn served(&self) -> usize {
        self.echo.served.load(Ordering::SeqCst)
    }

    async fn ping(&self, to: NodeId, class: Class) -> Result<Bytes, NetError> {
        tokio::time::timeout(TIMEOUT, self.quic.call(to, class, Bytes::from_static(b"ping")))
            .await
            .unwrap()
    }

    async fn ping_until_ok(&self, to: NodeId, class: Class) {
        tokio::time::timeout(TIMEOUT, async { while self.ping(to, class).await.is_err() {} })
            .await
            .unwrap();
    }
}

fn member(ca: &ClusterCa, cluster: ClusterId) -> Identity {
    let key = NodeKey::generate().unwrap();
    let certificate = ca.issue(&key.spki(), cluster, &[], now_ms()).unwrap();
    Identity::assemble(&key, certificate, ca.certificate().clone()).unwrap()
}

fn new_ca() -> ClusterCa {
    ClusterCa::generate(CLUSTER, now_ms()).unwrap()
}

fn pair(ca: &ClusterCa) -> (Node, Node) {
    let runtime = Handle::current();
    let (a, b) = (
        start(&member(ca, CLUSTER), EPHEMERAL, &runtime),
        start(&member(ca, CLUSTER), EPHEMERAL, &runtime),
    );
    a.add_peer(&b);
    b.add_peer(&a);
    (a, b)
}

#[tokio::test]
async fn calls_identify_the_caller_on_every_class() {
    let (a, b) = pair(&new_ca());
    for class in Class::ALL {
        assert_eq!(
            a.ping(b.id, class).await.unwrap(),
            format!("{} b\"ping\"", a.id),
            "{class:?}"
        );
    }
    let error = a
        .quic
        .call(b.id, Class::Control, Bytes::from_static(b"refuse"))
        .await
        .unwrap_err();
    assert_eq!(
        error,
        NetError::Refused {
            node: b.id,
            why: "not today".into()
        }
    );
}

/// Unacknowledged packets to a crashed node must not block the request that detects its restart.
#[tokio::test]
async fn the_initial_congestion_window_is_ten_packets() {
    let (a, b) = pair(&new_ca());
    for class in Class::ALL {
        a.ping(b.id, class).await.unwrap();
        let stats = a.quic.lane(class.lane()).live(b.id, class).unwrap().stats();
        assert!(
            stats.path.cwnd >= tune::INITIAL_WINDOW_BYTES,
            "{class:?}: {}",
            stats.path.cwnd
        );
    }
}

#[tokio::test]
async fn calls_cause_no_stop_sending_frames() {
    let (a, b) = pair(&new_ca());
    for _ in 0..20 {
        a.ping(b.id, Class::Control).await.unwrap();
    }
    let stats = a.quic.lane(Lane::Main).live(b.id, Class::Control).unwrap().stats();
    assert_eq!((stats.frame_tx.stop_sending, stats.frame_rx.stop_sending), (0, 0));
}

#[tokio::test]
async fn a_channel_preserves_order_and_ends_cleanly() {
    let (a, b) = pair(&new_ca());
    let Channel { mut sink, mut source } = a.quic.open(b.id, Class::Raft).await.unwrap();
    let sender = tokio::spawn(async move {
        for number in 0..500_u32 {
            // Sizes around the segment and the window: empty, small, large.
            let mut frame = vec![0; [0, 1, 1_300, 70_000][number as usize % 4]];
            frame.extend_from_slice(&number.to_be_bytes());
            sink.send(Bytes::from(frame)).await.unwrap();
        }
        sink.finish().await.unwrap();
    });
    let mut expected = 0_u32;
    while let Some(frame) = source.next().await.unwrap() {
        assert_eq!(frame[frame.len() - 4..], expected.to_be_bytes());
        expected += 1;
    }
    assert_eq!(expected, 500);
    sender.await.unwrap();
}

#[tokio::test]
async fn dropping_a_sink_resets_the_channel() {
    let (a, b) = pair(&new_ca());
    let Channel { mut sink, mut source } = a.quic.open(b.id, Class::Raft).await.unwrap();
    sink.send(Bytes::from_static(b"x")).await.unwrap();
    assert_eq!(source.next().await.unwrap().unwrap(), "x");
    drop(sink);
    // The peer sees the reset and resets its own half.
    assert!(source.next().await.is_err());
}

#[tokio::test]
async fn the_sender_rejects_an_oversized_frame() {
    let (a, b) = pair(&new_ca());
    let huge = Bytes::from(vec![0; Class::Lease.frame_bytes_max() + 1]);
    assert!(matches!(
        a.quic.call(b.id, Class::Lease, huge).await,
        Err(NetError::TooLarge { .. })
    ));
}

#[tokio::test]
async fn an_announced_length_over_the_limit_ends_the_stream() {
    let (a, b) = pair(&new_ca());
    let (mut send, mut recv) = a
        .quic
        .lane(Lane::Main)
        .open(b.id, Class::Control, wire::CALL)
        .await
        .unwrap();
    send.write_all(&u32::MAX.to_be_bytes()).await.unwrap();
    assert!(
        tokio::time::timeout(TIMEOUT, recv.read_exact(&mut [0]))
            .await
            .unwrap()
            .is_err()
    );
    assert_eq!(b.served(), 0);
}

/// Sends a request to `to` with a custom TLS configuration.
async fn call_with_tls(to: &Node, class: Class, tls: rustls::ClientConfig, name: &str) -> Result<(), String> {
    let endpoint = Endpoint::client("127.0.0.1:0".parse().unwrap()).unwrap();
    let config = ClientConfig::new(Arc::new(QuicClientConfig::try_from(tls).unwrap()));
    let at = SocketAddr::from((Ipv4Addr::LOCALHOST, to.quic.port(class.lane()).unwrap()));
    let call = async {
        let connection = endpoint
            .connect_with(config, at, name)
            .unwrap()
            .await
            .map_err(|error| wire::with_causes(&error))?;
        let (mut send, mut recv) = connection.open_bi().await.map_err(|error| wire::with_causes(&error))?;
        send.write_all(&[wire::CALL, 0, 0, 0, 1, b'x'])
            .await
            .map_err(|error| wire::with_causes(&error))?;
        recv.read_exact(&mut [0])
            .await
            .map_err(|error| wire::with_causes(&error))
    };
    tokio::time::timeout(TIMEOUT, call).await.unwrap()
}

#[tokio::test]
async fn every_class_requires_a_certificate() {
    let ca = new_ca();
    let (a, _b) = pair(&ca);
    for class in Class::ALL {
        let mut tls = crate::tls::https_client(ca.certificate(), CLUSTER).unwrap();
        tls.alpn_protocols = vec![class.alpn().to_vec()];
        let error = call_with_tls(&a, class, tls, "any").await.unwrap_err();
        assert!(error.contains("certificate"), "{class:?}: {error}");
    }
    assert_eq!(a.served(), 0);
}

#[tokio::test]
async fn every_class_rejects_another_ca() {
    // Both CAs use the same cluster ID.
    let (ours, other) = (new_ca(), new_ca());
    let (a, _b) = pair(&ours);
    let outsider = start(&member(&other, CLUSTER), EPHEMERAL, &Handle::current());
    outsider.add_peer(&a);
    for class in Class::ALL {
        assert!(outsider.ping(a.id, class).await.is_err(), "{class:?}");
        // With a client that trusts our CA, it is the server that must reject the handshake.
        let key = NodeKey::generate().unwrap();
        let theirs = other.issue(&key.spki(), CLUSTER, &[], now_ms()).unwrap();
        let tls = custom_client(&ours, theirs, &key, class);
        assert!(
            call_with_tls(&a, class, tls, &node_name(a.id, CLUSTER)).await.is_err(),
            "{class:?}"
        );
    }
    assert_eq!(a.served(), 0);
}

/// A client that trusts `roots` and presents `certificate`.
fn custom_client(
    roots: &ClusterCa,
    certificate: CertificateDer<'static>,
    key: &NodeKey,
    class: Class,
) -> rustls::ClientConfig {
    let mut store = rustls::RootCertStore::empty();
    store.add(roots.certificate().clone()).unwrap();
    let key = rustls::pki_types::PrivateKeyDer::Pkcs8(key.to_pkcs8().expose().clone().into());
    let mut tls = rustls::ClientConfig::builder_with_provider(crate::tls::provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .unwrap()
        .with_root_certificates(store)
        .with_client_auth_cert(vec![certificate], key)
        .unwrap();
    tls.alpn_protocols = vec![class.alpn().to_vec()];
    tls
}

/// Two clusters that merged by accident would lose the data of one.
#[tokio::test]
async fn every_class_rejects_another_cluster_id() {
    let ca = new_ca();
    let (a, _b) = pair(&ca);
    let outsider = start(&member(&ca, ClusterId([4; 16])), EPHEMERAL, &Handle::current());
    outsider.add_peer(&a);
    a.add_peer(&outsider);
    for class in Class::ALL {
        assert!(outsider.ping(a.id, class).await.is_err(), "{class:?}");
        assert!(a.ping(outsider.id, class).await.is_err(), "{class:?}");
    }
    assert_eq!((a.served(), outsider.served()), (0, 0));
}

#[tokio::test]
async fn every_class_rejects_the_wrong_node_at_an_address() {
    let (a, b) = pair(&new_ca());
    let intended = NodeId(b.id.0 ^ 1);
    a.book.commit(intended, &b.address());
    for class in Class::ALL {
        let error = a.ping(intended, class).await.unwrap_err();
        assert!(error.is_unsent(), "{class:?}: {error}");
    }
    assert_eq!(b.served(), 0);
}

#[tokio::test]
async fn every_class_rejects_a_node_id_that_does_not_match_the_key() {
    let ca = new_ca();
    let (a, b) = pair(&ca);
    // Signed by the cluster CA, with node b's name but a different key.
    let key = NodeKey::generate().unwrap();
    let forged = forge(&ca, &key, b.id);
    for class in Class::ALL {
        let tls = custom_client(&ca, forged.clone(), &key, class);
        assert!(
            call_with_tls(&a, class, tls, &node_name(a.id, CLUSTER)).await.is_err(),
            "{class:?}"
        );
    }
    assert_eq!(a.served(), 0);
}

fn forge(ca: &ClusterCa, key: &NodeKey, claimed: NodeId) -> CertificateDer<'static> {
    let signer = rcgen::KeyPair::from_pem(ca.key_pem().expose()).unwrap();
    let issuer = rcgen::Issuer::from_ca_cert_der(ca.certificate(), signer).unwrap();
    let public = rcgen::SubjectPublicKeyInfo::from_der(&key.spki()).unwrap();
    rcgen::CertificateParams::new(vec![node_name(claimed, CLUSTER)])
        .unwrap()
        .signed_by(&public, &issuer)
        .unwrap()
        .der()
        .clone()
}

#[tokio::test]
async fn a_removed_node_is_disconnected_and_rejected() {
    let (a, b) = pair(&new_ca());
    for class in Class::ALL {
        b.ping(a.id, class).await.unwrap();
    }
    let mut open = b.quic.open(a.id, Class::Raft).await.unwrap();
    a.admission.set_removed(BTreeSet::from([b.id]));
    assert!(
        tokio::time::timeout(TIMEOUT, open.source.next())
            .await
            .unwrap()
            .is_err()
    );
    // Connections close asynchronously, so wait for each.
    for class in Class::ALL {
        tokio::time::timeout(TIMEOUT, async { while b.ping(a.id, class).await.is_ok() {} })
            .await
            .unwrap();
    }
    let before = a.served();
    for class in Class::ALL {
        assert!(b.ping(a.id, class).await.is_err(), "{class:?}");
        assert_eq!(
            a.ping(b.id, class).await,
            Err(NetError::Removed { node: b.id }),
            "{class:?}"
        );
    }
    assert_eq!(a.served(), before);
}

/// A leader that kept a dead connection to a restarted follower would cause needless elections.
#[test]
fn a_peer_that_restarted_on_the_same_address_is_reached_by_the_second_call() {
    let ca = new_ca();
    let (one, other) = (member(&ca, CLUSTER), member(&ca, CLUSTER));
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let a = start(&one, EPHEMERAL, runtime.handle());
    let first_runtime = tokio::runtime::Runtime::new().unwrap();
    let b = start(&other, EPHEMERAL, first_runtime.handle());
    a.add_peer(&b);
    runtime.block_on(a.ping(b.id, Class::Raft)).unwrap();

    // Drop the sockets without closing the connections, as kill -9 would.
    let listen = b.listen();
    drop(b);
    first_runtime.shutdown_timeout(TIMEOUT);
    let second_runtime = tokio::runtime::Runtime::new().unwrap();
    let b = start(&other, listen, second_runtime.handle());

    // The first call may use the old connection. A stateless reset fails it long before the idle timeout.
    let first = runtime.block_on(a.ping(b.id, Class::Raft));
    if let Err(NetError::Lost { why, .. }) = &first {
        assert!(why.contains("reset"), "{why}");
    }
    runtime.block_on(a.ping(b.id, Class::Raft)).unwrap();
    drop((a, b));
}

#[tokio::test]
async fn a_peer_that_moved_is_reached_at_its_observed_address() {
    let ca = new_ca();
    let (one, other) = (member(&ca, CLUSTER), member(&ca, CLUSTER));
    let runtime = Handle::current();
    let a = start(&one, EPHEMERAL, &runtime);
    let b = start(&other, EPHEMERAL, &runtime);
    a.add_peer(&b);
    a.ping(b.id, Class::Raft).await.unwrap();
    b.quic.close().await;
    drop(b);

    let b = start(&other, EPHEMERAL, &runtime);
    b.add_peer(&a);
    b.ping(a.id, Class::Control).await.unwrap();
    a.ping_until_ok(b.id, Class::Raft).await;
}

#[tokio::test]
async fn discovery_by_address_finds_only_members() {
    let ca = new_ca();
    let (a, b) = pair(&ca);
    a.book.forget(b.id);
    assert_eq!(a.quic.discover("127.0.0.1", b.address().main_port).await, Ok(b.id));
    a.ping(b.id, Class::Raft).await.unwrap();

    let outsider = start(&member(&self::new_ca(), CLUSTER), EPHEMERAL, &Handle::current());
    assert!(
        a.quic
            .discover("127.0.0.1", outsider.address().main_port)
            .await
            .is_err()
    );
}

#[tokio::test]
async fn nodes_connect_whatever_the_date_of_their_certificates() {
    const DAY_MS: u64 = 86_400_000;
    let ca = new_ca();
    // Not yet valid, as after a backward clock step, and expired, as after a long shutdown.
    for issued_ms in [now_ms() + DAY_MS, now_ms() - 1_000 * DAY_MS] {
        let identity_of = |key: &NodeKey| {
            let certificate = ca.issue(&key.spki(), CLUSTER, &[], issued_ms).unwrap();
            Identity::assemble(key, certificate, ca.certificate().clone()).unwrap()
        };
        let runtime = Handle::current();
        let (one, other) = (
            identity_of(&NodeKey::generate().unwrap()),
            identity_of(&NodeKey::generate().unwrap()),
        );
        let (a, b) = (start(&one, EPHEMERAL, &runtime), start(&other, EPHEMERAL, &runtime));
        a.add_peer(&b);
        a.ping(b.id, Class::Raft).await.unwrap();
    }
}

/// Starts a UDP proxy to a local port that drops datagrams in both directions. Returns the proxy's port.
async fn lossy_proxy(port: u16, lost_permille: Arc<AtomicUsize>) -> u16 {
    let downstream = tokio::net::UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let upstream = tokio::net::UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    upstream.connect((Ipv4Addr::LOCALHOST, port)).await.unwrap();
    let at = downstream.local_addr().unwrap().port();
    tokio::spawn(async move {
        let (mut request, mut response) = (vec![0; 1 << 16], vec![0; 1 << 16]);
        let (mut dialler, mut rng) = (None, 1_u64);
        loop {
            let (length, is_response) = tokio::select! {
                Ok((length, from)) = downstream.recv_from(&mut request) => {
                    dialler = Some(from);
                    (length, false)
                }
                Ok(length) = upstream.recv(&mut response) => (length, true),
                else => return,
            };
            // A linear congruential generator with Knuth's MMIX constants, so that losses are reproducible.
            rng = rng
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1_442_695_040_888_963_407);
            if (rng >> 33) % 1_000 < lost_permille.load(Ordering::SeqCst) as u64 {
                continue;
            }
            // A failed send is one more lost packet.
            let _ = match dialler {
                Some(dialler) if is_response => downstream.send_to(&response[..length], dialler).await,
                _ => upstream.send(&request[..length]).await,
            };
        }
    });
    at
}

/// MTU discovery can mistake packet loss for a black hole, which must not stall a transfer.
#[tokio::test]
async fn bulk_transfer_survives_five_percent_packet_loss() {
    let (a, b) = pair(&new_ca());
    let mut address = b.address();
    address.bulk_port = lossy_proxy(address.bulk_port, Arc::new(AtomicUsize::new(50))).await;
    a.book.commit(b.id, &address);
    a.ping_until_ok(b.id, Class::Transfer).await;
    let Channel { mut sink, mut source } = a.quic.open(b.id, Class::Transfer).await.unwrap();
    let pieces: Vec<Bytes> = (0..4_u8).map(|number| Bytes::from(vec![number; 1 << 18])).collect();
    let round_trip = async {
        for piece in &pieces {
            sink.send(piece.clone()).await.unwrap();
        }
        sink.finish().await.unwrap();
        let mut returned = Vec::new();
        while let Some(piece) = source.next().await.unwrap() {
            returned.push(piece);
        }
        returned
    };
    let returned = tokio::time::timeout(TIMEOUT, round_trip).await.unwrap();
    assert!(returned == pieces, "{} pieces came back", returned.len());
}

/// Recovering from a temporary UDP block must not require a restart.
#[tokio::test]
async fn blocked_udp_is_reported_and_recovers() {
    let (a, b) = pair(&new_ca());
    let lost_permille = Arc::new(AtomicUsize::new(1_000));
    let mut address = b.address();
    address.main_port = lossy_proxy(address.main_port, lost_permille.clone()).await;
    a.book.commit(b.id, &address);
    let error = a.ping(b.id, Class::Raft).await.unwrap_err();
    assert!(
        error.is_unsent() && error.to_string().contains("check that UDP is not blocked"),
        "{error}"
    );
    lost_permille.store(0, Ordering::SeqCst);
    a.ping_until_ok(b.id, Class::Raft).await;
}

#[tokio::test]
async fn a_bind_error_names_the_port() {
    let ca = new_ca();
    let a = start(&member(&ca, CLUSTER), EPHEMERAL, &Handle::current());
    let identity = member(&ca, CLUSTER);
    let setup = QuicSetup {
        identity: &identity,
        listen: a.listen(),
        book: Arc::default(),
        admission: Arc::default(),
        router: Arc::new(Router::new()),
        runtime: Handle::current(),
        lease_runtime: Handle::current(),
        bulk_runtime: Handle::current(),
    };
    let error = Quic::bind(&setup).err().unwrap().to_string();
    assert!(
        error.contains(&format!("127.0.0.1:{}", a.address().main_port)),
        "{error}"
    );
}

/// Echoes a client's frames.
struct ClientEcho;

impl crate::router::ClientService for ClientEcho {
    fn serve(self: Arc<Self>, mut channel: Channel, _: crate::router::Offload) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            while let Ok(Some(frame)) = channel.source.next().await {
                if channel.sink.send(frame).await.is_err() {
                    return;
                }
            }
        })
    }
}

fn client_of(ca: &ClusterCa) -> rustls::ClientConfig {
    crate::tls::lane_client(ca.certificate(), CLUSTER).unwrap()
}

#[tokio::test]
async fn the_client_service_requires_no_certificate() {
    let ca = new_ca();
    let node = start(&member(&ca, CLUSTER), EPHEMERAL, &Handle::current());
    assert!(node.router.register_client_service(Arc::new(ClientEcho)));
    let at = format!("127.0.0.1:{}", node.address().main_port);
    let socket = client::ClientSocket::open(client_of(&ca)).unwrap();
    let mut channel = socket.dial(&at).await.unwrap();
    channel.sink.send(Bytes::from_static(b"hello")).await.unwrap();
    assert_eq!(channel.source.next().await.unwrap(), Some(Bytes::from_static(b"hello")));

    // A client must not connect, and so send its token, to another cluster.
    let outsider = client::ClientSocket::open(client_of(&self::new_ca())).unwrap();
    assert!(outsider.dial(&at).await.is_err());
}
