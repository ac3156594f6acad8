//! Probes a node's TCP and QUIC ports, without credentials.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use futures_util::future::{join_all, select_ok};
use holdfast_proto::port::Port;
use tokio::net::{TcpStream, UdpSocket, lookup_host};
use tokio::time::timeout;

/// Time for every port to respond.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);
/// Time after which a datagram counts as lost.
const RESEND_AFTER: Duration = Duration::from_millis(250);
/// A QUIC long header with a reserved version and two connection IDs of eight bytes. Every server responds with its
/// own versions (RFC 9000, sections 6 and 15).
const UNKNOWN_VERSION: &[u8] = b"\xc0\x0a\x0a\x0a\x0a\x08holdfast\x08holdfast";
/// A server ignores a smaller first datagram.
const QUIC_DATAGRAM_BYTES_MIN: usize = 1_200;

/// Returns the ports on which no address of `host` responds. [`Port::Tunnel`] needs a VXLAN device, and is left out.
///
/// A machine that has not joined yet runs no QUIC, and sends `echo` back instead.
pub async fn unreachable(host: &str, ports: &[Port], echo: Option<&[u8]>) -> Vec<Port> {
    let probes = ports.iter().map(|port| async move {
        let reached = timeout(RESPONSE_TIMEOUT, probe(host, *port, echo)).await;
        (!matches!(reached, Ok(Ok(())))).then_some(*port)
    });
    join_all(probes).await.into_iter().flatten().collect()
}

async fn probe(host: &str, port: Port, echo: Option<&[u8]>) -> io::Result<()> {
    let (Port::Api(number) | Port::Quic(number) | Port::Ssh(number) | Port::Rendezvous(number)) = port else {
        return Ok(());
    };
    let attempt = |target: SocketAddr| async move {
        match port {
            Port::Quic(_) => ping(target, echo).await,
            #[cfg(target_os = "linux")]
            Port::Rendezvous(_) => knock(target).await,
            _ => TcpStream::connect(target).await.map(drop),
        }
    };
    let targets = lookup_host((host.trim_matches(['[', ']']), number)).await?;
    let attempts = Vec::from_iter(targets.map(|target| Box::pin(attempt(target))));
    match attempts.is_empty() {
        true => Err(io::ErrorKind::NotFound.into()),
        false => select_ok(attempts).await.map(drop),
    }
}

/// Probes a TCP port that need not have a listener. A host resets such a connection, while a firewall's REJECT sends
/// an ICMP error. Both read as refused, but only the ICMP error is left in the socket's error queue.
#[cfg(target_os = "linux")]
async fn knock(target: SocketAddr) -> io::Result<()> {
    use std::os::fd::{AsFd, AsRawFd};

    use nix::sys::socket::{MsgFlags, recv, setsockopt, sockopt};
    use tokio::net::TcpSocket;

    let socket = match target {
        SocketAddr::V4(_) => TcpSocket::new_v4()?,
        SocketAddr::V6(_) => TcpSocket::new_v6()?,
    };
    // IPv4 queues the error unasked. Without the option, a REJECT only goes unnoticed.
    if target.is_ipv6() {
        let _ = setsockopt(&socket, sockopt::Ipv6RecvErr, &true);
    }
    let queue = socket.as_fd().try_clone_to_owned()?;
    let is_rejected = || recv(queue.as_raw_fd(), &mut [0], MsgFlags::MSG_ERRQUEUE).is_ok();
    match socket.connect(target).await {
        Err(error) if error.kind() == io::ErrorKind::ConnectionRefused && !is_rejected() => Ok(()),
        connected => connected.map(drop),
    }
}

async fn ping(target: SocketAddr, echo: Option<&[u8]>) -> io::Result<()> {
    // Unconnected, because a host with several addresses may reply from another one.
    let socket = match target {
        SocketAddr::V4(_) => UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).await?,
        SocketAddr::V6(_) => UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0)).await?,
    };
    let mut initial = UNKNOWN_VERSION.to_vec();
    initial.resize(QUIC_DATAGRAM_BYTES_MIN, 0);
    let mut reply = initial.clone();
    loop {
        socket.send_to(echo.unwrap_or(&initial), target).await?;
        if let Ok(received) = timeout(RESEND_AFTER, socket.recv_from(&mut reply)).await {
            let reply = &reply[..received?.0];
            // Version 0 marks a version negotiation.
            if echo.map_or(reply.get(1..5) == Some(&[0; 4]), |echo| reply == echo) {
                return Ok(());
            }
        }
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[tokio::test]
    async fn only_a_rendezvous_port_needs_no_listener() {
        let bound = tokio::net::TcpSocket::new_v4().unwrap();
        bound.bind((Ipv4Addr::LOCALHOST, 0).into()).unwrap();
        let number = bound.local_addr().unwrap().port();
        let ports = [Port::Rendezvous(number), Port::Ssh(number)];
        assert_eq!(unreachable("127.0.0.1", &ports, None).await, [Port::Ssh(number)]);
        let _listener = bound.listen(8).unwrap();
        assert_eq!(unreachable("127.0.0.1", &ports, None).await, []);
    }
}
