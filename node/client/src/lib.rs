//! A client for the Holdfast API, with its request and response types in [`wire`].
//!
//! [`Client`] pins the cluster CA and fails over between nodes; it need not know the leader. It retries a command only under the
//! original request id, so the outcome is applied, rejected or unknown. [`event`] follows the event stream, and [`history`]
//! renders events as text.
//!
//! This crate and its dependencies also build for macOS and Windows.

#[macro_use]
mod compat;

mod attempt;
pub mod connection;
pub mod credentials;
mod error;
pub mod event;
pub mod history;
pub mod invitation;
#[doc(hidden)]
pub mod job_backend;
pub mod lane;
mod lease;
#[doc(hidden)]
pub mod recipe;
#[doc(hidden)]
pub mod release;
mod setup;
#[doc(hidden)]
pub mod ssh;
pub mod stream;
pub mod wire;
#[doc(hidden)]
pub mod words;

use std::borrow::Cow;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use holdfast_base::env::{Clock, Entropy};
use holdfast_base::identity::secret::Secret;
use holdfast_base::zeros;
use holdfast_net::tls::is_ca_mismatch;
use holdfast_proto::id::RequestId;
use reqwest::header::{
    ACCEPT, AUTHORIZATION, CONNECTION, HeaderMap, HeaderValue, SEC_WEBSOCKET_KEY, SEC_WEBSOCKET_VERSION, UPGRADE,
};
use reqwest::{Method, StatusCode};
use serde::Serialize;
use serde::de::DeserializeOwned;

use self::attempt::{Attempt, classify};
pub use self::error::ClientError;
use self::event::lane::EventLane;
use crate::wire::problem::{Problem, code};
use crate::wire::workspace::{SNAPSHOT_PENDING, SNAPSHOT_TIMEOUT};
use crate::wire::{AGE_MS, INDEX, NODES, REQUEST_ID};

/// In a sandbox, which cannot reach a node's loopback address: the Unix socket that leads to it.
#[doc(hidden)]
pub const SOCKET_VARIABLE: &str = "HOLDFAST_SOCKET";

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Per-node timeout in the first round, if there are several nodes. Short, to skip a hung node quickly.
const FIRST_TRY_TIMEOUT: Duration = Duration::from_secs(4);
/// Per-node timeout for all other attempts.
const TRY_TIMEOUT: Duration = Duration::from_secs(15);
/// Longest pause in a download. The node may be waiting for a lost peer to time out.
const STALL_TIMEOUT: Duration = Duration::from_secs(120);
/// Timeout for all attempts of one request. It outlasts a leader election.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// Delay before notifying the user that a write is being retried.
const NOTICE_MS: u64 = 3_000;
const QUORUM_NOTICE: &str = "waiting for a quorum; retrying for up to a minute";
/// Total timeout of a read once a node reports that it cannot be linearized. It allows for one election.
const READ_TIMEOUT: Duration = Duration::from_secs(6);
/// Timeout of a health probe.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// Delay between rounds of attempts.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// A response body with its metadata.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ApiResponse<T> {
    /// The body.
    pub body: T,
    /// Log index of the command, or the applied index of a read.
    pub index: Option<u64>,
    /// The request's id.
    pub request: Option<RequestId>,
    /// Maximum staleness of a stale read; absent for a linearizable one.
    pub age_ms: Option<u64>,
}

/// The consistency of reads.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum View {
    /// Linearizable: reflects every write acknowledged before the read.
    #[default]
    Fresh,
    /// The responding node's local state, which may lag.
    Stale,
    /// The state as of this log index.
    At(u64),
}

/// A connection to a cluster.
pub struct Client {
    http: reqwest::Client,
    addresses: Mutex<Vec<String>>,
    authorization: Option<Secret<HeaderValue>>,
    clock: Arc<dyn Clock>,
    entropy: Arc<dyn Entropy>,
    timeout: Duration,
    view: View,
    /// The QUIC transport for event streams.
    lane: Option<EventLane>,
    /// Called when a write is slow.
    notice: Option<fn(&str)>,
    /// Whether to learn node addresses from responses.
    discovers_nodes: bool,
}

/// A request, reusable across attempts.
struct Call<'a> {
    method: Method,
    path: &'a str,
    body: Option<Vec<u8>>,
    request: Option<RequestId>,
}

/// The part of a response that an attempt's timeout covers.
#[derive(Clone, Copy)]
enum TimeoutScope {
    Whole,
    Headers,
    /// The headers of a WebSocket upgrade.
    Upgrade,
    /// The whole response, after a large upload.
    Bulk,
}

impl Client {
    /// Streams events over QUIC, falling back to HTTPS if UDP is blocked.
    #[must_use]
    pub fn with_lane(mut self, lane: EventLane) -> Self {
        self.lane = Some(lane);
        self
    }

    /// Sets the timeout for all attempts of one request.
    #[must_use]
    pub fn with_timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Uses only the configured addresses, ignoring those advertised in responses.
    #[must_use]
    pub fn without_discovery(mut self) -> Self {
        self.discovers_nodes = false;
        self
    }

    /// Sets the consistency of reads.
    #[must_use]
    pub fn with_view(mut self, view: View) -> Self {
        self.view = view;
        self
    }

    /// Sets a callback that receives a message when a write is slow, such as while there is no quorum.
    #[must_use]
    pub fn with_notice(mut self, notice: fn(&str)) -> Self {
        self.notice = Some(notice);
        self
    }

    /// Whether a node responds to a health probe in time, with any status.
    pub async fn is_reachable(&self, address: &str) -> bool {
        let request = self
            .http
            .get(format!("https://{address}/healthz"))
            .timeout(PROBE_TIMEOUT);
        request.send().await.is_ok()
    }

    /// Adds the configured read consistency to a path, unless it already has one.
    fn read_path<'a>(&self, path: &'a str) -> Cow<'a, str> {
        let parameter = match self.view {
            View::Stale => "consistency=stale".to_owned(),
            View::At(index) => format!("at={index}"),
            View::Fresh => return Cow::Borrowed(path),
        };
        if path.contains("consistency=") {
            return Cow::Borrowed(path);
        }
        let separator = if path.contains('?') { '&' } else { '?' };
        Cow::Owned(format!("{path}{separator}{parameter}"))
    }

    /// Returns the configured and discovered addresses, in order of preference.
    pub fn addresses(&self) -> Vec<String> {
        self.addresses.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Generates a request id.
    pub fn new_request_id(&self) -> RequestId {
        RequestId {
            client_ms: self.clock.wall_ms(),
            random: self.entropy.random_u64(),
        }
    }

    /// Sends a GET request and decodes the JSON response.
    ///
    /// # Errors
    /// Any [`ClientError`] but `Unknown`.
    pub async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<ApiResponse<T>, ClientError> {
        self.call(Call {
            method: Method::GET,
            path: &self.read_path(path),
            body: None,
            request: None,
        })
        .await
    }

    /// Gets a plain-text response, such as `/metrics`.
    ///
    /// # Errors
    /// Any [`ClientError`] but `Unknown`.
    pub async fn text(&self, path: &str) -> Result<String, ClientError> {
        let (address, response) = self
            .send(&Call {
                method: Method::GET,
                path,
                body: None,
                request: None,
            })
            .await?;
        response.text().await.map_err(|error| ClientError::Garbled {
            address,
            reason: error.to_string(),
        })
    }

    /// Streams a response of any size to a callback.
    ///
    /// # Errors
    /// Any [`ClientError`] but `Unknown`. The callback's errors are reported as `Garbled`.
    pub async fn fetch(&self, path: &str, sink: impl FnMut(&[u8]) -> std::io::Result<()>) -> Result<(), ClientError> {
        self.fetch_with_headers(path, sink).await.map(drop)
    }

    /// As [`Self::fetch`], and returns the response's headers.
    #[doc(hidden)]
    pub async fn fetch_with_headers(
        &self,
        path: &str,
        mut sink: impl FnMut(&[u8]) -> std::io::Result<()>,
    ) -> Result<HeaderMap, ClientError> {
        let call = Call {
            method: Method::GET,
            path: &self.read_path(path),
            body: None,
            request: None,
        };
        let (address, mut response) = self.send_timed(&call, TimeoutScope::Headers).await?;
        let invalid = |reason: String| ClientError::Garbled {
            address: address.clone(),
            reason,
        };
        let coding = response.headers().get(reqwest::header::CONTENT_ENCODING);
        let mut decoder = coding
            .filter(|name| *name == zeros::CODING)
            .map(|_| zeros::Decoder::default());
        while let Some(chunk) = tokio::time::timeout(STALL_TIMEOUT, response.chunk())
            .await
            .map_err(|_| invalid("the download stalled".to_owned()))?
            .map_err(|_| invalid("the download was cut short".to_owned()))?
        {
            let passed = match &mut decoder {
                Some(decoder) => decoder.decode(&chunk, &mut sink),
                None => sink(&chunk),
            };
            passed.map_err(|error| invalid(error.to_string()))?;
        }
        Ok(std::mem::take(response.headers_mut()))
    }

    /// Sends a read-only POST request, such as for a quote.
    ///
    /// # Errors
    /// Any [`ClientError`] but `Unknown`.
    pub async fn query<T: DeserializeOwned>(
        &self,
        path: &str,
        body: &impl Serialize,
    ) -> Result<ApiResponse<T>, ClientError> {
        self.call(Call {
            method: Method::POST,
            path: &self.read_path(path),
            body: Some(json(body)),
            request: None,
        })
        .await
    }

    /// Issues a command under a new request id.
    ///
    /// # Errors
    /// Any [`ClientError`].
    pub async fn command<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        body: &impl Serialize,
    ) -> Result<ApiResponse<T>, ClientError> {
        self.command_as(self.new_request_id(), method, path, body).await
    }

    /// Issues a command under the caller's request id, so that the caller can retry safely after a crash.
    ///
    /// # Errors
    /// Any [`ClientError`].
    pub async fn command_as<T: DeserializeOwned>(
        &self,
        request: RequestId,
        method: Method,
        path: &str,
        body: &impl Serialize,
    ) -> Result<ApiResponse<T>, ClientError> {
        self.call(Call {
            method,
            path,
            body: Some(json(body)),
            request: Some(request),
        })
        .await
    }

    async fn call<T: DeserializeOwned>(&self, call: Call<'_>) -> Result<ApiResponse<T>, ClientError> {
        let (address, response) = self.send(&call).await?;
        let index = header(response.headers(), INDEX);
        let age_ms = header(response.headers(), AGE_MS);
        let invalid = |reason: String| ClientError::Garbled {
            address: address.clone(),
            reason,
        };
        let bytes = match (response.bytes().await, call.request) {
            (Ok(bytes), _) => bytes,
            (Err(error), Some(request)) => {
                return Err(ClientError::Unknown {
                    request,
                    reason: error.to_string(),
                });
            }
            (Err(error), None) => return Err(invalid(error.to_string())),
        };
        let body = serde_json::from_slice(&bytes).map_err(|error| invalid(error.to_string()))?;
        Ok(ApiResponse {
            body,
            index,
            request: call.request,
            age_ms,
        })
    }

    async fn send(&self, call: &Call<'_>) -> Result<(String, reqwest::Response), ClientError> {
        self.send_timed(call, TimeoutScope::Whole).await
    }

    /// Tries the nodes in turn until the request succeeds, is rejected or times out.
    async fn send_timed(
        &self,
        call: &Call<'_>,
        scope: TimeoutScope,
    ) -> Result<(String, reqwest::Response), ClientError> {
        let start_ms = self.clock.boot_ms();
        let mut source = None;
        let mut unknown = None;
        let mut retryable = None;
        let mut limit = FIRST_TRY_TIMEOUT;
        let mut notice = self.notice;
        loop {
            let addresses = self.addresses();
            if addresses.len() == 1 {
                limit = TRY_TIMEOUT;
            }
            let mut wrong_ca = 0;
            for address in &addresses {
                let Some(outcome) = self.attempt_with_timeout(address, call, limit, scope).await else {
                    continue;
                };
                match outcome {
                    Attempt::Done(response) => {
                        self.discover_addresses(address, response.headers());
                        return Ok((address.clone(), response));
                    }
                    Attempt::Rejected(problem) => {
                        self.merge_addresses(address, std::iter::empty());
                        return Err(match call.request {
                            Some(request) if unknown.is_some() && problem.code == code::REQUEST_TOO_OLD => {
                                let reason = problem.detail;
                                ClientError::Unknown { request, reason }
                            }
                            _ => ClientError::Refused { problem },
                        });
                    }
                    Attempt::Unreachable(error) => {
                        wrong_ca += usize::from(is_ca_mismatch(&error));
                        source = Some(error);
                    }
                    Attempt::Retryable(problem) => retryable = Some(problem),
                    Attempt::Unknown(reason) => unknown = Some(reason),
                }
            }
            if wrong_ca > 0 && wrong_ca == addresses.len() {
                return Err(ClientError::Stranger { addresses });
            }
            if self.timed_out(start_ms, call.request.is_none(), retryable.as_deref()) {
                return Err(match (unknown, call.request, retryable) {
                    (Some(reason), Some(request), _) => ClientError::Unknown { request, reason },
                    (Some(reason), None, _) => ClientError::Garbled {
                        address: addresses.join(", "),
                        reason,
                    },
                    // A node's error response is more useful than a connection error.
                    (None, _, Some(problem)) => ClientError::Refused { problem },
                    (None, _, None) => ClientError::Unreachable { addresses, source },
                });
            }
            // Fail fast if the only known node does not accept connections.
            if unknown.is_none() && source.as_ref().is_some_and(reqwest::Error::is_connect) && addresses.len() == 1 {
                return Err(ClientError::Unreachable { addresses, source });
            }
            if call.request.is_some()
                && self.clock.boot_ms().saturating_sub(start_ms) >= NOTICE_MS
                && let Some(notice) = notice.take()
            {
                let limited = retryable
                    .as_ref()
                    .filter(|why| matches!(&*why.code, code::BUSY | SNAPSHOT_PENDING));
                notice(limited.map_or(QUORUM_NOTICE, |problem| &problem.detail));
            }
            tokio::time::sleep(RETRY_DELAY).await;
            limit = TRY_TIMEOUT;
        }
    }

    /// Whether a request has timed out. The limit depends on the last retryable error.
    fn timed_out(&self, start_ms: u64, is_read: bool, retryable: Option<&Problem>) -> bool {
        let timeout = match retryable {
            Some(problem) if is_read && problem.code == code::NOT_FRESH => self.timeout.min(READ_TIMEOUT),
            Some(problem) if problem.code == SNAPSHOT_PENDING => self.timeout.max(SNAPSHOT_TIMEOUT),
            _ => self.timeout,
        };
        u128::from(self.clock.boot_ms().saturating_sub(start_ms)) >= timeout.as_millis()
    }

    async fn attempt(&self, address: &str, call: &Call<'_>, limit: Option<Duration>, scope: TimeoutScope) -> Attempt {
        let mut request = self
            .http
            .request(call.method.clone(), format!("https://{address}{}", call.path));
        if let Some(limit) = limit {
            request = request.timeout(limit);
        }
        request = request.header(ACCEPT, "application/json");
        if let Some(authorization) = &self.authorization {
            request = request.header(AUTHORIZATION, authorization.expose().clone());
        }
        if matches!(scope, TimeoutScope::Headers) {
            request = request.header(reqwest::header::ACCEPT_ENCODING, zeros::CODING);
        }
        if matches!(scope, TimeoutScope::Upgrade) {
            request = request
                .header(CONNECTION, "upgrade")
                .header(UPGRADE, "websocket")
                .header(SEC_WEBSOCKET_VERSION, "13")
                .header(
                    SEC_WEBSOCKET_KEY,
                    tokio_tungstenite::tungstenite::handshake::client::generate_key(),
                );
        }
        if let Some(id) = call.request {
            request = request.header(REQUEST_ID, id.to_string());
        }
        if let Some(body) = &call.body {
            request = request
                .header(reqwest::header::CONTENT_TYPE, "application/json")
                .body(body.clone());
        }
        match request.send().await {
            Ok(response) if response.status().is_success() || response.status() == StatusCode::SWITCHING_PROTOCOLS => {
                Attempt::Done(response)
            }
            Ok(response) => classify(response).await,
            Err(error) if error.is_connect() || call.request.is_none() => Attempt::Unreachable(error.without_url()),
            Err(error) => Attempt::Unknown(error.without_url().to_string()),
        }
    }

    /// Moves an unresponsive node to the end of the address list.
    fn deprioritize(&self, address: &str) {
        let mut addresses = self.addresses.lock().unwrap_or_else(PoisonError::into_inner);
        let (hung, mut others): (Vec<_>, Vec<_>) = addresses.drain(..).partition(|known| known == address);
        others.extend(hung);
        *addresses = others;
    }

    /// Learns the addresses advertised in a response's headers.
    fn discover_addresses(&self, responder: &str, headers: &HeaderMap) {
        if let Some(advertised) = headers.get(NODES).and_then(|value| value.to_str().ok()) {
            self.merge_addresses(responder, advertised.split(',').map(str::to_owned));
        }
    }

    /// Merges addresses into the list, with the responding node first.
    fn merge_addresses(&self, responder: &str, advertised: impl Iterator<Item = String>) {
        if !self.discovers_nodes {
            return;
        }
        let mut addresses = self.addresses.lock().unwrap_or_else(PoisonError::into_inner);
        let mut known = vec![responder.to_owned()];
        for address in advertised.chain(addresses.drain(..)) {
            if !address.is_empty() && !known.contains(&address) {
                known.push(address);
            }
        }
        known.truncate(16);
        *addresses = known;
    }
}

fn header<T: std::str::FromStr>(headers: &HeaderMap, name: &str) -> Option<T> {
    headers.get(name)?.to_str().ok()?.parse().ok()
}

fn json(body: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(body).expect("API types have only string keys")
}

/// Percent-encodes a path segment or query value.
pub fn segment(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for byte in text.bytes() {
        match byte {
            b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'-' | b'.' | b'_' | b'~' => out.push(char::from(byte)),
            byte => out.push_str(&format!("%{byte:02X}")),
        }
    }
    out
}

released_names!(crate);
