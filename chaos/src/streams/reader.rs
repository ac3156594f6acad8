//! A subscriber that keeps reconnecting to random nodes, resuming strictly after its last event.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use holdfast_client::wire::deliver::{Note, NoteFrame, Subscribe, kind, take};
use holdfast_net::memory::duplex;
use holdfast_net::router::ClientService;
use holdfast_proto::frame;
use holdfast_proto::id::Cursor;

use super::node::{CHANNEL_FRAMES, ClusterHandle};
use super::number;
use crate::check::delivery::DeliveryRecord;
use crate::random::Stream;

/// Frames to read before disconnecting voluntarily.
const FRAMES: std::ops::RangeInclusive<u64> = 20..=400;
/// Retry delay when no node is running.
const PAUSE: Duration = Duration::from_millis(20);

/// The events that one subscriber received, and its connection counts.
pub(super) struct SubscriberResult {
    pub(super) deliveries: DeliveryRecord,
    pub(super) connections: u64,
    pub(super) redirects: u64,
}

struct Subscriber {
    result: SubscriberResult,
    after: Cursor,
    /// Consecutive streams whose node did not have the next events.
    misses: usize,
    done: bool,
}

/// Reads until the event numbered `last` arrives, publishing its progress in `positions`.
pub(super) async fn read(
    nodes: ClusterHandle,
    subscriber: u64,
    positions: Arc<[AtomicU64]>,
    last: u64,
) -> SubscriberResult {
    let mut rng = Stream::seeded(subscriber);
    let result = SubscriberResult {
        deliveries: DeliveryRecord::default(),
        connections: 0,
        redirects: 0,
    };
    let mut state = Subscriber {
        result,
        after: Cursor::default(),
        misses: 0,
        done: false,
    };
    while !state.done {
        match nodes.any(rng.next()) {
            Some(service) => {
                state
                    .read_stream(
                        service,
                        &nodes.token(),
                        rng.between(*FRAMES.start(), *FRAMES.end()),
                        last,
                    )
                    .await
            }
            None => tokio::time::sleep(PAUSE).await,
        }
        if let Some(own) = usize::try_from(subscriber).ok().and_then(|own| positions.get(own)) {
            own.store(state.after.index, Ordering::SeqCst);
        }
    }
    state.result
}

impl Subscriber {
    /// Opens one stream and reads up to `frames` frames.
    async fn read_stream(&mut self, service: Arc<dyn ClientService>, token: &str, frames: u64, last: u64) {
        let (mut ours, theirs) = duplex(CHANNEL_FRAMES);
        tokio::spawn(service.serve(theirs, Arc::new(|| ())));
        self.result.connections += 1;
        let request = Subscribe {
            token: token.to_owned(),
            query: format!("type=annotated&after={}", self.after),
        };
        if ours.sink.send(frame::encode(kind::SUBSCRIBE, &request)).await.is_err() {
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
                        self.result.deliveries.take(record.cursor, number);
                        (self.after, self.misses) = (record.cursor, 0);
                        if number == last {
                            self.done = true;
                            return;
                        }
                    }
                }
                Ok((kind::NOTED, payload)) => {
                    let Ok(notice) = frame::decode_payload::<NoteFrame>(payload) else {
                        return;
                    };
                    if !self.handle_notice(notice) {
                        return;
                    }
                }
                // The response to `Subscribe`. A rejection also closes the channel.
                _ => {}
            }
        }
    }

    fn handle_notice(&mut self, NoteFrame { note, next }: NoteFrame) -> bool {
        match note {
            Note::Bookmark => self.after = self.after.max(next),
            Note::Compacted | Note::Reset => {
                self.result.redirects += 1;
                self.misses += 1;
                // Assume that no node has the events. Skip them, so that the checker reports the gap.
                if self.misses > 20 {
                    self.after = self.after.max(next);
                }
            }
            Note::TooSlow | Note::TokenEnded => {}
        }
        // Every other notice ends the stream.
        note == Note::Bookmark
    }
}
