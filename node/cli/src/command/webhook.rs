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

use super::error::CliError;
use super::event::{FilterArgs, Labels};
use super::render;
use super::subscribe::{describe_filter, order, owner_query};
use super::terminal::Console;

/// Timeout for the delivery of a test event. It exceeds the 15 s that a receiver has to respond.
const TEST_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Subcommands of `holdfast webhook`.
#[derive(Debug, Subcommand)]
pub enum WebhookCommand {
    /// Create a webhook and print its signing secret once.
    Add(AddArgs),
    /// List webhooks and their delivery status.
    List,
    /// Show a webhook's position, pending deliveries and dead letters.
    Show(WebhookRef),
    /// Delete a webhook.
    Remove(WebhookRef),
    /// Rotate the signing secret and print it once; the delivery position is kept.
    #[command(name = "rotate")]
    RotateSecret(RotateArgs),
    /// [`Self::RotateSecret`] with the default overlap.
    #[command(skip)]
    Rotate(WebhookRef),
    /// Send a test event and report whether the receiver accepts it.
    Test(WebhookRef),
    /// Retry dead letters and pending deliveries now.
    Retry(WebhookRef),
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
pub struct WebhookRef {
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
    which: WebhookRef,
    /// How long the old secret keeps signing too; use 0s if it has leaked [default: 24h].
    #[arg(long, value_name = "DURATION", value_parser = duration::parse)]
    overlap: Option<Span>,
}

impl WebhookRef {
    fn path(&self, rest: &str) -> String {
        format!(
            "/v1/webhooks/{}{rest}{}",
            segment(self.name.as_str()),
            owner_query(self.owner.as_ref())
        )
    }
}

/// Runs a `holdfast webhook` subcommand.
///
/// # Errors
/// If the request fails, or the receiver does not accept a test event.
pub async fn webhook(command: WebhookCommand, client: &Client, console: &mut Console<'_>) -> Result<(), CliError> {
    let empty_body = serde_json::json!({});
    match command {
        WebhookCommand::Add(args) => add(args, client, console).await,
        WebhookCommand::List => {
            let list: WebhookList = client.get("/v1/webhooks").await?.body;
            console.show(&list, |console, list| table(list, console.width))
        }
        WebhookCommand::Show(target) => {
            let view: WebhookView = client.get(&target.path("")).await?.body;
            console.show(&view, |console, view| describe(view, console))
        }
        WebhookCommand::Remove(target) => {
            let done: Applied = client
                .command(Method::DELETE, &target.path(""), &empty_body)
                .await?
                .body;
            console.show(&done, |_, _| format!("webhook {} removed\n", target.name))
        }
        WebhookCommand::RotateSecret(args) => rotate(args, client, console).await,
        WebhookCommand::Rotate(target) => {
            rotate(
                RotateArgs {
                    which: target,
                    overlap: None,
                },
                client,
                console,
            )
            .await
        }
        WebhookCommand::Test(target) => test(&target, client, console).await,
        WebhookCommand::Retry(target) => {
            let done: Applied = client
                .command(Method::POST, &target.path("/retry"), &empty_body)
                .await?
                .body;
            console.show(&done, |_, _| {
                format!(
                    "retry requested; see `holdfast webhook show {}` for remaining failures\n",
                    target.name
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
    let path = format!("/v1/webhooks{}", owner_query(args.owner.as_ref()));
    let created: WebhookMade = client.command(Method::POST, &path, &request).await?.body;
    console.show(&created, |_, created| created.secret.clone())?;
    console.note(&format!(
        "# webhook {}: signing secret; it is not shown again",
        created.name
    ));
    console.note(&format!(
        "# `holdfast webhook test {}` sends a test event",
        created.name
    ));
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
    // `made` holds the webhook and its new secret.
    console.show(&rotated, |_, rotated| rotated.made.secret.clone())?;
    let old = match rotated.overlap_ms {
        0 => "no longer signs".to_owned(),
        ms => format!("also signs for {}", Span(ms)),
    };
    let name = &rotated.made.name;
    console.note(&format!(
        "# webhook {name}: new signing secret, not shown again; the old one {old}"
    ));
    Ok(())
}

async fn test(target: &WebhookRef, client: &Client, console: &mut Console<'_>) -> Result<(), CliError> {
    let (path, empty_body) = (target.path("/test"), serde_json::json!({}));
    let index = client
        .command::<Applied>(Method::POST, &path, &empty_body)
        .await?
        .body
        .index;
    let name = &target.name;
    let poll = async {
        loop {
            let view: WebhookView = client.get(&target.path("")).await?.body;
            if view.acknowledged.index >= index {
                return console.show(&view, |_, _| format!("webhook {name}: test event delivered\n"));
            }
            match (view.status.as_str(), &view.waiting) {
                ("delivering", _) => {}
                // An attempt is in flight.
                ("retrying", Some(waiting)) if waiting.next_ms.is_none() => {}
                ("retrying", Some(waiting)) => {
                    // `NotTaken` reports a failure that is not an API error.
                    return Err(CliError::NotTaken(format!(
                        "event {} was not delivered: {}",
                        waiting.event, waiting.reason
                    )));
                }
                (status, _) => return Err(CliError::NotTaken(suspension_reason(status).to_owned())),
            }
            sleep(POLL_INTERVAL).await;
        }
    };
    let timed_out = || CliError::NotTaken(format!("no response yet; see `holdfast webhook show {name}`"));
    timeout(TEST_TIMEOUT, poll).await.unwrap_or_else(|_| Err(timed_out()))
}

/// Explains a status that suspends delivery. Empty for any other status.
fn suspension_reason(status: &str) -> &'static str {
    match status {
        "gone" => "delivery suspended: the receiver returned 410 Gone; `holdfast webhook retry NAME` resumes it",
        "token-ended" => {
            "delivery suspended: the webhook's token was revoked or has expired; `holdfast webhook rotate NAME` binds it to yours"
        }
        "secret-lost" => {
            "delivery suspended: the signing secret was lost in a cluster restore; `holdfast webhook rotate NAME` creates a new one"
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
            describe_filter(&hook.filter),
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

fn describe(view: &WebhookView, console: &Console<'_>) -> String {
    let mut text = format!(
        "{} posts {} to {}\nstatus {}; delivered through {}, {} log entries behind\n",
        view.name,
        describe_filter(&view.filter),
        render::plain(&view.url),
        view.status,
        view.acknowledged,
        view.behind
    );
    let describe_failure = |failure: &UndeliveredView| {
        let when = render::timestamp(failure.at_ms, &console.zone);
        format!(
            "event {} failed {} times, last {when}: {}",
            failure.event,
            failure.attempts,
            render::plain(&failure.reason)
        )
    };
    if !suspension_reason(&view.status).is_empty() {
        text.push_str(&format!("{}\n", suspension_reason(&view.status)));
    }
    if let Some(waiting) = &view.waiting {
        let next = waiting
            .next_ms
            .map_or("now".to_owned(), |at| render::timestamp(at, &console.zone));
        text.push_str(&format!("{}; next attempt {next}\n", describe_failure(waiting)));
    }
    for letter in &view.dead_letters {
        text.push_str(&format!("dead letter: {}\n", describe_failure(letter)));
    }
    if !view.dead_letters.is_empty() {
        text.push_str(&format!(
            "`holdfast webhook retry {}` retries dead letters\n",
            view.name
        ));
    }
    text
}

released_names!(cli::webhook);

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
