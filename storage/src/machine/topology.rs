//! Which nodes share a domain of the network, such as a leaf switch.

use std::collections::BTreeMap;

use holdfast_proto::fields::Entity;
use holdfast_proto::id::{Name, NodeId};
use holdfast_proto::placement::Allocation;
use holdfast_proto::topology::{NVLINK, Topology};

use super::State;

#[doc(hidden)]
impl State {
    /// Returns the operator's description of the network.
    #[must_use]
    pub fn topology(&self) -> Option<&Topology> {
        self.fields_of(&Entity::Cluster).topology.as_deref()
    }

    /// Returns the levels of the network, smallest domains first.
    #[must_use]
    pub fn levels(&self) -> &[Name] {
        self.topology().map_or(&[], |topology| &topology.levels)
    }

    /// Returns a node's domain at a level: the imported one, or else its label, or else what NVML reports.
    #[must_use]
    pub fn domain_of(&self, node: NodeId, level: &Name) -> Option<&str> {
        let imported = || {
            self.topology()?
                .nodes
                .get(&self.nodes.get(&node)?.spec.label)?
                .get(level)
        };
        let label = || self.labels_of(node).iter().find(|label| label.key == *level);
        let nvlink = || {
            self.host_of(node)
                .filter(|_| level.as_str() == NVLINK)?
                .nvlink_domain
                .as_deref()
        };
        let named = imported().map(String::as_str).or_else(|| Some(label()?.value.as_str()));
        named.or_else(nvlink)
    }

    /// Groups nodes by their domain at a level, keeping their order. A node without a domain is a group of its own.
    #[must_use]
    pub fn by_domain(&self, nodes: impl IntoIterator<Item = NodeId>, level: &Name) -> Vec<Vec<NodeId>> {
        let (mut groups, mut positions) = (Vec::<Vec<NodeId>>::new(), BTreeMap::new());
        for node in nodes {
            let domain = self.domain_of(node, level).ok_or(node);
            let position = *positions.entry(domain).or_insert(groups.len());
            groups.resize_with(positions.len(), Vec::new);
            groups[position].push(node);
        }
        groups
    }

    /// Returns the most GPUs that allocations have in one domain of a level.
    pub(super) fn most_within(&self, allocations: &[Allocation], level: &Name) -> usize {
        let mut devices = BTreeMap::new();
        for part in allocations {
            *devices
                .entry(self.domain_of(part.node, level).ok_or(part.node))
                .or_default() += part.devices.len();
        }
        devices.into_values().max().unwrap_or(0)
    }
}
