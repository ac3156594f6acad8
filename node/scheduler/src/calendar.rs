//! What reservations mean for plans: what is left beside them, what they have, and where a new one fits.
//!
//! The scheduler enters them into the picture that it plans on; the API books with [`book`]. The one rule: a plan sees the
//! devices and the machines as [`holdfast_storage::machine::calendar`] has them, so that what is proposed is not refused.

use std::collections::BTreeSet;
use std::sync::Arc;

use holdfast_proto::condition::Condition;
use holdfast_proto::id::{LeaseId, NodeId};
use holdfast_proto::lease::{Plan, ResourceRequest};
use holdfast_proto::placement::Allocation;
use holdfast_proto::reservation::Window;
use holdfast_proto::time::Timestamp;
use holdfast_storage::machine::State;
use holdfast_storage::machine::calendar::Reserved;
use holdfast_storage::machine::state::{Lease, Node};

use crate::cluster_view::{Hold, Machine, Picture, SOMEBODY};
use crate::demand::Demand;
use crate::plan::find;
use crate::reason::most_fitting;
use crate::request;

/// Later begins at which a reservation is tried when it does not fit.
const BEGINS_TRIED_MAX: usize = 32;

/// The cluster now, without anything that is reserved for now or later: whoever has a place here may stay for ever.
pub(crate) fn beside(state: &State, now: Timestamp) -> Picture {
    beside_on(state, state.nodes.values(), now)
}

/// The same of some nodes.
pub(crate) fn beside_on<'a>(state: &State, nodes: impl IntoIterator<Item = &'a Arc<Node>>, now: Timestamp) -> Picture {
    let ahead = Window {
        from: now,
        until: Timestamp(u64::MAX),
    };
    let mut picture = Picture::of_nodes(state, nodes);
    enter(&mut picture, state, ahead, now);
    picture
}

/// Enters what is reserved at any time of a window: somebody has it.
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

/// Leaves only what a reservation has, and who claims it.
pub(crate) fn only(picture: &mut Picture, state: &State, reserved: &Reserved) {
    let claimed = Some(reserved.made.reservation);
    picture.nodes.retain(|node, _| reserved.on(*node).is_some());
    for (id, node) in &mut picture.nodes {
        let Some(part) = reserved.on(*id) else { continue };
        node.devices.retain(|device| part.devices.contains(&device.id));
        (node.cpu_milli, node.memory_mib) = (part.cpu_milli, part.memory_mib);
        node.grants.retain(|lease, _| state.claim_of(*lease) == claimed);
    }
}

/// The end of a service that renews its leases.
pub(crate) const NEVER: Timestamp = Timestamp(u64::MAX);

/// When a lease is over for whoever asks: spot leaves for a reservation, and not for another lease.
pub(crate) type End<'a> = &'a dyn Fn(&Lease, Timestamp) -> Timestamp;

/// The cluster in a window of time: without leases that are over by then, and without what is reserved.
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

/// What would fit in place of a reservation that does not.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Instead {
    /// Most devices of this shape in the window that was asked for.
    pub devices: u32,
    /// A later begin at which all of them fit.
    pub from: Option<Timestamp>,
}

/// Plans devices to reserve for a window.
///
/// # Errors
/// What would fit instead.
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

/// A begin after that of `window` at which what is asked for fits: when leases or reservations end.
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
