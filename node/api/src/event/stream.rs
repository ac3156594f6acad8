//! Streams events to one subscriber.
//!
//! A task reads the ring buffer or the event log into a short queue, which the response body drains. Backpressure
//! leaves unsent events in the log, so a slow subscriber costs only its queue. Under load, [`super::beat`] batches the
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

use super::ring::Line;
use super::{Filter, far, member};
use crate::Api;
use crate::auth::{holds_for, token_time};
use crate::backend::HistoryError;
use crate::problem::Failure;
use crate::read::stale;

/// Events per batch. One write of 16 events costs 10 % of 16 separate writes.
const BATCH_EVENTS: usize = 128;

/// Maximum catch-up chunks queued across this node's readers. Each is a few hundred kilobytes.
pub const PIECES_MAX: usize = 64;
/// Events per catch-up chunk.
const PIECE_EVENTS: usize = 1_024;
/// Size of a catch-up chunk of undecoded events.
const PIECE_BYTES: usize = 256 << 10;

/// Maximum framing overhead per event.
const FRAME_BYTES: usize = 48;

/// A stream's wire format.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Form {
    /// `text/event-stream`.
    ServerSent,
    /// NDJSON.
    Lines,
    /// One [`holdfast_client::wire::deliver`] frame per chunk.
    Frames,
}

/// One write to a subscriber.
pub struct Piece {
    /// The encoded events or note.
    pub bytes: Bytes,
    /// A catch-up chunk holds a permit until it is sent.
    _place: Option<OwnedSemaphorePermit>,
}

/// Opens a stream strictly after a position, as an HTTP response.
pub fn open(api: &Api, filter: Filter, form: Form, after: Cursor) -> Result<Response, Failure> {
    let pieces = feed(api, filter, form, after)?;
    let kind = match form {
        Form::ServerSent => "text/event-stream",
        Form::Lines => "application/x-ndjson",
        Form::Frames => "application/octet-stream",
    };
    let mut response = ([(CONTENT_TYPE, kind)], body(pieces)).into_response();
    stale(api).mark(&mut response);
    Ok(response)
}

/// Spawns a task that reads events strictly after a position, and returns its chunks in order.
pub fn feed(api: &Api, filter: Filter, form: Form, after: Cursor) -> Result<Receiver<Piece>, Failure> {
    let permit = api.admit_stream(&filter.caller().party())?;
    // The extra slot is reserved for the final note.
    let (sender, receiver) = channel(api.limits().queue_batches.saturating_add(1));
    let feed = Feed {
        api: api.clone(),
        filter,
        form,
        after,
        far: false,
        sender,
        _permit: permit,
    };
    tokio::spawn(feed.run());
    Ok(receiver)
}

fn body(receiver: Receiver<Piece>) -> Body {
    let bytes = ReceiverStream::new(receiver).map(|piece| piece.bytes);
    Body::from_stream(bytes.map(Ok::<_, Infallible>))
}

struct Feed {
    api: Api,
    filter: Filter,
    form: Form,
    after: Cursor,
    /// Whether the last read stopped short of the end of the log.
    far: bool,
    sender: Sender<Piece>,
    _permit: crate::admission::Slot,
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
    /// The log cannot be read.
    Broken,
}

impl Stop {
    fn of(error: HistoryError) -> Self {
        match error {
            HistoryError::Compacted { through } => Self::Compacted(through),
            HistoryError::Reset { through } => Self::Reset(through),
            HistoryError::Failed { .. } => Self::Broken,
        }
    }
}

/// Returns the time since the last write.
fn quiet(clock: &dyn Clock, told_ms: u64) -> Duration {
    Duration::from_millis(clock.boot_ms().saturating_sub(told_ms))
}

impl Form {
    /// Encodes a batch of events. Returns `None` if it is empty.
    fn write<'a>(self, lines: impl Iterator<Item = &'a Line> + Clone, strict: bool) -> Option<Bytes> {
        let bytes = lines
            .clone()
            .map(|line| self.bytes_of(line, strict).len() + FRAME_BYTES)
            .sum();
        if bytes == 0 {
            return None;
        }
        if self == Self::Frames {
            let mut out = deliver::begin(bytes);
            lines.for_each(|line| deliver::put(line.frame(), &mut out));
            return Some(frame::seal(deliver::kind::DELIVERED, out));
        }
        let mut text = Vec::with_capacity(bytes);
        for line in lines {
            if self == Self::ServerSent {
                text.extend_from_slice(format!("id: {}\ndata: ", line.record.cursor).as_bytes());
            }
            text.extend_from_slice(line.json_as(strict));
            text.extend_from_slice(if self == Self::ServerSent { b"\n\n" } else { b"\n" });
        }
        Some(text.into())
    }

    fn bytes_of(self, line: &Line, strict: bool) -> &Bytes {
        match self {
            Self::ServerSent | Self::Lines => line.json_as(strict),
            Self::Frames => line.frame(),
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
        let Ok(last_word) = self.sender.clone().try_reserve_owned() else {
            return;
        };
        // Send a bookmark immediately, so that the client and any proxies see that the stream has started.
        let stop = match self.send(self.note(Note::Bookmark, self.after)).await {
            Ok(()) => self.feed().await,
            Err(stop) => stop,
        };
        let (note, next) = match stop {
            Stop::Closed | Stop::Broken => return,
            Stop::TooSlow => (Note::TooSlow, self.after),
            Stop::TokenEnded => (Note::TokenEnded, self.after),
            Stop::Compacted(through) => (Note::Compacted, through),
            Stop::Reset(through) => (Note::Reset, through),
        };
        drop(last_word.send(self.note(note, next)));
    }

    fn note(&self, note: Note, next: Cursor) -> Piece {
        Piece {
            bytes: self.form.note(note, next),
            _place: None,
        }
    }

    /// Sends events until the stream stops. `after` never advances past a matching event that is not yet queued.
    async fn feed(&mut self) -> Stop {
        let clock = self.api.parts().clock.clone();
        let bookmark_every = self.api.limits().bookmark_every;
        let mut told_ms = clock.boot_ms();
        loop {
            let Some(token_left) = self.token_left() else {
                return Stop::TokenEnded;
            };
            let left = bookmark_every.saturating_sub(quiet(&*clock, told_ms));
            match self.step(&*clock, left.min(token_left)).await {
                Ok(true) => told_ms = clock.boot_ms(),
                Ok(false) if quiet(&*clock, told_ms) >= bookmark_every => {
                    if let Err(stop) = self.send(self.note(Note::Bookmark, self.after)).await {
                        return stop;
                    }
                    told_ms = clock.boot_ms();
                }
                Ok(false) => {}
                Err(stop) => return stop,
            }
        }
    }

    /// Reads and sends one batch, or waits up to `left` for new events. Returns whether anything was sent.
    async fn step(&mut self, clock: &dyn Clock, left: Duration) -> Result<bool, Stop> {
        let pieces = self.api.pieces.clone();
        // Without a permit, the reader still makes progress in small batches.
        let place = self.far.then(|| pieces.try_acquire_owned().ok()).flatten();
        if place.is_some() && self.form == Form::Frames && self.filter.judges_by_tag().is_some() {
            let read = self.api.parts().committed.raw_events(self.after, PIECE_BYTES).await;
            if let Some(events) = read.map_err(Stop::of)?
                && self.lost_telemetry(events.last().map(|event| event.cursor)).is_none()
            {
                return self.pass_raw(&events, place).await;
            }
        }
        let limit = if place.is_some() { PIECE_EVENTS } else { BATCH_EVENTS };
        let committed = &self.api.parts().committed;
        let lines = self
            .api
            .ring
            .read(&**committed, self.after, limit)
            .await
            .map_err(Stop::of)?;
        self.far = lines.len() == limit;
        if lines.is_empty() {
            return self.idle(left).await;
        }
        if let Some(floor) = self.lost_telemetry(lines.last().map(|line| line.record.cursor)) {
            let below = lines.partition_point(|line| line.record.cursor < floor);
            self.pass_on(clock, &lines[..below], place).await?;
            return Err(Stop::Compacted(floor));
        }
        self.pass_on(clock, &lines, place).await
    }

    fn lost_telemetry(&self, last: Option<Cursor>) -> Option<Cursor> {
        let floor = self.api.parts().committed.telemetry_floor();
        self.filter.lost_telemetry(floor, self.after, last)
    }

    /// Returns how long the stream's token remains valid, or `None` if it no longer is.
    fn token_left(&self) -> Option<Duration> {
        let state = self.api.parts().committed.state();
        holds_for(&state, self.filter.caller(), token_time(&self.api))
    }

    /// Sends the matching events. Returns whether there were any.
    async fn pass_on(
        &mut self,
        clock: &dyn Clock,
        lines: &[Arc<Line>],
        place: Option<OwnedSemaphorePermit>,
    ) -> Result<bool, Stop> {
        let last = lines.last().map(|line| line.record.cursor);
        let state = member::state_at(&self.api, self.filter.caller(), last).await;
        // Enforce revocation in log order, so that even a lagging subscriber sees nothing after it.
        let token = self.filter.caller().token;
        let revoked = |line: &Arc<Line>| line.record.event == Event::TokenRevoked { token };
        let end = lines.iter().position(revoked).unwrap_or(lines.len());
        let mut passed = Vec::with_capacity(end);
        for line in &lines[..end] {
            if self.filter.passes(&state, &line.record) {
                passed.push(line.shown_to(self.filter.caller()));
            }
        }
        let bytes = self.form.write(passed.iter().map(Arc::as_ref), self.filter.strict);
        let any = bytes.is_some();
        if let Some(bytes) = bytes {
            self.send(Piece { bytes, _place: place }).await?;
        }
        self.after = lines[..end].last().map_or(self.after, |line| line.record.cursor);
        if end < lines.len() {
            return Err(Stop::TokenEnded);
        }
        if any && !self.far {
            let rest = self.api.beat.rest(clock.boot_ms(), self.api.limits().gather);
            if !rest.is_zero() {
                sleep(rest).await;
            }
        }
        Ok(any)
    }

    /// Like `pass_on`, for undecoded events.
    async fn pass_raw(&mut self, events: &[RawEvent], place: Option<OwnedSemaphorePermit>) -> Result<bool, Stop> {
        let Some(wanted) = self.filter.judges_by_tag() else {
            return Err(Stop::Broken);
        };
        let taken = far::take(events, wanted, self.filter.caller(), |event| {
            self.filter.is_too_new(event)
        })
        .map_err(|_| Stop::Broken)?;
        let any = taken.piece.is_some();
        if let Some(bytes) = taken.piece {
            self.send(Piece { bytes, _place: place }).await?;
        }
        self.after = taken.last.unwrap_or(self.after);
        if taken.token_ended {
            return Err(Stop::TokenEnded);
        }
        Ok(any)
    }

    /// Waits for more events, or until it is time for a bookmark.
    async fn idle(&self, left: Duration) -> Result<bool, Stop> {
        let committed = &self.api.parts().committed;
        tokio::select! {
            () = committed.grown(self.after) => Ok(false),
            () = sleep(left) => Ok(false),
            () = self.sender.closed() => Err(Stop::Closed),
        }
    }

    async fn send(&self, piece: Piece) -> Result<(), Stop> {
        match timeout(self.api.limits().slow_after, self.sender.send(piece)).await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(mpsc::error::SendError(_))) => Err(Stop::Closed),
            Err(_) => Err(Stop::TooSlow),
        }
    }
}
