//! `/v1/top-ups`: the ways to pay, and a payment page for an amount.

use std::collections::VecDeque;
use std::ops::RangeInclusive;
use std::sync::{Mutex, PoisonError};

use axum::Json;
use axum::extract::{Query, Request, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use holdfast_client::segment;
use holdfast_client::wire::options::{TopUpOptions, WithOptions};
use holdfast_proto::billing::account::{Cause, Status};
use holdfast_proto::billing::display;
use holdfast_proto::billing::money::minor_unit;
use holdfast_proto::billing::policy::Language;
use holdfast_proto::id::TenantId;
use holdfast_proto::rejection::Rejection;
use holdfast_storage::machine::state::State as Machine;

use super::config::{PLACEHOLDERS, Provider, Settings};
use super::wire::{TopUpMethod, TopUpMethods, TopUpOrder, TopUpPage};
use super::{auto_top_up, invalid_amount, ledger, off, stripe};
use crate::auth::{Caller, OfTenant, tenant_of};
use crate::body::IdempotencyKey;
use crate::problem::Failure;
use crate::voter::{is_voter, relay};
use crate::{Api, body, read};

/// Checkout Sessions per tenant, voter and window. This slows card testing, and protects the account's rate limit.
const SESSIONS_MAX: usize = 20;
const WINDOW_MS: u64 = 600_000;

/// The time and tenant of each Checkout Session in the window.
#[derive(Default)]
pub(super) struct SessionLimit(Mutex<VecDeque<(u64, TenantId)>>);

impl SessionLimit {
    fn admit(&self, tenant: &TenantId, now_ms: u64) -> Result<(), Failure> {
        let mut recent = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        recent.retain(|(at, _)| at.abs_diff(now_ms) < WINDOW_MS);
        if recent.iter().filter(|(_, of)| of == tenant).count() >= SESSIONS_MAX {
            let detail = format!(
                "too many top-ups were started; try again in {} minutes",
                WINDOW_MS / 60_000
            );
            return Err(Failure::new(StatusCode::TOO_MANY_REQUESTS, "top-up-busy", detail));
        }
        recent.push_back((now_ms, tenant.clone()));
        Ok(())
    }
}

/// A valid request for a payment page.
pub(super) struct TopUp<'a> {
    pub tenant: TenantId,
    pub micros: u64,
    /// The threshold, if the payment also turns automatic top-up on.
    pub auto_below_micros: Option<u64>,
    pub currency: &'a str,
    pub language: Option<Language>,
    pub email: Option<&'a str>,
    /// The same for every retry of the request.
    pub id: String,
    origin: &'a str,
}

impl TopUp<'_> {
    pub(super) fn return_url(&self, result: &str) -> String {
        format!("{}/#/top-up?result={result}", self.origin.trim_end_matches('/'))
    }

    fn link(&self, provider: &Provider) -> String {
        let values = [
            self.tenant.to_string(),
            display::exact(self.micros, self.currency),
            (self.micros / minor_unit(self.currency).unsigned_abs()).to_string(),
            self.currency.to_owned(),
            self.id.clone(),
            self.return_url("paid"),
        ];
        PLACEHOLDERS
            .iter()
            .zip(values)
            .fold(provider.url.clone(), |url, (name, value)| {
                url.replace(name, &segment(&value))
            })
    }
}

/// Returns the storefront's origin and at least one method, or why nobody can pay.
fn offered<'a>(settings: &Settings, state: &'a Machine) -> Result<(&'a str, Vec<TopUpMethod>), Failure> {
    let checkout = settings
        .stripe
        .iter()
        .map(|account| (stripe::ID, account.name.as_deref().unwrap_or("Stripe")));
    let links = settings
        .providers
        .iter()
        .map(|link| (link.id.as_str(), link.name.as_deref().unwrap_or(&link.id)));
    let methods: Vec<_> = checkout
        .chain(links)
        .map(|(id, name)| TopUpMethod {
            id: id.to_owned(),
            name: name.to_owned(),
        })
        .collect();
    if methods.is_empty() {
        return Err(off("online payments are off; ask the operator how to pay"));
    }
    ledger::check_version(state)?;
    let origin = state.storefront().and_then(|storefront| storefront.url.as_deref());
    let origin = origin.ok_or_else(|| off("online payments are off until the operator sets the storefront's URL"))?;
    Ok((origin, methods))
}

pub(super) fn check_amount(micros: u64, currency: &str, limits: &RangeInclusive<u64>) -> Result<(), Failure> {
    let step = minor_unit(currency).unsigned_abs();
    if limits.contains(&micros) && micros.is_multiple_of(step) {
        return Ok(());
    }
    let [min, max, step] = [*limits.start(), *limits.end(), step].map(|micros| display::exact(micros, currency));
    Err(invalid_amount(format!(
        "the amount must be from {min} to {max} {currency}, in steps of {step}"
    )))
}

/// Returns the next step for a tenant with insufficient funds.
pub(crate) fn advice(api: &Api, state: &Machine) -> &'static str {
    if offered(&api.payments.config.0, state).is_ok() {
        "add funds with `holdfast top-up`, or ask an operator"
    } else if is_voter(api) {
        "ask an operator to add funds"
    } else {
        // Other nodes relay top-ups, and may lack the voters' payment settings.
        "ask an operator to add funds, or use `holdfast top-up` if online payments are on"
    }
}

/// Lists the ways to add funds, and the limits on a top-up.
#[utoipa::path(get, path = "/v1/top-ups/methods", tag = "payments",
    responses((status = 200, description = "Payment methods", body = TopUpMethods)))]
pub(crate) async fn methods(State(api): State<Api>, request: Request) -> Result<Response, Failure> {
    if !is_voter(&api)
        && let Ok(response) = relay(&api, request).await
        && response.status().is_success()
    {
        return Ok(response);
    }
    let (settings, state) = (&api.payments.config.0, api.parts().committed.state());
    let currency = state.currency(state.cluster.tariff).to_owned();
    let (min_micros, max_micros) = settings.limits(&currency)?.into_inner();
    let (_, methods) = offered(settings, &state).unwrap_or_default();
    Ok(Json(TopUpMethods {
        currency,
        min_micros,
        max_micros,
        methods,
    })
    .into_response())
}

/// Returns a payment page. The balance changes only when the provider reports the payment.
#[utoipa::path(post, path = "/v1/top-ups", tag = "payments", request_body = TopUpOrder,
    params(("tenant" = Option<String>, Query, description = "The tenant, for an operator (default: `default`)")),
    responses((status = 200, description = "The page to open", body = TopUpPage)))]
pub(crate) async fn create(
    State(api): State<Api>,
    caller: Caller,
    IdempotencyKey(id): IdempotencyKey,
    Query(of): Query<OfTenant>,
    request: Request,
) -> Result<Response, Failure> {
    if !is_voter(&api) {
        return relay(&api, request).await;
    }
    let asked: WithOptions<TopUpOrder, TopUpOptions> = body::parse(&body::read(&api, request).await?)?;
    let (order, auto_below_micros) = (&asked.order, asked.options.auto_below_micros);
    let (tenant, state) = (tenant_of(&caller, of.tenant)?, read::fresh(&api).await?.state);
    let (settings, currency) = (&api.payments.config.0, state.currency(state.cluster.tariff));
    let (origin, methods) = offered(settings, &state)?;
    if !state.tenants.contains_key(&tenant) {
        return Err(Failure::rejected(Rejection::TenantUnknown { tenant }, None));
    }
    if state.books.account(&tenant).status == Status::Closed {
        let cause = Cause::Closed;
        return Err(Failure::rejected(Rejection::AccountBlocked { tenant, cause }, None));
    }
    check_amount(order.amount_micros, currency, &settings.limits(currency)?)?;
    let person = state.person_of(caller.token).filter(|_| !caller.sees_all());
    // Clients choose request IDs, so hash the token too. Otherwise one client could obtain another's session.
    let identity = serde_json::json!([caller.token, id.to_string(), tenant, asked]);
    let top_up = TopUp {
        tenant,
        micros: order.amount_micros,
        auto_below_micros,
        currency,
        language: order.language,
        email: person.and_then(|person| state.contact_of(person)?.email.as_deref()),
        id: blake3::hash(identity.to_string().as_bytes()).to_hex()[..32].to_owned(),
        origin,
    };
    let method = order.method.as_deref().unwrap_or(&methods[0].id);
    if let Some(below_micros) = auto_below_micros {
        auto_top_up::check(settings, &state, method, order.amount_micros, below_micros)?;
    }
    let url = match (settings.provider(method), &settings.stripe) {
        (Some(provider), _) => top_up.link(provider),
        (None, Some(account)) if method.eq_ignore_ascii_case(stripe::ID) => {
            api.payments
                .sessions
                .admit(&top_up.tenant, api.parts().clock.wall_ms())?;
            stripe::checkout(&api, account, &state, &top_up).await?
        }
        _ => {
            let ids: Vec<_> = methods.iter().map(|method| method.id.as_str()).collect();
            let detail = format!("unknown payment method; use {}", ids.join(" or "));
            return Err(Failure::new(StatusCode::NOT_FOUND, "payment-method-unknown", detail));
        }
    };
    Ok(Json(TopUpPage { url }).into_response())
}
