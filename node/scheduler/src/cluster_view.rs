//! The planner's view of the cluster: nodes, devices and their allocations, as plain values.
//!
//! The scheduler builds a view from the replicated state and records each placement in it, so a batch never allocates a
//! device twice. Clones are copy-on-write, which makes what-if planning cheap. Free capacity is always counted device
//! by device, never derived as total minus used.

pub(crate) mod racks;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Deref, DerefMut};
use std::sync::Arc;

use holdfast_proto::device::{Grade, ModelName, Traits};
use holdfast_proto::id::{DeviceId, LeaseId, Name, NodeId, ZoneId};
use holdfast_proto::label::Label;
use holdfast_proto::lease::ResourceRequest;
use holdfast_proto::node::NodeStatus;
use holdfast_proto::placement::Allocation;
use holdfast_storage::machine::State;
use holdfast_storage::machine::map::Map;
use holdfast_storage::machine::state::Node;

use crate::pack::WHOLE;

/// The part of the cluster's state that affects placement.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ClusterView {
    /// Nodes that have reported devices.
    pub nodes: BTreeMap<NodeId, SharedNode>,
    /// Index of the nodes on which each lease holds resources. May contain stale entries.
    held: Map<(LeaseId, NodeId), ()>,
}

/// A copy-on-write node, shared between views.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SharedNode(Arc<NodeView>);

impl Deref for SharedNode {
    type Target = NodeView;

    fn deref(&self) -> &NodeView {
        &self.0
    }
}

impl DerefMut for SharedNode {
    fn deref_mut(&mut self) -> &mut NodeView {
        Arc::make_mut(&mut self.0)
    }
}

/// A node's capacity and allocations.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeView {
    /// Display name.
    pub label: Name,
    /// Failure domain.
    pub zone: ZoneId,
    /// Labels set by the operator.
    pub labels: Arc<Vec<Label>>,
    /// Whether it is a Raft voter. Voters get workloads last.
    pub votes: bool,
    /// Whether it is schedulable, or why not.
    pub takes: Availability,
    /// Allocatable CPU, in millicores.
    pub cpu_milli: u32,
    /// Allocatable memory, in MiB.
    pub memory_mib: u32,
    /// Devices, ordered by id.
    pub devices: Vec<DeviceView>,
    /// CPU and memory allocated to each GPU lease.
    pub grants: BTreeMap<LeaseId, Resources>,
}

/// Whether a node is schedulable, or why not.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Availability {
    /// Schedulable: accepts new workloads.
    Work,
    /// Unreachable or lost.
    Unheard,
    /// Cordoned.
    Cordoned,
    /// Starting: has not reported its inventory since its daemon started.
    Untold,
}

/// A device and its allocation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeviceView {
    /// UUID.
    pub id: DeviceId,
    /// Model.
    pub model: ModelName,
    /// Kind, memory and compute capability.
    pub traits: Traits,
    /// Interconnect island: devices in one island have full bandwidth to each other.
    pub island: u16,
    /// Allocation state.
    pub hold: Hold,
}

/// A device's allocation state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Hold {
    /// Unallocated and usable.
    Free,
    /// Allocated whole to one lease.
    By(LeaseId),
    /// Shared by fractional leases, with each one's share in thousandths.
    Parts(BTreeMap<LeaseId, u16>),
    /// Out of service.
    Out,
    /// Unallocated, but withheld because its rack is at its power limit.
    Dark,
}

/// CPU and memory.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Resources {
    /// CPU, in millicores.
    pub cpu_milli: u32,
    /// Memory, in MiB.
    pub memory_mib: u32,
}

impl ClusterView {
    /// Builds a view of the whole cluster.
    #[must_use]
    pub fn of(state: &State) -> Self {
        Self::of_nodes(state, state.nodes.values())
    }

    /// Builds a view of the given nodes, skipping removed ones. For power limits to hold, `nodes` must consist of whole
    /// racks.
    #[must_use]
    pub(crate) fn of_nodes<'a>(state: &State, nodes: impl IntoIterator<Item = &'a Arc<Node>>) -> Self {
        let present = |node: &&Arc<Node>| node.status != NodeStatus::Removed && !node.devices.is_empty();
        let with_devices = nodes.into_iter().filter(present);
        let mut view = Self::over(with_devices.map(|node| (node.spec.node, NodeView::of(state, node))));
        racks::limit_power(&mut view, state);
        view
    }

    /// Builds a view from node views.
    #[must_use]
    pub fn over(nodes: impl IntoIterator<Item = (NodeId, NodeView)>) -> Self {
        let mut view = Self::default();
        for (id, node) in nodes {
            view.put(id, Some(SharedNode(Arc::new(node))));
        }
        view
    }

    /// Replaces a node, or removes it given `None`. Returns the previous one.
    pub(crate) fn put(&mut self, id: NodeId, node: Option<SharedNode>) -> Option<SharedNode> {
        let before = match node.clone() {
            Some(node) => self.nodes.insert(id, node),
            None => self.nodes.remove(&id),
        };
        let leases = |node: &Option<SharedNode>| node.iter().flat_map(|node| node.grants.keys().copied()).collect();
        let (had, has): (BTreeSet<LeaseId>, BTreeSet<LeaseId>) = (leases(&before), leases(&node));
        for lease in had.difference(&has) {
            self.held.remove(&(*lease, id));
        }
        for lease in has.difference(&had) {
            self.held.insert((*lease, id), ());
        }
        before
    }

    /// Returns a view of `nodes`, which must be a subset of this view's nodes and allocations.
    #[must_use]
    pub fn with(&self, nodes: BTreeMap<NodeId, SharedNode>) -> Self {
        Self {
            nodes,
            held: self.held.clone(),
        }
    }

    /// Returns a view of one node.
    #[must_use]
    pub fn only(&self, node: NodeId) -> Self {
        let found = self.nodes.get(&node).map(|found| (node, found.clone()));
        self.with(found.into_iter().collect())
    }

    /// Iterates over the nodes in id order.
    pub fn each(&self) -> impl Iterator<Item = (&NodeId, &NodeView)> {
        self.nodes.iter().map(|(id, node)| (id, &**node))
    }

    /// Whether a lease already holds resources.
    #[must_use]
    pub fn holds(&self, lease: LeaseId) -> bool {
        let has = |node: &SharedNode| node.grants.contains_key(&lease);
        self.nodes_of(lease).any(|node| self.nodes.get(&node).is_some_and(has))
    }

    fn nodes_of(&self, lease: LeaseId) -> impl Iterator<Item = NodeId> {
        let from = self.held.iter_from(&(lease, NodeId(0))).map(|(held, ())| held);
        from.take_while(move |(holder, _)| *holder == lease)
            .map(|(_, node)| *node)
    }

    /// Records a placement that takes `milli` thousandths of each device. Returns the decrease in
    /// [`ClusterView::free_by_model`].
    pub fn grant(&mut self, lease: LeaseId, milli: u16, allocations: &[Allocation]) -> BTreeMap<ModelName, u32> {
        let mut taken: BTreeMap<ModelName, u32> = BTreeMap::new();
        for allocation in allocations {
            let Some(node) = self.nodes.get_mut(&allocation.node) else {
                continue;
            };
            let is_schedulable = node.takes == Availability::Work;
            for device in node
                .devices
                .iter_mut()
                .filter(|device| allocation.devices.contains(&device.id))
            {
                if is_schedulable && device.hold == Hold::Free {
                    *taken.entry(device.model.clone()).or_default() += 1;
                }
                device.allocate(lease, milli);
            }
            // Two epochs of one lease never run at once, so the larger one counts.
            let grant = node.grants.entry(lease).or_default();
            grant.cpu_milli = grant.cpu_milli.max(allocation.cpu_milli);
            grant.memory_mib = grant.memory_mib.max(allocation.memory_mib);
            self.held.insert((lease, allocation.node), ());
        }
        taken
    }

    /// Frees a lease's resources.
    pub fn end(&mut self, lease: LeaseId) {
        for node in self.nodes_of(lease).collect::<Vec<_>>() {
            if let Some(node) = self.nodes.get_mut(&node) {
                node.end(lease);
            }
        }
    }

    /// Counts the free devices on schedulable nodes, by model.
    #[must_use]
    pub fn free_by_model(&self) -> BTreeMap<ModelName, u32> {
        let mut free = BTreeMap::new();
        for device in self.nodes.values().flat_map(|node| node.free()) {
            // Avoid `entry`, which would clone the model name for every device.
            match free.get_mut(&device.model) {
                Some(count) => *count += 1,
                None => drop(free.insert(device.model.clone(), 1_u32)),
            }
        }
        free
    }

    /// Returns the cluster's device models, sorted.
    #[must_use]
    pub fn models(&self) -> Vec<ModelName> {
        let devices = self.nodes.values().flat_map(|node| &node.devices);
        let models: BTreeSet<&ModelName> = devices.map(|device| &device.model).collect();
        models.into_iter().cloned().collect()
    }
}

impl NodeView {
    fn of(state: &State, node: &Node) -> Self {
        let id = node.spec.node;
        let device = |slot: &std::sync::Arc<holdfast_storage::machine::state::Slot>| DeviceView {
            id: slot.device.id,
            model: slot.device.model.clone(),
            traits: slot.device.traits(),
            island: slot.device.island,
            // `grade` is the device's health, and `sharers` are its fractional leases.
            hold: match (slot.holder, slot.grade, state.sharers(slot.device.id)) {
                (_, Grade::Suspect | Grade::Dirty | Grade::Quarantined | Grade::Missing, _) => Hold::Out,
                (Some(holder), Grade::Healthy, _) => Hold::By(holder.lease),
                (None, Grade::Healthy, []) => Hold::Free,
                (None, Grade::Healthy, parts) => {
                    Hold::Parts(parts.iter().map(|part| (part.lease, part.milli)).collect())
                }
            },
        };
        let mut grants: BTreeMap<LeaseId, Resources> = BTreeMap::new();
        for lease in state.leases_on(id) {
            let placements = state
                .leases
                .get(&lease)
                .into_iter()
                .flat_map(|lease| lease.placements());
            for member in placements
                .filter_map(|placement| placement.member(id))
                .filter(|member| !member.released && !member.allocation.devices.is_empty())
            {
                let grant = grants.entry(lease).or_default();
                grant.cpu_milli = grant.cpu_milli.max(member.allocation.cpu_milli);
                grant.memory_mib = grant.memory_mib.max(member.allocation.memory_mib);
            }
        }
        Self {
            label: node.spec.label.clone(),
            zone: node.spec.zone.clone(),
            labels: state.labels.get(&id).cloned().unwrap_or_default(),
            votes: state.cluster.voters.contains(&id),
            takes: availability(node),
            cpu_milli: node.inventory.as_ref().map_or(0, |inventory| inventory.cpu_milli),
            memory_mib: node.inventory.as_ref().map_or(0, |inventory| inventory.memory_mib),
            devices: state.devices_of(id).map(device).collect(),
            grants,
        }
    }

    /// Returns the free devices, or none if the node is unschedulable.
    pub(crate) fn free(&self) -> impl Iterator<Item = &DeviceView> {
        let is_schedulable = self.takes == Availability::Work;
        self.devices
            .iter()
            .filter(move |device| is_schedulable && device.hold == Hold::Free)
    }

    /// Frees a lease's resources on this node.
    pub fn end(&mut self, lease: LeaseId) {
        if self.grants.remove(&lease).is_some() {
            self.devices.iter_mut().for_each(|device| device.release(lease));
        }
    }

    /// Returns the unallocated CPU and memory.
    #[must_use]
    pub fn rest(&self) -> Resources {
        self.remaining_after(self.grants.values())
    }

    /// Returns the CPU and memory available to `lease`, including its own allocation.
    #[must_use]
    pub fn left(&self, lease: LeaseId) -> Resources {
        let others = self.grants.iter().filter(|(holder, _)| **holder != lease);
        self.remaining_after(others.map(|(_, grant)| grant))
    }

    fn remaining_after<'a>(&self, grants: impl Iterator<Item = &'a Resources>) -> Resources {
        let mut left = Resources {
            cpu_milli: self.cpu_milli,
            memory_mib: self.memory_mib,
        };
        for grant in grants {
            left.cpu_milli = left.cpu_milli.saturating_sub(grant.cpu_milli);
            left.memory_mib = left.memory_mib.saturating_sub(grant.memory_mib);
        }
        left
    }

    /// Returns the devices of `models` that have `milli` thousandths available to `lease`, including those of its
    /// earlier epoch.
    pub fn free_for<'a>(
        &'a self,
        lease: LeaseId,
        milli: u16,
        models: &'a [ModelName],
    ) -> impl Iterator<Item = &'a DeviceView> {
        self.devices
            .iter()
            .filter(move |device| device.left(lease) >= milli)
            .filter(|device| models.contains(&device.model))
    }
}

impl DeviceView {
    /// Returns the thousandths available to `lease`, including its own share.
    #[must_use]
    pub fn left(&self, lease: LeaseId) -> u16 {
        let others = |sum: u16, (holder, milli): (&LeaseId, &u16)| match *holder == lease {
            true => sum,
            false => sum.saturating_add(*milli),
        };
        match &self.hold {
            Hold::Free => WHOLE,
            Hold::By(holder) if *holder == lease => WHOLE,
            Hold::By(_) | Hold::Out | Hold::Dark => 0,
            Hold::Parts(parts) => WHOLE.saturating_sub(parts.iter().fold(0, others)),
        }
    }

    fn allocate(&mut self, lease: LeaseId, milli: u16) {
        if milli >= WHOLE {
            self.hold = Hold::By(lease);
            return;
        }
        match &mut self.hold {
            Hold::Parts(parts) => drop(parts.insert(lease, milli)),
            // A fractional backfill hold must not replace the lease that has the whole device now.
            Hold::By(holder) if *holder != lease => {}
            Hold::Out | Hold::Dark => {}
            Hold::Free | Hold::By(_) => self.hold = Hold::Parts(BTreeMap::from([(lease, milli)])),
        }
    }

    fn release(&mut self, lease: LeaseId) {
        if let Hold::Parts(parts) = &mut self.hold {
            parts.remove(&lease);
        }
        if self.hold == Hold::By(lease) || self.hold == Hold::Parts(BTreeMap::new()) {
            self.hold = Hold::Free;
        }
    }
}

impl Resources {
    /// Returns how many of the request's devices this much CPU and memory can support.
    #[must_use]
    pub fn supported_devices(&self, request: &ResourceRequest) -> u32 {
        let cpu = self
            .cpu_milli
            .checked_div(request.cpu_milli_per_device)
            .unwrap_or(u32::MAX);
        cpu.min(
            self.memory_mib
                .checked_div(request.memory_mib_per_device)
                .unwrap_or(u32::MAX),
        )
    }
}

fn availability(node: &Node) -> Availability {
    if node.status != NodeStatus::Ready {
        Availability::Unheard
    } else if node.cordoned.is_some() {
        Availability::Cordoned
    } else if !node.inventory_known() {
        Availability::Untold
    } else {
        Availability::Work
    }
}

/// Sentinel lease id that marks reserved resources in a view.
pub(crate) const RESERVATION_HOLDER: LeaseId = LeaseId {
    cell: u32::MAX,
    index: u64::MAX - 1,
};

released_names!(cluster_view);

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use holdfast_proto::device::DeviceKind;

    use super::*;

    #[test]
    fn clones_are_independent() {
        let node = NodeView {
            label: "n".parse().unwrap(),
            zone: "a".parse().unwrap(),
            labels: Arc::default(),
            votes: false,
            takes: Availability::Work,
            cpu_milli: 8_000,
            memory_mib: 8_000,
            devices: Vec::new(),
            grants: BTreeMap::new(),
        };
        let before = ClusterView::over([(NodeId(1), node)]);
        let mut after = before.clone();
        let grant = Allocation {
            node: NodeId(1),
            rank: 0,
            devices: Vec::new(),
            cpu_milli: 1_000,
            memory_mib: 1_000,
        };
        after.grant(LeaseId::from_index(1), WHOLE, &[grant]);
        let left = |view: &ClusterView| view.nodes[&NodeId(1)].rest().cpu_milli;
        assert_eq!((left(&before), left(&after)), (8_000, 7_000));
        let holds = |view: &ClusterView| view.holds(LeaseId::from_index(1));
        assert_eq!((holds(&before), holds(&after)), (false, true));
        after.end(LeaseId::from_index(1));
        assert_eq!((left(&after), holds(&after)), (8_000, false));
    }

    /// Otherwise a third lease would be planned on an allocated GPU.
    #[test]
    fn fractional_hold_does_not_replace_the_current_holder() {
        let (holder, waiting, third) = (LeaseId::from_index(1), LeaseId::from_index(2), LeaseId::from_index(3));
        let mut device = DeviceView {
            id: DeviceId([1; 16]),
            model: "a100".parse().unwrap(),
            traits: Traits {
                kind: DeviceKind::Gpu,
                memory_mib: 0,
                compute_capability: 0,
            },
            island: 0,
            hold: Hold::By(holder),
        };
        device.allocate(waiting, 300);
        assert_eq!((device.left(third), device.left(holder)), (0, WHOLE));
        device.hold = Hold::Out;
        device.allocate(waiting, 300);
        assert_eq!(device.left(third), 0);
        device.hold = Hold::Free;
        device.allocate(waiting, 300);
        assert_eq!(device.left(third), 700);
    }

    #[test]
    fn grant_returns_the_decrease_in_free_devices() {
        let device = |number: u8| DeviceView {
            id: DeviceId([number; 16]),
            model: ["a100", "h100"][usize::from(number % 2)].parse().unwrap(),
            traits: Traits {
                kind: DeviceKind::Gpu,
                memory_mib: 0,
                compute_capability: 0,
            },
            island: 0,
            hold: if number == 3 { Hold::Out } else { Hold::Free },
        };
        let node = |takes| NodeView {
            label: "n".parse().unwrap(),
            zone: "a".parse().unwrap(),
            labels: Arc::default(),
            votes: false,
            takes,
            cpu_milli: 8_000,
            memory_mib: 8_000,
            devices: (0..6).map(device).collect(),
            grants: BTreeMap::new(),
        };
        let nodes = [
            (NodeId(1), node(Availability::Work)),
            (NodeId(2), node(Availability::Cordoned)),
        ];
        let mut view = ClusterView::over(nodes);
        let mut free = view.free_by_model();
        for (lease, node_id, milli, devices) in [
            (1, 1, WHOLE, vec![0, 1]),
            (2, 1, WHOLE, vec![2]),
            (2, 1, WHOLE, vec![2, 4]),
            (3, 2, WHOLE, vec![0]),
            (4, 1, 400, vec![5]),
            (5, 1, 600, vec![5]),
        ] {
            let grant = Allocation {
                node: NodeId(node_id),
                rank: 0,
                devices: devices.into_iter().map(|number| DeviceId([number; 16])).collect(),
                cpu_milli: 1_000,
                memory_mib: 1_000,
            };
            for (model, taken) in view.grant(LeaseId::from_index(lease), milli, &[grant]) {
                *free.get_mut(&model).unwrap() -= taken;
            }
            free.retain(|_, count| *count > 0);
            assert_eq!(free, view.free_by_model());
        }
        view.end(LeaseId::from_index(2));
        assert_eq!(view.free_by_model().values().sum::<u32>(), 2);
        let shared = &view.nodes[&NodeId(1)].devices[5];
        let left = |lease| shared.left(LeaseId::from_index(lease));
        assert_eq!((left(9), left(4), left(5)), (0, 400, 600));
        view.end(LeaseId::from_index(4));
        assert_eq!(view.nodes[&NodeId(1)].devices[5].left(LeaseId::from_index(9)), 400);
        view.end(LeaseId::from_index(5));
        assert_eq!(view.free_by_model().values().sum::<u32>(), 3);
    }
}
