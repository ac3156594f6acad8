//! Which leases use a commitment by default.
//!
//! A lease that names no plan is a *guest* of a commitment that has room for it. Unlike a lease that names the
//! reservation, a guest is not bound to it: it continues on demand when the commitment ends or is needed.
//!
//! A reservation record's `made` is the reservation itself, and `cluster.level` is the cluster version.

use std::sync::Arc;

use holdfast_proto::condition::{self, Condition};
use holdfast_proto::device::ModelName;
use holdfast_proto::fields::Fields;
use holdfast_proto::id::{LeaseId, ReservationId, TenantId};
use holdfast_proto::lease::{Plan, ResourceRequest, Terms};
use holdfast_proto::time::{Span, Timestamp};
use holdfast_proto::version::RELEASE_0_4;

use super::calendar::{ReservationRecord, START_MS, may_outlast};
use super::claim::fits_reservation;
use super::state::{Lease, State};

/// What a lease asks for.
type Request<'a> = (&'a ResourceRequest, &'a Terms, &'a [Condition], &'a Fields);

#[doc(hidden)]
impl State {
    /// Whether a lease runs on a commitment, or waits for it, without having named it.
    #[must_use]
    pub fn is_guest(&self, lease: LeaseId) -> bool {
        self.lease_fields(lease).guest == Some(true)
    }

    /// Returns a commitment's guests that are not ending, oldest first.
    pub fn guests(&self, reservation: ReservationId) -> impl Iterator<Item = &Arc<Lease>> {
        self.claimants(reservation)
            .filter(|lease| self.is_guest(lease.id()) && lease.end_reason().is_none())
    }

    /// Counts the GPUs that a commitment's guests would leave to a lease that names it.
    pub(super) fn guest_devices(&self, reservation: Option<ReservationId>) -> u32 {
        let guests = reservation.into_iter().flat_map(|reservation| self.guests(reservation));
        guests.map(|lease| lease.devices).fold(0, u32::saturating_add)
    }

    /// Returns the queued leases that name a reservation.
    pub fn named_waiters(&self, reservation: ReservationId) -> impl Iterator<Item = &Arc<Lease>> {
        self.claimants(reservation)
            .filter(|lease| lease.queue_key().is_some() && !self.is_guest(lease.id()) && self.gate(lease).is_none())
    }

    /// Whether a reservation is a commitment that can have guests now.
    #[must_use]
    pub fn takes_guests(&self, reserved: &ReservationRecord, now: Timestamp) -> bool {
        self.cluster.level >= RELEASE_0_4
            && reserved.made.window.has(now)
            && self.commitment_months(reserved.made.reservation).is_some()
            && !self.is_suspended(reserved.made.reservation)
    }

    /// Returns the commitment that has room for a request now, beside all leases that claim it. Prefers the one that
    /// ends last.
    #[must_use]
    pub fn commitment_for(&self, tenant: &TenantId, request: Request<'_>, now: Timestamp) -> Option<ReservationId> {
        let (resources, terms, conditions, fields) = request;
        let end = now.plus(Span(START_MS)).plus(terms.duration).plus(terms.grace);
        let fits = |reserved: &&Arc<ReservationRecord>| {
            // An elastic lease would be held to the commitment's size.
            let largest = ResourceRequest {
                devices_min: resources.devices_max,
                ..resources.clone()
            };
            self.available_to(reserved).len() >= largest.devices_min as usize
                && self.spans_nodes(reserved.made.reservation, largest.devices_min, fields)
                && fits_reservation(self, reserved, (&largest, conditions), true)
        };
        self.reservations_of(tenant)
            .filter(|reserved| self.may_host(reserved, request, (now, end)))
            .filter(fits)
            .max_by_key(|reserved| reserved.made.window.until)
            .map(|reserved| reserved.made.reservation)
    }

    /// Whether a reservation has `devices` GPUs on the number of nodes, and in the network level, that a request asks for.
    #[must_use]
    pub fn spans_nodes(&self, reservation: ReservationId, devices: u32, fields: &Fields) -> bool {
        let nodes = fields.nodes.filter(|_| self.cluster.level >= RELEASE_0_4);
        self.reservations.get(&reservation).is_none_or(|reserved| {
            let parts = &reserved.made.allocations;
            let splits = |nodes: u32| {
                let each = devices / nodes.max(1);
                parts.iter().filter(|part| part.devices.len() >= each as usize).count() >= nodes as usize
            };
            let is_close = |level| self.most_within(parts, level) >= devices as usize;
            nodes.is_none_or(splits) && fields.within.as_ref().is_none_or(is_close)
        })
    }

    /// Like [`Self::commitment_for`], for a lease that waits, or for the next task of an array.
    #[must_use]
    pub fn commitment_of(&self, lease: &Lease, now: Timestamp) -> Option<ReservationId> {
        self.commitment_for(&lease.requested.tenant, self.request_of(lease), now)
            .filter(|id| {
                self.reservations
                    .get(id)
                    .is_some_and(|reserved| self.may_join(lease, reserved, now))
            })
    }

    /// Whether a lease that is billed on demand could be a commitment's guest, given room.
    #[must_use]
    pub fn may_join(&self, lease: &Lease, reserved: &ReservationRecord, now: Timestamp) -> bool {
        lease.requested.tenant == reserved.made.tenant
            && lease.end_reason().is_none()
            && self.may_host(reserved, self.request_of(lease), (now, self.lasts_until(lease, now)))
    }

    fn request_of<'a>(&'a self, lease: &'a Lease) -> Request<'a> {
        let (id, requested) = (lease.id(), &lease.requested);
        (
            &requested.request,
            &requested.terms,
            self.conditions_of(id),
            self.lease_fields(id),
        )
    }

    fn may_host(&self, reserved: &ReservationRecord, request: Request<'_>, (now, end): (Timestamp, Timestamp)) -> bool {
        let (resources, terms, conditions, fields) = request;
        let until = reserved.made.window.until;
        // A later reservation of its GPUs would cut the lease short.
        let is_free_afterwards = || {
            self.reserved_from(&reserved.made.allocations, until)
                .is_none_or(|from| end <= from)
        };
        terms.plan == Plan::OnDemand
            && fields.on_demand != Some(true)
            && fields.unbilled != Some(true)
            && condition::claimed(conditions).is_none()
            && !resources.is_cpu_only()
            && self.takes_guests(reserved, now)
            && (end <= until || (may_outlast(terms) && is_free_afterwards()))
            && self.has_model(reserved, &resources.models)
    }

    fn has_model(&self, reserved: &ReservationRecord, accepted: &[ModelName]) -> bool {
        accepted.is_empty()
            || self
                .models_reserved(reserved)
                .iter()
                .any(|model| accepted.contains(model))
    }

    /// Returns a tenant's current reservation with an unclaimed GPU of one of these models. No models means any.
    #[must_use]
    pub fn idle_reservation(&self, tenant: &TenantId, models: &[ModelName], now: Timestamp) -> Option<ReservationId> {
        self.reservations_of(tenant)
            .filter(|reserved| reserved.made.window.has(now) && self.has_model(reserved, models))
            .find(|reserved| self.unclaimed_of(reserved) > 0)
            .map(|reserved| reserved.made.reservation)
    }

    /// Returns a reservation whose GPUs are idle while this lease pays for the same model.
    #[must_use]
    pub fn idle_beside(&self, lease: &Lease, now: Timestamp) -> Option<ReservationId> {
        let requested = &lease.requested;
        self.reservations_of(&requested.tenant).next()?;
        let pays = lease.end_reason().is_none() && !requested.request.is_cpu_only() && !self.is_uncharged(lease);
        pays.then(|| self.idle_reservation(&requested.tenant, &self.lease_item(lease).models, now))?
    }
}
