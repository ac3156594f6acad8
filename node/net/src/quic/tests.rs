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
const PATIENCE: Duration = Duration::from_secs(60);

/// Responds with the caller's ID and the request, and counts calls and channels.
#[derive(Default)]
struct Echo {
    served: AtomicUsize,
}

impl Service for Echo {
    fn call(self: Arc<Self>, from: NodeId, request: Bytes) -> BoxFuture<'static, Result<Bytes, Refusal>> {
        self.served.fetch_add(1, Ordering::SeqCst);
        let answer = if request == "refuse" {
            Err(Refusal("not today".into()))
        } else {
            Ok(Bytes::from(format!("{from} {request:?}")))
        };
        Box::pin(std::future::ready(answer))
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

const ANYWHERE: Listen = Listen {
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
            ip: ANYWHERE.ip,
            main_port: at.main_port,
            lease_port: at.lease_port,
            bulk_port: at.bulk_port,
        }
    }

    fn knows(&self, other: &Self) {
        self.book.commit(other.id, &other.address());
    }

    fn served(&self) -> usize {
        self.echo.served.load(Ordering::SeqCst)
    }

    async fn ask(&self, to: NodeId, class: Class) -> Result<Bytes, NetError> {
        tokio::time::timeout(PATIENCE, self.quic.call(to, class, Bytes::from_static(b"ping")))
            .await
            .unwrap()
    }

    async fn insist(&self, to: NodeId, class: Class) {
        tokio::time::timeout(PATIENCE, async { while self.ask(to, class).await.is_err() {} })
            .await
            .unwrap();
    }
}

fn member(authority: &ClusterCa, cluster: ClusterId) -> Identity {
    let key = NodeKey::generate().unwrap();
    let certificate = authority.issue(&key.spki(), cluster, &[], now_ms()).unwrap();
    Identity::assemble(&key, certificate, authority.certificate().clone()).unwrap()
}

fn authority() -> ClusterCa {
    ClusterCa::generate(CLUSTER, now_ms()).unwrap()
}

fn pair(authority: &ClusterCa) -> (Node, Node) {
    let runtime = Handle::current();
    let (a, b) = (
        start(&member(authority, CLUSTER), ANYWHERE, &runtime),
        start(&member(authority, CLUSTER), ANYWHERE, &runtime),
    );
    a.knows(&b);
    b.knows(&a);
    (a, b)
}

#[tokio::test]
async fn calls_identify_the_caller_on_every_class() {
    let (a, b) = pair(&authority());
    for class in Class::ALL {
        assert_eq!(
            a.ask(b.id, class).await.unwrap(),
            format!("{} b\"ping\"", a.id),
            "{class:?}"
        );
    }
    let refused = a
        .quic
        .call(b.id, Class::Control, Bytes::from_static(b"refuse"))
        .await
        .unwrap_err();
    assert_eq!(
        refused,
        NetError::Refused {
            node: b.id,
            why: "not today".into()
        }
    );
}

/// Unacknowledged packets to a crashed node must not block the request that detects its restart.
#[tokio::test]
async fn the_initial_congestion_window_is_ten_packets() {
    let (a, b) = pair(&authority());
    for class in Class::ALL {
        a.ask(b.id, class).await.unwrap();
        let stats = a.quic.lane(class.lane()).live(b.id, class).unwrap().stats();
        assert!(
            stats.path.cwnd >= tune::FIRST_WINDOW_BYTES,
            "{class:?}: {}",
            stats.path.cwnd
        );
    }
}

#[tokio::test]
async fn calls_cause_no_stop_sending_frames() {
    let (a, b) = pair(&authority());
    for _ in 0..20 {
        a.ask(b.id, Class::Control).await.unwrap();
    }
    let stats = a.quic.lane(Lane::Main).live(b.id, Class::Control).unwrap().stats();
    assert_eq!((stats.frame_tx.stop_sending, stats.frame_rx.stop_sending), (0, 0));
}

#[tokio::test]
async fn a_channel_preserves_order_and_ends_cleanly() {
    let (a, b) = pair(&authority());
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
    let (a, b) = pair(&authority());
    let Channel { mut sink, mut source } = a.quic.open(b.id, Class::Raft).await.unwrap();
    sink.send(Bytes::from_static(b"x")).await.unwrap();
    assert_eq!(source.next().await.unwrap().unwrap(), "x");
    drop(sink);
    // The peer sees the reset and resets its own half.
    assert!(source.next().await.is_err());
}

#[tokio::test]
async fn the_sender_rejects_an_oversized_frame() {
    let (a, b) = pair(&authority());
    let huge = Bytes::from(vec![0; Class::Lease.frame_bytes_max() + 1]);
    assert!(matches!(
        a.quic.call(b.id, Class::Lease, huge).await,
        Err(NetError::TooLarge { .. })
    ));
}

#[tokio::test]
async fn an_announced_length_over_the_limit_ends_the_stream() {
    let (a, b) = pair(&authority());
    let (mut send, mut recv) = a
        .quic
        .lane(Lane::Main)
        .open(b.id, Class::Control, wire::CALL)
        .await
        .unwrap();
    send.write_all(&u32::MAX.to_be_bytes()).await.unwrap();
    assert!(
        tokio::time::timeout(PATIENCE, recv.read_exact(&mut [0]))
            .await
            .unwrap()
            .is_err()
    );
    assert_eq!(b.served(), 0);
}

/// Sends a request to `to` with a custom TLS configuration.
async fn ask_as_stranger(to: &Node, class: Class, tls: rustls::ClientConfig, name: &str) -> Result<(), String> {
    let endpoint = Endpoint::client("127.0.0.1:0".parse().unwrap()).unwrap();
    let config = ClientConfig::new(Arc::new(QuicClientConfig::try_from(tls).unwrap()));
    let at = SocketAddr::from((Ipv4Addr::LOCALHOST, to.quic.port(class.lane()).unwrap()));
    let ask = async {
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
    tokio::time::timeout(PATIENCE, ask).await.unwrap()
}

#[tokio::test]
async fn every_class_requires_a_certificate() {
    let authority = authority();
    let (a, _b) = pair(&authority);
    for class in Class::ALL {
        let mut tls = crate::tls::https_client(authority.certificate(), CLUSTER).unwrap();
        tls.alpn_protocols = vec![class.alpn().to_vec()];
        let refused = ask_as_stranger(&a, class, tls, "any").await.unwrap_err();
        assert!(refused.contains("certificate"), "{class:?}: {refused}");
    }
    assert_eq!(a.served(), 0);
}

#[tokio::test]
async fn every_class_rejects_another_ca() {
    // Both CAs use the same cluster ID.
    let (ours, other) = (authority(), authority());
    let (a, _b) = pair(&ours);
    let stranger = start(&member(&other, CLUSTER), ANYWHERE, &Handle::current());
    stranger.knows(&a);
    for class in Class::ALL {
        assert!(stranger.ask(a.id, class).await.is_err(), "{class:?}");
        // With a client that trusts our CA, it is the server that must reject the handshake.
        let key = NodeKey::generate().unwrap();
        let theirs = other.issue(&key.spki(), CLUSTER, &[], now_ms()).unwrap();
        let tls = hand_made(&ours, theirs, &key, class);
        assert!(
            ask_as_stranger(&a, class, tls, &node_name(a.id, CLUSTER))
                .await
                .is_err(),
            "{class:?}"
        );
    }
    assert_eq!(a.served(), 0);
}

/// A client that trusts `roots` and presents `certificate`.
fn hand_made(
    roots: &ClusterCa,
    certificate: CertificateDer<'static>,
    key: &NodeKey,
    class: Class,
) -> rustls::ClientConfig {
    let mut store = rustls::RootCertStore::empty();
    store.add(roots.certificate().clone()).unwrap();
    let key = rustls::pki_types::PrivateKeyDer::Pkcs8(key.to_pkcs8().expose().clone().into());
    let mut tls = rustls::ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()))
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
    let authority = authority();
    let (a, _b) = pair(&authority);
    let stranger = start(&member(&authority, ClusterId([4; 16])), ANYWHERE, &Handle::current());
    stranger.knows(&a);
    a.knows(&stranger);
    for class in Class::ALL {
        assert!(stranger.ask(a.id, class).await.is_err(), "{class:?}");
        assert!(a.ask(stranger.id, class).await.is_err(), "{class:?}");
    }
    assert_eq!((a.served(), stranger.served()), (0, 0));
}

#[tokio::test]
async fn every_class_rejects_the_wrong_node_at_an_address() {
    let (a, b) = pair(&authority());
    let meant = NodeId(b.id.0 ^ 1);
    a.book.commit(meant, &b.address());
    for class in Class::ALL {
        let refused = a.ask(meant, class).await.unwrap_err();
        assert!(refused.is_unsent(), "{class:?}: {refused}");
    }
    assert_eq!(b.served(), 0);
}

#[tokio::test]
async fn every_class_rejects_a_node_id_that_does_not_match_the_key() {
    let authority = authority();
    let (a, b) = pair(&authority);
    // Signed by the cluster CA, with node b's name but a different key.
    let key = NodeKey::generate().unwrap();
    let forged = forge(&authority, &key, b.id);
    for class in Class::ALL {
        let tls = hand_made(&authority, forged.clone(), &key, class);
        assert!(
            ask_as_stranger(&a, class, tls, &node_name(a.id, CLUSTER))
                .await
                .is_err(),
            "{class:?}"
        );
    }
    assert_eq!(a.served(), 0);
}

fn forge(authority: &ClusterCa, key: &NodeKey, claimed: NodeId) -> CertificateDer<'static> {
    let signer = rcgen::KeyPair::from_pem(authority.key_pem().expose()).unwrap();
    let issuer = rcgen::Issuer::from_ca_cert_der(authority.certificate(), signer).unwrap();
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
    let (a, b) = pair(&authority());
    for class in Class::ALL {
        b.ask(a.id, class).await.unwrap();
    }
    let mut open = b.quic.open(a.id, Class::Raft).await.unwrap();
    a.admission.set_removed(BTreeSet::from([b.id]));
    assert!(
        tokio::time::timeout(PATIENCE, open.source.next())
            .await
            .unwrap()
            .is_err()
    );
    // Connections close asynchronously, so wait for each.
    for class in Class::ALL {
        tokio::time::timeout(PATIENCE, async { while b.ask(a.id, class).await.is_ok() {} })
            .await
            .unwrap();
    }
    let before = a.served();
    for class in Class::ALL {
        assert!(b.ask(a.id, class).await.is_err(), "{class:?}");
        assert_eq!(
            a.ask(b.id, class).await,
            Err(NetError::Removed { node: b.id }),
            "{class:?}"
        );
    }
    assert_eq!(a.served(), before);
}

/// A leader that kept a dead connection to a restarted follower would cause needless elections.
#[test]
fn a_peer_that_restarted_on_the_same_address_is_reached_by_the_second_call() {
    let authority = authority();
    let (one, other) = (member(&authority, CLUSTER), member(&authority, CLUSTER));
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let a = start(&one, ANYWHERE, runtime.handle());
    let first_life = tokio::runtime::Runtime::new().unwrap();
    let b = start(&other, ANYWHERE, first_life.handle());
    a.knows(&b);
    runtime.block_on(a.ask(b.id, Class::Raft)).unwrap();

    // Drop the sockets without closing the connections, as kill -9 would.
    let listen = b.listen();
    drop(b);
    first_life.shutdown_timeout(PATIENCE);
    let second_life = tokio::runtime::Runtime::new().unwrap();
    let b = start(&other, listen, second_life.handle());

    // The first call may use the old connection. A stateless reset fails it long before the idle timeout.
    let first = runtime.block_on(a.ask(b.id, Class::Raft));
    if let Err(NetError::Lost { why, .. }) = &first {
        assert!(why.contains("reset"), "{why}");
    }
    runtime.block_on(a.ask(b.id, Class::Raft)).unwrap();
    drop((a, b));
}

#[tokio::test]
async fn a_peer_that_moved_is_reached_at_its_observed_address() {
    let authority = authority();
    let (one, other) = (member(&authority, CLUSTER), member(&authority, CLUSTER));
    let runtime = Handle::current();
    let a = start(&one, ANYWHERE, &runtime);
    let b = start(&other, ANYWHERE, &runtime);
    a.knows(&b);
    a.ask(b.id, Class::Raft).await.unwrap();
    b.quic.close().await;
    drop(b);

    let b = start(&other, ANYWHERE, &runtime);
    b.knows(&a);
    b.ask(a.id, Class::Control).await.unwrap();
    a.insist(b.id, Class::Raft).await;
}

#[tokio::test]
async fn discovery_by_address_finds_only_members() {
    let authority = authority();
    let (a, b) = pair(&authority);
    a.book.forget(b.id);
    assert_eq!(a.quic.meet("127.0.0.1", b.address().main_port).await, Ok(b.id));
    a.ask(b.id, Class::Raft).await.unwrap();

    let stranger = start(&member(&self::authority(), CLUSTER), ANYWHERE, &Handle::current());
    assert!(a.quic.meet("127.0.0.1", stranger.address().main_port).await.is_err());
}

#[tokio::test]
async fn nodes_connect_whatever_the_date_of_their_certificates() {
    const DAY_MS: u64 = 86_400_000;
    let authority = authority();
    // Not yet valid, as after a backward clock step, and expired, as after a long shutdown.
    for issued_ms in [now_ms() + DAY_MS, now_ms() - 1_000 * DAY_MS] {
        let of = |key: &NodeKey| {
            let certificate = authority.issue(&key.spki(), CLUSTER, &[], issued_ms).unwrap();
            Identity::assemble(key, certificate, authority.certificate().clone()).unwrap()
        };
        let runtime = Handle::current();
        let (one, other) = (of(&NodeKey::generate().unwrap()), of(&NodeKey::generate().unwrap()));
        let (a, b) = (start(&one, ANYWHERE, &runtime), start(&other, ANYWHERE, &runtime));
        a.knows(&b);
        a.ask(b.id, Class::Raft).await.unwrap();
    }
}

/// Starts a UDP proxy to a local port that drops datagrams in both directions. Returns the proxy's port.
async fn way_to(port: u16, lost_permille: Arc<AtomicUsize>) -> u16 {
    let near = tokio::net::UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let far = tokio::net::UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    far.connect((Ipv4Addr::LOCALHOST, port)).await.unwrap();
    let at = near.local_addr().unwrap().port();
    tokio::spawn(async move {
        let (mut there, mut back) = (vec![0; 1 << 16], vec![0; 1 << 16]);
        let (mut dialler, mut draw) = (None, 1_u64);
        loop {
            let (length, is_back) = tokio::select! {
                Ok((length, from)) = near.recv_from(&mut there) => {
                    dialler = Some(from);
                    (length, false)
                }
                Ok(length) = far.recv(&mut back) => (length, true),
                else => return,
            };
            draw = draw
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1_442_695_040_888_963_407);
            if (draw >> 33) % 1_000 < lost_permille.load(Ordering::SeqCst) as u64 {
                continue;
            }
            // A failed send is one more lost packet.
            let _ = match dialler {
                Some(dialler) if is_back => near.send_to(&back[..length], dialler).await,
                _ => far.send(&there[..length]).await,
            };
        }
    });
    at
}

/// MTU discovery can mistake packet loss for a black hole, which must not stall a transfer.
#[tokio::test]
async fn bulk_transfer_survives_five_percent_packet_loss() {
    let (a, b) = pair(&authority());
    let mut address = b.address();
    address.bulk_port = way_to(address.bulk_port, Arc::new(AtomicUsize::new(50))).await;
    a.book.commit(b.id, &address);
    a.insist(b.id, Class::Transfer).await;
    let Channel { mut sink, mut source } = a.quic.open(b.id, Class::Transfer).await.unwrap();
    let pieces: Vec<Bytes> = (0..4_u8).map(|number| Bytes::from(vec![number; 1 << 18])).collect();
    let there_and_back = async {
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
    let returned = tokio::time::timeout(PATIENCE, there_and_back).await.unwrap();
    assert!(returned == pieces, "{} pieces came back", returned.len());
}

/// Recovering from a temporary UDP block must not require a restart.
#[tokio::test]
async fn blocked_udp_is_reported_and_recovers() {
    let (a, b) = pair(&authority());
    let lost_permille = Arc::new(AtomicUsize::new(1_000));
    let mut address = b.address();
    address.main_port = way_to(address.main_port, lost_permille.clone()).await;
    a.book.commit(b.id, &address);
    let refused = a.ask(b.id, Class::Raft).await.unwrap_err();
    assert!(
        refused.is_unsent() && refused.to_string().contains("check that UDP is not blocked"),
        "{refused}"
    );
    lost_permille.store(0, Ordering::SeqCst);
    a.insist(b.id, Class::Raft).await;
}

#[tokio::test]
async fn a_bind_error_names_the_port() {
    let authority = authority();
    let a = start(&member(&authority, CLUSTER), ANYWHERE, &Handle::current());
    let identity = member(&authority, CLUSTER);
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
    let refused = Quic::bind(&setup).err().unwrap().to_string();
    assert!(
        refused.contains(&format!("127.0.0.1:{}", a.address().main_port)),
        "{refused}"
    );
}

/// Echoes a client's frames.
struct Mirror;

impl crate::router::Door for Mirror {
    fn serve(self: Arc<Self>, mut channel: Channel, _: crate::router::SendAway) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            while let Ok(Some(frame)) = channel.source.next().await {
                if channel.sink.send(frame).await.is_err() {
                    return;
                }
            }
        })
    }
}

fn client_of(authority: &ClusterCa) -> rustls::ClientConfig {
    crate::tls::lane_client(authority.certificate(), CLUSTER).unwrap()
}

#[tokio::test]
async fn the_client_service_requires_no_certificate() {
    let authority = authority();
    let node = start(&member(&authority, CLUSTER), ANYWHERE, &Handle::current());
    assert!(node.router.open_door(Arc::new(Mirror)));
    let at = format!("127.0.0.1:{}", node.address().main_port);
    let socket = client::ClientSocket::open(client_of(&authority)).unwrap();
    let mut channel = socket.dial(&at).await.unwrap();
    channel.sink.send(Bytes::from_static(b"hello")).await.unwrap();
    assert_eq!(channel.source.next().await.unwrap(), Some(Bytes::from_static(b"hello")));

    // A client must not connect, and so send its token, to another cluster.
    let strangers = client::ClientSocket::open(client_of(&self::authority())).unwrap();
    assert!(strangers.dial(&at).await.is_err());
}
