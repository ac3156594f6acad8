//! Streams events to one subscriber.
//!
//! A task reads the ring buffer or the event log into a short queue, which the response body drains. Backpressure
//! leaves unsent events in the log, so a slow subscriber costs only its queue. Under load, [`super::pacer`] batches the
//! writes.
//!
//! A stream never skips events. Unless a side closes it or the log is unreadable, it ends with a resume position and a
//! note: `compacted`, `reset`, `too-slow` or `token-ended`.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use futures_util::StreamExt;
use holdfast_base::env::Clock;
use holdfast_client::wire::deliver;
use holdfast_client::wire::deliver::{Note, NoteFrame};
use holdfast_client::wire::event::StreamNote;
use holdfast_proto::event::Event;
use holdfast_proto::frame;
use holdfast_proto::id::Cursor;
use holdfast_storage::event_log::RawEvent;
use tokio::sync::mpsc::{Receiver, Sender, channel};
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio::time::{sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;

use super::ring::CachedEvent;
use super::{Filter, catch_up, member};
use crate::Api;
use crate::admission::delivery::EndsItself;
use crate::auth::{remaining_validity, token_time};
use crate::backend::HistoryError;
use crate::problem::Failure;
use crate::read::stale;

/// Events per batch. One write of 16 events costs 10 % of 16 separate writes.
const BATCH_EVENTS: usize = 128;

/// Maximum catch-up chunks queued across this node's readers. Each is a few hundred kilobytes.
pub const CATCH_UP_CHUNKS_MAX: usize = 64;
/// Events per catch-up chunk.
const CATCH_UP_EVENTS: usize = 1_024;
/// Size of a catch-up chunk of undecoded events.
const CATCH_UP_BYTES: usize = 256 << 10;

/// Maximum framing overhead per event.
const FRAME_BYTES: usize = 48;

/// A stream's wire format.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StreamFormat {
    /// `text/event-stream`.
    ServerSent,
    /// NDJSON.
    Lines,
    /// One [`holdfast_client::wire::deliver`] frame per chunk.
    Frames,
}

/// One write to a subscriber.
pub struct StreamChunk {
    /// The encoded events or note.
    pub bytes: Bytes,
    /// A catch-up chunk holds a permit until it is sent.
    _permit: Option<OwnedSemaphorePermit>,
}

/// Opens a stream strictly after a position, as an HTTP response.
pub fn open(api: &Api, filter: Filter, format: StreamFormat, after: Cursor) -> Result<Response, Failure> {
    let chunks = feed(api, filter, format, after)?;
    let kind = match format {
        StreamFormat::ServerSent => "text/event-stream",
        StreamFormat::Lines => "application/x-ndjson",
        StreamFormat::Frames => "application/octet-stream",
    };
    let mut response = (axum::Extension(EndsItself), [(CONTENT_TYPE, kind)], body(chunks)).into_response();
    stale(api).add_headers(&mut response);
    Ok(response)
}

/// Spawns a task that reads events strictly after a position, and returns its chunks in order.
pub fn feed(api: &Api, filter: Filter, format: StreamFormat, after: Cursor) -> Result<Receiver<StreamChunk>, Failure> {
    let permit = api.admit_stream(&api.party(filter.caller()))?;
    // The extra slot is reserved for the final note.
    let (sender, receiver) = channel(api.limits().queue_batches.saturating_add(1));
    let feed = Feed {
        api: api.clone(),
        filter,
        format,
        after,
        catching_up: false,
        sender,
        _permit: permit,
    };
    tokio::spawn(feed.run());
    Ok(receiver)
}

fn body(receiver: Receiver<StreamChunk>) -> Body {
    let bytes = ReceiverStream::new(receiver).map(|chunk| chunk.bytes);
    Body::from_stream(bytes.map(Ok::<_, Infallible>))
}

struct Feed {
    api: Api,
    filter: Filter,
    format: StreamFormat,
    after: Cursor,
    /// Whether the last read stopped short of the end of the log.
    catching_up: bool,
    sender: Sender<StreamChunk>,
    _permit: crate::admission::Permit,
}

/// Why a feed stops.
enum Stop {
    /// The subscriber disconnected.
    Closed,
    /// The subscriber left its queue full.
    TooSlow,
    /// Events were dropped from the log before they were read.
    Compacted(Cursor),
    /// This replica skipped unread events by installing a snapshot.
    Reset(Cursor),
    /// The token that opened the stream was revoked, or has expired.
    TokenEnded,
    /// The log cannot be read, for this reason.
    Broken(String),
}

impl Stop {
    fn of(error: HistoryError) -> Self {
        match error {
            HistoryError::Compacted { through } => Self::Compacted(through),
            HistoryError::Reset { through } => Self::Reset(through),
            HistoryError::Failed { reason } => Self::Broken(reason),
        }
    }
}

/// Returns the time since the last write.
fn idle_time(clock: &dyn Clock, last_sent_ms: u64) -> Duration {
    Duration::from_millis(clock.boot_ms().saturating_sub(last_sent_ms))
}

impl StreamFormat {
    /// Encodes a batch of events. Returns `None` if it is empty.
    fn write<'a>(self, events: impl Iterator<Item = &'a CachedEvent> + Clone, strict: bool) -> Option<Bytes> {
        let bytes = events
            .clone()
            .map(|event| self.bytes_of(event, strict).len() + FRAME_BYTES)
            .sum();
        if bytes == 0 {
            return None;
        }
        if self == Self::Frames {
            let mut out = deliver::begin(bytes);
            events.for_each(|event| deliver::put(event.frame(), &mut out));
            return Some(frame::seal(deliver::kind::DELIVERED, out));
        }
        let mut text = Vec::with_capacity(bytes);
        for event in events {
            if self == Self::ServerSent {
                text.extend_from_slice(format!("id: {}\ndata: ", event.record.cursor).as_bytes());
            }
            text.extend_from_slice(event.json_as(strict));
            text.extend_from_slice(if self == Self::ServerSent { b"\n\n" } else { b"\n" });
        }
        Some(text.into())
    }

    fn bytes_of(self, event: &CachedEvent, strict: bool) -> &Bytes {
        match self {
            Self::ServerSent | Self::Lines => event.json_as(strict),
            Self::Frames => event.frame(),
        }
    }

    fn note(self, note: Note, next: Cursor) -> Bytes {
        let name = note.word();
        let json = || serde_json::to_string(&StreamNote { next }).unwrap_or_default();
        let text = match self {
            Self::ServerSent => format!("event: {name}\nid: {next}\ndata: {}\n\n", json()),
            Self::Lines => format!("{{\"note\":\"{name}\",\"next\":\"{next}\"}}\n"),
            Self::Frames => return frame::encode(deliver::kind::NOTED, &NoteFrame { note, next }),
        };
        text.into()
    }
}

impl Feed {
    async fn run(mut self) {
        let Ok(final_slot) = self.sender.clone().try_reserve_owned() else {
            return;
        };
        // Send a bookmark immediately, so that the client and any proxies see that the stream has started.
        let stop = match self.send(self.note(Note::Bookmark, self.after)).await {
            Ok(()) => self.feed().await,
            Err(stop) => stop,
        };
        let (note, next) = match stop {
            Stop::Closed => return,
            Stop::Broken(error) => {
                tracing::warn!(%error, after = %self.after, "cannot read the event log; closing a stream");
                return;
            }
            Stop::TooSlow => (Note::TooSlow, self.after),
            Stop::TokenEnded => (Note::TokenEnded, self.after),
            Stop::Compacted(through) => (Note::Compacted, through),
            Stop::Reset(through) => (Note::Reset, through),
        };
        drop(final_slot.send(self.note(note, next)));
    }

    fn note(&self, note: Note, next: Cursor) -> StreamChunk {
        StreamChunk {
            bytes: self.format.note(note, next),
            _permit: None,
        }
    }

    /// Sends events until the stream stops. `after` never advances past a matching event that is not yet queued.
    async fn feed(&mut self) -> Stop {
        let clock = self.api.parts().clock.clone();
        let bookmark_every = self.api.limits().bookmark_every;
        let mut last_sent_ms = clock.boot_ms();
        loop {
            let Some(token_ttl) = self.token_ttl() else {
                return Stop::TokenEnded;
            };
            let max_wait = bookmark_every.saturating_sub(idle_time(&*clock, last_sent_ms));
            match self.step(&*clock, max_wait.min(token_ttl)).await {
                Ok(true) => last_sent_ms = clock.boot_ms(),
                Ok(false) if idle_time(&*clock, last_sent_ms) >= bookmark_every => {
                    if let Err(stop) = self.send(self.note(Note::Bookmark, self.after)).await {
                        return stop;
                    }
                    last_sent_ms = clock.boot_ms();
                }
                Ok(false) => {}
                Err(stop) => return stop,
            }
        }
    }

    /// Reads and sends one batch, or waits up to `max_wait` for new events. Returns whether anything was sent.
    async fn step(&mut self, clock: &dyn Clock, max_wait: Duration) -> Result<bool, Stop> {
        let permits = self.api.catch_up_permits.clone();
        // Without a permit, the reader still makes progress in small batches.
        let permit = self.catching_up.then(|| permits.try_acquire_owned().ok()).flatten();
        if permit.is_some() && self.format == StreamFormat::Frames && self.filter.matching_tags().is_some() {
            let read = self.api.parts().committed.raw_events(self.after, CATCH_UP_BYTES).await;
            if let Some(events) = read.map_err(Stop::of)?
                && self.lost_telemetry(events.last().map(|event| event.cursor)).is_none()
            {
                return self.send_raw(&events, permit).await;
            }
        }
        let limit = if permit.is_some() {
            CATCH_UP_EVENTS
        } else {
            BATCH_EVENTS
        };
        let committed = &self.api.parts().committed;
        let cached = self
            .api
            .ring
            .read(&**committed, self.after, limit)
            .await
            .map_err(Stop::of)?;
        self.catching_up = cached.len() == limit;
        if cached.is_empty() {
            return self.idle(max_wait).await;
        }
        if let Some(floor) = self.lost_telemetry(cached.last().map(|event| event.record.cursor)) {
            let below = cached.partition_point(|event| event.record.cursor < floor);
            self.send_matching(clock, &cached[..below], permit).await?;
            return Err(Stop::Compacted(floor));
        }
        self.send_matching(clock, &cached, permit).await
    }

    fn lost_telemetry(&self, last: Option<Cursor>) -> Option<Cursor> {
        let floor = self.api.parts().committed.telemetry_floor();
        self.filter.lost_telemetry(floor, self.after, last)
    }

    /// Returns how long the stream's token remains valid, or `None` if it no longer is.
    fn token_ttl(&self) -> Option<Duration> {
        let state = self.api.parts().committed.state();
        remaining_validity(&state, self.filter.caller(), token_time(&self.api))
    }

    /// Sends the matching events. Returns whether there were any.
    async fn send_matching(
        &mut self,
        clock: &dyn Clock,
        events: &[Arc<CachedEvent>],
        permit: Option<OwnedSemaphorePermit>,
    ) -> Result<bool, Stop> {
        let last = events.last().map(|event| event.record.cursor);
        let state = member::state_at(&self.api, self.filter.caller(), last).await;
        // Enforce revocation in log order, so that even a lagging subscriber sees nothing after it.
        let token = self.filter.caller().token;
        let revoked = |event: &Arc<CachedEvent>| event.record.event == Event::TokenRevoked { token };
        let end = events.iter().position(revoked).unwrap_or(events.len());
        let mut passed = Vec::with_capacity(end);
        for event in &events[..end] {
            if self.filter.passes(&state, &event.record) {
                passed.push(event.for_reader(self.filter.caller()));
            }
        }
        let bytes = self.format.write(passed.iter().map(Arc::as_ref), self.filter.strict);
        let has_events = bytes.is_some();
        if let Some(bytes) = bytes {
            self.send(StreamChunk { bytes, _permit: permit }).await?;
        }
        self.after = events[..end].last().map_or(self.after, |event| event.record.cursor);
        if end < events.len() {
            return Err(Stop::TokenEnded);
        }
        if has_events && !self.catching_up {
            let delay = self.api.pacer.delay(clock.boot_ms(), self.api.limits().gather);
            if !delay.is_zero() {
                sleep(delay).await;
            }
        }
        Ok(has_events)
    }

    /// Like `send_matching`, for undecoded events.
    async fn send_raw(&mut self, events: &[RawEvent], permit: Option<OwnedSemaphorePermit>) -> Result<bool, Stop> {
        let Some(wanted) = self.filter.matching_tags() else {
            return Err(Stop::Broken("the filter needs decoded events".to_owned()));
        };
        let batch = catch_up::filter_batch(events, wanted, self.filter.caller(), |event| {
            self.filter.is_too_new(event)
        })
        .map_err(|error| Stop::Broken(error.to_string()))?;
        let has_events = batch.chunk.is_some();
        if let Some(bytes) = batch.chunk {
            self.send(StreamChunk { bytes, _permit: permit }).await?;
        }
        self.after = batch.last.unwrap_or(self.after);
        if batch.token_ended {
            return Err(Stop::TokenEnded);
        }
        Ok(has_events)
    }

    /// Waits for more events, or until it is time for a bookmark.
    async fn idle(&self, max_wait: Duration) -> Result<bool, Stop> {
        let committed = &self.api.parts().committed;
        tokio::select! {
            () = committed.grown(self.after) => Ok(false),
            () = sleep(max_wait) => Ok(false),
            () = self.sender.closed() => Err(Stop::Closed),
        }
    }

    async fn send(&self, chunk: StreamChunk) -> Result<(), Stop> {
        match timeout(self.api.limits().slow_after, self.sender.send(chunk)).await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(mpsc::error::SendError(_))) => Err(Stop::Closed),
            Err(_) => Err(Stop::TooSlow),
        }
    }
}

released_names!(event::stream);
