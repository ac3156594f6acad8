//! Stateless adapters from the applied state to the views that the node lease, the executor and Raft membership use.

use std::sync::Arc;

use holdfast_consensus::membership::{MemberInfo, MembershipView};
use holdfast_consensus::nodelease::server::Quiet;
use holdfast_consensus::nodelease::thread::{LeaseDriver, LeaseHost};
use holdfast_consensus::nodelease::{ClusterView, LocalView, NodeView, client};
use holdfast_executor::core::RunPermit;
use holdfast_proto::fields::Entity;
use holdfast_proto::id::{LeaseId, NodeId};
use holdfast_proto::node::NodeStatus;
use holdfast_proto::node_lease::LeaseTiming;
use holdfast_proto::time::Timestamp;
use holdfast_storage::machine::state::{Node, State};
use openraft::AsyncRuntime;

/// The host name of nodes that a benchmark only models. It never resolves (RFC 6761).
pub const MODELLED_HOST: &str = "modelled.invalid";

/// The applied state as the node lease reads it.
#[derive(Debug)]
pub struct LeaseView(pub Arc<State>);

impl ClusterView for LeaseView {
    fn for_each_node(&self, visit: &mut dyn FnMut(NodeView)) {
        for node in self.0.present_nodes() {
            visit(node_view(&self.0, node));
        }
    }

    fn node(&self, node: NodeId) -> Option<NodeView> {
        self.0.nodes.get(&node).map(|node| node_view(&self.0, node))
    }

    fn zone(&self, node: NodeId) -> Option<&holdfast_proto::id::Name> {
        self.0.nodes.get(&node).map(|node| &node.spec.zone)
    }

    fn timing(&self) -> LeaseTiming {
        self.0.lease_timing()
    }

    fn is_back(&self, node: NodeId) -> bool {
        // `quiet_until` is the end of the node's announced downtime.
        self.0.nodes.get(&node).is_some_and(|node| node.quiet_until.is_none())
    }

    fn has_ended_quiet(&self, node: NodeId) -> bool {
        self.0.restart_grace_end(node).is_none() && self.0.fields_of(&Entity::Node(node)).extended_until.is_some()
    }

    fn for_each_limit(&self, node: NodeId, visit: &mut dyn FnMut(LeaseId, Timestamp)) {
        for lease in self.0.leases_on(node) {
            if let Some((until, _)) = self.0.leases.get(&lease).and_then(|lease| self.0.lease_due(lease)) {
                visit(lease, until);
            }
        }
    }
}

fn node_view(state: &State, node: &Node) -> NodeView {
    // `Quiet` is the grace period of a planned restart.
    let quiet = |until: Timestamp| Quiet {
        until,
        left_ms: until.since(state.applied.stamp).0,
    };
    NodeView {
        node: node.spec.node,
        incarnation: node.incarnation,
        generation: node.generation,
        status: node.status,
        quiet: state
            .restart_grace_end(node.spec.node)
            .map(quiet)
            .filter(|quiet| quiet.left_ms > 0),
    }
}

/// Returns this node's registration and the applied index.
pub fn registration(state: &State, me: NodeId) -> LocalView {
    let registration = state.nodes.get(&me).map(|node| client::NodeRegistration {
        incarnation: node.incarnation,
        generation: node.generation,
        status: node.status,
    });
    LocalView {
        index: state.applied.index,
        standing: registration,
    }
}

/// Returns the permit and deadlines that the node lease currently grants the executor.
pub fn authority<S: LeaseHost, RT: AsyncRuntime>(driver: &LeaseDriver<S, RT>) -> RunPermit {
    RunPermit {
        permit_until_ms: driver.permit().map(|permit| permit.until_ms),
        deadline_ms: driver.deadline_ms(),
        run_until_ms: driver.run_until().into_iter().collect(),
    }
}

/// Returns the nodes and voters, as input for membership changes.
pub fn membership(state: &State) -> MembershipView {
    let member = |node: &Arc<Node>| MemberInfo {
        node: node.spec.node,
        zone: node.spec.zone.clone(),
        role: node.spec.role,
        removed: node.status == NodeStatus::Removed,
        lost: node.status == NodeStatus::Lost,
        address: node.spec.address.to_string(),
    };
    // Modelled hosts do not run Raft.
    let real = state
        .nodes
        .values()
        .filter(|node| node.spec.address.host != MODELLED_HOST);
    MembershipView {
        nodes: real.map(member).collect(),
        voters: state.cluster.voters.clone(),
    }
}

released_names!(view);
