//! Subscribes to events over QUIC.
//!
//! The socket is opened on first use. The dial timeout is short because UDP may be blocked, in which case
//! [`super::EventStream`] falls back to HTTPS.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::future::BoxFuture;
use holdfast_base::bearer::BearerToken;
use holdfast_base::identity::secret::Secret;
use holdfast_net::Channel;
use holdfast_net::quic::client::ClientSocket;
use holdfast_net::tls::{TlsError, lane_client};
use holdfast_proto::frame;
use holdfast_proto::id::ClusterId;

use super::Frames;
use crate::credentials::Credentials;
use crate::stream::OPEN_TIMEOUT;
use crate::wire::deliver::{Subscribe, kind};
use crate::wire::lane::{ErrorResponse, HelloResponse, kind as lane_kind};

/// Allows three intercontinental round trips without delaying the fallback much.
const DIAL_TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) enum SubscribeError {
    /// The node did not respond, or its response was invalid.
    Unreachable,
    /// The node rejected the subscription.
    Refused(Box<ErrorResponse>),
}

/// Opens a channel to an address. Returns `None` if it is unreachable.
type Dial = Box<dyn Fn(String) -> BoxFuture<'static, Option<Channel>> + Send + Sync>;

/// The QUIC transport for event streams.
pub struct EventLane {
    pub(super) cluster: ClusterId,
    token: Secret<String>,
    dial: Dial,
}

impl EventLane {
    /// Creates a transport to the cluster in `credentials` that authenticates with `bearer`.
    ///
    /// # Errors
    /// When TLS cannot be set up.
    pub fn new(credentials: &Credentials, bearer: &BearerToken) -> Result<Self, TlsError> {
        // Verify the server against the cluster's CA certificate (`authority`).
        let tls = lane_client(&credentials.authority, credentials.cluster)?;
        // A command that reads no events opens no socket.
        let socket: Arc<OnceLock<Option<ClientSocket>>> = Arc::default();
        let dial = move |address: String| -> BoxFuture<'static, Option<Channel>> {
            let (socket, tls) = (socket.clone(), tls.clone());
            Box::pin(async move {
                let socket = socket.get_or_init(|| ClientSocket::open(tls).ok()).as_ref()?;
                let dialled = tokio::time::timeout(DIAL_TIMEOUT, socket.dial(&address)).await;
                dialled.ok()?.ok()
            })
        };
        Ok(Self::over(credentials.cluster, bearer, Box::new(dial)))
    }

    #[doc(hidden)]
    pub fn over(cluster: ClusterId, bearer: &BearerToken, dial: Dial) -> Self {
        Self {
            cluster,
            token: bearer.reveal(),
            dial,
        }
    }

    /// Subscribes with a `GET /v1/events` query string. Returns the frames and the voters' addresses.
    pub(crate) async fn subscribe(&self, address: &str, query: &str) -> Result<(Frames, Vec<String>), SubscribeError> {
        let mut channel = (self.dial)(address.to_owned())
            .await
            .ok_or(SubscribeError::Unreachable)?;
        let request = Subscribe {
            token: self.token.expose().clone(),
            query: query.to_owned(),
        };
        let handshake = async {
            channel.sink.send(frame::encode(kind::SUBSCRIBE, &request)).await.ok()?;
            let response = channel.source.next().await.ok()??;
            frame::decode::<HelloResponse>(lane_kind::HELLO_RESPONSE, &response).ok()
        };
        match tokio::time::timeout(OPEN_TIMEOUT, handshake).await {
            Ok(Some(HelloResponse::Welcome { nodes, .. })) => Ok((Frames::new(address.to_owned(), channel), nodes)),
            Ok(Some(HelloResponse::Refused(refused))) => Err(SubscribeError::Refused(Box::new(refused))),
            Ok(None) | Err(_) => Err(SubscribeError::Unreachable),
        }
    }
}
