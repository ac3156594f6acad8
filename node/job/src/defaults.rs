//! Default variables that depend on the host, which a tenant cannot know.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::path::Path;
use std::{env, io};

use holdfast_executor::core::PrepareOrder;
use holdfast_executor::supervisor::record;
use holdfast_executor::supervisor::setup::DEFAULTS_FILE;
use holdfast_proto::id::NodeId;
use holdfast_storage::machine::State;

use crate::network;

/// Writes a run's defaults into its directory. Blocks.
pub(crate) fn write(state: &State, order: &PrepareOrder) -> io::Result<()> {
    let Some(lease) = state.leases.get(&order.run.lease) else {
        return Ok(());
    };
    let (work, fields) = (&order.work, state.lease_fields(lease.id()));
    let is_set = |name: &str| work.requested.workload.environment.iter().any(|(set, _)| set == name);
    let mut defaults = BTreeMap::new();
    if work.members.len() > 1 && fields.private_network != Some(true) {
        // gloo would listen on the address of the host's name, which Debian and Ubuntu map to 127.0.1.1.
        let interface = interface(state, work.allocation.node, &work.members);
        defaults.extend(interface.map(|name| ("GLOO_SOCKET_IFNAME", name)));
    }
    if fields.rdma == Some(true) && !is_set("NCCL_NET_PLUGIN") && !disables_verbs(&work.requested.workload.environment)
    {
        // Without libibverbs or a usable adapter, NCCL would fall back to TCP and mention it only in its debug log.
        defaults.insert("NCCL_NET", "IB".to_owned());
    }
    if !state.is_contained(state.needs_of(lease)) && !is_set("HOME") {
        defaults.extend(python_user_base().map(|path| ("PYTHONUSERBASE", path)));
    }
    match defaults.is_empty() {
        true => Ok(()),
        false => record::write_atomic(&order.folder, DEFAULTS_FILE, &defaults),
    }
}

fn disables_verbs(environment: &[(String, String)]) -> bool {
    environment
        .iter()
        .rfind(|(name, _)| name == "NCCL_IB_DISABLE")
        .is_some_and(|(_, value)| value != "0")
}

/// Where `pip install --user` has put the packages of the daemon's user, if it has any.
fn python_user_base() -> Option<String> {
    let base = env::var("PYTHONUSERBASE")
        .ok()
        .or_else(|| Some(env::home_dir()?.join(".local").display().to_string()))?;
    let mut versions = Path::new(&base).join("lib").read_dir().ok()?.flatten();
    versions
        .any(|version| version.path().join("site-packages").is_dir())
        .then_some(base)
}

/// The interface with the node's advertised address. Behind NAT, or for a name that is loopback here, the one that leads to a peer.
fn interface(state: &State, own: NodeId, members: &[NodeId]) -> Option<String> {
    let addresses = |node: &NodeId| {
        let found = state
            .nodes
            .get(node)
            .and_then(|node| network::resolve(&node.spec.address).ok());
        found.unwrap_or_default()
    };
    let advertised = addresses(&own).into_iter().map(|address| address.ip());
    let peers = members.iter().filter(|member| **member != own).flat_map(addresses);
    advertised
        .filter(|ip| !ip.is_loopback())
        .chain(peers.filter_map(source_for))
        .find_map(interface_with)
}

/// Asks the routing table; connecting a UDP socket sends nothing.
fn source_for(peer: SocketAddr) -> Option<IpAddr> {
    let any = if peer.is_ipv4() {
        IpAddr::from(Ipv4Addr::UNSPECIFIED)
    } else {
        Ipv6Addr::UNSPECIFIED.into()
    };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect(peer).ok()?;
    Some(socket.local_addr().ok()?.ip())
}

fn interface_with(ip: IpAddr) -> Option<String> {
    let found = nix::ifaddrs::getifaddrs().ok()?.find(|interface| {
        interface.address.is_some_and(|address| {
            address.as_sockaddr_in().is_some_and(|v4| v4.ip() == ip)
                || address.as_sockaddr_in6().is_some_and(|v6| v6.ip() == ip)
        })
    });
    found.map(|interface| interface.interface_name)
}
