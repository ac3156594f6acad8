//! Requests to Stripe's API. They need the permission for Checkout Sessions, and automatic top-up that for PaymentIntents.

use std::sync::OnceLock;
use std::time::Duration;

use holdfast_base::error::chain;
use holdfast_base::identity::secret::Secret;
use holdfast_client::segment;
use holdfast_net::egress::proxy::Proxy;
use holdfast_net::tls::web_client;
use reqwest::header::CONTENT_TYPE;
use reqwest::redirect::Policy;
use reqwest::{RequestBuilder, StatusCode};
use serde_json::Value;

use crate::Api;
use crate::payment::config::{Stripe, is_secure, read_secrets};
use crate::payment::{invalid_amount, unavailable};
use crate::problem::Failure;

/// Pinned API version, which overrides the account's default. The library used in tests has this version's types.
const VERSION: &str = "2026-12-16.endive";
const API_BASE: &str = "https://api.stripe.com";
/// Leaves time to commit within the API's own timeout.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Largest response; a session takes a few KiB.
const BODY_BYTES_MAX: usize = 1 << 20;

pub(super) struct Client<'a> {
    http: &'a OnceLock<reqwest::Client>,
    /// The URL up to and including `/v1`.
    base: String,
    key: Secret<String>,
}

impl<'a> Client<'a> {
    pub(super) fn new(api: &'a Api, account: &Stripe) -> Result<Self, Failure> {
        let base = account.api_base.as_deref().unwrap_or(API_BASE);
        Ok(Self {
            http: &api.payments.http,
            base: format!("{}/v1", base.trim_end_matches('/').trim_end_matches("/v1")),
            key: read_secrets(&account.secret_key_file, &["sk_", "rk_"])?.swap_remove(0),
        })
    }

    pub(super) fn is_live(&self) -> bool {
        !self.key.expose().contains("_test_")
    }

    pub(super) async fn create_session(
        &self,
        form: &[(&str, String)],
        idempotency_key: &str,
    ) -> Result<String, Failure> {
        let request = self.post("checkout/sessions", form)?;
        let session = self.send(request.header("idempotency-key", idempotency_key)).await?;
        let url = session["url"].as_str().filter(|url| is_secure(url));
        url.map(str::to_owned)
            .ok_or_else(|| unavailable("Stripe returned no checkout URL"))
    }

    /// Returns the session of a PaymentIntent, or null if it has none.
    pub(super) async fn session_of(&self, intent: &str) -> Result<Value, Failure> {
        let url = format!("{}/checkout/sessions?payment_intent={}", self.base, segment(intent));
        let list = self.send(self.http()?.get(url)).await?;
        let sessions = list["data"]
            .as_array()
            .ok_or_else(|| unavailable("Stripe returned no list of sessions"))?;
        Ok(sessions.first().cloned().unwrap_or_default())
    }

    /// Returns a PaymentIntent, or `None` if this key cannot read it.
    pub(super) async fn intent(&self, id: &str) -> Result<Option<Value>, Failure> {
        let url = format!("{}/payment_intents/{}", self.base, segment(id));
        self.attempt(self.http()?.get(url)).await
    }

    pub(super) async fn create_intent(&self, form: &[(&str, String)]) -> Result<Option<Value>, Failure> {
        self.attempt(self.post("payment_intents", form)?).await
    }

    /// Charges the intent's card without its holder. The intent's status then has the outcome.
    pub(super) async fn confirm_intent(&self, id: &str) -> Result<(), Failure> {
        let path = format!("payment_intents/{}/confirm", segment(id));
        let request = self.post(&path, &[("off_session", "true".to_owned())])?;
        self.attempt(request).await.map(drop)
    }

    /// Cancels an intent, unless it was confirmed first.
    pub(super) async fn cancel_intent(&self, id: &str) -> Result<(), Failure> {
        let path = format!("payment_intents/{}/cancel", segment(id));
        self.attempt(self.post(&path, &[])?).await.map(drop)
    }

    fn post(&self, path: &str, form: &[(&str, String)]) -> Result<RequestBuilder, Failure> {
        let pairs: Vec<_> = form
            .iter()
            .map(|(name, value)| format!("{name}={}", segment(value)))
            .collect();
        let request = self.http()?.post(format!("{}/{path}", self.base));
        let request = request.header(CONTENT_TYPE, "application/x-www-form-urlencoded");
        Ok(request.body(pairs.join("&")))
    }

    fn http(&self) -> Result<&reqwest::Client, Failure> {
        if let Some(http) = self.http.get() {
            return Ok(http);
        }
        let http = Proxy::apply(Proxy::current(), reqwest::Client::builder())
            .tls_backend_preconfigured(web_client().map_err(|error| unavailable(&chain(&error)))?)
            .redirect(Policy::none())
            .timeout(TIMEOUT)
            .user_agent(concat!("holdfast/", env!("CARGO_PKG_VERSION")))
            .build()
            .map_err(unreachable)?;
        Ok(self.http.get_or_init(|| http))
    }

    async fn send(&self, request: RequestBuilder) -> Result<Value, Failure> {
        let (status, body) = self.exchange(request).await?;
        accepted(status, body)
    }

    /// Like [`Self::send`], but returns `None` for a rejection that a retry would only repeat.
    async fn attempt(&self, request: RequestBuilder) -> Result<Option<Value>, Failure> {
        let (status, body) = self.exchange(request).await?;
        if !matches!(status.as_u16(), 400 | 402..=404) || body["error"].is_null() {
            return accepted(status, body).map(Some);
        }
        let cause = body["error"]["message"].as_str().unwrap_or_default();
        tracing::warn!(%status, ?cause, "Stripe rejected a request about a payment");
        Ok(None)
    }

    async fn exchange(&self, request: RequestBuilder) -> Result<(StatusCode, Value), Failure> {
        let request = request.bearer_auth(self.key.expose()).header("stripe-version", VERSION);
        let (mut response, mut bytes) = (request.send().await.map_err(unreachable)?, Vec::new());
        while let Some(chunk) = response.chunk().await.map_err(unreachable)? {
            bytes.extend_from_slice(&chunk);
            if bytes.len() > BODY_BYTES_MAX {
                return Err(unavailable(&format!(
                    "Stripe's response exceeds {BODY_BYTES_MAX} bytes"
                )));
            }
        }
        Ok((response.status(), serde_json::from_slice(&bytes).unwrap_or_default()))
    }
}

fn accepted(status: StatusCode, body: Value) -> Result<Value, Failure> {
    if status.is_success() {
        return Ok(body);
    }
    let message = body["error"]["message"].as_str().unwrap_or_default();
    Err(match body["error"]["code"].as_str() {
        Some("amount_too_small" | "amount_too_large") => {
            invalid_amount(format!("Stripe rejected the amount: {message}"))
        }
        // An earlier try is still running; clients retry this code.
        Some("idempotency_key_in_use") => crate::middleware::busy(),
        _ => unavailable(&format!("Stripe returned {status}: {message}")),
    })
}

fn unreachable(error: reqwest::Error) -> Failure {
    unavailable(&format!("cannot reach Stripe: {}", chain(&error)))
}
