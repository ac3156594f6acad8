//! A client for the Holdfast API, with its request and response types in [`wire`].
//!
//! [`Client`] pins the cluster CA and fails over between nodes; it need not know the leader. It retries a command only under the
//! original request id, so the outcome is applied, rejected or unknown. [`event`] follows the event stream, and [`history`]
//! renders events as text.
//!
//! This crate and its dependencies use POSIX calls only, unless guarded by `target_os`.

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
pub mod stream;
pub mod wire;

use std::borrow::Cow;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use holdfast_base::bearer::Bearer;
use holdfast_base::env::{Clock, Entropy};
use holdfast_base::identity::secret::Secret;
use holdfast_net::tls::is_another_authority;
use holdfast_proto::id::RequestId;
use reqwest::header::{
    ACCEPT, AUTHORIZATION, CONNECTION, HeaderMap, HeaderValue, SEC_WEBSOCKET_KEY, SEC_WEBSOCKET_VERSION, UPGRADE,
};
use reqwest::{Method, StatusCode};
use rustls::ClientConfig;
use serde::Serialize;
use serde::de::DeserializeOwned;

pub use self::error::ClientError;
use self::event::lane::EventLane;
use crate::wire::problem::{Problem, code};
use crate::wire::workspace::{SNAPSHOT_PATIENCE, SNAPSHOT_PENDING};
use crate::wire::{AGE_MS, INDEX, NODES, REQUEST_ID};

/// Time to connect to one node.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Probes of a silent connection, after which a stream counts as broken and is opened elsewhere.
const PROBES_MAX: u32 = 3;
/// Time for one node to answer the first try of a request, while there are others to ask: one that hangs is passed over.
const FIRST_TRY_TIMEOUT: Duration = Duration::from_secs(4);
/// Time for one node to answer any later try.
const TRY_TIMEOUT: Duration = Duration::from_secs(15);
/// Longest pause in a download. The node may be waiting for a lost peer to time out.
const STALL_TIMEOUT: Duration = Duration::from_secs(120);
/// Time over all tries of one request: longer than an election, shorter than a person's patience.
const PATIENCE: Duration = Duration::from_secs(30);
/// After so long a person is told that a change is still tried.
const NOTICE_MS: u64 = 3_000;
const WAITS: &str = "waiting for a quorum; retrying for up to a minute";
/// Time over all tries of a read, once a node has said that nobody confirms its answer: an election is over by then.
const READ_PATIENCE: Duration = Duration::from_secs(6);
/// Time for a node to show that it is there.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// Wait before the nodes are tried again.
const PAUSE: Duration = Duration::from_millis(200);

/// An answer and what it reflects.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Answer<T> {
    /// The body.
    pub body: T,
    /// Log index of the command, or that a read reflects.
    pub index: Option<u64>,
    /// The request's id.
    pub request: Option<RequestId>,
    /// How old the state may be that a read was answered from; absent on a fresh read.
    pub age_ms: Option<u64>,
}

/// Which state reads are answered from.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum View {
    /// One that holds everything that was acknowledged before the read.
    #[default]
    Fresh,
    /// What the node that answers knows, confirmed by a leader or not.
    Stale,
    /// The one after this entry of the log.
    At(u64),
}

/// A connection to a cluster.
pub struct Client {
    http: reqwest::Client,
    addresses: Mutex<Vec<String>>,
    authorization: Option<Secret<HeaderValue>>,
    clock: Arc<dyn Clock>,
    entropy: Arc<dyn Entropy>,
    patience: Duration,
    view: View,
    lane: Option<EventLane>,
    /// Whom to tell that a change takes long.
    notice: Option<fn(&str)>,
    /// Nodes that answers name are asked too.
    meets: bool,
}

/// One request, before it is sent.
struct Call<'a> {
    method: Method,
    path: &'a str,
    body: Option<Vec<u8>>,
    request: Option<RequestId>,
}

/// The part of a response that must arrive within a try's time limit.
#[derive(Clone, Copy)]
enum Timed {
    Whole,
    Headers,
    /// The headers of a switch to WebSocket.
    Upgrade,
    /// All of it, after a large request.
    Bulk,
}

/// What one try came to.
enum Try {
    /// The answer.
    Done(reqwest::Response),
    /// Nothing happened there; another node may do.
    Next(reqwest::Error),
    /// Nothing happened there, and the node says why; later or elsewhere it may.
    Later(Box<Problem>),
    /// Something may have happened; only the same request may be sent again.
    Maybe(String),
    /// It was refused for good.
    Refused(Box<Problem>),
}

impl Client {
    /// Connects to the nodes at `addresses` (`host:port`), in this order of preference.
    ///
    /// # Errors
    /// When the TLS configuration is not one that the HTTP client can use.
    pub fn new(
        addresses: Vec<String>,
        tls: ClientConfig,
        bearer: Option<&Bearer>,
        clock: Arc<dyn Clock>,
        entropy: Arc<dyn Entropy>,
    ) -> Result<Self, ClientError> {
        let http = reqwest::Client::builder()
            .tls_backend_preconfigured(tls)
            .https_only(true)
            .no_proxy()
            .connect_timeout(CONNECT_TIMEOUT)
            .tcp_keepalive(CONNECT_TIMEOUT)
            .tcp_keepalive_interval(CONNECT_TIMEOUT)
            .tcp_keepalive_retries(PROBES_MAX)
            .redirect(reqwest::redirect::Policy::none())
            .build()
            .map_err(ClientError::Setup)?;
        let authorization = bearer.and_then(|bearer| {
            let mut value = HeaderValue::from_str(&format!("Bearer {}", bearer.reveal().expose())).ok()?;
            value.set_sensitive(true);
            Some(Secret::new(value))
        });
        Ok(Self {
            http,
            addresses: Mutex::new(addresses),
            authorization,
            clock,
            entropy,
            patience: PATIENCE,
            view: View::Fresh,
            lane: None,
            notice: None,
            meets: true,
        })
    }

    /// Reads events over the client lane from now on, where UDP comes through; over HTTPS elsewhere.
    #[must_use]
    pub fn with_lane(mut self, lane: EventLane) -> Self {
        self.lane = Some(lane);
        self
    }

    /// Sets how long one request is tried for.
    #[must_use]
    pub fn with_patience(mut self, patience: Duration) -> Self {
        self.patience = patience;
        self
    }

    /// Asks the nodes that it was given and no others, whichever else answers name.
    #[must_use]
    pub fn with_these_alone(mut self) -> Self {
        self.meets = false;
        self
    }

    /// Sets which state reads are answered from.
    #[must_use]
    pub fn with_view(mut self, view: View) -> Self {
        self.view = view;
        self
    }

    /// The same, telling a person when a change waits for a majority.
    #[must_use]
    pub fn with_notice(mut self, notice: fn(&str)) -> Self {
        self.notice = Some(notice);
        self
    }

    /// Whether a node is there: it answers anything at all, soon.
    pub async fn answers(&self, address: &str) -> bool {
        let asked = self
            .http
            .get(format!("https://{address}/healthz"))
            .timeout(PROBE_TIMEOUT);
        asked.send().await.is_ok()
    }

    /// A path to read, with what was said about the state that it is answered from.
    fn read_path<'a>(&self, path: &'a str) -> Cow<'a, str> {
        let said = match self.view {
            View::Stale => "consistency=stale".to_owned(),
            View::At(index) => format!("at={index}"),
            View::Fresh => return Cow::Borrowed(path),
        };
        if path.contains("consistency=") {
            return Cow::Borrowed(path);
        }
        let joint = if path.contains('?') { '&' } else { '?' };
        Cow::Owned(format!("{path}{joint}{said}"))
    }

    /// The nodes that are tried, with those that answers have named since.
    pub fn addresses(&self) -> Vec<String> {
        self.addresses.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Draws a request id.
    pub fn draw_request(&self) -> RequestId {
        RequestId {
            client_ms: self.clock.wall_ms(),
            random: self.entropy.random_u64(),
        }
    }

    /// Reads.
    ///
    /// # Errors
    /// Any [`ClientError`] but `Unknown`.
    pub async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<Answer<T>, ClientError> {
        self.call(Call {
            method: Method::GET,
            path: &self.read_path(path),
            body: None,
            request: None,
        })
        .await
    }

    /// Reads something that is not JSON, such as `/metrics`.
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

    /// Fetches bytes, however many, and hands them on as they come.
    ///
    /// # Errors
    /// Any [`ClientError`] but `Unknown`; what `take` refuses is told as garbled.
    pub async fn fetch(
        &self,
        path: &str,
        mut take: impl FnMut(&[u8]) -> std::io::Result<()>,
    ) -> Result<(), ClientError> {
        let call = Call {
            method: Method::GET,
            path: &self.read_path(path),
            body: None,
            request: None,
        };
        let (address, mut response) = self.send_timed(&call, Timed::Headers).await?;
        let garbled = |reason: String| ClientError::Garbled {
            address: address.clone(),
            reason,
        };
        while let Some(piece) = tokio::time::timeout(STALL_TIMEOUT, response.chunk())
            .await
            .map_err(|_| garbled("the download stalled".to_owned()))?
            .map_err(|_| garbled("the download was cut short".to_owned()))?
        {
            take(&piece).map_err(|error| garbled(error.to_string()))?;
        }
        Ok(())
    }

    /// Asks something that changes nothing, such as a quote.
    ///
    /// # Errors
    /// Any [`ClientError`] but `Unknown`.
    pub async fn ask<T: DeserializeOwned>(&self, path: &str, body: &impl Serialize) -> Result<Answer<T>, ClientError> {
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
    ) -> Result<Answer<T>, ClientError> {
        self.command_as(self.draw_request(), method, path, body).await
    }

    /// Issues a command under a request id that the caller keeps, to send it again after a crash of its own.
    ///
    /// # Errors
    /// Any [`ClientError`].
    pub async fn command_as<T: DeserializeOwned>(
        &self,
        request: RequestId,
        method: Method,
        path: &str,
        body: &impl Serialize,
    ) -> Result<Answer<T>, ClientError> {
        self.call(Call {
            method,
            path,
            body: Some(json(body)),
            request: Some(request),
        })
        .await
    }

    async fn call<T: DeserializeOwned>(&self, call: Call<'_>) -> Result<Answer<T>, ClientError> {
        let (address, response) = self.send(&call).await?;
        let index = header(response.headers(), INDEX);
        let age_ms = header(response.headers(), AGE_MS);
        let garbled = |reason: String| ClientError::Garbled {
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
            (Err(error), None) => return Err(garbled(error.to_string())),
        };
        let body = serde_json::from_slice(&bytes).map_err(|error| garbled(error.to_string()))?;
        Ok(Answer {
            body,
            index,
            request: call.request,
            age_ms,
        })
    }

    async fn send(&self, call: &Call<'_>) -> Result<(String, reqwest::Response), ClientError> {
        self.send_timed(call, Timed::Whole).await
    }

    /// Tries the nodes in turn until one answers, it is refused, or patience ends.
    async fn send_timed(&self, call: &Call<'_>, timed: Timed) -> Result<(String, reqwest::Response), ClientError> {
        let begun = self.clock.boot_ms();
        let mut source = None;
        let mut maybe = None;
        let mut later = None;
        let mut limit = FIRST_TRY_TIMEOUT;
        let mut notice = self.notice;
        loop {
            let addresses = self.addresses();
            if addresses.len() == 1 {
                limit = TRY_TIMEOUT;
            }
            let mut strangers = 0;
            for address in &addresses {
                let Some(tried) = self.attempt_within(address, call, limit, timed).await else {
                    continue;
                };
                match tried {
                    Try::Done(response) => {
                        self.learn(address, response.headers());
                        return Ok((address.clone(), response));
                    }
                    Try::Refused(problem) => {
                        self.meet(address, std::iter::empty());
                        return Err(match call.request {
                            Some(request) if maybe.is_some() && problem.code == code::REQUEST_TOO_OLD => {
                                let reason = problem.detail;
                                ClientError::Unknown { request, reason }
                            }
                            _ => ClientError::Refused { problem },
                        });
                    }
                    Try::Next(error) => {
                        strangers += usize::from(is_another_authority(&error));
                        source = Some(error);
                    }
                    Try::Later(problem) => later = Some(problem),
                    Try::Maybe(reason) => maybe = Some(reason),
                }
            }
            if strangers > 0 && strangers == addresses.len() {
                return Err(ClientError::Stranger { addresses });
            }
            if self.is_over(begun, call.request.is_none(), later.as_deref()) {
                return Err(match (maybe, call.request, later) {
                    (Some(reason), Some(request), _) => ClientError::Unknown { request, reason },
                    (Some(reason), None, _) => ClientError::Garbled {
                        address: addresses.join(", "),
                        reason,
                    },
                    // A node that says why it cannot knows more than the ones that are silent.
                    (None, _, Some(problem)) => ClientError::Refused { problem },
                    (None, _, None) => ClientError::Unreachable { addresses, source },
                });
            }
            // Nobody listens where the only known nodes were: an answer now is better than half a minute of silence.
            if maybe.is_none() && source.as_ref().is_some_and(reqwest::Error::is_connect) && addresses.len() == 1 {
                return Err(ClientError::Unreachable { addresses, source });
            }
            if call.request.is_some()
                && self.clock.boot_ms().saturating_sub(begun) >= NOTICE_MS
                && let Some(notice) = notice.take()
            {
                let limited = later
                    .as_ref()
                    .filter(|why| matches!(&*why.code, code::BUSY | SNAPSHOT_PENDING));
                notice(limited.map_or(WAITS, |problem| &problem.detail));
            }
            tokio::time::sleep(PAUSE).await;
            limit = TRY_TIMEOUT;
        }
    }

    /// Whether whoever has waited since `begun` should be told what there is to tell.
    fn is_over(&self, begun: u64, reads: bool, later: Option<&Problem>) -> bool {
        let patience = match later {
            Some(problem) if reads && problem.code == code::NOT_FRESH => self.patience.min(READ_PATIENCE),
            Some(problem) if problem.code == SNAPSHOT_PENDING => self.patience.max(SNAPSHOT_PATIENCE),
            _ => self.patience,
        };
        u128::from(self.clock.boot_ms().saturating_sub(begun)) >= patience.as_millis()
    }

    async fn attempt(&self, address: &str, call: &Call<'_>, limit: Option<Duration>, timed: Timed) -> Try {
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
        if matches!(timed, Timed::Upgrade) {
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
                Try::Done(response)
            }
            Ok(response) => judge(response).await,
            Err(error) if error.is_connect() || call.request.is_none() => Try::Next(error.without_url()),
            Err(error) => Try::Maybe(error.without_url().to_string()),
        }
    }

    /// Asks a node last from now on: it takes connections and answers nothing.
    fn doubt(&self, address: &str) {
        let mut addresses = self.addresses.lock().unwrap_or_else(PoisonError::into_inner);
        let (doubted, mut others): (Vec<_>, Vec<_>) = addresses.drain(..).partition(|known| known == address);
        others.extend(doubted);
        *addresses = others;
    }

    /// Takes over the nodes that an answer names, behind the one that gave it.
    fn learn(&self, answered: &str, headers: &HeaderMap) {
        if let Some(named) = headers.get(NODES).and_then(|value| value.to_str().ok()) {
            self.meet(answered, named.split(',').map(str::to_owned));
        }
    }

    /// Takes over nodes, behind the one that named them.
    fn meet(&self, answered: &str, named: impl Iterator<Item = String>) {
        if !self.meets {
            return;
        }
        let mut addresses = self.addresses.lock().unwrap_or_else(PoisonError::into_inner);
        let mut known = vec![answered.to_owned()];
        for address in named.chain(addresses.drain(..)) {
            if !address.is_empty() && !known.contains(&address) {
                known.push(address);
            }
        }
        known.truncate(16);
        *addresses = known;
    }
}

/// Judges an answer that is not a success.
async fn judge(response: reqwest::Response) -> Try {
    let status = response.status();
    let bytes = response.bytes().await.unwrap_or_default();
    let problem: Problem = match serde_json::from_slice(&bytes) {
        Ok(problem) => problem,
        Err(_) if status.is_server_error() => return Try::Maybe(format!("status {status}")),
        Err(_) => bare(status),
    };
    match problem.code.as_str() {
        // The node's own words tell whoever speaks HTTP to send it again, which the caller here has done.
        code::OUTCOME_UNKNOWN => Try::Maybe("timed out waiting for leader confirmation".to_owned()),
        code::TIMED_OUT => Try::Maybe(problem.detail),
        code::BUSY | code::NOT_FRESH | code::NOT_HERE | SNAPSHOT_PENDING => Try::Later(Box::new(problem)),
        _ => Try::Refused(Box::new(problem)),
    }
}

/// A problem for an answer that carries none, such as a proxy's.
fn bare(status: StatusCode) -> Problem {
    Problem {
        kind: "about:blank".to_owned(),
        title: status.canonical_reason().unwrap_or("refused").to_owned(),
        status: status.as_u16(),
        detail: format!("node returned status {status} without details"),
        code: code::BAD_REQUEST.to_owned(),
        request: None,
        index: None,
        rejection: None,
    }
}

fn header<T: std::str::FromStr>(headers: &HeaderMap, name: &str) -> Option<T> {
    headers.get(name)?.to_str().ok()?.parse().ok()
}

fn json(body: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(body).expect("the interface's types have text keys only")
}

/// A text as one segment of a path or one value of a query.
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
