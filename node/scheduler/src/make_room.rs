//! Chooses which leases leave their GPUs for one that waits.

use std::sync::Arc;

use holdfast_proto::command::Command;
use holdfast_proto::condition::LEVEL;
use holdfast_proto::lease::Plan;
use holdfast_proto::reservation;
use holdfast_proto::time::Timestamp;
use holdfast_storage::machine::State;
use holdfast_storage::machine::state::Lease;

use crate::capacity::FreeCapacity;
use crate::demand::Demand;
use crate::pass::Pass;
use crate::preempt::{Scope, evict, priority_victims, victims};
use crate::{HOLD_TRIES_MAX, PREEMPT_TRIES_MAX, RECHECK_MS, Scheduler, defrag, request};

impl Scheduler {
    /// Reclaims, holds or frees GPUs for a lease that does not fit, and reports why it waits.
    pub(crate) fn make_room(
        &mut self,
        (now_ms, stamp): (u64, Timestamp),
        state: &State,
        pass: &mut Pass,
        lease: &Lease,
        demand: &Demand<'_>,
    ) -> Vec<Command> {
        if let Some(commands) = self.reclaim((now_ms, stamp), pass, demand) {
            return commands;
        }
        if pass.held.is_none() && pass.hold_tries < HOLD_TRIES_MAX {
            pass.hold_tries += 1;
            pass.held = self.hold_for(now_ms, stamp, state, &pass.cache.capacity, demand);
        }
        let mut commands = Vec::new();
        // Try beyond the first lease, which may need devices that no preemption would free.
        if pass.preempt_tries < PREEMPT_TRIES_MAX && request::may_preempt(state, lease) {
            pass.preempt_tries += 1;
            let free = pass.capacity_for(lease.id());
            if free.1.is_none_or(|from| from > stamp) {
                commands = self.preempt(now_ms, stamp, state, free, demand, pass.preempt_tries == 1);
            }
            if !commands.is_empty() {
                pass.preempt_tries = PREEMPT_TRIES_MAX;
            }
            commands.retain(|command| match command {
                Command::PreemptLease { lease, .. } | Command::DisplaceLease { lease, .. } => {
                    !pass.reclaimed.contains(lease)
                }
                _ => true,
            });
        }
        let reason = || request::wait_reason(state, &pass.cache.capacity.view, demand);
        commands.extend(self.report_reason(now_ms, state, lease, reason));
        commands
    }

    /// Frees devices for a waiting lease. Tries preempting spot leases, then migrating or shrinking leases, then
    /// priority preemption if enabled. Unless it is `first`, only spot is tried: the first lease would take whatever
    /// others freed.
    fn preempt(
        &mut self,
        now_ms: u64,
        stamp: Timestamp,
        state: &State,
        (free, starts): (&FreeCapacity, Option<Timestamp>),
        demand: &Demand<'_>,
        first: bool,
    ) -> Vec<Command> {
        let Some(precedence) = state.leases.get(&demand.lease).map(|lease| lease.precedence()) else {
            return Vec::new();
        };
        let may_migrate = first && state.cluster.level >= reservation::LEVEL;
        let is_candidate = |lease: &Arc<Lease>| {
            let is_preemptible =
                state.yields_after(lease, precedence).is_some() && (first || lease.precedence().plan == Plan::Spot);
            lease.keeps_placement() && (is_preemptible || (may_migrate && !lease.checkpoints.is_empty()))
        };
        let may_help = demand.devices_max >= demand.request.devices_min && state.live_leases().any(is_candidate);
        if state.cluster.level < LEVEL || !may_help {
            return Vec::new();
        }
        let next_ms = self.preempted_ms.map_or(0, |at| at + RECHECK_MS);
        if now_ms < next_ms && self.preempted_ms != Some(now_ms) {
            self.replan_at(next_ms);
            return Vec::new();
        }
        self.preempted_ms = Some(now_ms);
        // Leases become preemptible after their minimum runtime, without any change of state.
        self.replan_at(now_ms + RECHECK_MS);
        let spot = victims(state, &free.view, demand, (precedence, Scope::Spot), stamp);
        let mut evictions = evict(state, &spot, demand.lease, stamp);
        if evictions.is_empty() && may_migrate {
            evictions = defrag::plan_migrations(state, &free.view, demand, starts, stamp);
        }
        if evictions.is_empty() && first && state.preemption.is_some() {
            let lower = priority_victims(state, &free.view, demand, precedence, stamp);
            evictions = evict(state, &lower, demand.lease, stamp);
        }
        if !evictions.is_empty() {
            self.backfill.remove(&demand.lease);
        }
        evictions
    }
}
