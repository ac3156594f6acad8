//! `holdfast maintenance`: starts, follows and stops a rolling update of nodes.

use std::time::Duration;

use clap::{Args, Subcommand, value_parser};
use holdfast_base::duration;
use holdfast_base::interrupt::Interrupts;
use holdfast_client::wire::cluster::Applied;
use holdfast_client::wire::fleet::{MaintenanceOrder, MaintenanceView};
use holdfast_client::{Client, ClientError};
use holdfast_proto::fleet::StepPhase;
use holdfast_proto::time::Span;
use reqwest::Method;

use crate::command::error::{CliError, code};
use crate::command::interrupt::interrupted;
use crate::command::render;
use crate::command::terminal::Console;

const PATH: &str = "/v1/maintenance";
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Subcommands of `holdfast maintenance`.
#[derive(Debug, Subcommand)]
pub enum MaintenanceCommand {
    /// Run the [maintenance] command of each node's configuration, and follow the progress.
    ///
    /// Stops at the first failure, and then exits with 65.
    Start(StartArgs),
    /// Show the progress of the current or the last maintenance run.
    #[command(alias = "show")]
    Status,
    /// Stop the maintenance run: start no more nodes, and let running maintenance commands finish.
    #[command(alias = "cancel")]
    Stop,
}

/// Arguments of `holdfast maintenance start`.
#[derive(Debug, Args)]
pub struct StartArgs {
    /// Nodes to maintain, in this order [default: all, Raft learners first and the leader last].
    nodes: Vec<String>,
    /// Continue the last maintenance run with the nodes that it did not finish.
    #[arg(long, conflicts_with = "nodes")]
    resume: bool,
    /// Number of nodes to maintain at once; a Raft voter waits until the other voters make a quorum.
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = value_parser!(u32).range(1..=1_024))]
    parallel: u32,
    /// How long a lease that cannot move yet may stay on a draining node.
    #[arg(long, value_name = "DURATION", default_value = "1h", value_parser = duration::parse)]
    deadline: Span,
    /// How long a node's command, reboot and check may take.
    #[arg(long, value_name = "DURATION", default_value = "1h", value_parser = duration::parse)]
    timeout: Span,
    /// Return once the maintenance run has started, without following its progress.
    #[arg(long, short)]
    detach: bool,
}

pub(super) async fn maintenance(
    command: MaintenanceCommand,
    client: &Client,
    console: &mut Console<'_>,
) -> Result<u8, CliError> {
    match command {
        MaintenanceCommand::Status => {}
        MaintenanceCommand::Stop => {
            client
                .command::<Applied>(Method::DELETE, PATH, &serde_json::json!({}))
                .await?;
        }
        MaintenanceCommand::Start(mut args) => {
            if args.resume {
                let last: MaintenanceView = client.get(PATH).await?.body;
                args.nodes = last
                    .nodes
                    .iter()
                    .filter(|node| node.phase != StepPhase::Done)
                    .map(|node| node.node.to_string())
                    .collect();
                if args.nodes.is_empty() {
                    return Err(CliError::Usage("no node is left from the last run".to_owned()));
                }
            }
            let request = MaintenanceOrder {
                nodes: args.nodes,
                parallel: args.parallel,
                deadline_ms: args.deadline.0,
                timeout_ms: args.timeout.0,
            };
            client.command::<Applied>(Method::POST, PATH, &request).await?;
            if !args.detach {
                return follow(client, console).await;
            }
        }
    }
    console
        .show(&client.get::<MaintenanceView>(PATH).await?.body, format_progress)
        .map(|()| code::DONE)
}

async fn follow(client: &Client, console: &mut Console<'_>) -> Result<u8, CliError> {
    let (mut interrupts, mut shown) = (Interrupts::listen(), Vec::new());
    loop {
        match client.get::<MaintenanceView>(PATH).await.map(|response| response.body) {
            Ok(view) if view.status != "running" => {
                return console.show(&view, format_progress).map(|()| {
                    if view.status == "done" {
                        code::DONE
                    } else {
                        code::REJECTED
                    }
                });
            }
            Ok(view) => {
                let is_stalled = view
                    .nodes
                    .iter()
                    .all(|node| matches!(node.phase, StepPhase::Waiting | StepPhase::Done));
                for node in view.nodes.iter().filter(|node| !shown.contains(*node)) {
                    match (node.phase, &node.waits_for) {
                        (StepPhase::Waiting, Some(what)) if is_stalled => {
                            console.note(&format!("{}: waiting for {what}", node.label))
                        }
                        (StepPhase::Waiting, _) => {}
                        (phase, _) => console.note(&format!("{}: {}", node.label, render::variant_name(&phase))),
                    }
                }
                shown = view.nodes;
            }
            // The node that serves this command also undergoes maintenance.
            Err(ClientError::Unreachable { .. }) => {}
            Err(error) if error.problem().is_some_and(|problem| problem.status >= 500) => {}
            Err(error) => return Err(error.into()),
        }
        if let Ok(exit_code) = tokio::time::timeout(POLL_INTERVAL, interrupts.next()).await {
            return Err(interrupted(
                exit_code,
                "maintenance continues; see `holdfast maintenance show` and `stop`",
            ));
        }
    }
}

fn format_progress(console: &Console<'_>, view: &MaintenanceView) -> String {
    if view.nodes.is_empty() {
        return "No maintenance has been run.".to_owned();
    }
    let rows = view.nodes.iter().map(|node| {
        vec![
            node.label.clone(),
            render::variant_name(&node.phase),
            render::timestamp(node.since_ms, &console.zone),
            node.waits_for.clone().unwrap_or_default(),
        ]
    });
    format!(
        "{}\n{}",
        render::plain(view.reason.as_ref().unwrap_or(&view.status)),
        render::table(console.width, &["NODE", "PHASE", "SINCE", "WAITING FOR"], rows)
    )
}
