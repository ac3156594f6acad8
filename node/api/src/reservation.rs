//! `/v1/reservations`: books GPUs for a time window.
//!
//! The API picks the GPUs after a linearizable read, and the state machine validates them again. A conflict reports
//! what would fit instead.

use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use holdfast_client::history::describe_condition;
use holdfast_client::wire::reservation::{
    ReservationAccepted, ReservationCancelled, ReservationList, ReservationOrder, ReservationQuote, ReservationView,
};
use holdfast_proto::billing::account::Cause;
use holdfast_proto::billing::display;
use holdfast_proto::billing::month::STANDARD_MONTH;
use holdfast_proto::billing::policy::COMMITMENT_MONTHS_MAX;
use holdfast_proto::command::Command;
use holdfast_proto::device::ModelName;
use holdfast_proto::event::Event;
use holdfast_proto::fields::Fields;
use holdfast_proto::id::{RequestId, ReservationId};
use holdfast_proto::node::NodeStatus;
use holdfast_proto::placement::Allocation;
use holdfast_proto::rejection::Rejection;
use holdfast_proto::reservation::{Reservation, ReserveDevices, ReserveDevicesWith, Window};
use holdfast_proto::tariff::amount_micros;
use holdfast_proto::time::{Span, Timestamp};
use holdfast_proto::version::ACCOUNTING;
use holdfast_scheduler::calendar::{Alternatives, book};
use holdfast_storage::machine::calendar::ReservationRecord;
use holdfast_storage::machine::state::{RequestName, State as Machine};

use crate::Api;
use crate::auth::{Caller, tenant_of};
use crate::body::IdempotencyKey;
use crate::command::issue;
use crate::order::alias::Resolved;
use crate::order::{conditions, resources};
use crate::preview::member;
use crate::pricing::require_billing;
use crate::problem::Failure;
use crate::quote::cost::fees;
use crate::quote::{tax_on, within};
use crate::read::{Reading, fresh};

/// Reserves GPUs for a time window, or commits to them for months. Leases claim them with `reservation`.
#[utoipa::path(post, path = "/v1/reservations", tag = "reservations", request_body = ReservationOrder,
    params(("Holdfast-Request-Id" = Option<String>, Header, description = "Idempotency key; a retry does not create a second reservation")),
    responses((status = 201, description = "Reservation created", body = ReservationAccepted)))]
pub async fn create(
    State(api): State<Api>,
    caller: Caller,
    IdempotencyKey(request): IdempotencyKey,
    Resolved(order): Resolved<ReservationOrder>,
) -> Result<Response, Failure> {
    let tenant = tenant_of(&caller, order.tenant.clone())?;
    // Without a quorum, requests must not queue up behind each other's timeouts.
    let _turn = tokio::time::timeout(api.parts().limits.propose_timeout, api.booking.lock()).await;
    let reading = fresh(&api).await?;
    let window = window(&reading, &order)?;
    let name = RequestName::of(&caller.principal(), request);
    let allocations = match reading.state.requests.contains_key(&name) {
        // A retry gets the recorded outcome. Planning again would conflict with its own reservation.
        true => Vec::new(),
        false => plan_allocations(&reading, &order, window)?,
    };
    let rate = reading.state.reservation_rate(&tenant, &allocations, order.months);
    let rate = rate.ok().filter(|_| !allocations.is_empty());
    let reserve = ReserveDevices {
        tenant,
        label: order.label.clone(),
        request: resources(order.shape()),
        from: window.from,
        span: window.length(),
        allocations,
    };
    let command = match conditions(&order.shape()) {
        none if none.is_empty() => Command::ReserveDevices(Box::new(reserve)),
        conditions => Command::ReserveDevicesWith(Box::new(ReserveDevicesWith { reserve, conditions })),
    };
    let mut fields = Fields::default();
    fields.months = order.months;
    let result = issue(&api, &caller, request, command.with_fields(fields)).await;
    let done = result.map_err(|failure| with_cost(failure, &reading.state, rate, window))?;
    let accepted = ReservationAccepted {
        reservation: ReservationId(done.index),
        index: done.index,
    };
    Ok(done.respond(StatusCode::CREATED, &accepted))
}

/// Adds a reservation's cost to a rejection for insufficient funds or budget.
fn with_cost(failure: Failure, state: &Machine, micros_per_hour: Option<u64>, window: Window) -> Failure {
    let total = micros_per_hour.and_then(|rate| amount_micros(window.length(), rate));
    let cause = match &failure.problem().rejection {
        Some(Rejection::AccountBlocked { cause, .. }) => Some(*cause),
        _ => None,
    };
    match (cause, total) {
        (Some(Cause::Funds | Cause::Budget), Some(total)) => {
            let total = display::amount(total, state.currency(state.cluster.tariff));
            failure.append_detail(&format!(
                "; the reservation costs {total} in total, before any added tax"
            ))
        }
        _ => failure,
    }
}

/// Previews a reservation's GPUs and cost without creating it.
#[utoipa::path(post, path = "/v1/reservations/quote", tag = "reservations", request_body = ReservationOrder,
    responses((status = 200, description = "Reservation preview", body = ReservationQuote)))]
pub async fn quote(
    State(api): State<Api>,
    caller: Caller,
    Resolved(order): Resolved<ReservationOrder>,
) -> Result<Response, Failure> {
    let tenant = tenant_of(&caller, order.tenant.clone())?;
    let reading = fresh(&api).await?;
    let window = window(&reading, &order)?;
    let allocations = plan_allocations(&reading, &order, window)?;
    let state = &reading.state;
    let micros_per_hour = state
        .reservation_rate(&tenant, &allocations, order.months)
        .map_err(rejected)?;
    state
        .check_reservation_terms(&tenant, window, reading.now)
        .map_err(rejected)?;
    let (currency, fees) = (
        state.currency(state.cluster.tariff),
        fees(state, &tenant, Span(0), Span(0)),
    );
    let members = allocations.iter().filter_map(|part| member(state, part)).collect();
    let reservation = Reservation {
        reservation: ReservationId(0),
        tenant,
        project: None,
        label: None,
        request: resources(order.shape()),
        window,
        micros_per_hour,
        allocations,
    };
    let total_micros = reservation.price_micros(window.length()).unwrap_or(u64::MAX);
    let quote = ReservationQuote {
        from_ms: window.from.0,
        until_ms: window.until.0,
        members,
        currency: currency.to_owned(),
        micros_per_hour,
        total_micros,
        cancelled_micros: match order.months {
            Some(_) => total_micros,
            None => reservation.cancelled_micros().unwrap_or(u64::MAX),
        },
        months: order.months,
        tax_micros: tax_on(total_micros, fees.as_ref().map_or(0, |fees| fees.tax_ppm), currency),
        fees,
    };
    let mut response = (StatusCode::OK, axum::Json(&quote)).into_response();
    reading.add_headers(&mut response);
    Ok(response)
}

/// How far in the past a reservation may start, to allow for request latency and clock skew.
const START_TOLERANCE: Span = Span(60_000);

fn rejected(rejection: Rejection) -> Failure {
    Failure::rejected(rejection, None)
}

fn window(reading: &Reading, order: &ReservationOrder) -> Result<Window, Failure> {
    let mut length = Span(order.duration_ms);
    if let Some(months) = order.months {
        require_billing(&reading.state)?;
        within("months", months, 1..=COMMITMENT_MONTHS_MAX).map_err(rejected)?;
        length = Span(STANDARD_MONTH.0 * u64::from(months));
        if ![0, length.0].contains(&order.duration_ms) {
            return Err(Failure::bad_request(
                "specify either `duration_ms` or `months`, not both",
            ));
        }
    } else if order.duration_ms == 0 {
        return Err(Failure::bad_request(
            "specify either a positive `duration_ms` or `months`",
        ));
    }
    let from = order.from_ms.map_or(reading.now, Timestamp).max(reading.now);
    Ok(Window {
        from,
        until: from.plus(length),
    })
}

/// Picks GPUs that are free throughout the window.
fn plan_allocations(reading: &Reading, order: &ReservationOrder, window: Window) -> Result<Vec<Allocation>, Failure> {
    let (state, shape) = (&reading.state, order.shape());
    if let Some(from) = order
        .from_ms
        .map(Timestamp)
        .filter(|from| from.plus(START_TOLERANCE) < reading.now)
    {
        return Err(rejected(Rejection::OutOfRange {
            field: "begin".to_owned(),
            given: from.to_string(),
            allowed: format!("{} or later", reading.now),
        }));
    }
    let present = state.models();
    if !order.models.is_empty() && !order.models.iter().any(|model| present.contains(model)) {
        let asked = order.models.clone();
        return Err(rejected(Rejection::ModelUnknown { asked, present }));
    }
    let conditions = conditions(&shape);
    let found = book(state, (&resources(shape), &conditions), window, reading.now);
    found.map_err(|instead| rejected(conflict(order, window, instead)))
}

fn conflict(order: &ReservationOrder, window: Window, instead: Alternatives) -> Rejection {
    let models: Vec<&str> = order.models.iter().map(ModelName::as_str).collect();
    let models = match models.is_empty() {
        true => "GPUs".to_owned(),
        false => models.join(" or "),
    };
    let later = instead.from.map(|from| format!("; all are available from {from}"));
    Rejection::ReservationConflict {
        problem: format!(
            "cannot reserve {} {models} from {} for {}: {} available{}",
            order.devices,
            window.from,
            window.length(),
            instead.devices,
            later.unwrap_or_default()
        ),
    }
}

/// Lists active and upcoming reservations.
#[utoipa::path(get, path = "/v1/reservations", tag = "reservations",
    params(("consistency" = Option<String>, Query, description = "`linearizable` (default) or `stale`")),
    responses((status = 200, description = "Reservations", body = ReservationList)))]
pub async fn list(caller: Caller, reading: Reading) -> Result<Response, Failure> {
    let state = &reading.state;
    // A record's `made` is the reservation itself, with its current allocations.
    let visible = state
        .reservations
        .values()
        .filter(|one| caller.sees_common(&one.made.tenant));
    let mut reservations: Vec<ReservationView> = visible.map(|one| view(state, one, reading.now)).collect();
    for one in &mut reservations {
        one.leases.retain(|id| caller.sees_lease(state, &one.tenant, *id));
    }
    reservations.sort_by_key(|one| (one.from_ms, one.id));
    Ok(reading.respond(&ReservationList { reservations }))
}

fn view(state: &Machine, reserved: &ReservationRecord, now: Timestamp) -> ReservationView {
    let made = &reserved.made;
    let price = |span| made.price_micros(span).unwrap_or(u64::MAX);
    let (elapsed, remaining) = (
        state.served(reserved, now),
        made.window.until.since(now.max(made.window.from)),
    );
    let (available, mut parts) = (state.available_to(reserved), made.allocations.clone());
    parts.retain_mut(|part| {
        // Keep listing the GPUs of a node that is in announced downtime (`quiet_until`) or briefly unreachable.
        let node = state
            .nodes
            .get(&part.node)
            .filter(|node| node.status != NodeStatus::Lost);
        let is_away = node.is_some_and(|node| node.status == NodeStatus::Unreachable || node.quiet_until.is_some());
        part.devices
            .retain(|device| state.cluster.level < ACCOUNTING || is_away || available.contains(device));
        !part.devices.is_empty()
    });
    ReservationView {
        id: made.reservation,
        tenant: made.tenant.clone(),
        label: made.label.clone(),
        devices: made.request.devices_min,
        models: made.request.models.clone(),
        conditions: state
            .reserved_with(made.reservation)
            .iter()
            .map(describe_condition)
            .collect(),
        from_ms: made.window.from.0,
        until_ms: made.window.until.0,
        members: parts.iter().filter_map(|part| member(state, part)).collect(),
        leases: state.claimants(made.reservation).map(|lease| lease.id()).collect(),
        currency: state.reservation_currency(made.reservation).to_owned(),
        micros_per_hour: made.micros_per_hour,
        so_far_micros: price(elapsed),
        total_micros: price(Span(elapsed.0 + remaining.0)),
        cancelled_micros: state.cancellation_micros(reserved, now).max(price(elapsed)),
        months: state.commitment_months(made.reservation),
        suspended: state.is_suspended(made.reservation),
    }
}

/// Cancels a reservation, charging the time held and at least 10 % of the total; a commitment owes its remaining term.
/// Leases that name it must be released first.
#[utoipa::path(delete, path = "/v1/reservations/{reservation}", tag = "reservations",
    params(("reservation" = String, Path, description = "Reservation ID")),
    responses((status = 200, description = "Reservation cancelled", body = ReservationCancelled)))]
pub async fn cancel(
    State(api): State<Api>,
    caller: Caller,
    IdempotencyKey(request): IdempotencyKey,
    Path(id): Path<String>,
) -> Result<Response, Failure> {
    end(&api, &caller, request, id.parse()?, Fields::default()).await
}

/// Cancels a reservation or commitment without its fee: only the time served is charged.
#[utoipa::path(post, path = "/v1/reservations/{reservation}/waive", tag = "reservations",
    params(("reservation" = String, Path, description = "Reservation ID")),
    responses((status = 200, description = "Reservation cancelled", body = ReservationCancelled)))]
pub(crate) async fn waive(
    State(api): State<Api>,
    caller: Caller,
    IdempotencyKey(request): IdempotencyKey,
    Path(id): Path<String>,
) -> Result<Response, Failure> {
    let mut fields = Fields::default();
    fields.waive_fee = Some(true);
    end(&api, &caller, request, id.parse()?, fields).await
}

async fn end(
    api: &Api,
    caller: &Caller,
    request: RequestId,
    reservation: ReservationId,
    fields: Fields,
) -> Result<Response, Failure> {
    let done = issue(
        api,
        caller,
        request,
        Command::CancelReservation { reservation }.with_fields(fields),
    )
    .await?;
    let charged = done.events.iter().find_map(|event| match event {
        Event::ReservationCharged(charge) => Some(charge.amount_micros),
        _ => None,
    });
    let cancelled = ReservationCancelled {
        index: done.index,
        charged_micros: charged,
    };
    Ok(done.respond(StatusCode::OK, &cancelled))
}
