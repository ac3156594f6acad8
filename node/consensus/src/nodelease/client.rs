//! The node lease client. Every node, including the leader, runs one per incarnation (daemon start).
//!
//! It tracks outstanding requests and unexpired renewals, from which it derives the executor's permits and the
//! supervisors' deadlines. A deadline is always measured from the locally recorded send time of a request, so neither
//! network delay nor the leader's clock can extend it.

use std::collections::{BTreeMap, VecDeque};

use holdfast_proto::id::{Generation, Incarnation, LeaseId, NodeId, Nonce};
use holdfast_proto::node::NodeStatus;
use holdfast_proto::node_lease::LeaseTiming;

pub use super::view::{LocalView, NodeRegistration};
use super::wire::{NODE_LEASE, Refusal, Renew, Renewed, Reply};
use super::{Rules, Timing, mix};

/// Maximum number of tracked requests. The oldest is evicted first, and its response is then ignored.
const REQUESTS_MAX: usize = 128;
/// Maximum number of tracked renewals. Evicting the oldest is safe: it can only deny a permit.
const RENEWALS_MAX: usize = 64;
/// Minimum interval between following leader hints, so that two voters that name each other cannot cause a busy loop.
const HINT_GAP_MS: u64 = 20;
/// Each node of the cluster adds this to the time between two retries, up to the renewal period. Otherwise a slow leader of
/// many nodes would get several times its usual load, and never catch up.
const RETRY_GAP_PER_NODE_MS: u64 = 4;
/// A voter that responds without renewing may be partitioned from the leader, so one in this many retries goes to the
/// next voter.
const RETRIES_PER_VOTER: u32 = 8;

/// The identity and startup parameters of a lease client.
#[derive(Debug, Clone)]
pub struct LeaseClientConfig {
    /// This node.
    pub node: NodeId,
    /// Identifies this run of the daemon.
    pub incarnation: Incarnation,
    /// Random seed for request nonces. Must be fresh for each incarnation.
    pub nonce_seed: u64,
    /// Whether the boot ID differs from the one last registered. A clone of this machine may still be running the old
    /// incarnation, so no permit is issued until its renewals have expired.
    pub rebooted: bool,
}

/// An action for the caller to perform.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Output {
    /// Send a renewal request.
    Send {
        /// The voter to send it to, which may be this node.
        to: NodeId,
        /// The request.
        renew: Renew,
    },
    /// Propose `RegisterNode`. Repeated until the registration is applied locally.
    RegisterNeeded {
        /// The incarnation currently registered in the local state.
        replaces: Option<Incarnation>,
    },
    /// Propose `ReturnNode`, to rejoin after being marked unreachable. Repeated until the generation advances.
    ReturnNeeded {
        /// The revoked generation.
        generation: Generation,
        /// The challenge from the latest rejection.
        nonce: Nonce,
    },
    /// A newer incarnation of this node has registered. This daemon must stop without making further changes.
    Superseded,
}

/// Permission for one executor step, valid when it is issued.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Permit {
    /// The generation under which the step is taken.
    pub generation: Generation,
    /// Boot-clock time at which the underlying renewal expires.
    pub until_ms: u64,
}

#[derive(Debug, Clone, Copy)]
struct SentRequest {
    sent_ms: u64,
    generation: Generation,
}

#[derive(Debug, Clone, Copy)]
struct Renewal {
    until_ms: u64,
    generation: Generation,
    /// The log index that must be applied locally before acting on this renewal.
    barrier: u64,
}

#[derive(Debug, Clone, Copy)]
struct RunUntil {
    sent_ms: u64,
    until_ms: u64,
}

/// The client state machine. It performs no IO: the caller supplies boot-clock time and executes each [`Output`].
#[derive(Debug)]
pub struct LeaseClient {
    configured: Timing,
    /// `configured`, adjusted to the replicated timing setting. It paces requests but never lengthens a renewal.
    timing: Timing,
    rules: Rules,
    config: LeaseClientConfig,
    request_count: u64,
    voters: Vec<NodeId>,
    leader: Option<NodeId>,
    /// Retry interval, scaled to the cluster size.
    retry_gap_ms: u64,
    /// A voter that has responded or become leader since the last retry.
    responsive: Option<NodeId>,
    /// Retries since the last renewal.
    retries: u32,
    /// Round-robin position in `voters`, used when the leader does not respond.
    voter_index: usize,
    requests: BTreeMap<Nonce, SentRequest>,
    /// Start of the current round, which is one request and its retries. `None` before the first request.
    round_ms: Option<u64>,
    /// When the next round starts.
    next_ms: u64,
    /// When the last request was sent.
    sent_ms: Option<u64>,
    /// When a leader hint was last followed.
    hinted_ms: Option<u64>,
    /// Whether the current round has ended in a renewal or a final rejection.
    round_done: bool,
    renewals: VecDeque<Renewal>,
    deadline_ms: Option<u64>,
    restart_deadline_ms: Option<u64>,
    run_until: BTreeMap<LeaseId, RunUntil>,
    /// The local applied state. Its `standing` is this node's registration.
    applied: LocalView,
    /// A generation learned from a response, which the local replica may not have applied yet.
    reported_generation: Option<Generation>,
    /// Whether this incarnation's registration has been applied locally.
    registered: bool,
    /// The generation that the leader has revoked, and the challenge to send in `ReturnNode`.
    revoked: Option<(Generation, Nonce)>,
    /// When `RegisterNeeded` or `ReturnNeeded` was last emitted.
    proposed_ms: Option<u64>,
    /// After a reboot, the wait for the old incarnation's renewals starts here.
    first_renewed_ms: Option<u64>,
}

impl LeaseClient {
    /// Creates a client with the voters of the last known membership.
    #[must_use]
    pub fn new(timing: Timing, config: LeaseClientConfig, voters: Vec<NodeId>) -> Self {
        Self::with_rules(timing, Rules::ALL, config, voters)
    }

    /// Like [`Self::new`], but can disable safety rules for mutation testing.
    #[doc(hidden)]
    #[must_use]
    pub fn with_rules(timing: Timing, rules: Rules, config: LeaseClientConfig, voters: Vec<NodeId>) -> Self {
        Self {
            configured: timing,
            timing,
            rules,
            config,
            request_count: 0,
            voters,
            leader: None,
            retry_gap_ms: 0,
            responsive: None,
            retries: 0,
            voter_index: 0,
            requests: BTreeMap::new(),
            round_ms: None,
            next_ms: 0,
            sent_ms: None,
            hinted_ms: None,
            round_done: false,
            renewals: VecDeque::new(),
            deadline_ms: None,
            restart_deadline_ms: None,
            run_until: BTreeMap::new(),
            applied: LocalView::default(),
            reported_generation: None,
            registered: false,
            revoked: None,
            proposed_ms: None,
            first_renewed_ms: None,
        }
    }

    /// Updates the known voters and leader. Retries are more frequent while there is no leader.
    pub fn cluster(&mut self, voters: Vec<NodeId>, leader: Option<NodeId>) {
        // Retries are too far apart in a large cluster to wait for the next one.
        if self.is_large() && !self.round_done && leader.is_some() && leader != self.leader {
            (self.sent_ms, self.next_ms, self.responsive) = (None, 0, leader);
        }
        self.voters = voters;
        self.leader = leader;
    }

    /// Sets the number of nodes in the cluster, which paces retries.
    #[doc(hidden)]
    pub fn set_nodes(&mut self, nodes: u64) {
        self.retry_gap_ms = (nodes * RETRY_GAP_PER_NODE_MS).min(self.timing.renew_every_ms);
    }

    /// Adopts the timing setting from the local applied state.
    #[doc(hidden)]
    pub fn set_timing(&mut self, timing: LeaseTiming) {
        self.timing = self.configured.adjusted_for(timing);
    }

    /// Reports whether this incarnation's registration has been applied.
    pub(super) fn is_registered(&self) -> bool {
        self.registered
    }

    /// Whether the cluster is large enough that its size, not the request timeout, sets the retry interval.
    fn is_large(&self) -> bool {
        self.retry_gap_ms > self.timing.reask_after_ms
    }

    /// Updates the client with newly applied state.
    pub fn applied(&mut self, applied: LocalView) -> Vec<Output> {
        let mut outputs = Vec::new();
        self.applied = applied;
        if let Some(registration) = applied.standing {
            if registration.incarnation == Some(self.config.incarnation) {
                self.registered = true;
            } else if self.registered {
                outputs.push(Output::Superseded);
            }
            self.revoked = self
                .revoked
                .filter(|(generation, _)| *generation >= registration.generation);
        }
        outputs
    }

    /// Records a generation from a response, ahead of the local replica. Renewing under it extends the deadline, but
    /// yields no permit until the replica catches up.
    pub fn observe_generation(&mut self, generation: Generation) {
        self.reported_generation = self.reported_generation.max(Some(generation));
        self.revoked = self.revoked.filter(|(revoked, _)| *revoked >= generation);
    }

    /// Advances time, and returns the requests and proposals that are due.
    pub fn tick(&mut self, now_ms: u64) -> Vec<Output> {
        self.prune_expired(now_ms);
        let mut outputs = Vec::new();
        let Some(registration) = self.applied.standing else {
            return outputs;
        };
        if !self.registered && self.is_proposal_due(now_ms) {
            outputs.push(Output::RegisterNeeded {
                replaces: registration.incarnation,
            });
        }
        if let Some((generation, nonce)) = self.return_challenge(registration)
            && self.is_proposal_due(now_ms)
        {
            outputs.push(Output::ReturnNeeded { generation, nonce });
        }
        if !outputs.is_empty() {
            self.proposed_ms = Some(now_ms);
        }
        if self.can_request() {
            outputs.extend(self.due_request(now_ms));
        }
        outputs
    }

    /// Returns when `tick` should next be called.
    #[must_use]
    pub fn wake_ms(&self, now_ms: u64) -> u64 {
        let must_propose = self.applied.standing.is_some() && (!self.registered || self.revoked.is_some());
        let propose_ms = self
            .proposed_ms
            .map_or(now_ms, |proposed| proposed + self.timing.renew_every_ms);
        let request_ms = match self.sent_ms {
            Some(_) if self.round_done => self.next_ms,
            Some(sent) => sent + self.retry_after_ms(),
            None => now_ms,
        };
        let request_ms = if self.can_request() { request_ms } else { u64::MAX };
        let propose_ms = if must_propose { propose_ms } else { u64::MAX };
        request_ms.min(propose_ms).max(now_ms)
    }

    /// Handles a voter's response, which may trigger another request immediately.
    pub fn reply(&mut self, now_ms: u64, from: NodeId, reply: &Reply) -> Vec<Output> {
        self.responsive = Some(from);
        match reply {
            Reply::Renewed(renewed) => {
                let was_expired = !self.has_valid_lease(now_ms);
                if !self.on_renewal(now_ms, renewed) {
                    return Vec::new();
                }
                self.leader = Some(from);
                self.retries = 0;
                // The leader counts only requests with `in_force` set as contact, so send one immediately.
                if was_expired {
                    vec![self.request(now_ms, from)]
                } else {
                    Vec::new()
                }
            }
            Reply::Refused { nonce, refusal } => self.on_rejection(now_ms, from, *nonce, *refusal),
        }
    }

    fn on_renewal(&mut self, now_ms: u64, renewed: &Renewed) -> bool {
        if renewed.node != self.config.node || renewed.incarnation != self.config.incarnation {
            return false;
        }
        let sent_ms = match self.requests.get(&renewed.nonce) {
            Some(request) if request.generation != renewed.generation => return false,
            Some(request) if self.rules.deadline_from_asking => request.sent_ms,
            None if self.rules.only_remembered => return false,
            Some(_) | None => now_ms,
        };
        let granted = renewed.run_for.iter().find(|run| run.lease == NODE_LEASE);
        let until_ms = sent_ms.saturating_add(granted.map_or(self.configured.node_ttl_ms, |run| run.ms));
        if until_ms <= now_ms {
            return false;
        }
        if self.round_ms.is_some_and(|round| sent_ms >= round) {
            self.round_done = true;
            let period = self.timing.renew_every_ms;
            self.next_ms = now_ms + renewed.again_ms.clamp(period / 4, period + period / 4);
        }
        self.deadline_ms = self.deadline_ms.max(Some(until_ms));
        self.first_renewed_ms.get_or_insert(now_ms);
        if self.renewals.len() == RENEWALS_MAX {
            self.renewals.pop_front();
        }
        self.renewals.push_back(Renewal {
            until_ms,
            generation: renewed.generation,
            barrier: renewed.barrier,
        });
        for run in renewed.run_for.iter().filter(|run| run.lease != NODE_LEASE) {
            let fresh = RunUntil {
                sent_ms,
                until_ms: sent_ms.saturating_add(run.ms),
            };
            let current = self.run_until.entry(run.lease).or_insert(fresh);
            // Responses can be reordered, so the limit from the latest request wins.
            if current.sent_ms <= sent_ms {
                *current = fresh;
            }
        }
        true
    }

    fn on_rejection(&mut self, now_ms: u64, from: NodeId, nonce: Nonce, rejection: Refusal) -> Vec<Output> {
        let Some(request) = self.requests.remove(&nonce) else {
            return Vec::new();
        };
        match rejection {
            Refusal::NotLeader { leader } => {
                let hint = leader.filter(|leader| *leader != from);
                if self.leader == Some(from) || hint.is_some() {
                    self.leader = hint;
                }
                let throttled = self.hinted_ms.is_some_and(|hinted| now_ms < hinted + HINT_GAP_MS);
                if let Some(leader) = hint
                    && !throttled
                    && !self.round_done
                {
                    self.hinted_ms = Some(now_ms);
                    return vec![self.request(now_ms, leader)];
                }
            }
            // The leader has revoked this generation.
            Refusal::GivenUp { generation, challenge } => {
                if generation == request.generation {
                    // Emit only on the first rejection of a generation; `tick` handles the retries.
                    let is_first = self.revoked.is_none_or(|(known, _)| known < generation);
                    self.revoked = Some((generation, challenge));
                    self.round_done = true;
                    if is_first {
                        self.proposed_ms = Some(now_ms);
                        return vec![Output::ReturnNeeded {
                            generation,
                            nonce: challenge,
                        }];
                    }
                }
            }
            // The request's generation or incarnation was stale.
            Refusal::Moved { generation } => self.observe_generation(generation),
            Refusal::Unknown => self.round_done = true,
        }
        Vec::new()
    }

    /// Whether any renewal, of any generation, is unexpired.
    #[must_use]
    pub fn has_valid_lease(&self, now_ms: u64) -> bool {
        self.renewals.iter().any(|renewal| now_ms < renewal.until_ms)
    }

    /// Returns permission for one executor step: prepare, spawn, thaw, adopt or kill an unknown workload. Any unexpired
    /// renewal qualifies, not just the newest, so that a slightly lagging replica is not starved.
    #[must_use]
    pub fn permit(&self, now_ms: u64) -> Option<Permit> {
        let registration = self.applied.standing?;
        if self.config.rebooted && now_ms < self.first_renewed_ms? + self.timing.lost_wait_ms() {
            return None;
        }
        let allowed = |renewal: &&Renewal| {
            (!self.rules.step_in_force || now_ms < renewal.until_ms)
                && (!self.rules.step_generation || renewal.generation == registration.generation)
                && (!self.rules.step_barrier || renewal.barrier <= self.applied.index)
        };
        let best = self
            .renewals
            .iter()
            .filter(allowed)
            .max_by_key(|renewal| renewal.until_ms)?;
        Some(Permit {
            generation: registration.generation,
            until_ms: best.until_ms,
        })
    }

    /// Returns when the supervisors must stop this node's workloads unless the lease is renewed. `None` before this
    /// incarnation's first renewal, in which case they keep their existing deadlines.
    #[must_use]
    pub fn deadline_ms(&self) -> Option<u64> {
        self.deadline_ms.max(self.restart_deadline_ms)
    }

    /// Extends the deadline by a committed quiet time (the grace period for a planned restart), measured from when it
    /// was requested. The leader ignores missed renewals until it ends.
    pub fn quiet(&mut self, sent_ms: u64, for_ms: u64) {
        self.restart_deadline_ms = self.restart_deadline_ms.max(Some(sent_ms + for_ms));
    }

    /// Cancels the quiet time and returns the deadline based on renewals alone.
    #[doc(hidden)]
    pub fn end_restart_grace(&mut self) -> Option<u64> {
        self.restart_deadline_ms = None;
        self.deadline_ms
    }

    /// Returns when each workload lease must end regardless of its isolation policy: the earlier of its expiry and its
    /// cap, on the local boot clock.
    pub fn run_until(&self) -> impl Iterator<Item = (LeaseId, u64)> + '_ {
        self.run_until.iter().map(|(lease, run)| (*lease, run.until_ms))
    }

    /// Drops the end times of the leases for which `keep` returns false.
    pub fn keep_leases(&mut self, keep: impl Fn(LeaseId) -> bool) {
        self.run_until.retain(|lease, _| keep(*lease));
    }

    /// Returns the presumed leader, which gets the next request.
    #[must_use]
    pub fn leader(&self) -> Option<NodeId> {
        self.leader
    }

    fn prune_expired(&mut self, now_ms: u64) {
        let ttl = self.timing.node_ttl_ms;
        self.requests.retain(|_, request| now_ms < request.sent_ms + ttl);
        if self.rules.step_in_force {
            self.renewals.retain(|renewal| now_ms < renewal.until_ms);
        }
    }

    /// Returns the generation and challenge for `ReturnNode`. They must come from a rejection: the replicated status
    /// does not prove that the leader's responses reach this node.
    fn return_challenge(&self, registration: NodeRegistration) -> Option<(Generation, Nonce)> {
        let is_revoked = matches!(registration.status, NodeStatus::Unreachable | NodeStatus::Lost);
        match self.revoked {
            None if is_revoked && !self.rules.return_nonce => Some((registration.generation, Nonce(0))),
            revoked => revoked,
        }
    }

    fn is_proposal_due(&self, now_ms: u64) -> bool {
        self.proposed_ms
            .is_none_or(|proposed| now_ms >= proposed + self.timing.renew_every_ms)
    }

    /// An unregistered incarnation would be rejected, so wait until the local state or a response confirms the
    /// registration.
    fn can_request(&self) -> bool {
        self.applied.standing.is_some()
            && (self.registered || self.reported_generation.is_some())
            && !self.voters.is_empty()
    }

    fn retry_after_ms(&self) -> u64 {
        if self.is_large() {
            self.retry_gap_ms
        } else if self.leader.is_some() {
            self.timing.reask_after_ms
        } else {
            self.timing.leaderless_every_ms
        }
    }

    /// Returns the request that is due, if any. A round starts every renewal period, or when the last response advised.
    /// It tries the leader first, then each voter in turn.
    fn due_request(&mut self, now_ms: u64) -> Option<Output> {
        let round_due = now_ms >= self.next_ms;
        let timed_out = !self.round_done && self.sent_ms.is_some_and(|sent| now_ms >= sent + self.retry_after_ms());
        if round_due && (self.round_done || timed_out || self.sent_ms.is_none()) {
            // After a failed round, keep rotating through the voters: the cached leader may be dead.
            let last_round_failed = self.sent_ms.is_some() && !self.round_done;
            self.round_ms = Some(now_ms);
            self.next_ms = now_ms + self.timing.renew_every_ms;
            self.round_done = false;
            let to = if last_round_failed {
                self.retry_target()
            } else {
                self.leader.unwrap_or_else(|| self.next_voter())
            };
            return Some(self.request(now_ms, to));
        }
        if timed_out {
            let to = self.retry_target();
            return Some(self.request(now_ms, to));
        }
        None
    }

    /// In a large cluster, retries stay with a voter that responds: each change of voter costs a TLS handshake.
    fn retry_target(&mut self) -> NodeId {
        self.retries = (self.retries + 1) % RETRIES_PER_VOTER;
        let keep_voter = self.is_large() && self.retries != 0;
        let responsive = self.responsive.take().filter(|_| keep_voter);
        responsive.unwrap_or_else(|| self.next_voter())
    }

    fn next_voter(&mut self) -> NodeId {
        assert!(!self.voters.is_empty()); // Checked by `can_request`.
        self.voter_index = (self.voter_index + 1) % self.voters.len();
        self.voters[self.voter_index]
    }

    fn request(&mut self, now_ms: u64, to: NodeId) -> Output {
        let applied_generation = self
            .applied
            .standing
            .map_or(Generation(0), |registration| registration.generation);
        let generation = self
            .reported_generation
            .map_or(applied_generation, |reported| reported.max(applied_generation));
        let nonce = Nonce(mix(self.config.nonce_seed.wrapping_add(self.request_count)));
        self.request_count += 1;
        self.sent_ms = Some(now_ms);
        if self.requests.len() == REQUESTS_MAX
            && let Some(oldest) = self
                .requests
                .iter()
                .min_by_key(|(_, request)| request.sent_ms)
                .map(|(nonce, _)| *nonce)
        {
            self.requests.remove(&oldest);
        }
        self.requests.insert(
            nonce,
            SentRequest {
                sent_ms: now_ms,
                generation,
            },
        );
        let in_force = self
            .renewals
            .iter()
            .any(|renewal| renewal.generation == generation && now_ms < renewal.until_ms);
        Output::Send {
            to,
            renew: Renew {
                node: self.config.node,
                incarnation: self.config.incarnation,
                generation,
                nonce,
                in_force,
            },
        }
    }
}

released_names!(nodelease::client);
