//! Online payments: top-ups through Stripe Checkout or a payment link, and the reports that credit them.
//!
//! Only voters hold the secrets and may record a payment. Other nodes pass the unchanged request to the leader, which verifies it.

pub(crate) mod auto_top_up;
pub(crate) mod callback;
mod config;
mod ledger;
pub(crate) mod list;
mod signature;
pub(crate) mod stripe;
pub(crate) mod top_up;

use std::sync::OnceLock;

use axum::http::StatusCode;
pub use holdfast_client::wire::payment as wire;

pub use self::config::Config;
use crate::Api;
use crate::problem::Failure;

/// A node's payment settings and caches.
#[derive(Default)]
pub(crate) struct Payments {
    config: Config,
    http: OnceLock<reqwest::Client>,
    sessions: top_up::SessionLimit,
    dates: list::Dates,
}

impl Payments {
    pub(crate) fn new(config: &Config) -> Self {
        Self {
            config: config.clone(),
            ..Self::default()
        }
    }
}

/// Makes the charges of automatic top-up whenever this node is the leader.
pub fn start(api: &Api) {
    if let Some(account) = &api.payments.config.0.stripe {
        tokio::spawn(stripe::charger::run(api.clone(), account.clone()));
    }
}

fn off(detail: &str) -> Failure {
    Failure::new(StatusCode::CONFLICT, "payments-off", detail)
}

/// Logs the cause and returns a generic error, because the cause can name files and keys.
fn unavailable(cause: &str) -> Failure {
    tracing::warn!(?cause, "online payments are unavailable");
    let detail = "online payment is unavailable; try again later, or ask the operator to check the node's log";
    Failure::new(StatusCode::SERVICE_UNAVAILABLE, "payments-unavailable", detail)
}

fn invalid_amount(detail: String) -> Failure {
    Failure::new(StatusCode::UNPROCESSABLE_ENTITY, "payment-amount", detail)
}
