//! `/v1/quotes`: prices a lease request, or explains why it can never fit.
//!
//! The quoted rate matches the billed rate, because a lease keeps the tariff under which it was requested.

pub(crate) mod compare;
pub(crate) mod cost;
pub(crate) mod renewal;

use std::collections::BTreeMap;
use std::fmt::Display;
use std::ops::RangeInclusive;

use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use holdfast_client::history::describe_condition;
use holdfast_client::wire::lease::{BilledShare, CPU_MODEL, LeaseOrder, Offer, Quote};
use holdfast_client::wire::options::LeaseRequest;
use holdfast_client::wire::pricing::Fees;
use holdfast_proto::billing::money::{round, signed, tax};
use holdfast_proto::billing::policy::billed_grace;
use holdfast_proto::condition::{Condition, claimed, milli, only};
use holdfast_proto::device::Grade;
use holdfast_proto::id::{LeaseId, Name, TenantId};
use holdfast_proto::label::Label;
use holdfast_proto::lease::{Plan, ResourceRequest};
use holdfast_proto::limits::{DEVICE_MILLI, LEASE_DEVICES_MAX, LEASE_DURATION_MS_MAX, LEASE_DURATION_MS_MIN};
use holdfast_proto::rejection::Rejection;
use holdfast_proto::tariff::{affordable, amount_micros};
use holdfast_proto::time::{Span, Timestamp};
use holdfast_proto::version::WORKSPACES;
use holdfast_scheduler::power;
use holdfast_scheduler::request::default_models;
use holdfast_storage::machine::state::State as Machine;

use self::cost::{TimeCost, fees, unit_prices};
use crate::auth::{Caller, tenant_of};
use crate::order::alias::Resolved;
use crate::order::claim::{billed_plan, claim_with, has_commitment};
use crate::order::plan::{self, Planned};
use crate::order::{conditions, fields, resources};
use crate::pricing::require_billing;
use crate::problem::Failure;
use crate::read::fresh;
use crate::{Api, gate};

/// An ID that matches no lease, so that every existing allocation counts as occupied.
const NO_LEASE: LeaseId = LeaseId {
    cell: u32::MAX,
    index: u64::MAX,
};

/// Maximum node labels listed in an error.
const LABELS_LISTED_MAX: usize = 16;

/// Prices a lease request without reserving anything.
#[utoipa::path(post, path = "/v1/quotes", tag = "leases", request_body = LeaseOrder,
    responses((status = 200, description = "Price quote", body = Quote)))]
pub async fn quote(api: State<Api>, caller: Caller, order: Resolved<LeaseOrder>) -> Result<Response, Failure> {
    quote_with_options(api, caller, Planned(order.with_default_options(), true)).await
}

pub(crate) async fn quote_with_options(
    State(api): State<Api>,
    caller: Caller,
    Planned(LeaseRequest { mut order, options, .. }, names_plan): Planned<LeaseRequest>,
) -> Result<Response, Failure> {
    require_billed(options.unbilled)?;
    let tenant = tenant_of(&caller, order.tenant.take())?;
    let mut option_fields = gate::admit(&api, &caller, None, &tenant, &options).await?;
    let reading = fresh(&api).await?;
    if order.spot_ceiling_micros.is_some() {
        require_billing(&reading.state)?;
    }
    crate::volume::take_mounts(
        &reading.state,
        &tenant,
        reading.state.user_of(caller.token),
        &mut order,
        crate::volume::copied_root(&options),
    )?;
    option_fields.merge(&plan::fields(&reading.state, &order, names_plan));
    let is_guest = claim_with(&reading.state, &tenant, &mut order, &option_fields, reading.now);
    // A gated lease's quote is an upper bound: it uses a commitment too, if that has room when its gate opens.
    let may_join = option_fields.is_gated() && order.plan == Plan::OnDemand && !names_plan;
    let will_join = may_join && has_commitment(&reading.state, &tenant, &order, &option_fields, reading.now);
    let idle = (order.reservation.is_none() && order.devices > 0 && !may_join)
        .then(|| reading.state.idle_reservation(&tenant, &order.models, reading.now));
    order.tenant = Some(tenant);
    check_rack_power(&reading.state, &resources(order.clone()), &conditions(&order))?;
    let reservation = order.reservation;
    if is_guest {
        price_beyond_commitment(&reading.state, &mut order, reading.now);
    }
    let mut quote = price_tasks(
        &reading.state,
        order,
        option_fields.array.map_or(1, |spec| spec.count()),
    )?;
    (quote.reservation, quote.guest, quote.idle_reservation) = (reservation, is_guest || will_join, idle.flatten());
    let mut response = (StatusCode::OK, axum::Json(&quote)).into_response();
    reading.add_headers(&mut response);
    Ok(response)
}

pub(crate) fn require_billed(unbilled: Option<bool>) -> Result<(), Failure> {
    match unbilled {
        Some(true) => Err(Failure::bad_request("an unbilled lease has no price to quote")),
        _ => Ok(()),
    }
}

/// Prices `tasks` identical leases under one spending cap. Hourly rates remain per lease.
pub(crate) fn price_tasks(state: &Machine, order: LeaseOrder, tasks: u32) -> Result<Quote, Failure> {
    let cap = order.cap_micros.unwrap_or(u64::MAX);
    let mut quote = price(state, &order).map_err(|rejection| quote_failure(state, order, rejection))?;
    for offer in &mut quote.offers {
        for total in [
            &mut offer.total_micros,
            &mut offer.grace_micros,
            &mut offer.minimum_micros,
            &mut offer.most_micros,
        ] {
            *total = total
                .checked_mul(tasks.into())
                .ok_or_else(|| Failure::rejected(cost_overflow(), None))?;
        }
    }
    quote.most_micros = quote.most_micros.saturating_mul(tasks.into()).min(cap);
    let tax_ppm = quote.fees.as_ref().map_or(0, |fees| fees.tax_ppm);
    quote.tax_micros = tax_on(quote.most_micros, tax_ppm, &quote.currency);
    Ok(quote)
}

/// Reduces the order of a guest that begins at `from` to the time after its commitment's end, if it has any.
fn price_beyond_commitment(state: &Machine, order: &mut LeaseOrder, from: Timestamp) {
    let reserved = order.reservation.and_then(|id| state.reservations.get(&id));
    let end = from.plus(Span(order.duration_ms));
    if let Some(until) = reserved
        .map(|reserved| reserved.made.window.until)
        .filter(|until| *until < end)
    {
        (order.reservation, order.duration_ms) = (None, end.since(until.max(from)).0);
    }
}

/// Rejects a request for which there are enough GPUs but not enough rack power.
pub fn check_rack_power(state: &Machine, request: &ResourceRequest, conditions: &[Condition]) -> Result<(), Failure> {
    let asked = request.devices_min;
    match power::max_devices(state, request, conditions) {
        Some(most) if most < asked && state.most_that_fits(request, conditions) >= asked => {
            let failure = Failure::rejected(Rejection::CannotFit { asked, most }, None);
            Err(failure.append_detail("; more GPUs would exceed the rack power limits"))
        }
        _ => Ok(()),
    }
}

/// Builds the error for a request that has no price or can never fit.
pub fn quote_failure(state: &Machine, order: LeaseOrder, rejection: Rejection) -> Failure {
    let conditions = conditions(&order);
    let failure = Failure::rejected(rejection, None);
    explain_constraints(state, &resources(order), &conditions, failure)
}

/// Adds the limiting constraints to a `CannotFit` error. Other errors pass through.
pub fn explain_constraints(
    state: &Machine,
    request: &ResourceRequest,
    conditions: &[Condition],
    failure: Failure,
) -> Failure {
    match failure.problem().rejection {
        Some(Rejection::CannotFit { most, .. }) => failure
            .prepend_detail(&unknown_zones(state, request))
            .append_detail(&constraint_hint(state, request, conditions, most)),
        _ => failure,
    }
}

/// Returns a clause for each requested zone that no node is in.
fn unknown_zones(state: &Machine, request: &ResourceRequest) -> String {
    let is_known = |zone: &Name| state.nodes.values().any(|node| node.spec.zone == *zone);
    let unknown = request.zones.iter().filter(|zone| !is_known(zone));
    unknown.map(|zone| format!("there is no zone {zone}; ")).collect()
}

/// A copy of a request whose constraints can be relaxed.
type Candidate = (ResourceRequest, Vec<Condition>);

/// One placement constraint of a request.
struct Constraint {
    name: String,
    /// Describes what the cluster offers instead, if that is useful.
    available: fn(&Machine) -> Option<String>,
    relax: fn(&mut Candidate),
}

/// Lists the constraints that a request sets.
fn constraints_of(request: &ResourceRequest, conditions: &[Condition]) -> Vec<Constraint> {
    let names = |names: &[Name]| names.iter().map(Name::as_str).collect::<Vec<_>>().join(" or ");
    let (cpu, memory) = (request.cpu_milli_per_device, request.memory_mib_per_device);
    let constraint = |is_set: bool, name: String, relax: fn(&mut Candidate)| {
        let available: fn(&Machine) -> Option<String> = |_| None;
        is_set.then_some(Constraint { name, available, relax })
    };
    let own = [
        constraint(
            !request.zones.is_empty(),
            format!("zone {}", names(&request.zones)),
            |(relaxed, _)| relaxed.zones.clear(),
        ),
        constraint(
            !request.models.is_empty(),
            format!("model {}", names(&request.models)),
            |(relaxed, _)| relaxed.models.clear(),
        ),
        constraint(request.single_node, "all on one node".to_owned(), |(relaxed, _)| {
            relaxed.single_node = false
        }),
        constraint(request.same_model, "all of one model".to_owned(), |(relaxed, _)| {
            relaxed.same_model = false
        }),
        constraint(cpu > 0, format!("{cpu}m CPU per GPU"), |(relaxed, _)| {
            relaxed.cpu_milli_per_device = 0
        }),
        constraint(memory > 0, format!("{memory} MiB of memory per GPU"), |(relaxed, _)| {
            relaxed.memory_mib_per_device = 0
        }),
    ];
    let conditions = conditions.iter().filter_map(|condition| {
        let name = describe_condition(condition);
        Some(match condition {
            Condition::Only(_) => Constraint {
                name,
                available: |state| Some(describe_best_gpus(state)),
                relax: |(_, relaxed)| relaxed.retain(|one| !matches!(one, Condition::Only(_))),
            },
            Condition::Labelled(_) => Constraint {
                name,
                available: |state| Some(describe_labels(state)),
                relax: |(_, relaxed)| relaxed.retain(|one| !matches!(one, Condition::Labelled(_))),
            },
            _ => return None,
        })
    });
    own.into_iter().flatten().chain(conditions).collect()
}

/// Reports how many GPUs would fit with each constraint relaxed. If no single one helps and nothing fits, reports a
/// minimal set of conflicting constraints.
fn constraint_hint(state: &Machine, request: &ResourceRequest, conditions: &[Condition], most: u32) -> String {
    if let Some(reserved) = claimed(conditions).and_then(|claimed| state.reservations.get(&claimed)) {
        // `made` is the reservation itself, with its current allocations.
        let made = &reserved.made;
        let devices: usize = made.allocations.iter().map(|part| part.devices.len()).sum();
        return format!("; {} has {devices} GPUs", made.reservation);
    }
    if let Some(absent) = missing_device(state, conditions) {
        return format!("; {absent}");
    }
    let constraints = constraints_of(request, conditions);
    let mut candidate = (request.clone(), conditions.to_vec());
    let without = |candidate: &Candidate, constraint: &Constraint| {
        let mut relaxed = candidate.clone();
        (constraint.relax)(&mut relaxed);
        (state.most_that_fits(&relaxed.0, &relaxed.1), relaxed)
    };
    let hints = constraints.iter().filter_map(|constraint| {
        let (fits, _) = without(&candidate, constraint);
        let note = (constraint.available)(state).map_or(String::new(), |text| format!(" ({text})"));
        (fits > most).then(|| format!("{fits} would fit without \"{}\"{note}", constraint.name))
    });
    let hints: Vec<String> = hints.collect();
    if !hints.is_empty() {
        return format!("; {}", hints.join(", "));
    }
    if most > 0 {
        return String::new();
    }
    // Drop each constraint without which there is still no fit. The rest form a minimal conflict.
    let mut conflicting = Vec::new();
    for constraint in &constraints {
        match without(&candidate, constraint) {
            (0, relaxed) => candidate = relaxed,
            _ => conflicting.push(format!("\"{}\"", constraint.name)),
        }
    }
    match conflicting.is_empty() {
        true => String::new(),
        false => format!("; no node satisfies {}", conflicting.join(" and ")),
    }
}

/// Describes a requested device ID or kind that the cluster lacks.
fn missing_device(state: &Machine, conditions: &[Condition]) -> Option<String> {
    let only = only(conditions)?;
    if let Some(device) = only.devices.iter().find(|device| state.devices.get(device).is_none()) {
        return Some(format!("the cluster has no device {device}"));
    }
    let kind = only.kind?;
    let exists = state.devices.values().any(|slot| slot.device.traits().kind == kind);
    (!exists).then(|| format!("the cluster has no {}", format!("{kind:?}").to_lowercase()))
}

/// Lists the cluster's node labels with their node counts.
fn describe_labels(state: &Machine) -> String {
    let mut nodes: BTreeMap<&Label, u32> = BTreeMap::new();
    for label in state.labels.values().flat_map(|labels| labels.iter()) {
        *nodes.entry(label).or_default() += 1;
    }
    let counts = nodes.iter().take(LABELS_LISTED_MAX).map(|(label, count)| match count {
        1 => format!("1 node has {label}"),
        count => format!("{count} nodes have {label}"),
    });
    match counts.collect::<Vec<_>>() {
        counts if counts.is_empty() => "no node has labels".to_owned(),
        counts => counts.join(", "),
    }
}

/// Describes the cluster's largest GPU memory and highest compute capability.
fn describe_best_gpus(state: &Machine) -> String {
    let traits = || state.devices.values().map(|slot| slot.device.traits());
    let memory = traits().map(|traits| traits.memory_mib).max().unwrap_or(0);
    let capability = traits().map(|traits| traits.compute_capability).max().unwrap_or(0);
    let (major, minor) = (capability / 10, capability % 10);
    format!("the cluster's GPUs have at most {memory} MiB and compute capability {major}.{minor}")
}

/// Prices a request under the current tariff, for each acceptable model in the cluster.
///
/// Uses the discount and tax of the request's tenant, or of `default` if it names none.
pub fn price(state: &Machine, order: &LeaseOrder) -> Result<Quote, Rejection> {
    check(state, order)?;
    let tenant = order.tenant.clone();
    let tenant = tenant.unwrap_or_else(|| "default".parse().expect("a valid name"));
    let fees = fees(state, &tenant, Span(order.duration_ms), Span(order.grace_ms));
    let quote = price_models(state, &tenant, order, &models_to_price(state, &tenant, order)?, fees)?;
    state.check_tenancy(&tenant, &resources(order.clone()), &conditions(order), &fields(order))?;
    Ok(quote)
}

fn price_models(
    state: &Machine,
    tenant: &TenantId,
    order: &LeaseOrder,
    models: &[Name],
    fees: Option<Fees>,
) -> Result<Quote, Rejection> {
    let terms = fees.clone().unwrap_or_default();
    let offers = models
        .iter()
        .map(|model| offer(state, tenant, &terms, order, model))
        .collect::<Result<Vec<_>, _>>()?;
    let highest = offers.iter().map(|offer| offer.most_micros).max().unwrap_or(0);
    let most_micros = order.cap_micros.map_or(highest, |cap| cap.min(highest));
    let currency = state.currency(state.cluster.tariff);
    Ok(Quote {
        currency: currency.to_owned(),
        tariff: state.cluster.tariff,
        offers,
        most_micros,
        tax_micros: tax_on(most_micros, terms.tax_ppm, currency),
        fees,
        reservation: order.reservation,
        overage: order.reservation.is_none() && billed_plan(state, order.plan) != order.plan,
        guest: false,
        idle_reservation: None,
    })
}

/// Returns the tax on an invoice that has only this amount.
pub(crate) fn tax_on(micros: u64, tax_ppm: u32, currency: &str) -> u64 {
    tax(round(signed(micros), currency), tax_ppm, currency).unsigned_abs()
}

fn out_of_range(field: &str, given: impl Display, allowed: impl Into<String>) -> Rejection {
    Rejection::OutOfRange {
        field: field.to_owned(),
        given: given.to_string(),
        allowed: allowed.into(),
    }
}

/// Rejects an out-of-range value with the same error as the state machine.
pub(crate) fn within<T: PartialOrd + Display>(
    field: &str,
    given: T,
    range: RangeInclusive<T>,
) -> Result<(), Rejection> {
    match range.contains(&given) {
        true => Ok(()),
        false => Err(out_of_range(
            field,
            given,
            format!("{} to {}", range.start(), range.end()),
        )),
    }
}

fn cost_overflow() -> Rejection {
    out_of_range(
        "cost",
        "too large to represent",
        "lower; request fewer GPUs or a shorter duration",
    )
}

/// Validates the request fields that affect the price.
fn check(state: &Machine, order: &LeaseOrder) -> Result<(), Rejection> {
    // Whether a request may have no GPUs depends on the cluster version (`level`).
    if order.devices > 0 || state.cluster.level < WORKSPACES {
        within("devices", order.devices, 1..=LEASE_DEVICES_MAX)?;
    }
    if !(LEASE_DURATION_MS_MIN..=LEASE_DURATION_MS_MAX).contains(&order.duration_ms) {
        let allowed = format!("{} to {}", Span(LEASE_DURATION_MS_MIN), Span(LEASE_DURATION_MS_MAX));
        return Err(out_of_range("duration", order.duration_ms, allowed));
    }
    if let Some(milli) = order.share_milli {
        within("share in thousandths of a device", milli, 1..=DEVICE_MILLI - 1)?;
        if order.devices_max.unwrap_or(order.devices) != 1 {
            return Err(out_of_range("devices of which a share is asked", order.devices, "1"));
        }
    }
    if let Some(ceiling) = order.spot_ceiling_micros.filter(|_| order.plan != Plan::Spot) {
        return Err(out_of_range("price ceiling", ceiling, "absent unless the plan is spot"));
    }
    // The billing state (`books`) has an open month only once the cluster version supports billing.
    match state.books.month() {
        Some(_) => within(
            "grace",
            Span(order.grace_ms),
            Span(0)..=state.current_policy().grace_max,
        ),
        None => Ok(()),
    }
}

/// Returns the models to price, or a rejection if the request can never fit.
fn models_to_price(state: &Machine, tenant: &TenantId, order: &LeaseOrder) -> Result<Vec<Name>, Rejection> {
    let (request, conditions, present) = (resources(order.clone()), conditions(order), state.models());
    if request.is_cpu_only() {
        state.check_cpu_only(tenant, (&request, &conditions), order.plan, &fields(order))?;
        return Ok(vec![CPU_MODEL.parse().expect("a valid name")]);
    }
    let mut models = order.models.clone();
    if models.is_empty() {
        models = default_models(state, &conditions);
        let plan = billed_plan(state, order.plan);
        let priced = |model: &Name| state.price(state.cluster.tariff, model, plan).is_some();
        if models.iter().any(priced) {
            models.retain(priced);
        }
    }
    models.retain(|model| present.contains(model));
    if models.is_empty() {
        let asked = order.models.clone();
        return Err(Rejection::ModelUnknown { asked, present });
    }
    let (asked, most) = (order.devices, state.most_that_fits(&request, &conditions));
    if most < asked {
        return Err(Rejection::CannotFit { asked, most });
    }
    if order.rdma {
        state.check_fabric(&request, &conditions)?;
    }
    if let Some(nodes) = order.nodes {
        state.check_node_count(&request, &conditions, nodes)?;
    }
    Ok(models)
}

fn offer(
    state: &Machine,
    tenant: &TenantId,
    fees: &Fees,
    order: &LeaseOrder,
    model: &Name,
) -> Result<Offer, Rejection> {
    let (tariff, plan) = (state.cluster.tariff, billed_plan(state, order.plan));
    let prices = unit_prices(state, order, model, plan);
    let (price, highest) = prices.ok_or_else(|| Rejection::PriceUnknown { model: model.clone() })?;
    let highest = highest.min(order.spot_ceiling_micros.unwrap_or(highest));
    let conditions = conditions(order);
    let (milli, billed) = (
        milli(&conditions),
        state.billed_range(&resources(order.clone()), &conditions, Some(model)),
    );
    // An elastic lease is priced at its maximum size.
    let devices = order.devices_max.unwrap_or(order.devices).max(1);
    let priced = |price: u64, billed_milli: u32| {
        // Reserved GPUs are billed to the reservation, not the lease.
        let whole = order
            .reservation
            .map_or(price.checked_mul(devices.into()), |_| Some(0))?;
        let rate = state.billed_rate(tariff, tenant, whole, billed_milli);
        Some((rate, TimeCost::of_lease(rate, Span(order.duration_ms), fees)?))
    };
    let ((micros_per_hour, time), (most_micros_per_hour, most)) = priced(price, *billed.start())
        .zip(priced(highest, *billed.end()))
        .ok_or_else(cost_overflow)?;
    // The cap stops the workload early enough to pay for its grace period.
    let reserve = billed_grace(Span(order.grace_ms)).min(Span(fees.billed_grace_ms));
    let reserve_micros = amount_micros(reserve, micros_per_hour).unwrap_or(u64::MAX);
    let cap = order
        .cap_micros
        .filter(|cap| *cap < time.gpu.saturating_add(reserve_micros));
    let affordable = cap.and_then(|cap| affordable(cap, micros_per_hour));
    let free = state
        .present_nodes()
        .filter(|node| node.is_schedulable())
        .flat_map(|node| state.devices_of(node.spec.node))
        .filter(|slot| slot.grade == Grade::Healthy && slot.device.model == *model)
        .filter(|slot| state.milli_free(slot, NO_LEASE) >= milli)
        .count();
    Ok(Offer {
        model: model.clone(),
        micros_per_device_hour: price,
        micros_per_hour,
        total_micros: time.gpu,
        free: u32::try_from(free).unwrap_or(u32::MAX),
        capped_after_ms: affordable.map(|span| span.0.saturating_sub(reserve.0)),
        grace_micros: time.grace,
        minimum_micros: time.minimum,
        most_micros_per_hour,
        most_micros: most.sum(),
        billed_share: BilledShare::of(&billed, milli),
    })
}

released_names!(quote);

#[cfg(test)]
mod tests;
