//! A small model of the state machine: node leases and one workload, with one or two ranks.
//!
//! Nodes are identified by their index in the simulation, not by node ID.

use std::collections::BTreeSet;

use holdfast_consensus::nodelease::server::{ClusterView, NodeView, Quiet};
use holdfast_proto::id::{Generation, Incarnation, LeaseId, NodeId};
use holdfast_proto::node::NodeStatus;
use holdfast_proto::node_lease::LeaseTiming;
use holdfast_proto::time::Timestamp;

use crate::world::extensions::RESTART_GRACE_MS;

pub(crate) const NODES: usize = 3;
pub(crate) const VOTERS: usize = 3;

pub(crate) fn node_id(index: usize) -> NodeId {
    NodeId(11 + index as u64)
}

pub(crate) fn voter_id(index: usize) -> NodeId {
    NodeId(1 + index as u64)
}

/// Safety rules of the state machine and executor that tests can disable.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ModelRules {
    /// `NodeLost` is rejected for a stale generation.
    pub(crate) lost_for_generation: bool,
    /// A workload needs a `Start` entry to run. Placement is not enough.
    pub(crate) start_command: bool,
    /// An attempt starts only when every rank of earlier epochs is confirmed ended or is on a lost generation.
    pub(crate) earlier_ended: bool,
    /// `NodeReturned` restores lost allocations that have not been replaced.
    pub(crate) revive: bool,
    /// `Prepared` names the previous attempt, and an attempt starts only after all ranks of that one have ended.
    pub(crate) sequential_attempts: bool,
    /// An accepted attempt is spawned only by the incarnation that prepared it.
    pub(crate) same_incarnation: bool,
    /// The supervisor enforces the deadline while the daemon is down.
    pub(crate) supervisor: bool,
    /// The store receives the fencing token before the workload starts.
    pub(crate) fence_first: bool,
    /// A leader waits out the long leases before it proposes the short timing.
    pub(crate) shortening_wait: bool,
    /// A node shortens its supervisor's deadline before it proposes `EndQuiet`.
    pub(crate) shorten_first: bool,
    /// `EndQuiet` ends only the quiet period that it names.
    pub(crate) named_quiet: bool,
}

impl ModelRules {
    pub(crate) const ALL: ModelRules = ModelRules {
        lost_for_generation: true,
        start_command: true,
        earlier_ended: true,
        revive: true,
        sequential_attempts: true,
        same_incarnation: true,
        supervisor: true,
        fence_first: true,
        shortening_wait: true,
        shorten_first: true,
        named_quiet: true,
    };
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Command {
    Blank,
    /// Changes the lease timing from the first value to the second.
    SetTiming(LeaseTiming, LeaseTiming),
    /// Starts a quiet period, in which a restarting node need not renew. Holds the node, incarnation and end time.
    Quiet(usize, u64, u64),
    EndQuiet(usize, u64, u64),
    Register {
        node: usize,
        incarnation: u64,
        replaces: u64,
    },
    Unreachable {
        node: usize,
        generation: u64,
    },
    Lost {
        node: usize,
        generation: u64,
    },
    Returned {
        node: usize,
        generation: u64,
        incarnation: u64,
    },
    Place {
        epoch: u32,
        nodes: Vec<usize>,
    },
    Prepared {
        node: usize,
        epoch: u32,
        previous_attempt: u32,
        incarnation: u64,
    },
    Start {
        epoch: u32,
        attempt: u32,
    },
    Exited {
        node: usize,
        epoch: u32,
        attempt: u32,
    },
    Ended {
        node: usize,
        epoch: u32,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct NodeState {
    pub(crate) generation: u64,
    pub(crate) incarnation: u64,
    pub(crate) status: NodeStatus,
    /// End time of its quiet period, until `EndQuiet` clears it.
    pub(crate) quiet: Option<u64>,
    /// It has not registered or returned since its quiet period began.
    is_restarting: bool,
}

/// One rank of a placement.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Rank {
    pub(crate) epoch: u32,
    pub(crate) node: usize,
    /// Whether the rank may still be running.
    pub(crate) may_run: bool,
    pub(crate) lost: bool,
    /// The accepted attempt; 0 when none, or when it has ended.
    pub(crate) attempt: u32,
    pub(crate) incarnation: u64,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct StateMachine {
    pub(crate) nodes: [NodeState; NODES],
    pub(crate) epoch: u32,
    pub(crate) attempt: u32,
    pub(crate) prepared: BTreeSet<usize>,
    pub(crate) ranks: Vec<Rank>,
    pub(crate) timing: LeaseTiming,
}

impl StateMachine {
    /// Starts with epoch 1, attempt 1 running on node 0, and for a gang also on node 1.
    pub(crate) fn new(gang: bool) -> Self {
        let rank = |node| Rank {
            epoch: 1,
            node,
            may_run: true,
            lost: false,
            attempt: 1,
            incarnation: 1,
        };
        Self {
            nodes: [NodeState {
                generation: 1,
                incarnation: 1,
                status: NodeStatus::Ready,
                quiet: None,
                is_restarting: false,
            }; NODES],
            timing: LeaseTiming::Metro,
            epoch: 1,
            attempt: 1,
            prepared: BTreeSet::new(),
            ranks: (0..1 + usize::from(gang)).map(rank).collect(),
        }
    }

    fn current_ranks(&self) -> impl Iterator<Item = &Rank> {
        self.ranks.iter().filter(|rank| rank.epoch == self.epoch)
    }

    /// Whether this attempt should be running on `node`.
    pub(crate) fn current(&self, node: usize, epoch: u32, attempt: u32) -> bool {
        (epoch, attempt) == (self.epoch, self.attempt)
            && self.current_ranks().all(|rank| rank.may_run && rank.attempt == attempt)
            && self.current_ranks().any(|rank| rank.node == node)
    }

    /// Whether this attempt is obsolete: a newer one is in the log, or one of its ranks has ended.
    pub(crate) fn superseded(&self, epoch: u32, attempt: u32) -> bool {
        epoch < self.epoch
            || (epoch == self.epoch
                && (attempt < self.attempt || self.current_ranks().any(|rank| rank.attempt != attempt)))
    }

    /// Whether `node` still holds its rank in `epoch`, with `attempt` as the accepted attempt.
    pub(crate) fn owns(&self, node: usize, epoch: u32, attempt: u32) -> bool {
        self.ranks
            .iter()
            .any(|rank| (rank.node, rank.epoch, rank.attempt, rank.may_run) == (node, epoch, attempt, true))
    }

    pub(crate) fn needs_placement(&self) -> bool {
        self.current_ranks().any(|rank| !rank.may_run)
    }

    pub(crate) fn can_start(&self, rules: ModelRules) -> bool {
        let ended = |rank: &Rank| rank.epoch == self.epoch || !rank.may_run;
        let idle = |rank: &&Rank| rank.attempt == 0;
        self.current_ranks()
            .all(|rank| rank.may_run && self.prepared.contains(&rank.node))
            && (!rules.earlier_ended || self.ranks.iter().all(ended))
            && (!rules.sequential_attempts || self.current_ranks().all(|rank| idle(&rank)))
    }

    pub(crate) fn apply(&mut self, rules: ModelRules, command: &Command) {
        match *command {
            Command::Blank => {}
            Command::SetTiming(..) | Command::Quiet(..) | Command::EndQuiet(..) => {
                self.apply_lease_extension(rules, command)
            }
            Command::Register {
                node,
                incarnation,
                replaces,
            } => {
                if self.nodes[node].incarnation == replaces {
                    (self.nodes[node].incarnation, self.nodes[node].is_restarting) = (incarnation, false);
                    self.prepared.remove(&node);
                }
            }
            Command::Unreachable { node, generation } => {
                let state = &mut self.nodes[node];
                if state.status == NodeStatus::Ready && state.generation == generation {
                    state.status = NodeStatus::Unreachable;
                }
            }
            Command::Lost { node, generation } => self.lost(rules, node, generation),
            Command::Returned {
                node,
                generation,
                incarnation,
            } => self.returned(rules, node, generation, incarnation),
            Command::Place { epoch, ref nodes } => self.place(rules, epoch, nodes),
            Command::Prepared {
                node,
                epoch,
                previous_attempt,
                incarnation,
            } => {
                self.prepared(rules, node, epoch, previous_attempt, incarnation);
            }
            Command::Start { epoch, attempt } => {
                if epoch == self.epoch && attempt == self.attempt + 1 && self.can_start(rules) {
                    self.attempt = attempt;
                    self.prepared.clear();
                    self.ranks
                        .iter_mut()
                        .filter(|rank| rank.epoch == epoch)
                        .for_each(|rank| rank.attempt = attempt);
                }
            }
            Command::Exited { node, epoch, attempt } => {
                let is_match = |rank: &&mut Rank| (rank.node, rank.epoch, rank.attempt) == (node, epoch, attempt);
                self.ranks.iter_mut().filter(is_match).for_each(|rank| rank.attempt = 0);
            }
            Command::Ended { node, epoch } => {
                let current_epoch = self.epoch;
                let is_match = |rank: &&mut Rank| {
                    (rank.node, rank.epoch, rank.may_run) == (node, epoch, true) && epoch < current_epoch
                };
                self.ranks
                    .iter_mut()
                    .filter(is_match)
                    .for_each(|rank| (rank.may_run, rank.attempt) = (false, 0));
            }
        }
    }

    fn apply_lease_extension(&mut self, rules: ModelRules, command: &Command) {
        match *command {
            Command::SetTiming(from, to) if from == self.timing => self.timing = to,
            Command::Quiet(node, incarnation, until) if self.nodes[node].incarnation == incarnation => {
                (self.nodes[node].quiet, self.nodes[node].is_restarting) = (Some(until), true);
            }
            Command::EndQuiet(node, incarnation, until) if self.nodes[node].incarnation == incarnation => {
                self.nodes[node]
                    .quiet
                    .take_if(|own| *own == until || !rules.named_quiet);
            }
            _ => {}
        }
    }

    fn state_of(&self, node: NodeId) -> Option<&NodeState> {
        self.nodes.get(usize::try_from(node.0).ok()?.checked_sub(11)?)
    }

    fn place(&mut self, rules: ModelRules, epoch: u32, nodes: &[usize]) {
        let ready = nodes.iter().all(|&node| self.nodes[node].status == NodeStatus::Ready);
        if epoch == self.epoch + 1 && self.needs_placement() && ready {
            let attempt = u32::from(!rules.start_command);
            (self.epoch, self.attempt) = (epoch, attempt);
            self.prepared.clear();
            let rank = |&node| Rank {
                epoch,
                node,
                may_run: true,
                lost: false,
                attempt,
                incarnation: 0,
            };
            self.ranks.extend(nodes.iter().map(rank));
        }
    }

    fn prepared(&mut self, rules: ModelRules, node: usize, epoch: u32, previous_attempt: u32, incarnation: u64) {
        let is_valid = epoch == self.epoch
            && self.nodes[node].incarnation == incarnation
            && (!rules.sequential_attempts || previous_attempt == self.attempt);
        let rank = self
            .ranks
            .iter_mut()
            .find(|rank| (rank.epoch, rank.node, rank.may_run) == (epoch, node, true));
        if let Some(rank) = rank.filter(|rank| is_valid && (!rules.sequential_attempts || rank.attempt == 0)) {
            rank.incarnation = incarnation;
            self.prepared.insert(node);
        }
    }

    fn lost(&mut self, rules: ModelRules, node: usize, generation: u64) {
        let state = &mut self.nodes[node];
        let is_valid = state.status == NodeStatus::Unreachable && state.generation == generation;
        if is_valid || (!rules.lost_for_generation && state.status != NodeStatus::Lost) {
            state.status = NodeStatus::Lost;
            self.ranks
                .iter_mut()
                .filter(|rank| rank.node == node && rank.may_run)
                .for_each(|rank| (rank.may_run, rank.lost) = (false, true));
            self.prepared.remove(&node);
        }
    }

    fn returned(&mut self, rules: ModelRules, node: usize, generation: u64, incarnation: u64) {
        let state = &mut self.nodes[node];
        if state.incarnation == incarnation && state.generation == generation && state.status != NodeStatus::Ready {
            (state.generation, state.status) = (generation + 1, NodeStatus::Ready);
            state.is_restarting = false;
            let epoch = self.epoch;
            let is_revived =
                |rank: &&mut Rank| rules.revive && (rank.node, rank.lost, rank.epoch) == (node, true, epoch);
            self.ranks
                .iter_mut()
                .filter(is_revived)
                .for_each(|rank| (rank.may_run, rank.lost) = (true, false));
        }
    }
}

impl ClusterView for StateMachine {
    fn for_each_node(&self, visit: &mut dyn FnMut(NodeView)) {
        (0..NODES).filter_map(|index| self.node(node_id(index))).for_each(visit);
    }

    fn node(&self, node: NodeId) -> Option<NodeView> {
        let state = self.state_of(node)?;
        // Voters observe each entry as it is applied, when the whole quiet period remains.
        let quiet = state.quiet.map(|until| Quiet {
            until: Timestamp(until),
            left_ms: RESTART_GRACE_MS,
        });
        Some(NodeView {
            node,
            incarnation: Some(Incarnation(state.incarnation)),
            generation: Generation(state.generation),
            status: state.status,
            quiet,
        })
    }

    fn timing(&self) -> LeaseTiming {
        self.timing
    }

    fn is_back(&self, node: NodeId) -> bool {
        self.state_of(node).is_some_and(|state| !state.is_restarting)
    }

    fn has_ended_quiet(&self, node: NodeId) -> bool {
        self.state_of(node).is_some_and(|state| state.quiet.is_none())
    }

    fn for_each_limit(&self, _: NodeId, _: &mut dyn FnMut(LeaseId, Timestamp)) {}
}
