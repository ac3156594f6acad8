//! End-to-end tests that drive real node processes on loopback through the CLI.
//!
//! Waits poll the cluster for a condition, with a generous timeout.

mod doctor;
mod example;
mod jobs;
mod join;
mod leaders;
mod lists;
mod nvml;
mod output;
mod placement;
mod rejoin;
mod single_node;
mod streams;
mod telemetry;
mod user_input;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::{Output, Stdio};
use std::time::Duration;

use holdfast_tools::local::{LocalCluster, LocalSpec};
use serde_json::Value;

use crate::{all_cluster_slots, cluster_slot, lease_supervisors};

const TIMEOUT: Duration = Duration::from_secs(90);

fn program() -> &'static Path {
    Path::new(env!("CARGO_BIN_EXE_holdfast"))
}

async fn cluster(nodes: usize) -> LocalCluster {
    configured(nodes, None).await
}

/// Starts a cluster of up to three nodes with an optional configuration file, and waits until it is ready.
async fn configured(nodes: usize, config: Option<&Path>) -> LocalCluster {
    let mut all = [
        LocalSpec::new("a1", "a", "2xa100"),
        LocalSpec::new("b1", "b", "2xh100"),
        LocalSpec::new("c1", "c", "2xrtx4090"),
    ];
    all.iter_mut().for_each(|spec| spec.config = config.map(Path::to_owned));
    let cluster = LocalCluster::start(program(), &all[..nodes]).await.unwrap();
    // Two voters would tolerate no failure, so the second node stays a learner.
    let voters = if nodes == 2 { 1 } else { nodes };
    until(&cluster, &["nodes"], |list| {
        let list = list["nodes"].as_array()?;
        let count = |key: &str, value: Value| list.iter().filter(|node| node[key] == value).count();
        let schedulable = count("devices_free", 2.into()) == nodes;
        (schedulable && count("status", "ready".into()) == nodes && count("voter", true.into()) == voters).then_some(())
    })
    .await;
    cluster
}

/// Repeats a command until `found` returns `Some` for its JSON output.
async fn until<T>(cluster: &LocalCluster, arguments: &[&str], found: impl Fn(&Value) -> Option<T>) -> T {
    let last = std::cell::RefCell::new(String::new());
    let poll = async {
        loop {
            match cluster.json(arguments).await {
                Ok(response) => match found(&response) {
                    Some(value) => return value,
                    None => *last.borrow_mut() = response.to_string(),
                },
                Err(error) => *last.borrow_mut() = error.to_string(),
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    match tokio::time::timeout(TIMEOUT, poll).await {
        Ok(value) => value,
        Err(_) => panic!(
            "timed out polling `{}`; last response: {}",
            arguments.join(" "),
            last.borrow()
        ),
    }
}

async fn eventually(what: &str, condition: impl AsyncFn() -> bool) {
    let polling = async {
        while !condition().await {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, polling).await.expect(what);
}

/// Polls, because a supervisor may still be running after the daemon has read its exit record and ended the lease.
async fn wait_for_no_supervisors(cluster: &LocalCluster) {
    let is_idle = |node| lease_supervisors(cluster, node).is_empty();
    eventually("leaked supervisors", async || (0..cluster.nodes().len()).all(is_idle)).await;
}

async fn run(cluster: &LocalCluster, arguments: &[&str]) -> Output {
    cluster
        .command(arguments)
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .output()
        .await
        .unwrap()
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

async fn lease(cluster: &LocalCluster, shape: &str, workload: &[&str]) -> String {
    let mut arguments = vec!["lease", shape, "--for", "10m", "--yes", "--detach", "--"];
    arguments.extend(workload);
    cluster.json(&arguments).await.unwrap()["lease"]
        .as_str()
        .unwrap()
        .to_owned()
}

async fn status(cluster: &LocalCluster, lease: &str, wanted: &str) -> Value {
    until(cluster, &["show", lease], |shown| {
        (shown["status"] == wanted).then(|| shown.clone())
    })
    .await
}

async fn leader(cluster: &LocalCluster) -> usize {
    let id = until(cluster, &["cluster", "status"], |status| {
        status["leader"].as_str().map(str::to_owned)
    })
    .await;
    cluster.index_of(&id).unwrap()
}

#[tokio::test]
async fn an_attached_lease_prints_its_log_and_exits_with_the_workloads_code() {
    let _slot = cluster_slot().await;
    let cluster = cluster(1).await;
    let arguments = [
        "lease",
        "1xa100",
        "--for",
        "2m",
        "--yes",
        "--",
        "sh",
        "-c",
        "echo out; echo devices=$CUDA_VISIBLE_DEVICES; exit 7",
    ];
    let output = run(&cluster, &arguments).await;
    assert_eq!(output.status.code(), Some(7), "{}", text(&output.stderr));
    let printed = text(&output.stdout);
    assert!(
        printed.contains("out\n") && printed.contains("devices=GPU-"),
        "{printed}"
    );
}

#[tokio::test]
async fn infeasible_requests_and_unrunnable_commands_are_explained() {
    let _slot = cluster_slot().await;
    let cluster = cluster(1).await;
    for (shape, expected) in [("1xh900", "a100"), ("64xa100", "2"), ("0xa100", "1")] {
        let args = ["lease", shape, "--for", "1h", "--yes", "--detach", "--", "true"];
        let output = run(&cluster, &args).await;
        let code = if shape.starts_with('0') { 64 } else { 65 };
        assert_eq!(output.status.code(), Some(code), "{shape}");
        assert!(
            text(&output.stderr).contains(expected),
            "{shape}: {}",
            text(&output.stderr)
        );
    }
    let missing = lease(&cluster, "1xa100", &["no-such-program-anywhere"]).await;
    let shown = status(&cluster, &missing, "ended").await;
    assert_eq!(shown["end_reason"], "failed");
    assert_eq!(shown["exit_code"], 127);
    let log = text(&run(&cluster, &["logs", &missing]).await.stdout);
    assert!(log.contains("command not found: no-such-program-anywhere"), "{log}");
    // Repeated user errors must not cordon the node.
    for _ in 0..4 {
        let not_executable = lease(&cluster, "1xa100", &["/etc/passwd"]).await;
        let shown = status(&cluster, &not_executable, "ended").await;
        assert_eq!(
            (&shown["end_reason"], &shown["exit_code"]),
            (&"failed".into(), &126.into())
        );
    }
    let nodes = cluster.json(&["nodes"]).await.unwrap();
    assert_eq!(
        (&nodes["nodes"][0]["cordoned"], &nodes["nodes"][0]["devices_free"]),
        (&Value::Null, &2.into())
    );
}

#[tokio::test]
async fn an_expired_or_capped_workload_is_not_restarted() {
    let _slot = cluster_slot().await;
    let cluster = cluster(1).await;
    for (bound, reason) in [
        (["--for", "2s", "--cap", "9"], "expired"),
        (["--for", "1h", "--cap", "0.001"], "capped"),
    ] {
        let args = [
            &["lease", "1xa100"],
            &bound[..],
            &["--yes", "--detach", "--", "sleep", "99"],
        ]
        .concat();
        let leased = cluster.json(&args).await.unwrap();
        let lease = leased["lease"].as_str().unwrap();
        assert_eq!(status(&cluster, lease, "ended").await["end_reason"], reason);
        let history = text(&run(&cluster, &["why", lease]).await.stdout);
        assert!(
            history.contains("starting attempt 1") && !history.contains("attempt 1 ended"),
            "{history}"
        );
    }
}

/// Workloads freeze while there is no leader, and tenants must not pay for that time.
#[tokio::test]
async fn frozen_time_without_a_leader_is_not_billed() {
    let _slot = cluster_slot().await;
    let mut cluster = cluster(1).await;
    let lease = lease(&cluster, "1xa100", &["sleep", "600"]).await;
    let has_run_for = |min_ms| {
        move |bill: &Value| {
            let from = bill["open"]["from_ms"].as_u64()?;
            (bill["as_of_ms"].as_u64()? >= from + min_ms).then_some(())
        }
    };
    until(&cluster, &["bill", &lease], has_run_for(6_000)).await;
    cluster.kill_daemon(0).await;
    // This is the outage whose duration the bill must show.
    tokio::time::sleep(Duration::from_secs(7)).await;
    cluster.restart(0).await.unwrap();
    cluster.json(&["release", &lease]).await.unwrap();
    status(&cluster, &lease, "ended").await;
    let bill = cluster.json(&["bill", &lease]).await.unwrap();
    let sum = |meter: &str, key: &str| -> u64 {
        let lines = bill["lines"].as_array().unwrap().iter();
        let own = lines.filter(|line| line["meter"] == meter);
        own.map(|line| line[key].as_u64().unwrap()).sum()
    };
    let length = |meter: &str| sum(meter, "until_ms") - sum(meter, "from_ms");
    let (span, unpaid) = (length("device-time"), sum("device-time", "unpaid_ms"));
    assert!(unpaid >= 7_000 && span - unpaid >= 3_000, "{bill}");
    // The workload kept running, and is billed, until the four-second node lease expired.
    assert!(length("reported-time") + 2_500 <= unpaid, "{bill}");
}

#[tokio::test]
async fn a_short_workload_reports_its_start_before_its_exit() {
    let _slot = cluster_slot().await;
    let cluster = cluster(1).await;
    let mut leases = Vec::new();
    for _ in 0..15 {
        leases.push(lease(&cluster, "1xa100", &["true"]).await);
    }
    for lease in &leases {
        status(&cluster, lease, "ended").await;
        let events = cluster
            .json(&["events", "--after", "0", "--lease", lease])
            .await
            .unwrap();
        let kinds: Vec<&str> = events
            .as_array()
            .unwrap()
            .iter()
            .map(|event| event["type"].as_str().unwrap())
            .collect();
        let position = |kind: &str| kinds.iter().position(|other| *other == format!("holdfast.{kind}"));
        let lifecycle = [
            "allocation-started",
            "lease-activated",
            "allocation-exited",
            "lease-ended",
        ]
        .map(position);
        assert!(
            lifecycle.iter().all(Option::is_some) && lifecycle.is_sorted(),
            "{lease}: {kinds:?}"
        );
    }
}

#[tokio::test]
async fn each_workload_gets_its_committed_devices_exclusively() {
    let _slot = cluster_slot().await;
    let cluster = cluster(1).await;
    let workload = ["sh", "-c", "echo $CUDA_VISIBLE_DEVICES; sleep 600"];
    let first = lease(&cluster, "1xa100", &workload).await;
    status(&cluster, &first, "active").await;
    // An unrelated update must not free the first lease's device.
    run(&cluster, &["renew", &first, "--for", "1h"]).await;
    let second = lease(&cluster, "1xa100", &workload).await;
    let mut device_ids = Vec::new();
    for lease in [&first, &second] {
        let shown = status(&cluster, lease, "active").await;
        let device_id = shown["members"][0]["devices"][0].as_str().unwrap().to_owned();
        let printed = async {
            loop {
                let printed = text(&run(&cluster, &["logs", lease]).await.stdout);
                if printed.ends_with('\n') {
                    return printed.trim().to_owned();
                }
            }
        };
        let printed = tokio::time::timeout(TIMEOUT, printed).await.unwrap();
        assert_eq!(printed, device_id);
        let gpus = cluster.json(&["gpus"]).await.unwrap();
        let held = gpus["gpus"]
            .as_array()
            .unwrap()
            .iter()
            .find(|gpu| gpu["id"] == device_id.as_str())
            .unwrap();
        assert_eq!(held["lease"], lease.as_str(), "{gpus}");
        device_ids.push(device_id);
    }
    assert_ne!(device_ids[0], device_ids[1]);
}

/// Guards against running a lease that was cancelled after a leader change, and against treating finished workloads as
/// live after a restart.
#[tokio::test]
async fn a_lease_cancelled_after_failover_never_runs_and_restarts_leak_no_devices() {
    let _slot = cluster_slot().await;
    let mut cluster = cluster(3).await;
    let done = cluster.path().join("done");
    let script = format!("while [ ! -e {} ]; do sleep 0.05; done", done.display());
    let running = lease(&cluster, "2xh100", &["sh", "-c", &script]).await;
    status(&cluster, &running, "active").await;
    let queued = lease(&cluster, "2xh100", &["true"]).await;
    let old = leader(&cluster).await;
    cluster.kill_daemon(old).await;
    // Retry until a new leader is elected.
    let released = async { while !run(&cluster, &["release", &queued]).await.status.success() {} };
    tokio::time::timeout(TIMEOUT, released).await.unwrap();
    status(&cluster, &queued, "ended").await;
    cluster.restart(old).await.unwrap();
    std::fs::write(&done, "").unwrap();
    let ended = status(&cluster, &running, "ended").await;
    assert_eq!(ended["end_reason"], "completed", "{ended}");
    let failed = lease(&cluster, "1xany", &["false"]).await;
    status(&cluster, &failed, "ended").await;

    let free = |list: &Value| {
        let nodes = list["nodes"].as_array()?;
        let ready = nodes.iter().all(|node| node["status"] == "ready");
        ready.then(|| {
            nodes
                .iter()
                .map(|node| node["devices_free"].as_u64().unwrap_or(0))
                .sum::<u64>()
        })
    };
    let all_free = |list: &Value| free(list).filter(|free| *free == 6);
    until(&cluster, &["nodes"], all_free).await;
    let before = cluster.json(&["leases", "--ended"]).await.unwrap();
    for node in 0..3 {
        cluster.kill_daemon(node).await;
    }
    for node in 0..3 {
        cluster.restart(node).await.unwrap();
    }
    until(&cluster, &["nodes"], all_free).await;
    assert_eq!(cluster.json(&["leases", "--ended"]).await.unwrap(), before);
    let events = cluster
        .json(&["events", "--after", "0", "--lease", &queued])
        .await
        .unwrap();
    assert!(!events.to_string().contains("placement-committed"), "{events}");
}

/// The error must show whether the token is foreign, expired, mistyped or used.
#[tokio::test]
async fn each_kind_of_invalid_join_token_has_its_own_error() {
    let _slot = cluster_slot().await;
    let mut cluster = cluster(2).await;
    let other = LocalCluster::start(program(), &[LocalSpec::new("x1", "x", "1xt4")])
        .await
        .unwrap();
    let token = |created: Value| created["token"].as_str().unwrap().to_owned();
    let foreign = token(other.json(&["token", "create"]).await.unwrap());
    let good = token(cluster.json(&["token", "create"]).await.unwrap());
    let expired = token(cluster.json(&["token", "create", "--for", "1s"]).await.unwrap());
    // Cluster time advances only with log entries, so write one.
    until(&cluster, &["note", "clock", "ticks"], |_| Some(())).await;
    let mut errors = Vec::new();
    let mut mistyped = good.clone();
    mistyped.pop();
    // The second node is a learner and cannot sign certificates; machines join through it all the same.
    let learner = &cluster.json(&["nodes"]).await.unwrap()["nodes"][1];
    assert_eq!((&learner["label"], &learner["voter"]), (&"b1".into(), &false.into()));
    let new = LocalSpec::new("c1", "c", "1xt4");
    cluster.add_through(&new, Some(1)).await.unwrap();
    let used = cluster.last_token().to_owned();
    tokio::time::sleep(Duration::from_millis(1100)).await;
    for (name, wrong, through) in [
        ("foreign", foreign, 0),
        ("expired", expired, 0),
        ("mistyped", mistyped, 0),
        ("used", used, 1),
    ] {
        let address = cluster.nodes()[through].address.clone();
        let data = cluster.path().join(format!("joiner-{name}"));
        let data = data.to_string_lossy();
        let arguments = [
            "join",
            &address,
            "--token",
            &wrong,
            "--data",
            &data,
            "--bind",
            "127.0.0.1",
            "--port",
            "0",
            "--lease-port",
            "0",
            "--bulk-port",
            "0",
            "--simulate",
            "1xt4",
        ];
        let output = run(&cluster, &arguments).await;
        let code = if name == "mistyped" { 64 } else { 65 };
        assert_eq!(output.status.code(), Some(code), "{name}");
        let error = text(&output.stderr);
        assert!(
            error.contains("holdfast token create") || error.contains("join command"),
            "{name}: {error}"
        );
        if name == "expired" {
            assert!(error.contains("expired at 20") && error.contains("s ago"), "{error}");
        }
        errors.push(error);
    }
    errors.sort();
    errors.dedup();
    assert_eq!(errors.len(), 4, "{errors:#?}");
}

#[tokio::test]
async fn writes_resume_after_the_leader_is_killed_and_none_are_lost() {
    let _slot = cluster_slot().await;
    let mut cluster = cluster(3).await;
    let before = lease(&cluster, "1xany", &["sleep", "600"]).await;
    let leader = leader(&cluster).await;
    cluster.kill_daemon(leader).await;
    let after = until(
        &cluster,
        &["lease", "1xany", "--for", "10m", "--yes", "--detach", "--", "true"],
        |response| response["lease"].as_str().map(str::to_owned),
    )
    .await;
    let listed = until(&cluster, &["leases"], |list| Some(list.to_string())).await;
    assert!(listed.contains(&before), "{listed}");
    let shown = cluster.json(&["show", &after]).await.unwrap();
    assert_eq!(shown["id"], after.as_str());
}

#[tokio::test]
async fn a_workload_keeps_its_attempt_when_every_daemon_restarts() {
    let _slot = cluster_slot().await;
    let mut cluster = cluster(3).await;
    // Use the node that restarts first. On a loaded machine, the last one may be declared lost before it returns.
    let lease = lease(&cluster, "1xa100", &["sleep", "600"]).await;
    status(&cluster, &lease, "active").await;
    for node in 0..3 {
        cluster.kill_daemon(node).await;
    }
    for node in 0..3 {
        cluster.restart(node).await.unwrap();
    }
    let shown = status(&cluster, &lease, "active").await;
    assert_eq!(
        (&shown["epoch"], &shown["attempt"]),
        (&Value::from(1), &Value::from(1)),
        "{shown}"
    );
    run(&cluster, &["release", &lease]).await;
    let ended = status(&cluster, &lease, "ended").await;
    assert_eq!(ended["end_reason"], "released");
    wait_for_no_supervisors(&cluster).await;
}

#[tokio::test]
async fn releasing_a_lease_kills_all_its_processes() {
    let _slot = cluster_slot().await;
    let cluster = cluster(1).await;
    let marker = cluster.path().join("grandchild");
    let script = format!(
        "setsid sh -c 'trap \"\" TERM; echo $$ > {}; while :; do sleep 1; done' & wait",
        marker.display()
    );
    // The grandchild ignores SIGTERM, so it lasts for the whole grace period.
    let words = "lease 1xa100 --for 10m --grace 1s --yes --detach -- sh -c".split(' ');
    let leased = cluster.json(&words.chain([&*script]).collect::<Vec<_>>()).await;
    let lease = leased.unwrap()["lease"].as_str().unwrap().to_owned();
    until(&cluster, &["show", &lease], |_| marker.exists().then_some(())).await;
    run(&cluster, &["release", &lease]).await;
    status(&cluster, &lease, "ended").await;
    assert!(!any_process_mentions(&marker), "the workload outlived its lease");
    wait_for_no_supervisors(&cluster).await;
    let gpus = cluster.json(&["gpus"]).await.unwrap();
    assert!(
        gpus["gpus"]
            .as_array()
            .unwrap()
            .iter()
            .all(|gpu| gpu["lease"].is_null()),
        "{gpus}"
    );
}

/// If only the leader served events, they would be unavailable during an election.
#[tokio::test]
async fn a_node_without_a_leader_serves_committed_events_with_a_staleness_warning() {
    let _slot = cluster_slot().await;
    let mut cluster = cluster(3).await;
    let lease = lease(&cluster, "1xany", &["true"]).await;
    status(&cluster, &lease, "ended").await;
    // The other two nodes form a quorum, so the survivor may lag.
    let on_survivor = ["show", &lease, "--address", &cluster.nodes()[2].address];
    until(&cluster, &on_survivor, |shown| {
        (shown["status"] == "ended").then_some(())
    })
    .await;
    cluster.kill_daemon(0).await;
    cluster.kill_daemon(1).await;
    let events = until(&cluster, &["events", "--after", "0", "--lease", &lease], |page| {
        page.as_array().filter(|events| !events.is_empty()).map(Vec::len)
    })
    .await;
    assert!(events > 0);
    let listed = run(&cluster, &["events"]).await;
    let report = text(&listed.stderr);
    assert!(
        listed.status.success() && report.contains("newer events may be missing"),
        "{report}"
    );
    let write = run(&cluster, &["note", "without", "a leader", "--json"]).await;
    assert_eq!(
        write.status.code(),
        Some(75),
        "a minority acknowledged or rejected a write"
    );
    let report: Value = serde_json::from_slice(&write.stdout).unwrap();
    assert_eq!(report["error"]["code"], "outcome-unknown");
    let stale = cluster.json(&["cluster", "status", "--stale"]).await.unwrap();
    assert!(stale["applied"].as_u64() > Some(0), "{stale}");
    let fresh = run(&cluster, &["nodes", "--json"]).await;
    assert_eq!(fresh.status.code(), Some(69), "{}", text(&fresh.stdout));
    let report: Value = serde_json::from_slice(&fresh.stdout).unwrap();
    assert_eq!(report["error"]["code"], "not-fresh", "{report}");
    // Only `logs -f` waits for quorum to return.
    let logs = run(&cluster, &["logs", &lease, "--json"]).await;
    assert_eq!(logs.status.code(), Some(69), "{}", text(&logs.stdout));
    // The last known leader and the other stopped node must be shown as unreachable.
    until(&cluster, &["cluster", "status", "--stale"], |status| {
        (status["leader_heard_ms_ago"].as_u64() > Some(2_000)).then_some(())
    })
    .await;
    let shown = text(&run(&cluster, &["cluster", "status", "--stale"]).await.stdout);
    for expected in ["none reachable", "a1 unreachable", "b1 unreachable", "c1 reachable"] {
        assert!(shown.contains(expected), "{expected}: {shown}");
    }
}

#[tokio::test]
async fn the_demo_passes_its_checks_and_cleans_up() {
    let _slots = all_cluster_slots().await;
    let leaks = LeakCheck::new();
    let output = leaks.demo().output().await.unwrap();
    let last = text(&output.stdout).lines().last().unwrap_or_default().to_owned();
    assert!(output.status.success(), "{last}\n{}", text(&output.stderr));
    let summary: Value = serde_json::from_str(&last).unwrap();
    assert_eq!(
        (&summary["ok"], &summary["double_runs"], &summary["final_hash_equal"]),
        (&true.into(), &0.into(), &true.into())
    );
    assert!(summary["failover_s"].as_f64().unwrap() > 0.0 && summary["bill_total_micros"].as_u64().unwrap() > 0);
    assert_eq!(summary["workspace_file_equal"], true);
    leaks.assert_none().await;
}

#[tokio::test]
async fn the_demo_interrupted_at_any_moment_leaves_nothing_behind() {
    let _slots = all_cluster_slots().await;
    let mut seed = u64::from(std::process::id());
    for _ in 0..10 {
        seed = seed
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        let leaks = LeakCheck::new();
        let mut command = leaks.demo();
        let mut child = command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
        // Interrupt at a random time, taken from the high bits of a linear congruential generator.
        tokio::time::sleep(Duration::from_millis((seed >> 33) % 8_000)).await;
        let pid = rustix::process::Pid::from_raw(i32::try_from(child.id().unwrap()).unwrap()).unwrap();
        rustix::process::kill_process(pid, rustix::process::Signal::INT).unwrap();
        tokio::time::timeout(TIMEOUT, child.wait()).await.unwrap().unwrap();
        leaks.assert_none().await;
    }
}

#[holdfast_test_macros::needs_data]
#[tokio::test]
async fn a_real_trace_runs_to_completion() {
    let pods = holdfast_base::testing::data_path("openb/openb_pod_list_default.csv");
    let _slot = cluster_slot().await;
    let mut command = tokio::process::Command::new(program());
    let output = command
        .arg("demo")
        .arg("--trace")
        .arg(&pods)
        .args(["--count", "300", "--json"])
        .output()
        .await
        .unwrap();
    let last = text(&output.stdout).lines().last().unwrap_or_default().to_owned();
    assert!(output.status.success(), "{last}\n{}", text(&output.stderr));
    let summary: Value = serde_json::from_str(&last).unwrap();
    assert_eq!((&summary["leases"], &summary["completed"]), (&300.into(), &300.into()));
}

/// Detects files, processes, mounts and cgroups that a demo leaks. The demo gets its own `TMPDIR`, whose path
/// identifies all but its cgroups. Hold every cluster slot, or a cgroup that another test leaves counts as the demo's.
struct LeakCheck {
    scratch: tempfile::TempDir,
    groups: BTreeSet<String>,
}

impl LeakCheck {
    fn new() -> Self {
        let scratch = tempfile::Builder::new().prefix("hf").tempdir().unwrap();
        Self {
            scratch,
            groups: groups(),
        }
    }

    fn demo(&self) -> tokio::process::Command {
        let mut command = tokio::process::Command::new(program());
        command.args(["demo", "--json"]).env("TMPDIR", self.scratch.path());
        command
    }

    async fn assert_none(&self) {
        let marker = self.scratch.path().to_string_lossy().into_owned();
        assert_eq!(names(self.scratch.path()), BTreeSet::new());
        eventually("leaked processes", async || !any_process_mentions(self.scratch.path())).await;
        let left: Vec<String> = mounts().into_iter().filter(|mount| mount.contains(&marker)).collect();
        assert_eq!(left, Vec::<String>::new());
        // A new, empty cgroup is either our leak or belongs to a cluster that is starting or stopping, so wait for it
        // to clear.
        let empty = |group: &String| !has_processes(&Path::new(GROUPS).join(group));
        let deadline = tokio::time::Instant::now() + TIMEOUT;
        while groups().difference(&self.groups).any(empty) {
            assert!(tokio::time::Instant::now() < deadline, "leaked cgroups");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
}

/// Whether a process has the path in its arguments or environment.
fn any_process_mentions(path: &Path) -> bool {
    let marker = path.as_os_str().as_encoded_bytes();
    names(Path::new("/proc")).iter().any(|pid| {
        ["cmdline", "environ"].iter().any(|file| {
            let bytes = std::fs::read(format!("/proc/{pid}/{file}")).unwrap_or_default();
            bytes.windows(marker.len()).any(|part| part == marker)
        })
    })
}

/// The cgroup v1 freezer hierarchy.
const GROUPS: &str = "/sys/fs/cgroup/freezer";

fn names(dir: &Path) -> BTreeSet<String> {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    entries
        .map(|entry| entry.file_name().to_string_lossy().into_owned())
        .collect()
}

fn groups() -> BTreeSet<String> {
    let mut groups = names(Path::new(GROUPS));
    groups.retain(|name| name.starts_with("holdfast-"));
    groups
}

fn mounts() -> BTreeSet<String> {
    let text = std::fs::read_to_string("/proc/self/mounts").unwrap_or_default();
    text.lines().map(str::to_owned).collect()
}

fn has_processes(group: &Path) -> bool {
    let own = std::fs::read_to_string(group.join("cgroup.procs")).unwrap_or_default();
    let below = || std::fs::read_dir(group).into_iter().flatten().flatten();
    !own.is_empty() || below().any(|entry| entry.path().is_dir() && has_processes(&entry.path()))
}
