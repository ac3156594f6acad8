//! Applies reservations to a cluster view, and finds capacity for new ones.
//!
//! The accounting must match [`holdfast_storage::machine::calendar`], or the state machine rejects the resulting
//! proposals.

use std::collections::BTreeSet;
use std::sync::Arc;

use holdfast_proto::condition::Condition;
use holdfast_proto::id::{LeaseId, NodeId};
use holdfast_proto::lease::{Plan, ResourceRequest};
use holdfast_proto::placement::Allocation;
use holdfast_proto::reservation::Window;
use holdfast_proto::time::Timestamp;
use holdfast_storage::machine::State;
use holdfast_storage::machine::calendar::ReservationRecord;
use holdfast_storage::machine::state::{Lease, Node};

use crate::cluster_view::{ClusterView, Hold, RESERVATION_HOLDER, Resources};
use crate::demand::Demand;
use crate::plan::find;
use crate::reason::max_fit_now;
use crate::request;

/// Later start times sampled for a request that does not fit.
const START_TIMES_MAX: usize = 32;

/// Returns the view without any current or future reservation's capacity. A lease placed on it may run indefinitely.
pub(crate) fn unreserved(state: &State, now: Timestamp) -> ClusterView {
    unreserved_on(state, state.nodes.values(), now)
}

/// As [`unreserved`], for the given nodes only.
pub(crate) fn unreserved_on<'a>(
    state: &State,
    nodes: impl IntoIterator<Item = &'a Arc<Node>>,
    now: Timestamp,
) -> ClusterView {
    let ahead = Window {
        from: now,
        until: Timestamp(u64::MAX),
    };
    let mut view = ClusterView::of_nodes(state, nodes);
    mark_reserved(&mut view, state, ahead, now);
    view
}

/// Marks everything that is reserved at any time in the window as allocated. A record's `made` is the reservation.
pub(crate) fn mark_reserved(view: &mut ClusterView, state: &State, within: Window, now: Timestamp) {
    let allocations = state.reservations.values().flat_map(|record| &record.made.allocations);
    let nodes: BTreeSet<NodeId> = allocations.map(|allocation| allocation.node).collect();
    for id in nodes {
        let (Some(node), Some(node_record)) = (view.nodes.get_mut(&id), state.nodes.get(&id)) else {
            continue;
        };
        let mut overlaps = false;
        for allocation in state.reserved_on(id, within).filter_map(|record| record.on(id)) {
            overlaps = true;
            let reserved = node
                .devices
                .iter_mut()
                .filter(|device| allocation.devices.contains(&device.id));
            reserved.for_each(|device| device.hold = Hold::By(RESERVATION_HOLDER));
        }
        if overlaps {
            let (unallocated, left) = (node.rest(), state.left_within(node_record, None, within, now));
            let resources = Resources {
                cpu_milli: unallocated.cpu_milli.saturating_sub(left.cpu_milli),
                memory_mib: unallocated.memory_mib.saturating_sub(left.memory_mib),
            };
            node.grants.insert(RESERVATION_HOLDER, resources);
        }
    }
}

/// Restricts the view to a reservation's resources and the leases that claim it.
pub(crate) fn restrict_to(view: &mut ClusterView, state: &State, reserved: &ReservationRecord) {
    let claimed = Some(reserved.made.reservation);
    view.nodes.retain(|node, _| reserved.on(*node).is_some());
    for (id, node) in &mut view.nodes {
        let Some(allocation) = reserved.on(*id) else { continue };
        node.devices.retain(|device| allocation.devices.contains(&device.id));
        (node.cpu_milli, node.memory_mib) = (allocation.cpu_milli, allocation.memory_mib);
        node.grants.retain(|lease, _| state.claim_of(*lease) == claimed);
    }
}

/// The end time of a service that renews its leases indefinitely.
pub(crate) const NEVER: Timestamp = Timestamp(u64::MAX);

/// Returns when a lease frees its devices, given the current time. This depends on what needs them: a reservation, for
/// example, evicts spot leases.
pub(crate) type EndTime<'a> = &'a dyn Fn(&Lease, Timestamp) -> Timestamp;

/// Returns the view during a window: leases that end before it are removed, and reservations are marked.
fn view_during(state: &State, window: Window, now: Timestamp, end: EndTime<'_>) -> ClusterView {
    let mut view = ClusterView::of(state);
    let has_ended = |lease: &LeaseId| {
        let lease = state.leases.get(lease);
        lease.is_none_or(|lease| end(lease, now) <= window.from)
    };
    for node in view.nodes.values_mut() {
        let gone: Vec<LeaseId> = node.grants.keys().filter(|lease| has_ended(lease)).copied().collect();
        gone.into_iter().for_each(|lease| node.end(lease));
    }
    mark_reserved(&mut view, state, window, now);
    view
}

/// Alternatives to a reservation that does not fit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Alternatives {
    /// The largest device count that fits in the requested window.
    pub devices: u32,
    /// A later start time at which the whole request fits.
    pub from: Option<Timestamp>,
}

/// Chooses the devices to reserve for a window.
///
/// # Errors
/// Returns alternatives if the request does not fit.
pub fn book(
    state: &State,
    request: (&ResourceRequest, &[Condition]),
    window: Window,
    now: Timestamp,
) -> Result<Vec<Allocation>, Alternatives> {
    let demand = request::of_new(state, request, Plan::OnDemand);
    let view = view_during(state, window, now, &Lease::lasts_until);
    find(&view, None, &demand).ok_or_else(|| Alternatives {
        devices: max_fit_now(&view, &demand),
        from: later_start(state, &demand, window, now, &Lease::lasts_until),
    })
}

/// Finds a later start time at which the request fits, by sampling the ends of leases and reservations.
pub(crate) fn later_start(
    state: &State,
    demand: &Demand<'_>,
    window: Window,
    now: Timestamp,
    end: EndTime<'_>,
) -> Option<Timestamp> {
    let leases = state.live_leases().filter(|lease| lease.placement.is_some());
    let ends = leases.map(|lease| end(lease, now)).filter(|at| *at < NEVER);
    let reserved = state.reservations.values().map(|record| record.made.window.until);
    let starts: BTreeSet<Timestamp> = ends.chain(reserved).filter(|at| *at > window.from).collect();
    let stride = starts.len().div_ceil(START_TIMES_MAX).max(1);
    let fits = |from: &Timestamp| {
        let from = *from;
        let until = from.plus(window.length());
        find(&view_during(state, Window { from, until }, now, end), None, demand).is_some()
    };
    let mut tried = starts.iter().step_by(stride).chain(starts.last()).copied();
    tried.find(fits)
}

released_names!(calendar);
