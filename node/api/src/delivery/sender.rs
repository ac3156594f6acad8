//! Sends webhook requests over HTTP.
//!
//! To limit SSRF, redirects are not followed, and only a response's status and `Retry-After` are stored or shown. The
//! receiver could be an internal service that a tenant is trying to read.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use holdfast_base::error::chain;
use holdfast_net::egress::EgressPolicy;
use holdfast_net::egress::client::guarded;
use holdfast_net::egress::proxy::{Proxy, permit};
use reqwest::Client;
use reqwest::header::{CONTENT_TYPE, RETRY_AFTER};

use super::advice;

/// Timeout for a whole request. Slower receivers should acknowledge first and process the event later.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);
/// Maximum response size to drain. A longer response closes the connection instead.
const RESPONSE_BYTES_MAX: usize = 16 << 10;

/// A signed webhook request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Message {
    /// The event's ID, stable across retries.
    pub id: String,
    /// Signing time, in Unix seconds.
    pub at_s: u64,
    /// The signature.
    pub signature: String,
    /// The event as CloudEvents JSON.
    pub body: Bytes,
}

/// Sends webhook requests.
pub trait WebhookSender: Send + Sync + 'static {
    /// Checks a URL against the egress policy, as far as possible without connecting.
    ///
    /// # Errors
    /// Returns a human-readable reason if the URL is not allowed.
    fn check(&self, url: &str) -> Result<(), String>;

    /// Makes one delivery attempt. The error is human-readable.
    fn post(&self, url: String, message: Message) -> BoxFuture<'_, Result<(), String>>;
}

/// Posts over HTTP.
pub struct HttpSender {
    egress: Arc<EgressPolicy>,
    /// Built lazily: root certificates take memory, and most nodes never deliver webhooks.
    https: OnceLock<Result<Client, String>>,
    http: OnceLock<Result<Client, String>>,
}

impl HttpSender {
    /// Creates a sender that enforces an egress policy.
    pub fn new(egress: EgressPolicy) -> Self {
        Self {
            egress: Arc::new(egress),
            https: OnceLock::new(),
            http: OnceLock::new(),
        }
    }

    fn client(&self, encrypted: bool) -> Result<&Client, String> {
        let cell = if encrypted { &self.https } else { &self.http };
        let client = cell.get_or_init(|| {
            let builder = guarded(self.egress.clone(), Proxy::current(), encrypted)?
                .timeout(REQUEST_TIMEOUT)
                .pool_max_idle_per_host(1);
            builder.build().map_err(|error| chain(&error))
        });
        client.as_ref().map_err(Clone::clone)
    }
}

impl WebhookSender for HttpSender {
    fn check(&self, url: &str) -> Result<(), String> {
        self.egress.check_url(url).map(drop)
    }

    fn post(&self, url: String, message: Message) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async move {
            let url = self.egress.check_url(&url)?;
            permit(&self.egress, Proxy::current(), &url).await?;
            let request = self
                .client(url.scheme() == "https")?
                .post(url)
                .header(CONTENT_TYPE, "application/cloudevents+json")
                .header("webhook-id", message.id)
                .header("webhook-timestamp", message.at_s)
                .header("webhook-signature", message.signature)
                .body(message.body);
            let mut response = request.send().await.map_err(failure_reason)?;
            let status = response.status();
            let mut left = RESPONSE_BYTES_MAX;
            // Drain the body so that the connection can be reused.
            while let Ok(Some(chunk)) = response.chunk().await {
                let Some(rest) = left.checked_sub(chunk.len()) else {
                    break;
                };
                left = rest;
            }
            let retry_after = response
                .headers()
                .get(RETRY_AFTER)
                .and_then(|value| value.to_str().ok());
            match status.is_success() {
                true => Ok(()),
                false => Err(advice::reason(status, retry_after, message.at_s)),
            }
        })
    }
}

fn failure_reason(error: reqwest::Error) -> String {
    match error.is_timeout() {
        true => format!("request timed out after {} s", REQUEST_TIMEOUT.as_secs()),
        false => chain(&error.without_url()),
    }
}

released_names!(delivery::sender);
