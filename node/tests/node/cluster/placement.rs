//! Placement and eviction: fractional GPUs, drains, preemption and node labels.

use super::output::{gate, open};
use super::*;

/// Waits for cluster version 2, which fractional GPUs and drains require.
async fn wait_for_version_2(cluster: &LocalCluster) {
    until(cluster, &["cluster", "status"], |status| {
        (status["machine_level"].as_u64() >= Some(2)).then_some(())
    })
    .await;
}

/// Waits for the event `last`, then returns the event types of a lease or the cluster in order, each followed by its
/// epoch if it has one.
async fn event_types(cluster: &LocalCluster, lease: Option<&str>, last: &str) -> Vec<String> {
    let mut arguments = vec!["events", "--after", "0"];
    arguments.extend(lease.iter().flat_map(|lease| ["--lease", lease]));
    until(cluster, &arguments, |page| {
        let name = |event: &Value| {
            let kind = event["type"]
                .as_str()
                .unwrap()
                .trim_start_matches("holdfast.")
                .to_owned();
            match event["data"]["epoch"].as_u64() {
                Some(epoch) => format!("{kind} {epoch}"),
                None => kind,
            }
        };
        let types: Vec<String> = page.as_array()?.iter().map(name).collect();
        types.iter().any(|name| name == last).then_some(types)
    })
    .await
}

#[tokio::test]
async fn fractional_leases_share_a_gpu_pay_pro_rata_and_survive_a_restart() {
    let _slot = cluster_slot().await;
    let mut cluster = cluster(1).await;
    wait_for_version_2(&cluster).await;
    let workload = [
        "sh",
        "-c",
        "echo $HOLDFAST_GPU_SHARE $CUDA_MPS_ACTIVE_THREAD_PERCENTAGE $CUDA_VISIBLE_DEVICES; sleep 600",
    ];
    let mut leases = Vec::new();
    for shape in ["1xa100:40%", "1xa100:60%", "1xa100:12.5%"] {
        leases.push(lease(&cluster, shape, &workload).await);
    }
    let mut shown = Vec::new();
    for lease in &leases {
        shown.push(status(&cluster, lease, "active").await);
    }
    let gpu_of = |shown: &Value| shown["members"][0]["devices"][0].as_str().unwrap().to_owned();
    assert_eq!(gpu_of(&shown[0]), gpu_of(&shown[1]), "{shown:?}");
    assert_ne!(gpu_of(&shown[0]), gpu_of(&shown[2]), "{shown:?}");
    let rate = |shown: &Value| shown["micros_per_hour"].as_u64().unwrap();
    let whole = rate(&shown[0]) + rate(&shown[1]);
    assert_eq!(
        [0, 1, 2].map(|at| rate(&shown[at]) * 1000),
        [400, 600, 125].map(|milli| whole * milli)
    );
    let expected_log = format!("40 40 {}\n", gpu_of(&shown[0]));
    let printed = async { while text(&run(&cluster, &["logs", &leases[0]]).await.stdout) != expected_log {} };
    tokio::time::timeout(TIMEOUT, printed).await.unwrap();

    // Both GPUs are partly allocated, so a request for a whole one is queued.
    let queued = lease(&cluster, "1xa100", &["true"]).await;
    let reason = until(&cluster, &["show", &queued], |shown| {
        shown["waits_because"].as_str().map(str::to_owned)
    })
    .await;
    assert!(reason.contains("busy: 0 of 2 GPUs free"), "{reason}");
    cluster.kill_daemon(0).await;
    cluster.restart(0).await.unwrap();
    let parts = |list: &Value| {
        let gpus = list["gpus"].as_array()?;
        let part = |part: &Value| Some((part["lease"].as_str()?.to_owned(), part["milli"].as_u64()?));
        let parts_of = |gpu: &Value| -> Option<Vec<_>> { gpu["parts"].as_array()?.iter().map(part).collect() };
        let all: Option<Vec<_>> = gpus.iter().map(parts_of).collect();
        all.map(|all| all.concat())
    };
    let mut held = until(&cluster, &["gpus"], parts).await;
    held.sort();
    let mut expected: Vec<(String, u64)> = leases.iter().cloned().zip([400, 600, 125]).collect();
    expected.sort();
    assert_eq!(held, expected);
    assert!(run(&cluster, &["release", &leases[2]]).await.status.success());
    status(&cluster, &queued, "ended").await;
    let rejected = run(&cluster, &["lease", "2xa100:40%", "--for", "1h", "--yes", "--", "true"]).await;
    let error = text(&rejected.stderr);
    assert_eq!(rejected.status.code(), Some(64), "{error}");
    assert!(
        error.contains("at character 8: a fractional GPU requires a count of 1"),
        "{error}"
    );
}

/// A drain that completed while a workload was still stopping would let it run on two nodes at once.
#[tokio::test]
async fn a_drain_waits_for_workloads_to_exit_across_a_leader_change() {
    let _slot = cluster_slot().await;
    let mut cluster = cluster(3).await;
    wait_for_version_2(&cluster).await;
    let may_end = cluster.path().join("may-end");
    // After SIGTERM, the workload exits only once the test creates the file.
    let script = format!(
        "trap 'while [ ! -e {path} ]; do sleep 0.05; done; exit 0' TERM; while :; do sleep 0.05; done",
        path = may_end.display()
    );
    // Keep the leases off the leader, so that killing it does not make them fail over.
    let old = leader(&cluster).await;
    let (first, second) = [("h100", "rtx4090"), ("a100", "rtx4090"), ("a100", "h100")][old];
    let shape = format!("1x({first}|{second})");
    let args = [
        "lease", &shape, "--for", "10m", "--grace", "5m", "--yes", "--detach", "--", "sh", "-c", &script,
    ];
    let moved = cluster.json(&args).await.unwrap()["lease"].as_str().unwrap().to_owned();
    let active = status(&cluster, &moved, "active").await;
    let from = active["members"][0]["node"].as_str().unwrap().to_owned();
    let unaffected = lease(&cluster, &format!("1x{second}"), &["sleep", "600"]).await;
    status(&cluster, &unaffected, "active").await;

    let drain = ["node", "drain", &from, "--deadline", "1s", "-m", "fan", "--detach"];
    cluster.json(&drain).await.unwrap();
    cluster.kill_daemon(old).await;
    cluster.restart(old).await.unwrap();
    // The workload is evicted but has not exited, so the drain is incomplete.
    let events = event_types(&cluster, Some(&moved), "lease-evicted 1").await;
    assert!(!events.contains(&"allocation-ended 1".to_owned()), "{events:?}");
    let watch_args = ["node", "drain", &from, "--watch"];
    let mut watching = cluster.command(&watch_args).stdout(Stdio::piped()).spawn().unwrap();
    assert!(watching.try_wait().unwrap().is_none());
    std::fs::write(&may_end, "").unwrap();
    let watched = tokio::time::timeout(TIMEOUT, watching.wait()).await.unwrap().unwrap();
    assert!(watched.success());
    let shown = until(&cluster, &["show", &moved], |shown| {
        (shown["status"] == "active" && shown["epoch"] == 2).then(|| shown.clone())
    })
    .await;
    assert_ne!(shown["members"][0]["node"].as_str(), Some(from.as_str()), "{shown}");

    let all = event_types(&cluster, None, "node-drained").await;
    let position = |name: &str| all.iter().position(|other| other == name);
    let order = ["node-draining", "lease-evicted 1", "allocation-ended 1", "node-drained"].map(position);
    assert!(order.iter().all(Option::is_some) && order.is_sorted(), "{all:?}");
    let starts: Vec<&String> = all.iter().filter(|name| *name == "start-accepted 2").collect();
    assert_eq!(
        (starts.len(), position("start-accepted 2") > order[2]),
        (1, true),
        "{all:?}"
    );
    // The lease on the other node is unaffected.
    assert_eq!(status(&cluster, &unaffected, "active").await["epoch"], 1);
    assert!(run(&cluster, &["uncordon", &from]).await.status.success());
    let after = run(&cluster, &["node", "drain", &from, "--watch"]).await;
    assert!(!after.status.success() && text(&after.stderr).contains("is not draining"));
}

#[tokio::test]
async fn tenant_limits_are_enforced_and_on_demand_preempts_spot() {
    let _slot = cluster_slot().await;
    let cluster = cluster(1).await;
    wait_for_version_2(&cluster).await;
    let args = ["lease", "2xa100", "--for", "1h", "--yes", "--detach", "--", "true"];
    for (limit, message) in [
        (
            ["--model", "a100=1"],
            "2 GPUs requested, 1 left in the quota of tenant default for a100",
        ),
        (
            ["--per-hour", "0.50"],
            "per hour requested, 0.50 USD left in the spending limit of tenant default",
        ),
    ] {
        let set = |limit: [&'static str; 2]| [["tenant", "limit", "default"].as_slice(), &limit].concat();
        assert!(run(&cluster, &set(limit)).await.status.success());
        let rejected = run(&cluster, &args).await;
        let error = text(&rejected.stderr);
        assert_eq!(rejected.status.code(), Some(65), "{error}");
        assert!(error.contains(message), "{error}");
        let any = if limit[0] == "--model" { "a100=any" } else { "any" };
        assert!(run(&cluster, &set([limit[0], any])).await.status.success());
    }

    let args = [
        "lease", "2xa100", "--plan", "spot", "--for", "10m", "--yes", "--detach", "--", "sleep", "600",
    ];
    let spot = cluster.json(&args).await.unwrap()["lease"].as_str().unwrap().to_owned();
    let cheap = status(&cluster, &spot, "active").await;
    let on_demand = lease(&cluster, "1xa100", &["sh", "-c", &gate(&cluster)]).await;
    let queue = until(&cluster, &["queue"], |queue| {
        (queue["waiting"] == 1).then(|| queue.clone())
    })
    .await;
    assert_eq!(
        (
            &queue["leases"][0]["lease"],
            &queue["leases"][0]["place"],
            &queue["tenants"][0]["devices"]
        ),
        (&on_demand.as_str().into(), &1.into(), &2.into()),
        "{queue}"
    );
    let paid = status(&cluster, &on_demand, "active").await;
    let rate = |shown: &Value| shown["micros_per_hour"].as_u64().unwrap();
    assert!(rate(&cheap) < rate(&paid) * 2, "{cheap} {paid}");
    let message = text(&run(&cluster, &["why", &spot]).await.stdout);
    assert!(
        message.contains(&format!("spot lease preempted by {on_demand}")),
        "{message}"
    );
    open(&cluster);
    status(&cluster, &on_demand, "ended").await;
    let again = status(&cluster, &spot, "active").await;
    assert_eq!(again["epoch"], 2, "{again}");
}

#[tokio::test]
async fn a_trace_replays_through_a_cluster() {
    let _slot = cluster_slot().await;
    let dir = tempfile::tempdir().unwrap();
    let (nodes, pods) = (dir.path().join("nodes.csv"), dir.path().join("pods.csv"));
    let hosts = "sn,cpu_milli,memory_mib,gpu,model\nn1,32000,65536,2,A\nn2,32000,65536,4,B\n";
    std::fs::write(&nodes, hosts).unwrap();
    // These fill every GPU. `d` requests none. `h` does not fit, nor does the repeat of `a`, which reaches the target
    // load.
    let requests = "name,cpu_milli,memory_mib,num_gpu,gpu_milli,gpu_spec\n\
        a,4000,1024,1,1000,\nb,1000,1024,1,400,A\nc,1000,1024,1,600,A\nd,1000,1024,0,0,\n\
        e,8000,1024,2,1000,B\nf,1000,1024,1,1000,\ng,1000,1024,1,1000,\nh,1000,1024,1,1000,A\n";
    std::fs::write(&pods, requests).unwrap();
    let mut replay = tokio::process::Command::new(program());
    replay
        .args(["--json", "replay", "--through-cluster", "--nodes"])
        .arg(&nodes);
    replay.arg("--pods").arg(&pods).kill_on_drop(true);
    let output = tokio::time::timeout(TIMEOUT, replay.output()).await.unwrap().unwrap();
    let text = String::from_utf8_lossy(&output.stdout).into_owned() + &String::from_utf8_lossy(&output.stderr);
    let report: Value = serde_json::from_str(text.lines().next().unwrap_or_default()).expect(&text);
    assert_eq!(
        (&report["violations"], &report["policy"]),
        (&0.into(), &"cluster".into()),
        "{text}"
    );
    assert_eq!(
        (&report["allocated_at_130"], &report["unplaced"]),
        (&100.0.into(), &2.into()),
        "{text}"
    );
}

#[tokio::test]
async fn configured_labels_survive_a_restart_and_a_missed_start_deadline_is_free() {
    let _slot = cluster_slot().await;
    let dir = tempfile::tempdir().unwrap();
    let config = dir.path().join("node.toml");
    std::fs::write(&config, "[node]\nlabels = { cooling = \"liquid\" }\n").unwrap();
    let mut cluster = configured(1, Some(&config)).await;
    // Labels are reported once the cluster version supports them, and again after each restart.
    let labelled = |list: &Value| (list["nodes"][0]["labels"][0] == "cooling=liquid").then_some(());
    until(&cluster, &["nodes"], labelled).await;
    cluster.kill_daemon(0).await;
    cluster.restart(0).await.unwrap();
    let args = |label: &'static str, workload: [&'static str; 2]| {
        let args = [
            "lease", "2xa100", "--for", "10m", "--yes", "--detach", "--label", label, "--",
        ];
        [args.as_slice(), &workload].concat()
    };
    let found = cluster.json(&args("cooling=liquid", ["sleep", "600"])).await.unwrap();
    status(&cluster, found["lease"].as_str().unwrap(), "active").await;
    let rejected = run(&cluster, &args("cooling=air", ["sleep", "600"])).await;
    let error = text(&rejected.stderr);
    assert!(
        error.contains("2 would fit without \"only on nodes with cooling=air\" (1 node has cooling=liquid)"),
        "{error}"
    );

    let late = "lease 1xa100 --for 10m --start-by 5s --yes --detach -- true";
    let late: Vec<&str> = late.split(' ').collect();
    let late = cluster.json(&late).await.unwrap();
    let ended = status(&cluster, late["lease"].as_str().unwrap(), "ended").await;
    assert_eq!(
        (&ended["end_reason"], &ended["charged_micros"], &ended["epoch"]),
        (&"not-started".into(), &0.into(), &0.into())
    );
}
