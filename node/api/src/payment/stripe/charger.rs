//! Charges saved cards for automatic top-up, while this node is the leader.
//!
//! A PaymentIntent is created unconfirmed, which moves no money, and is confirmed only once the log holds its ID. Stripe
//! collects an intent at most once, so any leader may resume from the intent's status after any delay. An idempotency key
//! would not do: it expires after a day, and repeats a server error until then.

use std::collections::BTreeMap;
use std::time::Duration;

use holdfast_proto::customer::CustomerAction;
use holdfast_proto::customer::auto_top_up::{AutoTopUpAction, Charge, Mandate, Stop};
use holdfast_proto::id::TenantId;
use holdfast_storage::machine::state::State;
use serde_json::Value;
use tokio::time::sleep;

use super::client::Client;
use super::{CARD, ID, metadata, unit, webhook};
use crate::payment::config::Stripe;
use crate::payment::{ledger, unavailable};
use crate::problem::Failure;
use crate::{Api, read};

/// How often the leader looks for charges that are due, and the first backoff.
const POLL: Duration = Duration::from_secs(1);
/// The longest backoff. Funds keep falling while Stripe is down.
const BACKOFF_MAX: Duration = Duration::from_secs(60);

pub(in crate::payment) async fn run(api: Api, account: Stripe) {
    // Each failing tenant's backoff, and when it ends on the boot clock.
    let mut failing = BTreeMap::<TenantId, (Duration, Duration)>::new();
    let now = || Duration::from_millis(api.parts().clock.boot_ms());
    loop {
        sleep(POLL).await;
        let tenants = tenants_with_work(&api, &account);
        failing.retain(|tenant, _| tenants.contains(tenant));
        for tenant in tenants {
            if failing.get(&tenant).is_some_and(|(_, until)| now() < *until) {
                continue;
            }
            let last = failing.remove(&tenant);
            if let Err(failure) = advance(&api, &account, &tenant).await {
                tracing::warn!(%tenant, code = %failure.problem().code, "an automatic top-up is delayed");
                let backoff = last.map_or(POLL, |(backoff, _)| (backoff * 2).min(BACKOFF_MAX));
                failing.insert(tenant, (backoff, now() + backoff));
            }
        }
    }
}

fn tenants_with_work(api: &Api, account: &Stripe) -> Vec<TenantId> {
    if api.parts().standing.leadership().leader != Some(api.parts().node) {
        return Vec::new();
    }
    let reading = read::stale(api);
    let state = &*reading.state;
    let charging = state.tenants.keys().filter(|tenant| charge_of(state, tenant).is_some());
    let due = account.auto_top_up.then(|| state.top_ups_due(reading.now));
    charging.cloned().chain(due.into_iter().flatten()).collect()
}

fn charge_of<'a>(state: &'a State, tenant: &TenantId) -> Option<&'a Charge> {
    state.auto_top_up(tenant)?.charge.as_ref()
}

fn intent_id(reference: &str) -> &str {
    reference.split_once(':').map_or(reference, |(_, id)| id)
}

/// Begins a charge if one is due, and takes the one in flight to its end.
async fn advance(api: &Api, account: &Stripe, tenant: &TenantId) -> Result<(), Failure> {
    let commit = |action| ledger::commit(api, CustomerAction::AutoTopUp(tenant.clone(), action));
    let (client, reading) = (Client::new(api, account)?, read::fresh(api).await?);
    if account.auto_top_up
        && reading.state.is_top_up_due(tenant, reading.now)
        && let Some(setting) = reading.state.auto_top_up(tenant)
        && let Some(mandate) = &setting.mandate
    {
        let revision = setting.revision;
        let action = match prepare(&client, &reading.state, tenant, mandate).await? {
            Some(payment) => AutoTopUpAction::Begin(Charge { payment, revision }),
            None => AutoTopUpAction::Fail(revision),
        };
        commit(action).await?;
    }
    let state = read::fresh(api).await?.state;
    if let Some(charge) = charge_of(&state, tenant) {
        let failure = collect(api, account, &client, tenant, &charge.payment).await?;
        commit(AutoTopUpAction::Finish(charge.payment.clone(), failure)).await?;
    }
    Ok(())
}

/// Creates an unconfirmed intent for the mandate's card. Returns its reference, or `None` if Stripe rejects it.
async fn prepare(
    client: &Client<'_>,
    state: &State,
    tenant: &TenantId,
    mandate: &Mandate,
) -> Result<Option<String>, Failure> {
    let first = client.intent(intent_id(&mandate.payment)).await?.unwrap_or_default();
    let (Some(customer), Some(card)) = (first["customer"].as_str(), first["payment_method"].as_str()) else {
        tracing::warn!(%tenant, payment = ?mandate.payment, "Stripe has no saved card for an automatic top-up");
        return Ok(None);
    };
    let mut form = vec![
        ("amount", (mandate.micros / unit(&mandate.currency)).to_string()),
        ("currency", mandate.currency.to_ascii_lowercase()),
        ("customer", customer.to_owned()),
        ("payment_method", card.to_owned()),
        ("allowed_payment_method_types[0]", CARD.to_owned()),
        ("description", format!("Automatic top-up for {tenant}")),
    ];
    form.extend(metadata(state, tenant, mandate.micros, &mandate.currency));
    let intent = client.create_intent(&form).await?.unwrap_or_default();
    Ok(intent["id"].as_str().map(|id| format!("{ID}:{id}")))
}

/// Confirms or cancels an intent, and credits it if it succeeded. Returns why automatic top-up must stop, if it must.
async fn collect(
    api: &Api,
    account: &Stripe,
    client: &Client<'_>,
    tenant: &TenantId,
    payment: &str,
) -> Result<Option<Stop>, Failure> {
    let id = intent_id(payment);
    let is_open = |intent: &Option<Value>| {
        intent
            .as_ref()
            .is_some_and(|it| it["status"] == "requires_confirmation")
    };
    let (mut intent, mut cancel_cause) = (client.intent(id).await?, None);
    if is_open(&intent) {
        // Read last, so that turning it off takes effect until the request leaves.
        let reading = read::fresh(api).await?;
        if account.auto_top_up && reading.state.may_collect_top_up(tenant, payment, reading.now) {
            client.confirm_intent(id).await?;
            // If it stays open, Stripe has rejected the request itself, as for a card that was removed.
            (intent, cancel_cause) = (client.intent(id).await?, Some(Stop::Failed));
        }
    }
    if is_open(&intent) {
        // Cancelling fences a deposed leader's confirmation.
        client.cancel_intent(id).await?;
        intent = client.intent(id).await?;
    }
    // The key has lost access to it. If it was paid, its event credits it.
    let Some(intent) = intent else {
        return Ok(Some(Stop::Failed));
    };
    match intent["status"].as_str().unwrap_or_default() {
        "succeeded" => match webhook::pay_intent(api, &intent).await {
            Ok(_) => Ok(None),
            Err(failure) if failure.problem().status >= 500 => Err(failure),
            Err(_) => Ok(Some(Stop::Failed)),
        },
        "canceled" => Ok(cancel_cause),
        "requires_action" => Ok(Some(Stop::AuthenticationRequired)),
        "requires_payment_method" => Ok(Some(decline_cause(&intent["last_payment_error"]))),
        // The key may read intents, but no longer write them.
        "requires_confirmation" => Ok(Some(Stop::Failed)),
        status => Err(unavailable(&format!("payment {payment} is still {status}"))),
    }
}

fn decline_cause(error: &Value) -> Stop {
    match ["code", "decline_code"]
        .iter()
        .any(|name| error[*name] == "authentication_required")
    {
        true => Stop::AuthenticationRequired,
        false => Stop::Declined,
    }
}
