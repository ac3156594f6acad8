//! Which leases are within their tenant's guarantee, which borrow, and when a borrower stops.
//!
//! A guarantee is allotted to whole leases, placed or queued, and each lease stores its share. Only a queued lease with a
//! share reclaims GPUs, and only from leases without one. It keeps its share when it is placed, so leases cannot evict
//! each other in a cycle.

use std::collections::BTreeSet;
use std::sync::Arc;

use holdfast_proto::billing::account::{Cause, Notice};
use holdfast_proto::condition::Condition;
use holdfast_proto::device::ModelName;
use holdfast_proto::fields::Entity;
use holdfast_proto::guarantee::{Gpus, RECLAIM_WAIT_DEFAULT};
use holdfast_proto::id::{LeaseId, TenantId};
use holdfast_proto::lease::{LeaseStatus, Plan, ResourceRequest};
use holdfast_proto::limits::SPOT_RUN_MS_MIN;
use holdfast_proto::time::{Span, Timestamp};

use super::state::{Lease, State};

/// Queued leases of one tenant that may have a share. It bounds the cost of each decision.
const QUEUED_MAX: usize = 1_024;

static NONE: Gpus = Gpus::new();

fn count(gpus: &Gpus, model: &ModelName) -> u32 {
    gpus.get(model).copied().unwrap_or(0)
}

/// Whether `room` has all of `wanted`.
pub(super) fn covers(room: &Gpus, wanted: &Gpus) -> bool {
    wanted.iter().all(|(model, wanted)| *wanted <= count(room, model))
}

#[doc(hidden)]
impl State {
    /// Returns a tenant's guaranteed GPUs.
    #[must_use]
    pub fn guarantees_of(&self, tenant: &TenantId) -> &Gpus {
        self.tenant_fields(tenant).guarantees.as_ref().unwrap_or(&NONE)
    }

    /// Returns a lease's part of its tenant's guarantee. It counts until the lease begins to end.
    #[must_use]
    pub fn guaranteed_share(&self, lease: &Lease) -> &Gpus {
        let share = self.lease_fields(lease.id()).guaranteed.as_ref();
        share.filter(|_| lease.end_reason().is_none()).unwrap_or(&NONE)
    }

    /// Whether a lease is within its tenant's guarantee.
    #[must_use]
    pub fn is_guaranteed(&self, lease: &Lease) -> bool {
        !self.guaranteed_share(lease).is_empty()
    }

    /// Returns the models of which any tenant is guaranteed GPUs.
    pub fn lent_models(&self) -> impl Iterator<Item = &ModelName> {
        self.fields_of(&Entity::Cluster)
            .lenders
            .iter()
            .flatten()
            .map(|(model, _)| model)
    }

    /// Returns the tenants that have a guarantee.
    pub(super) fn lenders(&self) -> BTreeSet<&TenantId> {
        let lenders = self.fields_of(&Entity::Cluster).lenders.iter().flatten();
        lenders.flat_map(|(_, tenants)| tenants).collect()
    }

    /// Keeps the models that need a guarantee or are borrowed.
    pub(super) fn only_lent(&self, mut gpus: Gpus) -> Gpus {
        gpus.retain(|model, _| self.lent_models().any(|lent| lent == model));
        gpus
    }

    /// Whether guarantees apply to a lease. Spot is always preemptible, and a reservation never is.
    fn may_borrow(&self, lease: &Lease) -> bool {
        lease.requested.terms.plan != Plan::Spot
            && lease.end_reason().is_none()
            && self.lent_models().next().is_some()
            && !lease.requested.request.is_cpu_only()
            && self.claim_of(lease.id()).is_none()
    }

    /// Whether a lease may have no more lent GPUs than its share.
    #[must_use]
    pub fn refuses_to_borrow(&self, lease: &Lease) -> bool {
        self.lease_fields(lease.id()).no_borrow == Some(true) && self.may_borrow(lease)
    }

    /// Returns the GPUs that a lease has borrowed.
    #[must_use]
    pub fn borrowed(&self, lease: &Lease) -> Gpus {
        match lease.holds_placement() && self.may_borrow(lease) && !self.is_guaranteed(lease) {
            true => self.only_lent(self.models_in(lease.allocations().iter())),
            false => Gpus::new(),
        }
    }

    /// Returns from when a borrower may be stopped, or `None` if the lease borrows nothing.
    #[must_use]
    pub fn reclaimable_from(&self, lease: &Lease) -> Option<Timestamp> {
        let placement = lease.placement.as_ref().filter(|_| !self.borrowed(lease).is_empty())?;
        Some(placement.granted.plus(Span(SPOT_RUN_MS_MIN)))
    }

    /// Returns how long a tenant's leases wait for a borrower's next checkpoint.
    #[must_use]
    pub fn reclaim_wait(&self, tenant: &TenantId) -> Span {
        self.tenant_fields(tenant)
            .reclaim_wait_ms
            .map_or(RECLAIM_WAIT_DEFAULT, Span)
    }

    /// Returns the warning that a lease's GPUs are being reclaimed.
    #[must_use]
    pub fn reclaim_notice(&self, lease: &Lease) -> Option<Notice> {
        self.notice_of(lease)
            .filter(|notice| notice.cause == Some(Cause::Reclaimed))
    }

    /// Returns the latest time at which a borrower stops for `by`. One that has nothing to save gets no wait.
    #[must_use]
    pub fn reclaim_deadline(&self, lease: &Lease, by: &TenantId, now: Timestamp) -> Timestamp {
        let has_run = matches!(lease.status, LeaseStatus::Active | LeaseStatus::Frozen);
        let saves = lease.requested.workload.checkpoints || self.workspace_of(lease.id()).is_some();
        let wait = if has_run && saves {
            self.reclaim_wait(by)
        } else {
            Span(0)
        };
        let deadline = now.plus(wait).max(self.reclaimable_from(lease).unwrap_or(now));
        self.reclaim_notice(lease)
            .map_or(deadline, |notice| notice.stop.min(deadline))
    }

    /// Whether a borrower stops now for `by`: its deadline has come, or it has saved a checkpoint since its warning.
    #[must_use]
    pub fn is_reclaim_due(&self, lease: &Lease, by: &Lease, now: Timestamp) -> bool {
        let tenant = &by.requested.tenant;
        let deadline = self.reclaim_deadline(lease, tenant, now);
        // The warning may have been for another lease, which has since left the queue.
        let warned = Timestamp(deadline.0.saturating_sub(self.reclaim_wait(tenant).0)).max(by.since);
        let has_saved = self.last_saved(lease).is_some_and(|saved| saved >= warned);
        deadline <= now || (has_saved && self.reclaimable_from(lease) <= Some(now))
    }

    /// Returns when a lease finished writing its newest replicated checkpoint.
    #[must_use]
    pub fn last_saved(&self, lease: &Lease) -> Option<Timestamp> {
        Some(self.checkpoints_of(lease.id())?.list.last()?.taken)
    }

    /// Returns the head of a tenant's queue, by class and then by age.
    fn queued_of<'a>(&'a self, tenant: &'a TenantId) -> impl Iterator<Item = &'a Arc<Lease>> {
        let own = move |class: u16| {
            let keys = self
                .index
                .queues
                .iter_from(&(class, tenant.clone(), LeaseId { cell: 0, index: 0 }));
            keys.map_while(move |(key, ())| (key.0 == class && key.1 == *tenant).then_some(key.2))
        };
        let first = self.index.waiting.first().map(|(key, ())| key.0);
        let classes = std::iter::successors(first, |class| {
            let next = (class.checked_add(1)?, LeaseId { cell: 0, index: 0 });
            self.index.waiting.iter_from(&next).next().map(|(key, ())| key.0)
        });
        classes
            .flat_map(own)
            .take(QUEUED_MAX)
            .filter_map(|id| self.leases.get(&id))
    }

    /// Returns the queued leases that are within their guarantees, in queue order.
    #[must_use]
    pub fn guaranteed_waiters(&self) -> Vec<&Arc<Lease>> {
        let queued = self.lenders().into_iter().flat_map(|tenant| self.queued_of(tenant));
        let mut waiters = Vec::from_iter(queued.filter(|lease| self.is_guaranteed(lease)));
        waiters.sort_by_key(|lease| lease.queue_key());
        waiters
    }

    /// Whether a request could run on this one of its accepted models alone. Admission has checked that for its only one.
    pub(super) fn suits(&self, model: &ModelName, request: &ResourceRequest, conditions: &[Condition]) -> bool {
        let alone = || ResourceRequest {
            models: vec![model.clone()],
            ..request.clone()
        };
        request.models.len() == 1 || self.most_that_fits(&alone(), conditions) >= request.devices_min
    }

    /// Returns the share that a lease needs, if `room` has it: its placement's GPUs, or GPUs of one model that it accepts.
    fn share_within(&self, lease: &Lease, room: &Gpus) -> Option<Gpus> {
        if !self.may_borrow(lease) {
            return None;
        }
        if lease.keeps_placement() {
            let held = self.only_lent(self.models_in(lease.allocations().iter()));
            return Some(held).filter(|held| !held.is_empty() && covers(room, held));
        }
        let request = &lease.requested.request;
        let wanted = if self.refuses_to_borrow(lease) {
            self.most_devices(lease)
        } else {
            lease.devices
        };
        let any = room
            .keys()
            .filter(|model| request.models.is_empty() && !self.is_other(model));
        let model = request.models.iter().chain(any).find(|model| {
            count(room, model) >= request.devices_min && self.suits(model, request, self.conditions_of(lease.id()))
        })?;
        Some(Gpus::from([(
            model.clone(),
            wanted.max(request.devices_min).min(count(room, model)),
        )]))
    }

    /// Divides a tenant's guarantee among its leases, and returns the shares that change.
    ///
    /// A lease keeps its share while that is enough. The rest goes first to leases that cannot borrow, then to running
    /// ones, so that no lease evicts an equal of its own tenant, and then to the queue in order. A lease that is too large
    /// for the rest borrows as a whole, and uses none of it.
    pub(super) fn allot(&self, tenant: &TenantId) -> Vec<(LeaseId, Gpus)> {
        let placed = self
            .placed_leases()
            .filter(|lease| lease.requested.tenant == *tenant && lease.keeps_placement());
        let mut leases = Vec::from_iter(placed.chain(self.queued_of(tenant)));
        leases.sort_by_cached_key(|lease| (!self.is_guaranteed(lease), !self.refuses_to_borrow(lease)));
        let (mut room, mut changes) = (self.guarantees_of(tenant).clone(), Vec::new());
        let mut take = |lease: &Lease, is_limited_to_own: bool| {
            let own = self.guaranteed_share(lease);
            let within_own = own
                .iter()
                .map(|(model, own)| (model.clone(), count(&room, model).min(*own)));
            let share = match is_limited_to_own {
                true => self.share_within(lease, &within_own.collect())?,
                false => self.share_within(lease, &room).unwrap_or_default(),
            };
            for (model, left) in &mut room {
                *left -= count(&share, model);
            }
            changes.extend((share != *own).then(|| (lease.id(), share)));
            Some(())
        };
        leases.retain(|lease| !self.is_guaranteed(lease) || take(lease, true).is_none());
        for lease in leases {
            take(lease, false);
        }
        changes
    }
}
