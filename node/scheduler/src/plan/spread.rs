//! Spreads a service's instances at each placement: evenly over zones, and over at least two nodes.
//!
//! Beyond that, instances are packed: a long-running instance on every node would leave no whole node for a gang.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_proto::condition::preferred;
use holdfast_proto::id::{NodeId, ZoneId};
use holdfast_proto::lease::{LeaseKind, Spread};
use holdfast_proto::placement::Allocation;
use holdfast_storage::machine::service::Phase;

use crate::cluster_view::{Availability, ClusterView, NodeView};
use crate::demand::{Demand, LeaseContext};
use crate::fit::within;
use crate::plan::find_safest;

/// Where the other instances of a lease's service are, including placements in flight.
pub(crate) struct Peers<'a> {
    /// Per zone, the counts of current instances and of instances being replaced. The second count only breaks ties.
    /// Empty, which disables zone balancing, if the service prefers certain zones or the request has `Spread::Zones`.
    zones: BTreeMap<&'a ZoneId, (usize, usize)>,
    nodes: BTreeSet<NodeId>,
}

impl<'a> Peers<'a> {
    pub(crate) fn of(view: &'a ClusterView, demand: &Demand<'_>) -> Option<Self> {
        // Only a service's leases have peers. The context's second field is the lease.
        let LeaseContext(state, lease) = demand
            .context
            .filter(|context| context.1.requested.kind == LeaseKind::Service)?;
        let (service, own) = state.as_instance(lease)?;
        // Skip stopping and draining instances: `Phase` orders those two before all others.
        let others = state
            .instances(service)
            .filter(|member| member.id != own.id && member.phase() > Phase::Draining);
        let mut others: BTreeMap<_, _> = others
            .map(|member| (member.id, state.is_current_instance(service, &member)))
            .collect();
        let (mut zones, mut nodes) = (BTreeMap::<_, (usize, usize)>::new(), BTreeSet::new());
        // Skip unreachable and lost nodes (`Unheard`; `takes` is a node's availability). `grants` is keyed by the GPU
        // leases on the node.
        for (id, node) in view.each().filter(|(_, node)| node.takes != Availability::Unheard) {
            let (current, old) = zones.entry(&node.zone).or_default();
            for is_current in node.grants.keys().filter_map(|lease| others.remove(lease)) {
                *(if is_current { &mut *current } else { &mut *old }) += 1;
                nodes.extend(is_current.then_some(*id));
            }
        }
        let prefer = preferred(&service.revision(own.instance.revision)?.template.conditions);
        if demand.request.spread == Spread::Zones || prefer.is_some_and(|prefer| !prefer.zones.is_empty()) {
            zones.clear();
        }
        Some(Self { zones, nodes })
    }

    fn in_zone(&self, node: &NodeView) -> (usize, usize) {
        self.zones.get(&node.zone).copied().unwrap_or_default()
    }

    /// Returns the peer counts in a node's zone, and whether all current peers run on that node. Lower is better.
    pub(crate) fn crowding(&self, view: &ClusterView, node: NodeId) -> ((usize, usize), bool) {
        let zone = view.nodes.get(&node).map(|node| self.in_zone(node));
        (zone.unwrap_or_default(), self.nodes.iter().eq([&node]))
    }
}

/// Returns the least crowded placement that has at least as many GPUs as `plan`. It uses GPUs that the lease should
/// avoid (`is_risky`: a health warning, or a node with failing launches or a full disk) only if `plan` does.
pub(crate) fn improve(view: &ClusterView, demand: &Demand<'_>, plan: Vec<Allocation>) -> Vec<Allocation> {
    let Some(peers) = Peers::of(view, demand) else {
        return plan;
    };
    let size = |plan: &[Allocation]| plan.iter().map(|allocation| allocation.devices.len()).sum::<usize>();
    let find_among = |demand: &Demand<'_>, allowed: &dyn Fn(NodeId, &NodeView) -> bool| {
        let nodes = view
            .each()
            .filter(|(id, node)| allowed(**id, node) && !demand.failed_on.contains(id));
        let found = find_safest(&within(view, &Vec::from_iter(nodes.map(|(id, _)| *id))), None, demand);
        found.filter(|found| size(found) >= size(&plan) && (demand.is_risky(&plan) || !demand.is_risky(found)))
    };
    let (first, counts) = (&plan[0], BTreeSet::from_iter(peers.zones.values().copied()));
    let (node, (zone_counts, hosts_all_peers)) = (&view.nodes[&first.node], peers.crowding(view, first.node));
    let other_zone = counts
        .range(..zone_counts)
        .find_map(|count| find_among(demand, &|_, node| peers.in_zone(node) == *count));
    let other_node = || {
        // Keep the GPU model: only a different zone justifies a more expensive one.
        let mut same = hosts_all_peers.then(|| demand.clone())?;
        let devices = || node.devices.iter().filter(|device| first.devices.contains(&device.id));
        same.models
            .retain(|model| devices().any(|device| device.model == *model));
        // `alike` counts the leading models that tie on price. 1 means no tie.
        same.alike = 1;
        find_among(&same, &|id, other| id != first.node && other.zone == node.zone)
    };
    other_zone.or_else(other_node).unwrap_or(plan)
}
