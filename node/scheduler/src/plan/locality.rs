//! Data locality: moves the ranks of a plan to the nodes that already have their files.
//!
//! When a gang is placed again, the ranks whose nodes are still usable (survivors) keep their node and rank. Other
//! ranks go to a holder of their checkpoint shard, or else to a node with the lease's downloads. The result is never
//! worse than the plan in GPU count, models, preferred zones or the number of zones.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use holdfast_proto::checkpoint::Shard;
use holdfast_proto::device::ModelName;
use holdfast_proto::id::{NodeId, ZoneId};
use holdfast_proto::lease::Spread;
use holdfast_proto::placement::Allocation;
use holdfast_storage::machine::state::Member;

use crate::cluster_view::ClusterView;
use crate::demand::{Demand, LeaseContext};
use crate::fit::{count, offer};
use crate::gang::Offer;
use crate::plan::{allocations, is_eligible};

/// Where a lease's data is.
struct Locality<'a> {
    /// The lease's last placement, by rank.
    previous: &'a [Member],
    /// The nodes that have prefetched the lease's data, by rank.
    standby: &'a [NodeId],
    /// The shards of the checkpoint that the lease would resume from.
    shards: &'a [Shard],
    /// Bytes of the lease's images, inputs, models and volumes on each node.
    downloads: BTreeMap<NodeId, u64>,
    /// The node with an up-to-date working copy of a writable volume, which therefore needs no restore.
    working_copy: Option<NodeId>,
}

/// A node's affinity for one rank, best first.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Affinity {
    Standby,
    Survivor,
    Holder,
    None,
}

impl<'a> Locality<'a> {
    fn of(demand: &Demand<'a>) -> Option<Self> {
        let LeaseContext(state, lease) = demand.context?;
        let checkpoint = state
            .checkpoints_of(demand.lease)
            .and_then(|set| state.restorable(set).ok()?);
        let last = lease.placement.as_ref();
        let last = last.filter(|last| last.members.len() > 1 || checkpoint.is_some());
        let (mut downloads, mut working_copy) = (state.downloaded_bytes(lease), None);
        for (mount, volume) in state.mounted_by(demand.lease) {
            working_copy = working_copy.or(volume.status.clean_on.filter(|_| mount.writable));
            let Some(shard) = volume.snapshot_for(mount).and_then(|id| volume.shard(id)) else {
                continue;
            };
            for holder in &shard.holders {
                let bytes = downloads.entry(*holder).or_default();
                *bytes = bytes.saturating_add(shard.bytes);
            }
        }
        let standby = state.standby_of(lease);
        (last.is_some() || checkpoint.is_some() || !downloads.is_empty() || !standby.is_empty()).then(|| Self {
            standby,
            previous: last.map_or(&[], |last| &last.members),
            shards: checkpoint.map_or(&[], |checkpoint| &checkpoint.shards),
            downloads,
            working_copy,
        })
    }

    fn has(&self, affinity: Affinity, rank: u32, node: NodeId) -> bool {
        match affinity {
            Affinity::Standby => self.standby.get(rank as usize) == Some(&node),
            Affinity::Survivor => self
                .previous
                .get(rank as usize)
                .is_some_and(|member| member.allocation.node == node),
            Affinity::Holder => {
                let shard = self.shards.binary_search_by_key(&rank, |shard| shard.rank);
                shard.is_ok_and(|index| self.shards[index].holders.contains(&node))
            }
            Affinity::None => true,
        }
    }

    /// Assigns each rank the first of `offers` with the best affinity. `zones` is the maximum zone count when packing,
    /// and the minimum when spreading.
    fn assign(
        &self,
        mut offers: Vec<&Offer<'_>>,
        sizes: &[u32],
        spread: Spread,
        zones: usize,
    ) -> Option<Vec<(NodeId, u32)>> {
        let (mut shares, mut used) = (BTreeMap::new(), BTreeSet::new());
        for affinity in [Affinity::Standby, Affinity::Survivor, Affinity::Holder, Affinity::None] {
            for (rank, &size) in (0..).zip(sizes) {
                let allows = |zone: &ZoneId| match spread {
                    Spread::Pack => used.contains(zone) || used.len() < zones,
                    // Reuse a zone only if the remaining ranks can still reach the required zone count.
                    Spread::Zones => !used.contains(zone) || used.len() + sizes.len() - shares.len() > zones,
                };
                let is_suitable = |offer: &&Offer<'_>| {
                    offer.fits >= size && self.has(affinity, rank, offer.node) && allows(offer.zone)
                };
                let open = if shares.contains_key(&rank) { &[][..] } else { &offers };
                if let Some(index) = open.iter().position(is_suitable) {
                    let offer = offers.remove(index);
                    used.insert(offer.zone.clone());
                    shares.insert(rank, (offer.node, size));
                }
            }
        }
        let is_spread = spread == Spread::Pack || used.len() >= zones;
        (shares.len() == sizes.len() && is_spread).then(|| shares.into_values().collect())
    }

    /// Returns the nodes whose zones are at least as preferred as those of `plan`, best first.
    fn offers<'p>(
        &self,
        view: &'p ClusterView,
        demand: &Demand<'_>,
        plan: &[Allocation],
        models: &[ModelName],
    ) -> Vec<Offer<'p>> {
        let planned: BTreeMap<_, _> = plan.iter().map(|member| (member.node, member.rank)).collect();
        let weight = |node: &NodeId| demand.prefer.map(|prefer| prefer.of_zone(&view.nodes[node].zone));
        let weight_min = planned.keys().filter_map(weight).min();
        let mut offers: Vec<_> = view
            .each()
            .filter(|(id, node)| is_eligible(node, demand) && weight(id) >= weight_min)
            .filter(|(id, _)| planned.contains_key(id) || !demand.failed_on.contains(id))
            .map(|(id, node)| offer(*id, node, demand, models))
            .filter(|offer| offer.fits > 0)
            .collect();
        offers.sort_by_cached_key(|offer| {
            let rank = planned.get(&offer.node).copied().unwrap_or(u32::MAX);
            (
                self.working_copy != Some(offer.node),
                view.nodes[&offer.node].votes,
                Reverse(self.downloads.get(&offer.node)),
                rank,
                offer.free,
            )
        });
        offers
    }
}

/// Scores nodes by how much of a single-rank lease's data they hold; higher is better.
pub(crate) fn closeness<'a>(demand: &Demand<'a>) -> impl Fn(NodeId) -> Option<(bool, bool, u64)> + use<'a> {
    let locality = Locality::of(demand);
    move |node| {
        let locality = locality.as_ref()?;
        let bytes = locality.downloads.get(&node).copied().unwrap_or(0);
        let has_checkpoint = locality.has(Affinity::Holder, 0, node);
        let is_prepared = locality.working_copy == Some(node) || locality.has(Affinity::Standby, 0, node);
        Some((is_prepared, has_checkpoint, bytes))
    }
}

/// Counts the ranks that `plan` leaves on their nodes.
pub(crate) fn survivors(demand: &Demand<'_>, plan: &[Allocation]) -> usize {
    surviving_nodes(demand, plan).count()
}

pub(super) fn surviving_nodes(demand: &Demand<'_>, plan: &[Allocation]) -> impl Iterator<Item = NodeId> {
    let previous = demand.context.iter().flat_map(|LeaseContext(_, lease)| lease.nodes());
    previous
        .zip(plan)
        .filter_map(|(node, member)| (node == member.node).then_some(node))
}

/// Whether any rank of `plan` is on a node that has its data.
pub(super) fn pins_ranks(demand: &Demand<'_>, plan: &[Allocation]) -> bool {
    Locality::of(demand).is_some_and(|locality| {
        let mut affinities = [Affinity::Standby, Affinity::Survivor, Affinity::Holder].into_iter();
        affinities.any(|affinity| {
            plan.iter()
                .any(|member| locality.has(affinity, member.rank, member.node))
        })
    })
}

/// For each GPU of a plan, its model's position in the request, sorted.
pub(super) fn model_positions(view: &ClusterView, demand: &Demand<'_>, plan: &[Allocation]) -> Vec<usize> {
    let devices = plan.iter().flat_map(|member| {
        let all = view.nodes[&member.node].devices.iter();
        all.filter(|device| member.devices.contains(&device.id))
    });
    let mut positions =
        Vec::from_iter(devices.filter_map(|device| demand.models.iter().position(|model| *model == device.model)));
    positions.sort_unstable();
    positions
}

/// Returns a placement that is as good as `plan` and closer to the lease's data, if there is one.
pub(crate) fn improve(view: &ClusterView, demand: &Demand<'_>, plan: &[Allocation]) -> Option<Vec<Allocation>> {
    let locality = Locality::of(demand)?;
    let positions = model_positions(view, demand, plan);
    let distinct = positions.chunk_by(PartialEq::eq);
    let models: Vec<_> = distinct.map(|same| demand.models[same[0]].clone()).collect();
    let offers = locality.offers(view, demand, plan, &models);
    let zones: BTreeSet<_> = plan.iter().map(|member| &view.nodes[&member.node].zone).collect();
    let with_sizes = |sizes: Vec<u32>| {
        // The zone that has the data may be too small for the whole gang.
        [false, true].into_iter().find_map(|is_confined| {
            let offers = offers.iter().filter(|offer| !is_confined || zones.contains(offer.zone));
            let shares = locality.assign(offers.collect(), &sizes, demand.request.spread, zones.len())?;
            let moved = allocations(view, demand, &models, &shares);
            (model_positions(view, demand, &moved) == positions).then_some(moved)
        })
    };
    let size = |member: &Allocation| count(member.devices.iter());
    let moved = with_sizes(
        locality
            .previous
            .iter()
            .map(|member| size(&member.allocation))
            .collect(),
    )
    .filter(|moved| survivors(demand, moved) > 0 && (moved.len() == 1 || !demand.single_node))
    .or_else(|| with_sizes(plan.iter().map(size).collect()))?;
    // The packer's choice of GPUs stands if nothing moves.
    let share = |member: &Allocation| (member.node, size(member));
    moved.iter().map(share).ne(plan.iter().map(share)).then_some(moved)
}
