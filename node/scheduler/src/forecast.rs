//! When leases that wait will have started, as far as it can be told.
//!
//! `holdfast queue` shows it. Everybody is taken to use all the time that they have asked for, and to start in the order of
//! the queue: whoever ends early, or goes ahead without delaying others, makes it sooner for those behind. Where reservations
//! are in the way it is told for the first one only. The one rule:
//! its work is bounded, whatever waits; those that it does not come to have no forecast.

use std::collections::BTreeMap;
use std::sync::Arc;

use holdfast_proto::id::{LeaseId, ReservationId};
use holdfast_proto::reservation::Window;
use holdfast_proto::time::Timestamp;
use holdfast_storage::machine::State;
use holdfast_storage::machine::state::Lease;

use crate::calendar::NEVER;
use crate::cluster_view::Picture;
use crate::demand::Demand;
use crate::limits::Limits;
use crate::reserve::{after, end_for, ends, fewest};
use crate::{calendar, request};

/// Leases at most that are looked at: each takes a dozen looks at all nodes.
const FORECAST_MAX: usize = 32;

/// By when the first leases of the queue will have started.
#[must_use]
pub fn starts(state: &State, now: Timestamp) -> BTreeMap<LeaseId, Timestamp> {
    simulate(state, now, &state.queue(now, FORECAST_MAX)).starts
}

/// By when one lease will have started, if it is among the first of the queue.
#[must_use]
pub fn start(state: &State, now: Timestamp, lease: LeaseId) -> Option<Timestamp> {
    let queue = state.queue(now, FORECAST_MAX);
    let place = queue.iter().position(|waiting| waiting.id() == lease)?;
    simulate(state, now, &queue[..=place]).starts.remove(&lease)
}

/// By when a request will have started that waits behind `ahead`, if these are few enough.
pub(crate) fn behind(state: &State, now: Timestamp, ahead: &[&Arc<Lease>], ask: &Demand<'_>) -> Option<Timestamp> {
    let after = (ahead.len() < FORECAST_MAX).then(|| simulate(state, now, ahead))?;
    let (ended, _) = fewest(&after.picture, &after.ends, ask)?;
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
    picture: Picture,
    ends: Vec<(Timestamp, LeaseId)>,
}

fn simulate(state: &State, now: Timestamp, queue: &[&Arc<Lease>]) -> Forecast {
    let end = &end_for(state, request::NOBODY);
    let (mut picture, mut ends) = (calendar::beside(state, now), ends(state, now, end));
    let (mut limits, mut from, mut starts) = (Limits::default(), now, BTreeMap::new());
    let mut claims = BTreeMap::new();
    for (place, lease) in queue.iter().enumerate() {
        if state.account_hold(lease).is_some() {
            continue;
        }
        // When its reservation begins is known; when its tenant's limits leave more is not.
        if let Some(claimed) = state.claim_of(lease.id()) {
            let reserved = state.reservations.get(&claimed);
            let left = claims.entry(claimed).or_insert_with(|| left_of(state, claimed));
            let devices = lease.requested.request.devices_min;
            if let Some((one, rest)) = reserved.zip(left.checked_sub(devices)) {
                *left = rest;
                starts.insert(lease.id(), one.made.window.from.max(now));
            }
            continue;
        }
        let mut ask = request::of(state, lease);
        if limits.narrow(state, lease, &mut ask).is_err() || ask.devices_max < ask.request.devices_min {
            continue;
        }
        let Some((ended, allocations)) = fewest(&picture, &ends, &ask) else {
            let until = now.plus(lease.duration);
            let window = Window { from: now, until };
            let later = (place == 0).then(|| calendar::later(state, &ask, window, now, end));
            starts.extend(later.flatten().map(|from| (lease.id(), from)));
            continue;
        };
        from = ended.checked_sub(1).map_or(from, |last| from.max(ends[last].0));
        picture = after(&picture, &ends[..ended]);
        ends.drain(..ended);
        picture.grant(ask.lease, ask.milli, &allocations);
        limits.granted(state, lease, &allocations);
        let over = (from.plus(lease.duration), lease.id());
        if end(lease, now) < NEVER {
            ends.insert(ends.partition_point(|end| *end < over), over);
        }
        starts.insert(lease.id(), from);
    }
    for lease in queue {
        if let Some(((until, _), start)) = state.failover_wait(lease, now).zip(starts.get_mut(&lease.id())) {
            *start = until.max(*start);
        }
    }
    Forecast {
        starts,
        from,
        picture,
        ends,
    }
}

/// How many devices of a reservation no lease has yet.
fn left_of(state: &State, reservation: ReservationId) -> u32 {
    let reserved = state.reservations.get(&reservation);
    let devices = reserved.map_or(0, |one| one.made.request.devices_min);
    let placed = state
        .claimants(reservation)
        .filter_map(|lease| lease.placement.as_ref());
    placed.fold(devices, |left, placement| left.saturating_sub(placement.devices()))
}
