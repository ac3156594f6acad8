//! Gated leases, which are held out of the scheduling queue until their preconditions are met, and their next step.
//!
//! The leader proposes the steps that are due. The state machine recomputes each step before it applies it.
//!
//! Gates are stored with the billing state, in `books.gates`. `Room` is the headroom under a tenant's quota and limits.
#![doc(hidden)]

mod room;

use std::sync::Arc;

use holdfast_proto::billing::account::Cause;
use holdfast_proto::billing::policy::billed_grace;
use holdfast_proto::gate::GateFailure;
use holdfast_proto::id::{Cursor, LeaseId, Name, TenantId};
use holdfast_proto::lease::{EndReason, Plan};
use holdfast_proto::node::NodeStatus;
use holdfast_proto::tariff::amount_micros;
use holdfast_proto::time::{Span, Timestamp};
use holdfast_proto::volume::WorkingCopy;

pub use self::room::Room;
use super::State;
use super::array::{Array, FIRST, Task};
use super::map::Map;
use super::state::Lease;

/// Maximum number of queued tasks per array. More would take quota from the tenant's other leases without starting
/// sooner.
const QUEUED_MAX: usize = 32;

/// Calls `$each!(offset, name)` for every map of [`Gates`]. Offsets are never reused.
macro_rules! gate_maps {
    ($each:ident) => {
        $each!(0, gated);
        $each!(1, arrays);
        $each!(2, tasks);
        $each!(3, members);
        $each!(4, readers);
        $each!(5, ended);
        $each!(6, stored);
    };
}
pub(super) use gate_maps;

/// The part of the state for gated leases and arrays.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Gates {
    pub gated: Map<(TenantId, LeaseId), Gate>,
    pub arrays: Map<LeaseId, Arc<Array>>,
    /// By array, index and lease.
    pub tasks: Map<(LeaseId, u32, LeaseId), Task>,
    /// The array of each run (a submission or rerun of it) and task, and a task's index.
    pub members: Map<LeaseId, (LeaseId, Option<u32>)>,
    /// Pairs of a source lease or array and a live lease that reads its files.
    pub readers: Map<(LeaseId, LeaseId), ()>,
    /// The tasks among the state's ended leases. They have a limit of their own, so that an array evicts no other lease.
    pub ended: Map<Cursor, LeaseId>,
    /// The bytes that each run and task adds to its run's storage meter.
    pub stored: Map<LeaseId, u64>,
}

/// The preconditions that keep a lease out of the queue.
#[derive(Debug, Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub struct Gate {
    /// The log index of its request or its latest task. The lowest gets quota first.
    pub turn: u64,
    /// The dependencies that have not ended, and whether each must succeed.
    pub awaited: Vec<(LeaseId, bool)>,
    /// The first dependency that failed. It is stored here because ended leases are evicted.
    pub(super) failure: Option<GateFailure>,
    /// The size of its request.
    pub(super) bytes: u64,
}

/// A gated lease's next step.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    Wait(Wait),
    /// It enters the queue.
    Admit,
    /// The array's next task enters the queue, with this cap.
    Spawn(Option<u64>),
    End(EndReason, Option<GateFailure>),
}

/// Why a lease stays gated.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Wait {
    Dependency,
    /// It may not start before this time.
    Begin(Timestamp),
    /// Another lease writes this volume, or its last changes are not saved yet.
    Volume(Name),
    /// The tenant's account blocks placement, so queuing the lease would only take quota from others.
    Account(Cause),
    /// The lease's reservation has not begun, so queuing it would only take quota from others.
    Reservation,
    /// The tenant's GPU quota.
    Quota,
    /// The tenant's limit on a model, on hourly spend, on fractions or on leases without GPUs.
    Limit,
    /// Its owner's GPU limit.
    Owner,
    /// The array's live tasks may use the rest of its cap.
    Cap,
    /// The array has reached its limit of running or queued tasks, or has none left to start.
    Tasks,
}

#[doc(hidden)]
impl State {
    /// Returns a lease's gate, while it has one.
    #[must_use]
    pub fn gate(&self, lease: &Lease) -> Option<&Gate> {
        let key = (lease.devices == 0).then(|| (lease.requested.tenant.clone(), lease.id()))?;
        self.books.gates.gated.get(&key)
    }

    /// Returns all gates, by tenant and age.
    pub fn gates(&self) -> impl Iterator<Item = (&Lease, &Gate)> {
        let all = self.books.gates.gated.iter();
        all.filter_map(|((_, id), gate)| Some((&**self.leases.get(id)?, gate)))
    }

    pub(super) fn gates_of<'a>(&'a self, tenant: &'a TenantId) -> impl Iterator<Item = (LeaseId, &'a Gate)> {
        let from = self.books.gates.gated.iter_from(&(tenant.clone(), FIRST));
        from.map_while(move |((owner, id), gate)| (owner == tenant).then_some((*id, gate)))
    }

    /// Resolves a dependency to its lease, name and end reason. An array resolves to its latest run.
    #[must_use]
    pub fn outcome_of(&self, id: LeaseId) -> Option<(LeaseId, Option<&Name>, Option<EndReason>)> {
        if let Some(array) = self.array(id) {
            let label = array.template.requested.label.as_ref();
            return Some((array.run(), label, array.ended.map(|(reason, _)| reason)));
        }
        if let Some(lease) = self.leases.get(&id) {
            let reason = lease.end_reason().filter(|_| lease.status.is_ended());
            return Some((id, lease.requested.label.as_ref(), reason));
        }
        let task = self.task_id(id)?;
        Some((
            id,
            None,
            self.books.gates.tasks.get(&(task.array, task.index, id))?.end_reason,
        ))
    }

    /// Returns a gated lease's next step. `planned` counts its tasks that are not in the state yet; `room` must already
    /// include them.
    #[must_use]
    pub fn gate_step(&self, lease: &Lease, room: &Room<'_>, planned: u32) -> Option<Step> {
        let gate = self.gate(lease).filter(|_| lease.end_reason().is_none())?;
        if gate.failure.is_some() {
            return Some(Step::End(EndReason::NotStarted, gate.failure.clone()));
        }
        if !gate.awaited.is_empty() {
            return Some(Step::Wait(Wait::Dependency));
        }
        let step = match self.array(lease.id()) {
            Some(array) => self.array_step(lease, array, planned),
            None if self.is_repriced(lease) => Step::End(EndReason::NotStarted, Some(GateFailure::TariffChanged)),
            None => Step::Admit,
        };
        if !matches!(step, Step::Admit | Step::Spawn(_)) {
            return Some(step);
        }
        if let Some(begin) = (self.lease_fields(lease.id()).begin).filter(|begin| self.applied.stamp < *begin) {
            return Some(Step::Wait(Wait::Begin(begin)));
        }
        let reserved = self.claim_of(lease.id()).and_then(|id| self.reservations.get(&id));
        // Wait until cluster time (`applied.stamp`) reaches the start of the reservation (`made`).
        if reserved.is_some_and(|reserved| self.applied.stamp < reserved.made.window.from) {
            return Some(Step::Wait(Wait::Reservation));
        }
        let is_free = self.is_uncharged(lease) || room.claim(lease).is_some();
        let wait = self.hold_on(lease, is_free).map(Wait::Account);
        let wait = wait
            .or_else(|| self.busy_volume(lease))
            .or_else(|| room.obstacle(lease));
        Some(wait.map_or(step, Step::Wait))
    }

    /// Whether the currency, or for an array the inclusion of tax, has changed since the request. Funds are checked in
    /// the current currency, and tasks are taxed under the current policy.
    fn is_repriced(&self, lease: &Lease) -> bool {
        let [then, now] = [lease.requested.tariff, self.cluster.tariff];
        self.currency(then) != self.currency(now)
            || (self.array(lease.id()).is_some() && self.policy(then).tax_included != self.policy(now).tax_included)
    }

    fn busy_volume(&self, lease: &Lease) -> Option<Wait> {
        // A dependency's last changes are worth waiting for even on a lost node.
        let is_unsaved = |copy: WorkingCopy| {
            let is_awaited = self.lease_fields(lease.id()).dependencies().any(|id| id == copy.lease);
            self.leases
                .get(&copy.lease)
                .is_none_or(|writer| writer.status.is_ended())
                && (self.can_copy(copy.node) || (is_awaited && self.status_of(copy.node) != NodeStatus::Removed))
        };
        let (mount, _) = self.mounted_by(lease.id()).find(|(mount, volume)| {
            (mount.writable && self.writer_of(*volume).is_some())
                || (mount.snapshot.is_none() && volume.status.dirty.is_some_and(is_unsaved))
        })?;
        Some(Wait::Volume(mount.name.clone()))
    }

    fn array_step(&self, run: &Lease, array: &Array, planned: u32) -> Step {
        let live = array.live.len() as u32 + planned;
        let end = |reason, failure| {
            if live == 0 {
                Step::End(reason, failure)
            } else {
                Step::Wait(Wait::Tasks)
            }
        };
        let cap_left = self.uncommitted(array).filter(|_| !self.is_uncharged(run));
        let costs = cap_left.and_then(|_| self.task_costs(run));
        let is_exhausted = array.run_micros > 0
            && cap_left.is_some_and(|cap_left| cap_left <= costs.map_or(0, |(min_cost, _)| min_cost));
        if array.unstarted() <= planned {
            return match array.succeeded == array.spec().count() {
                true => end(EndReason::Completed, None),
                false => end(
                    if is_exhausted {
                        EndReason::Capped
                    } else {
                        EndReason::Failed
                    },
                    None,
                ),
            };
        }
        if self.is_repriced(run) {
            return end(EndReason::Failed, Some(GateFailure::TariffChanged));
        }
        let queued = self.live_tasks(array).filter(|task| task.queue_key().is_some()).count();
        if queued + planned as usize >= QUEUED_MAX
            || array.spec().running_max.is_some_and(|running_max| live >= running_max)
        {
            return Step::Wait(Wait::Tasks);
        }
        // Each task's cap is its maximum cost, so the array's cap can stop only the last task early.
        match (cap_left, costs) {
            (None, _) => Step::Spawn(None),
            (Some(cap_left), Some((_, max_cost))) if max_cost.saturating_mul(u64::from(planned) + 1) <= cap_left => {
                Step::Spawn(Some(max_cost))
            }
            _ if live > 0 => Step::Wait(Wait::Cap),
            _ if is_exhausted => Step::End(EndReason::Capped, None),
            (cap_left, _) => Step::Spawn(cap_left),
        }
    }

    /// Returns a task's cost at its highest rate: if it stops immediately, and if it runs for its full duration.
    fn task_costs(&self, run: &Lease) -> Option<(u64, u64)> {
        let (request, terms, tariff) = (&run.requested.request, &run.requested.terms, run.requested.tariff);
        let whole = if request.is_cpu_only() {
            self.cpu_price(tariff, request).unwrap_or(0)
        } else {
            // A floating price rises to the on-demand price at most.
            let plan = if self.policy(tariff).spot_floating {
                Plan::OnDemand
            } else {
                terms.plan
            };
            let models = if request.models.is_empty() {
                self.models()
            } else {
                request.models.clone()
            };
            let prices = models.iter().filter_map(|model| self.price(tariff, model, plan));
            prices.max()?.saturating_mul(request.devices_max.into())
        };
        let rate = self.billed_rate(tariff, &run.requested.tenant, whole, self.billed_milli_max(run));
        // A second more covers rounding, so that a task which runs out of time is not reported as capped.
        let cost = |time: Span| {
            let billed = Span(time.0 + billed_grace(terms.grace).0 + 1_000).max(self.policy(tariff).minimum);
            amount_micros(billed, rate).unwrap_or(u64::MAX)
        };
        Some((cost(Span(0)), cost(terms.duration)))
    }
}
