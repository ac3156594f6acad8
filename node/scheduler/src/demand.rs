//! The planner's input: a lease's resource request and placement constraints.

use std::collections::BTreeMap;
use std::ops::{Deref, DerefMut};

use holdfast_proto::condition::{Only, Prefer};
use holdfast_proto::device::ModelName;
use holdfast_proto::fields::Fields;
use holdfast_proto::id::DeviceId;
use holdfast_proto::id::{LeaseId, NodeId, TenantId};
use holdfast_proto::label::Label;
use holdfast_proto::lease::ResourceRequest;
use holdfast_proto::placement::Allocation;
use holdfast_proto::port::BlockedPath;
use holdfast_proto::time::Timestamp;
use holdfast_storage::machine::state::Lease;
use holdfast_storage::machine::{HostNeeds, State};

/// Length to which a node's error is cut, so that the whole reason fits the log's text limit.
const CAUSE_BYTES_MAX: usize = holdfast_proto::limits::TEXT_BYTES_MAX / 2;

/// A [`BaseDemand`] plus the constraints from the lease's optional [`Fields`], such as RDMA or a fixed node count.
#[derive(Debug, Clone)]
pub(crate) struct Demand<'a> {
    pub(crate) base: BaseDemand<'a>,
    pub(crate) fields: &'a Fields,
    /// The nodes of each RDMA fabric or network domain, if all ranks must be in one.
    pub(crate) groups: Option<Vec<Vec<NodeId>>>,
    /// Set if the operator has described the network.
    pub(crate) network: Option<Network<'a>>,
    /// Nodes that cannot run the lease, each with the reason.
    pub(crate) unfit: BTreeMap<NodeId, String>,
    /// Whether all devices must be on one node.
    pub(crate) single_node: bool,
    /// Used to look up GPUs to avoid and data locality. `None` if the request is not a lease yet.
    pub(crate) context: Option<LeaseContext<'a>>,
}

/// A lease and the state, queried GPU by GPU: listing all GPUs to avoid would scan every node for every lease.
#[derive(Clone, Copy)]
pub(crate) struct LeaseContext<'a>(pub(crate) &'a State, pub(crate) &'a Lease);

impl std::fmt::Debug for LeaseContext<'_> {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.1.id().fmt(out)
    }
}

/// A state that has network levels.
#[derive(Clone, Copy)]
pub(crate) struct Network<'a>(pub(crate) &'a State);

impl<'a> Network<'a> {
    pub(crate) fn of(state: &'a State) -> Option<Self> {
        (!state.levels().is_empty()).then_some(Self(state))
    }
}

impl std::fmt::Debug for Network<'_> {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.levels().fmt(out)
    }
}

impl<'a> Demand<'a> {
    pub(crate) fn new(state: &'a State, base: BaseDemand<'a>, tenant: &TenantId, fields: &'a Fields) -> Self {
        let mut groups = (fields.rdma == Some(true)).then(|| state.fabrics());
        if let Some(level) = &fields.within {
            let wider = groups.unwrap_or_else(|| vec![state.nodes.keys().copied().collect()]);
            groups = Some(
                wider
                    .into_iter()
                    .flat_map(|nodes| state.by_domain(nodes, level))
                    .collect(),
            );
        }
        let needs = HostNeeds {
            tenant,
            request: base.request,
            job: fields.job.as_deref(),
            fields,
        };
        let describe = |(node, why)| {
            let label = &state.nodes.get(&node)?.spec.label;
            Some((node, format!("{label} {}", state.describe_unfit(node, &why))))
        };
        let others = fields
            .slurm
            .iter()
            .flat_map(|_| state.present_nodes())
            .map(|node| &node.spec);
        let ruled_out = others.filter(|spec| state.is_ruled_out(spec.node, fields));
        let ruled_out = ruled_out.map(|spec| {
            (
                spec.node,
                format!("{} is ruled out by --nodelist or --exclude", spec.label),
            )
        });
        let unfit = state
            .unfit_nodes(needs)
            .into_iter()
            .filter_map(describe)
            .chain(ruled_out)
            .collect();
        Self {
            single_node: base.request.single_node || state.keeps_to_one_node(needs),
            base,
            fields,
            groups,
            network: Network::of(state),
            unfit,
            context: None,
        }
    }

    /// Whether to avoid a GPU: it has a health warning and the lease is long, or its node keeps failing launches or
    /// has a full disk.
    pub(crate) fn avoids(&self, device: DeviceId) -> bool {
        self.context.is_some_and(|LeaseContext(state, lease)| {
            state.avoids(lease, device)
                || state
                    .devices
                    .get(&device)
                    .is_some_and(|slot| state.fails_launches(slot.node) || state.is_disk_full(slot.node))
        })
    }

    /// Excludes the nodes that have failed to launch the lease, until its backoff ends and their disks have room.
    ///
    /// A full node gets one try, because a launch can reclaim space from a tenant that is over its share.
    pub(crate) fn backing_off(mut self, state: &State, lease: &Lease, now: Timestamp) -> Self {
        let full = lease.failed_on.iter().filter(|node| state.is_disk_full(**node));
        for node in full.filter_map(|node| state.nodes.get(node)) {
            let text = format!("the disk of {} is too full to start workloads", node.spec.label);
            self.unfit.entry(node.spec.node).or_insert(text);
        }
        if let Some(died) = lease.placement.as_ref().and_then(|_| state.quarantine(lease.id())) {
            let is_exposed = |node: NodeId| died.contains(&node) || lease.nodes().any(|member| member == node);
            for node in state.present_nodes().filter(|node| !is_exposed(node.spec.node)) {
                let (name, deaths) = (&node.spec.label, died.len());
                let text = format!("{name} is withheld, because {deaths} daemons died while handling this lease");
                self.unfit.entry(node.spec.node).or_insert(text);
            }
        }
        if state.launch_backoff(lease).is_some_and(|until| now < until) {
            for node in lease.failed_on.iter().filter_map(|node| state.nodes.get(node)) {
                let failure = lease.launch_failures().find(|(failed, _)| *failed == node.spec.node);
                let why = failure.map(|(_, why)| format!(": {}", &why[..why.floor_char_boundary(CAUSE_BYTES_MAX)]));
                let text = format!(
                    "{} failed to launch it, and will be retried{}",
                    node.spec.label,
                    why.unwrap_or_default()
                );
                self.unfit.entry(node.spec.node).or_insert(text);
            }
        }
        self
    }

    /// Whether a node has failed to launch the lease.
    pub(crate) fn has_failed_on(&self, node: NodeId) -> bool {
        self.context
            .is_some_and(|LeaseContext(_, lease)| lease.failed_on.contains(&node))
    }

    /// Whether the plan uses a GPU that the lease should avoid.
    pub(crate) fn is_risky(&self, plan: &[Allocation]) -> bool {
        plan.iter()
            .flat_map(|member| &member.devices)
            .any(|device| self.avoids(*device))
    }

    /// Returns the blocked paths between a plan's nodes that would stop the lease, each with the node that reports it.
    pub(crate) fn blocked_paths(&self, plan: &[Allocation]) -> Vec<(NodeId, BlockedPath)> {
        let Some(LeaseContext(state, lease)) = self.context.filter(|_| plan.len() > 1) else {
            return Vec::new();
        };
        let reported = plan.iter().flat_map(|member| state.blocked_paths_of(member.node));
        let inside =
            reported.filter(|(from, path)| *from != path.node && plan.iter().any(|member| member.node == path.node));
        inside
            .filter(|(_, path)| state.is_stopped_by(lease, path.blockage))
            .collect()
    }

    /// Describes a blocked path between two nodes that could run the lease now, if it needs several.
    pub(crate) fn describe_blocked_path(&self, is_candidate: impl Fn(NodeId) -> bool) -> Option<String> {
        let LeaseContext(state, lease) = self.context.filter(|_| !self.single_node)?;
        let mut paths = state
            .blocked_paths()
            .filter(|(_, path)| state.is_stopped_by(lease, path.blockage));
        let (from, path) = paths.find(|(from, path)| is_candidate(*from) && is_candidate(path.node))?;
        Some(state.describe_path(from, path))
    }

    /// Devices that each node must provide, when the node count is fixed.
    pub(crate) fn per_node(&self) -> Option<u32> {
        let per_node = self.request.devices_min.checked_div(self.fields.nodes?)?;
        Some(per_node.max(1))
    }

    /// Returns how many of a node's `available` devices are usable: with a fixed node count, the even share or none.
    pub(crate) fn usable(&self, available: u32) -> u32 {
        match self.per_node() {
            Some(per_node) if available < per_node => 0,
            per_node => per_node.unwrap_or(available),
        }
    }
}

impl<'a> From<BaseDemand<'a>> for Demand<'a> {
    fn from(base: BaseDemand<'a>) -> Self {
        let fields = Fields::NONE;
        Self {
            single_node: base.request.single_node,
            base,
            fields,
            groups: None,
            network: None,
            unfit: BTreeMap::new(),
            context: None,
        }
    }
}

impl<'a> Deref for Demand<'a> {
    type Target = BaseDemand<'a>;

    fn deref(&self) -> &BaseDemand<'a> {
        &self.base
    }
}

impl<'a> DerefMut for Demand<'a> {
    fn deref_mut(&mut self) -> &mut BaseDemand<'a> {
        &mut self.base
    }
}

/// The placement requirements of a waiting lease, without its optional [`Fields`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BaseDemand<'a> {
    /// The lease. Resources held by its previous placement count as free.
    pub lease: LeaseId,
    /// The requested resources.
    pub request: &'a ResourceRequest,
    /// Acceptable models, best first: those in the request, or else all priced models, cheapest first.
    pub models: Vec<ModelName>,
    /// How many leading `models` tie on price, leaving the choice to bin packing. 1 if there is no tie.
    pub alike: usize,
    /// The request's maximum device count, capped by the remaining quota.
    pub devices_max: u32,
    /// Share of each device, in thousandths.
    pub milli: u16,
    /// Nodes that failed to launch it since it last ran.
    pub failed_on: &'a [NodeId],
    /// Preferred models and zones.
    pub prefer: Option<&'a Prefer>,
    /// Device constraints other than the model.
    pub only: Option<&'a Only>,
    /// Required node labels.
    pub labels: &'a [Label],
}
