//! Requests that carry bulk data: uploads, and WebSocket connections to a running lease.

use std::time::Duration;

use futures_util::stream::{SplitSink, SplitStream};
use futures_util::{SinkExt, StreamExt};
use holdfast_base::zeros;
use holdfast_proto::id::LeaseId;
use reqwest::Method;
use reqwest::header::ACCEPT_ENCODING;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::protocol::Role;

use crate::stream::IDLE_TIMEOUT;
use crate::wire::job::{Control, Frame};
use crate::{Call, Client, ClientError, TimeoutScope};

type Socket = WebSocketStream<reqwest::Upgraded>;

/// The sending half of a connection.
pub struct Sender {
    sink: SplitSink<Socket, Message>,
    accepts_zeros: bool,
}

/// The receiving half of a connection.
pub struct Receiver {
    socket: SplitStream<Socket>,
    address: String,
}

impl Sender {
    /// Sends a frame. Returns false once the connection is closed; the receiver reports the cause.
    pub async fn send(&mut self, frame: Frame) -> bool {
        let zeros = self.accepts_zeros.then(|| frame.encode_zeros()).flatten();
        let message = zeros.map_or_else(|| frame.encode(), Message::from);
        self.sink.send(message).await.is_ok()
    }
}

impl Receiver {
    /// Returns the next frame. `exit` and `error` are always last.
    ///
    /// # Errors
    /// When the connection breaks, or the node's pings stop.
    pub async fn next(&mut self) -> Result<Frame, ClientError> {
        loop {
            let frame = match tokio::time::timeout(IDLE_TIMEOUT, self.socket.next()).await {
                Ok(Some(Ok(Message::Binary(data)))) => Frame::decode(data, false),
                Ok(Some(Ok(Message::Text(text)))) => Frame::decode(text.into(), true),
                Ok(Some(Ok(_))) => None,
                _ => {
                    return Err(ClientError::Unreachable {
                        addresses: vec![self.address.clone()],
                        source: None,
                    });
                }
            };
            if let Some(frame) = frame {
                return Ok(frame);
            }
        }
    }
}

/// Turns a node's response to a WebSocket handshake into a connection.
#[doc(hidden)]
pub async fn upgrade(address: String, response: reqwest::Response) -> Result<(Sender, Receiver), ClientError> {
    let accepts_zeros = (response.headers().get(ACCEPT_ENCODING)).is_some_and(|coding| coding == zeros::CODING);
    let upgraded = response.upgrade().await.map_err(|error| ClientError::Garbled {
        address: address.clone(),
        reason: error.to_string(),
    })?;
    let (sink, socket) = WebSocketStream::from_raw_socket(upgraded, Role::Client, None)
        .await
        .split();
    Ok((Sender { sink, accepts_zeros }, Receiver { socket, address }))
}

impl Client {
    /// Tries one node; `None` if its headers do not arrive in time.
    pub(crate) async fn attempt_with_timeout(
        &self,
        address: &str,
        call: &Call<'_>,
        limit: Duration,
        scope: TimeoutScope,
    ) -> Option<crate::Attempt> {
        match scope {
            TimeoutScope::Whole => Some(self.attempt(address, call, Some(limit), scope).await),
            TimeoutScope::Bulk => Some(self.attempt(address, call, Some(BULK_TIMEOUT), scope).await),
            TimeoutScope::Headers | TimeoutScope::Upgrade => {
                tokio::time::timeout(limit, self.attempt(address, call, None, scope))
                    .await
                    .ok()
            }
        }
    }

    /// Connects to one rank of a running lease through any node, and sends the first message.
    ///
    /// # Errors
    /// Any [`ClientError`] but `Unknown`.
    pub async fn connect(&self, lease: LeaseId, rank: u32, first: Control) -> Result<(Sender, Receiver), ClientError> {
        let (mut sender, receiver) = self
            .websocket(&format!("/v1/leases/{lease}/connect?rank={rank}"))
            .await?;
        sender.send(Frame::Control(first)).await;
        Ok((sender, receiver))
    }

    /// Opens any WebSocket that exchanges [`Frame`]s.
    #[doc(hidden)]
    pub async fn websocket(&self, path: &str) -> Result<(Sender, Receiver), ClientError> {
        let call = Call {
            method: Method::GET,
            path,
            body: None,
            request: None,
        };
        let (address, response) = self.send_timed(&call, TimeoutScope::Upgrade).await?;
        upgrade(address, response).await
    }

    /// Sends a large body. The request must not write to the log, because it is retried without a request id.
    ///
    /// # Errors
    /// Any [`ClientError`] but `Unknown`.
    pub async fn upload<T: serde::de::DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        body: Vec<u8>,
    ) -> Result<T, ClientError> {
        let call = Call {
            method,
            path,
            body: Some(body),
            request: None,
        };
        let (address, response) = self.send_timed(&call, TimeoutScope::Bulk).await?;
        response.json().await.map_err(|error| ClientError::Garbled {
            address,
            reason: error.to_string(),
        })
    }
}

/// Timeout for uploading a large body to one node, slightly above the server's default.
const BULK_TIMEOUT: Duration = Duration::from_secs(35);
