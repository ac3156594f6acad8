//! `-A`: lets a command in a lease use this machine's SSH agent.

use std::io;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use holdfast_client::Client;
use holdfast_client::connection::{Receiver, Sender};
use holdfast_client::wire::job::{Control, Frame};
use holdfast_client::wire::ssh::{SocketPaths, SshRequest};
use holdfast_proto::id::LeaseId;

use super::connect;
use crate::command::error::CliError;
use crate::command::port::splice;
use crate::command::terminal::Console;

pub(super) const VARIABLE: &str = "SSH_AUTH_SOCK";

/// A socket that listens in the lease until this is dropped.
pub(super) struct Agent {
    target: (LeaseId, u32),
    local: String,
    connection: (Sender, Receiver),
    paths: SocketPaths,
}

impl Agent {
    /// Returns the socket's path too.
    pub(super) async fn listen(
        (lease, rank): (LeaseId, u32),
        client: &Client,
        console: &mut Console<'_>,
    ) -> Result<(Self, String), CliError> {
        let problem = match cfg!(unix) {
            true => "-A needs an SSH agent, but SSH_AUTH_SOCK is not set",
            false => "on Windows, forward the agent with `holdfast ssh-config --install` and `ssh -A`",
        };
        let local = (console.env)(VARIABLE).filter(|path| cfg!(unix) && !path.is_empty());
        let local = local.ok_or_else(|| CliError::Usage(problem.to_owned()))?;
        let request = Control::Ssh(SshRequest::ListenUnix(None));
        let connection = connect(client, lease, rank, request, |text| console.note(text)).await?;
        let mut agent = Self {
            target: (lease, rank),
            local,
            connection,
            paths: SocketPaths::default(),
        };
        let path = agent
            .next()
            .await
            .map_err(|why| CliError::NotTaken(format!("cannot forward the agent: {why}")))?;
        Ok((agent, path))
    }

    async fn next(&mut self) -> Result<String, String> {
        loop {
            if let Some(path) = self.paths.pop() {
                return Ok(path);
            }
            match self.connection.1.next().await {
                Ok(Frame::Stdout(data)) => self.paths.push(&data),
                Ok(Frame::Control(Control::Error(reason))) => return Err(reason),
                Ok(Frame::Stderr(text)) => return Err(String::from_utf8_lossy(&text).trim().to_owned()),
                _ => return Err("the connection was closed; the node may run an older release".to_owned()),
            }
        }
    }

    /// Serves the socket's connections. A failure closes only the one that it affects.
    pub(super) async fn serve(mut self, client: &Client) {
        let ((lease, rank), local) = (self.target, self.local.clone());
        let relay = async |path| {
            let mut connection = client
                .connect(lease, rank, Control::Ssh(SshRequest::ConnectUnix(path)))
                .await?;
            let mut agent = open(&local).await.map_err(CliError::Io)?;
            // The first byte only signals that the socket is connected.
            if let Frame::Stdout(data) = connection.1.next().await? {
                let first = data.get(1..).unwrap_or_default();
                tokio::io::AsyncWriteExt::write_all(&mut agent, first)
                    .await
                    .map_err(CliError::Io)?;
                splice(agent, connection).await?;
            }
            Ok::<_, CliError>(())
        };
        let mut relays = FuturesUnordered::new();
        loop {
            tokio::select! {
                path = self.next() => match path {
                    Ok(path) => relays.push(relay(path)),
                    Err(_) => return,
                },
                Some(_) = relays.next() => {}
            }
        }
    }
}

#[cfg(unix)]
async fn open(path: &str) -> io::Result<tokio::net::UnixStream> {
    tokio::net::UnixStream::connect(path).await
}

#[cfg(not(unix))]
async fn open(_: &str) -> io::Result<tokio::io::DuplexStream> {
    Err(io::ErrorKind::Unsupported.into())
}
