//! Places, preempts and expires leases. No IO: the leader's control loop passes in the state and the time.
//!
//! [`Scheduler`] only proposes commands. The state machine checks epoch, renewal and occupancy again, so a stale, lost or
//! repeated proposal is harmless.
//!
//! Leases are planned in queue order. Capacity is held for the first one that does not fit, and for reservations; later leases
//! backfill it only if they end in time. [`pack`] chooses GPUs, [`gang`] spans nodes, and [`explain`] says why a lease waits.

mod backlog;
mod billing;
mod board;
mod booking;
pub mod calendar;
mod capacity;
pub mod cluster_view;
mod cpu_only;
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
pub mod pack;
pub mod packing;
pub mod plan;
pub mod power;
mod preempt;
pub mod queue;
pub mod reason;
mod rebalance;
pub mod replicas;
pub mod request;
pub mod reserve;
mod retention;
mod room;
mod services;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use holdfast_proto::command::Command;
use holdfast_proto::condition::LEVEL;
use holdfast_proto::device::ModelName;
use holdfast_proto::id::{Epoch, LeaseId, NodeId};
use holdfast_proto::lease::Plan;
use holdfast_proto::placement::Allocation;
use holdfast_proto::reservation::{self, Window};
use holdfast_proto::time::Timestamp;
use holdfast_storage::machine::calendar::ReservationRecord as Booked;
use holdfast_storage::machine::state::Lease;
use holdfast_storage::machine::{LEVEL_MAX, State};

use self::backlog::Backlog;
use self::billing::Billing;
use self::board::{Board, Kept, Try};
use self::booking::Bookings;
use self::capacity::{Current, Side};
use self::cluster_view::Picture;
use self::demand::Demand;
use self::drain::Drains;
use self::elastic::Elastic;
use self::pack::WHOLE;
use self::pack::knobs::LEASES;
use self::pack::mix::Mix;
use self::packing::counted;
use self::plan::find;
use self::preempt::{Whom, outranked, take, victims};
use self::reason::{Reason, why};
use self::reserve::{Reserved, earliest_for};
use self::retention::Retention;
use self::services::Services;

/// Leases that one step plans from the head of the queue, to bound its cost. `backlog` scans the rest.
const PLANNED_MAX: usize = 256;
/// A proposal that has not been applied after this long is repeated.
const FLIGHT_MS: u64 = 2_000;
/// Minimum interval between updates of a lease's reason for waiting.
const REASON_MS: u64 = 5_000;
/// Node visits per step for computing reasons. The remaining leases get theirs after [`REASONS_NEXT_MS`].
const REASON_NODES_MAX: usize = 200_000;
const REASONS_NEXT_MS: u64 = 1_000;
/// Backoff after a lease's second consecutive rejection, doubling with each further one. Prevents a busy loop.
const REFUSED_MS: u64 = 200;
/// Minimum interval between preemptions, and between updates of a backfill hold, which moves as leases end or renew.
const RESERVE_MS: u64 = 1_000;
/// Leases per step that are tried in the gaps between reservations. Each needs its own cluster view.
const BETWEEN_TRIES_MAX: usize = 16;
/// Interval at which time-dependent plans are redone while the state is unchanged.
const TIMED_MS: u64 = 1_000;
/// Leases per step that are tried for the backfill hold. One that cannot fit even after others end gets none.
const RESERVE_TRIES_MAX: usize = 4;
/// Leases per step for which preemption is tried. Each needs many scans of the nodes.
const GIVE_WAY_TRIES_MAX: usize = 4;
/// Maximum backoff after rejections.
const REFUSED_MS_MAX: u64 = 10_000;

/// A placement that is in flight: proposed, but not yet applied.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Flight {
    epoch: Epoch,
    allocations: Vec<Allocation>,
    proposed_ms: u64,
    /// Held without being proposed, while its lease waits for a lost node.
    is_standby: bool,
}

impl Flight {
    fn nodes(&self) -> impl Iterator<Item = NodeId> {
        self.allocations.iter().map(|part| part.node)
    }
}

/// The scheduler's in-memory state, empty at the start of each Raft term.
#[derive(Debug, Default)]
pub struct Scheduler {
    placing: BTreeMap<LeaseId, Flight>,
    /// Free capacity after the last pass. `stale` lists the nodes of proposals that were dropped since.
    current: Option<Current>,
    stale: BTreeSet<NodeId>,
    /// In-flight `EndLease` commands: the renewal that each names, and when it was proposed.
    ending: BTreeMap<LeaseId, (u64, u64)>,
    /// When each lease's reason was last computed.
    looked: BTreeMap<LeaseId, u64>,
    /// How many more reasons this step may compute.
    reasons_left: usize,
    /// Each lease's consecutive rejections and the end of its backoff, which the next step sets.
    refused: BTreeMap<LeaseId, (u32, Option<u64>)>,
    /// When each lease's backfill hold was last computed, and the result.
    reserved: BTreeMap<LeaseId, (u64, Option<Reserved>)>,
    /// The observed request mix. `models` is its model numbering, and `counted` the last lease in it.
    mix: Mix,
    models: Vec<ModelName>,
    counted: Option<LeaseId>,
    backlog: Backlog,
    drains: Drains,
    bookings: Bookings,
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
    raised: Option<(u32, u64)>,
    /// When to plan again even if the state is unchanged.
    again_ms: Option<u64>,
    /// The applied index at the last pass. An unchanged state would give the same plans.
    planned: Option<u64>,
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
        commands.extend(self.ends(now_ms, stamp, state));
        self.forget(now_ms, stamp, state);
        commands.extend(self.raise(now_ms, state));
        commands.extend(self.lease_timer.step(now_ms, state));
        commands.extend(self.drains.step(now_ms, stamp, state));
        commands.extend(self.bookings.step(now_ms, stamp, state));
        commands.extend(self.elastic.step(now_ms, stamp, state));
        commands.extend(self.retention.step(now_ms, stamp, state));
        commands.extend(self.holds.step(now_ms, state));
        commands.extend(self.services.step(now_ms, stamp, state));
        commands.extend(self.gates.step(now_ms, state));
        let kept = self.reserved.values().filter_map(|(_, place)| place.as_ref());
        commands.extend(self.rebalancer.step(now_ms, stamp, state, kept));
        commands.extend(self.fleet.step(now_ms, stamp, state));
        if self.planned != Some(state.applied.index) {
            commands.extend(self.placements(now_ms, stamp, state));
            self.planned = Some(state.applied.index);
        }
        commands
    }

    /// Withholds a step's `FinishDrain` for each node that `waits`. Returns whether one remains for a later step.
    #[doc(hidden)]
    pub fn hold_drains(&mut self, commands: &mut Vec<Command>, waits: &dyn Fn(NodeId) -> bool) -> bool {
        self.drains.hold(commands, waits)
    }

    /// Records that a proposal for this lease was rejected or has an unknown outcome. It is retried, with backoff.
    pub fn settled(&mut self, lease: LeaseId) {
        self.ending.remove(&lease);
        if let Some(flight) = self.placing.remove(&lease) {
            self.stale.extend(flight.nodes());
            let (refusals, until_ms) = self.refused.entry(lease).or_default();
            (*refusals, *until_ms) = (refusals.saturating_add(1), None);
        }
        self.planned = None;
    }

    /// Raises the cluster version once every node supports the next one.
    fn raise(&mut self, now_ms: u64, state: &State) -> Option<Command> {
        let level = state.cluster.level.saturating_add(1);
        let flying = self
            .raised
            .is_some_and(|(proposed, at)| proposed == level && now_ms < at + FLIGHT_MS);
        // Check the nodes' versions last, because that visits every node.
        if level > LEVEL_MAX || flying || level > state.supported_version() {
            return None;
        }
        self.raised = Some((level, now_ms));
        Some(Command::RaiseMachineLevel { level })
    }

    /// Ends leases that have run out of time or money. Each command names a renewal, so a later renewal voids it.
    fn ends(&mut self, now_ms: u64, stamp: Timestamp, state: &State) -> Vec<Command> {
        let mut commands = Vec::new();
        let due = state.due(stamp);
        self.ending.retain(|lease, _| due.iter().any(|due| due.lease == *lease));
        for due in due {
            let flying = self.ending.get(&due.lease);
            if flying.is_some_and(|(renewal, at)| *renewal == due.renewal && now_ms < *at + FLIGHT_MS) {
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

    fn forget(&mut self, now_ms: u64, stamp: Timestamp, state: &State) {
        let before = self.placing.len();
        self.placing.retain(|lease, flight| {
            let waits = state
                .leases
                .get(lease)
                .filter(|lease| !flight.is_standby || state.failover_wait(lease, stamp).is_some())
                .is_some_and(|lease| lease.is_placeable() && lease.epoch < flight.epoch);
            let flies = waits && now_ms < flight.proposed_ms + FLIGHT_MS;
            if !flies {
                self.stale.extend(flight.nodes());
            }
            flies
        });
        if self.placing.len() < before {
            self.planned = None;
        }
        let waits = |lease: &LeaseId| state.leases.get(lease).is_some_and(|lease| lease.queue_key().is_some());
        self.looked.retain(|lease, _| waits(lease));
        self.refused.retain(|lease, _| waits(lease));
        self.reserved.retain(|lease, _| waits(lease));
        for (refusals, until_ms) in self.refused.values_mut() {
            let held = match *refusals {
                0 | 1 => 0,
                more => REFUSED_MS.saturating_mul(1 << (more - 2).min(16)).min(REFUSED_MS_MAX),
            };
            until_ms.get_or_insert(now_ms + held);
        }
        if self.again_ms.take_if(|at| now_ms >= *at).is_some() {
            self.planned = None;
        }
    }

    fn placements(&mut self, now_ms: u64, stamp: Timestamp, state: &State) -> Vec<Command> {
        self.learn(state);
        // Leases with a placement in flight are still in the queue.
        let waiting = failover::standby_first(state, state.queue(stamp, PLANNED_MAX + self.placing.len()));
        let truncated = waiting.len() == PLANNED_MAX + self.placing.len();
        if waiting.is_empty() {
            self.backlog = Backlog::default();
            return Vec::new();
        }
        if !(state.reservations.is_empty() && state.displaced.is_empty()) {
            self.look_again(now_ms + TIMED_MS);
        }
        let flights = (&self.placing, std::mem::take(&mut self.stale));
        let current = Current::of(self.current.take(), state, &self.mix, flights, stamp);
        let mut board = Board::new(current);
        let (mut commands, mut tries, mut asks_left) = (Vec::new(), 0, GIVE_WAY_TRIES_MAX);
        self.reasons_left = (REASON_NODES_MAX / state.nodes.len().max(1)).max(1);
        let services = state.services.values();
        let mut vacancies = Vec::from_iter(services.flat_map(|service| state.vacancies(service, stamp)));
        for &lease in &waiting {
            for vacancy in vacancies.extract_if(.., |vacancy| services::goes_before(state, vacancy, lease)) {
                board.hold(state, vacancy);
                self.stale.extend(vacancy.nodes());
                self.look_again(now_ms + TIMED_MS);
            }
            let id = lease.id();
            let is_skipped = self.placing.contains_key(&id) || self.held_back(now_ms, id);
            if is_skipped || self.stand_by(now_ms, stamp, state, &mut board, lease) {
                continue;
            }
            if let Some(until) = state.launch_backoff(lease).filter(|until| stamp < *until) {
                self.look_again(now_ms + until.since(stamp).0);
            }
            match self.plan(&mut board, state, lease, stamp) {
                Try::Placed(allocations) => commands.push(self.commit(now_ms, &mut board, state, lease, allocations)),
                Try::Waits(reason) => commands.extend(self.defer(now_ms, state, lease, || reason)),
                Try::NoRoom(ask) => {
                    if board.kept.is_none() && tries < RESERVE_TRIES_MAX {
                        tries += 1;
                        board.kept = self.reserve(now_ms, stamp, state, &board.current.side, &ask);
                    }
                    // Try beyond the first lease, which may need devices that no preemption would free.
                    if asks_left > 0 && request::may_preempt(state, lease) {
                        let first = asks_left == GIVE_WAY_TRIES_MAX;
                        asks_left -= 1;
                        let place = board.beside(id);
                        if place.1.is_none_or(|from| from > stamp) {
                            let give_way = self.preempt(now_ms, stamp, state, place, &ask, first);
                            asks_left = if give_way.is_empty() { asks_left } else { 0 };
                            commands.extend(give_way);
                        }
                    }
                    commands.extend(self.defer(now_ms, state, lease, || {
                        request::waits(state, &board.current.side.picture, &ask)
                    }));
                }
                Try::Kept(reserved) => commands.extend(self.defer(now_ms, state, lease, || reserved)),
            }
        }
        commands.extend(self.report_waits(stamp, state, &waiting));
        let blocked = waiting.iter().any(|lease| !self.placing.contains_key(&lease.id()));
        if blocked && (truncated || board.between_tries == BETWEEN_TRIES_MAX) {
            commands.extend(self.scan_backlog(now_ms, stamp, state, &mut board));
        } else {
            self.backlog = Backlog::default();
        }
        self.current = Some(board.current);
        commands
    }

    /// Records a placement as in flight, and returns its proposal.
    fn commit(
        &mut self,
        now_ms: u64,
        board: &mut Board,
        state: &State,
        lease: &Lease,
        allocations: Vec<Allocation>,
    ) -> Command {
        board.grant(state, lease, &allocations);
        let (lease, epoch) = (lease.id(), lease.epoch.next());
        let flight = Flight {
            epoch,
            allocations: allocations.clone(),
            proposed_ms: now_ms,
            is_standby: false,
        };
        self.placing.insert(lease, flight);
        Command::CommitPlacement {
            lease,
            epoch,
            allocations,
        }
    }

    /// Plans a lease on its reservation, or else on unreserved capacity, or else in a gap before a reservation.
    fn plan<'a>(&self, board: &mut Board, state: &'a State, lease: &'a Lease, stamp: Timestamp) -> Try<'a> {
        if let Some(lease) = request::yields_to(state, lease, stamp) {
            return Try::Waits(Reason::GivesWay { lease });
        }
        if lease.requested.request.is_cpu_only() {
            let flying = self.placing.values().flat_map(|flight| &flight.allocations);
            let planned: Vec<_> = flying.filter(|part| part.devices.is_empty()).collect();
            return request::ready(state, &mut board.limits, lease, stamp)
                .and_then(|ask| cpu_only::place(state, lease, &ask, &planned, stamp))
                .map_or_else(Try::Waits, |found| Try::Placed(vec![found]));
        }
        if let Some(claimed) = state.claim_of(lease.id()) {
            return match state.reservations.get(&claimed) {
                Some(reserved) => self.claim(board, state, reserved, lease, stamp),
                // It ends with its reservation.
                None => Try::Waits(Reason::Reserved {
                    reservation: claimed,
                    from: stamp,
                }),
            };
        }
        let ask = match board.place(state, lease, stamp) {
            Try::NoRoom(ask) if !state.reservations.is_empty() && board.between_tries < BETWEEN_TRIES_MAX => ask,
            tried => return tried,
        };
        board.between_tries += 1;
        let mut picture = Picture::of(state);
        let window = Window {
            from: stamp,
            until: lease.lasts_until(stamp),
        };
        calendar::enter(&mut picture, state, window, stamp);
        grant_flights(&mut picture, state, &self.placing);
        if let Some(kept) = board
            .kept
            .as_ref()
            .filter(|kept| !kept.place.admits(state, lease, stamp))
        {
            picture.grant(kept.place.lease, WHOLE, &kept.place.allocations);
        }
        match find(&picture, None, &ask) {
            Some(allocations) => Try::Placed(allocations),
            None => Try::NoRoom(ask),
        }
    }

    /// Plans a lease on the devices that its tenant has reserved.
    fn claim<'a>(
        &self,
        board: &mut Board,
        state: &'a State,
        reserved: &Booked,
        lease: &'a Lease,
        stamp: Timestamp,
    ) -> Try<'a> {
        let from = reserved.made.window.from;
        if stamp < from {
            return Try::Waits(Reason::Reserved {
                reservation: reserved.made.reservation,
                from,
            });
        }
        let ask = match request::ready(state, &mut board.limits, lease, stamp) {
            Ok(ask) => ask,
            Err(reason) => return Try::Waits(reason),
        };
        let mut picture = Picture::of(state);
        grant_flights(&mut picture, state, &self.placing);
        calendar::only(&mut picture, state, reserved);
        // Unreserved capacity cannot help it, so it gets no backfill hold.
        find(&picture, None, &ask).map_or_else(|| Try::Waits(why(&picture, &ask)), Try::Placed)
    }

    /// Adds new leases to the request mix.
    fn learn(&mut self, state: &State) {
        let first = LeaseId { cell: 0, index: 0 };
        let models = self.current.as_ref().map(|current| current.side.packing.models());
        if let Some(models) = models.filter(|models| **models != self.models) {
            // The model numbering has changed, so start over.
            (self.models, self.mix, self.counted) = (models.to_vec(), Mix::new(), None);
        }
        for (id, lease) in state.leases.iter_from(&self.counted.unwrap_or(first)) {
            if self.counted.is_none_or(|counted| *id > counted) {
                if !lease.requested.request.is_cpu_only() {
                    let request = counted(&self.models, &lease.requested.request, state.milli_of(*id));
                    self.mix.learn(&request, LEASES.remembered_max);
                }
                self.counted = Some(*id);
            }
        }
    }

    /// Computes the backfill hold for a lease that does not fit now.
    fn reserve(&mut self, now_ms: u64, stamp: Timestamp, state: &State, now: &Side, ask: &Demand<'_>) -> Option<Kept> {
        let known = self
            .reserved
            .get(&ask.lease)
            .filter(|(at, _)| now_ms < *at + RESERVE_MS);
        let found = match known {
            Some((_, found)) => found.clone(),
            // It waits for quota, not for devices.
            None if ask.devices_max < ask.request.devices_min => None,
            None => {
                let found = earliest_for(state, &now.picture, ask, stamp);
                self.reserved.insert(ask.lease, (now_ms, found.clone()));
                found
            }
        };
        let place = found?;
        let mut beside = now.clone();
        beside.grant(place.lease, ask.milli, &place.allocations);
        Some(Kept { place, beside })
    }

    /// Frees devices for a waiting lease. Tries preempting spot leases, then migrating or shrinking leases, then
    /// priority preemption if enabled. Unless it is `first`, only spot is tried: the first lease would take whatever
    /// others freed.
    fn preempt(
        &mut self,
        now_ms: u64,
        stamp: Timestamp,
        state: &State,
        (now, starts): (&Side, Option<Timestamp>),
        ask: &Demand<'_>,
        first: bool,
    ) -> Vec<Command> {
        let Some(right) = state.leases.get(&ask.lease).map(|lease| lease.precedence()) else {
            return Vec::new();
        };
        let moves = first && state.cluster.level >= reservation::LEVEL;
        let may = |lease: &Arc<Lease>| {
            let yields = state.yields_after(lease, right).is_some() && (first || lease.precedence().plan == Plan::Spot);
            lease.keeps_placement() && (yields || (moves && !lease.checkpoints.is_empty()))
        };
        let helps = ask.devices_max >= ask.request.devices_min && state.live_leases().any(may);
        if state.cluster.level < LEVEL || !helps {
            return Vec::new();
        }
        let next_ms = self.preempted_ms.map_or(0, |at| at + RESERVE_MS);
        if now_ms < next_ms && self.preempted_ms != Some(now_ms) {
            self.look_again(next_ms);
            return Vec::new();
        }
        self.preempted_ms = Some(now_ms);
        // Leases become preemptible after their minimum runtime, without any change of state.
        self.look_again(now_ms + RESERVE_MS);
        let spot = victims(state, &now.picture, ask, (right, Whom::Spot), stamp);
        let mut give_way = take(state, &spot, ask.lease);
        if give_way.is_empty() && moves {
            give_way = room::make(state, &now.picture, ask, starts, stamp);
        }
        if give_way.is_empty() && first && state.preemption.is_some() {
            let lower = outranked(state, &now.picture, ask, right, stamp);
            give_way = take(state, &lower, ask.lease);
        }
        if !give_way.is_empty() {
            self.reserved.remove(&ask.lease);
        }
        give_way
    }

    fn held_back(&mut self, now_ms: u64, lease: LeaseId) -> bool {
        let until = self
            .refused
            .get(&lease)
            .and_then(|(_, until)| *until)
            .filter(|until| now_ms < *until);
        if let Some(until) = until {
            self.look_again(until);
        }
        until.is_some()
    }

    fn look_again(&mut self, at_ms: u64) {
        self.again_ms = Some(self.again_ms.map_or(at_ms, |before| before.min(at_ms)));
    }

    /// Reports why a lease waits, if the reason has changed. Computing reasons is rate-limited.
    fn defer(&mut self, now_ms: u64, state: &State, lease: &Lease, reason: impl FnOnce() -> Reason) -> Option<Command> {
        let next = self.looked.get(&lease.id()).map(|looked| looked + REASON_MS);
        if let Some(next_ms) = next.filter(|next| now_ms < *next) {
            self.look_again(next_ms);
            return None;
        }
        let Some(left) = self.reasons_left.checked_sub(1) else {
            self.look_again(now_ms + REASONS_NEXT_MS);
            return None;
        };
        self.reasons_left = left;
        self.looked.insert(lease.id(), now_ms);
        let reason = reason().describe(state);
        let lease_id = lease.id();
        (lease.reason.as_ref() != Some(&reason)).then_some(Command::DeferPlacement {
            lease: lease_id,
            reason,
        })
    }
}

/// Records the in-flight placements in a view.
fn grant_flights(picture: &mut Picture, state: &State, placing: &BTreeMap<LeaseId, Flight>) {
    let has_gpus = |flight: &Flight| flight.allocations.iter().any(|part| !part.devices.is_empty());
    for (lease, flight) in placing.iter().filter(|(_, flight)| has_gpus(flight)) {
        picture.grant(*lease, state.milli_of(*lease), &flight.allocations);
    }
}
