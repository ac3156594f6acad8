//! Stripe's events. Each is reduced to facts about a PaymentIntent, so that neither their order nor their number matters.

use axum::Json;
use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use holdfast_proto::customer::CustomerAction;
use holdfast_proto::customer::payment::Reversal;
use serde::Deserialize;
use serde_json::Value;

use super::client::Client;
use super::{ID, consent, is_ours, unit};
use crate::payment::config::read_secrets;
use crate::payment::ledger::{self, ReportedPayment};
use crate::payment::signature::{self, SECRET_PREFIX};
use crate::payment::wire::PaymentAcknowledgement;
use crate::payment::{invalid_amount, off};
use crate::problem::Failure;
use crate::voter::{is_voter, relay};
use crate::{Api, body, read};

#[derive(Deserialize)]
struct Event {
    #[serde(rename = "type")]
    kind: String,
    livemode: bool,
    /// Set for a connected account, whose money is not the operator's.
    account: Option<String>,
    data: Value,
}

/// Receives an event with a `Stripe-Signature`. Repeating it changes nothing.
#[utoipa::path(post, path = "/v1/payments/stripe", tag = "payments", request_body = Object,
    responses((status = 200, description = "The event is recorded, or does not concern this cluster", body = PaymentAcknowledgement)))]
pub(crate) async fn receive(State(api): State<Api>, request: Request) -> Result<Response, Failure> {
    if !is_voter(&api) {
        return relay(&api, request).await;
    }
    let headers = request.headers().clone();
    let bytes = body::read(&api, request).await?;
    let account = api
        .payments
        .config
        .0
        .stripe
        .as_ref()
        .ok_or_else(|| off("Stripe is not configured"))?;
    let secrets = read_secrets(&account.webhook_secret_file, &[SECRET_PREFIX])?;
    signature::stripe(&headers, &bytes, &secrets, api.parts().clock.wall_ms())?;
    let (event, client) = (body::parse::<Event>(&bytes)?, Client::new(&api, account)?);
    let (object, state) = (&event.data["object"], read::fresh(&api).await?.state);
    let recorded = match event.kind.rsplit_once('.').unwrap_or_default() {
        _ if event.account.is_some() => false,
        _ if event.livemode != client.is_live() => {
            let detail = "the event and this node's Stripe key differ in test and live mode";
            tracing::error!(is_event_live = event.livemode, "{detail}");
            return Err(Failure::new(StatusCode::CONFLICT, "payment-mode", detail));
        }
        ("checkout.session", "completed" | "async_payment_succeeded") => {
            is_ours(&state, object) && pay(&api, object).await?
        }
        ("payment_intent", "succeeded") => is_ours(&state, object) && pay_intent(&api, object).await?,
        ("refund" | "charge.refund", _) => reverse(&api, &client, object, false).await?,
        ("charge.dispute", _) => has_withdrawn(object) && reverse(&api, &client, object, true).await?,
        _ => false,
    };
    Ok(Json(PaymentAcknowledgement { recorded }).into_response())
}

async fn pay(api: &Api, session: &Value) -> Result<bool, Failure> {
    // A delayed method completes its session before the money arrives.
    if session["payment_status"] != "paid" {
        return Ok(false);
    }
    let paid = credit(api, session, "payment_intent", "amount_total").await?;
    consent::record(api, session, &paid).await.map(|()| true)
}

/// Credits an automatic top-up. Checkout's intents have no metadata, and are credited through their sessions.
pub(super) async fn pay_intent(api: &Api, intent: &Value) -> Result<bool, Failure> {
    if intent["status"] != "succeeded" {
        return Ok(false);
    }
    credit(api, intent, "id", "amount").await.map(|_| true)
}

/// Credits a session or an intent. `intent` and `amount` name the members that hold these.
async fn credit(api: &Api, object: &Value, intent: &str, amount: &str) -> Result<ReportedPayment, Failure> {
    let (micros, currency) = money(object, amount)?;
    let checked = match object["metadata"]["holdfast_micros"] == format!("{micros} {currency}") {
        true => Ok(()),
        false => Err(invalid_amount(
            "the amount or currency differs from the top-up's".to_owned(),
        )),
    };
    let received = ReportedPayment {
        reference: format!("{ID}:{}", text(object, intent)?),
        tenant: text(&object["metadata"], "holdfast_tenant")?.to_owned(),
        micros,
        currency,
    };
    ledger::credit(api, &received, checked).await.map(|()| received)
}

/// An inquiry takes no money until it becomes a chargeback, and a prevented dispute may have taken none.
fn has_withdrawn(dispute: &Value) -> bool {
    let status = dispute["status"].as_str().unwrap_or_default();
    let mut transactions = dispute["balance_transactions"].as_array().into_iter().flatten();
    !(status.starts_with("warning_") || status == "prevented")
        || transactions.any(|transaction| transaction["amount"].as_i64().is_some_and(i64::is_negative))
}

async fn reverse(api: &Api, client: &Client<'_>, object: &Value, is_dispute: bool) -> Result<bool, Failure> {
    let Some(intent) = object["payment_intent"].as_str() else {
        return Ok(false);
    };
    let (reference, state) = (format!("{ID}:{intent}"), api.parts().committed.state());
    // A reversal lacks the payment's metadata, so fetch that. The payment either belongs to another shop on the
    // same Stripe account, or must be recorded first to identify the tenant.
    let known = ledger::find(&state, &reference);
    if known.is_none_or(|known| known.is_manual) {
        let mut source = client.session_of(intent).await?;
        let has_session = !source.is_null();
        if !has_session
            && api
                .payments
                .config
                .0
                .stripe
                .as_ref()
                .is_some_and(|account| account.auto_top_up)
        {
            source = client.intent(intent).await?.unwrap_or_default();
        }
        if is_ours(&state, &source) {
            let paid = match has_session {
                true => pay(api, &source).await,
                false => pay_intent(api, &source).await,
            };
            // A rejected payment is kept, and can be reversed too.
            if let Err(failure) = paid
                && failure.problem().status >= 500
            {
                return Err(failure);
            }
        } else if known.is_none() {
            return Ok(false);
        }
    }
    let payment = ledger::resolve(&read::fresh(api).await?.state, &reference);
    let (micros, currency) = money(object, "amount")?;
    let is_returned = matches!(
        text(object, "status")?,
        "failed" | "canceled" | "won" | "warning_closed"
    );
    let action = CustomerAction::Reverse {
        payment,
        reference: format!("{ID}:{}", text(object, "id")?),
        reversal: Reversal {
            micros,
            currency,
            is_dispute,
            is_returned,
        },
    };
    ledger::commit(api, action).await.map(|()| true).inspect_err(|failure| {
        tracing::error!(?intent, cause = ?failure.problem().detail, "cannot post a refund or dispute");
    })
}

fn money(object: &Value, member: &str) -> Result<(u64, String), Failure> {
    let currency = text(object, "currency")?.to_ascii_uppercase();
    let micros = object[member]
        .as_u64()
        .and_then(|amount| amount.checked_mul(unit(&currency)));
    Ok((micros.ok_or_else(|| malformed(member))?, currency))
}

fn text<'a>(object: &'a Value, member: &str) -> Result<&'a str, Failure> {
    object[member].as_str().ok_or_else(|| malformed(member))
}

fn malformed(member: &str) -> Failure {
    Failure::bad_request(format!("invalid event: `{member}` is missing or invalid"))
}
