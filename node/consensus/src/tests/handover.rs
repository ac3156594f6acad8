//! Tests for moving leadership and votes off a departing node.

use super::*;
use crate::voters::Departures;

#[tokio::test(flavor = "multi_thread")]
async fn the_only_holder_of_the_ca_key_keeps_its_vote() {
    let cluster = Cluster::of(3, |_| {}).await;
    cluster.until_voters(&[1, 2, 3]).await;
    let (all, holder) = (
        BTreeSet::from([1, 2, 3].map(NodeId)),
        BTreeSet::from([NodeId(CA_KEY_HOLDER)]),
    );
    cluster.view.lock().unwrap().voters = all.iter().copied().collect();
    let departures = Departures {
        successors: &all - &holder,
        departing: holder.clone(),
        // Must be demoted.
        yielding: holder,
        reserves: BTreeSet::new(),
    };
    let reads = Arc::new(Mutex::new(0));
    for node in cluster.nodes.values() {
        let (reads, departures) = (reads.clone(), departures.clone());
        node.started.replica.follow_departures(move || {
            *reads.lock().unwrap() += 1;
            Some(departures.clone())
        });
    }
    cluster
        .until("the membership task has run several times", |_| {
            *reads.lock().unwrap() > 4
        })
        .await;
    assert_eq!(cluster.voters(CA_KEY_HOLDER), [1, 2, 3].into());
}

#[tokio::test(flavor = "multi_thread")]
async fn an_election_follows_a_transfer_to_a_node_that_has_just_died() {
    let mut cluster = Cluster::of(3, |_| {}).await;
    cluster.until_voters(&[1, 2, 3]).await;
    let leader = cluster.until_leader().await;
    let dead = leader % 3 + 1;
    cluster.stop(dead).await;
    let replica = &cluster.nodes[&leader].started.replica;
    replica.raft().trigger().transfer_leader(dead).await.unwrap();
    // Node renewals keep requesting quorum rounds, which must not hold off the election.
    let renewals = async {
        loop {
            let _ = replica.confirm().await;
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::select! {
        _ = cluster.commit(leader, "after") => {}
        () = renewals => {}
    }
}
