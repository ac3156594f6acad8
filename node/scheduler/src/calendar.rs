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

use crate::cluster_view::{Hold, Machine, Picture, SOMEBODY};
use crate::demand::Demand;
use crate::plan::find;
use crate::reason::most_fitting;
use crate::request;

/// Later start times sampled for a request that does not fit.
const BEGINS_TRIED_MAX: usize = 32;

/// Returns the view without any current or future reservation's capacity. A lease placed on it may run indefinitely.
pub(crate) fn beside(state: &State, now: Timestamp) -> Picture {
    beside_on(state, state.nodes.values(), now)
}

/// As [`beside`], for the given nodes only.
pub(crate) fn beside_on<'a>(state: &State, nodes: impl IntoIterator<Item = &'a Arc<Node>>, now: Timestamp) -> Picture {
    let ahead = Window {
        from: now,
        until: Timestamp(u64::MAX),
    };
    let mut picture = Picture::of_nodes(state, nodes);
    enter(&mut picture, state, ahead, now);
    picture
}

/// Marks everything that is reserved at any time in the window as allocated.
pub(crate) fn enter(picture: &mut Picture, state: &State, within: Window, now: Timestamp) {
    let parts = state.reservations.values().flat_map(|one| &one.made.allocations);
    let nodes: BTreeSet<NodeId> = parts.map(|part| part.node).collect();
    for id in nodes {
        let (Some(node), Some(known)) = (picture.nodes.get_mut(&id), state.nodes.get(&id)) else {
            continue;
        };
        let mut meets = false;
        for part in state.reserved_on(id, within).filter_map(|one| one.on(id)) {
            meets = true;
            let reserved = node
                .devices
                .iter_mut()
                .filter(|device| part.devices.contains(&device.id));
            reserved.for_each(|device| device.hold = Hold::By(SOMEBODY));
        }
        if meets {
            let (rest, left) = (node.rest(), state.left_within(known, None, within, now));
            let machine = Machine {
                cpu_milli: rest.cpu_milli.saturating_sub(left.cpu_milli),
                memory_mib: rest.memory_mib.saturating_sub(left.memory_mib),
            };
            node.grants.insert(SOMEBODY, machine);
        }
    }
}

/// Restricts the view to a reservation's resources and the leases that claim it.
pub(crate) fn only(picture: &mut Picture, state: &State, reserved: &ReservationRecord) {
    let claimed = Some(reserved.made.reservation);
    picture.nodes.retain(|node, _| reserved.on(*node).is_some());
    for (id, node) in &mut picture.nodes {
        let Some(part) = reserved.on(*id) else { continue };
        node.devices.retain(|device| part.devices.contains(&device.id));
        (node.cpu_milli, node.memory_mib) = (part.cpu_milli, part.memory_mib);
        node.grants.retain(|lease, _| state.claim_of(*lease) == claimed);
    }
}

/// The end time of a service that renews its leases indefinitely.
pub(crate) const NEVER: Timestamp = Timestamp(u64::MAX);

/// Returns when a lease frees its devices, given the current time. This depends on what needs them: a reservation, for
/// example, evicts spot leases.
pub(crate) type End<'a> = &'a dyn Fn(&Lease, Timestamp) -> Timestamp;

/// Returns the view during a window: leases that end before it are removed, and reservations are marked.
fn during(state: &State, window: Window, now: Timestamp, end: End<'_>) -> Picture {
    let mut picture = Picture::of(state);
    let over = |lease: &LeaseId| {
        let lease = state.leases.get(lease);
        lease.is_none_or(|lease| end(lease, now) <= window.from)
    };
    for node in picture.nodes.values_mut() {
        let gone: Vec<LeaseId> = node.grants.keys().filter(|lease| over(lease)).copied().collect();
        gone.into_iter().for_each(|lease| node.end(lease));
    }
    enter(&mut picture, state, window, now);
    picture
}

/// Alternatives to a reservation that does not fit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Instead {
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
    asked: (&ResourceRequest, &[Condition]),
    window: Window,
    now: Timestamp,
) -> Result<Vec<Allocation>, Instead> {
    let ask = request::of_order(state, asked, Plan::OnDemand);
    let picture = during(state, window, now, &Lease::lasts_until);
    find(&picture, None, &ask).ok_or_else(|| Instead {
        devices: most_fitting(&picture, &ask),
        from: later(state, &ask, window, now, &Lease::lasts_until),
    })
}

/// Finds a later start time at which the request fits, by sampling the ends of leases and reservations.
pub(crate) fn later(
    state: &State,
    ask: &Demand<'_>,
    window: Window,
    now: Timestamp,
    end: End<'_>,
) -> Option<Timestamp> {
    let leases = state.live_leases().filter(|lease| lease.placement.is_some());
    let ends = leases.map(|lease| end(lease, now)).filter(|at| *at < NEVER);
    let reserved = state.reservations.values().map(|one| one.made.window.until);
    let begins: BTreeSet<Timestamp> = ends.chain(reserved).filter(|at| *at > window.from).collect();
    let each = begins.len().div_ceil(BEGINS_TRIED_MAX).max(1);
    let fits = |from: &Timestamp| {
        let from = *from;
        let until = from.plus(window.length());
        find(&during(state, Window { from, until }, now, end), None, ask).is_some()
    };
    let mut tried = begins.iter().step_by(each).chain(begins.last()).copied();
    tried.find(fits)
}
