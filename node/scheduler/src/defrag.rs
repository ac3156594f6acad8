//! Defragmentation: migrates or shrinks running leases so that a waiting lease fits.
//!
//! This applies when preempting spot leases does not help. To prevent thrashing, a lease moves only if it has had its
//! minimum runtime, still fits afterwards, and loses far less device time than the waiting lease saves.

use holdfast_proto::command::Command;
use holdfast_proto::displacement::{Cause, RoomCause};
use holdfast_proto::lease::{LeaseStatus, Plan};
use holdfast_proto::limits::DISPLACED_RUN_MS_MIN;
use holdfast_proto::time::{Span, Timestamp};
use holdfast_storage::machine::State;
use holdfast_storage::machine::state::Lease;

use crate::cluster_view::ClusterView;
use crate::demand::Demand;
use crate::limits::Limits;
use crate::plan::find;
use crate::preempt::{Candidate, RESUME_COST_MS, cost, victim_sets};
use crate::request;

/// The wait assumed for a lease with no expected start time.
const DEFAULT_WAIT_MS: u64 = 3_600_000;
/// Maximum candidates per waiting lease.
const CANDIDATES_MAX: usize = 64;
/// Maximum leases moved per waiting lease.
const MOVED_MAX: usize = 4;
/// Maximum sets of candidates tried, cheapest first.
const TRIED_MAX: usize = 16;
/// Required ratio of waiting time saved to progress lost, both in device time.
const GAIN_RATIO_MIN: u64 = 4;

/// Returns the commands that displace leases for `demand`, or none if the cost is too high. `expected_start` is when it
/// would start without them.
pub(crate) fn plan_migrations(
    state: &State,
    view: &ClusterView,
    demand: &Demand<'_>,
    expected_start: Option<Timestamp>,
    now: Timestamp,
) -> Vec<Command> {
    let all = state.live_leases().filter_map(|lease| candidate(state, lease, now));
    let mut candidates: Vec<Candidate> = all.collect();
    candidates.sort_unstable();
    candidates.truncate(CANDIDATES_MAX);
    let waits_ms = expected_start.map_or(DEFAULT_WAIT_MS, |at| at.since(now).0);
    let gain = waits_ms.saturating_mul(demand.request.devices_min.into());
    let mut sets = victim_sets(state, view, demand, &candidates);
    sets.retain(|set| set.len() <= MOVED_MAX && cost(set).saturating_mul(GAIN_RATIO_MIN) <= gain);
    sets.sort_by_key(|set| (cost(set), set.clone()));
    sets.truncate(TRIED_MAX);
    let chosen = sets.into_iter().find(|set| all_fit_again(state, view, demand, set));
    let moved = chosen.into_iter().flatten().filter_map(|candidate| {
        let cause = RoomCause {
            by: demand.lease,
            cost_device_ms: candidate.cost,
            gain_device_ms: gain,
        };
        Some(Command::DisplaceLease {
            lease: candidate.lease,
            epoch: state.leases.get(&candidate.lease)?.epoch,
            cause: Cause::Room(Box::new(cause)),
        })
    });
    moved.collect()
}

fn candidate(state: &State, lease: &Lease, now: Timestamp) -> Option<Candidate> {
    let placement = lease.placement.as_ref()?;
    let has_min_runtime = now >= placement.granted.plus(Span(DISPLACED_RUN_MS_MIN));
    let is_movable = lease.requested.terms.plan != Plan::Spot && state.claim_of(lease.id()).is_none();
    let is_resumable = lease.status == LeaseStatus::Active && !lease.checkpoints.is_empty();
    (has_min_runtime && is_movable && is_resumable && placement.devices() > 0).then(|| Candidate {
        cost: RESUME_COST_MS.saturating_mul(placement.devices().into()),
        lease: lease.id(),
    })
}

/// Whether every lease in `set` still fits, at its minimum size, after `demand` is placed.
fn all_fit_again(state: &State, view: &ClusterView, demand: &Demand<'_>, set: &[Candidate]) -> bool {
    let mut after = view.clone();
    set.iter().for_each(|candidate| after.end(candidate.lease));
    let Some(plan) = find(&after, None, demand) else {
        return false;
    };
    after.grant(demand.lease, demand.milli, &plan);
    set.iter().all(|candidate| {
        let Some(lease) = state.leases.get(&candidate.lease) else {
            return false;
        };
        let mut minimal = request::of(state, lease);
        minimal.devices_max = minimal.request.devices_min;
        if Limits::default().narrow(state, lease, &mut minimal).is_err() {
            return false;
        }
        let plan = find(&after, None, &minimal);
        if let Some(plan) = &plan {
            after.grant(minimal.lease, minimal.milli, plan);
        }
        plan.is_some()
    })
}
