//! Scheduled backups to a directory. `chaos/e2e/tests/containers/test_backups.py` covers buckets.

use std::fs;
use std::path::PathBuf;

use super::*;

/// Starts nodes that share one destination, and returns it.
async fn configured(directory: &Path, settings: &str, zones: &[&str]) -> (LocalCluster, PathBuf) {
    let (config, destination) = (directory.join("node.toml"), directory.join("backups"));
    fs::write(&config, format!("[backup]\ndestination = {destination:?}\n{settings}")).unwrap();
    let spec = |zone: &&str| LocalSpec {
        config: Some(config.clone()),
        ..LocalSpec::new(zone, zone, "1xt4")
    };
    let specs: Vec<LocalSpec> = zones.iter().map(spec).collect();
    (LocalCluster::start(program(), &specs).await.unwrap(), destination)
}

/// Waits for a backup other than `before`, and returns its status.
async fn next_backup(cluster: &LocalCluster, before: &Value) -> Value {
    let is_new = |view: &Value| {
        let backup = &view["backup"];
        backup["last_file"].is_string() && backup["last_file"] != before["last_file"] && backup["error"].is_null()
    };
    until(cluster, &["cluster", "status"], is_new).await["backup"].take()
}

fn names(directory: &Path) -> BTreeSet<String> {
    let entries = fs::read_dir(directory).unwrap();
    entries
        .map(|entry| entry.unwrap().file_name().into_string().unwrap())
        .collect()
}

#[tokio::test]
async fn a_backup_that_is_not_due_survives_restarts_and_a_damaged_one_is_replaced() {
    let _slot = cluster_slot().await;
    let directory = tempfile::tempdir().unwrap();
    let (mut cluster, destination) = configured(directory.path(), "", &["a"]).await;
    let first = next_backup(&cluster, &Value::Null).await;
    let file = destination.join(first["last_file"].as_str().unwrap());
    cluster
        .json(&["cluster", "backup-verify", file.to_str().unwrap()])
        .await
        .unwrap();

    cluster.kill_daemon(0).await;
    cluster.restart(0).await.unwrap();
    assert_eq!(next_backup(&cluster, &Value::Null).await, first);
    assert_eq!(names(&destination).len(), 1);
    let metrics = cluster.metrics(&cluster.nodes()[0].address).await;
    let seconds = first["last_success_ms"].as_u64().unwrap() / 1_000;
    assert!(metrics.contains(&format!("\nholdfast_backup_last_success_timestamp_seconds {seconds}\n")));
    assert!(metrics.contains("\nholdfast_backup_failures_total 0\n"));

    cluster.kill_daemon(0).await;
    fs::write(&file, "damaged").unwrap();
    cluster.restart(0).await.unwrap();
    next_backup(&cluster, &first).await;
}

#[tokio::test]
async fn backups_resume_after_destination_and_node_failures_and_only_old_ones_are_deleted() {
    let _slot = cluster_slot().await;
    let directory = tempfile::tempdir().unwrap();
    fs::write(directory.path().join("backups"), "not a directory").unwrap();
    let (mut cluster, destination) =
        configured(directory.path(), "interval = \"1s\"\nkeep = 2", &["a", "b", "c"]).await;
    until(&cluster, &["cluster", "status"], |view| {
        view["backup"]["error"].is_string() && view["warnings"] == serde_json::json!([])
    })
    .await;
    let metrics = cluster.metrics(&cluster.nodes()[0].address).await;
    assert!(metrics.contains("\nholdfast_backup_last_success_timestamp_seconds 0\n"));
    assert!(!metrics.contains("\nholdfast_backup_failures_total 0\n"));

    fs::remove_file(&destination).unwrap();
    let mut last = next_backup(&cluster, &Value::Null).await;
    let first = last["last_file"].as_str().unwrap().to_owned();
    let foreign = [format!("{first}.keep"), "manual.backup".to_owned()];
    foreign
        .iter()
        .for_each(|name| fs::write(destination.join(name), "").unwrap());
    cluster.kill_daemon(0).await;
    while names(&destination).contains(&first) {
        last = next_backup(&cluster, &last).await;
    }
    assert!(names(&destination).is_superset(&foreign.into()));
}
