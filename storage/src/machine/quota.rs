//! Tenants' limits on GPU models and hourly spend, and the usage that counts against them.
//!
//! Usage is not stored. It is computed from placements, or from requests while leases wait. Lowering a limit takes
//! nothing from a lease that has been placed, but applies to one that waits for its first placement.

use std::collections::BTreeMap;

use holdfast_proto::billing::money::less;
use holdfast_proto::condition::share_of;
use holdfast_proto::device::ModelName;
use holdfast_proto::id::TenantId;
use holdfast_proto::lease::{Plan, ResourceRequest};
use holdfast_proto::placement::Allocation;
use holdfast_proto::rejection::Rejection;
use holdfast_proto::tenant::Limit;

use super::billing::share::total;
use super::calendar::ReservationRecord;
use super::state::{Lease, State};

/// Usage that counts against a tenant's limits.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LimitUsage {
    /// Devices, by model.
    pub models: BTreeMap<ModelName, u32>,
    /// Hourly spend in micro-units.
    pub micros_per_hour: u64,
}

impl LimitUsage {
    /// Adds `more`, saturating on overflow.
    pub fn add(&mut self, more: &Self) {
        for (model, count) in &more.models {
            let sum = self.models.entry(model.clone()).or_default();
            *sum = sum.saturating_add(*count);
        }
        self.micros_per_hour = self.micros_per_hour.saturating_add(more.micros_per_hour);
    }

    /// Subtracts `other`, saturating at zero.
    pub fn take(&mut self, other: &Self) {
        for (model, count) in &other.models {
            if let Some(sum) = self.models.get_mut(model) {
                *sum = sum.saturating_sub(*count);
            }
        }
        self.micros_per_hour = self.micros_per_hour.saturating_sub(other.micros_per_hour);
    }

    pub(super) fn of(&self, model: &ModelName) -> u32 {
        self.models.get(model).copied().unwrap_or(0)
    }
}

/// The remaining headroom under a tenant's limits.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Headroom {
    /// Devices of each model that is limited.
    pub models: BTreeMap<ModelName, u32>,
    /// Hourly spend in micro-units; `None` if unlimited.
    pub micros_per_hour: Option<u64>,
}

impl Headroom {
    /// Returns how many devices of a model are left.
    #[must_use]
    pub fn of(&self, model: &ModelName) -> u32 {
        self.models.get(model).copied().unwrap_or(u32::MAX)
    }

    /// Whether an hourly rate fits within the remaining spend limit.
    #[must_use]
    pub fn pays(&self, micros_per_hour: u64) -> bool {
        self.micros_per_hour
            .is_none_or(|remaining| micros_per_hour <= remaining)
    }
}

impl State {
    /// Returns a tenant's limits, other than its device quota.
    #[must_use]
    pub fn limits_of(&self, tenant: &TenantId) -> &[Limit] {
        self.limits.get(tenant).map_or(&[], |limits| limits)
    }

    /// Returns the usage of a tenant's live leases and active reservations.
    #[must_use]
    pub fn used_by(&self, tenant: &TenantId) -> LimitUsage {
        let own = self.live_leases().filter(|lease| lease.requested.tenant == *tenant);
        own.fold(self.reserved_by(tenant), |mut sum, lease| {
            sum.add(&self.used(lease));
            sum
        })
    }

    /// Returns the usage of a tenant's active reservations, claimed or not.
    #[must_use]
    pub fn reserved_by(&self, tenant: &TenantId) -> LimitUsage {
        // `applied.stamp` is the cluster time, `made` is the reservation itself, and `has` means "contains".
        let now = self.applied.stamp;
        let open = self
            .reservations_of(tenant)
            .filter(|reserved| reserved.made.window.has(now));
        open.fold(LimitUsage::default(), |mut sum, reserved| {
            sum.add(&LimitUsage {
                models: self.models_in(reserved.made.allocations.iter()),
                micros_per_hour: reserved.made.micros_per_hour,
            });
            sum
        })
    }

    /// Returns the hourly rate for reserving devices: the reserved price if there is one, otherwise the on-demand
    /// price.
    ///
    /// # Errors
    /// [`Rejection::PriceUnknown`] when a model has neither.
    pub fn reserved_rate(&self, allocations: &[Allocation]) -> Result<u64, Rejection> {
        let price = |model: &ModelName, plan| self.price(self.cluster.tariff, model, plan);
        let parts = self
            .billed_reserved(allocations)
            .into_iter()
            .map(|(model, thousandths)| {
                let unit_price = price(&model, Plan::Reserved).or_else(|| price(&model, Plan::OnDemand));
                Ok((unit_price.ok_or(Rejection::PriceUnknown { model })?, thousandths))
            });
        parts.collect::<Result<Vec<_>, _>>().map(total)
    }

    /// Returns how many devices of a model a reservation has.
    #[must_use]
    pub fn reserved_of(&self, reserved: &ReservationRecord, model: &ModelName) -> u64 {
        let models = self.models_in(reserved.made.allocations.iter());
        models.get(model).copied().unwrap_or(0).into()
    }

    /// Returns a lease's usage: that of its last placement, or its request's minimum if it has none. It is zero for a
    /// lease that is gated or claims a reservation.
    #[must_use]
    pub fn used(&self, lease: &Lease) -> LimitUsage {
        match self.gate(lease) {
            Some(_) => LimitUsage::default(),
            None => self.used_once_admitted(lease),
        }
    }

    pub(super) fn used_once_admitted(&self, lease: &Lease) -> LimitUsage {
        if self.claim_of(lease.id()).is_some() {
            return LimitUsage::default();
        }
        let requested = &lease.requested;
        let Some(placement) = &lease.placement else {
            let request = &requested.request;
            // If several models are acceptable, none is counted until placement chooses one and checks its limit.
            let single_model = match request.models.as_slice() {
                [model] => Some((model.clone(), request.devices_min)),
                _ => None,
            };
            let device_thousandths = self.milli_of(lease.id());
            let list_rate = self.least_rate(request, requested.terms.plan, requested.tariff, device_thousandths);
            // `less` applies the tenant's discount to the list rate.
            return LimitUsage {
                models: single_model.into_iter().collect(),
                micros_per_hour: less(list_rate, self.policy(requested.tariff).discount_of(&requested.tenant)),
            };
        };
        let granted = placement.members.iter().map(|member| &member.allocation);
        LimitUsage {
            models: self.models_in(granted),
            micros_per_hour: placement.micros_per_hour,
        }
    }

    /// Returns the usage that a lease would have with these allocations.
    #[must_use]
    pub fn used_with(&self, lease: &Lease, allocations: &[Allocation]) -> LimitUsage {
        LimitUsage {
            micros_per_hour: self.lease_rate(lease, allocations),
            models: self.models_in(allocations.iter()),
        }
    }

    pub(super) fn models_in<'a>(&self, allocations: impl Iterator<Item = &'a Allocation>) -> BTreeMap<ModelName, u32> {
        let mut models: BTreeMap<ModelName, u32> = BTreeMap::new();
        let devices = allocations.flat_map(|allocation| &allocation.devices);
        for slot in devices.filter_map(|device| self.devices.get(device)) {
            *models.entry(slot.device.model.clone()).or_default() += 1;
        }
        models
    }

    /// Returns a request's lowest possible hourly rate: the minimum device count, on the cheapest accepted model.
    /// `device_thousandths` is the requested share of each device. The rate is zero if no accepted model has a price,
    /// because billing treats such a model as free.
    #[must_use]
    pub fn least_rate(&self, request: &ResourceRequest, plan: Plan, tariff: u32, device_thousandths: u16) -> u64 {
        if request.is_cpu_only() {
            return self.cpu_price(tariff, request).unwrap_or(0);
        }
        let accepts = |model: &&ModelName| request.models.is_empty() || request.models.contains(model);
        let present = self.models();
        let prices = present
            .iter()
            .filter(accepts)
            .filter_map(|model| self.price(tariff, model, plan));
        let whole = prices.min().unwrap_or(0).saturating_mul(request.devices_min.into());
        share_of(whole, device_thousandths)
    }

    /// Returns the headroom left for `lease`, or for a new lease, given the tenant's total usage `used`.
    #[must_use]
    pub fn left(&self, tenant: &TenantId, used: &LimitUsage, lease: Option<&Lease>) -> Headroom {
        let own = lease.map(|lease| self.used(lease)).unwrap_or_default();
        let mut others = used.clone();
        others.take(&own);
        // A placed lease keeps its current usage even if the limit has been lowered.
        let guaranteed = match lease.is_some_and(|lease| lease.placement.is_some()) {
            true => own,
            false => LimitUsage::default(),
        };
        let mut headroom = Headroom {
            models: BTreeMap::new(),
            micros_per_hour: None,
        };
        for limit in self.limits_of(tenant) {
            match limit {
                Limit::Model(limit) => {
                    let free = limit.devices_max.saturating_sub(others.of(&limit.model));
                    headroom
                        .models
                        .insert(limit.model.clone(), free.max(guaranteed.of(&limit.model)));
                }
                Limit::Spend(limit) => {
                    let free = |limit_micros: u64| {
                        limit_micros
                            .saturating_sub(others.micros_per_hour)
                            .max(guaranteed.micros_per_hour)
                    };
                    headroom.micros_per_hour = limit.micros_per_hour_max.map(free);
                }
                // Checked per lease, when it is requested.
                Limit::Priority(_) => {}
            }
        }
        headroom
    }
}

released_names!(machine::quota);
