//! The working state of one scheduling pass: free capacity, tenant limits and the place kept for the first waiting lease.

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

/// What came of one try.
pub(crate) enum Try<'a> {
    Placed(Vec<Allocation>),
    Waits(Reason),
    /// Why is found out only when it is to be told.
    NoRoom(Demand<'a>),
    /// There is room, but it is kept.
    Kept(Reason),
}

/// The place that is kept for the first lease that waits, and what is free beside it.
#[derive(Debug, Clone)]
pub(crate) struct Kept {
    pub(crate) place: Reserved,
    pub(crate) beside: Side,
}

/// What one step plans on.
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

    /// Holds what is still free of an ended instance's GPUs.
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

    /// What is free for a lease beside the place that is kept for another, and when its own place is, if one is kept.
    pub(crate) fn beside(&self, lease: LeaseId) -> (&Side, Option<Timestamp>) {
        match &self.kept {
            Some(kept) if kept.place.lease == lease => (&self.current.side, Some(kept.place.from)),
            Some(kept) => (&kept.beside, None),
            None => (&self.current.side, None),
        }
    }

    /// Plans one lease beside what is kept, or on it if it is over in time.
    pub(crate) fn place<'a>(&mut self, state: &'a State, lease: &'a Lease, stamp: Timestamp) -> Try<'a> {
        let Some(kept) = &mut self.kept else {
            return place(state, &mut self.current.side, &mut self.limits, lease, stamp);
        };
        // Work that has lost its place had one before whoever waits for their first; spot never had a right to it, and a lower
        // priority has none where an operator lets the higher one take it.
        let first = state.leases.get(&kept.place.lease);
        let yields = first.is_some_and(|first| state.yields_after(lease, first.right()).is_some());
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

/// Plans one lease of the state.
fn place<'a>(state: &'a State, side: &mut Side, limits: &mut Limits, lease: &'a Lease, stamp: Timestamp) -> Try<'a> {
    let ask = match request::ready(state, limits, lease, stamp) {
        Ok(ask) => ask,
        Err(reason) => return Try::Waits(reason),
    };
    // Most leases that wait do so because too little is free: that is seen without a look at the nodes.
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
