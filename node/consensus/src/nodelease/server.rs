//! The node lease server. Every voter runs one, but only the leader grants renewals and detects failures.
//!
//! A renewal is granted only if, at the moment of responding, the leader:
//!
//! - has been confirmed by a quorum round that started after the request arrived,
//! - has applied an entry of its own term,
//! - has the request's incarnation and generation in its state, and
//! - has not revoked that generation by proposing to mark it unreachable.
//!
//! The failure detector counts only *healthy ticks*: those that ran on time, with the request queue drained and a
//! quorum round completed. An overloaded or partitioned leader therefore does not blame other nodes.

mod detector;

use std::collections::{BTreeMap, VecDeque};

use holdfast_proto::id::{Generation, NodeId, Nonce};
use holdfast_proto::node::NodeStatus;
use holdfast_proto::node_lease::{LeaseTiming, WAN_TTL_MS};
use holdfast_proto::time::Timestamp;

use super::observations::Observations;
pub use super::view::{ClusterView, NodeView, Quiet};
use super::wire::{NODE_LEASE, Refusal, Renew, Renewed, Reply, RunFor};
use super::{Rules, Timing, mix, phase};

/// Challenges kept per node. Any recent one is accepted, because a node's `ReturnNode` can race with the next
/// rejection.
const CHALLENGES_MAX: usize = 16;
/// Healthy ticks after which an unapplied verdict is proposed again.
const REPROPOSE_TICKS: u32 = 4;

/// A failure detector decision, to be proposed as one batch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Verdict {
    /// `MarkNodeUnreachable`: this leader rejects these generations from now on.
    Unreachable(Vec<(NodeId, Generation)>),
    /// `MarkNodeLost`: every renewal of these generations has expired, and their workloads have had time to stop.
    Lost(Vec<(NodeId, Generation)>),
}

/// An action that the caller must perform before supplying more input.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Output {
    /// Start a quorum round, and report its result under this number.
    BeginRound(u64),
    /// Send a response.
    Reply {
        /// The requesting node.
        to: NodeId,
        /// The response.
        reply: Reply,
    },
    /// Propose a verdict to the log.
    Propose(Verdict),
}

/// The clock readings for one step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Now {
    /// Boot clock.
    pub boot_ms: u64,
    /// Cluster time: the timestamp that the leader would give an entry now.
    pub stamp: Timestamp,
}

#[derive(Debug, Clone, Copy)]
struct PendingRequest {
    renew: Renew,
    /// Whether the request was valid on arrival. Used only by mutation tests that disable `judged_at_sending`, the rule
    /// that validates it when responding.
    valid_on_arrival: bool,
}

#[derive(Debug)]
struct Round {
    number: u64,
    requests: Vec<PendingRequest>,
}

/// The leader's state for one node, within one term.
#[derive(Debug, Default)]
struct NodeTracker {
    generation: Generation,
    missed_ticks: u32,
    contact_ms: u64,
    renewed_ms: Option<u64>,
    revoked: Option<Generation>,
    /// Healthy ticks since the last proposal about this node.
    proposed_ticks: Option<u32>,
    challenges: VecDeque<(Generation, Nonce)>,
}

#[derive(Debug)]
struct LeaderState {
    /// When this leader applied the first entry of its term. Until then it grants no renewals and detects no failures.
    ready_ms: Option<u64>,
    challenge_seed: u64,
    challenges: u64,
    waiting: BTreeMap<NodeId, PendingRequest>,
    round: Option<Round>,
    round_began_ms: Option<u64>,
    /// Whether a quorum round has succeeded since the last tick.
    round_ended: bool,
    ticked_ms: Option<u64>,
    /// Time of the last healthy tick.
    healthy_tick_ms: Option<u64>,
    /// When the quorum was last restored after an outage longer than the lease duration.
    resumed_ms: u64,
    ticks: u64,
}

/// The server state machine. It performs no IO: the caller supplies requests, quorum round results and ticks, and
/// executes each [`Output`].
#[derive(Debug)]
pub struct LeaseServer {
    configured: Timing,
    /// `configured`, adjusted to the replicated timing setting as of the last tick.
    timing: Timing,
    rules: Rules,
    leading: Option<LeaderState>,
    leader_hint: Option<NodeId>,
    trackers: BTreeMap<NodeId, NodeTracker>,
    observations: Observations,
    rounds: u64,
}

impl LeaseServer {
    /// Creates a server in follower mode.
    #[must_use]
    pub fn new(timing: Timing) -> Self {
        Self::with_rules(timing, Rules::ALL)
    }

    /// Like [`Self::new`], but can disable safety rules for mutation testing.
    #[doc(hidden)]
    #[must_use]
    pub fn with_rules(timing: Timing, rules: Rules) -> Self {
        Self {
            configured: timing,
            timing,
            rules,
            leading: None,
            leader_hint: None,
            trackers: BTreeMap::new(),
            observations: Observations::default(),
            rounds: 0,
        }
    }

    /// Starts a term as leader, clearing all per-node state. `seed` is a random seed for challenges.
    pub fn lead(&mut self, now_ms: u64, seed: u64) {
        if self.rules.empty_with_term {
            self.trackers.clear();
        } else {
            // Mutation testing: simulate an incomplete reset.
            self.trackers.values_mut().for_each(|tracker| {
                tracker.revoked = None;
                tracker.missed_ticks = 0;
                tracker.contact_ms = now_ms;
            });
        }
        self.leading = Some(LeaderState {
            ready_ms: None,
            challenge_seed: seed,
            challenges: 0,
            waiting: BTreeMap::new(),
            round: None,
            round_began_ms: None,
            round_ended: false,
            ticked_ms: None,
            healthy_tick_ms: None,
            resumed_ms: 0,
            ticks: 0,
        });
    }

    /// Switches to follower mode. Pending requests are dropped, and their clients retry with another voter.
    pub fn follow(&mut self, leader: Option<NodeId>) {
        self.leading = None;
        self.leader_hint = leader;
    }

    /// Records that the leader has applied the first entry of its term.
    pub fn own_term_applied(&mut self, now_ms: u64) {
        if let Some(leading) = &mut self.leading {
            leading.ready_ms.get_or_insert(now_ms);
        }
    }

    /// Records newly applied status changes. Call it on every voter, not just the leader.
    pub fn applied(&mut self, now_ms: u64, view: &impl ClusterView) {
        self.observations.update(now_ms, &self.timing, view);
        let observations = &self.observations;
        self.trackers.retain(|node, _| observations.contains(*node));
    }

    /// Handles a request from the authenticated `peer`. A follower rejects it immediately; the leader queues it for a
    /// quorum round.
    pub fn request(&mut self, now: Now, peer: NodeId, renew: Renew, view: &impl ClusterView) -> Vec<Output> {
        if peer != renew.node {
            // Drop requests that impersonate another node.
            return Vec::new();
        }
        let Some(leading) = &mut self.leading else {
            let refusal = Refusal::NotLeader {
                leader: self.leader_hint,
            };
            return vec![Output::Reply {
                to: peer,
                reply: Reply::Refused {
                    nonce: renew.nonce,
                    refusal,
                },
            }];
        };
        let known = view.node(renew.node);
        let is_current = known
            .is_some_and(|node| node.generation == renew.generation && node.incarnation == Some(renew.incarnation));
        let tracker = self.trackers.entry(renew.node).or_default();
        // A node that can send but not receive must still become unreachable, so only a valid lease (`in_force`) counts
        // as contact.
        if (renew.in_force || !self.rules.deaf_is_silent) && (is_current || !self.rules.generation) {
            tracker.missed_ticks = 0;
            tracker.contact_ms = now.boot_ms;
        }
        let revoked = tracker.revoked == Some(renew.generation);
        let valid_on_arrival = is_current && !revoked && known.is_some_and(|node| is_renewable(node.status));
        leading.waiting.insert(
            renew.node,
            PendingRequest {
                renew,
                valid_on_arrival,
            },
        );
        if !self.rules.quorum_round {
            let waiting: Vec<_> = std::mem::take(&mut leading.waiting).into_values().collect();
            return self.respond(now, 0, waiting, view);
        }
        self.begin_round(now.boot_ms).into_iter().collect()
    }

    /// Responds to the requests of a successful quorum round, whose commit index is `barrier`. The caller must send the
    /// responses before doing anything else.
    pub fn round_finished(&mut self, now: Now, number: u64, barrier: u64, view: &impl ClusterView) -> Vec<Output> {
        let Some(leading) = &mut self.leading else {
            return Vec::new();
        };
        let Some(round) = leading.round.take_if(|round| round.number == number) else {
            return Vec::new();
        };
        leading.round_ended = true;
        let mut outputs = self.respond(now, barrier, round.requests, view);
        if self.leading.as_ref().is_some_and(|leading| !leading.waiting.is_empty()) {
            outputs.extend(self.begin_round(now.boot_ms));
        }
        outputs
    }

    /// Requeues the requests of a failed quorum round, unless their nodes have sent newer ones.
    pub fn round_failed(&mut self, number: u64) {
        let Some(leading) = &mut self.leading else { return };
        let Some(round) = leading.round.take_if(|round| round.number == number) else {
            return;
        };
        for waiting in round.requests {
            leading.waiting.entry(waiting.renew.node).or_insert(waiting);
        }
    }

    /// Runs one tick. `drained` is whether the request queue has been emptied since the last tick.
    pub fn tick(&mut self, now: Now, drained: bool, view: &impl ClusterView) -> Vec<Output> {
        self.timing = self.configured.adjusted_for(view.timing());
        let Some(leading) = &mut self.leading else {
            return Vec::new();
        };
        let last = leading.ticked_ms.replace(now.boot_ms);
        leading.ticks += 1;
        let on_time = last.is_some_and(|last| now.boot_ms - last <= self.timing.tick_ms + self.timing.tick_ms / 2);
        let ended = std::mem::replace(&mut leading.round_ended, false);
        let healthy = !self.rules.good_ticks || (on_time && drained && ended);
        let mut outputs = Vec::new();
        if healthy && let Some(ready_ms) = leading.ready_ms {
            let before_ms = leading.healthy_tick_ms.replace(now.boot_ms).unwrap_or(now.boot_ms);
            // Every lease expired while there was no quorum, so give each node a full timeout again.
            if now.boot_ms - before_ms > self.timing.node_ttl_ms {
                self.trackers.values_mut().for_each(|tracker| tracker.missed_ticks = 0);
                leading.resumed_ms = now.boot_ms;
            }
            outputs.extend(self.detect_failures(now.boot_ms, ready_ms, view));
        }
        // A tick is healthy only if a round finished during it, so start one on every tick while a node is overdue.
        // Otherwise a recent round suffices. Rounds double as Raft heartbeats, so they are at most 1.5 ticks apart.
        let recent = self.began_since(now.boot_ms.saturating_sub(self.timing.tick_ms / 2));
        if !recent || self.has_overdue_node(now.boot_ms, view) {
            outputs.extend(self.begin_round(now.boot_ms));
        }
        outputs
    }

    fn began_since(&self, since_ms: u64) -> bool {
        let began_ms = self.leading.as_ref().and_then(|leading| leading.round_began_ms);
        began_ms.is_some_and(|began_ms| began_ms > since_ms)
    }

    /// Whether any node is late to renew, or is unreachable but not yet lost.
    fn has_overdue_node(&self, now_ms: u64, view: &impl ClusterView) -> bool {
        let timeout_ms = self.timing.renew_every_ms + self.timing.reask_after_ms;
        let mut overdue = false;
        view.for_each_node(&mut |node| {
            let contact_ms = self.trackers.get(&node.node).map_or(0, |tracker| tracker.contact_ms);
            overdue |= match node.status {
                NodeStatus::Ready => contact_ms + timeout_ms <= now_ms,
                NodeStatus::Unreachable => true,
                NodeStatus::Joined | NodeStatus::Lost | NodeStatus::Removed => false,
            };
        });
        overdue
    }

    /// Starts a round for the pending requests if the minimum interval has passed. Call it at `wake_ms`.
    pub fn poll(&mut self, now_ms: u64) -> Option<Output> {
        let has_pending = self.leading.as_ref().is_some_and(|leading| !leading.waiting.is_empty());
        if has_pending { self.begin_round(now_ms) } else { None }
    }

    /// Returns when `poll` should next be called, or `None` if no request is pending or a round is in flight.
    #[must_use]
    pub fn wake_ms(&self) -> Option<u64> {
        let leading = self.leading.as_ref()?;
        let can_begin_round = !leading.waiting.is_empty() && leading.round.is_none();
        can_begin_round.then(|| {
            leading
                .round_began_ms
                .map_or(0, |began| began + self.timing.round_gap_ms)
        })
    }

    /// Whether this leader issued `nonce` as a challenge to that node and generation in its current term. `ReturnNode`
    /// may be proposed only if so.
    #[must_use]
    pub fn admits_return(&self, node: NodeId, generation: Generation, nonce: Nonce) -> bool {
        let challenge = (generation, nonce);
        let known = || {
            self.trackers
                .get(&node)
                .is_some_and(|tracker| tracker.challenges.contains(&challenge))
        };
        self.leading.is_some() && (!self.rules.return_nonce || known())
    }

    /// Whether this voter is the leader and can grant renewals.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        self.leading.as_ref().is_some_and(|leading| leading.ready_ms.is_some())
    }

    fn begin_round(&mut self, now_ms: u64) -> Option<Output> {
        let leading = self.leading.as_mut()?;
        let early = leading
            .round_began_ms
            .is_some_and(|began| now_ms < began + self.timing.round_gap_ms);
        if leading.round.is_some() || early {
            return None;
        }
        self.rounds += 1;
        leading.round_began_ms = Some(now_ms);
        let requests = std::mem::take(&mut leading.waiting).into_values().collect();
        leading.round = Some(Round {
            number: self.rounds,
            requests,
        });
        Some(Output::BeginRound(self.rounds))
    }

    /// Validates and responds in one step, so that no revocation can come between the check and the response.
    fn respond(
        &mut self,
        now: Now,
        barrier: u64,
        requests: Vec<PendingRequest>,
        view: &impl ClusterView,
    ) -> Vec<Output> {
        let ready = self.leading.as_ref().is_some_and(|leading| leading.ready_ms.is_some());
        let mut outputs = Vec::with_capacity(requests.len());
        for waiting in requests {
            let node = waiting.renew.node;
            if !ready && self.rules.own_term {
                if let Some(leading) = &mut self.leading {
                    leading.waiting.entry(node).or_insert(waiting);
                }
                continue;
            }
            match self.decide(&waiting, view) {
                Decision::Grant => {
                    self.trackers.entry(node).or_default().renewed_ms = Some(now.boot_ms);
                    let ticks = self
                        .leading
                        .as_ref()
                        .and_then(|leading| Some((leading.ticks, leading.ticked_ms?)));
                    let again_ms =
                        phase::next_request_delay_ms(&self.timing, now.boot_ms, ticks, node, self.trackers.len());
                    outputs.push(grant(now, barrier, again_ms, waiting.renew, view));
                }
                Decision::Reject(refusal) => {
                    outputs.push(Output::Reply {
                        to: node,
                        reply: Reply::Refused {
                            nonce: waiting.renew.nonce,
                            refusal,
                        },
                    });
                }
                Decision::Ignore => {}
            }
        }
        outputs
    }

    fn decide(&mut self, waiting: &PendingRequest, view: &impl ClusterView) -> Decision {
        let renew = waiting.renew;
        let Some(known) = view.node(renew.node) else {
            return Decision::Reject(Refusal::Unknown);
        };
        if !self.rules.judged_at_sending && waiting.valid_on_arrival {
            return Decision::Grant;
        }
        if !self.rules.generation {
            return Decision::Grant;
        }
        if renew.generation > known.generation {
            // The node learned its new generation before this replica applied it. It will retry shortly.
            return Decision::Ignore;
        }
        if renew.generation < known.generation || known.incarnation != Some(renew.incarnation) {
            return Decision::Reject(Refusal::Moved {
                generation: known.generation,
            });
        }
        let revoked = self
            .trackers
            .get(&renew.node)
            .is_some_and(|tracker| tracker.revoked == Some(renew.generation));
        if self.rules.refuse_after_unreachable && (revoked || !is_renewable(known.status)) {
            return Decision::Reject(self.challenge(renew));
        }
        Decision::Grant
    }

    /// Rejects a revoked generation, with a fresh nonce that the node must echo in `ReturnNode`.
    fn challenge(&mut self, renew: Renew) -> Refusal {
        let Some(leading) = &mut self.leading else {
            return Refusal::NotLeader { leader: None };
        };
        let challenge = Nonce(mix(leading.challenge_seed.wrapping_add(leading.challenges)));
        leading.challenges += 1;
        let issued = &mut self.trackers.entry(renew.node).or_default().challenges;
        if issued.len() == CHALLENGES_MAX {
            issued.pop_front();
        }
        issued.push_back((renew.generation, challenge));
        Refusal::GivenUp {
            generation: renew.generation,
            challenge,
        }
    }
}

enum Decision {
    Grant,
    Reject(Refusal),
    Ignore,
}

fn is_renewable(status: NodeStatus) -> bool {
    matches!(status, NodeStatus::Ready)
}

/// Builds a renewal, including the remaining time of every workload lease on the node.
fn grant(now: Now, barrier: u64, again_ms: u64, renew: Renew, view: &impl ClusterView) -> Output {
    let wan_ttl = RunFor {
        lease: NODE_LEASE,
        ms: WAN_TTL_MS,
    };
    let mut run_for = Vec::from_iter((view.timing() == LeaseTiming::Wan).then_some(wan_ttl));
    view.for_each_limit(renew.node, &mut |lease, until| {
        run_for.push(RunFor {
            lease,
            ms: until.since(now.stamp).0,
        });
    });
    let renewed = Renewed {
        nonce: renew.nonce,
        node: renew.node,
        incarnation: renew.incarnation,
        generation: renew.generation,
        barrier,
        again_ms,
        run_for,
    };
    Output::Reply {
        to: renew.node,
        reply: Reply::Renewed(renewed),
    }
}

released_names!(nodelease::server);
