//! `holdfast event list`: lists or follows cluster events.

use std::collections::{BTreeMap, BTreeSet};

use clap::Args;
use holdfast_base::interrupt::Interrupts;
use holdfast_client::event::Item;
use holdfast_client::history::sentence;
use holdfast_client::wire::cluster::TariffView;
use holdfast_client::wire::event::{CloudEvent, EventPage};
use holdfast_client::wire::node::{NodeList, NodeView};
use holdfast_client::{ApiResponse, Client, View, segment};
use holdfast_proto::event::Event;
use holdfast_proto::id::{Cursor, LeaseId, Name, NodeId};
use holdfast_proto::node::NodeStatus;
use holdfast_proto::subscription::EventFilter;
use holdfast_proto::topic::Topic;
use holdfast_proto::version::LATEST;

use super::error::CliError;
use super::interrupt::interrupted;
use super::render;
use super::terminal::Console;

const PAGE_SIZE: usize = 1_000;

/// Arguments of `holdfast event list`.
#[derive(Debug, Args)]
pub struct EventsArgs {
    /// Stream new events as they occur.
    #[arg(short, long)]
    pub follow: bool,
    /// Start after this position [default: now with -f, otherwise the oldest retained event].
    #[arg(long, value_name = "POSITION")]
    pub after: Option<Cursor>,
    /// Print JSON lines that conform strictly to CloudEvents 1.0, for SDKs and routers.
    #[arg(long)]
    pub strict: bool,
    /// Event filters.
    #[command(flatten)]
    pub filter: FilterArgs,
}

/// Event filters. An event must match all of them.
#[derive(Debug, Default, Args)]
pub struct FilterArgs {
    /// Filter by comma-separated event types, such as lease-ended.
    #[arg(long = "type", value_name = "TYPES")]
    pub kind: Option<String>,
    /// Filter by comma-separated topics: lease, placement, node, telemetry, billing, security, cluster.
    #[arg(long, visible_alias = "topics", value_name = "TOPICS", value_delimiter = ',', value_parser = topic)]
    pub topic: Vec<Topic>,
    /// Filter by lease.
    #[arg(long)]
    pub lease: Option<LeaseId>,
    /// Filter by tenant.
    #[arg(long)]
    pub tenant: Option<Name>,
    /// Filter by node name or ID.
    #[arg(long)]
    pub node: Option<String>,
}

fn topic(text: &str) -> Result<Topic, String> {
    let known = || {
        Topic::ALL
            .iter()
            .map(|topic| topic.name())
            .collect::<Vec<_>>()
            .join(", ")
    };
    let found = Topic::ALL.iter().find(|topic| topic.name() == text);
    found
        .copied()
        .ok_or_else(|| format!("unknown topic; valid topics are {}", known()))
}

impl EventsArgs {
    fn print(&self, event: &CloudEvent, labels: &Labels, console: &mut Console<'_>) -> Result<(), CliError> {
        if self.strict {
            return console.print_json(&event.strict());
        }
        // Hide acknowledgements and periodic snapshots unless `--json` or `--type` is given.
        let is_routine = matches!(event.data, Event::EventsAcknowledged { .. })
            || holdfast_client::history::is_periodic_save(&event.data);
        match !console.json && self.filter.kind.is_none() && is_routine {
            true => Ok(()),
            false => print(event, labels, console),
        }
    }
}

impl FilterArgs {
    /// Returns the topics as a comma-separated list, if there are any.
    pub fn topics(&self) -> Option<String> {
        let topics: Vec<&str> = self.topic.iter().map(|topic| topic.name()).collect();
        (!topics.is_empty()).then(|| topics.join(","))
    }

    /// Converts the flags to a subscription's filter.
    ///
    /// # Errors
    /// Fails if the node is unknown or an event type is malformed.
    pub fn filter(&self, labels: &Labels) -> Result<EventFilter, CliError> {
        let name = |text: &str| {
            let name = text.strip_prefix("holdfast.").unwrap_or(text).parse::<Name>();
            name.map_err(|error| CliError::Usage(error.to_string()))
        };
        let types = self.kind.iter().flat_map(|text| text.split(','));
        let types: BTreeSet<Name> = types
            .filter(|text| !text.is_empty())
            .map(name)
            .collect::<Result<_, _>>()?;
        Ok(EventFilter {
            topics: BTreeSet::from_iter(self.topic.iter().copied()).into_iter().collect(),
            types: types.into_iter().collect(),
            lease: self.lease,
            tenant: self.tenant.clone(),
            node: self.node.as_deref().map(|name| labels.find(name)).transpose()?,
        })
    }

    pub(super) fn query(&self, labels: &Labels) -> Result<String, CliError> {
        let mut query = String::new();
        let mut add = |name: &str, value: Option<String>| {
            if let Some(value) = value {
                query.push_str(&format!("&{name}={}", segment(&value)));
            }
        };
        add("topic", self.topics());
        add("type", self.kind.clone());
        add("lease", self.lease.map(|lease| lease.to_string()));
        add("tenant", self.tenant.as_ref().map(ToString::to_string));
        let node = self.node.as_deref().map(|name| labels.find(name)).transpose()?;
        add("node", node.map(|node| node.to_string()));
        Ok(query.trim_start_matches('&').to_owned())
    }
}

/// Lists or follows events.
///
/// # Errors
/// Fails if the cluster is unreachable or rejects the request.
pub async fn events(args: EventsArgs, client: &Client, console: &mut Console<'_>) -> Result<(), CliError> {
    let labels = Labels::fetch(client).await;
    if !args.follow {
        return list(&args, &labels, client, console).await;
    }
    let mut interrupts = Interrupts::listen();
    let mut stream = client.events(&args.filter.query(&labels)?, args.after);
    loop {
        let item = tokio::select! {
            item = stream.next() => item?,
            exit_code = interrupts.next() => {
                let next = stream.position().map_or("stopped".to_owned(), |at| format!("stopped; resume with --after {at}"));
                return Err(interrupted(exit_code, next));
            }
        };
        match item {
            Item::Event(received) => {
                let event = CloudEvent::from(*received);
                args.print(&event, &labels, console)?;
            }
            Item::Compacted(next) => console.note(&format!(
                "some events up to {next} are no longer retained; skipping them"
            )),
            Item::Bookmark(_) => {}
        }
    }
}

async fn list(args: &EventsArgs, labels: &Labels, client: &Client, console: &mut Console<'_>) -> Result<(), CliError> {
    let mut position = args
        .after
        .map_or("from=start".to_owned(), |after| format!("after={after}"));
    let mut query = args.filter.query(labels)?;
    let mut expects_all = console.view == View::Fresh;
    loop {
        let path = format!("/v1/events?limit={PAGE_SIZE}&version={LATEST}&{position}&{query}");
        let ApiResponse { body: page, age_ms, .. } = client.get::<EventPage>(&path).await?;
        if expects_all && age_ms.is_some() {
            expects_all = false;
            console.note("no leader confirmed this read; newer events may be missing");
            // One wait for a leader is enough.
            query.push_str("&consistency=stale");
        }
        for event in &page.events {
            args.print(event, labels, console)?;
        }
        if let Some(floor) = page.telemetry_expired {
            console.note(&format!("telemetry up to {floor} is no longer retained"));
        }
        if page.end {
            return Ok(());
        }
        position = format!("after={}", page.next);
    }
}

/// Prints one event.
///
/// # Errors
/// Fails if the output cannot be written.
pub fn print(event: &CloudEvent, labels: &Labels, console: &mut Console<'_>) -> Result<(), CliError> {
    if console.json {
        return console.print_json(event);
    }
    // An event's description names its node, token and tenant, but not its lease.
    let lease = event.data.lease().map(|lease| format!("{lease}: ")).unwrap_or_default();
    let when = render::timestamp(event.time_ms, &console.zone);
    let text = render::plain(&labels.describe(&event.data));
    console.print(&format!("{:>8}  {when}  {lease}{text}\n", event.id.to_string()))
}

/// The node names and currency used to describe events.
pub struct Labels {
    nodes: BTreeMap<NodeId, String>,
    currency: String,
}

impl Labels {
    /// Fetches the names and currency. If that fails, nodes are shown by ID.
    pub async fn fetch(client: &Client) -> Self {
        let nodes = client
            .get::<NodeList>("/v1/nodes?consistency=stale")
            .await
            .map(|response| response.body.nodes)
            .unwrap_or_default();
        let tariff = client.get::<TariffView>("/v1/tariff?consistency=stale").await;
        Self {
            currency: tariff.map(|response| response.body.tariff.currency).unwrap_or_default(),
            ..Self::of_nodes(nodes)
        }
    }

    /// Collects the names of the nodes that have not been removed.
    pub fn of_nodes(nodes: Vec<NodeView>) -> Self {
        let present = nodes.into_iter().filter(|node| node.status != NodeStatus::Removed);
        Self {
            nodes: present.map(|node| (node.id, node.label.to_string())).collect(),
            currency: String::new(),
        }
    }

    /// Resolves a node name or ID.
    ///
    /// # Errors
    /// Fails if `name` is neither a known name nor a well-formed ID.
    pub fn find(&self, name: &str) -> Result<NodeId, CliError> {
        let labelled = self
            .nodes
            .iter()
            .find(|(_, label)| *label == name)
            .map(|(node, _)| *node);
        labelled
            .or_else(|| name.parse().ok())
            .ok_or_else(|| CliError::NodeUnknown(render::plain(name)))
    }

    /// Returns a node's name, or its ID if the name is unknown.
    pub fn of(&self, node: NodeId) -> String {
        self.nodes.get(&node).cloned().unwrap_or_else(|| node.to_string())
    }

    /// Describes an event in one sentence.
    pub fn describe(&self, event: &Event) -> String {
        sentence(event, &|node| self.nodes.get(&node).cloned(), &self.currency)
    }
}

released_names!(cli::event);
