//! `holdfast node` and `holdfast gpu list`.

use std::time::Duration;

use clap::{Args, Subcommand};
use holdfast_client::history::wording;
use holdfast_client::wire::cluster::{Applied, ClusterStatus, LEADER_SILENT_MS};
use holdfast_client::wire::node::{CordonOrder, GpuList, NodeList, NodeView, PartView};
use holdfast_client::{Client, ClientError, View, release, segment};
use holdfast_proto::check::CheckOutcome;
use holdfast_proto::device::Grade;
use holdfast_proto::id::LeaseId;
use holdfast_proto::label::Label;
use holdfast_proto::node::{NodeRole, NodeStatus};
use holdfast_proto::rejection::Rejection;
use reqwest::Method;
use serde_json::json;

use super::drain::{self, DrainArgs};
use super::error::CliError;
use super::event::Labels;
use super::render::{self, variant_name};
use super::resource::percent;
use super::terminal::Console;

/// The argument that selects a node.
#[derive(Debug, Args)]
pub struct NodeArgs {
    /// Node name or ID.
    pub node: String,
}

/// Arguments of `holdfast node cordon`.
#[derive(Debug, Args)]
pub struct CordonArgs {
    /// Node name or ID.
    pub node: String,
    /// Reason to record.
    #[arg(short = 'm', long = "reason", default_value = "")]
    pub reason: String,
}

/// Arguments of `holdfast node delete`.
#[derive(Debug, Args)]
pub struct RemoveArgs {
    /// Node name or ID.
    node: String,
    /// Remove it even if it holds the last replica of checkpoints, uploads or outputs.
    #[arg(long)]
    accept_data_loss: bool,
}

/// Subcommands of `holdfast node`.
#[derive(Debug, Subcommand)]
pub enum NodeCommand {
    /// Drain a node and watch until its leases have moved or ended.
    Drain(DrainArgs),
    /// Remove a node permanently, with the default options.
    #[command(skip)]
    Remove(NodeArgs),
    /// Return a quarantined or suspect GPU to service after a reset or repair.
    ClearGpu(super::gpu::ClearArgs),
    /// Remove a node permanently; a voter hands over its vote first.
    #[command(name = "remove")]
    RemoveWith(RemoveArgs),
    /// Take a GPU out of service until it is cleared; its leases move.
    QuarantineGpu(super::gpu::QuarantineArgs),
}

/// Lists nodes.
///
/// # Errors
/// Fails if the cluster is unreachable or rejects the request.
pub async fn nodes(client: &Client, console: &mut Console<'_>) -> Result<(), CliError> {
    let mut list: NodeList = client.get("/v1/nodes").await?.body;
    list.nodes = list.nodes.into_iter().map(NodeView::with_release).collect();
    console.show(&list, |console, list| table(console, &list.nodes))?;
    if !console.json
        && let Some(status) = status(client).await
    {
        for warning in status.warnings.iter().filter(|one| one.code == "nodes-restarting") {
            console.note(&warning.message);
        }
        if let Some(caveat) = stale_caveat(status.cluster.leader_heard_ms_ago).filter(|_| console.view == View::Stale) {
            console.note(&caveat);
        }
    }
    Ok(())
}

/// Only a leader with a quorum can record that a node is lost, so without one every node keeps its last status.
fn stale_caveat(leader_heard_ms_ago: Option<u64>) -> Option<String> {
    let ago = match leader_heard_ms_ago {
        Some(..=LEADER_SILENT_MS) => return None,
        Some(elapsed_ms) => format!(", {} ago", render::duration(elapsed_ms)),
        None => String::new(),
    };
    Some(format!(
        "warning: statuses are as of the last leader contact{ago}; `holdfast --stale cluster status` shows which \
         nodes respond"
    ))
}

/// Fetches the cluster status for optional warnings. Returns `None` on an error or timeout.
async fn status(client: &Client) -> Option<ClusterStatus> {
    let request = client.get::<ClusterStatus>("/v1/cluster?consistency=stale");
    Some(tokio::time::timeout(STATUS_TIMEOUT, request).await.ok()?.ok()?.body)
}

/// Formats nodes as a table.
pub fn table(console: &Console<'_>, nodes: &[NodeView]) -> String {
    let head = [
        "name",
        "zone",
        "status",
        "role",
        "free",
        "version",
        "isolation",
        "address",
        "labels",
        "note",
    ];
    render::table(console.width, &head, nodes.iter().map(|node| row(node, nodes)))
}

/// Names the nodes that one cannot reach, for each port.
fn blocked_paths(node: &NodeView, nodes: &[NodeView]) -> impl Iterator<Item = String> {
    let mut by_port = std::collections::BTreeMap::<_, Vec<_>>::new();
    for path in node.host.iter().flat_map(|host| &host.blocked_paths) {
        let other = nodes.iter().find(|other| other.id == path.node);
        let name = other.map_or_else(|| path.node.to_string(), |other| other.label.to_string());
        by_port.entry(path.blockage.to_string()).or_default().push(name);
    }
    by_port.into_iter().map(|(port, mut names)| {
        names.sort();
        match &names[..] {
            [first, rest @ ..] if rest.len() > 2 => format!("no path to {first} and {} more on {port}", rest.len()),
            _ => format!("no path to {} on {port}", names.join(" ")),
        }
    })
}

fn row(node: &NodeView, nodes: &[NodeView]) -> Vec<String> {
    let node = node.clone().with_release();
    let role = match (node.leader, node.voter) {
        (true, _) => "leader".to_owned(),
        (false, true) => "voter".to_owned(),
        (false, false) => variant_name(&node.role),
    };
    let mut notes = Vec::new();
    if let Some(reason) = &node.cordoned {
        notes.push(match reason.trim() {
            "" => "cordoned".to_owned(),
            reason => format!("cordoned: {reason}"),
        });
    }
    if node.simulated {
        notes.push("simulated".to_owned());
    }
    if let Some(host) = &node.host {
        notes.extend(host.driver_version.iter().map(|version| format!("driver {version}")));
        notes.extend(host.cuda_version.iter().map(|version| format!("CUDA {version}")));
        notes.extend(host.driver_problem.clone());
        let rdma = host.rdma_problem.iter();
        notes.extend(rdma.map(|why| format!("no --rdma in containers: {why}")));
        if let Some(containers) = host.containers.as_ref().filter(|_| node.devices > 0) {
            match (&containers.sandbox_problem, &containers.image_problem) {
                (Some(why), Some(same)) if why == same => notes.push(format!("no containers: {why}")),
                (sandboxes, images) => {
                    notes.extend(sandboxes.iter().map(|why| format!("no sandboxes: {why}")));
                    notes.extend(images.iter().map(|why| format!("no images: {why}")));
                }
            }
        }
        notes.extend(host.fabric.iter().map(|fabric| {
            let rate = fabric
                .ports
                .first()
                .map_or(0.0, |port| f64::from(port.rate_mbps) / 1000.0);
            let trusted = if fabric.trusted { ", trusted" } else { "" };
            format!("RDMA {} ({} × {rate} Gb/s{trusted})", fabric.name, fabric.ports.len())
        }));
        if !host.unenforced_limits.is_empty() {
            notes.push(format!("limits not enforced: {}", host.unenforced_limits.join(" ")));
        }
    }
    notes.extend(blocked_paths(&node, nodes));
    if node.launch_failures > 0 {
        notes.push(format!("failed launches: {}", node.launch_failures));
    }
    if let Some(offset) = node.clock_offset_ms {
        notes.push(format!("clock off by {offset} ms"));
    }
    let is_full = node.host.as_ref().is_some_and(|host| host.disk_full);
    let mut status = vec![variant_name(&node.status)];
    status.extend(node.drain.clone());
    status.extend(is_full.then(|| "disk-full".to_owned()));
    vec![
        node.label.to_string(),
        node.zone.to_string(),
        status.join(","),
        role,
        format!("{}/{}", node.devices_free, node.devices),
        release::describe(node.release.as_deref().unwrap_or_default(), node.commit.as_deref()),
        node.isolation.as_ref().map(variant_name).unwrap_or_default(),
        node.address.clone(),
        node.labels.iter().map(Label::to_string).collect::<Vec<_>>().join(" "),
        notes.join(", "),
    ]
}

/// Lists devices.
///
/// # Errors
/// Fails if the cluster is unreachable or rejects the request.
pub async fn gpus(client: &Client, console: &mut Console<'_>) -> Result<(), CliError> {
    let list: GpuList = client.get("/v1/gpus").await?.body;
    if console.json {
        return console.print_json(&list);
    }
    let mut down = client.get::<NodeList>("/v1/nodes").await?.body.nodes;
    down.retain(|node| matches!(node.status, NodeStatus::Unreachable | NodeStatus::Lost));
    console.show(&list, |console, list| {
        let rows = list.gpus.iter().map(|gpu| {
            let holder = |lease: Option<LeaseId>| lease.map_or("leased".to_owned(), |lease| lease.to_string());
            let part = |part: &PartView| format!("{} {}", percent(part.milli), holder(part.lease));
            let running = gpu.checks.iter().find(|check| check.outcome == CheckOutcome::Running);
            let down_node = down.iter().find(|node| node.id == gpu.node);
            // An unreachable node cannot report a fault, so a `healthy` grade (health status) is stale.
            let grade = if down_node.is_some() && gpu.grade == Grade::Healthy {
                "unknown".to_owned()
            } else {
                variant_name(&gpu.grade)
            };
            let allocation = match (gpu.parts.as_slice(), gpu.leased) {
                ([], true) => holder(gpu.lease),
                ([], false) if down_node.is_some() => "unavailable".to_owned(),
                ([], false) => running.map_or("free".to_owned(), |check| format!("free (check {})", check.name)),
                (parts, _) => parts.iter().map(part).collect::<Vec<_>>().join(", "),
            };
            let xid = gpu.xid.filter(|xid| !gpu.reason.contains(&format!("xid {xid}")));
            let fault = xid.map(|xid| format!("Xid {xid} ")).unwrap_or_default();
            let passed_ms = gpu.checks.iter().filter_map(|check| check.passed_ms).max();
            let age = passed_ms.map(|at_ms| render::duration(console.clock.wall_ms().saturating_sub(at_ms)));
            let mut notes = Vec::from_iter(down_node.map(|node| format!("node {}", variant_name(&node.status))));
            notes.push(format!("{fault}{}", gpu.reason));
            notes.extend(age.map(|age| format!("last passed a check {age} ago")));
            let inconclusive = gpu
                .checks
                .iter()
                .filter(|check| check.outcome == CheckOutcome::Inconclusive);
            notes.extend(inconclusive.map(|check| format!("{} check inconclusive", check.name)));
            notes.retain(|note| !note.is_empty());
            vec![
                gpu.label.clone(),
                gpu.zone.clone(),
                gpu.model.to_string(),
                format!("{} MiB", gpu.memory_mib),
                grade,
                allocation,
                gpu.uuid.clone().unwrap_or_else(|| gpu.id.to_string()),
                notes.join("; "),
            ]
        });
        render::table(
            console.width,
            &["node", "zone", "model", "memory", "grade", "lease", "id", "note"],
            rows,
        )
    })
}

/// Marks a node as unschedulable.
///
/// # Errors
/// Fails if the cluster is unreachable or rejects the request.
pub async fn cordon(args: CordonArgs, client: &Client, console: &mut Console<'_>) -> Result<(), CliError> {
    let path = format!("/v1/nodes/{}/cordon", segment(&args.node));
    let done: Applied = client
        .command(Method::POST, &path, &CordonOrder { reason: args.reason })
        .await?
        .body;
    console.show(&done, |_, _| format!("{} cordoned", render::plain(&args.node)))
}

/// Marks a node as schedulable.
///
/// # Errors
/// Fails if the cluster is unreachable or rejects the request.
pub async fn uncordon(args: NodeArgs, client: &Client, console: &mut Console<'_>) -> Result<(), CliError> {
    let path = format!("/v1/nodes/{}/uncordon", segment(&args.node));
    let done: Applied = client.command(Method::POST, &path, &json!({})).await?.body;
    console.show(&done, |_, _| format!("{} uncordoned", render::plain(&args.node)))
}

/// Runs a `node` subcommand.
///
/// # Errors
/// Fails if the cluster is unreachable or rejects the request.
pub async fn node(command: NodeCommand, client: &Client, console: &mut Console<'_>) -> Result<(), CliError> {
    let args = match command {
        NodeCommand::Drain(args) => return drain::drain(args, client, console).await,
        NodeCommand::ClearGpu(args) => return super::gpu::clear(args, client, console).await,
        NodeCommand::QuarantineGpu(args) => return super::gpu::quarantine(args, client, console).await,
        NodeCommand::Remove(NodeArgs { node }) => RemoveArgs {
            node,
            accept_data_loss: false,
        },
        NodeCommand::RemoveWith(args) => args,
    };
    remove(args, client, console).await
}

async fn remove(args: RemoveArgs, client: &Client, console: &mut Console<'_>) -> Result<(), CliError> {
    let (name, now_ms) = (render::plain(&args.node), console.clock.wall_ms());
    // Read first: the node that responds may be the one that is removed.
    let nodes = client.get::<NodeList>("/v1/nodes?consistency=stale").await?.body.nodes;
    let voter_candidates = nodes.iter().filter(|node| node.role != NodeRole::Worker);
    let voter_candidates = Vec::from_iter(voter_candidates.map(|node| node.id));
    let node = Labels::of_nodes(nodes).find(&args.node).ok();
    let logs = match node {
        Some(node) => drain::logs::leases_on(client, node, now_ms).await,
        None => None,
    };
    let (method, path) = match args.accept_data_loss {
        true => (Method::POST, format!("/v1/nodes/{}/abandon", segment(&args.node))),
        false => (Method::DELETE, format!("/v1/nodes/{}", segment(&args.node))),
    };
    let mut reported = String::new();
    let done: Applied = loop {
        match client.command(method.clone(), &path, &json!({})).await {
            Err(error) if awaits_replicas(&error) => {
                let line = format!("waiting: {error}");
                if line != reported {
                    console.note(&line);
                    reported = line;
                }
                tokio::time::sleep(REMOVE_RETRY).await;
            }
            result => break result.map_err(|error| reword(error, &name))?.body,
        }
    };
    if let Some(leases) = logs {
        console.note(&format!(
            "warning: only {name} has logs of {leases}; to keep them, copy `executor/` from its data directory"
        ));
    }
    if voter_candidates.len() <= 3 && node.is_some_and(|node| voter_candidates.contains(&node)) {
        console.note("warning: fewer than three nodes can vote, so no voter may fail; join a replica or a witness");
    }
    console.show(&done, |_, _| format!("{name} removed"))
}

/// Names the node as the user did, and suggests a drain. The state machine's own text is hashed, so it cannot change.
fn reword(mut error: ClientError, name: &str) -> ClientError {
    if let ClientError::Refused { problem } = &mut error
        && let Some(Rejection::NodeInUse { node, holds, .. }) = problem.rejection.clone()
    {
        problem.detail = match wording::holds_leases(&holds) {
            true => format!("node {name} still {holds}; move its leases with `holdfast node drain {name}` first"),
            false => problem.detail.replace(&node.to_string(), name),
        };
    }
    error
}

const STATUS_TIMEOUT: Duration = Duration::from_secs(3);
/// Time between attempts to remove a node whose replicas are being copied.
const REMOVE_RETRY: Duration = Duration::from_secs(3);

fn awaits_replicas(error: &ClientError) -> bool {
    let rejection = error.problem().and_then(|problem| problem.rejection.as_ref());
    matches!(rejection, Some(Rejection::ReplicasNeeded { copying: true, .. }))
}
