//! Framing on QUIC streams.
//!
//! A stream starts with a kind byte: call or channel. Each frame is a 4-byte big-endian length followed by the payload.
//! A response frame is preceded by a status byte. Each traffic class (`Class`) has a maximum frame size. A length above
//! it ends the stream before anything is allocated.

use bytes::{Bytes, BytesMut};
use futures_util::future::{BoxFuture, FutureExt};
use holdfast_proto::id::NodeId;
use quinn::{RecvStream, SendStream, VarInt};

use crate::{Class, FrameSink, FrameSource, NetError, Refusal};

/// First byte of a stream that carries one call.
pub(super) const CALL: u8 = 0;
/// First byte of a stream that carries a channel.
pub(super) const CHANNEL: u8 = 1;
/// Status byte of a successful response.
const STATUS_OK: u8 = 0;
/// Status byte of a rejection, whose frame holds the reason.
const STATUS_REJECTED: u8 = 1;
/// A placeholder node ID for errors on client channels.
pub(super) const CLIENT: NodeId = NodeId(0);
/// QUIC reset code: the sink was dropped before it finished.
const ABANDONED: VarInt = VarInt::from_u32(1);

/// Writes one frame.
pub(super) async fn write_frame(
    send: &mut SendStream,
    peer: NodeId,
    class: Class,
    frame: Bytes,
) -> Result<(), NetError> {
    let limit = class.frame_bytes_max();
    let too_large = NetError::TooLarge {
        bytes: frame.len() as u64,
        limit,
    };
    let length = u32::try_from(frame.len()).map_err(|_| too_large.clone())?;
    if frame.len() > limit {
        return Err(too_large);
    }
    let header = Bytes::copy_from_slice(&length.to_be_bytes());
    send.write_all_chunks(&mut [header, frame])
        .await
        .map_err(|error| lost(peer, &error))
}

/// Reads one frame; `None` when the stream ended before its first byte.
pub(super) async fn read_frame(recv: &mut RecvStream, peer: NodeId, class: Class) -> Result<Option<Bytes>, NetError> {
    let mut header = [0; 4];
    let mut filled = 0;
    while filled < header.len() {
        match recv
            .read(&mut header[filled..])
            .await
            .map_err(|error| lost(peer, &error))?
        {
            Some(count) => filled += count,
            None if filled == 0 => return Ok(None),
            None => return Err(truncated(peer)),
        }
    }
    let length = u32::from_be_bytes(header) as usize;
    let limit = class.frame_bytes_max();
    if length > limit {
        return Err(NetError::TooLarge {
            bytes: length as u64,
            limit,
        });
    }
    let initial_bytes = if class == Class::Transfer {
        TRANSFER_BYTES_INITIAL
    } else {
        BODY_BYTES_INITIAL
    };
    read_body(recv, peer, length, initial_bytes).await.map(Some)
}

/// Maximum initial allocation for a frame body. An append of 256 proposals fits without reallocation.
const BODY_BYTES_INITIAL: usize = 256 << 10;
/// The same for transfers, which only nodes send: one batch of chunks.
const TRANSFER_BYTES_INITIAL: usize = 2 << 20;

/// Grows the buffer as data arrives, so that a false length cannot force a large allocation.
async fn read_body(
    recv: &mut RecvStream,
    peer: NodeId,
    length: usize,
    initial_bytes: usize,
) -> Result<Bytes, NetError> {
    let mut body = BytesMut::new();
    while body.len() < length {
        let chunk = recv
            .read_chunk(length - body.len(), true)
            .await
            .map_err(|error| lost(peer, &error))?;
        let Some(chunk) = chunk else {
            return Err(truncated(peer));
        };
        if body.is_empty() && chunk.bytes.len() == length {
            return Ok(chunk.bytes);
        }
        if body.capacity() < body.len() + chunk.bytes.len() {
            // Grow to four times the bytes received: few copies, yet memory stays proportional to what the peer sent.
            body.reserve((length - body.len()).min(initial_bytes.max(3 * body.len())));
        }
        body.extend_from_slice(&chunk.bytes);
    }
    Ok(body.freeze())
}

/// Consumes the stream's FIN if it has arrived. Dropping the stream without it sends `STOP_SENDING`, which costs each
/// call a packet and an ACK, and wakes both nodes.
pub(super) fn consume_fin(recv: &mut RecvStream) {
    let _ = recv.read_chunk(1, true).now_or_never();
}

/// Writes a response or a rejection, and finishes the stream.
pub(super) async fn write_response(
    send: &mut SendStream,
    peer: NodeId,
    class: Class,
    response: Result<Bytes, Refusal>,
) -> Result<(), NetError> {
    let (status, frame) = match response {
        Ok(frame) => (STATUS_OK, frame),
        Err(Refusal(text)) => (STATUS_REJECTED, Bytes::from(text)),
    };
    send.write_all(&[status]).await.map_err(|error| lost(peer, &error))?;
    write_frame(send, peer, class, frame).await?;
    send.finish().map_err(|error| lost(peer, &error))
}

/// Reads a response or a rejection.
pub(super) async fn read_response(recv: &mut RecvStream, peer: NodeId, class: Class) -> Result<Bytes, NetError> {
    let mut status = [0];
    recv.read_exact(&mut status).await.map_err(|error| lost(peer, &error))?;
    let frame = read_frame(recv, peer, class).await?.ok_or_else(|| truncated(peer))?;
    consume_fin(recv);
    match status[0] {
        STATUS_OK => Ok(frame),
        _ => Err(NetError::Refused {
            node: peer,
            why: String::from_utf8_lossy(&frame).into_owned(),
        }),
    }
}

/// Wraps a stream error in [`NetError::Lost`].
pub(super) fn lost(node: NodeId, error: &dyn std::error::Error) -> NetError {
    NetError::Lost {
        node,
        why: with_causes(error),
    }
}

/// Formats an error with its causes, because quinn's outermost error is only "connection lost".
pub(super) fn with_causes(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(error) = cause {
        text.push_str(": ");
        text.push_str(&error.to_string());
        cause = error.source();
    }
    text
}

fn truncated(node: NodeId) -> NetError {
    NetError::Lost {
        node,
        why: "the stream ended in the middle of a frame".into(),
    }
}

/// The sending half of a channel on a QUIC stream.
pub(super) struct StreamSink {
    pub(super) send: SendStream,
    pub(super) peer: NodeId,
    pub(super) class: Class,
    /// Whether `finish` was called. If not, dropping the sink resets the stream.
    pub(super) finished: bool,
}

impl FrameSink for StreamSink {
    fn send(&mut self, frame: Bytes) -> BoxFuture<'_, Result<(), NetError>> {
        Box::pin(write_frame(&mut self.send, self.peer, self.class, frame))
    }

    fn finish(&mut self) -> BoxFuture<'_, Result<(), NetError>> {
        self.finished = true;
        let result = self.send.finish().map_err(|error| lost(self.peer, &error));
        Box::pin(std::future::ready(result))
    }
}

impl Drop for StreamSink {
    fn drop(&mut self) {
        // quinn finishes a stream on drop, so the peer would mistake an abort for a clean end.
        if !self.finished {
            let _ = self.send.reset(ABANDONED);
        }
    }
}

/// The receiving half of a channel on a QUIC stream.
pub(super) struct StreamSource {
    pub(super) recv: RecvStream,
    pub(super) peer: NodeId,
    pub(super) class: Class,
}

impl FrameSource for StreamSource {
    fn next(&mut self) -> BoxFuture<'_, Result<Option<Bytes>, NetError>> {
        Box::pin(read_frame(&mut self.recv, self.peer, self.class))
    }
}
