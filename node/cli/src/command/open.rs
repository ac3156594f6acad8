//! `holdfast open`: a lease's port in the browser, through its link or on loopback.

use std::cell::Cell;
use std::io;
use std::net::Ipv4Addr;

use clap::Args;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use holdfast_client::Client;
use holdfast_client::wire::job::Control;
use holdfast_client::wire::lease::LeaseView;
use holdfast_client::wire::link::LinkView;
use holdfast_proto::id::LeaseId;
use holdfast_proxy::link::Loopback;
use serde_json::json;
use tokio::io::DuplexStream;
use tokio::net::TcpListener;

use super::error::CliError;
use super::lease_ref::{self, LeaseRef};
use super::terminal::Console;
use super::web_console::{lines, open_browser};
use super::{link, port};

/// Arguments of `holdfast open`.
#[derive(Debug, Args)]
pub struct OpenArgs {
    /// Workspace name, or lease ID or name.
    #[arg(value_parser = lease_ref::parse)]
    lease: LeaseRef,
    /// Port number, or the name of a --template that the workload runs, such as jupyter [default: its first template or
    /// port].
    #[arg(value_name = "PORT|TEMPLATE")]
    target: Option<String>,
    /// Forward through this port of 127.0.0.1, even if the workload's port has its own host name; 0 picks a free port.
    #[arg(long, value_name = "PORT")]
    local_port: Option<u16>,
    /// Print the URL without opening a browser.
    #[arg(long)]
    no_open: bool,
}

impl OpenArgs {
    fn port(&self, links: &[LinkView]) -> Result<u16, CliError> {
        let target = self.target.as_deref();
        let linked = links
            .iter()
            .find(|link| target.is_none_or(|target| link::selector(link) == target));
        let port = linked.map(|link| link.port).or_else(|| target?.parse().ok());
        port.filter(|port| *port > 0).ok_or_else(|| {
            let known = match Vec::from_iter(links.iter().map(link::selector)).join(", ") {
                none if none.is_empty() => "was started without --template or --port".to_owned(),
                words => format!("has links for {words}"),
            };
            CliError::Usage(format!(
                "expected a template or a port from 1 to 65535; {} {known}",
                self.lease
            ))
        })
    }
}

pub(super) async fn open(args: OpenArgs, client: &Client, console: &mut Console<'_>) -> Result<(), CliError> {
    let lease = args.lease.find_workspace_first(client).await?;
    if client
        .get::<LeaseView>(&format!("/v1/leases/{lease}"))
        .await?
        .body
        .end_reason
        .is_some()
    {
        return Err(CliError::NotTaken(format!("{} is not running", args.lease)));
    }
    let port = args.port(&link::list(client, lease).await?)?;
    // Always request a ticket, so that an unauthorized token fails here rather than in the browser.
    let ticket = match link::ticket(client, lease, port).await {
        Err(error)
            if error
                .problem()
                .is_some_and(|problem| matches!(&*problem.code, "link-unknown" | "link-domain-unset")) =>
        {
            None
        }
        ticket => Some(ticket?),
    };
    let Some(ticket) = ticket.filter(|_| args.local_port.is_none()) else {
        let current = Cell::new(lease);
        let connect = async |stream| {
            let result = tunnel(stream, current.get(), port, client).await;
            if !matches!(result, Ok(()) | Err(CliError::Io(_))) {
                // Each start of a workspace is another lease.
                current.set(args.lease.find_workspace_first(client).await.unwrap_or(current.get()));
            }
            result
        };
        return serve(args.local_port, args.no_open, connect, console).await;
    };
    if !args.no_open {
        open_browser(&ticket.url, console);
    }
    console.show(&ticket, |_, ticket| ticket.url.clone())
}

/// Serves a private link on loopback, and gives each of its connections to `connect`.
pub(super) async fn serve(
    local_port: Option<u16>,
    no_open: bool,
    connect: impl AsyncFn(DuplexStream) -> Result<(), CliError>,
    console: &mut Console<'_>,
) -> Result<(), CliError> {
    let local = local_port.unwrap_or(0);
    let failed = |error| CliError::Io(io::Error::other(format!("cannot listen on port {local}: {error}")));
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, local)).await.map_err(failed)?;
    let (proxy, mut streams) = Loopback::new(listener.local_addr().map_err(failed)?.port());
    let show = |console: &mut Console<'_>, url: &str| console.show(&json!({ "url": url }), |_, _| url.to_owned());
    let url = proxy.issue();
    show(console, &url)?;
    console.note("The link signs one browser in, once. Press Enter for a new link, or Ctrl-C to stop.");
    if !no_open {
        open_browser(&url, console);
    }
    let (mut enter, mut open, mut reported) = (lines()?, FuturesUnordered::new(), String::new());
    loop {
        tokio::select! {
            accepted = listener.accept() => drop(tokio::spawn(proxy.clone().serve(accepted.map_err(CliError::Io)?.0))),
            Some(()) = enter.recv() => show(console, &proxy.issue())?,
            Some(stream) = streams.recv() => open.push(connect(stream)),
            Some(result) = open.next() => match result {
                Err(CliError::Client(error)) if error.problem().is_some_and(|problem| problem.status == 401) => return Err(error.into()),
                // A browser drops connections all the time.
                Ok(()) | Err(CliError::Io(_)) => {}
                Err(error) => {
                    if std::mem::replace(&mut reported, error.message()) != reported {
                        console.note(&reported);
                    }
                }
            },
        }
    }
}

pub(super) async fn tunnel(stream: DuplexStream, lease: LeaseId, port: u16, client: &Client) -> Result<(), CliError> {
    port::splice(stream, client.connect(lease, 0, Control::Port(port)).await?).await
}
