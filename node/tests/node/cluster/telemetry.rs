//! GPU telemetry and Raft status that the serving node must fetch from other nodes.

use super::*;

#[tokio::test]
async fn telemetry_and_raft_status_are_fetched_across_nodes_and_served_without_quorum() {
    let _slot = cluster_slot().await;
    let mut cluster = cluster(3).await;
    let lease = lease(&cluster, "2xh100", &["sleep", "600"]).await;
    let readings = |count: usize| move |top: &Value| (top["readings"].as_array()?.len() == count).then_some(());
    until(&cluster, &["top"], readings(6)).await;

    // The first node serves, and the lease runs on the second.
    let client = cluster.client().unwrap();
    let poll = async |path: &str, is_done: &dyn Fn(&Value) -> bool| {
        let polling = async {
            while !is_done(&client.get(path).await.unwrap().body) {
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        };
        tokio::time::timeout(TIMEOUT, polling).await.expect(path);
    };
    poll(&format!("/v1/leases/{lease}/series"), &|set| {
        let mut power = set["series"][1]["power_mw"].as_array().into_iter().flatten();
        set["series"][1]["label"] == "b1 #1" && power.any(|mw| mw.as_u64() > Some(0))
    })
    .await;
    let count = |list: &Value, key: &str, value: Value| {
        let replicas = list["replicas"].as_array().unwrap();
        replicas.iter().filter(|replica| replica[key] == value).count()
    };
    poll("/v1/cluster/replicas", &|list| {
        count(list, "role", "leader".into()) == 1 && count(list, "applied", Value::Null) == 0
    })
    .await;
    let audit = cluster.json(&["audit", "--lease", &lease]).await.unwrap();
    assert_eq!(audit["entries"][0]["actor"]["role"], "operator", "{audit}");

    cluster.kill_daemon(1).await;
    cluster.kill_daemon(2).await;
    poll("/v1/cluster/replicas", &|list| {
        count(list, "role", "voter".into()) == 3 && count(list, "reachable", true.into()) == 1
    })
    .await;
    let top = text(&run(&cluster, &["top"]).await.stdout);
    assert!(
        top.starts_with("NO QUORUM") && top.contains("°C") && top.contains(&lease),
        "{top}"
    );
}
