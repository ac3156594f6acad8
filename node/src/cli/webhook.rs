//! `holdfast webhook`: manages webhooks, which post events to a URL.
//!
//! A signing secret is printed only once, by `create` or `rotate`.

use std::time::Duration;

use clap::{Args, Subcommand};
use holdfast_base::duration;
use holdfast_client::wire::cluster::Applied;
use holdfast_client::wire::webhook::{
    UndeliveredView, WebhookList, WebhookMade, WebhookOrder, WebhookRotated, WebhookView,
};
use holdfast_client::{Client, segment};
use holdfast_proto::id::Name;
use holdfast_proto::time::Span;
use reqwest::{Method, Url};
use tokio::time::{sleep, timeout};

use super::console::Console;
use super::error::CliError;
use super::event::{FilterArgs, Labels};
use super::render;
use super::subscribe::{about, of, order};

/// Timeout for the delivery of a test event. It exceeds the 15 s that a receiver has to respond.
const TEST_WITHIN: Duration = Duration::from_secs(20);
const LOOK_EVERY: Duration = Duration::from_millis(250);

/// Subcommands of `holdfast webhook`.
#[derive(Debug, Subcommand)]
pub enum WebhookCommand {
    /// Create a webhook and print its signing secret once.
    Add(AddArgs),
    /// List webhooks and their delivery status.
    List,
    /// Show a webhook's position, pending deliveries and dead letters.
    Show(WhichArgs),
    /// Delete a webhook.
    Remove(WhichArgs),
    /// Rotate the signing secret and print it once; the delivery position is kept.
    #[command(name = "rotate")]
    RotateSecret(RotateArgs),
    /// [`Self::RotateSecret`] with the default overlap.
    #[command(skip)]
    Rotate(WhichArgs),
    /// Send a test event and report whether the receiver accepts it.
    Test(WhichArgs),
    /// Retry dead letters and pending deliveries now.
    Retry(WhichArgs),
}

/// Arguments of `holdfast webhook create`.
#[derive(Debug, Args)]
pub struct AddArgs {
    /// Receiver URL, such as `https://HOST/PATH`.
    pub url: String,
    /// Webhook name [default: derived from the URL's host].
    #[arg(long)]
    pub name: Option<Name>,
    /// Where delivery starts: now, start (the oldest retained event), or after a given position.
    #[arg(long, value_name = "POSITION", default_value = "now")]
    pub from: String,
    /// Owning tenant, if not your own (operators only).
    #[arg(long, value_name = "TENANT")]
    pub owner: Option<Name>,
    /// Event filters; all events by default.
    #[command(flatten)]
    pub filter: FilterArgs,
}

/// Arguments that identify a webhook.
#[derive(Debug, Args)]
pub struct WhichArgs {
    /// Webhook name.
    pub name: Name,
    /// Owning tenant, if not your own (operators only).
    #[arg(long, value_name = "TENANT")]
    pub owner: Option<Name>,
}

/// Arguments of `holdfast webhook rotate`.
#[derive(Debug, Args)]
pub struct RotateArgs {
    #[command(flatten)]
    which: WhichArgs,
    /// How long the old secret keeps signing too; use 0s if it has leaked [default: 24h].
    #[arg(long, value_name = "DURATION", value_parser = duration::parse)]
    overlap: Option<Span>,
}

impl WhichArgs {
    fn path(&self, rest: &str) -> String {
        format!(
            "/v1/webhooks/{}{rest}{}",
            segment(self.name.as_str()),
            of(self.owner.as_ref())
        )
    }
}

/// Runs a `holdfast webhook` subcommand.
///
/// # Errors
/// If the request fails, or the receiver does not accept a test event.
pub async fn webhook(command: WebhookCommand, client: &Client, console: &mut Console<'_>) -> Result<(), CliError> {
    let nothing = serde_json::json!({});
    match command {
        WebhookCommand::Add(args) => add(args, client, console).await,
        WebhookCommand::List => {
            let list: WebhookList = client.get("/v1/webhooks").await?.body;
            console.show(&list, |console, list| table(list, console.width))
        }
        WebhookCommand::Show(which) => {
            let view: WebhookView = client.get(&which.path("")).await?.body;
            console.show(&view, |console, view| described(view, console))
        }
        WebhookCommand::Remove(which) => {
            let done: Applied = client.command(Method::DELETE, &which.path(""), &nothing).await?.body;
            console.show(&done, |_, _| format!("webhook {} removed\n", which.name))
        }
        WebhookCommand::RotateSecret(args) => rotate(args, client, console).await,
        WebhookCommand::Rotate(which) => rotate(RotateArgs { which, overlap: None }, client, console).await,
        WebhookCommand::Test(which) => test(&which, client, console).await,
        WebhookCommand::Retry(which) => {
            let done: Applied = client
                .command(Method::POST, &which.path("/retry"), &nothing)
                .await?
                .body;
            console.show(&done, |_, _| {
                format!(
                    "retry requested; see `holdfast webhook show {}` for remaining failures\n",
                    which.name
                )
            })
        }
    }
}

async fn add(args: AddArgs, client: &Client, console: &mut Console<'_>) -> Result<(), CliError> {
    let labels = Labels::fetch(client).await;
    let name = match args.name {
        Some(name) => name,
        None => name_of(&args.url)?,
    };
    let request = WebhookOrder {
        url: args.url,
        subscription: order(name, args.from, &args.filter, &labels)?,
    };
    let path = format!("/v1/webhooks{}", of(args.owner.as_ref()));
    let made: WebhookMade = client.command(Method::POST, &path, &request).await?.body;
    console.show(&made, |_, made| made.secret.clone())?;
    console.tell(&format!(
        "# webhook {}: signing secret; it is not shown again",
        made.name
    ));
    console.tell(&format!("# `holdfast webhook test {}` sends a test event", made.name));
    Ok(())
}

/// Derives a name from a URL's host: `hooks.example:8443` becomes `hooks-example`.
fn name_of(url: &str) -> Result<Name, CliError> {
    let host = Url::parse(url).ok().and_then(|url| url.host_str().map(str::to_owned));
    let plain = |c: char| {
        if c.is_ascii_alphanumeric() {
            c.to_ascii_lowercase()
        } else {
            '-'
        }
    };
    let name: String = host.unwrap_or_default().chars().map(plain).take(63).collect();
    let unnamed = |_| CliError::Usage("cannot derive a name from the URL's host; pass --name".to_owned());
    name.trim_matches('-').parse().map_err(unnamed)
}

async fn rotate(args: RotateArgs, client: &Client, console: &mut Console<'_>) -> Result<(), CliError> {
    let mut path = args.which.path("/rotate");
    if let Some(overlap) = args.overlap {
        path += &format!("{}overlap_ms={}", if path.contains('?') { '&' } else { '?' }, overlap.0);
    }
    let rotated: WebhookRotated = client.command(Method::POST, &path, &serde_json::json!({})).await?.body;
    console.show(&rotated, |_, rotated| rotated.made.secret.clone())?;
    let old = match rotated.overlap_ms {
        0 => "no longer signs".to_owned(),
        ms => format!("also signs for {}", Span(ms)),
    };
    let name = &rotated.made.name;
    console.tell(&format!(
        "# webhook {name}: new signing secret, not shown again; the old one {old}"
    ));
    Ok(())
}

async fn test(which: &WhichArgs, client: &Client, console: &mut Console<'_>) -> Result<(), CliError> {
    let (path, nothing) = (which.path("/test"), serde_json::json!({}));
    let index = client
        .command::<Applied>(Method::POST, &path, &nothing)
        .await?
        .body
        .index;
    let name = &which.name;
    let looking = async {
        loop {
            let view: WebhookView = client.get(&which.path("")).await?.body;
            if view.acknowledged.index >= index {
                return console.show(&view, |_, _| format!("webhook {name}: test event delivered\n"));
            }
            match (view.status.as_str(), &view.waiting) {
                ("delivering", _) => {}
                // An attempt is in flight.
                ("retrying", Some(waiting)) if waiting.next_ms.is_none() => {}
                ("retrying", Some(waiting)) => {
                    return Err(CliError::NotTaken(format!(
                        "event {} was not delivered: {}",
                        waiting.event, waiting.reason
                    )));
                }
                (status, _) => return Err(CliError::NotTaken(hindered(status).to_owned())),
            }
            sleep(LOOK_EVERY).await;
        }
    };
    let late = || CliError::NotTaken(format!("no response yet; see `holdfast webhook show {name}`"));
    timeout(TEST_WITHIN, looking).await.unwrap_or_else(|_| Err(late()))
}

/// Explains a status that suspends delivery. Empty for any other status.
fn hindered(status: &str) -> &'static str {
    match status {
        "gone" => "delivery suspended: the receiver returned 410 Gone; `holdfast webhook retry` resumes it",
        "token-ended" => {
            "delivery suspended: the webhook's token was revoked or has expired; `holdfast webhook rotate` binds it to yours"
        }
        "secret-lost" => {
            "delivery suspended: the signing secret was lost in a cluster restore; `holdfast webhook rotate` creates a new one"
        }
        _ => "",
    }
}

fn table(list: &WebhookList, width: u16) -> String {
    let rows = list.webhooks.iter().map(|hook| {
        vec![
            hook.name.to_string(),
            hook.owner.as_ref().map(ToString::to_string).unwrap_or_default(),
            hook.url.clone(),
            about(&hook.filter),
            hook.status.clone(),
            hook.behind.to_string(),
            hook.dead_letters.len().to_string(),
        ]
    });
    let heads = [
        "webhook",
        "owner",
        "url",
        "filter",
        "status",
        "entries behind",
        "dead letters",
    ];
    render::table(width, &heads, rows)
}

fn described(view: &WebhookView, console: &Console<'_>) -> String {
    let mut text = format!(
        "{} posts {} to {}\nstatus {}; delivered through {}, {} log entries behind\n",
        view.name,
        about(&view.filter),
        render::plain(&view.url),
        view.status,
        view.acknowledged,
        view.behind
    );
    let tried = |one: &UndeliveredView| {
        let when = render::when(one.at_ms, &console.zone);
        format!(
            "event {} failed {} times, last {when}: {}",
            one.event,
            one.attempts,
            render::plain(&one.reason)
        )
    };
    if !hindered(&view.status).is_empty() {
        text.push_str(&format!("{}\n", hindered(&view.status)));
    }
    if let Some(waiting) = &view.waiting {
        let next = waiting
            .next_ms
            .map_or("now".to_owned(), |at| render::when(at, &console.zone));
        text.push_str(&format!("{}; next attempt {next}\n", tried(waiting)));
    }
    for letter in &view.dead_letters {
        text.push_str(&format!("dead letter: {}\n", tried(letter)));
    }
    if !view.dead_letters.is_empty() {
        text.push_str(&format!(
            "`holdfast webhook retry {}` retries dead letters\n",
            view.name
        ));
    }
    text
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_webhook_is_named_after_its_receiver() {
        for (url, name) in [
            ("https://Hooks.Example:8443/in", "hooks-example"),
            ("http://[::1]:80/", "1"),
            ("https://10.0.0.7/x", "10-0-0-7"),
        ] {
            assert_eq!(name_of(url).unwrap().as_str(), name);
        }
        assert!(name_of("hooks").is_err());
    }
}
