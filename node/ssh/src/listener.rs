//! Listens in the workload, and opens a channel to the client for each connection: `ssh -R`, `-A` and `-X`.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use holdfast_client::wire::job::{Control, Frame};
use holdfast_client::wire::ssh::{SocketPaths, SshRequest};
use russh::server::{Handle, Msg};
use russh::{Channel, Error};
use tokio::sync::Semaphore;

use crate::backend::Login;
use crate::channel::{CHANNELS_MAX, Connection, splice};

/// Timeout for closing a connection that the client has rejected.
const REJECT_TIMEOUT: Duration = Duration::from_secs(10);

/// The kind of channel that a listener opens.
#[derive(Clone)]
pub(crate) enum Purpose {
    /// The address and port that the client knows the forward by.
    Port(String, u16),
    Socket(String),
    Agent,
    X11,
}

impl Purpose {
    async fn open(self, client: &Handle) -> Result<Channel<Msg>, Error> {
        match self {
            Self::Port(address, port) => {
                client
                    .channel_open_forwarded_tcpip(address, port.into(), "127.0.0.1", port.into())
                    .await
            }
            Self::Socket(path) => client.channel_open_forwarded_streamlocal(path).await,
            Self::Agent => client.channel_open_agent().await,
            Self::X11 => client.channel_open_x11("127.0.0.1", 0).await,
        }
    }
}

/// A socket that listens in the workload until this is dropped.
pub(crate) struct Listener {
    login: Arc<dyn Login>,
    connection: Connection,
    paths: SocketPaths,
}

impl Listener {
    /// Listens on a loopback port, or on any for 0. Returns the port.
    pub(crate) async fn on_port(login: Arc<dyn Login>, port: u16) -> Result<(Self, u16), String> {
        match Self::start(login, SshRequest::Listen(port)).await? {
            (listener, SshRequest::Accept(port)) => Ok((listener, port)),
            _ => Err("the node reported no port".to_owned()),
        }
    }

    /// Listens on a Unix socket, by default in a new private directory. Returns its path.
    pub(crate) async fn on_path(login: Arc<dyn Login>, path: Option<String>) -> Result<(Self, String), String> {
        if !login.has_sessions() {
            return Err("some nodes run an older release".to_owned());
        }
        match Self::start(login, SshRequest::ListenUnix(path)).await? {
            (listener, SshRequest::ConnectUnix(path)) => Ok((listener, path)),
            _ => Err("the node reported no socket".to_owned()),
        }
    }

    /// The first report says where it listens.
    async fn start(login: Arc<dyn Login>, request: SshRequest) -> Result<(Self, SshRequest), String> {
        let connection = Connection::open(login.clone(), request);
        let mut listener = Self {
            login,
            connection,
            paths: SocketPaths::default(),
        };
        listener.next().await.map(|first| (listener, first))
    }

    /// Waits for a connection, and returns the request that takes it.
    async fn next(&mut self) -> Result<SshRequest, String> {
        loop {
            if let Some(path) = self.paths.pop() {
                return Ok(SshRequest::ConnectUnix(path));
            }
            match self.connection.output.recv().await {
                Some(Frame::Control(Control::Port(port))) => return Ok(SshRequest::Accept(port)),
                Some(Frame::Stdout(data)) => self.paths.push(&data),
                Some(Frame::Stderr(text)) => {
                    return Err(String::from_utf8_lossy(&text)
                        .trim()
                        .trim_start_matches("holdfast: ")
                        .to_owned());
                }
                Some(Frame::Control(Control::Error(reason))) => return Err(reason),
                _ => return Err("the listener has ended".to_owned()),
            }
        }
    }

    pub(crate) async fn serve(mut self, purpose: Purpose, client: Handle) {
        let permits = Arc::new(Semaphore::new(CHANNELS_MAX));
        while let Ok(request) = self.next().await
            && let Ok(permit) = permits.clone().acquire_owned().await
        {
            let is_confirmed = matches!(request, SshRequest::ConnectUnix(_));
            let mut connection = Connection::open(self.login.clone(), request);
            let (client, purpose) = (client.clone(), purpose.clone());
            // Not aborted with the listener: a channel that is never closed would keep the client from exiting.
            tokio::spawn(async move {
                let _permit = permit;
                let first = if is_confirmed {
                    connection.confirmed().await
                } else {
                    Ok(Bytes::new())
                };
                let Ok(first) = first else { return };
                match purpose.open(&client).await {
                    Ok(channel) => splice(connection, channel, first).await,
                    Err(_) => reject(connection).await,
                }
            });
        }
    }
}

/// Closes a connection that the client has rejected. Hanging up before the node has accepted it would leave the
/// workload waiting.
async fn reject(mut connection: Connection) {
    drop(connection.input.send(Frame::Stdin(Bytes::new())).await);
    let closed = async { while connection.output.recv().await.is_some() {} };
    drop(tokio::time::timeout(REJECT_TIMEOUT, closed).await);
}
