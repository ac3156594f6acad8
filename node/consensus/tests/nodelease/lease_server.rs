//! Tests the lease server in isolation.
//!
//! A node's `quiet` is the grace period of a planned restart. A request is `in_force` if its sender holds a valid
//! lease. `BeginRound` starts a quorum round, which confirms leadership.

use std::collections::BTreeMap;

use holdfast_consensus::nodelease::server::{ClusterView, LeaseServer, NodeView, Now, Output, Quiet, Verdict};
use holdfast_consensus::nodelease::wire::{Refusal, Renew, Reply};
use holdfast_consensus::nodelease::{Rules, Timing};
use holdfast_proto::id::{Generation, Incarnation, LeaseId, NodeId, Nonce};
use holdfast_proto::node::NodeStatus;
use holdfast_proto::time::Timestamp;

use super::lease_client::{registered_client, request_of};

const TIMING: Timing = Timing::METRO;

#[derive(Default)]
struct View {
    nodes: BTreeMap<NodeId, NodeView>,
    limits: Vec<(LeaseId, Timestamp)>,
}

impl View {
    fn of(count: u64) -> Self {
        let node = |id| NodeView {
            node: NodeId(id),
            incarnation: Some(Incarnation(1)),
            generation: Generation(1),
            status: NodeStatus::Ready,
            quiet: None,
        };
        Self {
            nodes: (1..=count).map(|id| (NodeId(id), node(id))).collect(),
            limits: Vec::new(),
        }
    }

    fn edit(&mut self, id: u64) -> &mut NodeView {
        self.nodes.get_mut(&NodeId(id)).unwrap()
    }
}

impl ClusterView for View {
    fn for_each_node(&self, visit: &mut dyn FnMut(NodeView)) {
        self.nodes.values().copied().for_each(visit);
    }
    fn node(&self, node: NodeId) -> Option<NodeView> {
        self.nodes.get(&node).copied()
    }
    fn for_each_limit(&self, _: NodeId, visit: &mut dyn FnMut(LeaseId, Timestamp)) {
        self.limits.iter().for_each(|(lease, until)| visit(*lease, *until));
    }
}

/// A leader that has applied an entry of its term, and whose quorum rounds finish within a tick.
struct Leader {
    server: LeaseServer,
    now_ms: u64,
    open_rounds: Vec<u64>,
    replies: Vec<(NodeId, Reply)>,
    verdicts: Vec<Verdict>,
}

impl Leader {
    fn new(rules: Rules, view: &View) -> Self {
        let mut server = LeaseServer::with_rules(TIMING, rules);
        server.applied(0, view);
        server.lead(0, 9);
        server.own_term_applied(0);
        Self {
            server,
            now_ms: 0,
            open_rounds: Vec::new(),
            replies: Vec::new(),
            verdicts: Vec::new(),
        }
    }

    fn now(&self) -> Now {
        Now {
            boot_ms: self.now_ms,
            stamp: Timestamp(1_000_000 + self.now_ms),
        }
    }

    fn handle(&mut self, outputs: Vec<Output>) {
        for output in outputs {
            match output {
                Output::BeginRound(number) => self.open_rounds.push(number),
                Output::Reply { to, reply } => self.replies.push((to, reply)),
                Output::Propose(verdict) => self.verdicts.push(verdict),
            }
        }
    }

    fn finish(&mut self, view: &View) {
        for number in std::mem::take(&mut self.open_rounds) {
            let outputs = self.server.round_finished(self.now(), number, 7, view);
            self.handle(outputs);
        }
    }

    /// Starts the round for pending requests at the earliest allowed time.
    fn start_round(&mut self) {
        if let Some(at_ms) = self.server.wake_ms() {
            self.now_ms = self.now_ms.max(at_ms);
            let begun = self.server.poll(self.now_ms);
            self.handle(begun.into_iter().collect());
        }
    }

    fn tick(&mut self, view: &View) {
        self.now_ms += TIMING.tick_ms;
        let outputs = self.server.tick(self.now(), true, view);
        self.handle(outputs);
    }

    /// Advances time in punctual ticks, finishing each one's quorum round.
    fn advance(&mut self, ms: u64, view: &View) {
        self.ticks(ms / TIMING.tick_ms, view);
    }

    fn ticks(&mut self, count: u64, view: &View) {
        for _ in 0..count {
            self.tick(view);
            self.finish(view);
        }
    }

    fn request(&mut self, id: u64, nonce: u64, in_force: bool, view: &View) {
        let renew = Renew {
            node: NodeId(id),
            incarnation: Incarnation(1),
            generation: Generation(1),
            nonce: Nonce(nonce),
            in_force,
        };
        let outputs = self.server.request(self.now(), NodeId(id), renew, view);
        self.handle(outputs);
    }

    fn unreachable(&self) -> usize {
        let count = |verdict: &Verdict| {
            if let Verdict::Unreachable(pairs) = verdict {
                pairs.len()
            } else {
                0
            }
        };
        self.verdicts.iter().map(count).sum()
    }

    fn lost(&self) -> usize {
        let count = |verdict: &Verdict| {
            if let Verdict::Lost(pairs) = verdict {
                pairs.len()
            } else {
                0
            }
        };
        self.verdicts.iter().map(count).sum()
    }
}

#[test]
fn loss_wait_covers_worst_case_clock_drift() {
    for rho_permille in 0..200 {
        for (node_ttl_ms, stop_bound_ms) in [(4_000, 250), (10_000, 250), (46, 20), (1, 1), (4_000, 3_000)] {
            let timing = Timing {
                rho_permille,
                node_ttl_ms,
                stop_bound_ms,
                ..TIMING
            };
            // Compare a fast leader's wait with a slow node's lease in real time, cross-multiplied to avoid division.
            let least_waited = timing.lost_wait_ms() * (1_000 - rho_permille);
            let longest_held = (node_ttl_ms + stop_bound_ms) * (1_000 + rho_permille);
            assert!(least_waited >= longest_held);
        }
    }
    assert_eq!(TIMING.lost_wait_ms(), 4_336);
    // The stop bound also runs on the node's clock, so adding it after the drift correction is not enough.
    let stop_added = (TIMING.node_ttl_ms * (1_000 + TIMING.rho_permille)).div_ceil(1_000 - TIMING.rho_permille)
        + TIMING.stop_bound_ms;
    assert!(
        stop_added * (1_000 - TIMING.rho_permille)
            < (TIMING.node_ttl_ms + TIMING.stop_bound_ms) * (1_000 + TIMING.rho_permille)
    );
}

#[test]
fn request_is_validated_when_the_response_is_sent() {
    let renewed_after_unreachable = |rules: Rules| {
        let view = View::of(1);
        let mut leader = Leader::new(rules, &view);
        // A node that gets no responses retries on every tick. Each request waits for the round after the one in
        // flight.
        while leader.unreachable() == 0 {
            leader.request(1, 6, false, &view);
            let in_flight = std::mem::take(&mut leader.open_rounds);
            leader.replies.clear();
            leader.tick(&view);
            for number in in_flight {
                let outputs = leader.server.round_finished(leader.now(), number, 7, &view);
                leader.handle(outputs);
            }
        }
        // The node was marked unreachable between its last request and the end of that round.
        leader
            .replies
            .iter()
            .any(|(_, reply)| matches!(reply, Reply::Renewed(_)))
    };
    assert!(!renewed_after_unreachable(Rules::ALL));
    assert!(renewed_after_unreachable(Rules {
        judged_at_sending: false,
        ..Rules::ALL
    }));
}

#[test]
fn losses_are_capped_per_minute() {
    let run = |rules: Rules| {
        let mut view = View::of(100);
        let mut leader = Leader::new(rules, &view);
        leader.advance(2_000, &view);
        assert_eq!(leader.unreachable(), 100);
        view.nodes
            .values_mut()
            .for_each(|node| node.status = NodeStatus::Unreachable);
        leader.server.applied(leader.now_ms, &view);
        leader.advance(10_000, &view);
        let mut lost: Vec<NodeId> = Vec::new();
        for verdict in &leader.verdicts {
            if let Verdict::Lost(pairs) = verdict {
                lost.extend(pairs.iter().map(|(node, _)| *node));
            }
        }
        lost.sort_unstable();
        lost.dedup();
        (lost.len(), leader)
    };
    // One in eight of the 100 nodes.
    assert_eq!(run(Rules::ALL).0, 12);
    assert_eq!(
        run(Rules {
            loss_cap: false,
            ..Rules::ALL
        })
        .0,
        100
    );
}

#[test]
fn the_loss_rate_limit_survives_a_leader_change() {
    let mut view = View::of(100);
    let mut leader = Leader::new(Rules::ALL, &view);
    leader.ticks(1, &view);
    (1..=100).for_each(|id| {
        view.edit(id).status = if id <= 12 {
            NodeStatus::Lost
        } else {
            NodeStatus::Unreachable
        }
    });
    leader.server.applied(leader.now_ms, &view);
    leader.server.lead(leader.now_ms, 3);
    leader.server.own_term_applied(leader.now_ms);
    leader.advance(10_000, &view);
    assert_eq!(
        leader.lost(),
        0,
        "the previous leader exhausted this minute's loss limit"
    );
}

/// A quiet period is the grace period of a planned restart.
#[test]
fn node_is_not_marked_unreachable_during_a_quiet_period() {
    let run = |rules: Rules| {
        let mut view = View::of(1);
        let mut leader = Leader::new(rules, &view);
        view.edit(1).quiet = Some(Quiet {
            until: Timestamp(1_120_000),
            left_ms: 60_000,
        });
        leader.server.applied(0, &view);
        leader.advance(60_000, &view);
        let during = leader.unreachable();
        leader.advance(4_000, &view);
        (during, leader.unreachable())
    };
    let (during, after) = run(Rules::ALL);
    assert!(during == 0 && after > 0);
    assert!(
        run(Rules {
            quiet: false,
            ..Rules::ALL
        })
        .0 > 0
    );
}

#[test]
fn cleared_quiet_period_allows_unreachable_but_still_delays_loss() {
    let mut view = View::of(1);
    let mut leader = Leader::new(Rules::ALL, &view);
    view.edit(1).quiet = Some(Quiet {
        until: Timestamp(1_120_000),
        left_ms: 30_000,
    });
    leader.server.applied(0, &view);
    leader.advance(5_000, &view);
    view.edit(1).quiet = None;
    leader.server.applied(leader.now_ms, &view);
    leader.advance(2_000, &view);
    assert_eq!(leader.unreachable(), 1);
    view.edit(1).status = NodeStatus::Unreachable;
    leader.server.applied(leader.now_ms, &view);
    leader.advance(23_000, &view);
    assert_eq!(
        (leader.now_ms, leader.lost()),
        (30_000, 0),
        "the supervisors' extended deadline has not passed"
    );
    leader.advance(1_500, &view);
    assert_eq!(leader.lost(), 1);
}

#[test]
fn unapplied_verdict_is_proposed_again() {
    let view = View::of(1);
    let mut leader = Leader::new(Rules::ALL, &view);
    leader.ticks(19, &view);
    assert_eq!(
        leader.unreachable(),
        4,
        "expected a proposal after six ticks, then every four"
    );
}

#[test]
fn ticks_without_a_quorum_round_do_not_count() {
    let view = View::of(1);
    let mut leader = Leader::new(Rules::ALL, &view);
    for _ in 0..100 {
        leader.tick(&view);
        leader.open_rounds.clear();
    }
    assert_eq!(leader.unreachable(), 0);
}

#[test]
fn an_unreachable_node_has_time_to_return_once_the_quorum_is_back() {
    let mut view = View::of(1);
    let mut leader = Leader::new(Rules::ALL, &view);
    leader.ticks(7, &view);
    view.edit(1).status = NodeStatus::Unreachable;
    (0..120).for_each(|_| leader.tick(&view));
    leader.finish(&view);
    leader.advance(TIMING.node_ttl_ms, &view);
    assert_eq!((leader.unreachable(), leader.lost()), (1, 0));
    leader.ticks(3, &view);
    assert_eq!(leader.lost(), 1);
}

#[test]
fn an_unreachable_node_has_time_to_find_a_new_leader() {
    let mut view = View::of(1);
    view.edit(1).status = NodeStatus::Unreachable;
    let mut leader = Leader::new(Rules::ALL, &view);
    leader.server.follow(None);
    leader.now_ms += 30_000;
    leader.server.lead(leader.now_ms, 9);
    leader.server.own_term_applied(leader.now_ms);
    leader.ticks(u64::from(TIMING.silence_ticks) - 1, &view);
    assert_eq!(leader.lost(), 0);
    leader.ticks(1, &view);
    assert_eq!(leader.lost(), 1);
}

#[test]
fn requests_of_a_failed_round_move_to_the_next() {
    let view = View::of(2);
    let mut leader = Leader::new(Rules::ALL, &view);
    leader.now_ms = 50;
    leader.request(1, 5, true, &view);
    let failed = leader.open_rounds.pop().unwrap();
    leader.server.round_failed(failed);
    assert!(leader.replies.is_empty());
    leader.now_ms += TIMING.round_gap_ms;
    assert!(leader.server.wake_ms().unwrap() <= leader.now_ms);
    let begun = leader.server.poll(leader.now_ms);
    leader.handle(begun.into_iter().collect());
    leader.finish(&view);
    assert!(matches!(leader.replies[..], [(NodeId(1), Reply::Renewed(_))]));
}

#[test]
fn concurrent_requests_share_a_round() {
    let view = View::of(1_000);
    let mut leader = Leader::new(Rules::ALL, &view);
    leader.now_ms = 50;
    (1..=1_000).for_each(|id| leader.request(id, id, true, &view));
    assert_eq!(leader.open_rounds.len(), 1);
    leader.finish(&view);
    assert_eq!(leader.replies.len(), 1, "the first round covers only the first request");
    leader.now_ms += TIMING.round_gap_ms;
    let begun = leader.server.poll(leader.now_ms);
    leader.handle(begun.into_iter().collect());
    leader.finish(&view);
    assert_eq!(leader.replies.len(), 1_000);
}

#[test]
fn request_for_another_node_is_ignored() {
    let view = View::of(2);
    let mut leader = Leader::new(Rules::ALL, &view);
    let renew = Renew {
        node: NodeId(1),
        incarnation: Incarnation(1),
        generation: Generation(1),
        nonce: Nonce(1),
        in_force: true,
    };
    assert_eq!(leader.server.request(leader.now(), NodeId(2), renew, &view), Vec::new());
    leader.advance(2_000, &view);
    assert!(leader.replies.is_empty());
    assert_eq!(
        leader.unreachable(),
        2,
        "the request must not count as contact from either node"
    );
}

#[test]
fn stale_incarnation_is_rejected() {
    let mut view = View::of(1);
    view.edit(1).incarnation = Some(Incarnation(2));
    let mut leader = Leader::new(Rules::ALL, &view);
    leader.request(1, 5, true, &view);
    leader.finish(&view);
    leader.ticks(1, &view);
    assert!(matches!(
        leader.replies[..],
        [(
            _,
            Reply::Refused {
                refusal: Refusal::Moved { .. },
                ..
            }
        )]
    ));
}

#[test]
fn a_node_with_many_leases_gets_every_limit() {
    let mut view = View::of(1);
    let count = 1_000;
    view.limits = (0..count)
        .map(|index| (LeaseId::from_index(index), Timestamp(1_005_000)))
        .collect();
    let mut leader = Leader::new(Rules::ALL, &view);
    let mut client = registered_client(Rules::ALL, false);
    let request = request_of(&client.tick(100));
    let outputs = leader.server.request(leader.now(), NodeId(1), request, &view);
    leader.handle(outputs);
    leader.finish(&view);
    assert_eq!(leader.replies.len(), 1);
    for (_, reply) in std::mem::take(&mut leader.replies) {
        client.reply(110, NodeId(9), &reply);
    }
    assert_eq!(client.run_until().count() as u64, count);
    assert!(client.run_until().all(|(_, until_ms)| until_ms == 100 + 5_000));
    client.keep_leases(|lease| lease.index < 3);
    assert_eq!(client.run_until().count(), 3);
}

/// Renews each node and returns its next renewal time, on the leader's clock.
fn next_renewal_times(leader: &mut Leader, ids: &[u64], view: &View) -> Vec<u64> {
    ids.iter()
        .for_each(|id| leader.request(*id, leader.now_ms + *id, true, view));
    leader.finish(view);
    leader.start_round();
    leader.finish(view);
    let next_renewal_ms = |(_, reply): (NodeId, Reply)| match reply {
        Reply::Renewed(renewed) => Some(leader.now_ms + renewed.again_ms),
        Reply::Refused { .. } => None,
    };
    std::mem::take(&mut leader.replies)
        .into_iter()
        .filter_map(next_renewal_ms)
        .collect()
}

#[test]
fn small_cluster_renewals_align_just_before_a_tick() {
    let view = View::of(3);
    let mut leader = Leader::new(Rules::ALL, &view);
    let mut times = Vec::new();
    for id in 1..=3 {
        // Send requests at different offsets, in both halves of the renewal interval.
        leader.ticks(id, &view);
        leader.now_ms += 60 * id;
        times.extend(next_renewal_times(&mut leader, &[id], &view));
        leader.now_ms -= 60 * id;
    }
    assert_eq!(times.len(), 3);
    let moment = times[0] % TIMING.renew_every_ms;
    assert!(times.iter().all(|at| at % TIMING.renew_every_ms == moment), "{times:?}");
    let before_tick = TIMING.tick_ms - times[0] % TIMING.tick_ms;
    assert!(
        before_tick < TIMING.tick_ms / 2,
        "{before_tick} ms before a tick is too early to share its quorum round"
    );
}

#[test]
fn large_cluster_renewals_spread_over_the_interval() {
    let view = View::of(1_000);
    let mut leader = Leader::new(Rules::ALL, &view);
    leader.ticks(4, &view);
    let ids: Vec<_> = (1..=1_000).collect();
    next_renewal_times(&mut leader, &ids, &view);
    leader.ticks(2, &view);
    let mut nodes_per_slot = BTreeMap::<u64, usize>::new();
    for at in next_renewal_times(&mut leader, &ids, &view) {
        *nodes_per_slot.entry(at % TIMING.renew_every_ms).or_default() += 1;
    }
    assert_eq!(nodes_per_slot.values().sum::<usize>(), 1_000);
    assert!(nodes_per_slot.values().all(|nodes| *nodes <= 64), "{nodes_per_slot:?}");
}
