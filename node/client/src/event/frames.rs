//! Reads events and notes from a QUIC subscription.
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

use crate::stream::{Broken, SILENCE_MAX};
use crate::wire::deliver::{Noted, kind, take};

/// Frames to read ahead. A frame of recent events is tens of kilobytes.
const AHEAD: usize = 2;

/// A message of a subscription.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Part {
    Event(EventRecord),
    Note(Noted),
}

/// Frames from one channel.
pub(crate) struct Frames {
    /// The node's address.
    pub(crate) address: String,
    came: Receiver<Bytes>,
    reading: JoinHandle<()>,
    /// The undecoded remainder of the current frame.
    rest: Bytes,
    /// Stored here so that cancelling `next` does not restart it.
    silence: Pin<Box<Sleep>>,
}

impl Frames {
    /// Starts reading a channel whose subscription was accepted.
    pub(super) fn new(address: String, open: Channel) -> Self {
        let (sender, came) = channel(AHEAD);
        let reading = tokio::spawn(async move {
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
            came,
            reading,
            rest: Bytes::new(),
            silence: Box::pin(sleep(SILENCE_MAX)),
        }
    }

    /// Returns the next message, or `None` at the end of the stream. Cancel-safe.
    pub(crate) async fn next(&mut self) -> Result<Option<Part>, Broken> {
        loop {
            if let Some(record) = take(&mut self.rest).map_err(|_| Broken::Cut)? {
                return Ok(Some(Part::Event(record)));
            }
            let came = tokio::select! {
                biased;
                came = self.came.recv() => came,
                () = &mut self.silence => return Err(Broken::Silent),
            };
            self.silence = Box::pin(sleep(SILENCE_MAX));
            let Some(bytes) = came else { return Ok(None) };
            match frame::open(&bytes).map_err(|_| Broken::Cut)? {
                (kind::DELIVERED, payload) => self.rest = bytes.slice_ref(payload),
                (kind::NOTED, payload) => {
                    let noted = frame::decode_payload(payload).map_err(|_| Broken::Cut)?;
                    return Ok(Some(Part::Note(noted)));
                }
                _ => return Err(Broken::Cut),
            }
        }
    }
}

impl Drop for Frames {
    fn drop(&mut self) {
        self.reading.abort();
    }
}
