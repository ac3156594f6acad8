//! Tests for heartbeats, election timers and what wakes a waiting task.

use std::sync::atomic::AtomicUsize;

use super::*;
use crate::wire::kind;

#[tokio::test(flavor = "multi_thread")]
async fn quorum_rounds_replace_heartbeats_and_do_not_pause_elections() {
    let mut cluster = Cluster::of(3, |config| {
        (config.heartbeat_interval, config.heartbeat_min_interval) = (50, None);
        (config.election_timeout_min, config.election_timeout_max) = (2_000, 2_001);
    })
    .await;
    cluster.until_voters(&[1, 2, 3]).await;
    let leader = cluster.until_leader().await;
    let replica = cluster.nodes[&leader].started.replica.clone();
    let (before, network) = (replica.leadership(), cluster.network.clone());
    let heartbeats = || network.calls_of_kind(kind::APPEND);
    let round = async || {
        // A round can time out on a loaded machine, and has sent its heartbeats even then.
        let _ = replica.confirm().await;
        tokio::time::sleep(Duration::from_millis(100)).await;
    };
    let pause = async || {
        while replica.raft().runtime_config().is_tick_enabled() {
            round().await;
        }
    };

    tokio::time::timeout(TIMEOUT, pause()).await.unwrap();
    let sent = heartbeats();
    for _ in 0..10 {
        round().await;
    }
    // Each follower gets one per round, and perhaps one that was already queued. The ticker would add 20.
    assert!(heartbeats() - sent <= 2 * 11, "{} heartbeats", heartbeats() - sent);

    // Without rounds, heartbeats resume before a follower campaigns.
    let sent = heartbeats();
    cluster.until("heartbeats", |_| heartbeats() > sent + 10).await;
    assert_eq!(network.calls_of_kind(kind::PRE_VOTE), 0);
    assert_eq!(replica.leadership(), before);

    tokio::time::timeout(TIMEOUT, pause()).await.unwrap();
    cluster.stop(leader).await;
    assert_ne!(cluster.until_leader().await, leader);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_wakes_its_waiters_for_a_new_leader_but_not_for_appends() {
    let cluster = Cluster::of(3, without_timeouts).await;
    cluster.until_voters(&[1, 2, 3]).await;
    let (follower, polls) = (cluster.nodes[&2].started.replica.clone(), Arc::new(AtomicUsize::new(0)));
    let (seen, counter) = (follower.leadership(), polls.clone());
    let waiter = tokio::spawn(async move {
        let mut changed = follower.changed(seen);
        std::future::poll_fn(|context| {
            counter.fetch_add(1, Ordering::SeqCst);
            changed.as_mut().poll(context)
        })
        .await
    });
    for _ in 0..20 {
        cluster.commit(2, "append").await;
    }
    assert!(polls.load(Ordering::SeqCst) <= 2, "{polls:?} polls");

    let trigger = cluster.nodes[&1].started.replica.raft().trigger();
    trigger.transfer_leader(2).await.unwrap();
    let now = tokio::time::timeout(TIMEOUT, waiter).await.unwrap().unwrap();
    assert!(now.term > seen.term);
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_transfer_from_the_current_term_overrides_the_leader_lease() {
    let mut cluster = Cluster::of(3, without_timeouts).await;
    cluster.until_voters(&[1, 2, 3]).await;
    cluster.stop(3).await;
    let leader = cluster.nodes[&1].started.replica.clone();
    let (term, last) = (
        leader.leadership().term,
        leader.raft().metrics().borrow_watched().last_applied,
    );

    let mut request = openraft::raft::VoteRequest::new(openraft::Vote::new(term + 2, 2), last);
    request.leadership_transfer_from = Some(openraft::Vote::new_committed(term + 1, 3));
    let (transport, frame) = (
        cluster.network.transport(NodeId(2)),
        crate::wire::vote::<Rt>(&request, kind::VOTE),
    );
    let response = transport.call(NodeId(1), Class::Raft, frame).await.unwrap();
    assert!(!crate::wire::read_voted::<Rt>(&response).unwrap().vote_granted);

    // Node 2 needs the vote of node 1, whose lease is still valid.
    leader.raft().trigger().transfer_leader(2).await.unwrap();
    cluster
        .until("the successor", |cluster| cluster.leader() == Some(2))
        .await;
}

/// Makes leases and election timeouts outlast the test, so that node 1 leads until it hands over.
fn without_timeouts(config: &mut Config) {
    (config.election_timeout_min, config.election_timeout_max) = (600_000, 600_001);
}
