//! A byte stream over a channel between nodes, with its own credit-based flow control.
//!
//! QUIC's window is shared by all streams of a connection, so a few clients that stop reading would stall everyone else's
//! responses. Here each side always reads its channel, and sends only what the other has room for.
//!
//! A frame is data. An empty one is a window update, which grants [`GRANT_BYTES`] more.

use bytes::{Bytes, BytesMut};
use holdfast_net::Channel;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use tokio::sync::{Semaphore, mpsc};

const FRAME_BYTES: usize = 32 << 10;
const GRANT_BYTES: usize = 64 << 10;
/// 13 MB/s over a round trip of 20 ms.
const WINDOW_BYTES: usize = 4 * GRANT_BYTES;

/// The stream ends in both directions when either side closes it, or the channel fails.
pub(crate) fn open(channel: Channel) -> DuplexStream {
    let (ours, theirs) = tokio::io::duplex(FRAME_BYTES);
    tokio::spawn(pump(channel, ours));
    theirs
}

async fn pump(Channel { mut sink, mut source }: Channel, stream: DuplexStream) {
    let (mut from, mut to) = tokio::io::split(stream);
    let (window, (arrived, mut inbox), (grant, mut grants)) = (
        Semaphore::new(WINDOW_BYTES),
        mpsc::unbounded_channel::<Bytes>(),
        mpsc::unbounded_channel(),
    );
    let window = &window;
    let receive = async move {
        while let Ok(Some(frame)) = source.next().await {
            match frame.is_empty() {
                true => window.add_permits(GRANT_BYTES),
                false => drop(arrived.send(frame)),
            }
        }
    };
    let deliver = async move {
        let mut ungranted_bytes = 0;
        while let Some(frame) = inbox.recv().await {
            if to.write_all(&frame).await.is_err() {
                continue;
            }
            ungranted_bytes += frame.len();
            while ungranted_bytes >= GRANT_BYTES {
                ungranted_bytes -= GRANT_BYTES;
                let _ = grant.send(());
            }
        }
    };
    let send = async move {
        let mut buffer = BytesMut::new();
        loop {
            let data = async {
                let mut permits = window.acquire_many(FRAME_BYTES as u32).await.ok()?;
                // Grows with the traffic: most streams only ever carry a token at a time.
                buffer.reserve(1 << 10);
                let count = (&mut from)
                    .take(FRAME_BYTES as u64)
                    .read_buf(&mut buffer)
                    .await
                    .ok()
                    .filter(|count| *count > 0)?;
                permits.split(count)?.forget();
                let frame = buffer.split().freeze();
                buffer.reserve((2 * count).min(FRAME_BYTES));
                Some(frame)
            };
            let frame = tokio::select! {
                Some(()) = grants.recv() => Bytes::new(),
                data = data => match data {
                    Some(frame) => frame,
                    None => break,
                },
            };
            if sink.send(frame).await.is_err() {
                // The other side's data must still be delivered.
                std::future::pending::<()>().await;
            }
        }
        drop(sink.finish().await);
    };
    tokio::select! {
        _ = async { tokio::join!(receive, deliver) } => {}
        () = send => {}
    }
}
