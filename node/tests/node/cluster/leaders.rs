//! Leader changes must not affect a lease's expiry or cost, and follower restarts must not disrupt the leader.

use super::*;

#[tokio::test]
async fn leader_changes_affect_neither_lease_expiry_nor_cost() {
    const LENGTH_MS: u64 = 15_000;
    let _slot = cluster_slot().await;
    let mut cluster = cluster(3).await;
    let args = [
        "lease", "1xh100", "--for", "15s", "--yes", "--detach", "--", "sleep", "600",
    ];
    let lease = cluster.json(&args).await.unwrap()["lease"].as_str().unwrap().to_owned();
    let active = status(&cluster, &lease, "active").await;
    let expires = active["expires_ms"].as_u64().unwrap();
    let mut changes = 0;
    let ended = loop {
        let old = leader(&cluster).await;
        // Spare the workload's node, so that the lease does not fail over.
        if cluster.nodes()[old].spec.label != "b1" {
            cluster.kill_daemon(old).await;
            changes += 1;
        }
        let shown = until(&cluster, &["show", &lease], |shown| Some(shown.clone())).await;
        if cluster.nodes()[old].pid().is_none() {
            cluster.restart(old).await.unwrap();
        }
        if !shown["end_reason"].is_null() {
            break status(&cluster, &lease, "ended").await;
        }
        assert_eq!(
            shown["expires_ms"].as_u64(),
            Some(expires),
            "the expiry changed: {shown}"
        );
    };
    assert_eq!(ended["end_reason"], "expired", "after {changes} changes: {ended}");
    let events = until(&cluster, &["events", "--after", "0", "--lease", &lease], |page| {
        let events = page.as_array()?;
        let ended = events.iter().any(|event| event["type"] == "holdfast.lease-ended");
        ended.then(|| events.clone())
    })
    .await;
    let of_type = |kind: &str| -> Vec<&Value> {
        let kind = format!("holdfast.{kind}");
        events.iter().filter(|event| event["type"] == kind.as_str()).collect()
    };
    assert_eq!(
        (of_type("lease-activated").len(), of_type("lease-renewed").len()),
        (1, 0),
        "{events:#?}"
    );
    let at = |event: &Value| event["timems"].as_u64().unwrap();
    let started = at(of_type("lease-activated")[0]);
    assert_eq!(expires - started, LENGTH_MS);
    assert!(
        at(of_type("lease-ending")[0]) >= expires,
        "the lease ended before its expiry"
    );
    // However late the expiry is proposed, the lease pays only for its duration, less any time its node was
    // unreachable.
    let bill = cluster.json(&["bill", &lease]).await.unwrap();
    let rate = bill["lines"][0]["micros_per_hour"].as_u64().unwrap();
    let full_cost = rate * LENGTH_MS / 3_600_000;
    let total = bill["total_micros"].as_u64().unwrap();
    assert!(total <= full_cost + 1, "{bill}");
    if of_type("lease-frozen").is_empty() {
        assert!(total + 1 >= full_cost, "{bill}");
    }
}

#[tokio::test]
async fn a_restarted_follower_catches_up_without_disrupting_the_leader() {
    let _slot = cluster_slot().await;
    let mut cluster = cluster(3).await;
    let term = |status: &Value| status["term"].as_u64();
    let before = until(&cluster, &["cluster", "status"], term).await;
    for round in 0..3 {
        let leader_index = leader(&cluster).await;
        let follower = (0..3).find(|node| *node != leader_index).unwrap();
        // SIGKILL leaves the leader with a stale connection, and the follower returns at the same address.
        let address = cluster.nodes()[follower].address.clone();
        cluster.kill_daemon(follower).await;
        cluster.restart(follower).await.unwrap();
        assert_eq!(cluster.nodes()[follower].address, address);
        let text = format!("round {round}");
        let written = cluster.json(&["note", "feeding", &text]).await.unwrap()["index"].as_u64();
        let through = address.as_str();
        let local_status = ["--address", through, "cluster", "status", "--stale"];
        until(&cluster, &local_status, |status| {
            let served_here = status["served_by"] == cluster.nodes()[follower].id.as_str();
            (served_here && status["applied"].as_u64() >= written).then_some(())
        })
        .await;
    }
    // A loaded machine may cause a few elections, but a follower that gets no heartbeats would raise the term without
    // bound.
    let after = until(&cluster, &["cluster", "status"], term).await;
    assert!(after <= before + 3, "term {before} became {after}");
}
