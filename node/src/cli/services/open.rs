//! `holdfast service open`: a service in the browser, through its host name or on loopback.

use std::io;
use std::net::Ipv4Addr;

use clap::Args;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use holdfast_client::Client;
use holdfast_client::wire::job::Control;
use holdfast_client::wire::link::LinkTicket;
use holdfast_gateway::link::Loopback;
use holdfast_proto::id::LeaseId;
use reqwest::Method;
use serde_json::json;
use tokio::io::DuplexStream;
use tokio::net::TcpListener;

use super::Target;
use crate::cli::console::Console;
use crate::cli::error::CliError;
use crate::cli::port;
use crate::cli::web::{lines, open_browser};

/// Which service to open.
#[derive(Debug, Args)]
pub struct OpenArgs {
    #[command(flatten)]
    target: Target,
    /// Serve it on this port of 127.0.0.1, even if it has a host name; 0 picks a free one.
    #[arg(long, value_name = "PORT")]
    local_port: Option<u16>,
    /// Print the URL without opening a browser.
    #[arg(long)]
    no_open: bool,
}

pub(super) async fn open(args: &OpenArgs, client: &Client, console: &mut Console<'_>) -> Result<(), CliError> {
    let is_local = |code: &str| matches!(code, "service-private" | "link-domain-unset");
    // Requested in any case, so that a token without the right fails here and not in the browser.
    let ticket: LinkTicket = match client.command(Method::POST, &args.target.path("/ticket"), &()).await {
        Ok(ticket) if args.local_port.is_none() => ticket.body,
        Err(error) if !error.problem().is_some_and(|problem| is_local(&problem.code)) => return Err(error.into()),
        _ => return serve(args, client, console).await,
    };
    if !args.no_open {
        open_browser(&ticket.url, console);
    }
    console.show(&ticket, |_, ticket| ticket.url.clone())
}

async fn serve(args: &OpenArgs, client: &Client, console: &mut Console<'_>) -> Result<(), CliError> {
    instance(&args.target, client).await?;
    let local = args.local_port.unwrap_or(0);
    let failed = |error| CliError::Io(io::Error::other(format!("cannot listen on port {local}: {error}")));
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, local)).await.map_err(failed)?;
    let (proxy, mut streams) = Loopback::new(listener.local_addr().map_err(failed)?.port());
    let show = |console: &mut Console<'_>, url: &str| console.show(&json!({ "url": url }), |_, _| url.to_owned());
    let url = proxy.issue();
    show(console, &url)?;
    console.tell("The link signs one browser in, once. Press Enter for a new link, or Ctrl-C to stop.");
    if !args.no_open {
        open_browser(&url, console);
    }
    let (mut enter, mut open, mut reported) = (lines()?, FuturesUnordered::new(), String::new());
    loop {
        tokio::select! {
            accepted = listener.accept() => drop(tokio::spawn(proxy.clone().serve(accepted.map_err(CliError::Io)?.0))),
            Some(()) = enter.recv() => show(console, &proxy.issue())?,
            Some(stream) = streams.recv() => open.push(carry(stream, &args.target, client)),
            Some(carried) = open.next() => match carried {
                Err(CliError::Client(error)) if error.problem().is_some_and(|problem| problem.status == 401) => return Err(error.into()),
                // A browser drops connections all the time.
                Ok(()) | Err(CliError::Io(_)) => {}
                Err(error) => if std::mem::replace(&mut reported, error.told()) != reported {
                    console.tell(&reported);
                },
            },
        }
    }
}

/// Returns the oldest ready instance and its port, so that a session stays on one instance.
async fn instance(target: &Target, client: &Client) -> Result<(LeaseId, u16), CliError> {
    let view = target.get(client).await?;
    let ready = view.instances.iter().filter(|instance| instance.status == "ready");
    ready
        .map(|instance| (instance.lease, instance.port))
        .min()
        .ok_or_else(|| {
            let advice = match view.desired {
                0 => "start one with a request to its URL, or with `holdfast service scale`",
                _ => "see `holdfast service show`",
            };
            CliError::NotTaken(format!("service {} has no ready instance; {advice}", view.name))
        })
}

async fn carry(stream: DuplexStream, target: &Target, client: &Client) -> Result<(), CliError> {
    let (lease, port) = instance(target, client).await?;
    port::splice(stream, client.connect(lease, 0, Control::Port(port)).await?).await
}
