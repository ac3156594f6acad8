//! Restricts a lease's models and device count to its tenant's remaining limits.
//!
//! This excludes exactly what the state machine would reject, except that a mixed-model gang must fit within the
//! limit of each model.

use std::collections::BTreeMap;

use holdfast_proto::device::ModelName;
use holdfast_proto::displacement::Cause;
use holdfast_proto::id::TenantId;
use holdfast_proto::lease::Plan;
use holdfast_proto::placement::Allocation;
use holdfast_storage::machine::State;
use holdfast_storage::machine::billing::funds::Funds;
use holdfast_storage::machine::quota::{Headroom, LimitUsage};
use holdfast_storage::machine::state::Lease;

use crate::demand::BaseDemand;
use crate::reason::Reason;

/// Tenants' usage and funds during a scheduling pass.
#[derive(Debug, Clone, Default)]
pub(crate) struct Limits {
    used: BTreeMap<TenantId, LimitUsage>,
    funds: BTreeMap<TenantId, Funds>,
    /// How many queued leases are within their guarantees.
    guaranteed: Option<usize>,
}

impl Limits {
    /// Restricts `demand` to the tenant's remaining funds and limits.
    pub(crate) fn narrow(&mut self, state: &State, lease: &Lease, demand: &mut BaseDemand<'_>) -> Result<(), Reason> {
        let requested = &lease.requested;
        let tenant = &requested.tenant;
        let terms = || (requested.terms.plan, requested.tariff, state.billed_milli_max(lease));
        let funds = || {
            let entry = self.funds.entry(tenant.clone());
            entry
                .or_insert_with(|| state.funds_of(tenant, state.applied.stamp))
                .clone()
        };
        if let Some((rate, cause)) = state.affordable_rate(lease, funds) {
            let left = Headroom {
                models: BTreeMap::new(),
                micros_per_hour: Some(rate),
            };
            narrow(state, tenant, &left, terms(), demand).map_err(|_| Reason::Billing(cause))?;
        }
        if let Some(left) = self.guaranteed_only(state, lease) {
            let reason =
                || Reason::everywhere("it does not borrow, and its tenant's guarantee has no room for it".to_owned());
            narrow(state, tenant, &left, terms(), demand).map_err(|_| reason())?;
        }
        if state.limits_of(tenant).is_empty() {
            return Ok(());
        }
        let used = self.used.entry(tenant.clone()).or_insert_with(|| state.used_by(tenant));
        let left = state.left(tenant, used, Some(lease));
        narrow(state, tenant, &left, terms(), demand)
    }

    /// Returns a lease's share of its guarantee, if it must not borrow: by choice, or because it has evicted a borrower
    /// or could take the GPUs of another guaranteed lease. It would be reclaimed at once.
    fn guaranteed_only(&mut self, state: &State, lease: &Lease) -> Option<Headroom> {
        state.lent_models().next()?;
        let share = state.guaranteed_share(lease);
        let is_own = |cause: &Cause| matches!(cause, Cause::Reclaimed(cause) if cause.by == lease.id());
        let is_contended = !share.is_empty()
            && lease.queue_key().is_some()
            && (*self.guaranteed.get_or_insert_with(|| state.guaranteed_waiters().len()) > 1
                || state.displaced.values().any(is_own));
        let limit = |model: &ModelName| (model.clone(), share.get(model).copied().unwrap_or(0));
        (is_contended || state.refuses_to_borrow(lease)).then(|| Headroom {
            models: state.lent_models().map(limit).collect(),
            micros_per_hour: None,
        })
    }

    /// Adds a placement to its tenant's usage.
    pub(crate) fn granted(&mut self, state: &State, lease: &Lease, allocations: &[Allocation]) {
        if let Some(used) = self.used.get_mut(&lease.requested.tenant) {
            used.take(&state.used(lease));
            used.add(&state.used_with(lease, allocations));
        }
    }
}

/// Restricts a request that is not yet a lease to its tenant's remaining limits.
pub(crate) fn narrow_request(
    state: &State,
    tenant: &TenantId,
    plan: Plan,
    billed_milli: u32,
    demand: &mut BaseDemand<'_>,
) -> Result<(), Reason> {
    if state.limits_of(tenant).is_empty() {
        return Ok(());
    }
    let left = state.left(tenant, &state.used_by(tenant), None);
    narrow(state, tenant, &left, (plan, state.cluster.tariff, billed_milli), demand)
}

fn narrow(
    state: &State,
    tenant: &TenantId,
    left: &Headroom,
    (plan, tariff, billed_milli): (Plan, u32, u32),
    demand: &mut BaseDemand<'_>,
) -> Result<(), Reason> {
    let devices_min = demand.request.devices_min;
    if demand.request.is_cpu_only() {
        let price = state.cpu_price(tariff, demand.request).unwrap_or(0);
        return match left.pays(state.billed_rate(tariff, tenant, price, billed_milli)) {
            true => Ok(()),
            false => Err(Reason::Limited {
                tenant: tenant.clone(),
                asked: devices_min,
                models: Vec::new(),
                micros_left: left.micros_per_hour,
            }),
        };
    }
    let rate = |model: &ModelName, devices: u32| {
        let price = state.price(tariff, model, plan).unwrap_or(0);
        state.billed_rate(tariff, tenant, price.saturating_mul(devices.into()), billed_milli)
    };
    let allows = |model: &ModelName, devices: u32| devices <= left.of(model) && left.pays(rate(model, devices));
    let models: Vec<ModelName> = demand
        .models
        .iter()
        .filter(|model| allows(model, devices_min))
        .cloned()
        .collect();
    if models.is_empty() && !demand.models.is_empty() {
        let limited_models = demand.models.iter().filter(|model| left.models.contains_key(*model));
        return Err(Reason::Limited {
            tenant: tenant.clone(),
            asked: devices_min,
            models: limited_models.map(|model| (model.clone(), left.of(model))).collect(),
            micros_left: left.micros_per_hour,
        });
    }
    // Exceed the minimum only as far as every remaining model allows.
    let mut counts = (devices_min..=demand.devices_max).rev();
    let most = counts.find(|devices| models.iter().all(|model| allows(model, *devices)));
    demand.devices_max = most.unwrap_or(demand.devices_max);
    // The first `alike` models tie on price. Count those that remain allowed.
    let tied = demand.models.iter().take(demand.alike);
    demand.alike = tied.filter(|model| models.contains(model)).count().max(1);
    demand.models = models;
    Ok(())
}
