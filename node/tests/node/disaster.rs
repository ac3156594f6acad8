//! Disaster recovery with real processes: kills under load, restore from a backup, and quorum loss.
//!
//! Acknowledged writes are recorded outside the cluster and compared at the end. `HOLDFAST_KILLS` sets the number of
//! kills; `chaos/nightly.sh` raises it.

mod copies;
mod scheduled;
mod survivors;

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Stdio;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex as Shared};
use std::time::Duration;

use holdfast_client::Client;
use holdfast_client::wire::cluster::{Applied, NoteOrder};
use holdfast_tools::local::{LocalCluster, LocalSpec};
use reqwest::Method;
use serde_json::Value;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, Command};

use crate::cluster_slot;

const TIMEOUT: Duration = Duration::from_secs(120);

fn program() -> &'static Path {
    Path::new(env!("CARGO_BIN_EXE_holdfast"))
}

async fn cluster() -> LocalCluster {
    let specs = ["a", "b", "c"].map(|zone| LocalSpec::new(&format!("{zone}1"), zone, "2xa100"));
    let cluster = LocalCluster::start(program(), &specs).await.unwrap();
    until(&cluster, &["cluster", "status"], |view| {
        view["voters"].as_array().is_some_and(|voters| voters.len() == 3)
    })
    .await;
    cluster
}

async fn until(cluster: &LocalCluster, arguments: &[&str], condition: impl Fn(&Value) -> bool) -> Value {
    let last = std::cell::RefCell::new(String::new());
    let poll = async {
        loop {
            match cluster.json(arguments).await {
                Ok(response) if condition(&response) => return response,
                Ok(response) => *last.borrow_mut() = response.to_string(),
                Err(error) => *last.borrow_mut() = error.to_string(),
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    let found = tokio::time::timeout(TIMEOUT, poll).await;
    found.unwrap_or_else(|_| {
        panic!(
            "timed out polling `{}`; last response: {}",
            arguments.join(" "),
            last.borrow()
        )
    })
}

async fn lease(cluster: &LocalCluster) -> String {
    let words: Vec<&str> = "lease 1xa100 --for 1h --detach --yes -- sleep 600".split(' ').collect();
    until(cluster, &words, |_| true).await["lease"]
        .as_str()
        .unwrap()
        .to_owned()
}

/// Returns the text of every note, in log order. A node that just restarted may lag, so this writes a barrier note and
/// waits for it.
async fn notes(cluster: &LocalCluster) -> Vec<String> {
    const LAST: &str = "read barrier";
    let client = cluster.client().unwrap();
    while !write_note(&client, LAST).await {}
    let texts = |events: &Value| -> Vec<String> {
        let notes = events.as_array().unwrap().iter();
        let notes = notes.filter(|event| event["data"]["type"] == "annotated");
        notes
            .filter_map(|event| Some(event["data"]["text"].as_str()?.to_owned()))
            .collect()
    };
    let has_all = |events: &Value| texts(events).last().is_some_and(|last| last == LAST);
    let events = until(cluster, &["events", "--topic", "cluster"], has_all).await;
    texts(&events).into_iter().filter(|text| text != LAST).collect()
}

async fn write_note(client: &Client, text: &str) -> bool {
    let request = NoteOrder {
        subject: "disaster".parse().unwrap(),
        text: text.to_owned(),
    };
    client
        .command::<Applied>(Method::POST, "/v1/notes", &request)
        .await
        .is_ok()
}

/// Writes notes until `stop` is set, and records the acknowledged ones.
async fn load(client: Client, number: u64, stop: Arc<AtomicBool>, acked: Arc<Shared<Vec<String>>>) {
    let mut count = 0;
    while !stop.load(Ordering::SeqCst) {
        count += 1;
        let text = format!("load {number}-{count}");
        if write_note(&client, &text).await {
            acked.lock().unwrap().push(text);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn kills_under_load_neither_lose_nor_duplicate_acknowledged_writes() {
    let _slot = cluster_slot().await;
    let kills: u64 = std::env::var("HOLDFAST_KILLS")
        .ok()
        .and_then(|text| text.parse().ok())
        .unwrap_or(20);
    let mut cluster = cluster().await;
    let (stop, acked) = (Arc::new(AtomicBool::new(false)), Arc::<Shared<Vec<String>>>::default());
    let loads: Vec<_> = (0..4)
        .map(|number| tokio::spawn(load(cluster.client().unwrap(), number, stop.clone(), acked.clone())))
        .collect();
    // A linear congruential generator, of which only the high bits are used.
    let mut seed = kills;
    for round in 0..kills {
        seed = seed
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        let before = acked.lock().unwrap().len();
        let victim = (seed >> 33) as usize % 3;
        cluster.kill_daemon(victim).await;
        // In a third of the rounds, lose quorum by killing a second node.
        let second = (seed >> 40).is_multiple_of(3).then_some((victim + 1) % 3);
        if let Some(second) = second {
            cluster.kill_daemon(second).await;
            cluster.restart(second).await.unwrap();
        }
        cluster.restart(victim).await.unwrap();
        let served = async {
            while acked.lock().unwrap().len() <= before + 5 {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        let served = tokio::time::timeout(TIMEOUT, served).await;
        assert!(served.is_ok(), "writes did not resume after kill {round}");
    }
    stop.store(true, Ordering::SeqCst);
    for load in loads {
        load.await.unwrap();
    }
    let found = notes(&cluster).await;
    let distinct: BTreeSet<&String> = found.iter().collect();
    assert_eq!(distinct.len(), found.len(), "a note is duplicated");
    let acked = acked.lock().unwrap().clone();
    let lost: Vec<&String> = acked.iter().filter(|text| !distinct.contains(text)).collect();
    assert!(
        lost.is_empty(),
        "lost some of {} acknowledged notes: {lost:?}",
        acked.len()
    );
    let sizes = disk_bytes(&cluster).await;
    let (min, max) = (sizes.iter().min().unwrap(), sizes.iter().max().unwrap());
    // One node may be ahead by a preallocated segment in each of the two logs.
    assert!(*max <= 2 * min + (128 << 20), "{sizes:?}");
    println!("{kills} kills, {} acknowledged, {} written", acked.len(), found.len());
}

/// Returns the disk usage of each node's logs, snapshots and index.
async fn disk_bytes(cluster: &LocalCluster) -> Vec<u64> {
    let mut sizes = Vec::new();
    for node in cluster.nodes() {
        let status = until(cluster, &["cluster", "status", "--address", &node.address], |view| {
            view["disk"]["raft_log_bytes"].as_u64().is_some_and(|bytes| bytes > 0)
        })
        .await;
        let parts = ["raft_log_bytes", "event_log_bytes", "snapshot_bytes", "index_bytes"];
        sizes.push(parts.iter().filter_map(|part| status["disk"][part].as_u64()).sum());
    }
    sizes
}

/// Starts a standalone node, and returns it with the JSON that it printed when ready.
async fn start(config: &Path, arguments: &[&str]) -> (Child, Value) {
    let mut child = Command::new(program())
        .args(arguments)
        .arg("--json")
        .env("HOLDFAST_CONFIG", config)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::inherit())
        .kill_on_drop(true)
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
    let line = tokio::time::timeout(TIMEOUT, lines.next_line()).await.unwrap().unwrap();
    let ready: Value = serde_json::from_str(&line.unwrap_or_default()).unwrap_or_default();
    assert!(ready["address"].is_string(), "{arguments:?} did not get ready: {ready}");
    (child, ready)
}

async fn run_json(config: &Path, arguments: &[&str]) -> Value {
    let output = Command::new(program())
        .args(arguments)
        .arg("--json")
        .env("HOLDFAST_CONFIG", config)
        .output()
        .await
        .unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    serde_json::from_str(&text)
        .unwrap_or_else(|_| panic!("{arguments:?}: {text}{}", String::from_utf8_lossy(&output.stderr)))
}

const LOOPBACK_FLAGS: [&str; 8] = [
    "--bind",
    "127.0.0.1",
    "--port",
    "0",
    "--lease-port",
    "0",
    "--bulk-port",
    "0",
];

/// A backup that passes verification must also be restorable. Each restore or recovery raises the cluster's `era`.
#[tokio::test(flavor = "multi_thread")]
async fn a_backup_is_verified_and_restored_into_a_new_cluster_of_a_higher_era() {
    let _slot = cluster_slot().await;
    let cluster = cluster().await;
    cluster
        .json(&["tenant", "set", "blue", "--devices", "7", "--trusted"])
        .await
        .unwrap();
    let lease = cluster
        .json(&[
            "lease", "1xa100", "--for", "1h", "--tenant", "blue", "--detach", "--yes", "--", "sleep", "600",
        ])
        .await;
    let lease = lease.unwrap();
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("backup");
    let name = file.to_str().unwrap();
    let created = cluster.json(&["cluster", "backup", name]).await.unwrap();
    let verified = cluster.json(&["cluster", "backup-verify", name]).await.unwrap();
    assert_eq!(created, verified);
    assert!(
        cluster.json(&["cluster", "backup", name]).await.is_err(),
        "an existing backup must not be overwritten"
    );
    let before = cluster.json(&["cluster", "status"]).await.unwrap();
    drop(cluster);

    let truncated = dir.path().join("cut");
    let bytes = std::fs::read(&file).unwrap();
    std::fs::write(&truncated, &bytes[..bytes.len() - 10]).unwrap();
    let rejected = run_json(dir.path(), &["cluster", "backup-verify", truncated.to_str().unwrap()]).await;
    assert_eq!(rejected["error"]["code"], "backup", "{rejected}");

    for adopt in [false, true] {
        let root = dir.path().join(format!("adopt-{adopt}"));
        std::fs::create_dir(&root).unwrap();
        let (config, data) = (root.join("config"), root.join("data"));
        let mut arguments = vec!["cluster", "restore", name, "--data", data.to_str().unwrap()];
        arguments.extend(LOOPBACK_FLAGS);
        if adopt {
            arguments.push("--adopt");
        }
        let (mut node, ready) = start(&config, &arguments).await;
        let status = run_json(&config, &["cluster", "status"]).await;
        assert_eq!(status["id"] == before["id"], adopt);
        assert_eq!(status["era"], 1);
        assert_eq!(status["nodes"], 1, "nodes must not be restored from a backup");
        assert!(
            status["applied"].as_u64() > created["index"].as_u64(),
            "log indexes must continue after the backup's"
        );
        let tenants = run_json(&config, &["tenant", "list"]).await;
        assert!(tenants.to_string().contains("blue"), "{tenants}");
        let leases = run_json(&config, &["leases"]).await;
        assert!(
            leases.to_string().contains(lease["lease"].as_str().unwrap_or("?")),
            "{leases} {lease}"
        );
        // The restored node restarts normally.
        node.kill().await.unwrap();
        let (_again, served) = start(&config, &["serve", "--data", data.to_str().unwrap()]).await;
        assert_eq!(served["node"], ready["node"]);
        assert_eq!(run_json(&config, &["cluster", "status"]).await["era"], 1);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_survivor_recovers_from_quorum_loss() {
    let _slot = cluster_slot().await;
    let mut cluster = cluster().await;
    let client = cluster.client().unwrap();
    assert!(write_note(&client, "before the loss").await);
    // Wait until every node has the note, so that the survivor's log is up to date.
    for node in 0..3 {
        let address = cluster.nodes()[node].address.clone();
        let replicated = async {
            loop {
                let text = cluster
                    .json(&["events", "--topic", "cluster", "--address", &address])
                    .await;
                if text.is_ok_and(|events| events.to_string().contains("before the loss")) {
                    return;
                }
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        };
        tokio::time::timeout(TIMEOUT, replicated).await.unwrap();
    }
    for node in 0..3 {
        cluster.kill_daemon(node).await;
    }
    let data = cluster.nodes()[0].data.to_str().unwrap().to_owned();
    let config = cluster.path().join("config");
    let dry_run = run_json(&config, &["cluster", "recover", "--dry-run", "--data", &data]).await;
    assert_eq!(
        (dry_run["done"].as_bool(), dry_run["without"].as_array().unwrap().len()),
        (Some(false), 2),
        "{dry_run}"
    );
    let done = run_json(&config, &["cluster", "recover", "--yes", "--data", &data]).await;
    assert_eq!(done["done"], true, "{done}");
    cluster.restart(0).await.unwrap();
    let status = until(&cluster, &["cluster", "status"], |view| {
        view["era"] == 1 && view["voters"].as_array().is_some_and(|voters| voters.len() == 1)
    })
    .await;
    assert_eq!(status["leader"], status["served_by"], "{status}");
    assert!(write_note(&cluster.client().unwrap(), "after the loss").await);
    let found = notes(&cluster).await;
    assert!(
        found.contains(&"before the loss".to_owned()) && found.contains(&"after the loss".to_owned()),
        "{found:?}"
    );
}
