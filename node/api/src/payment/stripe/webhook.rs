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
use super::{ID, is_ours, unit};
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
    let (micros, currency) = money(session, "amount_total")?;
    let checked = match session["metadata"]["holdfast_micros"] == format!("{micros} {currency}") {
        true => Ok(()),
        false => Err(invalid_amount(
            "the amount or currency differs from the top-up's".to_owned(),
        )),
    };
    let received = ReportedPayment {
        reference: format!("{ID}:{}", text(session, "payment_intent")?),
        tenant: text(&session["metadata"], "holdfast_tenant")?.to_owned(),
        micros,
        currency,
    };
    ledger::credit(api, &received, checked).await.map(|()| true)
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
    // A reversal lacks the session's metadata, so fetch the session. The payment either belongs to another shop on the
    // same Stripe account, or must be recorded first to identify the tenant.
    let known = ledger::find(&state, &reference);
    if known.is_none_or(|known| known.is_manual) {
        let session = client.session_of(intent).await?;
        if is_ours(&state, &session) {
            // A rejected payment is kept, and can be reversed too.
            if let Err(failure) = pay(api, &session).await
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
