//! `holdfast demo --keep`: a local cluster with tenants and a steady mix of jobs, and its web console.

use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::Child;

use super::scenario::of_type;
use super::{DemoError, Printer, events_of, poll_until, ready};
use crate::local::{LocalCluster, LocalError, LocalSpec};
use crate::output::print_line;

/// Label, zone and simulated GPUs.
const NODES: [[&str; 3]; 3] = [
    ["a1", "a", "8xh100"],
    ["b1", "b", "8xa100,4xl4"],
    ["c1", "c", "8xrtx4090,4xa100"],
];
/// The node that fails once.
const FAILING: usize = 2;
const TIMEOUT: Duration = Duration::from_secs(60);
const ARRIVAL_INTERVAL: Duration = Duration::from_secs(20);

/// Tenants are trusted, so that their jobs need no container runtime.
const SETUP: [&str; 8] = [
    "tenant set research --trusted --devices 24",
    "tenant set vision --trusted --devices 12",
    "tenant set speech --trusted --devices 8",
    "credit add research 5000 --reference demo-1",
    "credit add vision 1200 --reference demo-2",
    "credit add speech 300 --reference demo-3",
    "budget set vision 2000",
    "price set rtx4090 0.25 --plan spot",
];

/// Prints a line every two seconds for `$1` steps, then exits with `$2`.
const SCRIPT: &str =
    r#"for i in $(seq "$1"); do echo "step $i/$1 loss 0.$((100 + 8000 / (i + 9)))"; sleep 2; done; exit "$2""#;
const SCRIPT_FILE: &str = "job.sh";

/// A job: the arguments of `holdfast lease create`, its steps and its exit code.
type Job<'a> = (&'a str, u32, u8);

/// The initial jobs. The last one queues behind the first.
const FIRST_JOBS: [Job; 6] = [
    ("6xh100 --tenant research --name llm-pretrain --for 24h", 43_000, 0),
    (
        "4xa100 --tenant vision --name diffusion-train --zone b --for 24h",
        43_000,
        0,
    ),
    ("1xl4 --tenant speech --name asr-serving --for 24h", 43_000, 0),
    ("1xl4 --tenant speech --name smoke-test --for 10m", 1, 0),
    ("1xa100 --tenant vision --name bad-config --zone b --for 10m", 1, 1),
    ("8xh100 --tenant research --name llm-long-context --for 4h", 3_000, 0),
];

/// Jobs submitted round-robin. Each ends before it is submitted again.
const ARRIVALS: [Job; 6] = [
    ("4xrtx4090 --tenant vision --name render --spot", 50, 0),
    ("2xa100 --tenant research --name lora-sweep", 45, 0),
    ("2xl4 --tenant speech --name transcribe", 35, 0),
    ("2xrtx4090 --tenant speech --name tts-finetune", 50, 0),
    ("1xa100:50% --tenant research --name notebook", 40, 0),
    ("2xa100 --tenant vision --name evaluate", 30, 0),
];

/// Runs until it is dropped, or until the console's proxy exits.
pub(super) async fn run(program: &Path, printer: &Printer) -> Result<(), DemoError> {
    printer.print("Starting three local nodes in three zones, with simulated GPUs.");
    let specs = NODES.map(|[label, zone, gpus]| LocalSpec::new(label, zone, gpus));
    let mut cluster = LocalCluster::start(program, &specs).await?;
    ready(&cluster).await?;
    std::fs::write(cluster.path().join(SCRIPT_FILE), SCRIPT).map_err(|source| LocalError::Os {
        what: "write the jobs' script".to_owned(),
        source,
    })?;
    for command in SETUP {
        cluster.json(&Vec::from_iter(command.split(' '))).await?;
    }
    let trainer = train(&cluster).await?;
    for job in FIRST_JOBS {
        submit(&cluster, job).await?;
    }
    let config = cluster.credentials().with_file_name("");
    let proxy = start_proxy(&cluster)?;
    tokio::select! {
        result = print_links(proxy, &config, printer) => result,
        result = keep_busy(&mut cluster, &trainer, printer) => result,
    }
}

async fn submit(cluster: &LocalCluster, (flags, steps, exit): Job<'_>) -> Result<Value, LocalError> {
    let (steps, exit) = (steps.to_string(), exit.to_string());
    let script = cluster.path().join(SCRIPT_FILE).to_string_lossy().into_owned();
    let mut arguments = vec!["lease", "--yes", "--detach"];
    arguments.extend(flags.split(' '));
    arguments.extend(["--", "sh", &script, &steps, &exit]);
    cluster.json(&arguments).await
}

/// Submits a job with checkpoints that prefers the GPUs of the failing node, and returns its lease.
async fn train(cluster: &LocalCluster) -> Result<String, LocalError> {
    let program = cluster.program().to_string_lossy();
    let flags = "lease 1x(rtx4090|a100) --tenant research --name resnet-train --for 1h --checkpoints --yes --detach --";
    let mut arguments = Vec::from_iter(flags.split(' '));
    arguments.extend([
        &program,
        "trainer",
        "--steps",
        "600",
        "--interval",
        "10",
        "--step-ms",
        "1000",
    ]);
    let accepted = cluster.json(&arguments).await?;
    Ok(accepted["lease"].as_str().unwrap_or_default().to_owned())
}

async fn keep_busy(cluster: &mut LocalCluster, trainer: &str, printer: &Printer) -> Result<(), DemoError> {
    // The user may have released the job or drained the node by now, which is no reason to stop.
    if let Err(error) = fail_over(cluster, trainer, printer).await {
        printer.print(&format!("Skipped the failover: {error}"));
    }
    for (index, (flags, steps, exit)) in ARRIVALS.into_iter().cycle().enumerate() {
        // Without a deadline, arrivals would pile up while a user holds their GPUs.
        let flags = format!("{flags} --for 30m --start-by 10m");
        if let Err(error) = submit(cluster, (&flags, steps, exit)).await {
            printer.print(&format!("Skipped a job: {error}"));
        }
        if index >= 2 {
            tokio::time::sleep(ARRIVAL_INTERVAL).await;
        }
    }
    Ok(())
}

/// Kills a node once its job has a checkpoint, and restarts it when the job runs elsewhere.
async fn fail_over(cluster: &mut LocalCluster, lease: &str, printer: &Printer) -> Result<(), DemoError> {
    let events = ["events", "--after", "0", "--lease", lease];
    let count = |page: &Value, kind| of_type(&events_of(page), kind).count();
    let saved = |page: &Value| (count(page, "checkpoint-committed") > 0).then_some(());
    poll_until(cluster, &events, "a checkpoint", TIMEOUT, saved).await?;
    cluster.kill_all(FAILING).await;
    let moved = |page: &Value| (count(page, "allocation-started") > 1).then_some(());
    let moved = poll_until(cluster, &events, "the failover", TIMEOUT, moved).await;
    cluster.restart(FAILING).await?;
    moved?;
    let label = NODES[FAILING][0];
    printer.print(&format!(
        "Killed and restarted node {label}; {lease} resumed from its checkpoint in another zone."
    ));
    Ok(())
}

fn start_proxy(cluster: &LocalCluster) -> Result<Child, LocalError> {
    // No browser is opened: as our descendant, it would be killed with the cluster.
    let mut command = cluster.command(&["--json", "console", "--no-open"]);
    // The proxy must be in our process group to read Enter from the terminal.
    command.process_group(rustix::process::getpgrp().as_raw_nonzero().get());
    let child = command.stdin(Stdio::inherit()).stdout(Stdio::piped()).spawn();
    child.map_err(|source| LocalError::Os {
        what: "run holdfast console".to_owned(),
        source,
    })
}

async fn print_links(mut proxy: Child, config: &Path, printer: &Printer) -> Result<(), DemoError> {
    let failed = |why: &str| DemoError::Claim(format!("holdfast console failed: {why}"));
    let mut lines = BufReader::new(proxy.stdout.take().ok_or_else(|| failed("no output"))?).lines();
    while let Ok(Some(line)) = lines.next_line().await {
        let printed: Value = serde_json::from_str(&line).unwrap_or_default();
        let link = printed["link"].as_str().ok_or_else(|| failed(&line))?;
        if printer.json {
            print_line(json!({ "link": link, "config": config.to_string_lossy() }));
        }
        printer.print(&format!(
            "\nConsole: {link}\nCLI:     HOLDFAST_CONFIG={} holdfast lease list\n\n\
             The link works once; press Enter for a new one. Ctrl-C stops the cluster and deletes its files.",
            config.display()
        ));
    }
    match proxy.wait().await {
        // Ctrl-C reaches the proxy too, and may end it first.
        Ok(status) if status.signal().is_some() => Ok(()),
        _ => Err(failed("it exited")),
    }
}
