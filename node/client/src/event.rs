//! A resumable event stream that fails over between nodes.
//!
//! [`EventStream`] uses QUIC if the client has an [`lane::EventLane`] and UDP is not blocked, and HTTPS otherwise.
//! After a disconnect it resumes strictly after the last item returned, on any node and transport, so no event is
//! delivered twice.

mod frames;
pub mod lane;

use futures_util::future::BoxFuture;
use holdfast_proto::event::{Event, EventRecord};
use holdfast_proto::id::{ClusterId, Cursor, RequestId};
use holdfast_proto::time::Timestamp;
use holdfast_proto::version::LATEST;
use serde::Deserialize;

pub(crate) use self::frames::{Frames, Part};
use self::lane::SubscribeError;
use crate::stream::{Lines, RECONNECT_DELAY, StreamError};
use crate::wire::deliver::Note;
use crate::wire::event::CloudEvent;
use crate::wire::problem::code;
use crate::{Client, ClientError};

/// An item of an event stream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Item {
    /// An event.
    Event(Box<ReceivedEvent>),
    /// No further events match the filter up to this cursor.
    Bookmark(Cursor),
    /// Events up to this cursor are no longer available. The stream resumes after it.
    Compacted(Cursor),
}

/// An event with its log metadata.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReceivedEvent {
    /// The source cluster.
    pub cluster: Option<ClusterId>,
    /// Its position in the log.
    pub id: Cursor,
    /// The timestamp of its log entry.
    pub at: Timestamp,
    /// The request that caused it.
    pub request: Option<RequestId>,
    /// The payload.
    pub data: Event,
}

impl ReceivedEvent {
    fn from_record(cluster: ClusterId, record: EventRecord) -> Self {
        Self {
            cluster: Some(cluster),
            id: record.cursor,
            at: record.at,
            request: record.request.map(|key| key.id),
            data: record.event,
        }
    }
}

impl From<CloudEvent> for ReceivedEvent {
    fn from(event: CloudEvent) -> Self {
        Self {
            cluster: event.cluster(),
            id: event.id,
            at: Timestamp(event.time_ms),
            request: event.request,
            data: event.data,
        }
    }
}

impl From<ReceivedEvent> for CloudEvent {
    fn from(event: ReceivedEvent) -> Self {
        Self::from_parts(event.cluster, event.id, event.at, event.request, event.data)
    }
}

/// The current connection: NDJSON over HTTPS, or frames over QUIC.
enum Transport {
    Lines(Lines),
    Frames(Frames),
}

impl Transport {
    fn address(&self) -> &str {
        match self {
            Self::Lines(lines) => &lines.address,
            Self::Frames(frames) => &frames.address,
        }
    }
}

/// A decoded message from either transport.
#[allow(
    clippy::large_enum_variant,
    reason = "it is destructured immediately, and boxing would allocate for every event"
)]
enum Message {
    Event(ReceivedEvent),
    Note(Note, Cursor),
    /// A note that only newer versions understand.
    Unknown,
}

/// An endless stream of the events after a cursor.
pub struct EventStream<'a> {
    client: &'a Client,
    query: String,
    after: Option<Cursor>,
    transport: Option<Transport>,
    /// A connection attempt in progress, stored here so that it survives a cancelled `next`.
    connecting: Option<BoxFuture<'a, Result<Transport, ClientError>>>,
    /// Set once HTTPS has worked where QUIC did not.
    https_only: bool,
    /// Consecutive nodes that lacked the next events because they had installed a snapshot.
    resets: usize,
}

#[derive(Deserialize)]
struct NoteLine {
    note: String,
    next: Cursor,
}

impl Client {
    /// Opens the event stream after the cursor `after`, or at the end of the log if it is `None`. `query` holds further
    /// parameters, such as `topic=lease&lease=lease-12`.
    pub fn events(&self, query: &str, after: Option<Cursor>) -> EventStream<'_> {
        EventStream {
            client: self,
            query: query.to_owned(),
            after,
            transport: None,
            connecting: None,
            https_only: false,
            resets: 0,
        }
    }
}

impl EventStream<'_> {
    /// Returns the cursor to resume from. All items up to it have been returned.
    pub fn position(&self) -> Option<Cursor> {
        self.after
    }

    /// Whether the current connection uses QUIC.
    pub fn on_lane(&self) -> bool {
        matches!(self.transport, Some(Transport::Frames(_)))
    }

    /// Returns the next item. Cancel-safe.
    ///
    /// # Errors
    /// If the request is rejected, or reconnection attempts are exhausted.
    pub async fn next(&mut self) -> Result<Item, ClientError> {
        loop {
            if self.transport.is_none() {
                let (client, query, https_only) = (self.client, self.query(), self.https_only);
                let connecting = self
                    .connecting
                    .get_or_insert_with(|| Box::pin(connect(client, query, https_only)));
                let connected = connecting.await;
                self.connecting = None;
                let transport = connected?;
                // If only HTTPS worked, UDP is probably blocked, so skip QUIC when reconnecting.
                self.https_only = matches!(transport, Transport::Lines(_));
                self.transport = Some(transport);
            }
            let Some(transport) = &mut self.transport else { continue };
            let message = match transport {
                Transport::Frames(frames) => next_frame(frames, self.client).await,
                Transport::Lines(lines) => match lines.next().await {
                    Ok(Some(line)) => Ok(Some(self.read_line(&line)?)),
                    Ok(None) => Ok(None),
                    Err(error) => Err(error),
                },
            };
            match message {
                Ok(Some(message)) => {
                    if let Some(item) = self.handle(message) {
                        return Ok(item);
                    }
                    continue;
                }
                // A closed TCP connection shows that the node is not hung. QUIC cannot distinguish a hang from an exit.
                Ok(None) | Err(StreamError::Cut) if !self.on_lane() => {}
                Ok(None) | Err(_) => self.deprioritize(),
            }
            self.transport = None;
            tokio::time::sleep(RECONNECT_DELAY).await;
        }
    }

    /// Moves the current node to the end of the address list.
    fn deprioritize(&self) {
        if let Some(transport) = &self.transport {
            self.client.deprioritize(transport.address());
        }
    }

    /// Builds the `GET /v1/events` query string for the next connection.
    fn query(&self) -> String {
        let after = self.after.map(|after| format!("&after={after}")).unwrap_or_default();
        let query = format!("{}{after}&version={LATEST}", self.query);
        query.trim_start_matches('&').to_owned()
    }

    fn read_line(&self, line: &[u8]) -> Result<Message, ClientError> {
        if let Ok(NoteLine { note, next }) = serde_json::from_slice(line) {
            let known = Note::ALL.into_iter().find(|known| known.word() == note);
            return Ok(known.map_or(Message::Unknown, |note| Message::Note(note, next)));
        }
        let event: CloudEvent = serde_json::from_slice(line).map_err(|error| ClientError::Garbled {
            address: self.client.addresses().join(", "),
            reason: error.to_string(),
        })?;
        Ok(Message::Event(event.into()))
    }

    /// Advances the cursor and returns the item to deliver, if any.
    fn handle(&mut self, message: Message) -> Option<Item> {
        match message {
            Message::Unknown => None,
            // A duplicate from a node that started before the requested cursor.
            Message::Event(event) if self.after.is_some_and(|after| event.id <= after) => None,
            Message::Event(event) => {
                self.after = Some(event.id);
                self.resets = 0;
                Some(Item::Event(Box::new(event)))
            }
            Message::Note(note, next) => self.handle_note(note, next),
        }
    }

    fn handle_note(&mut self, note: Note, next: Cursor) -> Option<Item> {
        if note == Note::Reset && self.resets < self.client.addresses().len() {
            // Another node may still have the events that this one skipped.
            self.resets += 1;
            self.deprioritize();
            self.transport = None;
            return None;
        }
        // A lagging node must not move the cursor back.
        let next = self.after.map_or(next, |after| after.max(next));
        self.after = Some(next);
        match note {
            Note::Bookmark => Some(Item::Bookmark(next)),
            Note::Compacted | Note::Reset => {
                self.transport = None;
                Some(Item::Compacted(next))
            }
            // The node closes the stream. If the token is no longer valid, reconnecting reports the error.
            Note::TooSlow | Note::TokenEnded => None,
        }
    }
}

/// Connects to the first node that accepts the subscription, trying QUIC before HTTPS.
async fn connect(client: &Client, query: String, https_only: bool) -> Result<Transport, ClientError> {
    let lane = client.lane.as_ref().filter(|_| !https_only);
    let addresses = lane.map(|_| client.addresses()).unwrap_or_default();
    for (lane, address) in lane.into_iter().cycle().zip(addresses) {
        match lane.subscribe(&address, &query).await {
            Ok((frames, nodes)) => {
                client.merge_addresses(&address, nodes.into_iter());
                return Ok(Transport::Frames(frames));
            }
            Err(SubscribeError::Unreachable) => {}
            Err(SubscribeError::Refused(refused)) => match refused.code.as_str() {
                code::BUSY | code::NOT_FRESH | code::NOT_HERE => {}
                _ => {
                    let problem = Box::new((*refused).into());
                    return Err(ClientError::Refused { problem });
                }
            },
        }
    }
    Ok(Transport::Lines(
        client.open(&format!("/v1/events?{query}"), true).await?,
    ))
}

async fn next_frame(frames: &mut Frames, client: &Client) -> Result<Option<Message>, StreamError> {
    let cluster = client.lane.as_ref().map(|lane| lane.cluster).unwrap_or_default();
    Ok(frames.next().await?.map(|part| match part {
        Part::Event(record) => Message::Event(ReceivedEvent::from_record(cluster, record)),
        Part::Note(noted) => Message::Note(noted.note, noted.next),
    }))
}

released_names!(event);
