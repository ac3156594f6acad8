//! EASY backfill (Lifka, 1995): holds devices for the first blocked lease, so that later ones cannot starve it.
//!
//! Later leases may use the held devices only if they end before the hold starts. A hold never delays a lease ahead in
//! the queue, and is dropped once its lease is placed.

use std::collections::BTreeMap;

use holdfast_proto::id::LeaseId;
use holdfast_proto::lease::{LeaseStatus, Plan};
use holdfast_proto::placement::Allocation;
use holdfast_proto::time::Timestamp;
use holdfast_storage::machine::service::Phase;
use holdfast_storage::machine::state::Lease;
use holdfast_storage::machine::{Precedence, State};

use crate::calendar::{EndTime, NEVER};
use crate::cluster_view::ClusterView;
use crate::demand::Demand;
use crate::plan::{BaseDemand, find};

/// Devices held for a waiting lease from a future time.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BackfillHold {
    /// The waiting lease.
    pub lease: LeaseId,
    /// When all the devices are expected to be free.
    pub from: Timestamp,
    /// The planned placement.
    pub allocations: Vec<Allocation>,
}

impl BackfillHold {
    /// Whether a lease that starts now ends before the hold starts.
    #[must_use]
    pub fn can_backfill(&self, lease: &Lease, now: Timestamp) -> bool {
        now.plus(lease.duration) <= self.from
    }

    /// As [`Self::can_backfill`], but a requeued job needs only the rest of its duration, and a non-spot service instance
    /// is renewed, so it lasts as long as its service.
    pub(crate) fn admits(&self, state: &State, lease: &Lease, now: Timestamp) -> bool {
        match state
            .as_instance(lease)
            .filter(|_| lease.precedence().plan != Plan::Spot)
        {
            Some((service, _)) => service.settings.until_ms.is_some_and(|until| until <= self.from.0),
            None => now.plus(state.time_needed(lease)) <= self.from,
        }
    }
}

/// Returns when and where a lease first fits as running leases end. Returns `None` if it does not fit even then, for
/// example because nodes are unreachable.
#[must_use]
pub fn earliest(state: &State, view: &ClusterView, demand: &BaseDemand<'_>, now: Timestamp) -> Option<BackfillHold> {
    earliest_for(state, view, &demand.clone().into(), now)
}

/// As [`earliest`], honouring optional fields.
pub(crate) fn earliest_for(
    state: &State,
    view: &ClusterView,
    demand: &Demand<'_>,
    now: Timestamp,
) -> Option<BackfillHold> {
    let ends = ends(state, now, &end_for(state, demand.lease));
    let (ended, allocations) = earliest_fit(view, &ends, demand)?;
    let from = ended.checked_sub(1).map_or(now, |last| ends[last].0);
    Some(BackfillHold {
        lease: demand.lease,
        from,
        allocations,
    })
}

/// Returns the length of the shortest prefix of `ends` after which a lease fits, and its placement then. Returns `None`
/// if it does not fit after all of them.
pub(crate) fn earliest_fit(
    view: &ClusterView,
    ends: &[(Timestamp, LeaseId)],
    demand: &Demand<'_>,
) -> Option<(usize, Vec<Allocation>)> {
    let mut allocations = find(&after(view, ends), None, demand)?;
    // Free capacity only grows as leases end, so use binary search. Each view builds on the last one that was too full.
    let (mut too_full, mut ended, mut enough) = (view.clone(), 0, ends.len());
    while ended < enough {
        let middle = ended.midpoint(enough);
        let later = after(&too_full, &ends[ended..middle]);
        match find(&later, None, demand) {
            Some(found) => (allocations, enough) = (found, middle),
            None => (too_full, ended) = (after(&later, &ends[middle..=middle]), middle + 1),
        }
    }
    Some((enough, allocations))
}

/// Returns the view after the given leases have ended.
pub(crate) fn after(view: &ClusterView, ended: &[(Timestamp, LeaseId)]) -> ClusterView {
    let mut later = view.clone();
    ended.iter().for_each(|(_, lease)| later.end(*lease));
    later
}

/// Returns the leases that hold devices, sorted by expected end time. Omits those that never end.
pub(crate) fn ends(state: &State, now: Timestamp, end: EndTime<'_>) -> Vec<(Timestamp, LeaseId)> {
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
    let default_precedence = Precedence {
        plan: Plan::OnDemand,
        priority: 0,
    };
    let precedence = state
        .leases
        .get(&waiting)
        .map_or(default_precedence, |lease| lease.precedence());
    let mut instances = BTreeMap::new();
    for service in state.services.values() {
        for member in state.instances(service) {
            let Some(lease) = member.lease else { continue };
            let is_preemptible = state.yields_after(lease, precedence).is_some();
            let until = match member.phase() {
                // Treat it as ending now, so that no other lease is preempted meanwhile. Forecasts use the drain
                // deadline.
                Phase::Draining if member.instance.eviction.is_some() && waiting != crate::request::NO_LEASE => {
                    Some(Timestamp(0))
                }
                Phase::Draining => member.drain_deadline(service),
                Phase::Stopping => None,
                _ if is_preemptible || member.instance.retired || lease.status == LeaseStatus::Migrating => None,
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

/// Returns a lease's expected end: now if it is stopping, or else its expiry. One that has not started is assumed to
/// start now.
fn end(lease: &Lease, now: Timestamp) -> Timestamp {
    let ending = matches!(lease.status, LeaseStatus::Ending(_));
    match ending || lease.placements().all(|placement| placement.given_up) {
        true => now,
        false => lease.run_until().unwrap_or_else(|| now.plus(lease.duration)).max(now),
    }
}

released_names!(reserve);
