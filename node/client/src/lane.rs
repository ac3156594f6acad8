//! The client lane: a QUIC client that pipelines rkyv-encoded commands, for high write throughput.
//!
//! It keeps one connection, to the leader if reachable. Like [`crate::Client`], it retries a command only under its
//! original request id, so the outcome is applied, rejected or unknown.

mod session;

use std::io;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use holdfast_base::bearer::BearerToken;
use holdfast_base::env::{Clock, Entropy};
use holdfast_net::quic::client::ClientSocket;
use holdfast_net::tls::{TlsError, lane_client};
use holdfast_proto::command::Command;
use holdfast_proto::event::Event;
use holdfast_proto::id::RequestId;
use tokio::sync::{mpsc, oneshot};

#[doc(hidden)]
pub use self::session::Dial;
use self::session::{Driver, PendingCommand};
use crate::credentials::Credentials;
use crate::wire::lane::ErrorResponse;

/// Unsent commands beyond this many make callers wait.
const QUEUE_CAPACITY: usize = 8_192;
/// Timeout for all attempts of one command. It outlasts a leader election.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// The result of an applied command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CommandReceipt {
    /// The request's id.
    pub request: RequestId,
    /// The log index at which the request was first applied.
    pub index: u64,
    /// The resulting events, if requested.
    pub events: Vec<Event>,
}

/// A command that failed, or whose outcome is unknown.
#[derive(Debug, thiserror::Error)]
pub enum LaneError {
    /// The command was rejected and had no effect.
    #[error("{}", refused.detail)]
    Refused {
        /// The error response.
        refused: Box<ErrorResponse>,
    },
    /// The command may or may not have taken effect.
    #[error("outcome of request {request} is unknown ({reason}); check whether it took effect before retrying")]
    Unknown {
        /// The request.
        request: RequestId,
        /// Why the last attempt failed.
        reason: String,
    },
    /// No node accepted the command before the timeout, so it had no effect.
    #[error("cannot reach a node at {}: {reason}", addresses.join(", "))]
    Unreachable {
        /// The nodes that were tried.
        addresses: Vec<String>,
        /// The last error.
        reason: String,
    },
}

type LaneResult = Result<CommandReceipt, LaneError>;

/// An error creating a [`Lane`].
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The credentials have no access token.
    #[error("the QUIC client requires an access token; set HOLDFAST_TOKEN, or run `holdfast init`")]
    NoToken,
    /// TLS cannot be set up.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// The UDP socket cannot be opened.
    #[error("cannot open a UDP socket")]
    Socket(#[source] io::Error),
}

/// A QUIC connection to a cluster. Clones share it, and it closes when the last one is dropped.
#[derive(Clone)]
pub struct Lane {
    queue: mpsc::Sender<Box<PendingCommand>>,
    clock: Arc<dyn Clock>,
    entropy: Arc<dyn Entropy>,
    /// The last id generated.
    request: Arc<Mutex<RequestId>>,
}

impl Lane {
    /// Opens a lane, which connects and reconnects in the background. Requires a tokio runtime.
    ///
    /// # Errors
    /// If local setup fails. Connection errors are reported for each command.
    pub fn open(
        credentials: &Credentials,
        clock: Arc<dyn Clock>,
        entropy: Arc<dyn Entropy>,
    ) -> Result<Self, OpenError> {
        let bearer = credentials.bearer.as_ref().ok_or(OpenError::NoToken)?;
        // Verify the server against the cluster's CA certificate (`authority`).
        let tls = lane_client(&credentials.authority, credentials.cluster)?;
        let socket = ClientSocket::open(tls).map_err(OpenError::Socket)?;
        Ok(Self::over(
            socket,
            bearer,
            credentials.addresses.clone(),
            REQUEST_TIMEOUT,
            clock,
            entropy,
        ))
    }

    /// Opens a lane over any transport.
    #[doc(hidden)]
    pub fn over(
        dial: impl Dial,
        bearer: &BearerToken,
        addresses: Vec<String>,
        timeout: Duration,
        clock: Arc<dyn Clock>,
        entropy: Arc<dyn Entropy>,
    ) -> Self {
        let driver = Driver::new(dial, bearer.reveal(), addresses, clock.clone(), timeout);
        let (queue, receiver) = mpsc::channel(QUEUE_CAPACITY);
        tokio::spawn(driver.run(receiver));
        Self {
            queue,
            clock,
            entropy,
            request: Arc::default(),
        }
    }

    /// Generates a request id. Ids within one millisecond count up from a random value, which saves a system call each.
    pub fn new_request_id(&self) -> RequestId {
        let client_ms = self.clock.wall_ms();
        let mut last = self.request.lock().unwrap_or_else(PoisonError::into_inner);
        let random = match last.client_ms == client_ms {
            true => last.random.wrapping_add(1),
            false => self.entropy.random_u64(),
        };
        *last = RequestId { client_ms, random };
        *last
    }

    /// Issues a command under a new request id. The result carries no events.
    ///
    /// # Errors
    /// If the command failed or its outcome is unknown.
    pub async fn issue(&self, command: Command) -> Result<CommandReceipt, LaneError> {
        let (pending, reply) = PendingCommand::new(self.new_request_id(), command, false);
        self.submit(pending, reply).await
    }

    /// Issues a command under the caller's request id, so that the caller can retry safely after a crash. With
    /// `events`, the result carries the command's events.
    ///
    /// # Errors
    /// If the command failed or its outcome is unknown.
    pub async fn issue_as(
        &self,
        request: RequestId,
        command: Command,
        events: bool,
    ) -> Result<CommandReceipt, LaneError> {
        let (pending, reply) = PendingCommand::new(request, command, events);
        self.submit(pending, reply).await
    }

    async fn submit(&self, pending: Box<PendingCommand>, reply: oneshot::Receiver<LaneResult>) -> LaneResult {
        let request = pending.request();
        let closed = || LaneError::Unknown {
            request,
            reason: "client is shutting down".to_owned(),
        };
        self.queue.send(pending).await.map_err(|_| closed())?;
        reply.await.map_err(|_| closed())?
    }
}

released_names!(lane);
