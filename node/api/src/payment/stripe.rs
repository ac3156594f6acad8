//! Stripe Checkout: creates sessions, and recognizes which of the Stripe account's sessions belong to this cluster.

pub(super) mod charger;
mod client;
mod consent;
pub(crate) mod webhook;

use holdfast_proto::billing::policy::Language;
use holdfast_proto::id::{TenantId, TokenId};
use holdfast_storage::machine::state::State;
use serde_json::Value;

use self::client::Client;
use super::config::Stripe;
use super::invalid_amount;
use super::top_up::TopUp;
use crate::Api;
use crate::problem::Failure;

pub(super) const ID: &str = "stripe";
/// The only method that automatic top-up saves: others take days to fail, or cannot be charged without their payer.
pub(super) const CARD: &str = "card";

/// Returns the micro-units in one unit of Stripe's amounts. Unlike ISO 4217, it gives ISK and UGX two decimals and MGA none.
fn unit(currency: &str) -> u64 {
    match currency {
        "BIF" | "CLP" | "DJF" | "GNF" | "JPY" | "KMF" | "KRW" | "MGA" | "PYG" | "RWF" | "VND" | "VUV" | "XAF"
        | "XOF" | "XPF" => 1_000_000,
        "BHD" | "JOD" | "KWD" | "OMR" | "TND" => 1_000,
        _ => 10_000,
    }
}

/// Identifies the cluster by the public ID of its first token. A restore changes the cluster's own ID and its CA, but tokens
/// that an operator created stay in the state, even when revoked.
fn cluster_tag(state: &State) -> String {
    let tokens = state.access_tokens.iter();
    let permanent = tokens.filter(|(id, _)| state.person_of(**id).is_none() && state.parent_of(**id).is_none());
    permanent
        .min_by_key(|(_, access)| access.created)
        .map(|(id, _)| id.to_string())
        .unwrap_or_default()
}

/// Returns the parameters by which a session or an intent is recognized and credited.
fn metadata(state: &State, tenant: &TenantId, micros: u64, currency: &str) -> [(&'static str, String); 3] {
    [
        ("metadata[holdfast_cluster]", cluster_tag(state)),
        ("metadata[holdfast_tenant]", tenant.to_string()),
        ("metadata[holdfast_micros]", format!("{micros} {currency}")),
    ]
}

/// Only a holder of the account's API key can set the metadata of a session or an intent.
fn is_ours(state: &State, session: &Value) -> bool {
    let tag = session["metadata"]["holdfast_cluster"].as_str().unwrap_or_default();
    tag.parse::<TokenId>()
        .is_ok_and(|id| state.access_tokens.contains_key(&id))
}

/// Creates a Checkout Session, and returns its page.
pub(super) async fn checkout(
    api: &Api,
    account: &Stripe,
    state: &State,
    top_up: &TopUp<'_>,
) -> Result<String, Failure> {
    let TopUp {
        tenant,
        micros,
        currency,
        ..
    } = top_up;
    // Stripe requires a third decimal to be zero.
    let step = unit(currency).max(10_000);
    if !micros.is_multiple_of(step) {
        let step = holdfast_proto::billing::display::exact(step, currency);
        return Err(invalid_amount(format!(
            "Stripe requires a multiple of {step} {currency}"
        )));
    }
    let (locale, product) = match top_up.language {
        Some(Language::Zh) => ("zh", format!("账户充值：{tenant}")),
        other => (other.map_or("auto", |_| "en"), format!("Account credit for {tenant}")),
    };
    let mut form = vec![
        ("mode", "payment".to_owned()),
        ("locale", locale.to_owned()),
        ("success_url", top_up.return_url("paid")),
        ("cancel_url", top_up.return_url("cancelled")),
        // Payments, refunds and disputes then all have the ledger's currency.
        ("adaptive_pricing[enabled]", "false".to_owned()),
        // New accounts have it on. It needs a tax code, and would then add tax to an amount that the ledger taxes.
        ("managed_payments[enabled]", "false".to_owned()),
        ("line_items[0][quantity]", "1".to_owned()),
        ("line_items[0][price_data][currency]", currency.to_ascii_lowercase()),
        (
            "line_items[0][price_data][unit_amount]",
            (micros / unit(currency)).to_string(),
        ),
        ("line_items[0][price_data][product_data][name]", product.clone()),
        ("payment_intent_data[description]", product),
    ];
    form.extend(metadata(state, tenant, *micros, currency));
    let mut methods = account.methods.clone();
    if let Some(below_micros) = top_up.auto_below_micros {
        form.extend(consent::form(state, top_up, below_micros));
        methods = vec![CARD.to_owned()];
    }
    form.extend(top_up.email.map(|email| ("customer_email", email.to_owned())));
    if methods.is_empty() || methods.iter().any(|method| method == "wechat_pay") {
        form.push(("payment_method_options[wechat_pay][client]", "web".to_owned()));
    }
    let keys: Vec<_> = (0..methods.len())
        .map(|index| format!("allowed_payment_method_types[{index}]"))
        .collect();
    form.extend(keys.iter().map(String::as_str).zip(methods));
    Client::new(api, account)?.create_session(&form, &top_up.id).await
}
