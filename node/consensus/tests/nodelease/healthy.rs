//! Checks that 1,000 healthy nodes survive five leader changes without being marked unreachable or frozen.

use std::collections::BTreeMap;

use holdfast_consensus::nodelease::client::{LeaseClient, LeaseClientConfig, LocalView, NodeRegistration};
use holdfast_consensus::nodelease::server::{ClusterView, LeaseServer, NodeView, Now, Verdict};
use holdfast_consensus::nodelease::wire::{Message, decode, encode};
use holdfast_consensus::nodelease::{Timing, client, server};
use holdfast_proto::id::{Generation, Incarnation, LeaseId, NodeId};
use holdfast_proto::node::NodeStatus;
use holdfast_proto::time::Timestamp;

use crate::mix;

const NODES: u64 = 1_000;
const VOTERS: usize = 3;
const STEP_MS: u64 = 10;
/// Worst-case leaderless time per change: two split votes in a row.
const LEADERLESS_MS: u64 = 1_600;
/// QUIC's first probe timeout on this network: RTT, RTT variance and the peer's ACK delay.
const RETRANSMIT_MS: u64 = 50;

/// A cluster in which every node is ready. Node IDs start at 100, to keep them apart from the voters'.
struct Healthy;

impl ClusterView for Healthy {
    fn for_each_node(&self, visit: &mut dyn FnMut(NodeView)) {
        (0..NODES).filter_map(|id| self.node(NodeId(100 + id))).for_each(visit);
    }
    fn node(&self, node: NodeId) -> Option<NodeView> {
        let view = NodeView {
            node,
            incarnation: Some(Incarnation(1)),
            generation: Generation(1),
            status: NodeStatus::Ready,
            // No grace period for a planned restart.
            quiet: None,
        };
        (100..100 + NODES).contains(&node.0).then_some(view)
    }
    /// Visits the end times of a node's workload leases. These nodes have none.
    fn for_each_limit(&self, _: NodeId, _: &mut dyn FnMut(LeaseId, Timestamp)) {}
}

#[derive(Debug, Clone)]
enum Event {
    Request {
        voter: usize,
        frame: bytes::Bytes,
        from: NodeId,
    },
    Reply {
        frame: bytes::Bytes,
        from: NodeId,
        to: NodeId,
    },
    /// A quorum has confirmed the leader, which completes the round that `BeginRound` started.
    QuorumRoundDone { voter: usize, number: u64, term: u64 },
}

/// Loses one in 30 transmissions of a request or reply, and delays every delivery by 1 to 8 ms. A lost message is
/// dropped, or with `retransmits` arrives late.
struct LossyNetwork {
    events: BTreeMap<(u64, u64), Event>,
    count: u64,
    seed: u64,
    /// Whether lost messages are retransmitted with exponential backoff, as on a QUIC stream.
    retransmits: bool,
}

impl LossyNetwork {
    fn random(&mut self, below: u64) -> u64 {
        self.seed = mix(self.seed);
        self.seed % below
    }

    fn send(&mut self, now_ms: u64, event: Event) {
        let mut delay_ms = 0;
        // A round's result is local to the leader, not a message, so it is never lost. Raft traffic is not simulated.
        while !matches!(event, Event::QuorumRoundDone { .. }) && self.random(30) == 0 {
            if !self.retransmits {
                return;
            }
            delay_ms = 2 * delay_ms + RETRANSMIT_MS;
        }
        let at = now_ms + delay_ms + 1 + self.random(8);
        self.count += 1;
        self.events.insert((at, self.count), event);
    }
}

struct Run {
    now_ms: u64,
    clients: Vec<LeaseClient>,
    servers: Vec<LeaseServer>,
    leader: Option<usize>,
    term: u64,
    network: LossyNetwork,
    marked_down: Vec<(u64, NodeId)>,
    min_remaining_ms: u64,
}

impl Run {
    fn new(seed: u64) -> Self {
        let client = |id: u64| {
            let config = LeaseClientConfig {
                node: NodeId(100 + id),
                incarnation: Incarnation(1),
                nonce_seed: mix(seed ^ id),
                rebooted: false,
            };
            let mut client = LeaseClient::new(Timing::METRO, config, (0..VOTERS as u64).map(NodeId).collect());
            let registration = NodeRegistration {
                incarnation: Some(Incarnation(1)),
                generation: Generation(1),
                status: NodeStatus::Ready,
            };
            client.applied(LocalView {
                index: 1,
                // The node's registration in its applied state.
                standing: Some(registration),
            });
            client
        };
        Self {
            now_ms: 0,
            clients: (0..NODES).map(client).collect(),
            servers: (0..VOTERS).map(|_| LeaseServer::new(Timing::METRO)).collect(),
            leader: None,
            term: 0,
            network: LossyNetwork {
                events: BTreeMap::new(),
                count: 0,
                seed,
                retransmits: false,
            },
            marked_down: Vec::new(),
            min_remaining_ms: u64::MAX,
        }
    }

    fn elect(&mut self, voter: usize) {
        self.servers
            .iter_mut()
            .for_each(|server| server.follow(Some(NodeId(voter as u64))));
        (self.leader, self.term) = (Some(voter), self.term + 1);
        self.servers[voter].lead(self.now_ms, self.term);
        self.servers[voter].own_term_applied(self.now_ms);
    }

    /// Kills the leader and drops messages in flight to and from it.
    fn kill(&mut self) {
        if let Some(dead) = self.leader.take() {
            self.servers.iter_mut().for_each(|server| server.follow(None));
            self.network.events.retain(|_, event| match event {
                Event::Request { voter, .. } | Event::QuorumRoundDone { voter, .. } => *voter != dead,
                Event::Reply { from, .. } => from.0 != dead as u64,
            });
        }
    }

    fn outputs(&mut self, voter: usize, outputs: Vec<server::Output>) {
        for output in outputs {
            match output {
                server::Output::BeginRound(number) => self.network.send(
                    self.now_ms,
                    Event::QuorumRoundDone {
                        voter,
                        number,
                        term: self.term,
                    },
                ),
                server::Output::Reply { to, reply } => {
                    let frame = encode(&Message::Reply(reply));
                    self.network.send(
                        self.now_ms,
                        Event::Reply {
                            frame,
                            from: NodeId(voter as u64),
                            to,
                        },
                    );
                }
                server::Output::Propose(Verdict::Unreachable(pairs) | Verdict::Lost(pairs)) => {
                    self.marked_down
                        .extend(pairs.iter().map(|(node, _)| (self.now_ms, *node)));
                }
            }
        }
    }

    /// Sends a node's lease renewal requests (`Message::Question`).
    fn send_requests(&mut self, outputs: Vec<client::Output>, from: NodeId) {
        for output in outputs {
            let client::Output::Send { to, renew } = output else {
                panic!("a healthy node sends only renewal requests: {output:?}")
            };
            self.network.send(
                self.now_ms,
                Event::Request {
                    voter: to.0 as usize,
                    frame: encode(&Message::Question(renew)),
                    from,
                },
            );
        }
    }

    fn deliver(&mut self, event: Event) {
        let now = Now {
            boot_ms: self.now_ms,
            stamp: Timestamp(self.now_ms),
        };
        match event {
            Event::Request { voter, frame, from } => {
                let Message::Question(renew) = decode(&frame).unwrap() else {
                    panic!("expected a request")
                };
                let outputs = self.servers[voter].request(now, from, renew, &Healthy);
                self.outputs(voter, outputs);
            }
            Event::Reply { frame, from, to } => {
                let Message::Reply(reply) = decode(&frame).unwrap() else {
                    panic!("expected a reply")
                };
                let outputs = self.clients[(to.0 - 100) as usize].reply(self.now_ms, from, &reply);
                self.send_requests(outputs, to);
            }
            Event::QuorumRoundDone { voter, number, term } => {
                if (self.leader, self.term) == (Some(voter), term) {
                    // The commit index is 1, which every client has applied.
                    let outputs = self.servers[voter].round_finished(now, number, 1, &Healthy);
                    self.outputs(voter, outputs);
                }
            }
        }
    }

    fn advance(&mut self, ms: u64) {
        for _ in 0..ms / STEP_MS {
            self.now_ms += STEP_MS;
            while let Some(entry) = self
                .network
                .events
                .first_entry()
                .filter(|entry| entry.key().0 <= self.now_ms)
            {
                let event = entry.remove();
                self.deliver(event);
            }
            if let Some(leader) = self.leader {
                let now = Now {
                    boot_ms: self.now_ms,
                    stamp: Timestamp(self.now_ms),
                };
                let mut outputs = self.servers[leader].poll(self.now_ms).into_iter().collect::<Vec<_>>();
                if self.now_ms.is_multiple_of(Timing::METRO.tick_ms) {
                    // `true`: the request queue has been emptied since the last tick.
                    outputs.extend(self.servers[leader].tick(now, true, &Healthy));
                }
                self.outputs(leader, outputs);
            }
            for index in 0..self.clients.len() {
                let now_ms = self.now_ms;
                let outputs = self.clients[index].tick(now_ms);
                self.send_requests(outputs, NodeId(100 + index as u64));
                if let Some(deadline_ms) = self.clients[index].deadline_ms() {
                    self.min_remaining_ms = self.min_remaining_ms.min(deadline_ms.saturating_sub(now_ms));
                }
            }
        }
    }
}

#[test]
fn a_thousand_healthy_nodes_survive_five_leader_changes() {
    assert_survives_five_leader_changes(Run::new(20_261_130));
}

/// `set_nodes` turns on pacing: the minimum interval between a client's retries grows with the cluster size. Retries
/// are then too rare to make up for lost messages, so the transport must retransmit.
#[test]
fn a_thousand_nodes_with_paced_retries_survive_five_leader_changes() {
    let mut run = Run::new(20_261_130);
    run.network.retransmits = true;
    run.clients.iter_mut().for_each(|client| client.set_nodes(NODES));
    assert_survives_five_leader_changes(run);
}

fn assert_survives_five_leader_changes(mut run: Run) {
    run.elect(0);
    run.advance(2_000);
    for change in 1..=5 {
        run.kill();
        run.advance(LEADERLESS_MS);
        run.elect(change % VOTERS);
        run.advance(3_000);
    }
    assert_eq!(run.marked_down, []);
    assert!(run.clients.iter().all(|client| client.has_valid_lease(run.now_ms)));
    assert!(run.min_remaining_ms > 0, "a node lease expired");
}
