//! `holdfast port-forward`: local ports, or standard input and output, connected to a lease's ports.

use std::net::IpAddr;

use bytes::BytesMut;
use clap::Args;
use futures_util::StreamExt;
use futures_util::stream::{FuturesUnordered, select_all, unfold};
use holdfast_client::Client;
use holdfast_client::connection::{Receiver, Sender};
use holdfast_client::wire::job::{Control, Frame};
use holdfast_client::wire::lease::LeaseView;
use holdfast_proto::id::LeaseId;
use serde_json::json;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;

use super::error::CliError;
use super::exec::{connect, pump, raw_stdin, relay};
use super::lease_ref::{self, LeaseRef};
use super::terminal::Console;

/// Ports to forward.
#[derive(Debug, Args)]
pub struct PortArgs {
    /// Lease ID or name.
    #[arg(value_parser = lease_ref::parse)]
    lease: LeaseRef,
    /// Ports on the workload's loopback interface, such as 8888, or 9000:8888; local port 0 picks a free one.
    #[arg(required = true, value_name = "[LOCAL:]REMOTE", value_parser = ports)]
    ports: Vec<(u16, u16)>,
    /// Node rank.
    #[arg(long, default_value_t = 0)]
    rank: u32,
    /// Local address to listen on.
    #[arg(long, default_value = "127.0.0.1", value_name = "IP")]
    bind: IpAddr,
    /// Connect stdin and stdout to one port instead of listening, as ssh's ProxyCommand expects.
    #[arg(long, conflicts_with = "bind")]
    stdio: bool,
}

fn ports(text: &str) -> Result<(u16, u16), &'static str> {
    let (local, remote) = text.split_once(':').unwrap_or((text, text));
    let local = if local.is_empty() { Some(0) } else { local.parse().ok() };
    local
        .zip(remote.parse().ok().filter(|port| *port > 0))
        .ok_or("expected a port such as 8888, or 9000:8888")
}

pub(super) async fn forward(args: PortArgs, client: &Client, console: &mut Console<'_>) -> Result<(), CliError> {
    // As a ProxyCommand, it must select the same lease as `ssh`.
    let lease = match args.stdio {
        true => args.lease.find_workspace_first(client).await?,
        false => args.lease.find(client).await?,
    };
    match (args.stdio, &args.ports[..]) {
        (false, _) => listen(lease, &args, client, console).await,
        (true, [(_, port)]) => {
            let connection = connect(client, lease, args.rank, Control::Port(*port), |text| {
                console.note(text)
            })
            .await?;
            let (to, input) = mpsc::channel(4);
            pump(raw_stdin()?, to);
            let print = async |frame| match frame {
                Frame::Stdout(data) => console.print_bytes(&data).map(|()| !data.is_empty()),
                _ => Ok(true),
            };
            relay(connection, input, print).await.map(drop)
        }
        (true, _) => Err(CliError::Usage("--stdio takes one port".to_owned())),
    }
}

async fn listen(lease: LeaseId, args: &PortArgs, client: &Client, console: &mut Console<'_>) -> Result<(), CliError> {
    if client
        .get::<LeaseView>(&format!("/v1/leases/{lease}"))
        .await?
        .body
        .end_reason
        .is_some()
    {
        return Err(CliError::NotTaken(format!("{lease} has ended")));
    }
    let mut listeners = Vec::new();
    for &(local, remote) in &args.ports {
        let failed = |error| CliError::Io(std::io::Error::other(format!("cannot listen on port {local}: {error}")));
        let listener = TcpListener::bind((args.bind, local)).await.map_err(failed)?;
        let address = listener.local_addr().map_err(failed)?;
        let forwarded = json!({ "lease": lease, "local": address.to_string(), "remote": remote });
        console.show(&forwarded, |_, _| {
            format!("Forwarding {address} to port {remote} of {lease}")
        })?;
        listeners.push(Box::pin(unfold(listener, move |listener| async move {
            Some(((listener.accept().await, remote), listener))
        })));
    }
    let (mut accepted, mut open) = (select_all(listeners), FuturesUnordered::new());
    loop {
        tokio::select! {
            Some((socket, port)) = accepted.next() => open.push(tunnel(socket.map_err(CliError::Io)?.0, lease, args.rank, port, client)),
            Some(result) = open.next() => match result {
                Err(CliError::Client(error)) if error.problem().is_some_and(|problem| problem.status < 500) => return Err(error.into()),
                // A browser drops connections all the time.
                Ok(()) | Err(CliError::Io(_)) => {}
                Err(error) => console.note(&error.message()),
            },
        }
    }
}

async fn tunnel(socket: TcpStream, lease: LeaseId, rank: u32, port: u16, client: &Client) -> Result<(), CliError> {
    socket.set_nodelay(true).map_err(CliError::Io)?;
    let connection = connect(client, lease, rank, Control::Port(port), |_| {}).await?;
    splice(socket, connection).await
}

/// Copies between a local stream and a connection to a port.
pub(super) async fn splice(
    stream: impl AsyncRead + AsyncWrite,
    connection: (Sender, Receiver),
) -> Result<(), CliError> {
    let ((mut reader, mut writer), (to, input)) = (tokio::io::split(stream), mpsc::channel(4));
    let requests = async {
        loop {
            let mut data = BytesMut::with_capacity(64 << 10);
            let count = reader.read_buf(&mut data).await.map_err(CliError::Io)?;
            if to.send(Frame::Stdin(data.freeze())).await.is_err() || count == 0 {
                return std::future::pending().await;
            }
        }
    };
    let responses = relay(connection, input, async |frame| {
        match frame {
            Frame::Stdout(data) if data.is_empty() => writer.shutdown().await.map_err(CliError::Io)?,
            Frame::Stdout(data) => writer.write_all(&data).await.map_err(CliError::Io)?,
            _ => {}
        }
        Ok(true)
    });
    tokio::select! { broken = requests => broken, ended = responses => ended.map(drop) }
}
