//! A subscriber that keeps reconnecting to random nodes, resuming strictly after its last event.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use holdfast_client::wire::deliver::{Note, NoteFrame, Subscribe, kind, take};
use holdfast_net::memory::duplex;
use holdfast_net::router::ClientService;
use holdfast_proto::frame;
use holdfast_proto::id::Cursor;

use super::node::{CHANNEL_FRAMES, Doors};
use super::number;
use crate::check::delivery::DeliveryRecord;
use crate::random::Stream;

/// Frames to read before disconnecting voluntarily.
const FRAMES: std::ops::RangeInclusive<u64> = 20..=400;
/// Retry delay when no node is running.
const PAUSE: Duration = Duration::from_millis(20);

/// The events that one subscriber received, and its connection counts.
pub(super) struct Account {
    pub(super) reading: DeliveryRecord,
    pub(super) connections: u64,
    pub(super) sent_elsewhere: u64,
}

struct Place {
    account: Account,
    after: Cursor,
    /// Consecutive streams whose node did not have the next events.
    gone: usize,
    over: bool,
}

/// Reads until the event numbered `last` arrives, publishing its progress in `positions`.
pub(super) async fn read(doors: Doors, subscriber: u64, positions: Arc<[AtomicU64]>, last: u64) -> Account {
    let mut draws = Stream::seeded(subscriber);
    let account = Account {
        reading: DeliveryRecord::default(),
        connections: 0,
        sent_elsewhere: 0,
    };
    let mut place = Place {
        account,
        after: Cursor::default(),
        gone: 0,
        over: false,
    };
    while !place.over {
        match doors.any(draws.next()) {
            Some(door) => {
                place
                    .sit(
                        door,
                        &doors.token(),
                        draws.between(*FRAMES.start(), *FRAMES.end()),
                        last,
                    )
                    .await
            }
            None => tokio::time::sleep(PAUSE).await,
        }
        if let Some(own) = usize::try_from(subscriber).ok().and_then(|own| positions.get(own)) {
            own.store(place.after.index, Ordering::SeqCst);
        }
    }
    place.account
}

impl Place {
    /// Opens one stream and reads up to `frames` frames.
    async fn sit(&mut self, door: Arc<dyn ClientService>, token: &str, frames: u64, last: u64) {
        let (mut ours, theirs) = duplex(CHANNEL_FRAMES);
        tokio::spawn(door.serve(theirs, Arc::new(|| ())));
        self.account.connections += 1;
        let ask = Subscribe {
            token: token.to_owned(),
            query: format!("type=annotated&after={}", self.after),
        };
        if ours.sink.send(frame::encode(kind::SUBSCRIBE, &ask)).await.is_err() {
            return;
        }
        for _ in 0..frames {
            let Ok(Some(bytes)) = ours.source.next().await else {
                return;
            };
            match frame::open(&bytes) {
                Ok((kind::DELIVERED, payload)) => {
                    let mut rest = bytes.slice_ref(payload);
                    while let Ok(Some(record)) = take(&mut rest) {
                        let number = number(&record.event).unwrap_or(last + 1);
                        self.account.reading.take(record.cursor, number);
                        (self.after, self.gone) = (record.cursor, 0);
                        if number == last {
                            self.over = true;
                            return;
                        }
                    }
                }
                Ok((kind::NOTED, payload)) => {
                    let Ok(noted) = frame::decode_payload::<NoteFrame>(payload) else {
                        return;
                    };
                    if !self.goes_on(noted) {
                        return;
                    }
                }
                // The response to `Subscribe`. A rejection also closes the channel.
                _ => {}
            }
        }
    }

    fn goes_on(&mut self, NoteFrame { note, next }: NoteFrame) -> bool {
        match note {
            Note::Bookmark => self.after = self.after.max(next),
            Note::Compacted | Note::Reset => {
                self.account.sent_elsewhere += 1;
                self.gone += 1;
                // Assume that no node has the events. Skip them, so that the checker reports the gap.
                if self.gone > 20 {
                    self.after = self.after.max(next);
                }
            }
            Note::TooSlow | Note::TokenEnded => {}
        }
        // Every other notice ends the stream.
        note == Note::Bookmark
    }
}
