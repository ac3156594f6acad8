//! The working state of one scheduling pass: free capacity, tenant limits and the backfill hold.

use std::collections::BTreeSet;

use holdfast_proto::command::Command;
use holdfast_proto::id::LeaseId;
use holdfast_proto::lease::Plan;
use holdfast_proto::placement::Allocation;
use holdfast_proto::time::Timestamp;
use holdfast_storage::machine::State;
use holdfast_storage::machine::state::Lease;

use crate::capacity::{CapacityCache, FreeCapacity};
use crate::demand::Demand;
use crate::limits::Limits;
use crate::pack::WHOLE;
use crate::plan::find;
use crate::reason::Reason;
use crate::request;
use crate::reserve::BackfillHold;

/// The outcome of planning one lease.
pub(crate) enum Outcome<'a> {
    Placed(Vec<Allocation>),
    Waits(Reason),
    /// The lease does not fit. Finding the reason is expensive, so that is deferred until it is reported.
    NoRoom(Demand<'a>),
    /// The lease fits, but only on devices held for a lease ahead of it.
    Held(Reason),
}

/// The backfill hold of the first blocked lease, and the capacity outside it.
#[derive(Debug, Clone)]
pub(crate) struct HeldCapacity {
    pub(crate) hold: BackfillHold,
    pub(crate) outside: FreeCapacity,
}

/// The capacity and limits left after the placements of this pass so far.
#[derive(Debug, Clone)]
pub(crate) struct Pass {
    pub(crate) cache: CapacityCache,
    pub(crate) limits: Limits,
    pub(crate) held: Option<HeldCapacity>,
    /// How many leases have been tried in the gaps between reservations.
    pub(crate) gap_tries: usize,
    /// The same for the backfill hold, and for preemption.
    pub(crate) hold_tries: usize,
    pub(crate) preempt_tries: usize,
    /// The victims of the guaranteed leases so far, and how many of those leases were replanned.
    pub(crate) reclaimed: BTreeSet<LeaseId>,
    pub(crate) reclaim_plans: usize,
    /// The commands of each plan that stops borrowers now, with the GPUs that they free.
    pub(crate) reclaim_stops: Vec<(u32, Vec<Command>)>,
    /// The GPUs that are held for them.
    pub(crate) reclaim_holds: Vec<(LeaseId, Vec<Allocation>)>,
}

impl Pass {
    pub(crate) fn new(cache: CapacityCache) -> Self {
        Self {
            cache,
            limits: Limits::default(),
            held: None,
            gap_tries: 0,
            hold_tries: 0,
            preempt_tries: 0,
            reclaimed: BTreeSet::new(),
            reclaim_plans: 0,
            reclaim_stops: Vec::new(),
            reclaim_holds: Vec::new(),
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

    /// Holds an ended service instance's GPUs for its replacement, if they are still free.
    pub(crate) fn hold(&mut self, state: &State, lease: &Lease) {
        let (id, milli) = (lease.id(), state.milli_of(lease.id()));
        for member in lease.placement.iter().flat_map(|placement| &placement.members) {
            let (allocation, view) = (&member.allocation, &self.cache.capacity.view);
            let devices = view
                .nodes
                .get(&allocation.node)
                .into_iter()
                .flat_map(|node| &node.devices);
            let free = devices.filter(|device| allocation.devices.contains(&device.id) && device.left(id) >= milli);
            if member.released && free.count() == allocation.devices.len() {
                self.take(id, milli, std::slice::from_ref(allocation));
            }
        }
    }

    pub(crate) fn take(&mut self, id: LeaseId, milli: u16, allocations: &[Allocation]) {
        self.cache.capacity.grant(id, milli, allocations);
        if let Some(held) = &mut self.held {
            held.outside.grant(id, milli, allocations);
        }
    }

    /// Returns the capacity available to `lease`, and the start of the backfill hold if that is its own.
    pub(crate) fn capacity_for(&self, lease: LeaseId) -> (&FreeCapacity, Option<Timestamp>) {
        match &self.held {
            Some(held) if held.hold.lease == lease => (&self.cache.capacity, Some(held.hold.from)),
            Some(held) => (&held.outside, None),
            None => (&self.cache.capacity, None),
        }
    }

    /// Plans a lease outside the backfill hold, or inside it if the lease ends in time or is within its guarantee.
    pub(crate) fn place<'a>(&mut self, state: &'a State, lease: &'a Lease, stamp: Timestamp) -> Outcome<'a> {
        let Some(held) = self.held.as_mut().filter(|_| !state.is_guaranteed(lease)) else {
            return place(state, &mut self.cache.capacity, &mut self.limits, lease, stamp);
        };
        // A lease that lost its placement ignores the hold, because it was admitted earlier. The exceptions are spot
        // leases and those that the hold's owner may preempt.
        let hold_owner = state.leases.get(&held.hold.lease);
        let is_preemptible =
            hold_owner.is_some_and(|hold_owner| state.yields_after(lease, hold_owner.precedence()).is_some());
        if state.was_placed_before(lease) && lease.requested.terms.plan != Plan::Spot && !is_preemptible {
            return place(state, &mut self.cache.capacity, &mut self.limits, lease, stamp);
        }
        let outside = place(state, &mut held.outside, &mut self.limits, lease, stamp);
        if !matches!(outside, Outcome::NoRoom(_)) {
            return outside;
        }
        match place(state, &mut self.cache.capacity, &mut self.limits, lease, stamp) {
            Outcome::Placed(_) if !held.hold.admits(state, lease, stamp) => {
                Outcome::Held(Reason::Kept { lease: held.hold.lease })
            }
            outcome => outcome,
        }
    }
}

/// Plans a lease on the given capacity.
fn place<'a>(
    state: &'a State,
    capacity: &mut FreeCapacity,
    limits: &mut Limits,
    lease: &'a Lease,
    stamp: Timestamp,
) -> Outcome<'a> {
    let demand = match request::ready(state, limits, lease, stamp) {
        Ok(demand) => demand,
        Err(reason) => return Outcome::Waits(reason),
    };
    // Fast path: most leases wait because too few devices are free, which needs no scan of the nodes.
    let free_devices = demand
        .models
        .iter()
        .filter_map(|model| capacity.free.get(model))
        .fold(0_u32, |sum, free| sum.saturating_add(*free));
    if demand.milli == WHOLE && lease.placement.is_none() && free_devices < demand.request.devices_min {
        return Outcome::NoRoom(demand);
    }
    match find(&capacity.view, Some(&mut capacity.packing), &demand) {
        Some(allocations) => Outcome::Placed(allocations),
        None => Outcome::NoRoom(demand),
    }
}
