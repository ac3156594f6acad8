//! Plans a workload's network: a VXLAN between the ranks of a gang, or a filter for a sandbox that must be on the host's network.

pub(crate) mod endpoint;
mod netlink;

use std::fmt::Write as _;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs, UdpSocket};

use holdfast_base::tool::Tool;
use holdfast_executor::supervisor::setup::{
    Extras, Filter, HOST_LOOPBACK, IdMap, METADATA_NETWORKS, NETWORK_FILE, Step,
};
use holdfast_proto::id::NodeId;
use holdfast_proto::node::NodeAddress;
use holdfast_proto::port::TUNNEL_PORT;
use holdfast_storage::machine::State;

use crate::context::JobContext;
use crate::failed;
use crate::tool::{self, NODE_FAULT};

/// Tunnels send from ports below this, which no sandbox can use on a host. So none can forge another's packets.
const PRIVILEGED_PORTS: u16 = 1_024;
/// The interface of the private network.
pub(crate) const INTERFACE: &str = "eth0";
/// The VXLAN device attached to that interface.
const TUNNEL: &str = "vxlan0";
/// The device of slirp4netns, which is attached to it too, and its MTU.
const UPLINK: (&str, u32) = ("tap0", 65_520);
/// Rank 0 has the first address. The network is reserved for benchmarks, so it hides no real host.
const NETWORK: (Ipv4Addr, u32) = (Ipv4Addr::new(198, 19, 0, 0), 20);
/// Caps the MTU at jumbo frame size, because loopback reports a larger one.
const MTU_MAX: u32 = 9_000;
/// Marks a sandbox's connections to its own host.
const LOCAL_MARK: u32 = 0x4846_0000;
/// The IPv6 metadata addresses of AWS and Google Cloud.
const METADATA_V6: &str = "fd00:ec2::254, fd20:ce::254";

/// How a container is connected.
#[derive(Debug, Default)]
pub(crate) enum Network {
    /// Unrestricted host networking.
    #[default]
    Host,
    /// Host networking, with the host's own ports, metadata services and the nodes in `others` blocked.
    Filtered { others: Vec<SocketAddr> },
    /// A private network namespace. For a gang, `hosts` has the address of each rank's node.
    Private { rank: u32, hosts: Vec<IpAddr> },
    /// A namespace that only gives a trusted workload its own ports. `api_port` on its loopback is forwarded to the
    /// host.
    Trusted { api_port: Option<u16> },
}

fn misconfigured(error: impl ToString) -> io::Error {
    io::Error::new(NODE_FAULT, error.to_string())
}

/// Looks a node's host up, with its API's port.
pub(crate) fn resolve(address: &NodeAddress) -> io::Result<Vec<SocketAddr>> {
    let found = (address.host.trim_matches(['[', ']']), address.main_port).to_socket_addrs();
    Ok(found
        .map_err(|error| misconfigured(format!("cannot resolve {}: {error}", address.host)))?
        .collect())
}

/// Returns the local addresses at which a gang's other nodes may reach this one, best first: the advertised ones, and
/// then, for NAT or for a name that is loopback here, those that lead to a peer.
pub(crate) fn own_addresses<'a>(
    state: &'a State,
    own: NodeId,
    members: &'a [NodeId],
) -> impl Iterator<Item = IpAddr> + 'a {
    let addresses = move |node: &NodeId| {
        let found = state.nodes.get(node).and_then(|node| resolve(&node.spec.address).ok());
        found.unwrap_or_default()
    };
    let advertised = addresses(&own).into_iter().map(|address| address.ip());
    let peers = members.iter().filter(move |member| **member != own).flat_map(addresses);
    advertised
        .filter(|ip| !ip.is_loopback() && UdpSocket::bind((*ip, 0)).is_ok())
        .chain(peers.filter_map(source_for))
}

/// Looks up the source address in the routing table. Connecting a UDP socket sends nothing.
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

/// Chooses one address of each node, all of one family.
pub(crate) fn one_family(nodes: &[Vec<SocketAddr>]) -> io::Result<Vec<IpAddr>> {
    let of = |is_v4: bool| -> Option<Vec<IpAddr>> {
        let first = |found: &Vec<SocketAddr>| found.iter().map(SocketAddr::ip).find(|ip| ip.is_ipv4() == is_v4);
        nodes.iter().map(first).collect()
    };
    of(true)
        .or_else(|| of(false))
        .ok_or_else(|| misconfigured("some of the lease's nodes have only IPv4, and others only IPv6"))
}

/// A rank's address on the private network.
pub(crate) fn address_of(rank: u32) -> Ipv4Addr {
    Ipv4Addr::from_bits(NETWORK.0.to_bits() + 1 + rank)
}

fn mac_of(rank: u32) -> String {
    format!("02:48:46:00:{:02x}:{:02x}", rank >> 8, rank & 0xff)
}

/// Each rank receives on a VXLAN ID of its own, because nodes may share a host. A new attempt gets new ones.
fn vni_of(gang: &str, rank: u32) -> u32 {
    let hash = blake3::hash(format!("{gang} {rank}").as_bytes());
    let [first, second, third, ..] = *hash.as_bytes();
    u32::from_be_bytes([0, first, second, third])
}

/// The largest packet that fits into the tunnel to a host.
fn mtu_to(host: IpAddr) -> io::Result<u32> {
    // The outer IP header, plus 30 bytes of UDP, VXLAN and inner Ethernet headers.
    let (any, headers): (IpAddr, u32) = match host {
        IpAddr::V4(_) => (Ipv4Addr::UNSPECIFIED.into(), 50),
        IpAddr::V6(_) => (Ipv6Addr::UNSPECIFIED.into(), 70),
    };
    let socket = UdpSocket::bind((any, 0))?;
    socket.connect((host, TUNNEL_PORT))?;
    let mtu = match host {
        IpAddr::V4(_) => rustix::net::sockopt::ip_mtu(&socket),
        IpAddr::V6(_) => rustix::net::sockopt::ipv6_mtu(&socket),
    };
    Ok(mtu?.min(MTU_MAX).saturating_sub(headers))
}

/// The MTU of the tunnel between these hosts.
pub(crate) fn mtu_of(hosts: &[IpAddr]) -> io::Result<u32> {
    let mtus: io::Result<Vec<u32>> = hosts.iter().map(|host| mtu_to(*host)).collect();
    Ok(mtus.map_err(misconfigured)?.into_iter().min().unwrap_or(0))
}

/// Locates another node's endpoint for a node with the addresses `own`. `None` if there is no route to it.
pub(crate) fn target(own: &[SocketAddr], peer: Vec<SocketAddr>, vni: u32) -> Option<endpoint::Target> {
    let host = *one_family(&[peer, own.to_vec()]).ok()?.first()?;
    Some(endpoint::Target {
        host,
        vni,
        mtu: mtu_to(host).ok()?,
    })
}

/// The arguments of `ip link add` for a tunnel. Devices share the port only if they agree on these.
fn vxlan(vni: u32) -> String {
    format!("type vxlan id {vni} dstport {TUNNEL_PORT} srcport 1 {PRIVILEGED_PORTS} nolearning udpcsum")
}

fn batch(program: Tool, flags: &[&str], input: String) -> io::Result<Step> {
    Ok(Step {
        program: program.find().map_err(misconfigured)?,
        arguments: flags
            .iter()
            .chain(&["-batch", "-"])
            .map(|word| (*word).to_owned())
            .collect(),
        input,
    })
}

/// Plans a rank's VXLAN tunnel. All peer addresses are static, so it needs no MAC learning or broadcast.
///
/// Programs take the first address, the first interface or that of the default route for their own. So, as under Docker,
/// a rank has one address, on the interface that has all its routes: a bridge over the tunnel and the uplink.
fn tunnel(gang: &str, rank: u32, hosts: &[IpAddr], extras: &mut Extras) -> io::Result<()> {
    let (mtu, (network, bits), (uplink, uplink_mtu)) = (mtu_of(hosts)?, NETWORK, UPLINK);
    // The tunnel is created from the host's namespace, so its UDP socket stays there.
    let create = format!(
        "link add name {INTERFACE} netns ./{NETWORK_FILE} address {} type bridge mcast_snooping 0\n\
         link add name {TUNNEL} netns ./{NETWORK_FILE} mtu {mtu} {}\n",
        mac_of(rank),
        vxlan(vni_of(gang, rank)),
    );
    let family = if hosts.iter().all(IpAddr::is_ipv4) { "-4" } else { "-6" };
    extras.host_steps.push(batch(Tool::Ip, &[family], create)?);
    // Between two nodes on one host, VXLAN hands a packet over with the sender's route. The bridge drops that route.
    // Only the route to the peers has the tunnel's MTU, because slirp4netns is slow with small packets.
    let mut addresses = format!(
        "link set {INTERFACE} addrgenmode none\n\
         link set {TUNNEL} addrgenmode none\n\
         link set {uplink} addrgenmode none\n\
         address flush dev {uplink}\n\
         link set {TUNNEL} master {INTERFACE} up\n\
         link set {uplink} master {INTERFACE}\n\
         address add {}/{bits} dev {INTERFACE} noprefixroute\n\
         link set {INTERFACE} mtu {uplink_mtu} up\n\
         route add {network}/{bits} dev {INTERFACE} mtu {mtu}\n\
         route add default via {HOST_LOOPBACK} dev {INTERFACE} onlink\n",
        address_of(rank),
    );
    let mut routes = String::new();
    for (peer, host) in (0..).zip(hosts).filter(|(peer, _)| *peer != rank) {
        let (address, mac, vni) = (address_of(peer), mac_of(peer), vni_of(gang, peer));
        let _ = writeln!(
            addresses,
            "neighbour add {address} lladdr {mac} dev {INTERFACE} nud permanent"
        );
        let _ = writeln!(routes, "fdb add {mac} dev {TUNNEL} dst {host} vni {vni} self");
        // The bridge would flood the frame to slirp4netns too, which ignores its destination.
        let _ = writeln!(routes, "fdb add {mac} dev {TUNNEL} master static");
    }
    extras.steps = vec![batch(Tool::Ip, &[], addresses)?, batch(Tool::Bridge, &[], routes)?];
    Ok(())
}

fn tunnel_rules() -> String {
    format!(
        "chain input {{ type filter hook input priority filter; \
         udp dport {TUNNEL_PORT} udp sport >= {PRIVILEGED_PORTS} drop; }};"
    )
}

/// A packet to the host identifies its sender but not the listener, so connections are filtered on the listener's
/// SYN-ACK.
fn host_rules(ids: IdMap, others: &[SocketAddr]) -> String {
    let ranges = ids.ranges().map(|(_, first, count)| match count {
        // nftables 1.0.2 rejects a range whose ends are equal.
        1 => first.to_string(),
        _ => format!("{first}-{}", first + count - 1),
    });
    let own = format!("meta skuid {{ {} }}", ranges.collect::<Vec<_>>().join(", "));
    let accepts = format!("ct mark {LOCAL_MARK} ct direction reply tcp flags & syn == syn");
    let metadata = METADATA_NETWORKS
        .map(|(network, bits)| format!("{network}/{bits}"))
        .join(", ");
    let mut rules = vec!["meta l4proto { tcp, udp } th dport 53 accept".to_owned()];
    for (family, is_v4) in [("ip", true), ("ip6", false)] {
        let nodes = others.iter().filter(|node| node.is_ipv4() == is_v4);
        let (hosts, apis): (Vec<_>, Vec<_>) = nodes
            .map(|node| (node.ip().to_string(), format!("{} . {}", node.ip(), node.port())))
            .unzip();
        if !hosts.is_empty() {
            rules.push(format!("{family} daddr . tcp dport {{ {} }} accept", apis.join(", ")));
            rules.push(format!(
                "oifname != lo {family} daddr {{ {} }} reject",
                hosts.join(", ")
            ));
        }
    }
    format!(
        "chain sandbox {{ {}; ip daddr {{ {metadata} }} reject; ip6 daddr {{ {METADATA_V6} }} reject; oifname != lo accept; \
         ct direction reply accept; meta l4proto tcp ct mark set {LOCAL_MARK} accept; reject; }}; \
         chain output {{ type filter hook output priority filter; {own} goto sandbox; {accepts} drop; }};",
        rules.join("; ")
    )
}

/// Redirects a loopback port of the namespace to the same port of the host.
fn redirect(port: u16) -> io::Result<Step> {
    let rules = format!(
        "table ip holdfast {{ \
         chain output {{ type nat hook output priority -100; ip daddr 127.0.0.0/8 tcp dport {port} dnat to {HOST_LOOPBACK}; }}; \
         chain postrouting {{ type nat hook postrouting priority 100; ct status dnat masquerade; }}; }}"
    );
    Ok(Step {
        program: Tool::Nft.find()?,
        arguments: vec![rules],
        input: String::new(),
    })
}

/// A table with every kind of rule that a sandbox gets.
fn trial_table() -> String {
    let ids = IdMap {
        root: 1,
        base: Some(IdMap::COUNT),
    };
    // Nodes may share an address.
    let nodes = [1, 2].map(|port| [(Ipv4Addr::LOCALHOST, port).into(), (Ipv6Addr::LOCALHOST, port).into()]);
    let rules = host_rules(ids, nodes.as_flattened());
    format!("table inet trial {{ flags owner; {rules} {} }}", tunnel_rules())
}

/// Tests, in a temporary network namespace, that the kernel and the tools support the tunnels and filters.
pub(crate) fn trial(context: &JobContext) -> io::Result<()> {
    let tunnel = format!("link add {TUNNEL} type vxlan id 1 dstport {TUNNEL_PORT}");
    let attempt = || {
        nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET)?;
        let run = |program: Tool, words: &[&str]| {
            tool::run(tool::command(&program.find()?, &context.runs).args(words), || Ok(()))
        };
        run(Tool::Ip, &["link", "add", INTERFACE, "type", "bridge"]).map_err(|error| failed("no bridges", &error))?;
        run(Tool::Ip, &tunnel.split(' ').collect::<Vec<_>>()).map_err(|error| failed("no VXLAN", &error))?;
        let loaded = run(Tool::Nft, &[&trial_table()]);
        loaded
            .map(drop)
            .map_err(|error| failed("nftables cannot load the filter", &error))
    };
    tool::on_own_thread(attempt)
}

impl Network {
    /// Adds the network setup for the supervisor's guard process to `extras`. `gang` identifies the attempt on all its
    /// nodes, and `table` names this rank's nftables table.
    pub(crate) fn plan(&self, gang: &str, table: String, extras: &mut Extras) -> io::Result<()> {
        let rules = match (self, extras.ids) {
            (Self::Private { rank, hosts }, _) if hosts.len() > 1 => {
                tunnel(gang, *rank, hosts, extras)?;
                tunnel_rules()
            }
            (Self::Filtered { others }, Some(ids)) => host_rules(ids, others),
            (Self::Trusted { api_port }, ids) => {
                assert!(ids.is_none(), "a sandbox must not reach the host's loopback");
                extras.trusted_network = true;
                extras.steps.extend(api_port.map(redirect).transpose()?);
                return Ok(());
            }
            _ => return Ok(()),
        };
        extras.filter = Some(Filter {
            nft: Tool::Nft.find().map_err(misconfigured)?,
            table,
            rules,
        });
        Ok(())
    }

    /// Whether the workload has its own network namespace.
    pub(crate) fn is_private(&self) -> bool {
        matches!(self, Self::Private { .. } | Self::Trusted { .. })
    }

    /// Returns the world size and this rank, if several ranks share a private network.
    pub(crate) fn gang(&self) -> Option<(u32, u32)> {
        match self {
            Self::Private { rank, hosts } if hosts.len() > 1 => Some((hosts.len().try_into().ok()?, *rank)),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_gang_uses_the_family_that_all_its_nodes_have() {
        let nodes = |all: &[&[&str]]| -> Vec<Vec<SocketAddr>> {
            let node = |one: &&[&str]| one.iter().map(|ip| SocketAddr::new(ip.parse().unwrap(), 1)).collect();
            all.iter().map(node).collect()
        };
        let chosen = |all: &[&[&str]]| {
            one_family(&nodes(all))
                .map(|hosts| format!("{hosts:?}"))
                .map_err(|error| error.kind())
        };
        assert_eq!(
            chosen(&[&["fd00::1", "10.0.0.1"], &["10.0.0.2"]]).unwrap(),
            "[10.0.0.1, 10.0.0.2]"
        );
        assert_eq!(
            chosen(&[&["10.0.0.1", "fd00::1"], &["fd00::2"]]).unwrap(),
            "[fd00::1, fd00::2]"
        );
        assert_eq!(chosen(&[&["10.0.0.1"], &["fd00::2"]]), Err(NODE_FAULT));
    }

    #[test]
    fn a_single_id_is_not_written_as_a_range() {
        assert!(trial_table().contains("meta skuid { 1, 65537-131071 }"));
    }

    #[test]
    fn nft_loads_every_kind_of_rule() {
        tool::on_own_thread(|| {
            let (Ok(nft), Ok(())) = (
                Tool::Nft.find(),
                nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET),
            ) else {
                return holdfast_base::testing::skip("needs root and nft");
            };
            let alone = host_rules(IdMap { root: 1, base: None }, &[]);
            let alone = format!("table inet alone {{ flags owner; {alone} }}");
            for table in [trial_table(), alone, redirect(7_400).unwrap().arguments.concat()] {
                tool::run(tool::command(&nft, "/".as_ref()).arg(table), || Ok(())).unwrap();
            }
        });
    }

    #[test]
    fn the_largest_gang_fits_its_network() {
        let last = holdfast_proto::limits::LEASE_DEVICES_MAX - 1;
        assert_eq!(
            (address_of(0).to_string(), address_of(last).to_string()),
            ("198.19.0.1".into(), "198.19.4.0".into())
        );
        assert_eq!(mac_of(last), "02:48:46:00:03:ff");
    }
}
