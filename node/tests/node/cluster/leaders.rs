//! What must not change when leaders and followers come and go: the time and the price of a lease, and who leads.

use super::*;

#[tokio::test]
async fn a_lease_ends_in_its_time_and_at_its_price_however_often_its_leader_is_killed() {
    const LENGTH_MS: u64 = 15_000;
    let _slot = cluster_slot().await;
    let mut cluster = cluster(3).await;
    let order = [
        "lease", "1xh100", "--for", "15s", "--yes", "--detach", "--", "sleep", "600",
    ];
    let lease = cluster.json(&order).await.unwrap()["lease"]
        .as_str()
        .unwrap()
        .to_owned();
    let begun = status(&cluster, &lease, "active").await;
    let expires = begun["expires_ms"].as_u64().unwrap();
    let mut changes = 0;
    let ended = loop {
        let old = leader(&cluster).await;
        // The node that runs the work stays: its loss would be another story.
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
            "it was given its time again: {shown}"
        );
    };
    assert_eq!(ended["end_reason"], "expired", "after {changes} changes: {ended}");
    let events = until(&cluster, &["events", "--after", "0", "--lease", &lease], |page| {
        let events = page.as_array()?;
        let ended = events.iter().any(|event| event["type"] == "holdfast.lease-ended");
        ended.then(|| events.clone())
    })
    .await;
    let of = |kind: &str| -> Vec<&Value> {
        let kind = format!("holdfast.{kind}");
        events.iter().filter(|event| event["type"] == kind.as_str()).collect()
    };
    assert_eq!(
        (of("lease-activated").len(), of("lease-renewed").len()),
        (1, 0),
        "{events:#?}"
    );
    let at = |event: &Value| event["timems"].as_u64().unwrap();
    let started = at(of("lease-activated")[0]);
    assert_eq!(expires - started, LENGTH_MS);
    assert!(at(of("lease-ending")[0]) >= expires, "it ended before its time");
    // However late the expiry was proposed, its time is what it pays for; less where nobody could hear its node.
    let bill = cluster.json(&["bill", &lease]).await.unwrap();
    let rate = bill["lines"][0]["micros_per_hour"].as_u64().unwrap();
    let whole = rate * LENGTH_MS / 3_600_000;
    let total = bill["total_micros"].as_u64().unwrap();
    assert!(total <= whole + 1, "{bill}");
    if of("lease-frozen").is_empty() {
        assert!(total + 1 >= whole, "{bill}");
    }
}

#[tokio::test]
async fn a_follower_that_is_killed_and_comes_back_is_fed_again_and_unseats_nobody() {
    let _slot = cluster_slot().await;
    let mut cluster = cluster(3).await;
    let term = |status: &Value| status["term"].as_u64();
    let before = until(&cluster, &["cluster", "status"], term).await;
    for round in 0..3 {
        let leads = leader(&cluster).await;
        let follower = (0..3).find(|node| *node != leads).unwrap();
        // The leader's connection to it stays open: nothing says goodbye. It comes back under the same address.
        let address = cluster.nodes()[follower].address.clone();
        cluster.kill_daemon(follower).await;
        cluster.restart(follower).await.unwrap();
        assert_eq!(cluster.nodes()[follower].address, address);
        let text = format!("round {round}");
        let written = cluster.json(&["note", "feeding", &text]).await.unwrap()["index"].as_u64();
        let through = address.as_str();
        let own = ["--address", through, "cluster", "status", "--stale"];
        until(&cluster, &own, |status| {
            let served_here = status["served_by"] == cluster.nodes()[follower].id.as_str();
            (served_here && status["applied"].as_u64() >= written).then_some(())
        })
        .await;
    }
    // A crowded machine may cost the leader its place by itself; a follower that is starved would raise the term for ever.
    let after = until(&cluster, &["cluster", "status"], term).await;
    assert!(after <= before + 3, "term {before} became {after}");
}
