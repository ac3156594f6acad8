//! The working state of one scheduling pass: free capacity, tenant limits and the backfill hold.

use holdfast_proto::id::LeaseId;
use holdfast_proto::lease::Plan;
use holdfast_proto::placement::Allocation;
use holdfast_proto::time::Timestamp;
use holdfast_storage::machine::State;
use holdfast_storage::machine::state::Lease;

use crate::capacity::{Current, Side};
use crate::demand::Demand;
use crate::limits::Limits;
use crate::pack::WHOLE;
use crate::plan::find;
use crate::reason::Reason;
use crate::request;
use crate::reserve::Reserved;

/// The outcome of planning one lease.
pub(crate) enum Try<'a> {
    Placed(Vec<Allocation>),
    Waits(Reason),
    /// The lease does not fit. Finding the reason is expensive, so that is deferred until it is reported.
    NoRoom(Demand<'a>),
    /// The lease fits, but only on devices held for a lease ahead of it.
    Kept(Reason),
}

/// The backfill hold of the first blocked lease, and the capacity outside it.
#[derive(Debug, Clone)]
pub(crate) struct Kept {
    pub(crate) place: Reserved,
    pub(crate) beside: Side,
}

/// The capacity and limits left after the placements of this pass so far.
#[derive(Debug, Clone)]
pub(crate) struct Board {
    pub(crate) current: Current,
    pub(crate) limits: Limits,
    pub(crate) kept: Option<Kept>,
    pub(crate) between_tries: usize,
}

impl Board {
    pub(crate) fn new(current: Current) -> Self {
        Self {
            current,
            limits: Limits::default(),
            kept: None,
            between_tries: 0,
        }
    }

    pub(crate) fn grant(&mut self, state: &State, lease: &Lease, allocations: &[Allocation]) {
        let (id, milli) = (lease.id(), state.milli_of(lease.id()));
        self.limits.granted(state, lease, allocations);
        if lease.requested.request.is_cpu_only() {
            return;
        }
        self.take(id, milli, allocations);
    }

    /// Holds an ended instance's GPUs for its replacement, if they are still free.
    pub(crate) fn hold(&mut self, state: &State, lease: &Lease) {
        let (id, milli) = (lease.id(), state.milli_of(lease.id()));
        for member in lease.placement.iter().flat_map(|placement| &placement.members) {
            let (part, picture) = (&member.allocation, &self.current.side.picture);
            let devices = picture.nodes.get(&part.node).into_iter().flat_map(|node| &node.devices);
            let free = devices.filter(|device| part.devices.contains(&device.id) && device.left(id) >= milli);
            if member.released && free.count() == part.devices.len() {
                self.take(id, milli, std::slice::from_ref(part));
            }
        }
    }

    fn take(&mut self, id: LeaseId, milli: u16, allocations: &[Allocation]) {
        self.current.side.grant(id, milli, allocations);
        if let Some(kept) = &mut self.kept {
            kept.beside.grant(id, milli, allocations);
        }
    }

    /// Returns the capacity available to `lease`, and the start of the backfill hold if that is its own.
    pub(crate) fn beside(&self, lease: LeaseId) -> (&Side, Option<Timestamp>) {
        match &self.kept {
            Some(kept) if kept.place.lease == lease => (&self.current.side, Some(kept.place.from)),
            Some(kept) => (&kept.beside, None),
            None => (&self.current.side, None),
        }
    }

    /// Plans a lease outside the backfill hold, or inside it if the lease ends in time.
    pub(crate) fn place<'a>(&mut self, state: &'a State, lease: &'a Lease, stamp: Timestamp) -> Try<'a> {
        let Some(kept) = &mut self.kept else {
            return place(state, &mut self.current.side, &mut self.limits, lease, stamp);
        };
        // A lease that lost its placement ignores the hold, because it was admitted earlier. The exceptions are spot
        // leases and those that the hold's owner may preempt.
        let first = state.leases.get(&kept.place.lease);
        let yields = first.is_some_and(|first| state.yields_after(lease, first.precedence()).is_some());
        if state.had_place(lease) && lease.requested.terms.plan != Plan::Spot && !yields {
            return place(state, &mut self.current.side, &mut self.limits, lease, stamp);
        }
        let beside = place(state, &mut kept.beside, &mut self.limits, lease, stamp);
        if !matches!(beside, Try::NoRoom(_)) {
            return beside;
        }
        match place(state, &mut self.current.side, &mut self.limits, lease, stamp) {
            Try::Placed(_) if !kept.place.admits(state, lease, stamp) => Try::Kept(Reason::Kept {
                lease: kept.place.lease,
            }),
            now => now,
        }
    }
}

/// Plans a lease on the given capacity.
fn place<'a>(state: &'a State, side: &mut Side, limits: &mut Limits, lease: &'a Lease, stamp: Timestamp) -> Try<'a> {
    let ask = match request::ready(state, limits, lease, stamp) {
        Ok(ask) => ask,
        Err(reason) => return Try::Waits(reason),
    };
    // Fast path: most leases wait because too few devices are free, which needs no scan of the nodes.
    let room = ask
        .models
        .iter()
        .filter_map(|model| side.free.get(model))
        .fold(0_u32, |sum, free| sum.saturating_add(*free));
    if ask.milli == WHOLE && lease.placement.is_none() && room < ask.request.devices_min {
        return Try::NoRoom(ask);
    }
    match find(&side.picture, Some(&mut side.packing), &ask) {
        Some(allocations) => Try::Placed(allocations),
        None => Try::NoRoom(ask),
    }
}
