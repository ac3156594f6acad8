//! The signed callback of providers other than Stripe. It can only add credit, up to the largest top-up at a time.

use axum::Json;
use axum::extract::{Path, Request, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use holdfast_proto::billing::money::minor_unit;

use super::config::read_secrets;
use super::ledger::{self, ReportedPayment};
use super::off;
use super::signature::{self, SECRET_PREFIX};
use super::top_up::check_amount;
use super::wire::{PaymentAcknowledgement, PaymentCallback};
use crate::problem::Failure;
use crate::voter::{is_voter, relay};
use crate::{Api, body, read};

/// Longest provider reference. With its prefixes, it must fit the ledger's reference field.
const REFERENCE_BYTES_MAX: usize = 80;

/// Credits a payment that a provider reports with a Standard Webhooks signature. Repeating it changes nothing.
#[utoipa::path(post, path = "/v1/payments/callback/{provider}", tag = "payments", request_body = PaymentCallback,
    params(("provider" = String, Path, description = "The provider's ID in `[payments]`")),
    responses((status = 200, description = "The payment is in the ledger", body = PaymentAcknowledgement)))]
pub(crate) async fn receive(
    State(api): State<Api>,
    Path(provider): Path<String>,
    request: Request,
) -> Result<Response, Failure> {
    if !is_voter(&api) {
        return relay(&api, request).await;
    }
    let (headers, settings) = (request.headers().clone(), &api.payments.config.0);
    let bytes = body::read(&api, request).await?;
    let provider = settings
        .provider(&provider)
        .ok_or_else(|| off("this payment provider is not configured"))?;
    let secrets = read_secrets(&provider.secret_file, &[SECRET_PREFIX])?;
    signature::standard(&headers, &bytes, &secrets, api.parts().clock.wall_ms())?;
    let received = validate(&provider.id, body::parse(&bytes)?)?;
    let state = read::fresh(&api).await?.state;
    let currency = state.currency(state.cluster.tariff);
    // The minimum does not apply: the money has arrived.
    let limits = minor_unit(currency).unsigned_abs()..=*settings.limits(currency)?.end();
    let checked = if received.currency == currency {
        check_amount(received.micros, currency, &limits)
    } else {
        let detail = format!(
            "the payment is in {}, but this cluster bills in {currency}",
            received.currency
        );
        Err(Failure::new(
            StatusCode::UNPROCESSABLE_ENTITY,
            "payment-currency",
            detail,
        ))
    };
    ledger::credit(&api, &received, checked).await?;
    Ok(Json(PaymentAcknowledgement { recorded: true }).into_response())
}

fn validate(id: &str, callback: PaymentCallback) -> Result<ReportedPayment, Failure> {
    let PaymentCallback {
        provider,
        reference,
        tenant,
        amount_micros,
        currency,
    } = callback;
    // The signed body must name the provider, or one report could count twice when two providers share a secret.
    let fault = if !provider.eq_ignore_ascii_case(id) {
        format!("`provider` must be {id}")
    } else if !(1..=REFERENCE_BYTES_MAX).contains(&reference.len())
        || !reference.bytes().all(|byte| byte.is_ascii_graphic())
    {
        format!("`reference` must have 1 to {REFERENCE_BYTES_MAX} ASCII characters without spaces")
    } else if currency.len() != 3 || !currency.bytes().all(|byte| byte.is_ascii_alphabetic()) {
        "`currency` must be an ISO 4217 code such as USD".to_owned()
    } else {
        return Ok(ReportedPayment {
            reference: format!("{id}:{reference}"),
            tenant,
            micros: amount_micros,
            currency: currency.to_ascii_uppercase(),
        });
    };
    Err(Failure::bad_request(format!("invalid request body: {fault}")))
}
