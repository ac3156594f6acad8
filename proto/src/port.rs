//! The ports on which nodes must reach each other, and the paths that a node has found blocked.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::id::{Incarnation, Name, NodeId};
use crate::node::{NodeRole, NodeSpec};
use crate::placement::MASTER_PORTS;

/// The UDP port of the tunnels between a sandboxed gang's ranks, on every node.
pub const TUNNEL_PORT: u16 = 7_499;

/// A port of a node, by its use.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum Port {
    /// The HTTPS API.
    Api(u16),
    /// Raft, node lease renewals or bulk data.
    Quic(u16),
    /// The SSH server.
    Ssh(u16),
    /// One of the rendezvous ports of gangs on the host's network. It has a listener only while such a gang runs.
    Rendezvous(u16),
    /// [`TUNNEL_PORT`], where the node responds to probes on this VXLAN ID.
    Tunnel(u32),
}

impl Port {
    /// Returns a node's ports. `ssh` and `tunnel` are absent if it does not respond on them.
    #[must_use]
    pub fn all(spec: &NodeSpec, ssh: Option<u16>, tunnel: Option<Self>) -> Vec<Self> {
        let address = &spec.address;
        let quic = [address.main_port, address.lease_port, address.bulk_port].map(Self::Quic);
        let of_gangs = tunnel.into_iter().chain([Self::Rendezvous(MASTER_PORTS.end - 1)]);
        quic.into_iter()
            .chain([Self::Api(address.main_port)])
            .chain(ssh.map(Self::Ssh))
            .chain(of_gangs.filter(|_| spec.role != NodeRole::Witness))
            .collect()
    }

    /// Returns the VXLAN ID on which a daemon answers probes. Nodes may share a host, and the kernel frees the ID of a
    /// dead daemon late.
    #[must_use]
    pub fn probe_vni(node: NodeId, incarnation: Incarnation) -> u32 {
        (node.0.wrapping_add(incarnation.0) & 0xff_ffff) as u32
    }

    /// Whether a node cannot work without it. The others each serve one feature.
    #[must_use]
    pub fn is_essential(self) -> bool {
        matches!(self, Self::Api(_) | Self::Quic(_))
    }
}

impl fmt::Display for Port {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Api(port) => write!(out, "TCP {port}"),
            Self::Quic(port) => write!(out, "UDP {port}"),
            Self::Ssh(port) => write!(out, "TCP {port} (SSH)"),
            Self::Rendezvous(_) => Blockage::Rendezvous.fmt(out),
            Self::Tunnel(_) => Blockage::Tunnel.fmt(out),
        }
    }
}

/// Another node's ports, for `join` and `doctor` to probe.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct PeerPorts {
    /// Its name.
    pub label: Name,
    /// Its advertised host.
    pub host: String,
    /// The ports on which it responds.
    pub ports: Vec<Port>,
}

impl PeerPorts {
    /// Takes the fields in their order.
    #[must_use]
    pub fn new(label: Name, host: String, ports: Vec<Port>) -> Self {
        Self { label, host, ports }
    }
}

/// What keeps a gang's traffic from passing between two nodes.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum Blockage {
    /// Nothing passes through the tunnel, in one direction at least.
    Tunnel,
    /// Only small packets pass through the tunnel.
    Mtu,
    /// The other node's rendezvous port is unreachable.
    Rendezvous,
}

impl Blockage {
    /// Describes it, given the names of the node that found it and of the other one.
    #[must_use]
    pub fn between(self, from: impl fmt::Display, to: impl fmt::Display) -> String {
        match self {
            Self::Rendezvous => format!("{from} cannot reach {to} on {self}"),
            Self::Tunnel | Self::Mtu => format!("{from} and {to} cannot reach each other on {self}"),
        }
    }
}

impl fmt::Display for Blockage {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (first, last) = (MASTER_PORTS.start, MASTER_PORTS.end - 1);
        match self {
            Self::Tunnel => write!(out, "UDP {TUNNEL_PORT} (sandboxed multi-node jobs)"),
            Self::Mtu => write!(out, "UDP {TUNNEL_PORT} with full-size packets (check the MTU)"),
            Self::Rendezvous => write!(out, "TCP {first}-{last} (multi-node jobs on the host's network)"),
        }
    }
}

/// A path from the reporting node to another that failed the test before a gang's start, and still fails it.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct BlockedPath {
    /// The other node.
    pub node: NodeId,
    /// What is blocked.
    pub blockage: Blockage,
}

impl BlockedPath {
    /// Takes the fields in their order.
    #[must_use]
    pub fn new(node: NodeId, blockage: Blockage) -> Self {
        Self { node, blockage }
    }
}

/// The most paths that a node reports: one to each other rank of the largest gang.
pub const BLOCKED_PATHS_MAX: usize = crate::limits::LEASE_DEVICES_MAX as usize;
