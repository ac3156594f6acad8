//! Warnings before a cluster loses its voters, and the IDs that it issues after recovery.

use super::*;

fn number(lease: &str) -> u64 {
    lease.strip_prefix("lease-").unwrap().parse().unwrap()
}

async fn pair() -> LocalCluster {
    let specs = ["a", "b"].map(|zone| LocalSpec::new(&format!("{zone}1"), zone, "2xa100"));
    LocalCluster::start(program(), &specs).await.unwrap()
}

fn warning(view: &Value) -> &str {
    view["warnings"][0]["message"].as_str().unwrap_or_default()
}

#[tokio::test]
async fn join_and_status_warn_while_one_machine_is_a_single_point_of_failure() {
    let _slot = cluster_slot().await;
    let mut cluster = pair().await;
    let expected = "single point of failure: the cluster stops if a1 fails; join 1 more replica or witness node";
    let status = cluster.json(&["cluster", "status"]).await.unwrap();
    assert_eq!(status["warnings"][0]["code"], "single-point-of-failure");
    assert_eq!(warning(&status), expected);
    let text = cluster.command(&["cluster", "status"]).output().await.unwrap().stdout;
    assert!(String::from_utf8_lossy(&text).contains(expected));

    cluster.add(&LocalSpec::new("c1", "c", "2xa100")).await.unwrap();
    until(&cluster, &["cluster", "status"], |view| warning(view).is_empty()).await;
    let log = |name| std::fs::read_to_string(cluster.path().join(name)).unwrap();
    assert!(log("b1.log").contains(expected));
    assert!(!log("c1.log").contains("single point of failure"));

    cluster.kill_daemon(2).await;
    until(&cluster, &["cluster", "status"], |view| {
        ["a1 or b1 fails", "b1 or a1 fails"]
            .iter()
            .any(|either| warning(view).contains(either))
    })
    .await;
}

#[tokio::test]
async fn a_learner_recovers_the_cluster_admits_new_nodes_and_repeats_no_id() {
    let _slot = cluster_slot().await;
    let mut cluster = pair().await;
    let (data, address) = (cluster.nodes()[1].data.clone(), cluster.nodes()[1].address.clone());
    let kept = lease(&cluster).await;
    until(&cluster, &["show", &kept, "--address", &address], |_| {
        data.join("identity/ca.key").exists()
    })
    .await;
    cluster.kill_daemon(1).await;
    for _ in 0..30 {
        cluster.json(&["note", "lost", "tail"]).await.unwrap();
    }
    let lost = lease(&cluster).await;
    cluster.kill_all(0).await;

    let recover = ["cluster", "recover", "--yes", "--data", data.to_str().unwrap()];
    assert_eq!(cluster.json(&recover).await.unwrap()["done"], true);
    cluster.restart(1).await.unwrap();
    let new = lease(&cluster).await;
    assert!(number(&new) > number(&lost));
    until(&cluster, &["show", &new], |shown| shown["status"] == "active").await;
    cluster.json(&["show", &kept]).await.unwrap();
    assert!(cluster.json(&["show", &lost]).await.is_err());

    for zone in ["c", "d"] {
        cluster.add(&LocalSpec::new(zone, zone, "2xa100")).await.unwrap();
    }
    until(&cluster, &["cluster", "status"], |view| {
        view["era"] == 1 && view["voters"].as_array().is_some_and(|voters| voters.len() == 3)
    })
    .await;
    // A new node gets the events from before the recovery too.
    let events = ["events", "--after", "0", "--address", &cluster.nodes()[3].address];
    until(&cluster, &events, |events| events.to_string().contains(&kept)).await;
}

#[tokio::test]
async fn another_survivor_follows_the_learner_that_recovered() {
    let _slot = cluster_slot().await;
    let mut cluster = cluster().await;
    cluster.add(&LocalSpec::new("a2", "a", "2xa100")).await.unwrap();
    cluster.kill_daemon(2).await;
    assert!(write_note(&cluster.client().unwrap(), "before the loss").await);
    let address = cluster.nodes()[3].address.clone();
    until(&cluster, &["cluster", "status", "--address", &address], |_| true).await;
    for node in [3, 0, 1] {
        cluster.kill_daemon(node).await;
    }
    let data = cluster.nodes()[3].data.clone();
    let recover = ["cluster", "recover", "--yes", "--data", data.to_str().unwrap()];
    let output = cluster.command(&recover).output().await.unwrap();
    assert!(output.status.success(), "{output:?}");
    assert!(String::from_utf8_lossy(&output.stderr).contains("lacks the CA key"));
    for node in [3, 2] {
        cluster.restart(node).await.unwrap();
    }
    let survivor = cluster.nodes()[2].address.clone();
    until(&cluster, &["cluster", "status", "--address", &survivor], |view| {
        view["era"] == 1
    })
    .await;
    until(
        &cluster,
        &["events", "--after", "0", "--address", &survivor],
        |events| events.to_string().contains("before the loss"),
    )
    .await;
}

#[tokio::test]
async fn no_restore_of_a_backup_repeats_an_id() {
    let _slot = cluster_slot().await;
    let cluster = pair().await;
    let file = cluster.path().join("backup");
    cluster
        .json(&["cluster", "backup", file.to_str().unwrap()])
        .await
        .unwrap();
    lease(&cluster).await;
    let mut issued = cluster.json(&["cluster", "status"]).await.unwrap()["applied"]
        .as_u64()
        .unwrap();
    for name in ["first", "second"] {
        let (config, data) = (cluster.path().join(format!("{name}-config")), cluster.path().join(name));
        let restore = [
            "cluster",
            "restore",
            file.to_str().unwrap(),
            "--data",
            data.to_str().unwrap(),
        ];
        let (_node, _) = start(&config, &[&restore[..], &LOOPBACK_FLAGS].concat()).await;
        // A reader of the old cluster resumes where it stopped, and misses none of the new events.
        let mut events = Command::new(program());
        events.args(["--json", "events", "--after", &issued.to_string()]);
        let events = events.env("HOLDFAST_CONFIG", &config).output().await.unwrap();
        assert!(
            String::from_utf8_lossy(&events.stdout).contains("cluster-initialized"),
            "{events:?}"
        );
        issued = run_json(&config, &["note", "after", "restore"]).await["index"]
            .as_u64()
            .unwrap();
        assert!(issued < 1 << 53);
    }
}
