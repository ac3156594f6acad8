//! Checks that a joining machine can be reached at the address that it advertises, before it uses up a token.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use axum::http::StatusCode;
use futures_util::future::{join_all, select_ok};
use holdfast_base::join::{JoinRequest, probe};
use holdfast_proto::command::Command;
use holdfast_proto::node::NodeSpec;
use tokio::net::{TcpStream, UdpSocket, lookup_host};
use tokio::time::timeout;

use crate::Api;
use crate::problem::Failure;
use crate::read::fresh;

/// Time for every port to respond.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);
/// Time after which a datagram counts as lost.
const RESEND_AFTER: Duration = Duration::from_millis(250);

/// Probes the machine only if its join token is valid, so that nobody without one can make a node contact an address.
/// The state machine rejects invalid tokens later.
pub(super) async fn check(api: &Api, request: &JoinRequest) -> Result<(), Failure> {
    let Ok(Command::AdmitNode { token, secret, spec }) = request.command() else {
        return Ok(());
    };
    let mut state = api.parts().committed.state();
    if !state.join_tokens.contains_key(&token) {
        state = fresh(api).await?.state;
    }
    let is_token_valid = state.join_tokens.get(&token).is_some_and(|join| {
        let fleet = state.fleet_token(token);
        let has_uses_left = fleet.map_or(join.used_by.is_none(), |(used, uses)| used < uses);
        join.token.secret == secret
            && !join.revoked
            && has_uses_left
            && join.token.expires > api.parts().standing.time()
    });
    let closed = if is_token_valid {
        closed_ports(&spec).await
    } else {
        Vec::new()
    };
    if closed.is_empty() {
        return Ok(());
    }
    let detail = format!(
        "the cluster cannot reach this machine at {} on {}; open these ports, or advertise another address with --host, \
         and join again with the same token",
        spec.address.host,
        closed.join(", ")
    );
    Err(Failure::new(
        StatusCode::UNPROCESSABLE_ENTITY,
        "address-unreachable",
        detail,
    ))
}

async fn closed_ports(spec: &NodeSpec) -> Vec<String> {
    let address = &spec.address;
    let udp = [address.main_port, address.lease_port, address.bulk_port].map(|port| ("UDP", port));
    let probes = udp
        .into_iter()
        .chain([("TCP", address.main_port)])
        .map(|(protocol, port)| async move {
            let reached = timeout(RESPONSE_TIMEOUT, probe_port(spec, protocol, port)).await;
            (!matches!(reached, Ok(Ok(())))).then(|| format!("{protocol} {port}"))
        });
    join_all(probes).await.into_iter().flatten().collect()
}

/// Succeeds if any address of the host responds.
async fn probe_port(spec: &NodeSpec, protocol: &str, port: u16) -> io::Result<()> {
    let (host, message) = (spec.address.host.trim_matches(['[', ']']), probe(spec.node));
    let attempt = async |target| match protocol {
        "TCP" => TcpStream::connect(target).await.map(drop),
        _ => ping(target, message.as_bytes()).await,
    };
    let attempts: Vec<_> = lookup_host((host, port))
        .await?
        .map(|target| Box::pin(attempt(target)))
        .collect();
    match attempts.is_empty() {
        true => Err(io::ErrorKind::NotFound.into()),
        false => select_ok(attempts).await.map(drop),
    }
}

async fn ping(target: SocketAddr, message: &[u8]) -> io::Result<()> {
    // Unconnected, because a host with several addresses may reply from another one.
    let socket = match target {
        SocketAddr::V4(_) => UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).await?,
        SocketAddr::V6(_) => UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0)).await?,
    };
    let mut reply = vec![0; message.len()];
    while reply != message {
        socket.send_to(message, target).await?;
        timeout(RESEND_AFTER, socket.recv_from(&mut reply))
            .await
            .ok()
            .transpose()?;
    }
    Ok(())
}
