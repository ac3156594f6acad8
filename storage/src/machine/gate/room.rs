//! The headroom that a tenant's quota and limits leave for its gated leases.

use std::collections::BTreeMap;

use holdfast_proto::billing::cpu::LEASES_DEFAULT;
use holdfast_proto::id::{ReservationId, TenantId};
use holdfast_proto::limits::DEVICE_MILLI;

use super::Wait;
use crate::machine::State;
use crate::machine::quota::LimitUsage;
use crate::machine::state::Lease;

/// The usage of a tenant's leases, computed once for all its gates.
#[derive(Debug)]
pub struct Room<'a> {
    state: &'a State,
    tenant: &'a TenantId,
    devices: u32,
    by_owner: BTreeMap<&'a str, u32>,
    cpu_only: u32,
    used: LimitUsage,
    /// Reserved GPUs that no lease claims: all of them, and those outside each reservation.
    unclaimed: BTreeMap<Option<ReservationId>, u32>,
    /// The GPUs of each commitment's guests, which yield to a lease that names it.
    guests: BTreeMap<ReservationId, u32>,
}

impl<'a> Room<'a> {
    #[must_use]
    pub fn of(state: &'a State, tenant: &'a TenantId) -> Self {
        Self::with_leases(state, tenant, |lease| state.gate(lease).is_none())
    }

    /// Returns the headroom once all leases that were ever gated, and all array tasks, have ended.
    #[must_use]
    pub fn eventual(state: &'a State, tenant: &'a TenantId) -> Self {
        Self::with_leases(state, tenant, |lease| {
            let fields = state.lease_fields(lease.id());
            !fields.is_gated() && fields.task.is_none()
        })
    }

    fn with_leases(state: &'a State, tenant: &'a TenantId, is_counted: impl Fn(&Lease) -> bool) -> Self {
        // The reservations (`made`) that are active at the current cluster time (`applied.stamp`).
        let open = state
            .reservations_of(tenant)
            .filter(|reserved| reserved.made.window.has(state.applied.stamp));
        let claims = open.map(|reserved| Some(reserved.made.reservation)).chain([None]);
        let mut room = Self {
            state,
            tenant,
            devices: 0,
            by_owner: BTreeMap::new(),
            cpu_only: 0,
            guests: BTreeMap::new(),
            used: state.reserved_by(tenant),
            unclaimed: claims
                .map(|claim| (claim, state.unclaimed(tenant, claim, state.applied.stamp)))
                .collect(),
        };
        let tenant_leases = state.live_leases().filter(|lease| lease.requested.tenant == *tenant);
        tenant_leases
            .filter(|lease| is_counted(lease))
            .for_each(|lease| room.take(lease));
        room
    }

    /// Counts a lease, or one more task of an array.
    pub fn take(&mut self, lease: &Lease) {
        let (state, request) = (self.state, &lease.requested.request);
        let devices = lease.devices.max(request.devices_min);
        self.devices = self.devices.saturating_add(devices);
        if let Some(claimed) = state.claim_of(lease.id()).filter(|_| state.is_guest(lease.id())) {
            *self.guests.entry(claimed).or_default() += devices;
        }
        self.cpu_only += u32::from(request.is_cpu_only());
        if let Some(owner) = state.owner_of(lease.id().index) {
            let held = self.by_owner.entry(owner).or_default();
            *held = held.saturating_add(devices);
        }
        if !state.limits_of(self.tenant).is_empty() {
            self.used.add(&state.used_once_admitted(lease));
        }
    }

    /// Returns the reservation that a lease names, or else the commitment that it would use now.
    pub(in crate::machine) fn claim(&self, lease: &Lease) -> Option<ReservationId> {
        let has_idle = self.unclaimed.get(&None).is_some_and(|idle| *idle > 0);
        let by_default = || self.state.commitment_of(lease, self.state.applied.stamp);
        self.state.claim_of(lease.id()).or_else(|| has_idle.then(by_default)?)
    }

    fn fits_quota(&self, lease: &Lease, claim: Option<ReservationId>) -> bool {
        let quota = self
            .state
            .tenants
            .get(self.tenant)
            .map_or(0, |tenant| tenant.quota.devices_max);
        let reserved = self.unclaimed.get(&claim).copied().unwrap_or(0);
        let guests = self
            .state
            .claim_of(lease.id())
            .and_then(|named| self.guests.get(&named));
        let held = self.devices.saturating_sub(guests.copied().unwrap_or(0));
        quota > 0 && lease.requested.request.devices_min <= quota.saturating_sub(held).saturating_sub(reserved)
    }

    /// Returns the limit that admitting a lease would exceed.
    #[must_use]
    pub fn obstacle(&self, lease: &Lease) -> Option<Wait> {
        let (state, request) = (self.state, &lease.requested.request);
        let owner_left = state.owner_of(lease.id().index).and_then(|owner| {
            let limit = state.membership(self.tenant, owner)?.devices_max?;
            Some(limit.saturating_sub(self.by_owner.get(owner).copied().unwrap_or(0)))
        });
        if owner_left.is_some_and(|left| left < request.devices_min) {
            return Some(Wait::Owner);
        }
        let claim = self.claim(lease);
        let cpu_max = state.current_policy().cpu.leases_max.unwrap_or(LEASES_DEFAULT);
        if (request.is_cpu_only() && self.cpu_only >= cpu_max)
            || state.check_fraction(self.tenant, state.milli_of(lease.id())).is_err()
            || (claim.is_none() && !self.is_within_limits(lease))
        {
            return Some(Wait::Limit);
        }
        (!self.fits_quota(lease, claim)).then_some(Wait::Quota)
    }

    fn is_within_limits(&self, lease: &Lease) -> bool {
        let (state, requested) = (self.state, &lease.requested);
        if state.limits_of(self.tenant).is_empty() {
            return true;
        }
        let (left, request) = (state.left(self.tenant, &self.used, None), &requested.request);
        let models = state.models();
        let accepted = models
            .iter()
            .filter(|model| request.models.is_empty() || request.models.contains(model));
        let whole = state.least_rate(request, requested.terms.plan, requested.tariff, DEVICE_MILLI);
        accepted
            .map(|model| left.of(model))
            .max()
            .is_none_or(|most| request.devices_min <= most)
            && left.pays(state.billed_rate(requested.tariff, self.tenant, whole, state.billed_milli_max(lease)))
    }
}
