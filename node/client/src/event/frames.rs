//! Reads events and notes (control messages, such as bookmarks) from a QUIC subscription.
//!
//! A separate task reads the channel, so a cancelled read cannot lose half a frame. Its queue is bounded, which applies
//! backpressure to the node.

use std::pin::Pin;

use bytes::Bytes;
use holdfast_net::Channel;
use holdfast_proto::event::EventRecord;
use holdfast_proto::frame;
use tokio::sync::mpsc::{Receiver, channel};
use tokio::task::JoinHandle;
use tokio::time::{Sleep, sleep};

use crate::stream::{IDLE_TIMEOUT, StreamError};
use crate::wire::deliver::{NoteFrame, kind, take};

/// Frames to read ahead. A frame of recent events is tens of kilobytes.
const READ_AHEAD: usize = 2;

/// A message of a subscription.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Part {
    Event(EventRecord),
    Note(NoteFrame),
}

/// Frames from one channel.
pub(crate) struct Frames {
    /// The node's address.
    pub(crate) address: String,
    received: Receiver<Bytes>,
    reader: JoinHandle<()>,
    /// The undecoded remainder of the current frame.
    rest: Bytes,
    /// Stored here so that cancelling `next` does not restart it.
    idle_timer: Pin<Box<Sleep>>,
}

impl Frames {
    /// Starts reading a channel whose subscription was accepted.
    pub(super) fn new(address: String, open: Channel) -> Self {
        let (sender, received) = channel(READ_AHEAD);
        let reader = tokio::spawn(async move {
            // Keep the sink alive: dropping either half closes the channel.
            let Channel {
                sink: _sink,
                mut source,
            } = open;
            while let Ok(Some(bytes)) = source.next().await {
                if sender.send(bytes).await.is_err() {
                    return;
                }
            }
        });
        Self {
            address,
            received,
            reader,
            rest: Bytes::new(),
            idle_timer: Box::pin(sleep(IDLE_TIMEOUT)),
        }
    }

    /// Returns the next message, or `None` at the end of the stream. Cancel-safe.
    pub(crate) async fn next(&mut self) -> Result<Option<Part>, StreamError> {
        loop {
            if let Some(record) = take(&mut self.rest).map_err(|_| StreamError::Cut)? {
                return Ok(Some(Part::Event(record)));
            }
            let received = tokio::select! {
                biased;
                received = self.received.recv() => received,
                () = &mut self.idle_timer => return Err(StreamError::Silent),
            };
            self.idle_timer = Box::pin(sleep(IDLE_TIMEOUT));
            let Some(bytes) = received else { return Ok(None) };
            match frame::open(&bytes).map_err(|_| StreamError::Cut)? {
                (kind::DELIVERED, payload) => self.rest = bytes.slice_ref(payload),
                (kind::NOTED, payload) => {
                    let noted = frame::decode_payload(payload).map_err(|_| StreamError::Cut)?;
                    return Ok(Some(Part::Note(noted)));
                }
                _ => return Err(StreamError::Cut),
            }
        }
    }
}

impl Drop for Frames {
    fn drop(&mut self) {
        self.reader.abort();
    }
}
