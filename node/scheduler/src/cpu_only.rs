//! Places leases without GPUs, on the CPU and memory that the state machine says a node can spare.
//!
//! They are not in the cluster view, so they neither delay nor preempt GPU leases, and get no backfill hold.

use std::cmp::Reverse;

use holdfast_proto::id::TenantId;
use holdfast_proto::label::has_all;
use holdfast_proto::placement::Allocation;
use holdfast_proto::reservation::Window;
use holdfast_proto::time::Timestamp;
use holdfast_storage::machine::State;
use holdfast_storage::machine::state::{Lease, Node};

use crate::demand::Demand;
use crate::plan::locality::closeness;
use crate::reason::Reason;

/// The outcome of a search.
pub(crate) struct Search {
    pub(crate) found: Result<Vec<Allocation>, Reason>,
    /// How many nodes each constraint filters out, in the order applied.
    pub(crate) removed: Vec<(&'static str, u32)>,
}

/// Finds the nodes for a lease, allowing for the `planned` allocations that are still in flight.
pub(crate) fn place(
    state: &State,
    lease: &Lease,
    demand: &Demand<'_>,
    planned: &[&Allocation],
    now: Timestamp,
) -> Result<Vec<Allocation>, Reason> {
    let (from, until) = (now, state.lasts_until(lease, now));
    search(state, &lease.requested.tenant, demand, planned, Window { from, until }).found
}

pub(crate) fn search(
    state: &State,
    tenant: &TenantId,
    demand: &Demand<'_>,
    planned: &[&Allocation],
    window: Window,
) -> Search {
    let request = demand.request;
    let each @ (cpu_milli, memory_mib) = request.on_each(demand.fields.nodes);
    let left = |node: &Node| {
        let mut left = state.cpu_left(node, tenant, demand.lease, window);
        for allocation in planned.iter().filter(|allocation| allocation.node == node.spec.node) {
            left.cpu_milli = left.cpu_milli.saturating_sub(allocation.cpu_milli);
            left.memory_mib = left.memory_mib.saturating_sub(allocation.memory_mib);
        }
        left
    };
    type Filter<'a> = (&'static str, &'a dyn Fn(&Node) -> bool);
    let filters: [Filter<'_>; 5] = [
        ("are in another zone", &|node| {
            request.zones.is_empty() || request.zones.contains(&node.spec.zone)
        }),
        ("lack a required label", &|node| {
            has_all(state.labels_of(node.spec.node), demand.labels)
        }),
        ("are unreachable, cordoned or starting", &Node::is_schedulable),
        ("have too little CPU or memory to spare", &|node| left(node).holds(each)),
        ("cannot run its sandbox, image or volumes", &|node| {
            !demand.unfit.contains_key(&node.spec.node)
        }),
    ];
    let mut nodes: Vec<&Node> = state.present_nodes().map(AsRef::as_ref).collect();
    let (mut removed, mut rejected) = (Vec::new(), Vec::new());
    for (what, passes) in filters {
        (nodes, rejected) = nodes.into_iter().partition(|node| passes(node));
        removed.extend((!rejected.is_empty()).then(|| (what, crate::fit::count(rejected.iter()))));
    }
    let closeness = closeness(demand);
    // Prefer, in order: no launch failures or full disk, the tenant's zones, data locality, a non-voter, a node without
    // GPUs, the most free memory.
    nodes.sort_by_cached_key(|node| {
        let id = node.spec.node;
        (
            demand.failed_on.contains(&id) || state.fails_launches(id) || state.is_disk_full(id),
            Reverse(demand.prefer.map(|prefer| prefer.of_zone(&node.spec.zone))),
            Reverse(closeness(id)),
            state.cluster.voters.contains(&id),
            !node.devices.is_empty(),
            Reverse(left(node).memory_mib),
        )
    });
    let allocation = |(rank, node): (u32, &&Node)| Allocation {
        node: node.spec.node,
        rank,
        devices: Vec::new(),
        cpu_milli,
        memory_mib,
    };
    let best = nodes.get(..demand.fields.nodes.unwrap_or(1) as usize);
    let found = best.map(|best| (0..).zip(best).map(allocation).collect());
    let found = found.ok_or_else(|| diagnose(demand, &rejected));
    Search { found, removed }
}

/// Explains why no node was found. `unfit` are the nodes that have room but cannot run the lease.
fn diagnose(demand: &Demand<'_>, unfit: &[&Node]) -> Reason {
    let (cpu_milli, memory_mib) = demand.request.on_each(demand.fields.nodes);
    let nodes = match demand.fields.nodes {
        Some(nodes @ 2..) => format!("fewer than {nodes} available nodes"),
        _ => "no available node".to_owned(),
    };
    let busy = || format!("{nodes} can spare {cpu_milli}m CPU and {memory_mib} MiB for a lease without GPUs");
    let first = unfit.first().and_then(|node| demand.unfit.get(&node.spec.node));
    Reason::Unfit {
        first: first.cloned().unwrap_or_else(busy),
        more: unfit.len().saturating_sub(1),
        rest: None,
    }
}
