//! Places, preempts and expires leases. No IO: the leader's control loop passes in the state and the time.
//!
//! [`Scheduler`] only proposes commands. The state machine checks epoch, renewal and occupancy again, so a stale, lost or
//! repeated proposal is harmless.
//!
//! Leases are planned in queue order. Capacity is held for the first one that does not fit, and for reservations; later leases
//! backfill it only if they end in time. [`pack`] chooses GPUs, [`gang`] spans nodes, and [`explain`] says why a lease waits.

#[macro_use]
mod compat;

mod backlog;
mod billing;
pub mod calendar;
mod capacity;
pub mod cluster_view;
mod commitments;
mod cpu_only;
mod defrag;
mod demand;
pub mod drain;
mod elastic;
pub mod explain;
mod failover;
mod fit;
mod fleet;
pub mod forecast;
pub mod gang;
#[doc(hidden)]
pub mod gates;
mod holds;
mod lease_timing;
mod limits;
mod make_room;
pub mod pack;
pub mod packing;
mod pass;
pub mod plan;
pub mod power;
mod preempt;
pub mod queue;
pub mod reason;
mod rebalance;
mod reclaim;
pub mod replicas;
pub mod request;
mod reservations;
pub mod reserve;
mod retention;
mod services;

use std::collections::{BTreeMap, BTreeSet};

use holdfast_proto::command::Command;
use holdfast_proto::device::ModelName;
use holdfast_proto::id::{Epoch, LeaseId, NodeId};
use holdfast_proto::placement::Allocation;
use holdfast_proto::reservation::Window;
use holdfast_proto::time::Timestamp;
use holdfast_storage::machine::calendar::ReservationRecord;
use holdfast_storage::machine::state::Lease;
use holdfast_storage::machine::{LEVEL_MAX, State};

use self::backlog::Backlog;
use self::billing::Billing;
use self::capacity::{CapacityCache, FreeCapacity};
use self::cluster_view::ClusterView;
use self::demand::Demand;
use self::drain::Drains;
use self::elastic::Elastic;
use self::pack::WHOLE;
use self::pack::knobs::LEASES;
use self::pack::mix::Mix;
use self::packing::mix_request;
use self::pass::{HeldCapacity, Outcome, Pass};
use self::plan::find;
use self::reason::{Reason, diagnose};
use self::reservations::Reservations;
use self::reserve::{BackfillHold, earliest_for};
use self::retention::Retention;
use self::services::Services;

/// Leases that one step plans from the head of the queue, to bound its cost. `backlog` scans the rest.
const PLANNED_MAX: usize = 256;
/// A proposal that has not been applied after this long is repeated.
const REPROPOSE_MS: u64 = 2_000;
/// Minimum interval between updates of a lease's reason for waiting.
const REASON_MS: u64 = 5_000;
/// Node visits per step for computing reasons. The remaining leases get theirs after [`REASONS_NEXT_MS`].
const REASON_NODES_MAX: usize = 200_000;
const REASONS_NEXT_MS: u64 = 1_000;
/// Backoff after a lease's second consecutive rejection, doubling with each further one. Prevents a busy loop.
const BACKOFF_MS: u64 = 200;
/// Minimum interval between preemptions, and between updates of a backfill hold, which moves as leases end or renew.
const RECHECK_MS: u64 = 1_000;
/// Leases per step that are tried in the gaps between reservations. Each needs its own cluster view.
const GAP_TRIES_MAX: usize = 16;
/// Interval at which time-dependent plans are redone while the state is unchanged.
const REPLAN_MS: u64 = 1_000;
/// Leases per step that are tried for the backfill hold. One that cannot fit even after others end gets none.
const HOLD_TRIES_MAX: usize = 4;
/// Leases per step for which preemption is tried. Each needs many scans of the nodes.
const PREEMPT_TRIES_MAX: usize = 4;
/// Maximum backoff after rejections.
const BACKOFF_MS_MAX: u64 = 10_000;

/// A placement that is in flight: proposed, but not yet applied.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Proposal {
    epoch: Epoch,
    allocations: Vec<Allocation>,
    proposed_ms: u64,
    /// Held without being proposed, while its lease waits for a lost node.
    is_standby: bool,
}

impl Proposal {
    fn nodes(&self) -> impl Iterator<Item = NodeId> {
        self.allocations.iter().map(|part| part.node)
    }
}

/// The scheduler's in-memory state, empty at the start of each Raft term.
#[derive(Debug, Default)]
pub struct Scheduler {
    placing: BTreeMap<LeaseId, Proposal>,
    /// Free capacity after the last pass. `stale` lists the nodes of proposals that were dropped since.
    cache: Option<CapacityCache>,
    stale: BTreeSet<NodeId>,
    /// In-flight `EndLease` commands: the renewal that each names, and when it was proposed.
    ending: BTreeMap<LeaseId, (u64, u64)>,
    /// When each lease's reason was last computed.
    explained: BTreeMap<LeaseId, u64>,
    /// How many more reasons this step may compute.
    reasons_left: usize,
    /// Each lease's consecutive rejections and the end of its backoff, which the next step sets.
    backoffs: BTreeMap<LeaseId, (u32, Option<u64>)>,
    /// When each lease's backfill hold was last computed, and the result.
    backfill: BTreeMap<LeaseId, (u64, Option<BackfillHold>)>,
    /// The plans of the leases that reclaim GPUs, each with the number of its round.
    reclaims: BTreeMap<LeaseId, (u64, Option<reclaim::Reclaim>)>,
    reclaim_round: reclaim::Round,
    /// The observed request mix. `models` is its model numbering, and `last_counted` the last lease in it.
    mix: Mix,
    models: Vec<ModelName>,
    last_counted: Option<LeaseId>,
    backlog: Backlog,
    drains: Drains,
    reservations: Reservations,
    elastic: Elastic,
    retention: Retention,
    gates: gates::Gates,
    holds: holds::Holds,
    lease_timer: lease_timing::LeaseTimer,
    billing: Billing,
    services: Services,
    rebalancer: rebalance::Rebalancer,
    fleet: fleet::Fleet,
    /// When preemption was last tried.
    preempted_ms: Option<u64>,
    /// The cluster version that was last proposed, and when.
    proposed_version: Option<(u32, u64)>,
    /// When to plan again even if the state is unchanged.
    replan_ms: Option<u64>,
    /// The applied index at the last pass. An unchanged state would give the same plans.
    planned_index: Option<u64>,
}

impl Scheduler {
    /// Creates a scheduler with no proposals in flight.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns the commands to propose now. `now_ms` is the boot clock, and `stamp` the leader's log timestamp.
    pub fn step(&mut self, now_ms: u64, stamp: Timestamp, state: &State) -> Vec<Command> {
        // Billing goes first, so that a lease ending after a month boundary is billed to the new month.
        let mut commands = self.billing.step(now_ms, stamp, state);
        commands.extend(self.end_due_leases(now_ms, stamp, state));
        self.prune(now_ms, stamp, state);
        commands.extend(self.raise_version(now_ms, state));
        commands.extend(self.lease_timer.step(now_ms, state));
        commands.extend(self.drains.step(now_ms, stamp, state));
        commands.extend(self.reservations.step(now_ms, stamp, state));
        // A placement that is planned beside an exchange could choose the GPUs that the exchange takes.
        let may_place = !commands.iter().any(commitments::is_exchange);
        commands.extend(self.elastic.step(now_ms, stamp, state));
        commands.extend(self.retention.step(now_ms, stamp, state));
        commands.extend(self.holds.step(now_ms, state));
        commands.extend(self.services.step(now_ms, stamp, state));
        commands.extend(self.gates.step(now_ms, stamp, state));
        let holds = self.backfill.values().filter_map(|(_, hold)| hold.as_ref());
        commands.extend(self.rebalancer.step(now_ms, stamp, state, holds));
        commands.extend(self.fleet.step(now_ms, stamp, state));
        if may_place && self.planned_index != Some(state.applied.index) {
            commands.extend(self.placements(now_ms, stamp, state));
            self.planned_index = Some(state.applied.index);
        }
        commands
    }

    /// Withholds a step's `FinishDrain` for each node that `waits`. Returns whether one remains for a later step.
    #[doc(hidden)]
    pub fn hold_drains(&mut self, commands: &mut Vec<Command>, waits: &dyn Fn(NodeId) -> bool) -> bool {
        self.drains.hold(commands, waits)
    }

    /// Records that a proposal for this lease was rejected or has an unknown outcome. It is retried, with backoff.
    pub fn proposal_failed(&mut self, lease: LeaseId) {
        self.ending.remove(&lease);
        if let Some(proposal) = self.placing.remove(&lease) {
            self.stale.extend(proposal.nodes());
            let (rejections, until_ms) = self.backoffs.entry(lease).or_default();
            (*rejections, *until_ms) = (rejections.saturating_add(1), None);
        }
        self.planned_index = None;
    }

    /// Raises the cluster version (`level`) once every node supports the next one.
    fn raise_version(&mut self, now_ms: u64, state: &State) -> Option<Command> {
        let level = state.cluster.level.saturating_add(1);
        let in_flight = self
            .proposed_version
            .is_some_and(|(proposed, at)| proposed == level && now_ms < at + REPROPOSE_MS);
        // Check the nodes' versions last, because that visits every node.
        if level > LEVEL_MAX || in_flight || level > state.supported_version() {
            return None;
        }
        self.proposed_version = Some((level, now_ms));
        Some(Command::RaiseMachineLevel { level })
    }

    /// Ends leases that have run out of time or money. Each command names a renewal, so a later renewal voids it.
    fn end_due_leases(&mut self, now_ms: u64, stamp: Timestamp, state: &State) -> Vec<Command> {
        let mut commands = Vec::new();
        let due = state.due(stamp);
        self.ending.retain(|lease, _| due.iter().any(|due| due.lease == *lease));
        for due in due {
            let in_flight = self.ending.get(&due.lease);
            if in_flight.is_some_and(|(renewal, at)| *renewal == due.renewal && now_ms < *at + REPROPOSE_MS) {
                continue;
            }
            self.ending.insert(due.lease, (due.renewal, now_ms));
            commands.push(Command::EndLease {
                lease: due.lease,
                reason: due.reason,
                renewal: due.renewal,
            });
        }
        commands
    }

    fn prune(&mut self, now_ms: u64, stamp: Timestamp, state: &State) {
        let before = self.placing.len();
        self.placing.retain(|lease, proposal| {
            let waits = state
                .leases
                .get(lease)
                .filter(|lease| !proposal.is_standby || state.failover_wait(lease, stamp).is_some())
                .is_some_and(|lease| lease.is_placeable() && lease.epoch < proposal.epoch);
            let is_pending = waits && now_ms < proposal.proposed_ms + REPROPOSE_MS;
            if !is_pending {
                self.stale.extend(proposal.nodes());
            }
            is_pending
        });
        if self.placing.len() < before {
            self.planned_index = None;
        }
        let waits = |lease: &LeaseId| state.leases.get(lease).is_some_and(|lease| lease.queue_key().is_some());
        self.explained.retain(|lease, _| waits(lease));
        self.backoffs.retain(|lease, _| waits(lease));
        self.backfill.retain(|lease, _| waits(lease));
        self.reclaims
            .retain(|lease, _| waits(lease) && state.leases.get(lease).is_some_and(|lease| state.is_guaranteed(lease)));
        for (rejections, until_ms) in self.backoffs.values_mut() {
            let backoff_ms = match *rejections {
                0 | 1 => 0,
                more => BACKOFF_MS.saturating_mul(1 << (more - 2).min(16)).min(BACKOFF_MS_MAX),
            };
            until_ms.get_or_insert(now_ms + backoff_ms);
        }
        if self.replan_ms.take_if(|at| now_ms >= *at).is_some() {
            self.planned_index = None;
        }
    }

    fn placements(&mut self, now_ms: u64, stamp: Timestamp, state: &State) -> Vec<Command> {
        self.update_mix(state);
        // Leases with a placement in flight are still in the queue.
        let waiting = failover::standby_first(state, state.queue(stamp, PLANNED_MAX + self.placing.len()));
        let truncated = waiting.len() == PLANNED_MAX + self.placing.len();
        if waiting.is_empty() {
            self.backlog = Backlog::default();
            return Vec::new();
        }
        if !(state.reservations.is_empty() && state.displaced.is_empty()) || state.disk_wait(stamp).is_some() {
            self.replan_at(now_ms + REPLAN_MS);
        }
        let pending = (&self.placing, std::mem::take(&mut self.stale));
        let cache = CapacityCache::of(self.cache.take(), state, &self.mix, pending, stamp);
        let mut pass = Pass::new(cache);
        let mut commands = Vec::new();
        self.reclaim_round.advance(now_ms);
        self.reasons_left = (REASON_NODES_MAX / state.nodes.len().max(1)).max(1);
        let services = state.services.values();
        let mut vacancies = Vec::from_iter(services.flat_map(|service| state.vacancies(service, stamp)));
        for &lease in &waiting {
            for vacancy in vacancies.extract_if(.., |vacancy| services::is_queued_ahead(state, vacancy, lease)) {
                pass.hold(state, vacancy);
                self.stale.extend(vacancy.nodes());
                self.replan_at(now_ms + REPLAN_MS);
            }
            let id = lease.id();
            let is_skipped = self.placing.contains_key(&id) || self.in_backoff(now_ms, id);
            if is_skipped || self.stand_by(now_ms, stamp, state, &mut pass, lease) {
                continue;
            }
            if let Some(until) = state.launch_backoff(lease).filter(|until| stamp < *until) {
                self.replan_at(now_ms + until.since(stamp).0);
            }
            match self.plan(&mut pass, state, lease, stamp) {
                Outcome::Placed(allocations) => {
                    commands.push(self.commit(now_ms, &mut pass, state, lease, allocations))
                }
                Outcome::Waits(reason) => {
                    self.reservations.notice_waiter(state, id);
                    commands.extend(self.report_reason(now_ms, state, lease, || reason));
                }
                Outcome::NoRoom(demand) => {
                    commands.extend(self.make_room((now_ms, stamp), state, &mut pass, lease, &demand))
                }
                Outcome::Held(reserved) => commands.extend(self.report_reason(now_ms, state, lease, || reserved)),
            }
        }
        commands.extend(self.report_waits(stamp, state, &waiting));
        let blocked = waiting.iter().any(|lease| !self.placing.contains_key(&lease.id()));
        if blocked && (truncated || pass.gap_tries == GAP_TRIES_MAX) {
            commands.extend(self.scan_backlog(now_ms, stamp, state, &mut pass));
        } else {
            self.backlog = Backlog::default();
        }
        commands.extend(self.reclaim_round.choose(now_ms, pass.reclaim_stops));
        self.cache = Some(pass.cache);
        commands
    }

    /// Records a placement as in flight, and returns its proposal.
    fn commit(
        &mut self,
        now_ms: u64,
        pass: &mut Pass,
        state: &State,
        lease: &Lease,
        mut allocations: Vec<Allocation>,
    ) -> Command {
        if state.lease_fields(lease.id()).slurm.is_some() {
            // Scripts take the first name of a sorted node list for the node that they run on.
            let name = |node| state.nodes.get(&node).map(|node| node.spec.label.as_str());
            allocations.sort_by_key(|part| name(part.node).map(|name| (name.len(), name)));
            (0..).zip(&mut allocations).for_each(|(rank, part)| part.rank = rank);
        }
        pass.grant(state, lease, &allocations);
        let (lease, epoch) = (lease.id(), lease.epoch.next());
        let proposal = Proposal {
            epoch,
            allocations: allocations.clone(),
            proposed_ms: now_ms,
            is_standby: false,
        };
        self.placing.insert(lease, proposal);
        Command::CommitPlacement {
            lease,
            epoch,
            allocations,
        }
    }

    /// Plans a lease on its reservation, or else on unreserved capacity, or else in a gap before a reservation.
    fn plan<'a>(&self, pass: &mut Pass, state: &'a State, lease: &'a Lease, stamp: Timestamp) -> Outcome<'a> {
        if let Some(lease) = request::yields_to(state, lease, stamp) {
            return Outcome::Waits(Reason::GivesWay { lease });
        }
        if lease.requested.request.is_cpu_only() {
            let in_flight = self.placing.values().flat_map(|proposal| &proposal.allocations);
            let planned: Vec<_> = in_flight.filter(|part| part.devices.is_empty()).collect();
            return request::ready(state, &mut pass.limits, lease, stamp)
                .and_then(|demand| cpu_only::place(state, lease, &demand, &planned, stamp))
                .map_or_else(Outcome::Waits, Outcome::Placed);
        }
        if let Some(claimed) = state.claim_of(lease.id()) {
            return match state.reservations.get(&claimed) {
                Some(reserved) => self.claim(pass, state, reserved, lease, stamp),
                // It ends with its reservation.
                None => Outcome::Waits(Reason::Reserved {
                    reservation: claimed,
                    from: stamp,
                }),
            };
        }
        let demand = match pass.place(state, lease, stamp) {
            Outcome::NoRoom(demand) if !state.reservations.is_empty() && pass.gap_tries < GAP_TRIES_MAX => demand,
            outcome => return outcome,
        };
        pass.gap_tries += 1;
        match find(&self.gap_view(pass, state, lease, stamp), None, &demand) {
            Some(allocations) => Outcome::Placed(allocations),
            None => Outcome::NoRoom(demand),
        }
    }

    /// Returns the capacity that is neither reserved nor held for as long as a lease would run.
    fn gap_view(&self, pass: &Pass, state: &State, lease: &Lease, stamp: Timestamp) -> ClusterView {
        let mut view = ClusterView::of(state);
        let window = Window {
            from: stamp,
            until: state.lasts_until(lease, stamp),
        };
        calendar::mark_reserved(&mut view, state, window, stamp);
        add_in_flight(&mut view, state, &self.placing);
        let held = pass.held.as_ref().filter(|_| !state.is_guaranteed(lease));
        if let Some(held) = held.filter(|held| !held.hold.admits(state, lease, stamp)) {
            view.grant(held.hold.lease, WHOLE, &held.hold.allocations);
        }
        for (holder, allocations) in &pass.reclaim_holds {
            view.grant(*holder, state.milli_of(*holder), allocations);
        }
        view
    }

    /// Plans a lease on the devices that its tenant has reserved.
    fn claim<'a>(
        &self,
        pass: &mut Pass,
        state: &'a State,
        reserved: &ReservationRecord,
        lease: &'a Lease,
        stamp: Timestamp,
    ) -> Outcome<'a> {
        // `made` is the reservation itself.
        let from = reserved.made.window.from;
        if stamp < from {
            return Outcome::Waits(Reason::Reserved {
                reservation: reserved.made.reservation,
                from,
            });
        }
        if state.is_guest(lease.id())
            && let Some(named) = state.named_waiters(reserved.made.reservation).next()
        {
            return Outcome::Waits(Reason::GivesWay { lease: named.id() });
        }
        let demand = match request::ready(state, &mut pass.limits, lease, stamp) {
            Ok(demand) => demand,
            Err(reason) => return Outcome::Waits(reason),
        };
        let mut view = ClusterView::of(state);
        add_in_flight(&mut view, state, &self.placing);
        calendar::restrict_to(&mut view, state, reserved);
        // Unreserved capacity cannot help it, so it gets no backfill hold.
        find(&view, None, &demand).map_or_else(|| Outcome::Waits(diagnose(&view, &demand)), Outcome::Placed)
    }

    /// Adds new leases to the request mix.
    fn update_mix(&mut self, state: &State) {
        let first = LeaseId { cell: 0, index: 0 };
        let models = self.cache.as_ref().map(|cache| cache.capacity.packing.models());
        if let Some(models) = models.filter(|models| **models != self.models) {
            // The model numbering has changed, so start over.
            (self.models, self.mix, self.last_counted) = (models.to_vec(), Mix::new(), None);
        }
        for (id, lease) in state.leases.iter_from(&self.last_counted.unwrap_or(first)) {
            if self.last_counted.is_none_or(|last_counted| *id > last_counted) {
                if !lease.requested.request.is_cpu_only() {
                    let request = mix_request(&self.models, &lease.requested.request, state.milli_of(*id));
                    self.mix.learn(&request, LEASES.remembered_max);
                }
                self.last_counted = Some(*id);
            }
        }
    }

    /// Computes the backfill hold for a lease that does not fit now.
    fn hold_for(
        &mut self,
        now_ms: u64,
        stamp: Timestamp,
        state: &State,
        free: &FreeCapacity,
        demand: &Demand<'_>,
    ) -> Option<HeldCapacity> {
        let cached = self
            .backfill
            .get(&demand.lease)
            .filter(|(at, _)| now_ms < *at + RECHECK_MS);
        let found = match cached {
            Some((_, found)) => found.clone(),
            // It waits for quota, not for devices.
            None if demand.devices_max < demand.request.devices_min => None,
            None => {
                let found = earliest_for(state, &free.view, demand, stamp);
                self.backfill.insert(demand.lease, (now_ms, found.clone()));
                found
            }
        };
        let hold = found?;
        let mut outside = free.clone();
        outside.grant(hold.lease, demand.milli, &hold.allocations);
        Some(HeldCapacity { hold, outside })
    }

    fn in_backoff(&mut self, now_ms: u64, lease: LeaseId) -> bool {
        let until = self
            .backoffs
            .get(&lease)
            .and_then(|(_, until)| *until)
            .filter(|until| now_ms < *until);
        if let Some(until) = until {
            self.replan_at(until);
        }
        until.is_some()
    }

    fn replan_at(&mut self, at_ms: u64) {
        self.replan_ms = Some(self.replan_ms.map_or(at_ms, |before| before.min(at_ms)));
    }

    /// Reports why a lease waits, if the reason has changed. Computing reasons is rate-limited.
    fn report_reason(
        &mut self,
        now_ms: u64,
        state: &State,
        lease: &Lease,
        reason: impl FnOnce() -> Reason,
    ) -> Option<Command> {
        let next = self.explained.get(&lease.id()).map(|last_ms| last_ms + REASON_MS);
        if let Some(next_ms) = next.filter(|next| now_ms < *next) {
            self.replan_at(next_ms);
            return None;
        }
        let Some(left) = self.reasons_left.checked_sub(1) else {
            self.replan_at(now_ms + REASONS_NEXT_MS);
            return None;
        };
        self.reasons_left = left;
        self.explained.insert(lease.id(), now_ms);
        let reason = reason().describe(state);
        let lease_id = lease.id();
        (lease.reason.as_ref() != Some(&reason)).then_some(Command::DeferPlacement {
            lease: lease_id,
            reason,
        })
    }
}

/// Records the in-flight placements in a view.
fn add_in_flight(view: &mut ClusterView, state: &State, placing: &BTreeMap<LeaseId, Proposal>) {
    let has_gpus = |proposal: &Proposal| proposal.allocations.iter().any(|part| !part.devices.is_empty());
    for (lease, proposal) in placing.iter().filter(|(_, proposal)| has_gpus(proposal)) {
        view.grant(*lease, state.milli_of(*lease), &proposal.allocations);
    }
}

released_names!(crate);
