//! Joins an SSH channel to a connection to the workload.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use holdfast_client::wire::job::{Control, Frame, Size};
use holdfast_client::wire::ssh::SshRequest;
use russh::server::{ChannelOpenHandle, Handle, Msg};
use russh::{Channel, ChannelMsg, ChannelOpenFailure, ChannelReadHalf, ChannelWriteHalf, Error};
use tokio::sync::mpsc::{self, Receiver, Sender};
use tokio::task::JoinSet;

use crate::backend::Login;

/// Maximum channels per connection. A browser behind `ssh -D` opens dozens.
pub(crate) const CHANNELS_MAX: usize = 128;
/// Frames buffered in each direction. Beyond that, the SSH channel window applies backpressure.
const QUEUED_FRAMES_MAX: usize = 4;
/// Largest frame; a node accepts messages of 1 MiB.
const FRAME_BYTES_MAX: usize = 64 << 10;
/// `SSH_EXTENDED_DATA_STDERR`.
const STDERR: u32 = 1;
/// The exit code of `ssh` when the failure is not the command's.
const FAILED: u8 = 255;
/// Timeout for flushing a closed channel's remaining data to the forwarded port.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum length of the error message for a failed connection.
const REASON_BYTES_MAX: usize = 1_024;

/// A connection to the workload. Its last frame is `exit` or `error`; dropping it hangs up.
pub(crate) struct Connection {
    input: Sender<Frame>,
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
}

fn size(columns: u32, rows: u32) -> Size {
    let or = |given, default| u16::try_from(given).ok().filter(|given| *given > 0).unwrap_or(default);
    Size {
        rows: or(rows, 24),
        columns: or(columns, 80),
    }
}

/// Passes the client's input on until it closes the channel. Input that nothing reads any more is dropped.
async fn feed(mut from: ChannelReadHalf, to: &Sender<Frame>) {
    while let Some(message) = from.wait().await {
        match message {
            ChannelMsg::Data { data } => {
                for part in data.chunks(FRAME_BYTES_MAX) {
                    drop(to.send(Frame::Stdin(data.slice_ref(part))).await);
                }
            }
            ChannelMsg::Eof => drop(to.send(Frame::Stdin(Bytes::new())).await),
            ChannelMsg::WindowChange {
                col_width, row_height, ..
            } => {
                drop(
                    to.send(Frame::Control(Control::Resize(size(col_width, row_height))))
                        .await,
                );
            }
            ChannelMsg::Close => return,
            _ => {}
        }
    }
}

/// Serves a shell, a command or SFTP.
pub(crate) async fn session(login: Arc<dyn Login>, channel: Channel<Msg>) {
    let ((mut from, to), mut terminal) = (channel.split(), None);
    let request = loop {
        match from.wait().await {
            Some(ChannelMsg::RequestPty {
                term,
                col_width,
                row_height,
                ..
            }) => terminal = Some((term, size(col_width, row_height))),
            Some(ChannelMsg::RequestShell { .. }) => {
                break SshRequest::Shell {
                    command: None,
                    terminal,
                };
            }
            Some(ChannelMsg::Exec { command, .. }) => match String::from_utf8(command) {
                Ok(command) => {
                    break SshRequest::Shell {
                        command: Some(command),
                        terminal,
                    };
                }
                Err(_) => return drop(fail(&to, "the command must be UTF-8").await),
            },
            Some(ChannelMsg::RequestSubsystem { name, .. }) if name == "sftp" => break SshRequest::Sftp,
            Some(_) => {}
            None => return,
        }
    };
    let notice = login.notice();
    let Connection { input, mut output } = Connection::open(login, request);
    let respond = async {
        if let Some(notice) = notice {
            to.extended_data_bytes(STDERR, format!("holdfast: {notice}\r\n"))
                .await?;
        }
        loop {
            match output.recv().await {
                Some(Frame::Stdout(data)) => to.data_bytes(data).await?,
                Some(Frame::Stderr(data)) => to.extended_data_bytes(STDERR, data).await?,
                Some(Frame::Control(Control::Exit(code))) => return exit(&to, code).await,
                Some(Frame::Control(Control::Error(reason))) => return fail(&to, &reason).await,
                _ => return exit(&to, FAILED).await,
            }
        }
    };
    tokio::select! {
        () = feed(from, &input) => {}
        _ = respond => {}
    }
}

async fn fail(to: &ChannelWriteHalf<Msg>, reason: &str) -> Result<(), Error> {
    to.extended_data_bytes(STDERR, format!("holdfast: {reason}\r\n"))
        .await?;
    exit(to, FAILED).await
}

async fn exit(to: &ChannelWriteHalf<Msg>, code: u8) -> Result<(), Error> {
    to.exit_status(code.into()).await?;
    to.eof().await?;
    to.close().await
}

/// Serves a connection of `ssh -L` or `-D`. The channel opens only if the destination accepts.
pub(crate) async fn forward(mut connection: Connection, channel: Channel<Msg>, reply: ChannelOpenHandle) {
    let mut reason = String::new();
    while let Some(frame) = connection.output.recv().await {
        match frame {
            Frame::Stdout(data) if !data.is_empty() => {
                reply.accept().await;
                // The first byte only signals that the destination has accepted.
                return splice(connection, channel, data.slice(1..)).await;
            }
            Frame::Stderr(text) if reason.len() < REASON_BYTES_MAX => reason += &String::from_utf8_lossy(&text),
            Frame::Control(Control::Error(text)) => reason = text,
            _ => {}
        }
    }
    reason.truncate(reason.trim_end().floor_char_boundary(REASON_BYTES_MAX));
    let code = ChannelOpenFailure::ConnectFailed.code();
    reply.reject(ChannelOpenFailure::Other { code, reason }).await;
}

async fn splice(Connection { input, mut output }: Connection, channel: Channel<Msg>, first: Bytes) {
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
    tokio::select! {
        () = async { feed(from, &input).await; tokio::time::sleep(FLUSH_TIMEOUT).await } => {}
        _ = respond => {}
    }
}

/// Serves `ssh -R`: opens a channel to the client for each connection that the workload makes.
pub(crate) async fn listen(login: Arc<dyn Login>, mut listener: Connection, address: String, client: Handle) {
    let mut tasks = JoinSet::new();
    while let Some(Frame::Control(Control::Port(port))) = listener.output.recv().await {
        while tasks.try_join_next().is_some() {}
        if tasks.len() >= CHANNELS_MAX {
            tasks.join_next().await;
        }
        let connection = Connection::open(login.clone(), SshRequest::Accept(port));
        let (client, address) = (client.clone(), address.clone());
        tasks.spawn(async move {
            let opened = client.channel_open_forwarded_tcpip(address, port.into(), "127.0.0.1", port.into());
            match opened.await {
                Ok(channel) => splice(connection, channel, Bytes::new()).await,
                Err(_) => reject(connection).await,
            }
        });
    }
}

/// Closes a forwarded connection that the client has rejected. Hanging up before the node has accepted it would leave
/// the workload waiting.
async fn reject(mut connection: Connection) {
    drop(connection.input.send(Frame::Stdin(Bytes::new())).await);
    let closed = async { while connection.output.recv().await.is_some() {} };
    drop(tokio::time::timeout(FLUSH_TIMEOUT, closed).await);
}
