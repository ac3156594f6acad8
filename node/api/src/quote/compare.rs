//! `/v1/quotes/compare`: the same usage on each model under each plan, with every fee.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use axum::extract::State;
use axum::response::Response;
use holdfast_client::wire::lease::{BilledShare, LeaseOrder, NODE_SHARE};
use holdfast_client::wire::options::ComparisonRequest;
use holdfast_client::wire::pricing::{
    CHECKPOINT_BYTES_MAX, CHECKPOINTS_MAX, Comparison, ComparisonOrder, Fees, PlanCost,
};
use holdfast_proto::billing::money::{GB, round, scale, signed, tax};
use holdfast_proto::billing::month::STANDARD_MONTH;
use holdfast_proto::billing::policy::COMMITMENT_MONTHS_MAX;
use holdfast_proto::billing::tax::billed;
use holdfast_proto::checkpoint::{KEPT, RETENTION_DEFAULT, RETENTION_MAX};
use holdfast_proto::device::ModelName;
use holdfast_proto::id::TenantId;
use holdfast_proto::lease::Plan;
use holdfast_proto::limits::{DEVICE_MILLI, REQUEST_MODELS_MAX};
use holdfast_proto::placement::Allocation;
use holdfast_proto::rejection::Rejection;
use holdfast_proto::reservation::{WINDOW_MS_MAX, WINDOW_MS_MIN};
use holdfast_proto::tariff::amount_micros;
use holdfast_proto::time::Span;
use holdfast_storage::machine::state::State as Machine;

use super::cost::{TimeCost, fees, unit_prices};
use super::{check, cost_overflow, models_to_price, quote_failure, within};
use crate::Api;
use crate::auth::{Caller, tenant_of};
use crate::order::alias::Resolved;
use crate::order::{conditions, fields, resources};
use crate::pricing::require_billing;
use crate::problem::Failure;
use crate::read::fresh;

const RESERVATION_DURATIONS_MS: RangeInclusive<u64> = WINDOW_MS_MIN..=WINDOW_MS_MAX;

/// Prices the same usage on each model: on demand, spot, and under each commitment. Nothing is reserved.
#[utoipa::path(post, path = "/v1/quotes/compare", tag = "leases", request_body = ComparisonOrder,
    responses((status = 200, description = "The cost of each plan", body = Comparison)))]
pub(crate) async fn compare(
    State(api): State<Api>,
    caller: Caller,
    Resolved(ComparisonRequest { order, options, .. }): Resolved<ComparisonRequest>,
) -> Result<Response, Failure> {
    let tenant = tenant_of(&caller, order.tenant.clone())?;
    let reading = fresh(&api).await?;
    let state = &reading.state;
    require_billing(state)?;
    let lease = LeaseOrder {
        share_milli: order.share_milli,
        models: order.models.clone(),
        same_model: true,
        grace_ms: order.grace_ms,
        cpu_milli_per_device: options.cpu_milli_per_device.unwrap_or(NODE_SHARE),
        memory_mib_per_device: options.memory_mib_per_device.unwrap_or(NODE_SHARE),
        ..LeaseOrder::new(order.devices, order.duration_ms, Vec::new())
    };
    let compared = comparison(state, tenant, &order, &lease);
    Ok(reading.respond(&compared.map_err(|rejection| quote_failure(state, lease, rejection))?))
}

fn comparison(
    state: &Machine,
    tenant: TenantId,
    order: &ComparisonOrder,
    lease: &LeaseOrder,
) -> Result<Comparison, Rejection> {
    if !state.tenants.contains_key(&tenant) {
        return Err(Rejection::TenantUnknown { tenant });
    }
    check(state, lease)?;
    within("number of models", order.models.len(), 0..=REQUEST_MODELS_MAX)?;
    let retention = order.keep_checkpoints_ms.map_or(RETENTION_DEFAULT, Span);
    within("keep_checkpoints", retention, Span(0)..=RETENTION_MAX)?;
    within("checkpoints", order.checkpoints, 0..=CHECKPOINTS_MAX)?;
    within("checkpoint_bytes", order.checkpoint_bytes, 0..=CHECKPOINT_BYTES_MAX)?;
    let fees = fees(state, &tenant, Span(order.duration_ms), Span(order.grace_ms)).unwrap_or_default();
    let usage = Usage {
        storage_micros: scale(byte_months(order, retention), fees.storage_micros_per_gb_month, GB),
        transfer_micros: scale(copied_bytes(state, order), fees.transfer_micros_per_gb, GB),
        state,
        order,
        lease,
        tenant,
        fees,
    };
    let mut plans = Vec::new();
    let models = models_to_price(state, &usage.tenant, lease)?;
    state.check_tenancy(
        &usage.tenant,
        &resources(lease.clone()),
        &conditions(lease),
        &fields(lease),
    )?;
    for model in &models {
        let single_model = LeaseOrder {
            models: vec![model.clone()],
            ..lease.clone()
        };
        if order.devices == 0 {
            plans.extend(usage.metered(model, Plan::OnDemand).transpose()?);
        } else if models_to_price(state, &usage.tenant, &single_model).is_ok() {
            plans.extend(usage.metered(model, Plan::OnDemand).transpose()?);
            plans.extend(usage.metered(model, Plan::Spot).transpose()?);
            for months in usage.commitment_lengths(model) {
                plans.extend(usage.reserved(model, months).transpose()?);
            }
        }
    }
    if let Some(model) = models.into_iter().next().filter(|_| plans.is_empty()) {
        return Err(Rejection::PriceUnknown { model });
    }
    Ok(Comparison {
        currency: state.currency(state.cluster.tariff).to_owned(),
        tariff: state.cluster.tariff,
        fees: usage.fees,
        plans,
    })
}

/// Returns the storage of evenly spaced checkpoints, of which the newest few are kept, until their retention ends.
fn byte_months(order: &ComparisonOrder, retention: Span) -> u64 {
    let (count, kept) = (u64::from(order.checkpoints), KEPT as u64);
    // Each interval but the first holds the checkpoints written before it.
    let intervals: u64 = (1..=kept).map(|age| count.saturating_sub(age)).sum();
    let held_ms = scale(order.duration_ms, intervals, count) + count.min(kept) * (order.grace_ms + retention.0);
    let byte_ms = u128::from(order.checkpoint_bytes) * u128::from(held_ms);
    u64::try_from(byte_ms / u128::from(STANDARD_MONTH.0)).unwrap_or(u64::MAX)
}

/// Each checkpoint is copied to one other zone, if there is one.
fn copied_bytes(state: &Machine, order: &ComparisonOrder) -> u64 {
    let zones: BTreeSet<_> = state.present_nodes().map(|node| &node.spec.zone).collect();
    let copies = if zones.len() > 1 { order.checkpoints } else { 0 };
    order.checkpoint_bytes.saturating_mul(copies.into())
}

/// The part of a comparison that all models and plans share.
struct Usage<'a> {
    state: &'a Machine,
    order: &'a ComparisonOrder,
    lease: &'a LeaseOrder,
    tenant: TenantId,
    fees: Fees,
    storage_micros: u64,
    transfer_micros: u64,
}

/// `None` if the tariff does not offer the plan.
type Priced = Option<Result<PlanCost, Rejection>>;

impl Usage<'_> {
    fn billed(&self, model: &ModelName) -> RangeInclusive<u32> {
        self.state
            .billed_range(&resources(self.lease.clone()), &conditions(self.lease), Some(model))
    }

    fn metered(&self, model: &ModelName, plan: Plan) -> Priced {
        let (state, order, tariff) = (self.state, self.order, self.state.cluster.tariff);
        let (min_milli, max_milli) = self.billed(model).into_inner();
        let rate = |price: u64, milli| {
            state.billed_rate(
                tariff,
                &self.tenant,
                price.saturating_mul(order.devices.max(1).into()),
                milli,
            )
        };
        let (now, highest) = unit_prices(state, self.lease, model, plan)?;
        let (now, highest) = (rate(now, min_milli), rate(highest, max_milli));
        let time = |rate| TimeCost::of_lease(rate, Span(order.duration_ms), &self.fees);
        let times = time(now).zip(time(highest)).ok_or_else(cost_overflow);
        Some(times.and_then(|times| self.cost(model, (plan, None), (now, highest), times)))
    }

    /// Returns the lengths, in months, of the commitments that cover the usage. Includes `None` if a reservation
    /// without a commitment has its own price.
    fn commitment_lengths(&self, model: &ModelName) -> BTreeSet<Option<u32>> {
        let (state, duration_ms) = (self.state, self.order.duration_ms);
        let needed = u32::try_from(duration_ms.div_ceil(STANDARD_MONTH.0)).unwrap_or(u32::MAX);
        let offered = state.current_policy().commitments.iter();
        let months = offered.map(|term| term.months.max(needed));
        let listed = state.price(state.cluster.tariff, model, Plan::Reserved);
        let plain = (listed.is_some() && RESERVATION_DURATIONS_MS.contains(&duration_ms)).then_some(None);
        let all = months.filter(|months| *months <= COMMITMENT_MONTHS_MAX).map(Some);
        // Only whole GPUs can be reserved.
        all.chain(plain).filter(|_| self.order.share_milli.is_none()).collect()
    }

    fn reserved(&self, model: &ModelName, months: Option<u32>) -> Priced {
        // The rate depends only on the model and the count, so any GPU of the model stands for all.
        let slot = self.state.devices.values().find(|slot| slot.device.model == *model)?;
        let sample = Allocation {
            node: slot.node,
            rank: 0,
            devices: vec![slot.device.id; self.order.devices as usize],
            cpu_milli: 0,
            memory_mib: 0,
        };
        let whole = self.state.reservation_rate(&self.tenant, &[sample], months).ok()?;
        let (min_milli, max_milli) = self.billed(model).into_inner();
        let [rate, highest] = [min_milli, max_milli].map(|milli| scale(whole, milli.into(), DEVICE_MILLI.into()));
        let duration_ms = months.map_or(self.order.duration_ms, |months| STANDARD_MONTH.0 * u64::from(months));
        let time = |rate| {
            let gpu = amount_micros(Span(duration_ms), rate)?;
            Some(TimeCost {
                gpu,
                ..TimeCost::default()
            })
        };
        let times = time(rate).zip(time(highest)).ok_or_else(cost_overflow);
        Some(times.and_then(|times| self.cost(model, (Plan::Reserved, months), (rate, highest), times)))
    }

    fn cost(
        &self,
        model: &ModelName,
        (plan, months): (Plan, Option<u32>),
        (micros_per_hour, most_micros_per_hour): (u64, u64),
        (time, highest): (TimeCost, TimeCost),
    ) -> Result<PlanCost, Rejection> {
        let currency = self.state.currency(self.state.cluster.tariff);
        let lines = |time: TimeCost| [time.sum(), self.storage_micros, self.transfer_micros];
        // An invoice rounds each line, then taxes their sum.
        let invoice = |time| {
            let mut rounded = lines(time).into_iter().map(|line| round(signed(line), currency));
            let net = rounded.try_fold(0_i64, i64::checked_add)?;
            let exact = lines(time).into_iter().fold(0, u64::saturating_add);
            let net = billed(signed(exact), net, currency);
            let tax = tax(net, self.fees.tax_ppm, currency);
            let total = net.checked_add(tax).filter(|total| *total < i64::MAX)?;
            Some((tax.unsigned_abs(), total.unsigned_abs()))
        };
        let ((tax_micros, total_micros), (_, most_micros)) =
            invoice(time).zip(invoice(highest)).ok_or_else(cost_overflow)?;
        Ok(PlanCost {
            model: model.clone(),
            plan,
            months,
            micros_per_hour,
            most_micros_per_hour,
            billed_share: BilledShare::of(&self.billed(model), self.order.share_milli.unwrap_or(DEVICE_MILLI)),
            gpu_micros: time.gpu,
            grace_micros: time.grace,
            minimum_micros: time.minimum,
            storage_micros: self.storage_micros,
            transfer_micros: self.transfer_micros,
            subtotal_micros: lines(time).into_iter().sum(),
            tax_micros,
            total_micros,
            most_micros,
        })
    }
}
