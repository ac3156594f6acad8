//! Daemons that are started on a copy of a data directory.

use std::path::PathBuf;

use rustix::process::{Pid, Signal, kill_process};

use super::*;
use crate::lease_supervisors;

const DUPLICATE_ERROR: &str = "another daemon runs as this node";

/// Copies a data directory whose daemon is stopped or idle.
async fn copy(data: &Path, name: &str) -> PathBuf {
    let copy = data.with_extension(name);
    // A running daemon may replace a file while it is being copied, or record in its `promises` file that it has
    // acknowledged an entry that the copied log lacks.
    let promises = |directory: &Path| std::fs::read(directory.join("promises")).ok();
    loop {
        let before = promises(data);
        let _ = std::fs::remove_dir_all(&copy);
        let mut cp = Command::new("cp");
        let copied = cp.args(["-r", "--sparse=always"]).arg(data).arg(&copy).status().await;
        if copied.unwrap().success() && promises(&copy) == before {
            return copy;
        }
    }
}

/// Serves `data` on new ports, and expects the daemon to exit with `message`.
async fn assert_exits(cluster: &LocalCluster, data: &Path, message: &str) {
    let serve = [&["serve", "--data", data.to_str().unwrap()], &LOOPBACK_FLAGS[..]].concat();
    let mut command = cluster.command(&serve);
    command.env("HOLDFAST_CONFIG", data.join("credentials"));
    let output = tokio::time::timeout(TIMEOUT, command.output()).await.unwrap().unwrap();
    let log = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(70), "{log}");
    assert!(log.lines().last().unwrap().contains(message), "{log}");
}

/// Expects the node at `address` to apply a new entry.
async fn assert_replicates(cluster: &LocalCluster, address: &str) {
    let note = until(cluster, &["note", "still", "here"], |_| true).await;
    until(
        cluster,
        &["cluster", "status", "--stale", "--address", address],
        |view| view["applied"].as_u64() >= note["index"].as_u64(),
    )
    .await;
}

async fn registrations(cluster: &LocalCluster) -> usize {
    let events = cluster.json(&["events", "--after", "0"]).await.unwrap();
    events.to_string().matches("holdfast.node-registered").count()
}

#[tokio::test]
async fn a_copy_of_a_running_leader_voter_learner_or_worker_exits_and_the_original_continues() {
    let _slot = cluster_slot().await;
    let mut cluster = cluster().await;
    cluster.add(&LocalSpec::new("d1", "a", "2xa100")).await.unwrap();
    let token = cluster.json(&["token", "create", "--role", "worker"]).await.unwrap();
    let (data, through) = (cluster.path().join("worker"), &cluster.nodes()[0].address);
    let mut join = vec!["join", through, "--token", token["token"].as_str().unwrap()];
    join.extend([&["--name", "w1", "--data", data.to_str().unwrap()], &LOOPBACK_FLAGS[..]].concat());
    let (mut worker, _) = start(&cluster.path().join("worker-config"), &join).await;
    let all_ready = |view: &Value| view["nodes_ready"] == 5;
    until(&cluster, &["cluster", "status"], all_ready).await;
    assert_replicates(&cluster, through).await;
    let before = registrations(&cluster).await;
    assert_eq!(before, 5);

    for original in cluster.nodes().iter().map(|node| &node.data).chain([&data]) {
        let copy = copy(original, "copy").await;
        // First fresh, then stale.
        for _ in 0..2 {
            assert_exits(&cluster, &copy, DUPLICATE_ERROR).await;
            until(&cluster, &["note", "time", "passes"], |_| true).await;
        }
    }

    for node in 0..4 {
        assert_replicates(&cluster, &cluster.nodes()[node].address).await;
        assert_eq!(cluster.ended(node), None);
    }
    assert_eq!(worker.try_wait().unwrap(), None);
    until(&cluster, &["cluster", "status"], all_ready).await;
    assert_eq!(registrations(&cluster).await, before);
}

#[tokio::test]
async fn a_copy_of_a_single_node_leaves_its_workload_alone() {
    let _slot = cluster_slot().await;
    let cluster = LocalCluster::start(program(), &[LocalSpec::new("a1", "a", "2xa100")]).await;
    let cluster = cluster.unwrap();
    assert_replicates(&cluster, &cluster.nodes()[0].address).await;
    // It knows nothing of the workload, and so its executor would remove it.
    let copy = copy(&cluster.nodes()[0].data, "copy").await;
    let lease = lease(&cluster).await;
    until(&cluster, &["show", &lease], |shown| shown["status"] == "active").await;
    let supervisors = lease_supervisors(&cluster, 0);
    assert!(!supervisors.is_empty());
    assert_exits(&cluster, &copy, DUPLICATE_ERROR).await;
    let shown = cluster.json(&["show", &lease]).await.unwrap();
    assert_eq!((&shown["status"], &shown["attempt"]), (&"active".into(), &1.into()));
    assert_eq!(lease_supervisors(&cluster, 0), supervisors);
}

#[tokio::test]
async fn a_copy_finds_an_original_that_has_moved_through_the_other_nodes() {
    let _slot = cluster_slot().await;
    let mut cluster = cluster().await;
    cluster.kill_daemon(0).await;
    let copy = copy(&cluster.nodes()[0].data, "copy").await;
    cluster.restart_with(0, &LOOPBACK_FLAGS).await.unwrap();
    let address = cluster.nodes()[0].address.clone();
    until(&cluster, &["nodes"], |list| list.to_string().contains(&address)).await;
    assert_exits(&cluster, &copy, DUPLICATE_ERROR).await;
    assert_replicates(&cluster, &address).await;
    assert_eq!(cluster.ended(0), None);
}

#[tokio::test]
async fn a_copy_that_starts_while_no_node_responds_exits_once_they_do() {
    let _slot = cluster_slot().await;
    let mut cluster = cluster().await;
    let copy = copy(&cluster.nodes()[2].data, "copy").await;
    let signal_all = |signal| {
        let pids = cluster.nodes().iter().filter_map(|node| Pid::from_raw(node.pid()?));
        pids.for_each(|pid| kill_process(pid, signal).unwrap());
    };
    signal_all(Signal::STOP);
    let serve = [&["serve", "--data", copy.to_str().unwrap()], &LOOPBACK_FLAGS[..]].concat();
    let (mut daemon, _) = start(&copy.join("credentials"), &serve).await;
    signal_all(Signal::CONT);
    let status = tokio::time::timeout(TIMEOUT, daemon.wait()).await.unwrap().unwrap();
    assert_eq!(status.code(), Some(70));
    assert_replicates(&cluster, &cluster.nodes()[2].address).await;
    assert_eq!(cluster.ended(2), None);
}

#[tokio::test]
async fn a_stale_copy_of_a_stopped_node_is_stopped_each_time_and_the_original_returns() {
    let _slot = cluster_slot().await;
    let mut cluster = cluster().await;
    let status = cluster.json(&["cluster", "status"]).await.unwrap();
    let follower = (cluster.index_of(status["leader"].as_str().unwrap()).unwrap() + 1) % 3;
    let copy = copy(&cluster.nodes()[follower].data, "copy").await;
    for _ in 0..2 {
        assert_replicates(&cluster, &cluster.nodes()[follower].address).await;
    }
    cluster.kill_daemon(follower).await;
    for _ in 0..2 {
        assert_exits(&cluster, &copy, "this disk has lost acknowledged writes").await;
    }
    cluster.restart(follower).await.unwrap();
    assert_replicates(&cluster, &cluster.nodes()[follower].address).await;
    assert_eq!(cluster.ended(follower), None);
}
