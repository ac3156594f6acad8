//! Consent to automatic top-up: a checkout shows the terms and saves the card, and its payment turns the setting on.

use holdfast_proto::billing::display;
use holdfast_proto::billing::policy::Language;
use holdfast_proto::customer::CustomerAction;
use holdfast_proto::customer::auto_top_up::{AutoTopUpAction, CHARGES_MAX, Mandate};
use holdfast_storage::machine::state::State;
use serde_json::Value;

use crate::Api;
use crate::payment::ledger::{self, ReportedPayment};
use crate::payment::top_up::TopUp;
use crate::problem::Failure;

/// Returns the additional parameters of a Checkout Session.
pub(super) fn form(state: &State, top_up: &TopUp<'_>, below_micros: u64) -> [(&'static str, String); 6] {
    let TopUp { tenant, currency, .. } = top_up;
    let [amount, below] = [top_up.micros, below_micros].map(|micros| display::amount(micros, currency));
    let terms = match top_up.language {
        Some(Language::Zh) => format!(
            "付款即表示您同意开启自动充值：每当账户 {tenant} 的可用资金低于 {below} 时，从此卡扣款 {amount}，\
             每 24 小时最多 {CHARGES_MAX} 次。您可以随时在控制台的充值页面关闭。"
        ),
        _ => format!(
            "By paying, you agree to automatic top-up: this card is charged {amount} whenever the available funds of \
             {tenant} fall below {below}, at most {CHARGES_MAX} times in 24 hours. You can turn this off at any time on \
             the console's Top up page."
        ),
    };
    let revision = state.auto_top_up(tenant).map_or(0, |setting| setting.revision);
    [
        ("customer_creation", "always".to_owned()),
        ("payment_intent_data[setup_future_usage]", "off_session".to_owned()),
        ("custom_text[submit][message]", terms),
        ("metadata[holdfast_below_micros]", below_micros.to_string()),
        ("metadata[holdfast_revision]", revision.to_string()),
        ("metadata[holdfast_timeline]", state.timeline()),
    ]
}

/// Turns automatic top-up on if a credited session asked for it.
pub(super) async fn record(api: &Api, session: &Value, paid: &ReportedPayment) -> Result<(), Failure> {
    let text = |name: &str| session["metadata"][name].as_str();
    let number = |name: &str| text(name)?.parse::<u64>().ok();
    let (Some(below_micros), Some(revision), Some(timeline)) = (
        number("holdfast_below_micros"),
        number("holdfast_revision"),
        text("holdfast_timeline"),
    ) else {
        return Ok(());
    };
    let mandate = Mandate {
        payment: paid.reference.clone(),
        micros: paid.micros,
        below_micros,
        currency: paid.currency.clone(),
        timeline: timeline.to_owned(),
    };
    let action = AutoTopUpAction::TurnOn(revision, mandate);
    ledger::commit(api, CustomerAction::AutoTopUp(paid.tenant.parse()?, action)).await
}
