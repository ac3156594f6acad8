//! Estimates the start times of waiting leases.
//!
//! Assumes that leases start in queue order and use their full duration unless reclaimed; early exits and backfill only bring starts
//! forward. To bound the cost, only the head of the queue is simulated, and only the first lease gets an estimate if
//! reservations block it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use holdfast_proto::id::{LeaseId, ReservationId};
use holdfast_proto::reservation::Window;
use holdfast_proto::time::Timestamp;
use holdfast_storage::machine::State;
use holdfast_storage::machine::state::Lease;

use crate::calendar::NEVER;
use crate::cluster_view::ClusterView;
use crate::demand::Demand;
use crate::limits::Limits;
use crate::reserve::{after, earliest_fit, end_for, ends};
use crate::{calendar, reclaim, request};

/// Maximum leases simulated. Each costs about a dozen scans of all nodes.
const FORECAST_MAX: usize = 32;

/// Returns the latest expected start times of the leases at the head of the queue.
#[must_use]
pub fn starts(state: &State, now: Timestamp) -> BTreeMap<LeaseId, Timestamp> {
    simulate(state, now, &state.queue(now, FORECAST_MAX)).starts
}

/// Returns a lease's latest expected start time, if it is near the head of the queue.
#[must_use]
pub fn start(state: &State, now: Timestamp, lease: LeaseId) -> Option<Timestamp> {
    let queue = state.queue(now, FORECAST_MAX);
    let position = queue.iter().position(|waiting| waiting.id() == lease)?;
    simulate(state, now, &queue[..=position]).starts.remove(&lease)
}

/// Returns the latest expected start time of a request queued behind `ahead`, unless those are too many to simulate.
pub(crate) fn start_time_behind(
    state: &State,
    now: Timestamp,
    ahead: &[&Arc<Lease>],
    demand: &Demand<'_>,
) -> Option<Timestamp> {
    let after = (ahead.len() < FORECAST_MAX).then(|| simulate(state, now, ahead))?;
    let (ended, _) = earliest_fit(&after.view, &after.ends, demand)?;
    Some(
        ended
            .checked_sub(1)
            .map_or(after.from, |last| after.from.max(after.ends[last].0)),
    )
}

/// The cluster at the time `from`, when the simulated leases have started.
struct Forecast {
    starts: BTreeMap<LeaseId, Timestamp>,
    from: Timestamp,
    view: ClusterView,
    /// When each running lease ends, earliest first.
    ends: Vec<(Timestamp, LeaseId)>,
}

fn simulate(state: &State, now: Timestamp, queue: &[&Arc<Lease>]) -> Forecast {
    let end = &end_for(state, request::NO_LEASE);
    let (mut view, mut ends) = (calendar::unreserved(state, now), ends(state, now, end));
    let (mut limits, mut from, mut starts) = (Limits::default(), now, BTreeMap::new());
    let mut claims = BTreeMap::new();
    for (position, lease) in queue.iter().enumerate() {
        if state.account_hold(lease).is_some() {
            continue;
        }
        // A reservation's start time is known, so its leases need no simulation.
        if let Some(claimed) = state.claim_of(lease.id()) {
            let reserved = state.reservations.get(&claimed);
            let left = claims.entry(claimed).or_insert_with(|| unallocated(state, claimed));
            let devices = lease.requested.request.devices_min;
            if let Some((record, rest)) = reserved.zip(left.checked_sub(devices)) {
                *left = rest;
                starts.insert(lease.id(), record.made.window.from.max(now));
            }
            continue;
        }
        let mut demand = request::of(state, lease).backing_off(state, lease, now);
        // There is no way to predict when a tenant's limits will allow more.
        if limits.narrow(state, lease, &mut demand).is_err() || demand.devices_max < demand.request.devices_min {
            continue;
        }
        if let Some(planned) = reclaim::plan(&view, &demand, &BTreeSet::new(), now)
            && let Some(deadline) = planned.deadline(state, lease, now)
        {
            ends.retain(|(end, id)| *end < deadline || !planned.victims.contains(id));
            ends.extend(planned.victims.iter().map(|victim| (deadline, *victim)));
            ends.sort_unstable();
        }
        let Some((ended, allocations)) = earliest_fit(&view, &ends, &demand) else {
            let until = now.plus(state.time_needed(lease));
            let window = Window { from: now, until };
            let later = (position == 0).then(|| calendar::later_start(state, &demand, window, now, end));
            starts.extend(later.flatten().map(|from| (lease.id(), from)));
            continue;
        };
        from = ended.checked_sub(1).map_or(from, |last| from.max(ends[last].0));
        view = after(&view, &ends[..ended]);
        ends.drain(..ended);
        view.grant(demand.lease, demand.milli, &allocations);
        limits.granted(state, lease, &allocations);
        let release = (from.plus(state.time_needed(lease)), lease.id());
        if end(lease, now) < NEVER {
            ends.insert(ends.partition_point(|end| *end < release), release);
        }
        starts.insert(lease.id(), from);
    }
    for lease in queue {
        if let Some(((until, _), start)) = state.failover_wait(lease, now).zip(starts.get_mut(&lease.id())) {
            *start = until.max(*start);
        }
        let expiry = starts.get(&lease.id()).and_then(|start| state.expiry(lease, *start));
        if expiry.is_some_and(|expiry| Some(&expiry) <= starts.get(&lease.id())) {
            starts.remove(&lease.id());
        }
    }
    Forecast {
        starts,
        from,
        view,
        ends,
    }
}

/// Counts a reservation's unallocated devices.
fn unallocated(state: &State, reservation: ReservationId) -> u32 {
    let reserved = state.reservations.get(&reservation);
    let devices = reserved.map_or(0, |record| record.made.request.devices_min);
    let placed = state
        .claimants(reservation)
        .filter_map(|lease| lease.placement.as_ref());
    placed.fold(devices, |left, placement| left.saturating_sub(placement.devices()))
}
