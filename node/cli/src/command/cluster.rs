//! `holdfast cluster` and `holdfast event create`.

use std::path::PathBuf;

use clap::Args;
use futures_util::future::join_all;
use holdfast_base::duration;
use holdfast_client::wire::cluster::{
    Applied, BackupView, ClusterStatus, ClusterView, Disk, LEADER_SILENT_MS, NoteOrder, PreemptionOrder, TimeOrder,
};
use holdfast_client::wire::node::{NodeList, NodeView};
use holdfast_client::wire::state::StateView;
use holdfast_client::{Client, View};
use holdfast_proto::id::Name;
use holdfast_proto::time::Span;
use reqwest::Method;

use super::error::CliError;
use super::event::Labels;
pub use super::node_syntax::ClusterCommand;
use super::terminal::Console;
use super::{node, render, show};

/// How long a lease runs before a higher priority can preempt it. `None` disables priority preemption.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MinRunTime(Option<Span>);

/// Parses a duration, or `off`.
#[doc(hidden)]
pub fn parse_min_run_time(text: &str) -> Result<MinRunTime, String> {
    match text {
        "off" => Ok(MinRunTime(None)),
        length => duration::parse(length).map(|run| MinRunTime(Some(run))),
    }
}

/// Arguments of `holdfast cluster recover`.
#[derive(Debug, Args)]
pub struct RecoverArgs {
    /// Only print this node's last log entry and the nodes that would be excluded.
    #[arg(long)]
    pub dry_run: bool,
    /// Skip confirmation.
    #[arg(long, short)]
    pub yes: bool,
    /// Configuration file.
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Node data directory.
    #[arg(long, value_name = "DIRECTORY")]
    pub data: Option<PathBuf>,
}

/// Arguments of `holdfast event create`.
#[derive(Debug, Args)]
pub struct NoteArgs {
    /// Subject of the note.
    pub subject: Name,
    /// Text of the note.
    pub text: String,
}

/// Runs a `cluster` subcommand that uses only the API.
///
/// # Errors
/// Fails if the cluster is unreachable or rejects the request.
pub async fn run(command: ClusterCommand, client: &Client, console: &mut Console<'_>) -> Result<(), CliError> {
    match command {
        ClusterCommand::Status => status(client, console).await,
        ClusterCommand::State => state(client, console).await,
        ClusterCommand::Preemption { keeps: min_run_time } => preemption(min_run_time, client, console).await,
        ClusterCommand::SupportBundle { file } => super::support::bundle(file, console).await,
        ClusterCommand::SetTime { rewind, yes } => set_time(rewind, yes, client, console).await,
        other => unreachable!("{other:?} is not a client command"),
    }
}

async fn set_time(rewind: bool, yes: bool, client: &Client, console: &mut Console<'_>) -> Result<(), CliError> {
    if !yes {
        let status: ClusterStatus = client.get("/v1/cluster").await?.body;
        let times = [status.cluster.time_ms, console.clock.wall_ms()];
        let [from, to] = times.map(|ms| render::timestamp(ms, &console.zone));
        let effect = match times[1] < times[0] {
            true => "Invoices of months that end after that become void.",
            false => "Whatever is due by then expires, and past months close.",
        };
        if !console.confirm(&format!("Move cluster time from {from} to {to}? {effect}"))? {
            return Err(CliError::Usage(
                "nothing was changed; pass --yes to skip confirmation".to_owned(),
            ));
        }
    }
    let mut request = TimeOrder::default();
    (request.time_ms, request.rewind) = (console.clock.wall_ms(), rewind);
    let done: Applied = client.command(Method::PUT, "/v1/cluster/time", &request).await?.body;
    console.show(&done, |_, _| "cluster time agrees with the voters' clocks".to_owned())
}

async fn preemption(MinRunTime(run): MinRunTime, client: &Client, console: &mut Console<'_>) -> Result<(), CliError> {
    let request = PreemptionOrder {
        run_ms: run.map(|run| run.0),
    };
    let done: Applied = client.command(Method::PUT, "/v1/preemption", &request).await?.body;
    console.show(&done, |_, _| format_preemption(request.run_ms))
}

fn format_preemption(run_ms: Option<u64>) -> String {
    match run_ms {
        Some(run_ms) => format!("by priority, after a minimum run time of {}", Span(run_ms)),
        None => "spot leases only".to_owned(),
    }
}

async fn status(client: &Client, console: &mut Console<'_>) -> Result<(), CliError> {
    let status: ClusterStatus = client.get("/v1/cluster").await?.body;
    let nodes: Vec<NodeView> = client
        .get::<NodeList>("/v1/nodes?consistency=stale")
        .await
        .map(|response| response.body.nodes)
        .unwrap_or_default();
    let reachability = match console.view == View::Stale && !console.json {
        true => probe_nodes(client, &nodes).await,
        false => String::new(),
    };
    let labels = Labels::of_nodes(nodes);
    console.show(&status, |console, status| {
        let view = &status.cluster;
        let warnings: Vec<&str> = status.warnings.iter().map(|warning| &*warning.message).collect();
        let backup = status.backup.as_ref().map(|backup| last_backup(backup, console));
        let node_lease = status.clock.and_then(|clock| clock.node_lease_ms).map(Span);
        let voters: Vec<String> = view.voters.iter().map(|node| labels.of(*node)).collect();
        render::fields(&[
            ("cluster", view.id.map(|id| id.to_string()).unwrap_or_default()),
            ("leader", leader(view, &labels)),
            ("voters", voters.join(", ")),
            (
                "nodes",
                format!("{} of {} ready{}", view.nodes_ready, view.nodes, last_known(view)),
            ),
            ("reachability", reachability),
            ("devices", format!("{} of {} free", view.devices_free, view.devices)),
            (
                "leases",
                format!("{} live, {} pending (queued or held)", view.leases, view.leases_pending),
            ),
            (
                "index",
                format!("{} at {}", view.applied, render::timestamp(view.time_ms, &console.zone)),
            ),
            ("node lease", node_lease.map(|ttl| ttl.to_string()).unwrap_or_default()),
            ("preemption", format_preemption(view.preemption_run_ms)),
            // `machine_level` is the cluster version. The era increases with each restore or quorum recovery.
            ("version", format!("{}, era {}", view.machine_level, view.era)),
            ("served by", labels.of(view.served_by)),
            ("node drills", drills(view)),
            ("node disk", format_disk_usage(&view.disk)),
            ("node backup", backup.unwrap_or_default()),
            ("warning", warnings.join("; ")),
        ])
    })
}

fn last_backup(backup: &BackupView, console: &Console<'_>) -> String {
    let last = backup.last_success_ms.map(|ms| render::timestamp(ms, &console.zone));
    let failure = backup.error.as_ref().map(|error| format!("; failing: {error}"));
    format!(
        "{}, every {} to {}{}",
        last.as_deref().unwrap_or("none yet"),
        Span(backup.interval_ms),
        backup.destination,
        failure.unwrap_or_default()
    )
}

/// Prints the cluster state at one log index.
async fn state(client: &Client, console: &mut Console<'_>) -> Result<(), CliError> {
    let view: StateView = client.get("/v1/state").await?.body;
    console.show(&view, |console, view| {
        let cluster = &view.cluster;
        let head = render::fields(&[
            (
                "index",
                format!(
                    "{} at {}",
                    view.index,
                    render::timestamp(cluster.time_ms, &console.zone)
                ),
            ),
            (
                "position",
                format!("{}; resume with `holdfast event list --after {0}`", view.cursor),
            ),
            (
                "devices",
                format!("{} of {} free", cluster.devices_free, cluster.devices),
            ),
            (
                "leases",
                format!(
                    "{} live, {} pending (queued or held)",
                    cluster.leases, cluster.leases_pending
                ),
            ),
        ]);
        let (nodes, leases) = (node::table(console, &view.nodes), show::table(console, &view.leases));
        format!("{head}\n{nodes}\n{leases}")
    })
}

/// Returns the milliseconds since the responding node's last leader contact, if that is longer than an election takes.
fn leaderless_ms(view: &ClusterView) -> Option<u64> {
    view.leader_heard_ms_ago
        .filter(|elapsed_ms| *elapsed_ms > LEADER_SILENT_MS)
}

fn leader(view: &ClusterView, labels: &Labels) -> String {
    match (view.leader, leaderless_ms(view)) {
        (None, _) => "unknown".to_owned(),
        (Some(leader), None) => format!("{}, term {}", labels.of(leader), view.term),
        (Some(leader), Some(elapsed_ms)) => format!(
            "none reachable: {} led term {} and was last seen {} ago",
            labels.of(leader),
            view.term,
            render::duration(elapsed_ms)
        ),
    }
}

/// Says that failover drills may kill this daemon. Empty if they are disabled, which omits the row.
fn drills(view: &ClusterView) -> String {
    match view.drills {
        true => "allowed: an operator can kill this daemon with `holdfast chaos live`".to_owned(),
        false => String::new(),
    }
}

fn last_known(view: &ClusterView) -> String {
    leaderless_ms(view).map_or(String::new(), |elapsed_ms| {
        format!(" at last leader contact, {} ago", render::duration(elapsed_ms))
    })
}

/// Probes each node from this machine. Without a leader, the cluster's own node status is stale.
async fn probe_nodes(client: &Client, nodes: &[NodeView]) -> String {
    let probes = nodes.iter().map(|node| async {
        let word = match client.is_reachable(&node.address).await {
            true => "reachable",
            false => "unreachable",
        };
        format!("{} {word}", node.label)
    });
    join_all(probes).await.join(", ")
}

/// Adds a note to the event log.
///
/// # Errors
/// Fails if the cluster is unreachable or rejects the request.
pub async fn note(args: NoteArgs, client: &Client, console: &mut Console<'_>) -> Result<(), CliError> {
    let request = NoteOrder {
        subject: args.subject,
        text: args.text,
    };
    let done: Applied = client.command(Method::POST, "/v1/notes", &request).await?.body;
    console.show(&done, |_, done| format!("written at index {}", done.index))
}

fn format_disk_usage(disk: &Disk) -> String {
    let parts = [
        ("log", disk.raft_log_bytes),
        ("events", disk.event_log_bytes),
        ("snapshots", disk.snapshot_bytes),
        ("index", disk.index_bytes),
        ("reserve", disk.reserve_bytes),
        ("free", disk.free_bytes),
    ];
    let words: Vec<String> = parts
        .into_iter()
        .chain(disk.raft_free_bytes.map(|bytes| ("free for the log", bytes)))
        .map(|(part, bytes)| format!("{part} {} MiB", bytes >> 20))
        .collect();
    words.join(", ")
}
