//! The place that is kept for the first lease in the queue that cannot be placed now, so that later ones do not starve it.
//!
//! The scheduler asks here when a lease must wait, and plans later leases around what is kept: they may have it only for
//! a time that is over before it is needed (EASY backfill; Lifka, 1995). The one rule: what is kept delays nobody who is
//! before the lease in the queue, and is given up as soon as the lease has a placement.

use std::collections::BTreeMap;

use holdfast_proto::id::LeaseId;
use holdfast_proto::lease::{LeaseStatus, Plan};
use holdfast_proto::placement::Allocation;
use holdfast_proto::time::Timestamp;
use holdfast_storage::machine::service::Phase;
use holdfast_storage::machine::state::Lease;
use holdfast_storage::machine::{Right, State};

use crate::calendar::{End, NEVER};
use crate::cluster_view::Picture;
use crate::demand::Demand;
use crate::plan::{Ask, find};

/// Devices that are kept for a lease from some time on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reserved {
    /// For whom.
    pub lease: LeaseId,
    /// When all of them are expected to be free.
    pub from: Timestamp,
    /// What is kept.
    pub allocations: Vec<Allocation>,
}

impl Reserved {
    /// Whether a lease that starts now is over before the place is needed.
    #[must_use]
    pub fn lets_pass(&self, lease: &Lease, now: Timestamp) -> bool {
        now.plus(lease.duration) <= self.from
    }

    /// The same for a lease that may be an instance, which outlasts its term.
    pub(crate) fn admits(&self, state: &State, lease: &Lease, now: Timestamp) -> bool {
        match state.as_instance(lease).filter(|_| lease.right().plan != Plan::Spot) {
            Some((service, _)) => service.settings.until_ms.is_some_and(|until| until <= self.from.0),
            None => self.lets_pass(lease, now),
        }
    }
}

/// The earliest time at which a lease fits, as far as the ends of those that hold devices are known, and where. None if
/// their ends do not help: nodes are away, or its own bounds are in the way.
#[must_use]
pub fn earliest(state: &State, picture: &Picture, ask: &Ask<'_>, now: Timestamp) -> Option<Reserved> {
    earliest_for(state, picture, &ask.clone().into(), now)
}

/// As [`earliest`], honouring optional fields.
pub(crate) fn earliest_for(state: &State, picture: &Picture, ask: &Demand<'_>, now: Timestamp) -> Option<Reserved> {
    let ends = ends(state, now, &end_for(state, ask.lease));
    let (ended, allocations) = fewest(picture, &ends, ask)?;
    let from = ended.checked_sub(1).map_or(now, |last| ends[last].0);
    Some(Reserved {
        lease: ask.lease,
        from,
        allocations,
    })
}

/// How many leases have to end, the first ones first, until a lease fits, and where it fits then. None if it does not when
/// all have.
pub(crate) fn fewest(
    picture: &Picture,
    ends: &[(Timestamp, LeaseId)],
    ask: &Demand<'_>,
) -> Option<(usize, Vec<Allocation>)> {
    let mut allocations = find(&after(picture, ends), None, ask)?;
    // The fewer have ended the less is free, so the first that suffices is found by halves; each picture goes on from the
    // last one that was too full.
    let (mut full, mut ended, mut enough) = (picture.clone(), 0, ends.len());
    while ended < enough {
        let middle = ended.midpoint(enough);
        let later = after(&full, &ends[ended..middle]);
        match find(&later, None, ask) {
            Some(found) => (allocations, enough) = (found, middle),
            None => (full, ended) = (after(&later, &ends[middle..=middle]), middle + 1),
        }
    }
    Some((enough, allocations))
}

/// A picture as it is when some leases have ended.
pub(crate) fn after(picture: &Picture, ended: &[(Timestamp, LeaseId)]) -> Picture {
    let mut later = picture.clone();
    ended.iter().for_each(|(_, lease)| later.end(*lease));
    later
}

/// Leases that hold devices, by when they end: by their terms; if they have not started, as if they did now; and now if
/// they were told to stop.
pub(crate) fn ends(state: &State, now: Timestamp, end: End<'_>) -> Vec<(Timestamp, LeaseId)> {
    let holding = state.live_leases().filter(|lease| {
        lease
            .placements()
            .any(|placement| placement.members.iter().any(|member| !member.released))
    });
    let mut ends: Vec<_> = holding.map(|lease| (end(lease, now), lease.id())).collect();
    ends.retain(|(at, _)| *at < NEVER);
    ends.sort_unstable();
    ends
}

/// As [`end`], but an instance lasts as long as its service, unless the lease `waiting` may preempt it.
pub(crate) fn end_for(state: &State, waiting: LeaseId) -> impl Fn(&Lease, Timestamp) -> Timestamp {
    let ordinary = Right {
        plan: Plan::OnDemand,
        priority: 0,
    };
    let right = state.leases.get(&waiting).map_or(ordinary, |lease| lease.right());
    let mut instances = BTreeMap::new();
    for service in state.services.values() {
        for member in state.instances(service) {
            let Some(lease) = member.lease else { continue };
            let yields = state.yields_after(lease, right).is_some();
            let until = match member.phase() {
                // As for a lease that was told to stop, so that no other is preempted meanwhile. A forecast waits for it.
                Phase::Draining if member.instance.eviction.is_some() && waiting != crate::request::NOBODY => {
                    Some(Timestamp(0))
                }
                Phase::Draining => member.drain_deadline(service),
                Phase::Stopping => None,
                _ if yields || member.instance.retired || lease.status == LeaseStatus::Migrating => None,
                _ => Some(service.settings.until_ms.map_or(NEVER, Timestamp)),
            };
            instances.extend(until.map(|until| (member.id, until)));
        }
    }
    move |lease, now| {
        instances
            .get(&lease.id())
            .map_or_else(|| end(lease, now), |until| now.max(*until))
    }
}

/// When a lease that holds devices ends, for those that wait for them.
fn end(lease: &Lease, now: Timestamp) -> Timestamp {
    let ending = matches!(lease.status, LeaseStatus::Ending(_));
    match ending || lease.placements().all(|placement| placement.given_up) {
        true => now,
        false => lease.run_until().unwrap_or_else(|| now.plus(lease.duration)).max(now),
    }
}
