//! Flags that expose a lease's HTTP ports as links, and the output that lists those links.

use clap::Args;
use holdfast_client::wire::link::{LinkList, LinkTicket, LinkView};
use holdfast_client::wire::options::LeaseOptions;
use holdfast_client::{Client, ClientError};
use holdfast_proto::id::{LeaseId, Name};
use reqwest::Method;

/// Ports and templates.
#[derive(Debug, Clone, Default, Args)]
pub struct LinkArgs {
    /// Give this HTTP port a private link (see `holdfast open`); repeatable.
    #[arg(long, value_delimiter = ',', value_parser = http_port)]
    pub(super) port: Vec<u16>,
    /// Give this HTTP port a link that anyone can open; repeatable.
    #[arg(long, value_name = "PORT", value_delimiter = ',', value_parser = http_port)]
    public_port: Vec<u16>,
    /// Also run jupyter, tensorboard, code-server or another of `holdfast template list`, with a link; repeatable, or `none`.
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    template: Vec<Name>,
}

impl LinkArgs {
    /// Sets the options that were given. Either port flag replaces both lists, so that `--port` makes a public port private again.
    pub(super) fn apply(&self, options: &mut LeaseOptions) {
        if !self.port.is_empty() || !self.public_port.is_empty() {
            (options.ports, options.public_ports) = (Some(self.port.clone()), Some(self.public_port.clone()));
        }
        if !self.template.is_empty() {
            let named = self.template.iter().filter(|name| name.as_str() != "none");
            options.templates = Some(named.cloned().collect());
        }
    }
}

pub(super) async fn list(client: &Client, lease: LeaseId) -> Result<Vec<LinkView>, ClientError> {
    Ok(client
        .get::<LinkList>(&format!("/v1/leases/{lease}/links"))
        .await?
        .body
        .links)
}

pub(super) async fn ticket(client: &Client, lease: LeaseId, port: u16) -> Result<LinkTicket, ClientError> {
    let path = format!("/v1/leases/{lease}/links/{port}/ticket");
    Ok(client.command(Method::POST, &path, &()).await?.body)
}

/// Parses `8888`, or `8888/http` as other GPU clouds spell it.
fn http_port(text: &str) -> Result<u16, &'static str> {
    let port = text.to_ascii_lowercase().trim_end_matches("/http").parse().ok();
    port.filter(|port| *port > 0)
        .ok_or("use an HTTP port from 1 to 65535, such as 8888; `holdfast port-forward` carries other TCP protocols")
}

/// Returns the argument that selects a link in `holdfast open`.
pub(super) fn selector(link: &LinkView) -> String {
    link.template
        .as_ref()
        .map_or_else(|| link.port.to_string(), Name::to_string)
}

/// Returns each link's title with a URL that signs a browser in, or else with the command that opens it. The lease exists, so a
/// failure here does not fail the command.
pub(super) async fn lines(client: &Client, lease: LeaseId, name: &str) -> Vec<(String, String)> {
    let mut lines = Vec::new();
    for link in list(client, lease).await.unwrap_or_default() {
        let (ticket, command) = (
            ticket(client, lease, link.port).await,
            format!("holdfast open {name} {}", selector(&link)),
        );
        lines.push((link.title, ticket.map_or(command, |ticket| ticket.url)));
    }
    lines
}
