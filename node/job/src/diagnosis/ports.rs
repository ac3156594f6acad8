//! Probes the other nodes' ports. The daemon lists them in a file, because `doctor` may have no access token.

use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use holdfast_base::env::{Entropy, OsClock, OsEntropy};
use holdfast_executor::supervisor::record;
use holdfast_net::reach::unreachable;
use holdfast_proto::id::{Incarnation, NodeId};
use holdfast_proto::port::{Blockage, PeerPorts, Port};

use crate::context::{JobContext, printable};
use crate::network::{self, endpoint::Endpoint};

const PEERS_FILE: &str = "peers.json";
/// How long a tunnel may stay silent. A node answers only once it has applied the prober's admission.
const PATIENCE: Duration = Duration::from_secs(3);

/// This node's ID and advertised host.
type Own = (NodeId, String);

/// Returns this node, and the peers that its daemon last knew.
pub fn peers(data: &Path) -> Option<(Own, Vec<PeerPorts>)> {
    record::read(data, PEERS_FILE).ok().flatten()
}

pub(crate) fn record_peers(context: &JobContext) {
    let state = (context.state)();
    let Some(spec) = state.nodes.get(&context.node).map(|node| &node.spec) else {
        return;
    };
    let current = (
        (spec.node, spec.address.host.clone()),
        state.peer_ports(spec.node, spec.role),
    );
    if peers(&context.data).as_ref() != Some(&current) {
        // The next call tries again.
        let _ = record::write_atomic(&context.data, PEERS_FILE, &current);
    }
}

/// The result of [`reach`].
#[derive(Debug)]
#[non_exhaustive]
pub struct Reachability {
    /// One line for each node with unreachable ports.
    pub problems: Vec<String>,
    /// Why the tunnels could not be tested.
    pub tunnel_error: Option<String>,
}

/// Probes every port of `peers` from this machine, and the tunnels in both directions. Blocks while it tests those.
pub async fn reach(own: Own, peers: &[PeerPorts]) -> Reachability {
    let (tunnels, tunnel_error) = match tunnels(&own, peers) {
        Ok(found) => (found, None),
        Err(error) => (Vec::new(), Some(printable(&error.to_string()))),
    };
    let closed = join_all(peers.iter().map(|peer| unreachable(&peer.host, &peer.ports, None))).await;
    let problems = peers.iter().zip(closed).filter_map(|(peer, closed)| {
        let tunnel = tunnels
            .iter()
            .filter(|(other, _)| *other == peer)
            .map(|(_, blockage)| blockage.to_string());
        let ports = Vec::from_iter(closed.iter().map(Port::to_string).chain(tunnel)).join(", ");
        (!ports.is_empty()).then(|| format!("no response from {} at {} on {ports}", peer.label, peer.host))
    });
    Reachability {
        problems: problems.collect(),
        tunnel_error,
    }
}

fn tunnels<'a>((node, host): &Own, peers: &'a [PeerPorts]) -> io::Result<Vec<(&'a PeerPorts, Blockage)>> {
    let resolve = |host: &str| -> Vec<SocketAddr> {
        (host.trim_matches(['[', ']']), 0)
            .to_socket_addrs()
            .into_iter()
            .flatten()
            .collect()
    };
    let own = resolve(host);
    let target = |peer: &'a PeerPorts| {
        peer.ports.iter().find_map(|port| match port {
            Port::Tunnel(vni) => Some((peer, network::target(&own, resolve(&peer.host), *vni)?)),
            _ => None,
        })
    };
    let (peers, targets): (Vec<_>, Vec<_>) = peers.iter().filter_map(target).unzip();
    if targets.is_empty() {
        return Ok(Vec::new());
    }
    if !rustix::process::geteuid().is_root() {
        return Err(io::Error::other("only root can open a tunnel"));
    }
    // The daemon may be running, with an ID of its own.
    let vni = Port::probe_vni(*node, Incarnation(OsEntropy.random_u64()));
    let found = Endpoint::open(*node, vni, Arc::new(OsClock), |_| Vec::new())?.test(&targets, PATIENCE, &OsEntropy);
    Ok(peers
        .into_iter()
        .zip(found)
        .filter_map(|(peer, blockage)| Some((peer, blockage?)))
        .collect())
}
