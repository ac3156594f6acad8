//! `holdfast service open`: a service in the browser, through its host name or on loopback.

use clap::Args;
use holdfast_client::Client;
use holdfast_client::wire::link::LinkTicket;
use holdfast_proto::id::LeaseId;
use reqwest::Method;

use super::Target;
use crate::command::error::CliError;
use crate::command::open;
use crate::command::terminal::Console;
use crate::command::web_console::open_browser;

/// Arguments of `holdfast service open`.
#[derive(Debug, Args)]
pub struct OpenArgs {
    #[command(flatten)]
    target: Target,
    /// Forward this port of 127.0.0.1 to one instance, even if the service has its own host name; 0 picks a free port.
    #[arg(long, value_name = "PORT")]
    local_port: Option<u16>,
    /// Print the URL without opening a browser.
    #[arg(long)]
    no_open: bool,
}

pub(super) async fn open(args: &OpenArgs, client: &Client, console: &mut Console<'_>) -> Result<(), CliError> {
    let is_local = |code: &str| matches!(code, "service-private" | "link-domain-unset");
    // Always request a ticket, so that an unauthorized token fails here rather than in the browser.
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
    let connect = async |stream| {
        let (lease, port) = instance(&args.target, client).await?;
        open::tunnel(stream, lease, port, client).await
    };
    open::serve(args.local_port, args.no_open, connect, console).await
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
                0 => "start one with a request to its URL, or with `holdfast service scale NAME 1`",
                _ => "see `holdfast service show NAME`",
            };
            CliError::NotTaken(format!("service {} has no ready instance; {advice}", view.name))
        })
}
