//! Tests the lease client in isolation.

use holdfast_consensus::nodelease::client::{LeaseClient, LeaseClientConfig, LocalView, NodeRegistration};
use holdfast_consensus::nodelease::wire::{Refusal, Renew, Renewed, Reply, RunFor};
use holdfast_consensus::nodelease::{Rules, Timing, client};
use holdfast_proto::id::{Generation, Incarnation, NodeId, Nonce};
use holdfast_proto::node::NodeStatus;

const TIMING: Timing = Timing::METRO;

/// A client of node 1, with voters 7, 8 and 9, that has applied the log up to index 10.
pub(super) fn registered_client(rules: Rules, rebooted: bool) -> LeaseClient {
    let config = LeaseClientConfig {
        node: NodeId(1),
        incarnation: Incarnation(1),
        nonce_seed: 3,
        rebooted,
    };
    let mut client = LeaseClient::with_rules(TIMING, rules, config, vec![NodeId(7), NodeId(8), NodeId(9)]);
    client.applied(applied(10, 1));
    client
}

fn applied(index: u64, generation: u64) -> LocalView {
    let registration = NodeRegistration {
        incarnation: Some(Incarnation(1)),
        generation: Generation(generation),
        status: NodeStatus::Ready,
    };
    LocalView {
        index,
        standing: Some(registration),
    }
}

pub(super) fn request_of(outputs: &[client::Output]) -> Renew {
    outputs
        .iter()
        .find_map(|output| {
            if let client::Output::Send { renew, .. } = output {
                Some(*renew)
            } else {
                None
            }
        })
        .unwrap()
}

fn target_of(outputs: &[client::Output]) -> Option<NodeId> {
    outputs.iter().find_map(|output| {
        if let client::Output::Send { to, .. } = output {
            Some(*to)
        } else {
            None
        }
    })
}

/// A renewal that the client may act on once it has applied the log up to index `barrier`.
fn grant(renew: Renew, barrier: u64, run_for: Vec<RunFor>) -> Reply {
    let Renew {
        node,
        incarnation,
        generation,
        nonce,
        ..
    } = renew;
    Reply::Renewed(Renewed {
        nonce,
        node,
        incarnation,
        generation,
        barrier,
        again_ms: TIMING.renew_every_ms,
        run_for,
    })
}

#[test]
fn a_renewal_of_another_generation_permits_nothing() {
    let has_permit = |rules: Rules| {
        let mut client = registered_client(rules, false);
        let request = request_of(&client.tick(0));
        client.reply(1, NodeId(7), &grant(request, 5, Vec::new()));
        assert!(client.permit(1).is_some());
        client.applied(applied(11, 2));
        client.permit(2).is_some()
    };
    assert!(!has_permit(Rules::ALL));
    assert!(has_permit(Rules {
        step_generation: false,
        ..Rules::ALL
    }));
}

#[test]
fn lagging_replica_can_use_an_older_unexpired_renewal() {
    let mut client = registered_client(Rules::ALL, false);
    for (now_ms, barrier) in [(0, 9), (500, 11), (1_000, 12)] {
        let request = request_of(&client.tick(now_ms));
        client.reply(now_ms, NodeId(7), &grant(request, barrier, Vec::new()));
    }
    assert_eq!(
        client.permit(1_001).map(|permit| permit.until_ms),
        Some(TIMING.node_ttl_ms)
    );
    assert_eq!(client.deadline_ms(), Some(1_000 + TIMING.node_ttl_ms));
    assert_eq!(
        client.permit(TIMING.node_ttl_ms),
        None,
        "the later renewals' barriers are not applied"
    );
    client.applied(applied(11, 1));
    assert!(client.permit(TIMING.node_ttl_ms).is_some());
}

#[test]
fn retries_rotate_through_the_voters() {
    let mut client = registered_client(Rules::ALL, false);
    client.cluster(vec![NodeId(7), NodeId(8), NodeId(9)], Some(NodeId(8)));
    let sent: Vec<(u64, NodeId)> = (0..700)
        .step_by(10)
        .filter_map(|now_ms| Some((now_ms, target_of(&client.tick(now_ms))?)))
        .collect();
    assert_eq!(
        sent.iter().map(|(at, _)| *at).collect::<Vec<_>>(),
        [0, 150, 300, 450, 600]
    );
    let voters: std::collections::BTreeSet<NodeId> = sent.iter().map(|(_, to)| *to).collect();
    assert_eq!((sent[0].1, voters.len()), (NodeId(8), 3));
}

#[test]
fn leaderless_client_retries_every_100_ms_and_follows_redirects() {
    let mut client = registered_client(Rules::ALL, false);
    let first = request_of(&client.tick(0));
    assert!(client.tick(90).is_empty());
    assert!(target_of(&client.tick(100)).is_some());
    let hint = Reply::Refused {
        nonce: first.nonce,
        refusal: Refusal::NotLeader {
            leader: Some(NodeId(9)),
        },
    };
    let next = client.reply(105, NodeId(8), &hint);
    assert_eq!(target_of(&next), Some(NodeId(9)));
    client.reply(110, NodeId(9), &grant(request_of(&next), 5, Vec::new()));
    assert_eq!(client.deadline_ms(), Some(105 + TIMING.node_ttl_ms));
    assert_eq!(client.leader(), Some(NodeId(9)));
}

#[test]
fn response_sets_the_next_renewal_time() {
    let mut client = registered_client(Rules::ALL, false);
    let mut sent = Vec::new();
    for now_ms in (0..2_000).step_by(10) {
        let outputs = client.tick(now_ms);
        if target_of(&outputs).is_some() {
            sent.push(now_ms);
            client.reply(now_ms + 3, NodeId(7), &grant(request_of(&outputs), 5, Vec::new()));
            assert_eq!(client.wake_ms(now_ms + 3), now_ms + 3 + TIMING.renew_every_ms);
        }
    }
    assert_eq!(sent, [0, 510, 1_020, 1_530]);
}

#[test]
fn renewal_interval_is_clamped() {
    for (again_ms, waits_ms) in [(0, 125), (u64::MAX, 625)] {
        let mut client = registered_client(Rules::ALL, false);
        let Reply::Renewed(mut renewed) = grant(request_of(&client.tick(0)), 5, Vec::new()) else {
            panic!("expected a renewal")
        };
        renewed.again_ms = again_ms;
        client.reply(10, NodeId(7), &Reply::Renewed(renewed));
        assert_eq!(client.wake_ms(10), 10 + waits_ms);
    }
}

#[test]
fn rebooted_node_waits_out_the_lease_of_a_possible_clone() {
    let mut client = registered_client(Rules::ALL, true);
    let mut first_permit = None;
    for now_ms in (0..10_000).step_by(100) {
        let outputs = client.tick(now_ms);
        if target_of(&outputs).is_some() {
            client.reply(now_ms, NodeId(7), &grant(request_of(&outputs), 5, Vec::new()));
        }
        first_permit = first_permit.or(client.permit(now_ms).map(|_| now_ms));
    }
    // The first step after `lost_wait_ms`, which is 4,336 ms.
    assert_eq!(first_permit, Some(4_400));
}

#[test]
fn superseded_incarnation_stops() {
    let mut client = registered_client(Rules::ALL, false);
    let registration = NodeRegistration {
        incarnation: Some(Incarnation(2)),
        generation: Generation(1),
        status: NodeStatus::Ready,
    };
    assert_eq!(
        client.applied(LocalView {
            index: 11,
            standing: Some(registration)
        }),
        [client::Output::Superseded]
    );
}

#[test]
fn registration_and_return_are_retried_until_applied() {
    let config = LeaseClientConfig {
        node: NodeId(1),
        incarnation: Incarnation(5),
        nonce_seed: 3,
        rebooted: false,
    };
    let mut client = LeaseClient::new(TIMING, config, vec![NodeId(7)]);
    client.applied(applied(10, 1));
    let register = [client::Output::RegisterNeeded {
        replaces: Some(Incarnation(1)),
    }];
    assert_eq!(client.tick(0), register);
    assert!(client.tick(400).is_empty());
    assert_eq!(client.tick(500), register);
    let registration = NodeRegistration {
        incarnation: Some(Incarnation(5)),
        generation: Generation(1),
        status: NodeStatus::Ready,
    };
    client.applied(LocalView {
        index: 11,
        standing: Some(registration),
    });
    let request = request_of(&client.tick(1_000));
    // The leader has revoked this generation (`GivenUp`).
    let rejection = Refusal::GivenUp {
        generation: Generation(1),
        challenge: Nonce(77),
    };
    let needed = [client::Output::ReturnNeeded {
        generation: Generation(1),
        nonce: Nonce(77),
    }];
    assert_eq!(
        client.reply(
            1_001,
            NodeId(7),
            &Reply::Refused {
                nonce: request.nonce,
                refusal: rejection
            }
        ),
        needed
    );
    assert!(!client.tick(1_200).contains(&needed[0]));
    assert!(client.tick(1_501).contains(&needed[0]));
    client.applied(LocalView {
        index: 12,
        standing: Some(NodeRegistration {
            generation: Generation(2),
            ..registration
        }),
    });
    assert!(!client.tick(2_100).contains(&needed[0]));
}

/// Returns the time and target of each request in the first two seconds, if node 8 leads and no voter responds.
fn retries(nodes: u64, new_leader_ms: Option<u64>) -> Vec<(u64, u64)> {
    let (mut client, voters) = (
        registered_client(Rules::ALL, false),
        vec![NodeId(7), NodeId(8), NodeId(9)],
    );
    client.set_nodes(nodes);
    client.cluster(voters.clone(), Some(NodeId(8)));
    let send = |now_ms| {
        if Some(now_ms) == new_leader_ms {
            client.cluster(voters.clone(), Some(NodeId(7)));
        }
        let is_awake = client.wake_ms(now_ms) == now_ms;
        Some((now_ms, target_of(&client.tick(now_ms))?.0)).inspect(|_| assert!(is_awake))
    };
    (0..=2_000).step_by(10).filter_map(send).collect()
}

#[test]
fn retries_in_a_large_cluster_are_no_more_frequent_than_renewals() {
    // Retries are 150 ms apart up to 37 nodes, then 4 ms per node, capped at the renewal period of 500 ms.
    assert_eq!(retries(37, None).len(), 14);
    assert_eq!(retries(60, None).len(), 9);
    for nodes in [125, 1_000] {
        assert_eq!(
            retries(nodes, None),
            [(0, 8), (500, 8), (1_000, 8), (1_500, 9), (2_000, 7)]
        );
    }
}

#[test]
fn a_node_of_a_large_cluster_contacts_a_new_leader_at_once() {
    assert_eq!(retries(125, Some(620))[..4], [(0, 8), (500, 8), (620, 7), (1_120, 7)]);
}

#[test]
fn a_node_of_a_large_cluster_stays_with_a_leader_that_responds_late() {
    let mut client = registered_client(Rules::ALL, false);
    client.set_nodes(125);
    client.cluster(vec![NodeId(7), NodeId(8), NodeId(9)], Some(NodeId(8)));
    let mut pending = request_of(&client.tick(0));
    for now_ms in (500..5_000).step_by(500) {
        let next = client.tick(now_ms);
        assert_eq!(target_of(&next), Some(NodeId(8)), "at {now_ms}");
        let late = std::mem::replace(&mut pending, request_of(&next));
        // The first response triggers an immediate follow-up request, which gets no response.
        let confirmed = client.reply(now_ms, NodeId(8), &grant(late, 5, Vec::new()));
        assert_eq!(confirmed.len(), usize::from(now_ms == 500));
    }
}

#[test]
fn a_node_of_a_large_cluster_without_a_leader_changes_voter_rarely() {
    let mut client = registered_client(Rules::ALL, false);
    client.set_nodes(125);
    let send = |round: u64| {
        let outputs = client.tick(500 * round);
        let (to, nonce) = (target_of(&outputs).unwrap(), request_of(&outputs).nonce);
        let rejection = Refusal::NotLeader { leader: None };
        client.reply(
            500 * round + 1,
            to,
            &Reply::Refused {
                nonce,
                refusal: rejection,
            },
        );
        to.0
    };
    assert_eq!((0..24).map(send).collect::<Vec<_>>(), [[8; 8], [9; 8], [7; 8]].concat());
}
