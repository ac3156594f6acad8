//! Frees GPUs for the queued leases that are within their guarantees.
//!
//! Each gets a plan: its victims, and the GPUs that it will have. Those are held until the last victim has stopped, or
//! other leases would take the first ones and the victims would have stopped in vain. Plans do not wait for each other.
//!
//! All plans are recomputed in one round, because each relies on the spare GPUs of the other plans' victims.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::sync::Arc;

use holdfast_proto::command::Command;
use holdfast_proto::displacement::{Cause, OutrankedCause};
use holdfast_proto::id::LeaseId;
use holdfast_proto::lease::Plan;
use holdfast_proto::placement::Allocation;
use holdfast_proto::time::Timestamp;
use holdfast_storage::machine::State;
use holdfast_storage::machine::state::Lease;

use crate::cluster_view::ClusterView;
use crate::demand::{Demand, LeaseContext};
use crate::pass::Pass;
use crate::plan::{find, is_eligible};
use crate::preempt::{CANDIDATES_MAX, Candidate, cost, unsaved_device_ms, victim_sets};
use crate::reason::{Reason, max_fit_now};
use crate::{RECHECK_MS, Scheduler, request};

/// Plans per step, each of which scans the nodes many times.
const PLANS_MAX: usize = 16;

/// How a lease gets its GPUs.
#[derive(Debug, Clone)]
pub(crate) struct Reclaim {
    /// Empty if the leases that are stopping already free enough.
    pub(crate) victims: Vec<LeaseId>,
    allocations: Vec<Allocation>,
}

/// The current round of plans.
#[derive(Debug, Default)]
pub(crate) struct Round {
    number: u64,
    ends_ms: u64,
    /// Since when each round has put off some of its stops.
    put_off_ms: Option<u64>,
}

impl Round {
    /// Begins the next round if it is due.
    pub(crate) fn advance(&mut self, now_ms: u64) {
        if now_ms >= self.ends_ms {
            (self.number, self.ends_ms) = (self.number + 1, now_ms + RECHECK_MS);
        }
    }

    /// Returns the stops to propose, given those of each plan with the GPUs that they free. The largest go first, since
    /// they may leave enough for the other plans. Those wait for [`RECHECK_MS`] at most.
    pub(crate) fn choose(&mut self, now_ms: u64, mut stops: Vec<(u32, Vec<Command>)>) -> Vec<Command> {
        let most = stops.iter().map(|(gpus, _)| *gpus).max().unwrap_or(0);
        if stops.iter().any(|(gpus, _)| *gpus < most) && now_ms < *self.put_off_ms.get_or_insert(now_ms) + RECHECK_MS {
            stops.retain(|(gpus, _)| *gpus == most);
            self.ends_ms = 0;
        } else {
            self.put_off_ms = None;
        }
        stops.into_iter().flat_map(|(_, commands)| commands).collect()
    }
}

impl Reclaim {
    /// Returns when the GPUs are free at the latest.
    pub(crate) fn deadline(&self, state: &State, by: &Lease, now: Timestamp) -> Option<Timestamp> {
        let victims = self.victims.iter().filter_map(|victim| state.leases.get(victim));
        let stops = victims.map(|victim| {
            let stop = match state
                .yields_after(victim, by.precedence())
                .zip(victim.placement.as_ref())
            {
                Some((run, placement)) if victim.precedence().plan == Plan::Spot => {
                    let notice = state.policy(victim.requested.tariff).reclaim_notice;
                    placement.granted.plus(run).max(now).plus(notice)
                }
                _ => state.reclaim_deadline(victim, &by.requested.tenant, now),
            };
            stop.plus(victim.requested.terms.grace)
        });
        stops.max()
    }

    /// Returns the commands that warn or stop the victims now.
    fn commands(&self, state: &State, by: &Lease, now: Timestamp) -> Vec<Command> {
        let command = |victim: &Arc<Lease>| {
            let (lease, epoch, granted) = (victim.id(), victim.epoch, victim.placement.as_ref()?.granted);
            if victim.precedence().plan == Plan::Spot {
                let is_due = granted.plus(state.yields_after(victim, by.precedence())?) <= now;
                return is_due.then_some(Command::PreemptLease {
                    lease,
                    epoch,
                    by: by.id(),
                });
            }
            let deadline = state.reclaim_deadline(victim, &by.requested.tenant, now);
            let is_warned = state
                .reclaim_notice(victim)
                .is_some_and(|notice| notice.stop == deadline);
            let cause = Cause::Reclaimed(Box::new(OutrankedCause {
                by: by.id(),
                cost_device_ms: unsaved_device_ms(state, victim, now),
            }));
            (!is_warned || state.is_reclaim_due(victim, by, now)).then_some(Command::DisplaceLease {
                lease,
                epoch,
                cause,
            })
        };
        self.victims
            .iter()
            .filter_map(|victim| command(state.leases.get(victim)?))
            .collect()
    }
}

fn without(view: &ClusterView, leases: impl IntoIterator<Item = LeaseId>) -> ClusterView {
    let mut view = view.clone();
    leases.into_iter().for_each(|lease| view.end(lease));
    view
}

/// Plans a lease that is within its guarantee and does not fit. `taken` are the victims of the leases ahead of it.
///
/// It takes no borrower where spot leases suffice, and no victim that it could do without.
pub(crate) fn plan(
    view: &ClusterView,
    demand: &Demand<'_>,
    taken: &BTreeSet<LeaseId>,
    now: Timestamp,
) -> Option<Reclaim> {
    let LeaseContext(state, lease) = demand.context?;
    let share = Some(state.guaranteed_share(lease)).filter(|share| !share.is_empty())?;
    if !request::may_preempt(state, lease) || demand.devices_max < demand.request.devices_min {
        return None;
    }
    let mut demand = demand.clone();
    demand.models.retain(|model| share.contains_key(model));
    (demand.alike, demand.devices_max) = (1, demand.request.devices_min);
    let nodes = view.each().filter(|(id, node)| {
        let has_model = node.devices.iter().any(|device| demand.models.contains(&device.model));
        has_model && is_eligible(node, &demand) && !demand.unfit.contains_key(id)
    });
    let holders = BTreeSet::from_iter(nodes.flat_map(|(_, node)| node.grants.keys()));
    let (mut leaving, mut spot, mut borrowers) = (Vec::new(), Vec::new(), Vec::new());
    for holder in holders.into_iter().filter_map(|id| state.leases.get(id)) {
        let is_abandoned = holder.placement.as_ref().is_none_or(|placement| placement.given_up);
        // A guaranteed lease's GPUs in the view may be those that are held for it, unless it yields to this one.
        let is_stopping = is_abandoned
            && holder.devices_now() > 0
            && (!state.is_guaranteed(holder) || request::yields_to(state, holder, now) == Some(lease.id()));
        if is_stopping || holder.end_reason().is_some() || taken.contains(&holder.id()) {
            leaving.push(holder.id());
        } else if !is_abandoned && holder.precedence().plan == Plan::Spot {
            spot.push(&**holder);
        } else if !state.borrowed(holder).is_empty() {
            borrowers.push(&**holder);
        }
    }
    let view = without(view, leaving);
    let without_spot = without(&view, spot.iter().map(|lease| lease.id()));
    let mut victims = fewest(state, &without_spot, &demand, borrowers, now)?;
    victims.extend(fewest(state, &without(&view, victims.clone()), &demand, spot, now)?);
    let allocations = find(&without(&view, victims.clone()), None, &demand)?;
    Some(Reclaim { victims, allocations })
}

/// Returns the fewest and newest of `leases` without which a demand fits. Those that are already warned go first, so that
/// a plan does not change while it waits for them.
fn fewest(
    state: &State,
    view: &ClusterView,
    demand: &Demand<'_>,
    mut leases: Vec<&Lease>,
    now: Timestamp,
) -> Option<Vec<LeaseId>> {
    if find(view, None, demand).is_some() {
        return Some(Vec::new());
    }
    let lacking = demand
        .request
        .devices_min
        .saturating_sub(max_fit_now(view, demand))
        .max(1);
    let age = |lease: &Lease| {
        lease
            .placement
            .as_ref()
            .map_or(0, |placement| now.since(placement.granted).0)
    };
    let is_unwarned = |lease: &Lease| state.reclaim_notice(lease).is_none();
    leases.sort_by_cached_key(|lease| {
        (
            is_unwarned(lease),
            Reverse(lease.devices.min(lacking)),
            age(lease),
            Reverse(lease.id()),
        )
    });
    leases.truncate(CANDIDATES_MAX.max(2 * lacking as usize));
    let candidates = Vec::from_iter(leases.iter().map(|lease| Candidate {
        cost: age(lease),
        lease: lease.id(),
    }));
    let best = victim_sets(state, view, demand, &candidates)
        .into_iter()
        .min_by_key(|set| {
            let victims = set.iter().filter_map(|victim| state.leases.get(&victim.lease));
            (
                victims.filter(|victim| is_unwarned(victim)).count(),
                set.len(),
                cost(set),
            )
        })?;
    Some(best.iter().map(|victim| victim.lease).collect())
}

impl Scheduler {
    /// Holds the GPUs that a lease reclaims, and returns the commands for its victims and its reason. `None` if it has
    /// no guarantee, or if no preemption would make it fit.
    pub(crate) fn reclaim(
        &mut self,
        (now_ms, stamp): (u64, Timestamp),
        pass: &mut Pass,
        demand: &Demand<'_>,
    ) -> Option<Vec<Command>> {
        let LeaseContext(state, lease) = demand
            .context
            .filter(|LeaseContext(state, lease)| state.is_guaranteed(lease))?;
        let mut commands = Vec::new();
        let Round { number, ends_ms, .. } = self.reclaim_round;
        self.replan_at(ends_ms);
        if self
            .reclaims
            .get(&lease.id())
            .is_some_and(|(round, _)| *round == number)
        {
            // Its plan is current.
        } else if pass.reclaim_plans == PLANS_MAX {
            self.replan_at(now_ms);
        } else {
            pass.reclaim_plans += 1;
            let plan_in = |view: &ClusterView| plan(view, demand, &pass.reclaimed, stamp);
            let planned = plan_in(&pass.cache.capacity.view).or_else(|| {
                let gaps = (!state.reservations.is_empty()).then(|| self.gap_view(pass, state, lease, stamp))?;
                plan_in(&gaps)
            });
            commands.extend(planned.iter().flat_map(|planned| planned.commands(state, lease, stamp)));
            let gpus_freed = |command: &Command| match command {
                Command::DisplaceLease { lease: victim, .. } => (state.leases.get(victim))
                    .filter(|victim| state.is_reclaim_due(victim, lease, stamp))
                    .map(|victim| victim.devices),
                _ => None,
            };
            if let Some(gpus) = commands.iter().filter_map(gpus_freed).reduce(u32::saturating_add) {
                pass.reclaim_stops.push((gpus, std::mem::take(&mut commands)));
            }
            self.reclaims.insert(lease.id(), (number, planned));
        }
        let Some((_, planned)) = self.reclaims.get(&lease.id()) else {
            // The next step plans it. Until then it must not preempt by other rules.
            return Some(commands);
        };
        let Reclaim { victims, allocations } = planned.clone()?;
        let reason = match victims.is_empty() {
            true => self.report_reason(now_ms, state, lease, || {
                request::wait_reason(state, &pass.cache.capacity.view, demand)
            }),
            false => self.report_reason(now_ms, state, lease, || Reason::Awaits {
                leases: victims.clone(),
            }),
        };
        pass.take(lease.id(), demand.milli, &allocations);
        pass.reclaimed.extend(victims);
        self.stale.extend(allocations.iter().map(|part| part.node));
        pass.reclaim_holds.push((lease.id(), allocations));
        commands.extend(reason);
        Some(commands)
    }
}
