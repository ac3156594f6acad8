//! Issues commands over the client lane: rkyv over QUIC, many in flight on one connection, for programs that write a lot.
//!
//! Owns one connection, to the leader where it can be reached, and what waits for an outcome on it. Used by `holdfast bench log` and by
//! programs; people's commands go over HTTPS. The one rule is that of [`crate::Client`]: a command is sent again only with the id that
//! it was first sent with, and ends as applied, refused or unknown; nothing else is told to the caller.

mod session;

use std::io;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use holdfast_base::bearer::Bearer;
use holdfast_base::env::{Clock, Entropy};
use holdfast_net::quic::client::ClientSocket;
use holdfast_net::tls::{TlsError, lane_client};
use holdfast_proto::command::Command;
use holdfast_proto::event::Event;
use holdfast_proto::id::RequestId;
use tokio::sync::{mpsc, oneshot};

#[doc(hidden)]
pub use self::session::Dial;
use self::session::{Driver, Waiting};
use crate::credentials::Credentials;
use crate::wire::lane::Refused;

/// Commands that wait to be sent; then callers wait.
const QUEUE: usize = 8_192;
/// Time over all tries of one command: longer than an election, shorter than a person's patience.
const PATIENCE: Duration = Duration::from_secs(30);

/// A command that took effect.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Landed {
    /// The request's id.
    pub request: RequestId,
    /// Log index of its entry; for a repeated request, of the first one.
    pub index: u64,
    /// What it was decided into, when that was asked for.
    pub events: Vec<Event>,
}

/// Why a command is not known to have taken effect.
#[derive(Debug, thiserror::Error)]
pub enum LaneError {
    /// It was refused, and has no effect.
    #[error("{}", refused.detail)]
    Refused {
        /// How.
        refused: Box<Refused>,
    },
    /// It may or may not have taken effect.
    #[error("outcome of request {request} is unknown ({reason}); check whether it took effect before retrying")]
    Unknown {
        /// The request.
        request: RequestId,
        /// What the last try came to.
        reason: String,
    },
    /// It was never sent: no node answers.
    #[error("cannot reach a node at {}: {reason}", addresses.join(", "))]
    Unreachable {
        /// The nodes that were tried.
        addresses: Vec<String>,
        /// What the last one said.
        reason: String,
    },
}

/// How a command ends.
type Ended = Result<Landed, LaneError>;

/// Why a lane could not be opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// There is no token to show.
    #[error("the QUIC client requires an access token; set HOLDFAST_TOKEN, or run `holdfast init`")]
    NoToken,
    /// TLS cannot be set up.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// No socket can be had.
    #[error("cannot open a UDP socket")]
    Socket(#[source] io::Error),
}

/// A lane to a cluster. Any number of callers share it; it closes when the last one has dropped it.
#[derive(Clone)]
pub struct Lane {
    queue: mpsc::Sender<Box<Waiting>>,
    clock: Arc<dyn Clock>,
    entropy: Arc<dyn Entropy>,
    /// The last one that was drawn.
    request: Arc<Mutex<RequestId>>,
}

impl Lane {
    /// Opens a lane; must be called inside a tokio runtime. Connecting goes on in the background, and again whenever it breaks.
    ///
    /// # Errors
    /// [`OpenError`] when this machine cannot speak to anybody in this way; whether a node answers is seen later.
    pub fn open(
        credentials: &Credentials,
        clock: Arc<dyn Clock>,
        entropy: Arc<dyn Entropy>,
    ) -> Result<Self, OpenError> {
        let bearer = credentials.bearer.as_ref().ok_or(OpenError::NoToken)?;
        let tls = lane_client(&credentials.authority, credentials.cluster)?;
        let socket = ClientSocket::open(tls).map_err(OpenError::Socket)?;
        Ok(Self::over(
            socket,
            bearer,
            credentials.addresses.clone(),
            PATIENCE,
            clock,
            entropy,
        ))
    }

    /// Opens a lane over any transport.
    #[doc(hidden)]
    pub fn over(
        dial: impl Dial,
        bearer: &Bearer,
        addresses: Vec<String>,
        patience: Duration,
        clock: Arc<dyn Clock>,
        entropy: Arc<dyn Entropy>,
    ) -> Self {
        let driver = Driver::new(dial, bearer.reveal(), addresses, clock.clone(), patience);
        let (queue, waiting) = mpsc::channel(QUEUE);
        tokio::spawn(driver.run(waiting));
        Self {
            queue,
            clock,
            entropy,
            request: Arc::default(),
        }
    }

    /// Draws a request id. Those of one millisecond follow a random one: whoever writes a lot would ask the system for a number each time.
    pub fn draw_request(&self) -> RequestId {
        let client_ms = self.clock.wall_ms();
        let mut last = self.request.lock().unwrap_or_else(PoisonError::into_inner);
        let random = match last.client_ms == client_ms {
            true => last.random.wrapping_add(1),
            false => self.entropy.random_u64(),
        };
        *last = RequestId { client_ms, random };
        *last
    }

    /// Issues a command under a new request id, and asks for no more than its index.
    ///
    /// # Errors
    /// [`LaneError`] when it is not known to have taken effect.
    pub async fn issue(&self, command: Command) -> Result<Landed, LaneError> {
        let (waiting, told) = Waiting::new(self.draw_request(), command, false);
        self.hand_over(waiting, told).await
    }

    /// Issues a command under a request id that the caller keeps, to send it again after a crash of its own; `events` asks for what it
    /// was decided into.
    ///
    /// # Errors
    /// [`LaneError`] when it is not known to have taken effect.
    pub async fn issue_as(&self, request: RequestId, command: Command, events: bool) -> Result<Landed, LaneError> {
        let (waiting, told) = Waiting::new(request, command, events);
        self.hand_over(waiting, told).await
    }

    async fn hand_over(&self, waiting: Box<Waiting>, told: oneshot::Receiver<Ended>) -> Ended {
        let request = waiting.request();
        let closed = || LaneError::Unknown {
            request,
            reason: "client is shutting down".to_owned(),
        };
        self.queue.send(waiting).await.map_err(|_| closed())?;
        told.await.map_err(|_| closed())?
    }
}
