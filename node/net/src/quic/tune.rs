//! QUIC tuning: socket buffers, MTU, windows and timeouts.
//!
//! The keys for reset tokens and connection IDs are derived from the node key. A restarted node can therefore respond
//! to a packet of an old connection with a stateless reset, and the peer redials at once.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use holdfast_base::identity::Identity;
use holdfast_base::identity::secret::{Secret, constant_time_eq};
#[cfg(target_os = "linux")]
use nix::sys::socket::{setsockopt, sockopt};
use quinn::congestion::{BbrConfig, CubicConfig};
use quinn::crypto::{CryptoError, HmacKey};
use quinn::{AckFrequencyConfig, EndpointConfig, IdleTimeout, MtuDiscoveryConfig, TransportConfig, VarInt};
use quinn_proto::HashedConnectionIdGenerator;
use socket2::{Domain, SockRef, Socket, Type};

use crate::{Class, Lane};

/// Maximum packet size on the main and bulk lanes, if the path allows it (loopback, jumbo frames). At 6,500 bytes QUIC
/// uses half as much CPU as at 1,452. Above about 6,550, a batch of ten segments exceeds 64 KiB and is silently lost:
/// `sendmsg` fails with EMSGSIZE, which quinn-udp treats as success.
const MTU_MAX: u16 = 6_500;
/// Socket buffers of the bulk lane; the system's default loses packets.
const BULK_BUFFER_BYTES: usize = 4 * 1024 * 1024;
/// Socket buffers of the main and the lease lane: a large append, or the renewals of many nodes, arrive in one burst.
const MAIN_BUFFER_BYTES: usize = 2 * 1024 * 1024;
/// Packets that may await one ACK (for at most 25 ms); the default is an ACK for every second packet. Short requests
/// and responses piggyback their ACKs, and an ACK-only packet would needlessly wake both ends.
const UNACKNOWLEDGED_PACKETS: u32 = 10;
/// The initial congestion window: ten packets, as RFC 9002 recommends for small ones. quinn's 12,000 bytes hold fewer
/// than two of ours. Unacknowledged packets to a crashed node would fill that and delay, by seconds, the request that
/// detects its restart.
pub(super) const INITIAL_WINDOW_BYTES: u64 = 10 * MTU_MAX as u64;
/// Delay before MTU discovery resumes after a suspected black hole. quinn's default would double a transfer's CPU cost
/// for a minute.
const BLACK_HOLE_COOLDOWN: Duration = Duration::from_secs(10);
/// Lower than quinn's 333 ms, so that a lost first packet is retransmitted after 0.3 s instead of 1 s.
const INITIAL_RTT: Duration = Duration::from_millis(100);

/// The stateless reset key, which is stable across restarts.
pub(super) struct ResetKey(Secret<[u8; 32]>);

impl HmacKey for ResetKey {
    fn sign(&self, data: &[u8], signature_out: &mut [u8]) {
        signature_out.copy_from_slice(blake3::keyed_hash(self.0.expose(), data).as_bytes());
    }

    fn signature_len(&self) -> usize {
        blake3::OUT_LEN
    }

    fn verify(&self, data: &[u8], signature: &[u8]) -> Result<(), CryptoError> {
        if constant_time_eq(blake3::keyed_hash(self.0.expose(), data).as_bytes(), signature) {
            Ok(())
        } else {
            Err(CryptoError)
        }
    }
}

/// The endpoint's configuration: reset tokens and connection ids that a restarted node still recognises as its own.
pub(super) fn endpoint_config(identity: &Identity, lane: Lane) -> EndpointConfig {
    let reset = ResetKey(identity.derive_key("quic stateless reset"));
    let mut config = EndpointConfig::new(Arc::new(reset));
    let mut id_key = [0; 8];
    id_key.copy_from_slice(&identity.derive_key("quic connection ids").expose()[..8]);
    let id_key = u64::from_be_bytes(id_key);
    config.cid_generator(move || Box::new(HashedConnectionIdGenerator::from_key(id_key)));
    if lane != Lane::Lease {
        config
            .max_udp_payload_size(MTU_MAX)
            .expect("MTU_MAX is above QUIC's minimum");
    }
    config
}

/// Settings for incoming connections. The idle timeout is an upper bound, which the dialling side lowers.
pub(super) fn inbound_config(lane: Lane) -> TransportConfig {
    let mut config = base(lane);
    config.max_idle_timeout(Some(idle(Duration::from_secs(30))));
    config
}

/// Settings for outgoing connections of a class.
pub(super) fn outbound_config(class: Class) -> TransportConfig {
    let mut config = base(class.lane());
    // The idle timeout detects a dead peer that sends no reset. Traffic or keep-alives hold a healthy connection open.
    let (idle_ms, keep_alive_ms) = match class {
        // The keep-alive interval exceeds a learner's heartbeat interval, so pings are normally not sent.
        Class::Raft => (2_000, Some(1_200)),
        Class::Lease => (2_000, None),
        Class::Control | Class::Snapshot | Class::Transfer => (10_000, None),
        Class::Events => (10_000, Some(3_000)),
        Class::Gateway => (5_000, Some(1_000)),
    };
    config.max_idle_timeout(Some(idle(Duration::from_millis(idle_ms))));
    config.keep_alive_interval(keep_alive_ms.map(Duration::from_millis));
    config
}

/// A client's socket.
pub(super) fn client_socket() -> io::Result<(EndpointConfig, UdpSocket)> {
    let mut config = EndpointConfig::default();
    config
        .max_udp_payload_size(MTU_MAX)
        .expect("MTU_MAX is above QUIC's minimum");
    // Prefer a dual-stack socket, and fall back to IPv4.
    let dual_stack = || {
        let socket = Socket::new(Domain::IPV6, Type::DGRAM, None)?;
        // That is not the default on Windows.
        socket.set_only_v6(false)?;
        socket.bind(&SocketAddr::from((Ipv6Addr::UNSPECIFIED, 0)).into())?;
        io::Result::Ok(UdpSocket::from(socket))
    };
    let socket = dual_stack().or_else(|_| UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)))?;
    Ok((config, socket))
}

/// Settings for a client's connection. Keep-alives detect a dead node while it is idle.
pub(super) fn client() -> TransportConfig {
    let mut config = base(Lane::Main);
    config.max_idle_timeout(Some(idle(Duration::from_secs(10))));
    config.keep_alive_interval(Some(Duration::from_secs(3)));
    config
}

fn base(lane: Lane) -> TransportConfig {
    let mut config = TransportConfig::default();
    config.initial_rtt(INITIAL_RTT);
    let mut congestion = CubicConfig::default();
    congestion.initial_window(INITIAL_WINDOW_BYTES);
    config.congestion_controller_factory(Arc::new(congestion));
    config.max_concurrent_uni_streams(VarInt::from_u32(0));
    config.max_concurrent_bidi_streams(VarInt::from_u32(256));
    config.datagram_receive_buffer_size(None);
    if lane != Lane::Bulk {
        let mut acknowledge = AckFrequencyConfig::default();
        acknowledge.ack_eliciting_threshold(VarInt::from_u32(UNACKNOWLEDGED_PACKETS));
        config.ack_frequency_config(Some(acknowledge));
    }
    if lane != Lane::Lease {
        let mut discovery = MtuDiscoveryConfig::default();
        discovery.upper_bound(MTU_MAX);
        // Packet loss under load can look like an MTU black hole.
        discovery.black_hole_cooldown(BLACK_HOLE_COOLDOWN);
        config.mtu_discovery_config(Some(discovery));
    }
    match lane {
        Lane::Main => {
            config.stream_receive_window(VarInt::from_u32(8 * 1024 * 1024));
            config.receive_window(VarInt::from_u32(32 * 1024 * 1024));
            config.send_window(32 * 1024 * 1024);
        }
        Lane::Lease => {
            config.mtu_discovery_config(None);
        }
        Lane::Bulk => {
            // Cubic treats every loss as congestion, and fills 6 % of a 20 ms link that loses 0.1 %.
            config.congestion_controller_factory(Arc::new(BbrConfig::default()));
            config.stream_receive_window(VarInt::from_u32(16 * 1024 * 1024));
            // The most that a transfer requests at once.
            config.receive_window(VarInt::from_u32(128 * 1024 * 1024));
            config.send_window(128 * 1024 * 1024);
        }
    }
    config
}

fn idle(time: Duration) -> IdleTimeout {
    IdleTimeout::try_from(time).expect("seconds fit into a QUIC integer")
}

/// Binds the lane's socket.
pub(super) fn bind(at: SocketAddr, lane: Lane) -> io::Result<UdpSocket> {
    let socket = UdpSocket::bind(at)?;
    let bytes = match lane {
        Lane::Main | Lane::Lease => MAIN_BUFFER_BYTES,
        Lane::Bulk => BULK_BUFFER_BYTES,
    };
    // Only a privileged process may exceed the system limit. The ordinary options below are clamped to it.
    #[cfg(target_os = "linux")]
    if setsockopt(&socket, sockopt::RcvBufForce, &bytes).is_ok()
        && setsockopt(&socket, sockopt::SndBufForce, &bytes).is_ok()
    {
        return Ok(socket);
    }
    SockRef::from(&socket).set_recv_buffer_size(bytes)?;
    SockRef::from(&socket).set_send_buffer_size(bytes)?;
    Ok(socket)
}
