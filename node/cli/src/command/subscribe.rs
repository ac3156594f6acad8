//! `holdfast subscription`: durable, named cursors into the event stream.
//!
//! An event is acknowledged only after it has been printed, so delivery is at least once, even if the reader restarts
//! on another machine.

use std::pin::Pin;
use std::time::Duration;

use clap::Args;
use futures_util::future::BoxFuture;
use holdfast_base::interrupt::Interrupts;
use holdfast_client::event::Item;
use holdfast_client::wire::cluster::Applied;
use holdfast_client::wire::event::{CloudEvent, EventPage};
use holdfast_client::wire::subscription::{Acknowledgement, SubscriptionList, SubscriptionOrder, SubscriptionView};
use holdfast_client::{Client, ClientError, segment};
use holdfast_proto::id::{Cursor, Name};
use holdfast_proto::rejection::Rejection;
use holdfast_proto::subscription::EventFilter;
use holdfast_proto::version::LATEST;
use reqwest::Method;
use tokio::time::{Sleep, sleep, timeout};

use super::error::CliError;
use super::event::{FilterArgs, Labels, print};
use super::interrupt::interrupted;
use super::render;
use super::terminal::Console;

/// Events per page.
const PAGE: usize = 1_000;
/// Minimum interval between acknowledgements, because each costs a Raft log entry.
const ACK_INTERVAL: Duration = Duration::from_secs(1);
/// The cursor is acknowledged after this many log entries without a matching event, so that it stays ahead of
/// compaction, which removes far more at once.
const SKIPPED_ENTRIES_MAX: u64 = 4_096;
/// Timeout of the acknowledgement on exit. Unacknowledged events are redelivered.
const FINAL_ACK_TIMEOUT: Duration = Duration::from_secs(3);

/// Arguments of `holdfast subscription follow` and `create`.
#[derive(Debug, Args)]
pub struct SubscribeArgs {
    /// Subscription name; created on first use, then resumed after the last acknowledged event.
    pub name: Name,
    /// Where a new subscription starts: now, start (the oldest retained event), or after a given position.
    #[arg(long, value_name = "POSITION", default_value = "now")]
    pub from: String,
    /// Print and acknowledge pending events, then exit.
    #[arg(long)]
    pub once: bool,
    /// Do not acknowledge automatically; use `holdfast subscription acknowledge`.
    #[arg(long)]
    pub no_acknowledge: bool,
    /// Owning tenant, if not your own (operators only).
    #[arg(long, value_name = "TENANT")]
    pub owner: Option<Name>,
    /// Filters for a new subscription; an existing one keeps its own.
    #[command(flatten)]
    pub filter: FilterArgs,
}

/// Arguments of `holdfast subscription delete`.
#[derive(Debug, Args)]
pub struct UnsubscribeArgs {
    /// Subscription name.
    pub name: Name,
    /// Owning tenant, if not your own (operators only).
    #[arg(long, value_name = "TENANT")]
    pub owner: Option<Name>,
}

/// Arguments of `holdfast subscription acknowledge`.
#[derive(Debug, Args)]
pub struct AcknowledgeArgs {
    /// Subscription name.
    pub name: Name,
    /// Last processed position, such as 12.0.
    pub through: Cursor,
    /// Owning tenant, if not your own (operators only).
    #[arg(long, value_name = "TENANT")]
    pub owner: Option<Name>,
}

/// Reads a subscription's events, and acknowledges them.
///
/// # Errors
/// If the cluster is unreachable or rejects the request.
pub async fn subscribe(args: SubscribeArgs, client: &Client, console: &mut Console<'_>) -> Result<(), CliError> {
    let labels = Labels::fetch(client).await;
    let view = get_or_create(&args, &labels, client).await?;
    let through = view.acknowledged;
    console.note(&format!("subscription {}: resuming after {through}", args.name));
    let mut acks = Acks::new(client, path(&args.name, args.owner.as_ref(), "/cursor"), through);
    acks.manual = args.no_acknowledge;
    let read = match args.once {
        true => read_pending(&args, &labels, &mut acks, client, console).await,
        false => follow_stream(&args, &labels, &mut acks, client, console).await,
    };
    // Acknowledge even after a failure, so that printed events are not redelivered.
    let finished = acks.finish().await;
    match read {
        Err(CliError::Interrupted { exit_code, .. }) => {
            let hint = format!(
                "stopped; `holdfast subscription follow {}` resumes after {}",
                args.name, acks.acknowledged
            );
            finished?;
            Err(interrupted(exit_code, hint))
        }
        Ok(()) => finished,
        failed => failed,
    }
}

/// Creates a subscription unless it exists, and reads none of its events.
pub(super) async fn create(args: &SubscribeArgs, console: &mut Console<'_>) -> Result<(), CliError> {
    if args.once || args.no_acknowledge {
        let message = "--once and --no-acknowledge apply only to `holdfast subscription follow`";
        return Err(CliError::Usage(message.to_owned()));
    }
    let client = console.client()?;
    let view = get_or_create(args, &Labels::fetch(&client).await, &client).await?;
    console.save_addresses(&client);
    console.show(&view, |_, view| {
        format!(
            "subscription {} delivers the events after {}",
            view.name, view.acknowledged
        )
    })
}

/// Returns the subscription, creating it if needed. Fails if it exists with different filters.
async fn get_or_create(args: &SubscribeArgs, labels: &Labels, client: &Client) -> Result<SubscriptionView, CliError> {
    let wanted = args.filter.filter(labels)?;
    let url = path(&args.name, args.owner.as_ref(), "");
    match client.get::<SubscriptionView>(&url).await {
        Ok(found) if wanted == EventFilter::default() || wanted == found.body.filter => return Ok(found.body),
        Ok(_) => {
            return Err(CliError::Usage(format!(
                "subscription {0} has different filters (see `holdfast subscription list`); omit the filters, \
                 use another name, or run `holdfast subscription delete {0}` first",
                args.name
            )));
        }
        Err(error) if is_unknown(&error) => {}
        Err(error) => return Err(error.into()),
    }
    let request = order(args.name.clone(), args.from.clone(), &args.filter, labels)?;
    let create_url = format!("/v1/subscriptions{}", owner_query(args.owner.as_ref()));
    client.command::<Applied>(Method::POST, &create_url, &request).await?;
    Ok(client.get::<SubscriptionView>(&url).await?.body)
}

/// Builds the request that creates a subscription.
///
/// # Errors
/// If the filter names an unknown node or a malformed event type.
pub fn order(name: Name, from: String, filter: &FilterArgs, labels: &Labels) -> Result<SubscriptionOrder, CliError> {
    let wanted = filter.filter(labels)?;
    Ok(SubscriptionOrder {
        name,
        from: Some(from),
        topic: filter.topics(),
        kind: filter.kind.clone(),
        lease: wanted.lease.map(|lease| lease.to_string()),
        tenant: wanted.tenant.map(|tenant| tenant.to_string()),
        node: wanted.node.map(|node| node.to_string()),
    })
}

fn is_unknown(error: &ClientError) -> bool {
    let rejection = error.problem().and_then(|problem| problem.rejection.as_ref());
    matches!(rejection, Some(Rejection::SubscriptionUnknown { .. }))
}

fn path(name: &Name, owner: Option<&Name>, rest: &str) -> String {
    format!(
        "/v1/subscriptions/{}{rest}{}",
        segment(name.as_str()),
        owner_query(owner)
    )
}

/// Returns the `?owner=` query string, which is empty without an owner.
pub fn owner_query(owner: Option<&Name>) -> String {
    owner.map_or(String::new(), |owner| format!("?owner={}", segment(owner.as_str())))
}

fn query(args: &SubscribeArgs) -> String {
    let owner = super::page::parameter("owner", args.owner.as_ref());
    format!("subscription={}{owner}", segment(args.name.as_str()))
}

async fn follow_stream(
    args: &SubscribeArgs,
    labels: &Labels,
    acks: &mut Acks<'_>,
    client: &Client,
    console: &mut Console<'_>,
) -> Result<(), CliError> {
    let mut interrupts = Interrupts::listen();
    let mut stream = client.events(&query(args), Some(acks.processed));
    loop {
        let item = tokio::select! {
            item = stream.next() => item?,
            acknowledged = acks.step() => {
                acknowledged?;
                continue;
            }
            exit_code = interrupts.next() => return Err(interrupted(exit_code, "")),
        };
        match item {
            Item::Event(event) => {
                let at = event.id;
                print(&CloudEvent::from(*event), labels, console)?;
                acks.mark_printed(at);
            }
            Item::Compacted(next) => {
                console.note(&format!(
                    "some events up to {next} are no longer retained; skipping them"
                ));
                acks.mark_printed(next);
            }
            Item::Bookmark(next) => acks.mark_skipped(next),
        }
    }
}

async fn read_pending(
    args: &SubscribeArgs,
    labels: &Labels,
    acks: &mut Acks<'_>,
    client: &Client,
    console: &mut Console<'_>,
) -> Result<(), CliError> {
    loop {
        let page = format!(
            "/v1/events?limit={PAGE}&version={LATEST}&{}&after={}",
            query(args),
            acks.processed
        );
        let page: EventPage = client.get(&page).await?.body;
        for event in &page.events {
            print(event, labels, console)?;
            acks.mark_printed(event.id);
        }
        acks.mark_skipped(page.next);
        if let Some(floor) = page.telemetry_expired {
            console.note(&format!("telemetry up to {floor} is no longer retained"));
        }
        if page.end {
            return Ok(());
        }
    }
}

/// Sends batched acknowledgements, one at a time, without blocking the reader.
struct Acks<'a> {
    client: &'a Client,
    path: String,
    /// The last position that the cluster has confirmed.
    acknowledged: Cursor,
    /// The last position that was printed or skipped.
    processed: Cursor,
    /// Whether there is enough progress to acknowledge.
    due: bool,
    /// Set by `--no-acknowledge`: the consumer of the output acknowledges instead.
    manual: bool,
    /// Elapses when the next acknowledgement may be sent.
    throttle: Pin<Box<Sleep>>,
    in_flight: Option<AckFuture<'a>>,
}

type AckFuture<'a> = BoxFuture<'a, (Cursor, Result<(), ClientError>)>;

impl<'a> Acks<'a> {
    fn new(client: &'a Client, path: String, done: Cursor) -> Self {
        Self {
            client,
            path,
            acknowledged: done,
            processed: done,
            due: false,
            manual: false,
            throttle: Box::pin(sleep(Duration::ZERO)),
            in_flight: None,
        }
    }

    fn mark_printed(&mut self, at: Cursor) {
        self.processed = self.processed.max(at);
        self.due = true;
    }

    fn mark_skipped(&mut self, at: Cursor) {
        self.processed = self.processed.max(at);
        self.due |= self.processed.index.saturating_sub(self.acknowledged.index) >= SKIPPED_ENTRIES_MAX;
    }

    /// Waits until an acknowledgement is due, sends it and handles the response. Cancel safe.
    async fn step(&mut self) -> Result<(), CliError> {
        if self.in_flight.is_none() {
            if !self.due || self.manual {
                std::future::pending::<()>().await;
            }
            self.throttle.as_mut().await;
        }
        self.flush().await
    }

    async fn flush(&mut self) -> Result<(), CliError> {
        let (client, through) = (self.client, self.processed);
        let path = &self.path;
        let due = &mut self.due;
        let in_flight = self.in_flight.get_or_insert_with(|| {
            *due = false;
            acknowledge_at(client, path.clone(), through)
        });
        let (through, result) = in_flight.await;
        self.in_flight = None;
        self.throttle = Box::pin(sleep(ACK_INTERVAL));
        match result {
            Ok(()) => self.acknowledged = self.acknowledged.max(through),
            // Another reader of this subscription is ahead.
            Err(ClientError::Refused { problem })
                if matches!(problem.rejection, Some(Rejection::AcknowledgedBeyond { .. })) => {}
            Err(error @ ClientError::Refused { .. }) => return Err(error.into()),
            // No leader or no response. Acknowledgements are cumulative, so the next one covers this one.
            Err(_) => self.due = true,
        }
        Ok(())
    }

    /// Sends any outstanding acknowledgement, waiting at most [`FINAL_ACK_TIMEOUT`].
    async fn finish(&mut self) -> Result<(), CliError> {
        let all = async {
            while self.in_flight.is_some() || (self.due && !self.manual) {
                self.flush().await?;
            }
            Ok(())
        };
        timeout(FINAL_ACK_TIMEOUT, all).await.unwrap_or(Ok(()))
    }
}

fn acknowledge_at(client: &Client, path: String, through: Cursor) -> AckFuture<'_> {
    Box::pin(async move {
        let body = Acknowledgement { through };
        let done = client.command::<Applied>(Method::PUT, &path, &body).await;
        (through, done.map(drop))
    })
}

/// Acknowledges events through the given position.
///
/// # Errors
/// If the cluster is unreachable or rejects the request.
pub async fn acknowledge(args: AcknowledgeArgs, client: &Client, console: &mut Console<'_>) -> Result<(), CliError> {
    let body = Acknowledgement { through: args.through };
    let cursor = path(&args.name, args.owner.as_ref(), "/cursor");
    let done: Applied = client.command(Method::PUT, &cursor, &body).await?.body;
    console.show(&done, |_, _| {
        format!("subscription {} acknowledged through {}", args.name, args.through)
    })
}

/// Deletes a subscription.
///
/// # Errors
/// If the cluster is unreachable or rejects the request.
pub async fn unsubscribe(args: UnsubscribeArgs, client: &Client, console: &mut Console<'_>) -> Result<(), CliError> {
    let url = path(&args.name, args.owner.as_ref(), "");
    let done: Applied = client.command(Method::DELETE, &url, &serde_json::json!({})).await?.body;
    console.show(&done, |_, _| format!("subscription {} deleted", args.name))
}

/// Lists subscriptions.
///
/// # Errors
/// If the cluster is unreachable or rejects the request.
pub async fn subscriptions(client: &Client, console: &mut Console<'_>) -> Result<(), CliError> {
    let list: SubscriptionList = client.get("/v1/subscriptions").await?.body;
    console.show(&list, |console, list| {
        let rows = list.subscriptions.iter().map(|one| {
            vec![
                one.name.to_string(),
                one.owner.as_ref().map(ToString::to_string).unwrap_or_default(),
                describe_filter(&one.filter),
                one.acknowledged.to_string(),
                one.behind.to_string(),
                render::timestamp(one.acknowledged_ms, &console.zone),
            ]
        });
        let heads = [
            "subscription",
            "owner",
            "filter",
            "acknowledged",
            "entries behind",
            "last",
        ];
        render::table(console.width, &heads, rows)
    })
}

/// Formats an event filter for display.
pub fn describe_filter(filter: &EventFilter) -> String {
    let topics: Vec<&str> = filter.topics.iter().map(|topic| topic.name()).collect();
    let types: Vec<&str> = filter.types.iter().map(Name::as_str).collect();
    let parts = [
        (!topics.is_empty()).then(|| format!("topics {}", topics.join(", "))),
        (!types.is_empty()).then(|| format!("types {}", types.join(", "))),
        filter.lease.map(|lease| lease.to_string()),
        filter.tenant.as_ref().map(|tenant| format!("tenant {tenant}")),
        filter.node.map(|node| format!("node {node}")),
    ];
    let clauses: Vec<String> = parts.into_iter().flatten().collect();
    if clauses.is_empty() {
        "all events".to_owned()
    } else {
        clauses.join("; ")
    }
}

released_names!(cli::subscribe);
