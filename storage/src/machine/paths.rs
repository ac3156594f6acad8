//! The network between nodes: the ports on which each responds, and the paths that are blocked for gangs.

use holdfast_proto::host::HostFeature;
use holdfast_proto::id::NodeId;
use holdfast_proto::node::{NodeRole, NodeStatus};
use holdfast_proto::port::{Blockage, BlockedPath, PeerPorts, Port};
use holdfast_proto::version::RELEASE_0_4;

use super::state::{Lease, State};

/// Nodes that `join` and `doctor` probe at once, with a socket for each port.
const PROBED_NODES_MAX: usize = 64;

impl State {
    /// Whether a lease gets a private network if it spans nodes.
    pub(crate) fn uses_tunnels(&self, lease: &Lease) -> bool {
        let fields = self.lease_fields(lease.id());
        let is_on_host = fields.rdma == Some(true) && fields.whole_nodes != Some(false);
        !is_on_host && self.sandbox_uid(&lease.requested.tenant).is_some()
    }

    /// Whether a lease cannot span two nodes with this blockage between them.
    #[doc(hidden)]
    #[must_use]
    pub fn is_stopped_by(&self, lease: &Lease, blockage: Blockage) -> bool {
        let mut variables = lease.requested.workload.environment.iter();
        match self.uses_tunnels(lease) {
            true => blockage != Blockage::Rendezvous,
            // A lease may choose its own rendezvous.
            false => {
                blockage == Blockage::Rendezvous
                    && !variables.any(|(name, _)| matches!(name.as_str(), "MASTER_ADDR" | "MASTER_PORT"))
            }
        }
    }

    /// Returns every blocked path, with the node that reports it.
    #[doc(hidden)]
    pub fn blocked_paths(&self) -> impl Iterator<Item = (NodeId, BlockedPath)> {
        self.present_nodes()
            .flat_map(|node| self.blocked_paths_of(node.spec.node))
    }

    /// Returns the blocked paths that one node reports.
    #[doc(hidden)]
    pub fn blocked_paths_of(&self, node: NodeId) -> impl Iterator<Item = (NodeId, BlockedPath)> {
        let paths = self.host_of(node).into_iter().flat_map(|host| &host.blocked_paths);
        paths.map(move |path| (node, *path))
    }

    /// Names a blocked path's nodes and port. Both ends of a tunnel give the same text.
    #[doc(hidden)]
    #[must_use]
    pub fn describe_path(&self, from: NodeId, path: BlockedPath) -> String {
        let name = |id: NodeId| {
            self.nodes
                .get(&id)
                .map_or_else(|| id.to_string(), |node| node.spec.label.to_string())
        };
        let mut names = [name(from), name(path.node)];
        if path.blockage != Blockage::Rendezvous {
            names.sort();
        }
        path.blockage.between(&names[0], &names[1])
    }

    /// Whether a node answers probes through its tunnels' port.
    #[doc(hidden)]
    #[must_use]
    pub fn answers_tunnel_probes(&self, node: NodeId) -> bool {
        let features = self.host_of(node).map(|host| host.features()).unwrap_or_default();
        self.cluster.level >= RELEASE_0_4
            && features.contains(&HostFeature::Sandboxes)
            && features.contains(&HostFeature::Networks)
    }

    /// Returns the ports that a node must reach on some of the ready nodes, starting with those that it has found blocked.
    #[doc(hidden)]
    #[must_use]
    pub fn peer_ports(&self, own: NodeId, role: NodeRole) -> Vec<PeerPorts> {
        let peers = self
            .present_nodes()
            .filter(|node| node.status == NodeStatus::Ready && node.spec.node != own);
        let mut peers = Vec::from_iter(peers);
        peers.sort_by_key(|peer| self.blocked_paths_of(own).all(|(_, path)| path.node != peer.spec.node));
        let ports = peers.into_iter().take(PROBED_NODES_MAX).map(|peer| {
            let id = peer.spec.node;
            let ssh = self.host_of(id).and_then(|host| Some(host.ssh.as_ref()?.port));
            let daemon = peer.incarnation.filter(|_| self.answers_tunnel_probes(id));
            let mut ports = Port::all(
                &peer.spec,
                ssh,
                daemon.map(|daemon| Port::Tunnel(Port::probe_vni(id, daemon))),
            );
            ports.retain(|port| role != NodeRole::Witness || !matches!(port, Port::Tunnel(_) | Port::Rendezvous(_)));
            PeerPorts::new(peer.spec.label.clone(), peer.spec.address.host.clone(), ports)
        });
        ports.collect()
    }
}
