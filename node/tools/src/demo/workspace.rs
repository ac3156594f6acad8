//! The demo's workspace: it is stopped before its node is lost, and starts again in another zone.

use std::time::Duration;

use holdfast_base::env::{Clock, OsClock};

use super::{DemoError, Printer};
use crate::local::{LocalCluster, LocalError};

const NOTE: &str = "continue tomorrow";
const TIMEOUT: Duration = Duration::from_secs(60);

/// Creates the workspace, writes a file in it and stops it. Returns the name of its node.
pub(super) async fn write_and_stop(cluster: &LocalCluster, printer: &Printer) -> Result<String, DemoError> {
    printer.print("");
    // The job prefers this model too, so both run on the node that will fail.
    run(cluster, printer, &["workspace", "create", "dev", "1xh100", "--yes"]).await?;
    let node = locate(cluster, printer).await?;
    let script = format!("echo {NOTE} >notes.txt");
    run(cluster, printer, &["exec", "dev", "--", "sh", "-c", &script]).await?;
    run(cluster, printer, &["workspace", "stop", "dev"]).await?;
    printer.print("  GPU billing has ended, and its files are replicated to another zone");
    Ok(node)
}

/// Starts the workspace on other GPUs and checks its file. Returns the seconds that the start took.
pub(super) async fn start_and_read(cluster: &LocalCluster, printer: &Printer, lost: &str) -> Result<f64, DemoError> {
    printer.print(&format!("\nThe stopped workspace was on node {lost} too."));
    let began = OsClock.boot_ms();
    run(cluster, printer, &["workspace", "start", "dev", "8xa100", "--yes"]).await?;
    let start_s = (OsClock.boot_ms() - began) as f64 / 1000.0;
    locate(cluster, printer).await?;
    let found = run(cluster, printer, &["exec", "dev", "--", "cat", "notes.txt"]).await?;
    if found.strip_suffix('\n') != Some(NOTE) {
        return Err(DemoError::Claim(format!(
            "the workspace's file holds {found:?}, expected {NOTE:?}"
        )));
    }
    printer.print(&format!("  | {NOTE}"));
    Ok(start_s)
}

/// Prints where the workspace runs, and returns the name of that node.
async fn locate(cluster: &LocalCluster, printer: &Printer) -> Result<String, DemoError> {
    let shown = cluster.json(&["show", "dev"]).await?;
    let [node, zone] = ["label", "zone"].map(|key| shown["members"][0][key].as_str().unwrap_or_default());
    printer.print(&format!("  running on node {node} in zone {zone}"));
    Ok(node.to_owned())
}

/// Prints a command, runs it, and returns its output.
async fn run(cluster: &LocalCluster, printer: &Printer, arguments: &[&str]) -> Result<String, DemoError> {
    let quoted = |word: &&str| match word.contains(' ') {
        true => format!("'{word}'"),
        false => (*word).to_owned(),
    };
    let command = Vec::from_iter(arguments.iter().map(quoted)).join(" ");
    printer.print(&format!("holdfast {command}"));
    let timed_out = |_| DemoError::Late {
        what: format!("holdfast {command}"),
        within: TIMEOUT,
    };
    let output = tokio::time::timeout(TIMEOUT, cluster.command(arguments).output()).await;
    let output = output.map_err(timed_out)?.map_err(|source| LocalError::Os {
        what: "run holdfast".to_owned(),
        source,
    })?;
    if !output.status.success() {
        let (code, text) = (
            output.status.to_string(),
            String::from_utf8_lossy(&output.stderr).into_owned(),
        );
        return Err(LocalError::Command { command, code, text }.into());
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}
