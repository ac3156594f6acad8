//! Simulates three voters, three nodes and one workload around the production lease client and server.
//!
//! A step is 50 ms of real time, and every process has its own clock rate. A packet on an open link arrives within the
//! step. Otherwise it is held, and a test may deliver it late, twice or never. Raft replication is atomic, but needs an
//! open link.
//!
//! Violations have these codes:
//! - P1: two attempts run at once.
//! - L: a lost or ended rank is running.
//! - P2: the store accepts a stale write after a newer attempt has started.
//! - P5: the current workload is killed.
//! - Q5: a workload is killed without having been replaced.
//! - P6: a start or thaw contradicts the committed log.
//! - A: a leader renews a generation that it has marked unreachable.

pub(crate) mod extensions;

use std::collections::{BTreeMap, VecDeque};

use holdfast_consensus::nodelease::client::{LeaseClient, LeaseClientConfig, LocalView, NodeRegistration};
use holdfast_consensus::nodelease::server::{LeaseServer, Now, Verdict};
use holdfast_consensus::nodelease::wire::{Renew, Reply};
use holdfast_consensus::nodelease::{Rules, Timing, client, server};
use holdfast_proto::id::{Generation, Incarnation, NodeId, Nonce};
use holdfast_proto::node::NodeStatus;
use holdfast_proto::node_lease::LeaseTiming;
use holdfast_proto::time::Timestamp;

use crate::machine::{Command, ModelRules, NODES, StateMachine, VOTERS, node_id, voter_id};
use crate::mix;

pub(crate) const STEP_MS: u64 = 50;
const HELD_MAX: usize = 200;

/// Allows 10 % clock drift, ten times the production bound, to expose thin margins.
pub(crate) const TIMING: Timing = Timing {
    rho_permille: 100,
    // The model's leader ticks every second step.
    tick_ms: 2 * STEP_MS,
    silence_ticks: 15,
    losses_per_minute_min: 1_000,
    ..Timing::METRO
};

#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Packet {
    Request {
        node: usize,
        voter: usize,
        renew: Renew,
    },
    Reply {
        voter: usize,
        node: usize,
        reply: Reply,
    },
    Proposal {
        node: usize,
        command: Command,
        challenge: Option<(Generation, Nonce)>,
    },
    Upload {
        epoch: u32,
        attempt: u32,
    },
}

pub(crate) struct Voter {
    pub(crate) term: u64,
    pub(crate) leads: bool,
    pub(crate) log: Vec<(u64, Command)>,
    pub(crate) commit: usize,
    pub(crate) applied: usize,
    pub(crate) machine: StateMachine,
    /// Clock speed, in thousandths.
    pub(crate) rate: u64,
    pub(crate) server: LeaseServer,
    /// Length of the log up to the first entry of its own term.
    term_start: usize,
    /// Quorum rounds in flight: the number and the commit index of each.
    rounds: Vec<(u64, u64)>,
    /// The nodes and generations that it has marked unreachable in this term.
    unreachable: Vec<(usize, u64)>,
    /// The renewal thread is paused, so requests queue up.
    pub(crate) paused: bool,
    /// Whether it applies committed entries.
    pub(crate) applies: bool,
    queue: Vec<Packet>,
    /// The term and timing under which it last led, and since when.
    timing_seen: ((u64, LeaseTiming), u64),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Workload {
    pub(crate) epoch: u32,
    pub(crate) attempt: u32,
    pub(crate) runs: bool,
}

pub(crate) struct Node {
    pub(crate) client: Option<LeaseClient>,
    pub(crate) incarnation: u64,
    /// Clock speed, in thousandths.
    pub(crate) rate: u64,
    booted_ms: u64,
    pub(crate) applied: usize,
    pub(crate) machine: StateMachine,
    pub(crate) deadline_ms: u64,
    pub(crate) workload: Option<Workload>,
    /// The executor's journal: the newest attempt that was ever spawned here.
    pub(crate) journal: (u32, u32),
    outbox: Vec<Command>,
    /// The reports last sent, at `reported_ms`.
    reported: Vec<Command>,
    reported_ms: u64,
    prepared_ms: u64,
    /// End time of the last requested quiet period (restart grace period). End times are unique.
    requested_quiet: u64,
    /// Whether its replica applies new entries.
    pub(crate) replica_applies: bool,
    /// Whether its executor is running.
    pub(crate) executor_runs: bool,
}

pub(crate) struct World {
    pub(crate) rules: Rules,
    pub(crate) model: ModelRules,
    pub(crate) now_ms: u64,
    pub(crate) voters: Vec<Voter>,
    pub(crate) nodes: Vec<Node>,
    pub(crate) held: VecDeque<Packet>,
    /// Open links from node to voter, for requests and proposals.
    pub(crate) uplinks: [[bool; VOTERS]; NODES],
    /// Open links from voter to node, for replies.
    pub(crate) downlinks: [[bool; VOTERS]; NODES],
    pub(crate) peers: [[bool; VOTERS]; VOTERS],
    /// Whether uploads reach the store immediately.
    pub(crate) store_reachable: bool,
    /// Whether leaders place and start the workload.
    pub(crate) scheduler_enabled: bool,
    /// Whether WAN lease timing is configured.
    pub(crate) wan: bool,
    committed: StateMachine,
    committed_len: usize,
    /// The newest epoch and attempt that the store has seen. It rejects older writes.
    fencing_token: (u32, u32),
    /// The newest epoch and attempt that was spawned.
    started: (u32, u32),
    gang: bool,
    seed: u64,
    pub(crate) violations: Vec<String>,
    pub(crate) counts: BTreeMap<&'static str, u64>,
}

impl Voter {
    fn new(rules: Rules, machine: &StateMachine, rate: u64, leads: bool) -> Self {
        let mut server = LeaseServer::with_rules(TIMING, rules);
        if leads {
            server.lead(0, 1);
            server.own_term_applied(0);
        }
        Self {
            term: 1,
            leads,
            log: vec![(1, Command::Blank)],
            commit: 1,
            applied: 1,
            machine: machine.clone(),
            rate,
            server,
            term_start: 1,
            rounds: Vec::new(),
            unreachable: Vec::new(),
            paused: false,
            applies: true,
            queue: Vec::new(),
            timing_seen: Default::default(),
        }
    }
}

impl Node {
    fn new(machine: &StateMachine, rate: u64, index: usize) -> Self {
        let runs = machine.ranks.iter().any(|rank| rank.node == index);
        Self {
            client: None,
            incarnation: 1,
            rate,
            booted_ms: 0,
            applied: 1,
            machine: machine.clone(),
            deadline_ms: TIMING.node_ttl_ms,
            workload: runs.then_some(Workload {
                epoch: 1,
                attempt: 1,
                runs: true,
            }),
            journal: if runs { (1, 1) } else { (0, 0) },
            outbox: Vec::new(),
            reported: Vec::new(),
            reported_ms: 0,
            prepared_ms: 0,
            requested_quiet: 0,
            replica_applies: true,
            executor_runs: true,
        }
    }
}

impl World {
    pub(crate) fn new(rules: Rules, model: ModelRules, gang: bool, rates: [u64; VOTERS + NODES]) -> Self {
        let machine = StateMachine::new(gang);
        let mut world = Self {
            rules,
            model,
            now_ms: 0,
            voters: (0..VOTERS)
                .map(|index| Voter::new(rules, &machine, rates[index], index == 0))
                .collect(),
            nodes: (0..NODES)
                .map(|index| Node::new(&machine, rates[VOTERS + index], index))
                .collect(),
            held: VecDeque::new(),
            uplinks: [[true; VOTERS]; NODES],
            downlinks: [[true; VOTERS]; NODES],
            peers: [[true; VOTERS]; VOTERS],
            store_reachable: true,
            scheduler_enabled: true,
            wan: false,
            committed: machine,
            committed_len: 1,
            fencing_token: (0, 0),
            started: (1, 1),
            gang,
            seed: 1,
            violations: Vec::new(),
            counts: BTreeMap::new(),
        };
        (0..NODES).for_each(|index| world.start_client(index, false));
        world
    }

    // ---- Test controls ----

    /// Advances time step by step.
    pub(crate) fn advance(&mut self, ms: u64) {
        for _ in 0..ms / STEP_MS {
            self.pass_time();
            self.tick_clients();
            self.tick_voters();
            self.step_lease_timing();
            self.exchange();
        }
    }

    /// Advances time until the condition holds. Panics after a simulated minute.
    pub(crate) fn advance_until(&mut self, condition: impl Fn(&World) -> bool) {
        for _ in 0..60_000 / STEP_MS {
            if condition(self) {
                return;
            }
            self.advance(STEP_MS);
        }
        panic!("condition not met within a simulated minute");
    }

    pub(crate) fn partition(&mut self, node: usize) {
        self.uplinks[node] = [false; VOTERS];
        self.downlinks[node] = [false; VOTERS];
    }

    pub(crate) fn heal(&mut self, node: usize) {
        self.uplinks[node] = [true; VOTERS];
        self.downlinks[node] = [true; VOTERS];
    }

    /// Partitions a voter from the other voters.
    pub(crate) fn isolate(&mut self, voter: usize) {
        for other in 0..VOTERS {
            self.peers[voter][other] = false;
            self.peers[other][voter] = false;
        }
    }

    /// Elects `voter` with the vote of `elector`, unless the elector's log is ahead.
    pub(crate) fn elect(&mut self, voter: usize, elector: usize) {
        let last = |voter: &Voter| (voter.log.last().map(|entry| entry.0), voter.log.len());
        if last(&self.voters[voter]) < last(&self.voters[elector]) {
            return;
        }
        let term = self.voters[voter].term.max(self.voters[elector].term) + 1;
        self.voters[elector].term = term;
        self.step_down(elector, Some(voter));
        let now_ms = self.voter_ms(voter);
        self.seed += 1;
        let seed = mix(self.seed);
        let winner = &mut self.voters[voter];
        winner.term = term;
        winner.leads = true;
        winner.log.push((term, Command::Blank));
        winner.term_start = winner.log.len();
        winner.rounds.clear();
        winner.unreachable.clear();
        winner.server.lead(now_ms, seed);
        self.count("election");
    }

    pub(crate) fn kill_daemon(&mut self, node: usize) {
        self.nodes[node].client = None;
    }

    /// Starts a new daemon whose replica has applied only the first entry.
    pub(crate) fn start_daemon(&mut self, node: usize) {
        self.seed += 1;
        let fresh = StateMachine::new(self.gang);
        let state = &mut self.nodes[node];
        state.incarnation += 1;
        (state.applied, state.machine) = (1, fresh);
        let (epoch, attempt) = state.journal;
        if attempt > 0 && state.workload.is_none() && state.outbox.is_empty() {
            state.outbox.push(Command::Exited { node, epoch, attempt });
        }
        self.start_client(node, false);
        self.count("daemon start");
    }

    /// Reboots the machine: resets the boot clock and kills all processes.
    pub(crate) fn reboot(&mut self, node: usize) {
        let now_ms = self.now_ms;
        let state = &mut self.nodes[node];
        (state.client, state.workload, state.booted_ms, state.deadline_ms) = (None, None, now_ms, 0);
    }

    /// Makes the node's workload exit.
    pub(crate) fn exit(&mut self, node: usize) {
        if let Some(workload) = self.nodes[node].workload.take() {
            self.nodes[node].outbox.push(Command::Exited {
                node,
                epoch: workload.epoch,
                attempt: workload.attempt,
            });
        }
    }

    /// Makes the node's workload, if running, write to the store.
    pub(crate) fn upload(&mut self, node: usize) {
        if let Some(workload) = self.nodes[node].workload.filter(|workload| workload.runs) {
            self.send(Packet::Upload {
                epoch: workload.epoch,
                attempt: workload.attempt,
            });
        }
    }

    /// Delivers the held packets that match `wanted`, even on closed links.
    pub(crate) fn release(&mut self, wanted: impl Fn(&Packet) -> bool) {
        let (out, kept) = std::mem::take(&mut self.held)
            .into_iter()
            .partition(|packet| wanted(packet));
        self.held = kept;
        for packet in out {
            let _: () = self.deliver(packet);
        }
    }

    /// Delivers one held packet. With `duplicate`, a copy stays held.
    pub(crate) fn release_one(&mut self, index: usize, duplicate: bool) {
        if let Some(packet) = self.held.remove(index) {
            if duplicate {
                self.held.push_back(packet.clone());
            }
            self.deliver(packet);
        }
    }

    // ---- Inspection ----

    pub(crate) fn committed(&self) -> &StateMachine {
        &self.committed
    }

    /// Whether the current attempt is running on all ranks.
    pub(crate) fn all_ranks_running(&self) -> bool {
        let machine = self.committed();
        let runs = |node: usize| {
            self.nodes[node].workload
                == Some(Workload {
                    epoch: machine.epoch,
                    attempt: machine.attempt,
                    runs: true,
                })
        };
        machine.attempt > 0
            && machine
                .ranks
                .iter()
                .filter(|rank| rank.epoch == machine.epoch)
                .all(|rank| runs(rank.node))
    }

    pub(crate) fn is_logged(&self, command: &Command) -> bool {
        self.voters
            .iter()
            .any(|voter| voter.log.iter().any(|entry| entry.1 == *command))
    }

    pub(crate) fn counted(&self, what: &'static str) -> u64 {
        self.counts.get(what).copied().unwrap_or(0)
    }

    // ---- Simulation step ----

    pub(crate) fn pass_time(&mut self) {
        self.now_ms += STEP_MS;
        for index in 0..NODES {
            let clock_ms = self.node_ms(index);
            let rate = self.nodes[index].rate;
            let node = &mut self.nodes[index];
            if let Some(deadline_ms) = node.client.as_ref().and_then(LeaseClient::deadline_ms) {
                node.deadline_ms = node.deadline_ms.max(deadline_ms);
            }
            // Freeze as late as allowed: the next step would exceed the stop bound on the node's clock.
            let late = clock_ms + STEP_MS * rate / 1_000 > node.deadline_ms + TIMING.stop_bound_ms;
            let enforced = self.model.supervisor || node.client.is_some();
            if let Some(workload) = node
                .workload
                .as_mut()
                .filter(|workload| workload.runs && late && enforced)
            {
                workload.runs = false;
                self.count("freeze");
            }
        }
    }

    pub(crate) fn tick_clients(&mut self) {
        for index in 0..NODES {
            let now_ms = self.node_ms(index);
            let outputs = self.nodes[index].client.as_mut().map(|client| client.tick(now_ms));
            self.client_outputs(index, outputs.unwrap_or_default());
        }
    }

    pub(crate) fn tick_voters(&mut self) {
        for index in 0..VOTERS {
            if self.voters[index].paused {
                continue;
            }
            let now = self.voter_now(index);
            let (voter, now_ms) = (&mut self.voters[index], self.now_ms);
            if now_ms % (2 * STEP_MS) == 0 {
                let drained = voter.queue.is_empty();
                let outputs = voter.server.tick(now, drained, &voter.machine);
                self.server_outputs(index, outputs);
            }
            let queue = std::mem::take(&mut self.voters[index].queue);
            queue.into_iter().for_each(|packet| self.deliver(packet));
            let polled = self.voters[index].server.poll(now.boot_ms);
            self.server_outputs(index, polled.into_iter().collect());
        }
    }

    /// Replicates, applies and schedules until nothing changes, for at most 12 rounds.
    pub(crate) fn exchange(&mut self) {
        for _ in 0..12 {
            let mut changed = false;
            for leader in 0..VOTERS {
                for peer in 0..VOTERS {
                    changed |= self.peers[leader][peer] && self.replicate(leader, peer);
                }
                changed |= self.voters[leader].applies && self.apply_voter(leader);
            }
            for node in 0..NODES {
                while self.nodes[node].replica_applies && self.apply_node(node) {
                    changed = true;
                }
                changed |= self.nodes[node].executor_runs && self.step_executor(node);
            }
            if self.scheduler_enabled {
                self.schedule();
            }
            if !changed {
                return;
            }
        }
    }

    fn voter_ms(&self, voter: usize) -> u64 {
        self.now_ms * self.voters[voter].rate / 1_000
    }

    fn voter_now(&self, voter: usize) -> Now {
        Now {
            boot_ms: self.voter_ms(voter),
            stamp: Timestamp(self.now_ms),
        }
    }

    pub(crate) fn node_ms(&self, node: usize) -> u64 {
        (self.now_ms - self.nodes[node].booted_ms) * self.nodes[node].rate / 1_000
    }

    fn start_client(&mut self, index: usize, rebooted: bool) {
        self.seed += 1;
        let incarnation = Incarnation(self.nodes[index].incarnation);
        let config = LeaseClientConfig {
            node: node_id(index),
            incarnation,
            nonce_seed: mix(self.seed),
            rebooted,
        };
        let mut client = LeaseClient::with_rules(TIMING, self.rules, config, (0..VOTERS).map(voter_id).collect());
        let outputs = client.applied(applied_state(&self.nodes[index], index));
        self.nodes[index].client = Some(client);
        self.client_outputs(index, outputs);
    }

    fn client_outputs(&mut self, index: usize, outputs: Vec<client::Output>) {
        let incarnation = self.nodes[index].incarnation;
        for output in outputs {
            match output {
                client::Output::Send { to, renew } => self.send(Packet::Request {
                    node: index,
                    voter: voter_index(to),
                    renew,
                }),
                client::Output::RegisterNeeded { .. } => {
                    // The local replica may lag, so use the incarnation that the leader's reply would report.
                    let replaces = self.committed.nodes[index].incarnation;
                    if replaces != incarnation {
                        let node = index;
                        self.propose(
                            index,
                            Command::Register {
                                node,
                                incarnation,
                                replaces,
                            },
                            None,
                        );
                    }
                }
                client::Output::ReturnNeeded { generation, nonce } => {
                    let command = Command::Returned {
                        node: index,
                        generation: generation.0,
                        incarnation,
                    };
                    self.propose(index, command, Some((generation, nonce)));
                }
                client::Output::Superseded => panic!("the model never runs two daemons for one node"),
            }
        }
    }

    fn server_outputs(&mut self, index: usize, outputs: Vec<server::Output>) {
        for output in outputs {
            match output {
                // Start a quorum round, which confirms leadership.
                server::Output::BeginRound(number) => {
                    let barrier = self.voters[index].commit as u64;
                    self.voters[index].rounds.push((number, barrier));
                }
                server::Output::Reply { to, reply } => self.send_reply(index, to, reply),
                server::Output::Propose(verdict) => self.propose_verdict(index, verdict),
            }
        }
    }

    fn send_reply(&mut self, index: usize, to: NodeId, reply: Reply) {
        let node = node_index(to);
        if let Reply::Renewed(renewed) = &reply
            && self.voters[index].unreachable.contains(&(node, renewed.generation.0))
        {
            self.violate("A renewal of an unreachable generation");
        }
        self.send(Packet::Reply {
            voter: index,
            node,
            reply,
        });
    }

    fn propose_verdict(&mut self, index: usize, verdict: Verdict) {
        let (pairs, unreachable) = match verdict {
            Verdict::Unreachable(pairs) => (pairs, true),
            Verdict::Lost(pairs) => (pairs, false),
        };
        for (id, Generation(generation)) in pairs {
            let node = node_index(id);
            let voter = &mut self.voters[index];
            if unreachable {
                voter.unreachable.push((node, generation));
                voter.log.push((voter.term, Command::Unreachable { node, generation }));
                self.count("unreachable");
            } else {
                voter.log.push((voter.term, Command::Lost { node, generation }));
                self.count("lost");
            }
        }
    }

    fn send(&mut self, packet: Packet) {
        let open = match packet {
            Packet::Request { node, voter, .. } => self.uplinks[node][voter],
            Packet::Reply { voter, node, .. } => self.downlinks[node][voter],
            Packet::Proposal { .. } => true,
            Packet::Upload { .. } => self.store_reachable,
        };
        if open {
            self.deliver(packet);
        } else {
            self.hold(packet);
        }
    }

    fn hold(&mut self, packet: Packet) {
        if self.held.len() == HELD_MAX {
            self.held.pop_front();
        }
        self.held.push_back(packet);
    }

    fn deliver(&mut self, packet: Packet) {
        match packet {
            Packet::Request { voter, .. } if self.voters[voter].paused => self.voters[voter].queue.push(packet),
            Packet::Request { node, voter, renew } => {
                let now = self.voter_now(voter);
                let state = &mut self.voters[voter];
                let outputs = state.server.request(now, node_id(node), renew, &state.machine);
                self.server_outputs(voter, outputs);
            }
            Packet::Reply { voter, node, reply } => {
                let now_ms = self.node_ms(node);
                let outputs = self.nodes[node]
                    .client
                    .as_mut()
                    .map(|client| client.reply(now_ms, voter_id(voter), &reply));
                self.client_outputs(node, outputs.unwrap_or_default());
            }
            Packet::Proposal { command, challenge, .. } => self.append(command, challenge),
            Packet::Upload { epoch, attempt } => {
                if (epoch, attempt) >= self.fencing_token {
                    self.fencing_token = (epoch, attempt);
                    if self.fencing_token < self.started {
                        self.violate("P2 stale write accepted after a newer start");
                    }
                }
            }
        }
    }

    fn propose(&mut self, node: usize, command: Command, challenge: Option<(Generation, Nonce)>) {
        if (0..VOTERS).any(|voter| self.voters[voter].leads && self.uplinks[node][voter]) {
            self.send(Packet::Proposal {
                node,
                command,
                challenge,
            });
        }
    }

    /// Appends a node's command on the leader with the highest term, unless it is already pending there.
    fn append(&mut self, command: Command, challenge: Option<(Generation, Nonce)>) {
        let Some(index) = (0..VOTERS)
            .filter(|&voter| self.voters[voter].leads)
            .max_by_key(|&voter| self.voters[voter].term)
        else {
            return;
        };
        let voter = &mut self.voters[index];
        if let (Command::Returned { node, .. }, Some((generation, nonce))) = (&command, challenge)
            && !voter.server.admits_return(node_id(*node), generation, nonce)
        {
            return;
        }
        if voter.log[voter.applied..].iter().all(|entry| entry.1 != command) {
            voter.log.push((voter.term, command));
        }
    }

    fn step_down(&mut self, index: usize, leader: Option<usize>) {
        let voter = &mut self.voters[index];
        voter.leads = false;
        voter.rounds.clear();
        voter.server.follow(leader.map(voter_id));
    }

    /// Replicates the leader's whole log to a peer. Returns whether anything changed.
    pub(crate) fn replicate(&mut self, leader: usize, peer: usize) -> bool {
        if leader == peer || !self.voters[leader].leads {
            return false;
        }
        if self.voters[peer].term > self.voters[leader].term {
            self.voters[leader].term = self.voters[peer].term;
            self.step_down(leader, None);
            return true;
        }
        let (term, log, commit) = (
            self.voters[leader].term,
            self.voters[leader].log.clone(),
            self.voters[leader].commit,
        );
        let mut changed = false;
        let follower = &mut self.voters[peer];
        if follower.term < term || follower.log != log || follower.commit < commit {
            (follower.term, follower.log, follower.commit) = (term, log, follower.commit.max(commit));
            self.step_down(peer, Some(leader));
            changed = true;
        }
        let voter = &mut self.voters[leader];
        if voter.log.last().is_some_and(|entry| entry.0 == voter.term) && voter.commit < voter.log.len() {
            voter.commit = voter.log.len();
            changed = true;
        }
        self.update_committed(leader);
        let now = self.voter_now(leader);
        for (number, barrier) in std::mem::take(&mut self.voters[leader].rounds) {
            let voter = &mut self.voters[leader];
            let outputs = voter.server.round_finished(now, number, barrier, &voter.machine);
            self.server_outputs(leader, outputs);
            changed = true;
        }
        changed
    }

    fn update_committed(&mut self, index: usize) {
        let voter = &self.voters[index];
        for entry in voter.log.get(self.committed_len..voter.commit).unwrap_or_default() {
            self.committed.apply(self.model, &entry.1);
            self.committed_len += 1;
        }
        self.check_executing();
    }

    pub(crate) fn apply_voter(&mut self, index: usize) -> bool {
        let now_ms = self.voter_ms(index);
        let voter = &mut self.voters[index];
        let before = voter.applied;
        while voter.applied < voter.commit {
            let command = voter.log[voter.applied].1.clone();
            voter.machine.apply(self.model, &command);
            voter.applied += 1;
            voter.server.applied(now_ms, &voter.machine);
            if voter.leads && voter.applied == voter.term_start {
                voter.server.own_term_applied(now_ms);
            }
        }
        voter.applied > before
    }

    /// Applies the next committed entry to the node's replica. Returns whether it did.
    pub(crate) fn apply_node(&mut self, index: usize) -> bool {
        let source = (0..VOTERS).max_by_key(|&voter| self.voters[voter].commit).unwrap();
        let next = self.nodes[index].applied;
        if self.nodes[index].client.is_none() || next >= self.voters[source].commit {
            return false;
        }
        let command = self.voters[source].log[next].1.clone();
        let model = self.model;
        let node = &mut self.nodes[index];
        node.machine.apply(model, &command);
        node.applied += 1;
        let machine = &node.machine;
        node.client
            .iter_mut()
            .for_each(|client| client.set_timing(machine.timing));
        node.outbox.retain(|report| match *report {
            Command::Exited { node, epoch, attempt } => {
                let held =
                    |rank: &crate::machine::Rank| (rank.node, rank.epoch, rank.attempt) == (node, epoch, attempt);
                machine.ranks.iter().any(held) || (machine.epoch, machine.attempt) < (epoch, attempt)
            }
            Command::Ended { node, epoch } => machine
                .ranks
                .iter()
                .any(|rank| (rank.node, rank.epoch, rank.may_run) == (node, epoch, true)),
            _ => false,
        });
        let view = applied_state(&self.nodes[index], index);
        let outputs = self.nodes[index].client.as_mut().map(|client| client.applied(view));
        self.client_outputs(index, outputs.unwrap_or_default());
        true
    }

    // ---- Executor model ----

    /// Takes the next executor step that the node lease permits. Returns whether it took one.
    pub(crate) fn step_executor(&mut self, index: usize) -> bool {
        let now_ms = self.node_ms(index);
        let committed = self.committed.nodes[index];
        let reaches_leader =
            (0..VOTERS).any(|v| self.voters[v].leads && self.uplinks[index][v] && self.downlinks[index][v]);
        let node = &mut self.nodes[index];
        let Some(client) = node.client.as_mut() else {
            return false;
        };
        if reaches_leader && committed.incarnation == node.incarnation {
            client.observe_generation(Generation(committed.generation));
        }
        let permitted = client.permit(now_ms).is_some();
        // Resend only twice a second or on a change: a lagging replica cannot see that its reports were committed.
        let outbox = self.nodes[index].outbox.clone();
        if now_ms / 500 != self.nodes[index].reported_ms / 500 || outbox != self.nodes[index].reported {
            outbox
                .iter()
                .for_each(|report| self.propose(index, report.clone(), None));
            (self.nodes[index].reported_ms, self.nodes[index].reported) = (now_ms, outbox);
        }
        permitted
            && (self.end_superseded(index)
                || self.thaw(index)
                || self.report_stopped_ranks(index)
                || self.prepare(index)
                || self.spawn(index))
    }

    fn end_superseded(&mut self, index: usize) -> bool {
        let node = &mut self.nodes[index];
        let Some(workload) = node.workload else { return false };
        let machine = &node.machine;
        let unknown = (workload.epoch, workload.attempt) > (machine.epoch, machine.attempt);
        let unwanted = if self.model.revive {
            machine.superseded(workload.epoch, workload.attempt) || unknown
        } else {
            !machine.current(index, workload.epoch, workload.attempt)
        };
        if !unwanted {
            return false;
        }
        node.workload = None;
        node.outbox.push(Command::Exited {
            node: index,
            epoch: workload.epoch,
            attempt: workload.attempt,
        });
        if machine.epoch > workload.epoch {
            node.outbox.push(Command::Ended {
                node: index,
                epoch: workload.epoch,
            });
        }
        if self.committed.current(index, workload.epoch, workload.attempt) {
            self.violate("P5 current workload killed");
        }
        let present = |rank: &crate::machine::Rank| rank.epoch != workload.epoch || rank.attempt == workload.attempt;
        if (self.committed.epoch, self.committed.attempt) == (workload.epoch, workload.attempt)
            && self.committed.ranks.iter().all(present)
        {
            self.violate("Q5 workload killed without a replacement");
        }
        true
    }

    fn thaw(&mut self, index: usize) -> bool {
        let Some(workload) = self.nodes[index].workload.filter(|workload| !workload.runs) else {
            return false;
        };
        if !self.nodes[index]
            .machine
            .current(index, workload.epoch, workload.attempt)
        {
            return false;
        }
        if !self.committed.owns(index, workload.epoch, workload.attempt) {
            self.violate("P6 thaw contradicts the log");
        }
        self.nodes[index].workload = Some(Workload { runs: true, ..workload });
        self.count("thaw");
        self.check_executing();
        true
    }

    /// Reports the end of ranks that are not running on this node and never will.
    fn report_stopped_ranks(&mut self, index: usize) -> bool {
        let node = &mut self.nodes[index];
        if node.workload.is_some() {
            return false;
        }
        let (epoch, machine) = (node.machine.epoch, &node.machine);
        let mut reports = Vec::new();
        for rank in machine.ranks.iter().filter(|rank| rank.node == index && rank.may_run) {
            if rank.epoch < epoch {
                reports.push(Command::Ended {
                    node: index,
                    epoch: rank.epoch,
                });
            } else if rank.attempt > 0
                && self.model.same_incarnation
                && (rank.incarnation != node.incarnation || machine.superseded(epoch, rank.attempt))
            {
                reports.push(Command::Exited {
                    node: index,
                    epoch,
                    attempt: rank.attempt,
                });
            }
        }
        reports.retain(|report| !node.outbox.contains(report));
        let new = !reports.is_empty();
        node.outbox.extend(reports);
        new
    }

    fn prepare(&mut self, index: usize) -> bool {
        let now_ms = self.node_ms(index);
        let node = &self.nodes[index];
        let machine = &node.machine;
        let has_idle_rank = machine
            .ranks
            .iter()
            .any(|rank| (rank.epoch, rank.node, rank.may_run, rank.attempt) == (machine.epoch, index, true, 0));
        if !has_idle_rank || machine.prepared.contains(&index) || node.workload.is_some() || !node.outbox.is_empty() {
            return false;
        }
        if now_ms / 500 == self.nodes[index].prepared_ms / 500 {
            return false;
        }
        self.nodes[index].prepared_ms = now_ms;
        let node = &self.nodes[index];
        let machine = &node.machine;
        let (epoch, previous_attempt, incarnation) = (machine.epoch, machine.attempt, node.incarnation);
        if self.model.fence_first {
            self.fencing_token = self.fencing_token.max((epoch, previous_attempt + 1));
        }
        self.propose(
            index,
            Command::Prepared {
                node: index,
                epoch,
                previous_attempt,
                incarnation,
            },
            None,
        );
        false // Nothing changes until the proposal is applied.
    }

    fn spawn(&mut self, index: usize) -> bool {
        let node = &mut self.nodes[index];
        let (epoch, attempt) = (node.machine.epoch, node.machine.attempt);
        let prepared_by_this_daemon = node
            .machine
            .ranks
            .iter()
            .any(|rank| (rank.epoch, rank.node, rank.incarnation) == (epoch, index, node.incarnation));
        let fresh = (epoch, attempt) > node.journal && attempt > 0 && node.workload.is_none();
        if !fresh
            || !node.machine.current(index, epoch, attempt)
            || (self.model.same_incarnation && !prepared_by_this_daemon)
        {
            return false;
        }
        node.workload = Some(Workload {
            epoch,
            attempt,
            runs: true,
        });
        node.journal = (epoch, attempt);
        if !self.committed.owns(index, epoch, attempt) {
            self.violate("P6 start contradicts the log");
        }
        self.started = self.started.max((epoch, attempt));
        self.count(if epoch > 1 {
            "spawn in a later epoch"
        } else {
            "spawn in the first epoch"
        });
        self.check_executing();
        true
    }

    /// Each leader that has applied an entry of its term reschedules a lost workload or starts a prepared one.
    fn schedule(&mut self) {
        for voter in self
            .voters
            .iter_mut()
            .filter(|voter| voter.leads && voter.applied >= voter.term_start)
        {
            let machine = &voter.machine;
            let command = if machine.needs_placement() {
                let free = |&index: &usize| machine.nodes[index].status == NodeStatus::Ready;
                let used = |index: &usize| {
                    machine
                        .ranks
                        .iter()
                        .any(|rank| rank.node == *index && rank.epoch == machine.epoch)
                };
                let mut nodes: Vec<usize> = (0..NODES).filter(free).collect();
                nodes.sort_by_key(|index| used(index));
                nodes.truncate(1 + usize::from(self.gang));
                if nodes.len() < 1 + usize::from(self.gang) {
                    continue;
                }
                Command::Place {
                    epoch: machine.epoch + 1,
                    nodes,
                }
            } else if machine.can_start(self.model) {
                Command::Start {
                    epoch: machine.epoch,
                    attempt: machine.attempt + 1,
                }
            } else {
                continue;
            };
            if voter.log[voter.applied..].iter().all(|entry| entry.1 != command) {
                voter.log.push((voter.term, command));
            }
        }
    }

    // ---- Invariant checks ----

    fn check_executing(&mut self) {
        let running: Vec<(usize, Workload)> = (0..NODES)
            .filter_map(|index| Some((index, self.nodes[index].workload.filter(|workload| workload.runs)?)))
            .collect();
        if running
            .windows(2)
            .any(|pair| (pair[0].1.epoch, pair[0].1.attempt) != (pair[1].1.epoch, pair[1].1.attempt))
        {
            self.violate("P1 two attempts running");
        }
        for (index, workload) in running {
            if !self
                .committed
                .ranks
                .iter()
                .any(|rank| (rank.may_run, rank.epoch, rank.node) == (true, workload.epoch, index))
            {
                self.violate("L lost or ended rank running");
            }
        }
    }

    fn violate(&mut self, text: &str) {
        self.violations.push(format!("{text} at {} ms", self.now_ms));
    }

    pub(crate) fn count(&mut self, what: &'static str) {
        *self.counts.entry(what).or_default() += 1;
    }
}

fn applied_state(node: &Node, index: usize) -> LocalView {
    let state = node.machine.nodes[index];
    let registration = NodeRegistration {
        incarnation: Some(Incarnation(state.incarnation)),
        generation: Generation(state.generation),
        status: state.status,
    };
    LocalView {
        index: node.applied as u64,
        standing: Some(registration),
    }
}

fn voter_index(id: NodeId) -> usize {
    id.0 as usize - 1
}

fn node_index(id: NodeId) -> usize {
    id.0 as usize - 11
}
