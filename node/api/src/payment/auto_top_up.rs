//! `/v1/top-ups/automatic`: shows a tenant's automatic top-up. A checkout turns it on.

use axum::extract::{Query, Request, State};
use axum::http::StatusCode;
use axum::response::Response;
use holdfast_proto::billing::display;
use holdfast_proto::billing::money::minor_unit;
use holdfast_proto::customer::auto_top_up::{CHARGES_MAX, Stop};
use holdfast_proto::rejection::Rejection;
use holdfast_proto::version::RELEASE_0_4;
use holdfast_storage::machine::state::State as Machine;

use super::config::Settings;
use super::wire::AutoTopUpView;
use super::{invalid_amount, stripe};
use crate::auth::{Caller, OfTenant, tenant_of};
use crate::problem::Failure;
use crate::voter::{is_voter, relay};
use crate::{Api, read};

fn is_offered(settings: &Settings, state: &Machine) -> bool {
    state.cluster.level >= RELEASE_0_4 && settings.stripe.as_ref().is_some_and(|account| account.auto_top_up)
}

/// Checks a checkout that asks to repeat its amount whenever the funds fall below `below_micros`.
pub(super) fn check(
    settings: &Settings,
    state: &Machine,
    method: &str,
    micros: u64,
    below_micros: u64,
) -> Result<(), Failure> {
    let unavailable = |detail| Err(Failure::new(StatusCode::CONFLICT, "auto-top-up-unavailable", detail));
    if !is_offered(settings, state) {
        return unavailable("the operator does not offer automatic top-up");
    }
    if !method.eq_ignore_ascii_case(stripe::ID) {
        return unavailable("automatic top-up requires the payment method `stripe`");
    }
    let currency = state.currency(state.cluster.tariff);
    let step = minor_unit(currency).unsigned_abs();
    if (step..=micros).contains(&below_micros) && below_micros.is_multiple_of(step) {
        return Ok(());
    }
    let [step, max] = [step, micros].map(|micros| display::exact(micros, currency));
    Err(invalid_amount(format!(
        "the threshold must be from {step} to the top-up's {max} {currency}, in steps of {step}"
    )))
}

/// Returns a tenant's automatic top-up, or why it has stopped.
#[utoipa::path(get, path = "/v1/top-ups/automatic", tag = "payments", operation_id = "show_auto_top_up",
    params(("tenant" = Option<String>, Query, description = "The tenant, for an operator (default: `default`)")),
    responses((status = 200, description = "The setting", body = AutoTopUpView)))]
pub(crate) async fn show(
    State(api): State<Api>,
    caller: Caller,
    Query(of): Query<OfTenant>,
    request: Request,
) -> Result<Response, Failure> {
    if !is_voter(&api) {
        return relay(&api, request).await;
    }
    let (tenant, reading) = (tenant_of(&caller, of.tenant)?, read::fresh(&api).await?);
    let state = &*reading.state;
    if !state.tenants.contains_key(&tenant) {
        return Err(Failure::rejected(Rejection::TenantUnknown { tenant }, None));
    }
    let mandate = state.auto_top_up(&tenant).and_then(|setting| setting.mandate.as_ref());
    let mut view = AutoTopUpView::default();
    view.offered = is_offered(&api.payments.config.0, state);
    view.charges_per_day_max = CHARGES_MAX as u32;
    let unavailable = mandate.filter(|_| !view.offered).map(|_| Stop::Unavailable);
    view.stopped = state.auto_top_up_stop(&tenant).or(unavailable);
    view.enabled = mandate.is_some() && view.stopped.is_none();
    view.amount_micros = mandate.map(|mandate| mandate.micros);
    view.below_micros = mandate.map(|mandate| mandate.below_micros);
    view.currency = mandate
        .map_or(state.currency(state.cluster.tariff), |mandate| {
            mandate.currency.as_str()
        })
        .to_owned();
    Ok(reading.respond(&view))
}
