//! `/v1/pricing`: the whole tariff, with its policy and any scheduled change.

mod zone;

use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::response::Response;
use holdfast_client::wire::cluster::Applied;
use holdfast_client::wire::pricing::{PricingOrder, PricingView, ScheduledTariff, SpotView};
use holdfast_client::wire::problem::code;
use holdfast_proto::billing::Action;
use holdfast_proto::billing::policy::{Policy, TariffChange};
use holdfast_proto::device::ModelName;
use holdfast_proto::lease::Plan;
use holdfast_proto::time::Timestamp;
use holdfast_proto::version::BILLING;
use holdfast_storage::machine::state::State as Machine;
use serde_json::{Value, json};

use crate::Api;
use crate::auth::Caller;
use crate::body::{self, IdempotencyKey};
use crate::cluster::tariff_of;
use crate::command::{dry_run, issue};
use crate::order::alias::Resolved;
use crate::problem::Failure;
use crate::read::{Reading, fresh};

/// Rejects a request that needs the billing rules while some node lacks them.
pub(crate) fn require_billing(state: &Machine) -> Result<(), Failure> {
    // The billing state (`books`) has an open month only once the cluster version supports billing.
    state.books.month().map(drop).ok_or_else(|| {
        let cluster_version = state.cluster.level;
        let detail = format!(
            "requires cluster version {BILLING}, but the cluster is at {cluster_version}; upgrade every node first"
        );
        Failure::new(StatusCode::CONFLICT, code::LEVEL_TOO_LOW, detail)
    })
}

/// Returns the prices, fees and billing rules in force, the current spot prices, and any scheduled tariff.
#[utoipa::path(get, path = "/v1/pricing", tag = "cluster", operation_id = "pricing",
    params(("consistency" = Option<String>, Query, description = "`linearizable` (default) or `stale`")),
    responses((status = 200, description = "The tariff", body = PricingView)))]
pub(crate) async fn show(caller: Caller, reading: Reading) -> Result<Response, Failure> {
    let state = &reading.state;
    require_billing(state)?;
    let tariff = tariff_of(state);
    let mut models: Vec<&ModelName> = tariff.prices.iter().map(|price| &price.model).collect();
    models.dedup();
    let spot = |model: &ModelName| {
        let floating = state.books.spot(model).filter(|_| state.current_policy().spot_floating);
        Some(SpotView {
            model: model.clone(),
            micros_per_device_hour: state.price(state.cluster.tariff, model, Plan::Spot)?,
            next: floating.and_then(|spot| spot.next.clone()),
        })
    };
    Ok(reading.respond(&PricingView {
        spot: models.into_iter().filter_map(spot).collect(),
        policy: visible(state.current_policy(), &caller),
        scheduled: state.books.scheduled().map(|change| ScheduledTariff {
            tariff: change.tariff.clone(),
            policy: visible(&change.policy, &caller),
            effective_ms: change.effective.unwrap_or_default().0,
        }),
        tariff,
    }))
}

fn visible(policy: &Policy, caller: &Caller) -> Policy {
    let mut policy = policy.clone();
    policy.discounts.retain(|tenant, _| caller.sees_common(tenant));
    policy.tenant_tax.retain(|tenant, _| caller.sees_common(tenant));
    policy.tenant_tax_ids.retain(|tenant, _| caller.sees_common(tenant));
    policy.utc_offsets.clear();
    policy
}

/// Completes a requested policy. Omitted optional settings keep their current values, because the client may not know
/// them. Also resolves the time zone's offsets.
fn complete(policy: &Policy, requested_json: &Value, reading: &Reading) -> Result<Policy, Failure> {
    let (current, mut members) = (reading.state.current_policy(), json!(policy));
    for (name, value) in current.optional_members() {
        if requested_json.get(name).is_none() {
            members[name] = value;
        }
    }
    let mut policy: Policy = serde_json::from_value(members).expect("every member comes from a policy");
    (policy.time_zone, policy.utc_offsets) =
        match zone::resolve(policy.time_zone.as_deref().unwrap_or_default(), reading.now) {
            // A node without a tz database can still change prices.
            Err(_) if policy.time_zone == current.time_zone => (current.time_zone.clone(), current.utc_offsets.clone()),
            resolved => resolved.map_err(|rejection| Failure::rejected(rejection, None))?,
        };
    Ok(policy)
}

/// Replaces prices and policy for new leases and reservations, now or at a later date.
#[utoipa::path(put, path = "/v1/pricing", tag = "cluster", operation_id = "set_pricing", request_body = PricingOrder,
    responses((status = 200, description = "Tariff applied, scheduled or, in a dry run, valid", body = Applied)))]
pub(crate) async fn set(
    State(api): State<Api>,
    caller: Caller,
    IdempotencyKey(request): IdempotencyKey,
    http: Request,
) -> Result<Response, Failure> {
    let bytes = body::read(&api, http).await?;
    let Resolved(order) = Resolved::new(&api, body::parse::<PricingOrder>(&bytes)?);
    let reading = fresh(&api).await?;
    let action = Action::SetTariff(Box::new(TariffChange {
        tariff: order.tariff,
        policy: complete(&order.policy, &body::parse::<Value>(&bytes)?["policy"], &reading)?,
        effective: order.effective_ms.map(Timestamp),
    }));
    if !order.dry_run {
        return Ok(issue(&api, &caller, request, action.into()).await?.applied());
    }
    let mut state = Machine::clone(&reading.state);
    // Validate against the current time. An idle cluster's last entry is old, so a past date could otherwise pass as a
    // future one.
    state.applied.stamp = reading.now;
    dry_run(&api, &caller, &state, action.into())?;
    let index = state.applied.index;
    Ok(reading.respond(&Applied { index }))
}

/// Cancels the scheduled tariff.
#[utoipa::path(delete, path = "/v1/pricing/scheduled", tag = "cluster", operation_id = "cancel_pricing",
    responses((status = 200, description = "Scheduled tariff cancelled", body = Applied)))]
pub(crate) async fn cancel(
    State(api): State<Api>,
    caller: Caller,
    IdempotencyKey(request): IdempotencyKey,
) -> Result<Response, Failure> {
    let done = issue(&api, &caller, request, Action::CancelTariff.into()).await?;
    Ok(done.applied())
}
