//! `holdfast node drain`: drains a node and reports each lease's progress.
//!
//! Unless detached, the command succeeds only once the cluster reports the node as drained.

pub(super) mod logs;

use std::time::Duration;

use clap::Args;
use holdfast_base::duration;
use holdfast_base::moment::{self, Moment};
use holdfast_client::wire::cluster::{Applied, ClusterStatus};
use holdfast_client::wire::node::{DrainLease, DrainOrder, DrainView};
use holdfast_client::{Client, segment};
use holdfast_proto::time::Span;
use reqwest::Method;

use super::error::CliError;
use super::render;
use super::terminal::Console;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

const DRAIN_HELP: &str = "\
The node is cordoned immediately. A lease that has a checkpoint, or has not started, moves as soon as it fits elsewhere.
Others run until the deadline, then get their grace period and are rescheduled. A workload always stops before its
replacement starts. `holdfast node uncordon NODE` cancels the drain; draining again sets a new deadline.
The node hands over leadership, and its vote if three others can vote or the quorum would depend on it.

Ctrl-C only stops watching. Exit code 0 means the node is drained (with --detach, that the drain has started).";

/// Arguments of `holdfast node drain`.
#[derive(Debug, Args)]
#[command(after_help = DRAIN_HELP)]
pub struct DrainArgs {
    /// Node name or ID.
    pub node: String,
    /// How long leases may keep running on the node.
    #[arg(long, value_name = "DURATION", value_parser = duration::parse, default_value = "30m")]
    pub deadline: Span,
    /// Termination time from a cloud provider's interruption notice: stop all leases on the node now, and record how
    /// much time was left.
    #[arg(long, value_name = "WHEN", value_parser = moment::parse, conflicts_with_all = ["deadline", "watch"])]
    pub terminates_at: Option<Moment>,
    /// Reason to record.
    #[arg(short = 'm', long = "reason", default_value = "")]
    pub reason: String,
    /// Start the drain and return immediately.
    #[arg(long, short, conflicts_with = "watch")]
    pub detach: bool,
    /// Watch a drain in progress without changing it.
    #[arg(long)]
    pub watch: bool,
}

fn notice(now_ms: u64, terminates_ms: u64) -> String {
    let side = if now_ms <= terminates_ms { "before" } else { "after" };
    format!(
        "interruption notice handled {} {side} the termination time",
        render::duration(now_ms.abs_diff(terminates_ms))
    )
}

/// Starts a drain or watches one in progress.
///
/// # Errors
/// Fails if the cluster is unreachable or rejects the request.
pub async fn drain(args: DrainArgs, client: &Client, console: &mut Console<'_>) -> Result<(), CliError> {
    let path = format!("/v1/nodes/{}/drain", segment(&args.node));
    let name = render::plain(&args.node);
    if !args.watch {
        let mut request = DrainOrder {
            deadline_ms: args.deadline.0,
            reason: args.reason,
        };
        if let Some(at) = args.terminates_at {
            let now_ms = console.clock.wall_ms();
            let notice = notice(now_ms, at.ms(now_ms, &console.zone).unwrap_or(0));
            console.note(&notice);
            (request.deadline_ms, request.reason) = (0, format!("{} ({notice})", request.reason).trim().to_owned());
        }
        let done: Applied = client.command(Method::POST, &path, &request).await?.body;
        if args.detach {
            return console.show(&done, |_, _| {
                format!("{name} is draining; follow progress with `holdfast node drain {name} --watch`")
            });
        }
    }
    let (mut previous, mut reported) = (Vec::new(), Vec::new());
    loop {
        let view: DrainView = client.get(&path).await?.body;
        let deadline = render::timestamp(view.until_ms, &console.zone);
        for line in describe_changes(&mut previous, &view.leases, &deadline) {
            console.note(&line);
        }
        if view.leases.is_empty() {
            let lines = replica_and_quorum_warnings(client, &view).await.unwrap_or_default();
            for line in lines.iter().filter(|line| !reported.contains(*line)) {
                console.note(line);
            }
            reported = lines;
        }
        if view.drained_ms.is_some() {
            let now_ms = console.clock.wall_ms();
            if let Some(leases) = logs::leases_on(client, view.node, now_ms).await {
                console.note(&format!(
                    "only {name} has logs of {leases}; before you power it off or remove it, save them with \
                     `holdfast logs LEASE > FILE`"
                ));
            }
            if view.logs_copied == Some(false) && logs::may_hold_copies(client, view.node).await {
                console.note(&format!(
                    "{name} may hold the only copy of logs from nodes drained earlier; keep its disk, or drain it \
                     again while another replica is in service"
                ));
            }
            return console.show(&view, |_, _| format!("{name} is drained: no leases remain"));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Describes the data and the votes that draining nodes still hold. The drain does not depend on this request.
async fn replica_and_quorum_warnings(client: &Client, view: &DrainView) -> Option<Vec<String>> {
    let status: ClusterStatus = client.get("/v1/cluster").await.ok()?.body;
    let warning = |code: &str| Some(&status.warnings.iter().find(|warning| warning.code == code)?.message);
    let is_drained = view.drained_ms.is_some();
    let data = warning("replicas-draining").map(|message| match is_drained {
        true => format!("warning: {message}; keep their disks"),
        false => format!("{message}; waiting for a copy on a node with free disk space"),
    });
    let vote = match warning("quorum-draining") {
        _ if !status.cluster.voters.contains(&view.node) => None,
        Some(message) if is_drained => Some(format!("warning: {message}; the cluster stops without them")),
        Some(message) => Some(format!("{message}; waiting for another node to take over")),
        None => is_drained.then(|| {
            let name = render::plain(&view.label);
            format!("{name} keeps its vote; while it is off, the cluster tolerates one failure fewer")
        }),
    };
    Some(data.into_iter().chain(vote).collect())
}

/// Describes the leases that have changed or left since the last poll, and updates `previous`.
fn describe_changes(previous: &mut Vec<DrainLease>, current: &[DrainLease], deadline: &str) -> Vec<String> {
    let gone = previous
        .iter()
        .filter(|old| current.iter().all(|lease| lease.lease != old.lease));
    let mut lines: Vec<String> = gone.map(|old| format!("{} has left the node", old.lease)).collect();
    for lease in current.iter().filter(|lease| !previous.contains(lease)) {
        let how = match lease.leaves.as_str() {
            "when-placed" => "moves once it fits elsewhere",
            "at-deadline" => &format!("may run until the deadline, {deadline}, which --deadline changes"),
            _ => "is stopping on this node",
        };
        let step = lease.checkpoint_step.map(|step| format!(", with checkpoint #{step}"));
        lines.push(format!(
            "{} of {} is {}: it {how}{}",
            lease.lease,
            lease.tenant,
            lease.status,
            step.unwrap_or_default()
        ));
    }
    *previous = current.to_vec();
    lines
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use holdfast_proto::id::LeaseId;

    use super::*;

    #[test]
    fn leases_are_reported_when_they_change_or_leave() {
        let lease = |index, leaves: &str| DrainLease {
            lease: LeaseId::from_index(index),
            tenant: "blue".parse().unwrap(),
            status: "active".to_owned(),
            leaves: leaves.to_owned(),
            checkpoint_step: (index == 2).then_some(40),
        };
        let mut previous = Vec::new();
        let first = [lease(1, "at-deadline"), lease(2, "when-placed")];
        assert_eq!(
            describe_changes(&mut previous, &first, "12:30"),
            [
                "lease-1 of blue is active: it may run until the deadline, 12:30, which --deadline changes",
                "lease-2 of blue is active: it moves once it fits elsewhere, with checkpoint #40",
            ]
        );
        assert_eq!(describe_changes(&mut previous, &first, "12:30"), [""; 0]);
        let then = [lease(1, "stops")];
        assert_eq!(
            describe_changes(&mut previous, &then, "12:30"),
            [
                "lease-2 has left the node",
                "lease-1 of blue is active: it is stopping on this node"
            ]
        );
    }
}
