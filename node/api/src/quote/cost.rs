//! Applies the policy's fees to a rate, itemized as in the ledger.

use holdfast_client::wire::lease::LeaseOrder;
use holdfast_client::wire::pricing::Fees;
use holdfast_proto::billing::policy::FREE_GRACE;
use holdfast_proto::device::ModelName;
use holdfast_proto::id::TenantId;
use holdfast_proto::lease::Plan;
use holdfast_proto::tariff::amount_micros;
use holdfast_proto::time::Span;
use holdfast_proto::version::ACCOUNTING;
use holdfast_storage::machine::state::State as Machine;

use crate::order::resources;

/// Returns a tenant's terms for a lease with this duration and grace period; `None` below the cluster version that has fees.
pub(crate) fn fees(state: &Machine, tenant: &TenantId, duration: Span, grace: Span) -> Option<Fees> {
    let policy = state.current_policy();
    // The free part of the grace period never exceeds the billed time. Below the minimum charge, that makes no
    // difference.
    let free = if state.cluster.level >= ACCOUNTING && duration.0.saturating_add(grace.0) > policy.minimum.0 {
        FREE_GRACE.min(duration)
    } else {
        FREE_GRACE
    };
    // No fees apply until the cluster version (`level`) supports billing and the ledger (`books`) has an open month.
    state.books.month().map(|_| Fees {
        discount_ppm: policy.discount_of(tenant),
        minimum_ms: policy.minimum.0,
        billed_grace_ms: grace.0.saturating_sub(free.0),
        storage_micros_per_gb_month: policy.storage_micros_per_gb_month,
        transfer_micros_per_gb: policy.transfer_micros_per_gb,
        tax_name: policy.tax_name.clone(),
        tax_ppm: policy.tax_rate(tenant).added_ppm(),
        included_tax_ppm: if policy.tax_included { policy.tax_of(tenant) } else { 0 },
    })
}

/// Returns the highest price that a lease can be charged for one GPU. A floating spot price can rise to the on-demand
/// price.
fn highest_price(state: &Machine, model: &ModelName, plan: Plan) -> Option<u64> {
    let price = |plan| state.price(state.cluster.tariff, model, plan);
    let floats = plan == Plan::Spot && state.current_policy().spot_floating;
    price(Plan::OnDemand).filter(|_| floats).or_else(|| price(plan))
}

/// Returns the current and the highest price of one GPU, or of the whole request if it is CPU-only.
pub(super) fn unit_prices(state: &Machine, order: &LeaseOrder, model: &ModelName, plan: Plan) -> Option<(u64, u64)> {
    let tariff = state.cluster.tariff;
    if order.devices == 0 {
        let price = state.cpu_price(tariff, &resources(order.clone()));
        return price.zip(price);
    }
    state.price(tariff, model, plan).zip(highest_price(state, model, plan))
}

/// The charges for GPU time.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct TimeCost {
    pub gpu: u64,
    pub grace: u64,
    pub minimum: u64,
}

impl TimeCost {
    /// Prices a lease that runs for `duration` and then uses its whole grace period. `None` on overflow.
    pub(super) fn of_lease(micros_per_hour: u64, duration: Span, fees: &Fees) -> Option<Self> {
        let billed = duration.0.checked_add(fees.billed_grace_ms)?;
        Some(Self {
            gpu: amount_micros(duration, micros_per_hour)?,
            grace: amount_micros(Span(fees.billed_grace_ms), micros_per_hour)?,
            minimum: amount_micros(Span(fees.minimum_ms.saturating_sub(billed)), micros_per_hour)?,
        })
    }

    pub(super) fn sum(self) -> u64 {
        self.gpu.saturating_add(self.grace).saturating_add(self.minimum)
    }
}
