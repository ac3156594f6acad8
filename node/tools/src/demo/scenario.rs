//! The demo scenario: one lease from request, through the loss of its node, to its bill.
//!
//! Each step reads its result from the cluster and fails if it is not as expected.

use std::path::Path;
use std::process::Stdio;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use holdfast_base::env::{Clock, OsClock};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::task::JoinHandle;

use super::{DemoError, Printer, events_of, poll_until, three_zones, workspace};
use crate::local::{LocalCluster, LocalError};

const STEPS: u64 = 600;
const INTERVAL: u64 = 50;
const STEP_MS: u64 = 20;
/// Time allowed per step. Generous, because the machine may be busy.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Verified results of the scenario.
struct Summary {
    failover_s: f64,
    double_runs: u64,
    resumed_step: u64,
    /// Steps that the log shows twice, because they followed the newest replicated checkpoint.
    repeated_steps: u64,
    final_hash_equal: bool,
    bill_total_micros: u64,
}

/// Runs the scenario and returns its JSON summary.
pub(super) async fn run(program: &Path, printer: &Printer) -> Result<Value, DemoError> {
    let clock = OsClock;
    let began = clock.boot_ms();
    printer.print("Starting three local nodes in three zones, with simulated GPUs.");
    let mut cluster = LocalCluster::start(program, &three_zones()).await?;
    ready(&cluster).await?;
    printer.print(&format!("  ready after {}", seconds(clock.boot_ms() - began)));

    let stopped_on = workspace::write_and_stop(&cluster, printer).await?;
    let lease = request(&cluster, printer).await?;
    let log = LogTail::follow(&cluster, &lease, printer);
    let (node_id, checkpoint_step) = wait_for_checkpoint(&cluster, &lease).await?;
    let index = cluster
        .index_of(&node_id)
        .ok_or_else(|| DemoError::Claim(format!("no node {node_id}")))?;
    let label = cluster.nodes()[index].spec.label.clone();
    if label != stopped_on {
        return Err(DemoError::Claim(format!(
            "the job runs on {label}, not on the workspace's node {stopped_on}"
        )));
    }
    let protected = protected_step(&cluster, &lease, checkpoint_step).await?;
    printer.print(&format!(
        "  step {protected} is protected: its checkpoint is replicated to another zone"
    ));

    printer.print(&format!(
        "\nFailing node {label}: kill -9 its daemon, supervisor and workload, and remove its disk."
    ));
    cluster.kill_all(index).await;
    let killed_ms = clock.wall_ms();
    let data = cluster.nodes()[index].data.clone();
    std::fs::rename(&data, data.with_extension("gone")).map_err(|source| LocalError::Os {
        what: "move the dead node's data away".to_owned(),
        source,
    })?;
    let log = log.reconnect(&cluster, &lease, printer);

    let failover_s = wait_for_failover(&cluster, &lease, killed_ms).await?;
    printer.print(&format!("  resumed in another zone after {failover_s:.2} s"));
    wait_for_completion(&cluster, &lease).await?;
    let lines = log.end(&cluster, &lease).await;
    let summary = verify(&cluster, program, &lease, &lines, protected, failover_s).await?;
    show(&cluster, printer, &lease).await?;
    let start_s = workspace::start_and_read(&cluster, printer, &label).await?;
    printer.print(&format!(
        "\nThe workspace started in {start_s:.2} s on other GPUs in another zone, with its file intact."
    ));
    printer.print(&format!(
        "Failover took {:.2} s. Step {protected} was protected before the kill, and the job resumed from step {} \
         (unprotected steps repeated: {}).\nIt never ran on two nodes at once, and its final weights match an \
         uninterrupted run.",
        summary.failover_s, summary.resumed_step, summary.repeated_steps
    ));
    Ok(json!({
        "ok": true, "failover_s": summary.failover_s, "double_runs": summary.double_runs,
        "resumed_step": summary.resumed_step, "final_hash_equal": summary.final_hash_equal,
        "protected_step": protected, "repeated_steps": summary.repeated_steps,
        "bill_total_micros": summary.bill_total_micros,
        "workspace_start_s": start_s, "workspace_file_equal": true,
    }))
}

/// Waits until all nodes are schedulable voters, so that the cluster survives the loss of any one.
pub(crate) async fn ready(cluster: &LocalCluster) -> Result<(), DemoError> {
    let all = cluster.nodes().len();
    poll_until(cluster, &["nodes"], "all nodes ready and voting", TIMEOUT, |nodes| {
        let nodes = nodes["nodes"].as_array()?;
        let good = |node: &&Value| {
            node["status"] == "ready" && node["voter"] == true && node["devices_free"].as_u64() > Some(0)
        };
        (nodes.iter().filter(good).count() == all).then_some(())
    })
    .await
}

async fn request(cluster: &LocalCluster, printer: &Printer) -> Result<String, DemoError> {
    let program = cluster.program().to_string_lossy().into_owned();
    let (steps, interval, step_ms) = (STEPS.to_string(), INTERVAL.to_string(), STEP_MS.to_string());
    let arguments = [
        "lease",
        "1x(h100|a100|rtx4090)",
        "--for",
        "10m",
        "--cap",
        "5",
        "--yes",
        "--detach",
        "--checkpoints",
        "--",
        &program,
        "trainer",
        "--steps",
        &steps,
        "--interval",
        &interval,
        "--step-ms",
        &step_ms,
    ];
    printer.print("\nholdfast lease create '1x(h100|a100|rtx4090)' --for 10m --cap 5 -- holdfast trainer --steps 600");
    let response = cluster.json(&arguments).await?;
    let lease = response["lease"].as_str().unwrap_or_default().to_owned();
    printer.print(&format!("  {lease} logs:"));
    Ok(lease)
}

/// Waits for the second committed checkpoint. Returns the lease's node and the checkpoint's step.
async fn wait_for_checkpoint(cluster: &LocalCluster, lease: &str) -> Result<(String, u64), DemoError> {
    let page = ["events", "--after", "0", "--lease", lease];
    poll_until(cluster, &page, "a second checkpoint in another zone", TIMEOUT, |page| {
        let events = events_of(page);
        let node_id = of_type(&events, "placement-committed").next()?["data"]["allocations"][0]["node"]
            .as_str()?
            .to_owned();
        let checkpoint_step =
            of_type(&events, "checkpoint-committed").nth(1)?["data"]["checkpoint"]["step"].as_u64()?;
        Some((node_id, checkpoint_step))
    })
    .await
}

/// Returns the step that `show` reports as protected, which must be no older than one known to be `committed`.
async fn protected_step(cluster: &LocalCluster, lease: &str, committed: u64) -> Result<u64, DemoError> {
    let step = poll_until(cluster, &["show", lease], "the protected step", TIMEOUT, |shown| {
        shown["checkpoint_step"].as_u64()
    })
    .await?;
    if step < committed {
        return Err(DemoError::Claim(format!(
            "step {step} is reported as protected, but step {committed} is committed"
        )));
    }
    Ok(step)
}

/// Waits until the lease restarts in a later epoch. Returns the seconds from the kill to that event's timestamp.
async fn wait_for_failover(cluster: &LocalCluster, lease: &str, killed_ms: u64) -> Result<f64, DemoError> {
    let page = ["events", "--after", "0", "--lease", lease];
    let started_ms = poll_until(cluster, &page, "the failover", TIMEOUT, |page| {
        let again = |event: &&Value| event["data"]["epoch"].as_u64() > Some(1);
        of_type(&events_of(page), "allocation-started").find(again)?["timems"].as_u64()
    })
    .await?;
    Ok(started_ms.saturating_sub(killed_ms) as f64 / 1000.0)
}

async fn wait_for_completion(cluster: &LocalCluster, lease: &str) -> Result<(), DemoError> {
    let reason = poll_until(cluster, &["show", lease], "the end of the lease", TIMEOUT, |shown| {
        (shown["status"] == "ended").then(|| shown["end_reason"].as_str().unwrap_or_default().to_owned())
    })
    .await?;
    match reason.as_str() {
        "completed" => Ok(()),
        other => Err(DemoError::Claim(format!("{lease} ended as {other}, not completed"))),
    }
}

async fn verify(
    cluster: &LocalCluster,
    program: &Path,
    lease: &str,
    lines: &[String],
    protected: u64,
    failover_s: f64,
) -> Result<Summary, DemoError> {
    let check_failed = |text: String| DemoError::Claim(text);
    let page = cluster.json(&["events", "--after", "0", "--lease", lease]).await?;
    let events = events_of(&page);
    let before_move: Vec<_> = events
        .iter()
        .take_while(|event| !is_second_placement(event))
        .cloned()
        .collect();
    let committed = of_type(&before_move, "checkpoint-committed").last();
    let committed = committed.and_then(|event| event["data"]["checkpoint"]["step"].as_u64());
    let (resumed_step, repeated_steps) = check_resume(lines, protected, committed).map_err(check_failed)?;
    let hash = text(lines, "final hash=").ok_or_else(|| check_failed("the workload printed no final hash".into()))?;
    let uninterrupted = uninterrupted_hash(program).await?;
    if hash != uninterrupted {
        return Err(check_failed(format!(
            "final weights hash is {hash}, expected {uninterrupted} from the uninterrupted run"
        )));
    }
    let bill = cluster.json(&["bill", lease]).await?;
    let total = bill["total_micros"]
        .as_u64()
        .ok_or_else(|| check_failed("the bill has no total".into()))?;
    let double_runs = double_runs(&events);
    if double_runs > 0 {
        return Err(check_failed(format!(
            "{double_runs} attempts overlap an earlier one that had not ended or been lost"
        )));
    }
    Ok(Summary {
        failover_s,
        double_runs,
        resumed_step,
        repeated_steps,
        final_hash_equal: true,
        bill_total_micros: total,
    })
}

/// Checks that the job repeated no protected step. Returns the step that it resumed from, and how many it repeated.
///
/// The checkpoint interval does not bound the loss: the job keeps training while its newest checkpoint is replicated.
fn check_resume(lines: &[String], protected: u64, committed: Option<u64>) -> Result<(u64, u64), String> {
    let Some(resumed) = number(lines, "resumed step=") else {
        return Err("the workload did not resume from a checkpoint".to_owned());
    };
    if resumed < protected {
        return Err(format!(
            "resumed from step {resumed}, but step {protected} was reported as protected"
        ));
    }
    if committed != Some(resumed) {
        return Err(format!(
            "resumed from step {resumed}, the last committed one is {committed:?}"
        ));
    }
    let before = lines.iter().take_while(|line| !line.starts_with("resumed step="));
    let reached = before.filter_map(|line| step_of(line)).max().unwrap_or(resumed);
    Ok((resumed, reached.saturating_sub(resumed)))
}

/// Counts starts of a later epoch while an earlier one had neither ended nor been lost.
pub(crate) fn double_runs(events: &[Value]) -> u64 {
    let (mut running, mut count) = (None, 0);
    for event in events {
        let epoch = event["data"]["epoch"].as_u64();
        match event["data"]["type"].as_str() {
            Some("allocation-started") => {
                count += u64::from(running.is_some() && running != epoch);
                running = epoch;
            }
            Some("allocation-exited" | "allocation-ended") if running == epoch => running = None,
            Some("lease-migrating") => running = None,
            _ => {}
        }
    }
    count
}

async fn uninterrupted_hash(program: &Path) -> Result<String, DemoError> {
    let (steps, interval) = (STEPS.to_string(), INTERVAL.to_string());
    let arguments = ["trainer", "--steps", &steps, "--interval", &interval];
    let output = tokio::process::Command::new(program).args(arguments).output().await;
    let output = output.map_err(|source| LocalError::Os {
        what: "run the trainer".to_owned(),
        source,
    })?;
    let printed = String::from_utf8_lossy(&output.stdout)
        .lines()
        .map(str::to_owned)
        .collect::<Vec<_>>();
    text(&printed, "final hash=")
        .ok_or_else(|| DemoError::Claim("the uninterrupted run printed no final hash".to_owned()))
}

async fn show(cluster: &LocalCluster, printer: &Printer, lease: &str) -> Result<(), DemoError> {
    for arguments in [vec!["why", lease], vec!["bill", lease, "--explain"]] {
        printer.print(&format!("\nholdfast {}", arguments.join(" ")));
        let output = cluster.command(&arguments).output().await;
        let output = output.map_err(|source| LocalError::Os {
            what: "run holdfast".to_owned(),
            source,
        })?;
        for line in String::from_utf8_lossy(&output.stdout).lines() {
            printer.print(&format!("  {line}"));
        }
    }
    Ok(())
}

/// Follows a lease's log in the background with `holdfast logs -f`.
struct LogTail {
    lines: Arc<Mutex<Vec<String>>>,
    task: JoinHandle<()>,
}

impl LogTail {
    fn follow(cluster: &LocalCluster, lease: &str, printer: &Printer) -> Self {
        Self::start(cluster, lease, printer, Arc::default())
    }

    fn start(cluster: &LocalCluster, lease: &str, printer: &Printer, lines: Arc<Mutex<Vec<String>>>) -> Self {
        let (printer, collected) = (*printer, lines.clone());
        let child = cluster
            .command(&["logs", lease, "-f"])
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn();
        let task = tokio::spawn(async move {
            let Ok(mut child) = child else { return };
            let Some(output) = child.stdout.take() else { return };
            let mut output = BufReader::new(output).lines();
            while let Ok(Some(line)) = output.next_line().await {
                if !line.starts_with("step=") || step_of(&line).is_some_and(|step| step % INTERVAL == 0) {
                    printer.print(&format!("  | {line}"));
                }
                if let Ok(mut collected) = collected.lock() {
                    collected.push(line);
                }
            }
        });
        Self { lines, task }
    }

    /// Reconnects through another node after the original one has failed.
    fn reconnect(self, cluster: &LocalCluster, lease: &str, printer: &Printer) -> Self {
        self.task.abort();
        Self::start(cluster, lease, printer, self.lines.clone())
    }

    /// Returns the collected lines. If the final hash is missing, appends the finished lease's log.
    async fn end(mut self, cluster: &LocalCluster, lease: &str) -> Vec<String> {
        // The stream should close when the lease ends. The timeout covers a node that leaves it open.
        let _ = tokio::time::timeout(Duration::from_secs(5), &mut self.task).await;
        self.task.abort();
        let mut lines = self.lines.lock().map(|lines| lines.clone()).unwrap_or_default();
        if text(&lines, "final hash=").is_none()
            && let Ok(output) = cluster.command(&["logs", lease]).output().await
        {
            lines.extend(String::from_utf8_lossy(&output.stdout).lines().map(str::to_owned));
        }
        lines
    }
}

/// Filters events by type.
pub(crate) fn of_type<'a>(events: &'a [Value], kind: &'a str) -> impl Iterator<Item = &'a Value> {
    events.iter().filter(move |event| event["data"]["type"] == kind)
}

fn is_second_placement(event: &Value) -> bool {
    event["data"]["type"] == "placement-committed" && event["data"]["epoch"].as_u64() > Some(1)
}

fn text(lines: &[String], key: &str) -> Option<String> {
    lines
        .iter()
        .rev()
        .find_map(|line| line.strip_prefix(key))
        .map(|rest| rest.trim().to_owned())
}

fn number(lines: &[String], key: &str) -> Option<u64> {
    text(lines, key)?.parse().ok()
}

fn step_of(line: &str) -> Option<u64> {
    line.strip_prefix("step=")?.split(' ').next()?.parse().ok()
}

fn seconds(ms: u64) -> String {
    format!("{}.{:01} s", ms / 1000, ms % 1000 / 100)
}

#[cfg(test)]
mod tests {
    use super::check_resume;

    #[test]
    fn only_unprotected_steps_may_be_repeated() {
        let log = ["step=155", "resumed step=100", "step=600"].map(str::to_owned);
        for (protected, committed, expected) in [
            (100, Some(100), Some((100, 55))),
            (50, Some(100), Some((100, 55))),
            (150, Some(100), None),
            (100, Some(150), None),
            (100, None, None),
        ] {
            let checked = check_resume(&log, protected, committed);
            assert_eq!(checked.ok(), expected, "{protected}, {committed:?}");
        }
        assert!(check_resume(&log[..1], 100, Some(100)).is_err());
    }
}
