//! Joins an SSH channel to a connection to the workload.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use holdfast_client::wire::job::{Control, Frame, Size};
use holdfast_client::wire::ssh::SshRequest;
use russh::server::{ChannelOpenHandle, Msg};
use russh::{Channel, ChannelMsg, ChannelOpenFailure, ChannelReadHalf};
use tokio::sync::mpsc::{self, Receiver, Sender};

use crate::backend::Login;

/// Maximum channels per connection. A browser behind `ssh -D` opens dozens.
pub(crate) const CHANNELS_MAX: usize = 128;
/// Frames buffered in each direction. Beyond that, the SSH channel window applies backpressure.
const QUEUED_FRAMES_MAX: usize = 4;
/// Largest frame; a node accepts messages of 1 MiB.
const FRAME_BYTES_MAX: usize = 64 << 10;
/// Timeout for flushing a closed channel's remaining data to the forwarded port.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum length of the error message for a failed connection.
const REASON_BYTES_MAX: usize = 1_024;

/// A connection to the workload. Its last frame is `exit` or `error`; dropping it hangs up.
pub(crate) struct Connection {
    pub(crate) input: Sender<Frame>,
    pub(crate) output: Receiver<Frame>,
}

impl Connection {
    pub(crate) fn open(login: Arc<dyn Login>, request: SshRequest) -> Self {
        let ((input, received), (sent, output)) = (mpsc::channel(QUEUED_FRAMES_MAX), mpsc::channel(QUEUED_FRAMES_MAX));
        input
            .try_send(Frame::Control(Control::Ssh(request)))
            .expect("the queue is new");
        tokio::spawn(async move {
            let last = tokio::select! {
                served = login.connect(received, sent.clone()) => served.map_or_else(Control::Error, Control::Exit),
                () = sent.closed() => return,
            };
            drop(sent.send(Frame::Control(last)).await);
        });
        Self { input, output }
    }

    /// Waits until the destination has accepted, and returns its first data.
    pub(crate) async fn confirmed(&mut self) -> Result<Bytes, String> {
        let mut reason = String::new();
        while let Some(frame) = self.output.recv().await {
            match frame {
                // The first byte is only the confirmation.
                Frame::Stdout(data) if !data.is_empty() => return Ok(data.slice(1..)),
                Frame::Stderr(text) if reason.len() < REASON_BYTES_MAX => reason += &String::from_utf8_lossy(&text),
                Frame::Control(Control::Error(text)) => reason = text,
                _ => {}
            }
        }
        reason.truncate(reason.trim_end().floor_char_boundary(REASON_BYTES_MAX));
        Err(reason)
    }
}

pub(crate) fn size(columns: u32, rows: u32) -> Size {
    let or = |given, default| u16::try_from(given).ok().filter(|given| *given > 0).unwrap_or(default);
    Size {
        rows: or(rows, 24),
        columns: or(columns, 80),
    }
}

/// Passes the client's data on until it closes the channel, and the frames that `translate` makes of other messages.
/// Input that nothing reads any more is dropped.
pub(crate) async fn feed(
    mut from: ChannelReadHalf,
    to: &Sender<Frame>,
    translate: impl Fn(ChannelMsg) -> Option<Frame>,
) {
    while let Some(message) = from.wait().await {
        match message {
            ChannelMsg::Data { data } => {
                for part in data.chunks(FRAME_BYTES_MAX) {
                    drop(to.send(Frame::Stdin(data.slice_ref(part))).await);
                }
            }
            ChannelMsg::Close => return,
            other => {
                if let Some(frame) = translate(other) {
                    drop(to.send(frame).await);
                }
            }
        }
    }
}

/// Serves a connection of `ssh -L` or `-D`. The channel opens only if the destination accepts.
pub(crate) async fn forward(mut connection: Connection, channel: Channel<Msg>, reply: ChannelOpenHandle) {
    match connection.confirmed().await {
        Ok(first) => {
            reply.accept().await;
            splice(connection, channel, first).await;
        }
        Err(reason) => {
            let code = ChannelOpenFailure::ConnectFailed.code();
            reply.reject(ChannelOpenFailure::Other { code, reason }).await;
        }
    }
}

pub(crate) async fn splice(Connection { input, mut output }: Connection, channel: Channel<Msg>, first: Bytes) {
    let (from, to) = channel.split();
    let respond = async {
        if !first.is_empty() {
            to.data_bytes(first).await?;
        }
        while let Some(frame) = output.recv().await {
            match frame {
                Frame::Stdout(data) if data.is_empty() => to.eof().await?,
                Frame::Stdout(data) => to.data_bytes(data).await?,
                _ => {}
            }
        }
        to.close().await
    };
    let translate = |message| matches!(message, ChannelMsg::Eof).then(|| Frame::Stdin(Bytes::new()));
    tokio::select! {
        () = async { feed(from, &input, translate).await; tokio::time::sleep(FLUSH_TIMEOUT).await } => {}
        _ = respond => {}
    }
}
