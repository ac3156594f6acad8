//! Posts one event to one receiver.
//!
//! Owns the seam [`Outlet`] and its real form over HTTP. Called by [`crate::dispatcher`]. The one rule: nothing that a receiver says is
//! followed, kept or shown but its status and `Retry-After`: it may be a service inside that a tenant wants to read through us.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use holdfast_base::error::chain;
use holdfast_net::egress::Reach;
use holdfast_net::egress::client::guarded;
use holdfast_net::egress::proxy::{Proxy, permit};
use reqwest::Client;
use reqwest::header::{CONTENT_TYPE, RETRY_AFTER};

use super::advice;

/// Time for a receiver to take an event, all in all: whoever needs longer takes it first and works on it later.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(15);
/// An answer that is longer is not read to its end; the connection is given up instead.
const ANSWER_BYTES_MAX: usize = 16 << 10;

/// An event on its way, signed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Message {
    /// Names the event; the same at every try.
    pub id: String,
    /// When it was signed, in seconds since 1970.
    pub at_s: u64,
    /// The signature.
    pub signature: String,
    /// The event, as CloudEvents have it.
    pub body: Bytes,
}

/// The way out.
pub trait Outlet: Send + Sync + 'static {
    /// Says why no webhook may lead to a URL, as far as that shows before a connection is made.
    ///
    /// # Errors
    /// A text for a person.
    fn check(&self, url: &str) -> Result<(), String>;

    /// Posts once. The error is a text for a person.
    fn post(&self, url: String, message: Message) -> BoxFuture<'_, Result<(), String>>;
}

/// Posts over HTTP.
pub struct HttpOutlet {
    reach: Arc<Reach>,
    /// Made when they are needed: the roots of trust take memory, and most nodes never deliver.
    encrypted: OnceLock<Result<Client, String>>,
    clear: OnceLock<Result<Client, String>>,
}

impl HttpOutlet {
    /// Posts to what `reach` allows.
    pub fn new(reach: Reach) -> Self {
        Self {
            reach: Arc::new(reach),
            encrypted: OnceLock::new(),
            clear: OnceLock::new(),
        }
    }

    fn client(&self, encrypted: bool) -> Result<&Client, String> {
        let place = if encrypted { &self.encrypted } else { &self.clear };
        let made = place.get_or_init(|| {
            let builder = guarded(self.reach.clone(), Proxy::current(), encrypted)?
                .timeout(ANSWER_TIMEOUT)
                .pool_max_idle_per_host(1);
            builder.build().map_err(|error| chain(&error))
        });
        made.as_ref().map_err(Clone::clone)
    }
}

impl Outlet for HttpOutlet {
    fn check(&self, url: &str) -> Result<(), String> {
        self.reach.judge(url).map(drop)
    }

    fn post(&self, url: String, message: Message) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async move {
            let url = self.reach.judge(&url)?;
            permit(&self.reach, Proxy::current(), &url).await?;
            let request = self
                .client(url.scheme() == "https")?
                .post(url)
                .header(CONTENT_TYPE, "application/cloudevents+json")
                .header("webhook-id", message.id)
                .header("webhook-timestamp", message.at_s)
                .header("webhook-signature", message.signature)
                .body(message.body);
            let mut answer = request.send().await.map_err(told)?;
            let status = answer.status();
            let mut left = ANSWER_BYTES_MAX;
            // Read to its end, an answer leaves a connection for the next event.
            while let Ok(Some(piece)) = answer.chunk().await {
                let Some(rest) = left.checked_sub(piece.len()) else {
                    break;
                };
                left = rest;
            }
            let retry_after = answer.headers().get(RETRY_AFTER).and_then(|value| value.to_str().ok());
            match status.is_success() {
                true => Ok(()),
                false => Err(advice::reason(status, retry_after, message.at_s)),
            }
        })
    }
}

/// Why nothing came of a request.
fn told(error: reqwest::Error) -> String {
    match error.is_timeout() {
        true => format!("it did not take the event within {} s", ANSWER_TIMEOUT.as_secs()),
        false => chain(&error.without_url()),
    }
}
