//! Reconciles Raft membership with the nodes in the applied state.
//!
//! One task makes all membership changes, so they never overlap. On the leader it adds joined nodes as learners,
//! promotes those that [`crate::voters`] selects, drops removed nodes, completes a joint configuration left by an
//! earlier leader and records the voters in the log. A learner is promoted only once it has caught up.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{BoxFuture, join_all};
use holdfast_net::NetError;
use holdfast_proto::command::{Command, Envelope};
use holdfast_proto::id::{NodeId, ZoneId};
use holdfast_proto::node::NodeRole;
use holdfast_proto::tenant::Principal;
use holdfast_proto::time::Timestamp;
use holdfast_storage::promise::AckedIndexes;
use holdfast_storage::types::{LeaderId, Peer, Types};
use openraft::storage::RaftStateMachine;
use openraft::{AsyncRuntime, ChangeMembers, RaftMetrics};
use openraft_rt::Instant;
use openraft_rt::watch::WatchReceiver;

use crate::acknowledged::{Promises, TOLD_EVERY};
use crate::clock_skew::Walls;
use crate::forward::AuthorityKey;
use crate::handover::{is_caught_up, is_safe};
use crate::leadership::{Leadership, leading};
use crate::replica::Replica;
use crate::stamp::TRUST_MS;
use crate::voters::{Candidate, Departures, plan};
use crate::wire::{Answer, Question};
use crate::{Outcome, Propose};

/// Minimum interval between reconciliations.
const PERIOD: Duration = Duration::from_millis(250);
/// Interval while no entries are applied, since reachability can still change.
const IDLE_PERIOD: Duration = Duration::from_secs(1);
/// A membership change that takes longer is planned again.
const CHANGE_WAIT: Duration = Duration::from_secs(10);
/// A learner must have responded this recently to be promoted.
const ALIVE_WITHIN: Duration = Duration::from_secs(2);
/// A voter unreachable for this long may be replaced, even if it runs no executor and so is never marked lost.
const LOST_AFTER: Duration = Duration::from_secs(30);
/// How often the voters' wall clocks are compared.
const WALLS_EVERY: Duration = Duration::from_secs(10);

/// A node as recorded in the applied state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Known {
    /// The node's ID.
    pub node: NodeId,
    /// Its failure domain.
    pub zone: ZoneId,
    /// Its role, which determines whether it may vote.
    pub role: NodeRole,
    /// Whether an operator has removed it.
    pub removed: bool,
    /// Whether it was marked lost after its node lease expired.
    pub lost: bool,
    /// Its address, stored in the Raft membership for display only.
    pub address: String,
}

/// The nodes and voters in the applied state.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Picture {
    /// All nodes that ever joined.
    pub nodes: Vec<Known>,
    /// The voters, as last recorded in the log.
    pub voters: Vec<NodeId>,
}

/// Reads a [`Picture`] from the applied state.
pub type ReadPicture = Arc<dyn Fn() -> Picture + Send + Sync>;

/// Background task that reconciles the membership while this replica is leader.
pub struct Membership<RT, SM>
where
    RT: AsyncRuntime,
    SM: RaftStateMachine<Types<RT>>,
{
    replica: Arc<Replica<RT, SM>>,
    picture: ReadPicture,
    promises: Arc<Promises>,
    key: AuthorityKey,
    walls: Walls<RT>,
    /// This replica's leader ID and when it became leader.
    led: Option<(LeaderId, RT::Instant)>,
    /// Time of the last clock skew check, or of becoming leader.
    walls_at: RT::Instant,
    suspects: BTreeSet<NodeId>,
    /// The acknowledged indexes last sent to the voters, and when.
    told: (AckedIndexes, RT::Instant),
}

/// One membership change.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Change {
    /// Complete a joint configuration left by an earlier leader.
    Settle(BTreeSet<u64>),
    /// Start replicating to nodes that have joined.
    Learn(BTreeMap<u64, Peer>),
    /// Replace the set of voters.
    Vote(BTreeSet<u64>),
    /// Stop replicating to removed nodes.
    Forget(BTreeSet<u64>),
}

impl<RT, SM> Membership<RT, SM>
where
    RT: AsyncRuntime,
    SM: RaftStateMachine<Types<RT>>,
{
    /// Creates the task without starting it.
    pub fn new(replica: Arc<Replica<RT, SM>>, picture: ReadPicture, promises: Arc<Promises>) -> Self {
        let walls = Walls::new(replica.me, replica.transport.clone(), replica.clock.clone());
        Self {
            replica,
            picture,
            promises,
            key: Arc::new(|| None),
            walls,
            led: None,
            walls_at: RT::Instant::now(),
            suspects: BTreeSet::new(),
            told: (AckedIndexes::new(), RT::Instant::now()),
        }
    }

    /// Supplies the CA key, so that demotions never leave the voters without it.
    pub(crate) fn with_key(self, key: AuthorityKey) -> Self {
        Self { key, ..self }
    }

    /// Runs until openraft stops.
    pub async fn run(mut self) {
        let mut applied = self.replica.raft.watch_apply_progress();
        loop {
            let looked = RT::Instant::now();
            RT::select2(applied.changed(), RT::sleep(IDLE_PERIOD)).await;
            RT::sleep(PERIOD.saturating_sub(looked.elapsed())).await;
            let metrics = self.replica.raft.metrics().borrow_watched().clone();
            if metrics.running_state.is_err() {
                return;
            }
            self.tell_forgetful().await;
            match leading(&metrics).filter(|_| Leadership::of(&metrics).own_term_applied) {
                None => self.led = None,
                Some(leader) => {
                    if self.led.is_none_or(|(led, _)| led != leader) {
                        self.led = Some((leader, RT::Instant::now()));
                        self.suspects.clear();
                        self.walls_at = RT::Instant::now();
                    }
                    self.step(&metrics).await;
                }
            }
        }
    }

    async fn step(&mut self, metrics: &RaftMetrics<Types<RT>>) {
        let picture = (self.picture)();
        let members = members(metrics);
        let departures = self.replica.departures.get().and_then(|read| read());
        let voters = BTreeSet::from_iter(metrics.membership_config.voter_ids().map(NodeId));
        let mut candidates = self.candidates(&picture, metrics);
        for learner in candidates.iter_mut().filter(|one| !voters.contains(&one.node)) {
            learner.may_vote &= departures
                .as_ref()
                .is_none_or(|all| !all.departing.contains(&learner.node));
        }
        if let Some(change) = next_change(&picture, &members, &candidates) {
            self.change(change).await;
        } else if !voters.iter().eq(&picture.voters) {
            self.record_voters(&picture, metrics).await;
        } else if let Some(departures) = departures {
            self.depart(&departures, &candidates, &voters, metrics).await;
        }
        self.tell_promises(metrics);
        if self.walls_at.elapsed() >= WALLS_EVERY {
            self.walls_at = RT::Instant::now();
            self.check_walls(metrics).await;
        }
    }

    /// Takes one step in moving leadership, and then votes, off the nodes that are drained or being removed.
    async fn depart(
        &self,
        departures: &Departures,
        candidates: &[Candidate],
        voters: &BTreeSet<NodeId>,
        metrics: &RaftMetrics<Types<RT>>,
    ) {
        let me = self.replica.me;
        let fit = candidates
            .iter()
            .filter(|one| one.alive && one.caught_up)
            .map(|one| one.node);
        let responsive =
            BTreeSet::from_iter(fit.filter(|node| *node == me || self.silence(*node, metrics) <= ALIVE_WITHIN));
        let mut heirs = &(voters & &responsive) & &departures.successors;
        if departures.departing.contains(&me) && !heirs.is_empty() {
            // A leader needs the key to sign webhooks.
            if (self.key)().is_some() {
                let has_key = self.replica.key_holders(&heirs, &Question::AuthorityKey).await;
                heirs.retain(|node| has_key.get(node) == Some(&true));
            }
            // A new voter may not have received the acknowledged indexes yet.
            let promised = Question::Promised(self.promises.lasting().into_iter().collect());
            let told = Vec::from_iter(
                heirs
                    .iter()
                    .map(|heir| self.replica.ask_within(PERIOD, *heir, &promised)),
            );
            join_all(told).await;
            self.replica.hand_over(&heirs).await;
        } else if let Some(next) = departures.plan(candidates, voters, &responsive, me) {
            let asked = &(voters | &next) & &responsive;
            if let Some(read) = self.replica.previous_key.get() {
                let mut has_key = self.replica.key_holders(&asked, &Question::PreviousKey).await;
                has_key.insert(me, read().is_some());
                if !is_safe(voters, &next, &has_key) {
                    return;
                }
            }
            let mut has_key = self.replica.key_holders(&asked, &Question::AuthorityKey).await;
            has_key.insert(me, (self.key)().is_some());
            // The responses took time, in which an operator may have drained or removed another node.
            let is_current = self.replica.departures.get().and_then(|read| read()).as_ref() == Some(departures);
            if is_current && is_safe(voters, &next, &has_key) {
                let next = next.into_iter().map(|node| node.0).collect();
                self.change(Change::Vote(next)).await;
            }
        }
    }

    fn candidates(&self, picture: &Picture, metrics: &RaftMetrics<Types<RT>>) -> Vec<Candidate> {
        let broken = self.promises.broken();
        let judge = |known: &Known| {
            let me = known.node == self.replica.me;
            let silence = self.silence(known.node, metrics);
            let votes = metrics.membership_config.voter_ids().any(|voter| voter == known.node.0);
            let heard = silence <= ALIVE_WITHIN;
            // A voter keeps its vote through a restart, but an unreachable learner is not promoted.
            let alive = if votes {
                heard || !(known.lost || silence > LOST_AFTER)
            } else {
                heard
            };
            Candidate {
                node: known.node,
                zone: known.zone.clone(),
                may_vote: known.role != NodeRole::Worker,
                removed: known.removed,
                alive: me || (alive && !broken.contains(&known.node)),
                caught_up: me || is_caught_up(known.node, metrics),
                witness: known.role == NodeRole::Witness,
            }
        };
        picture.nodes.iter().map(judge).collect()
    }

    /// Returns the time since a node last responded, capped at the time since this replica became leader.
    fn silence(&self, node: NodeId, metrics: &RaftMetrics<Types<RT>>) -> Duration {
        let since = self.led.map_or(Duration::MAX, |(_, since)| since.elapsed());
        let acked = metrics
            .heartbeat
            .as_ref()
            .and_then(|all| all.get(&node.0).copied().flatten());
        acked.map_or(since, |acked| acked.elapsed().min(since))
    }

    async fn change(&self, change: Change) {
        tracing::info!(?change, "changing the membership");
        let (members, retain) = match change.clone() {
            Change::Settle(voters) | Change::Vote(voters) => (ChangeMembers::ReplaceAllVoters(voters), true),
            Change::Learn(nodes) => (ChangeMembers::AddNodes(nodes), true),
            Change::Forget(nodes) => (ChangeMembers::RemoveNodes(nodes), false),
        };
        match RT::timeout(CHANGE_WAIT, self.replica.raft.change_membership(members, retain)).await {
            Ok(Ok(_)) => {}
            Ok(Err(error)) => tracing::warn!(?change, %error, "membership change failed; will retry"),
            Err(_) => tracing::warn!(?change, "membership change is slow; will re-evaluate"),
        }
    }

    async fn record_voters(&self, picture: &Picture, metrics: &RaftMetrics<Types<RT>>) {
        let committed = &metrics.committed_membership_config;
        let voters: Vec<NodeId> = committed
            .voter_ids()
            .map(NodeId)
            .collect::<BTreeSet<_>>()
            .into_iter()
            .collect();
        if committed.membership().get_joint_config().len() == 1 && voters != picture.voters {
            self.propose(Command::RecordVoters { voters }).await;
        }
    }

    /// Readmits each excluded node that has restarted with its entries, and notifies the rest so that they stop with a
    /// clear error.
    async fn tell_forgetful(&self) {
        for node in self.promises.broken() {
            let is_forgetful = match self.replica.ask(node, &Question::StartedWith).await {
                Ok(Answer::StartedWith(end)) => !self.promises.readmit(node, end.map(Into::into)),
                // Older releases reject this request, so they cannot prove that their log is intact.
                Err(NetError::Refused { .. }) => true,
                _ => false,
            };
            if is_forgetful {
                // The node may be down or already notified; the next round retries.
                let _ = self.replica.ask(node, &Question::Forgot).await;
            }
        }
    }

    /// Sends every node's acknowledged committed index to the voters, so that a later leader can detect lost entries.
    fn tell_promises(&mut self, metrics: &RaftMetrics<Types<RT>>) {
        let committed = metrics.cluster_committed.map_or(0, |committed| committed.index);
        let matched = metrics.replication.iter().flatten();
        let acknowledged = matched.filter_map(|(node, matched)| Some((*node, matched.as_ref()?.index.min(committed))));
        self.promises.note(acknowledged);
        let lasting = self.promises.lasting();
        if lasting == self.told.0 || self.told.1.elapsed() < TOLD_EVERY {
            return;
        }
        let question = Question::Promised(lasting.iter().map(|(node, index)| (*node, *index)).collect());
        self.told = (lasting, RT::Instant::now());
        let voters = metrics.membership_config.voter_ids().map(NodeId);
        let others: BTreeSet<NodeId> = voters.filter(|voter| *voter != self.replica.me).collect();
        for voter in others {
            let (replica, question) = (self.replica.clone(), question.clone());
            // No retry: a voter that is down catches up with a later broadcast.
            let told: BoxFuture<'static, ()> = Box::pin(async move { drop(replica.ask(voter, &question).await) });
            drop(RT::spawn(told));
        }
    }

    async fn check_walls(&mut self, metrics: &RaftMetrics<Types<RT>>) {
        let voters = metrics.membership_config.voter_ids().count();
        let offsets = self.walls.offsets(metrics).await;
        if offsets.len() <= voters / 2 {
            return;
        }
        let here = self.replica.clock.wall_ms();
        let Some(median) = self.walls.median_of(&offsets) else {
            return;
        };
        self.replica.clock.judge(Some(median));
        let trust = i64::try_from(TRUST_MS).unwrap_or(i64::MAX);
        let median_offset = i64::try_from(i128::from(median) - i128::from(here)).unwrap_or(0);
        for (node, offset) in offsets {
            let offset_ms = offset.saturating_sub(median_offset);
            if offset_ms.saturating_abs() <= trust {
                self.suspects.remove(&node);
            } else if self.suspects.insert(node) {
                self.propose(Command::ReportClockSuspect { node, offset_ms }).await;
            }
        }
    }

    async fn propose(&self, command: Command) {
        let me = self.replica.me;
        let envelope = Envelope {
            stamp: Timestamp(0),
            principal: Principal::Node(me),
            project: None,
            origin: me,
            request: None,
            command,
        };
        match self.replica.propose(envelope).await {
            Outcome::Applied { .. } => {}
            Outcome::Refused { rejection, .. } => tracing::warn!(%rejection, "leader command rejected"),
            Outcome::Unknown { reason } => tracing::debug!(%reason, "retrying leader command"),
        }
    }
}

/// The parts of openraft's membership that planning needs.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Members {
    /// One set of voters, or two in a joint configuration.
    voters: Vec<BTreeSet<u64>>,
    /// Voters and learners.
    all: BTreeSet<u64>,
}

fn members<RT: AsyncRuntime>(metrics: &RaftMetrics<Types<RT>>) -> Members {
    let membership = metrics.membership_config.membership();
    Members {
        voters: membership.get_joint_config().clone(),
        all: membership.nodes().map(|(node, _)| *node).collect(),
    }
}

/// Returns the next change to make, if any.
fn next_change(picture: &Picture, members: &Members, candidates: &[Candidate]) -> Option<Change> {
    let [voters] = &members.voters[..] else {
        // In a joint configuration, the last set is the target.
        return members.voters.last().cloned().map(Change::Settle);
    };
    let newcomers: BTreeMap<u64, Peer> = picture
        .nodes
        .iter()
        .filter(|known| !known.removed && !members.all.contains(&known.node.0))
        .map(|known| {
            (
                known.node.0,
                Peer {
                    address: known.address.clone(),
                },
            )
        })
        .collect();
    if !newcomers.is_empty() {
        return Some(Change::Learn(newcomers));
    }
    let voting: BTreeSet<NodeId> = voters.iter().copied().map(NodeId).collect();
    if let Some(wanted) = plan(candidates, &voting) {
        return Some(Change::Vote(wanted.into_iter().map(|node| node.0).collect()));
    }
    let gone: BTreeSet<u64> = picture
        .nodes
        .iter()
        .filter(|known| known.removed && members.all.contains(&known.node.0) && !voters.contains(&known.node.0))
        .map(|known| known.node.0)
        .collect();
    (!gone.is_empty()).then_some(Change::Forget(gone))
}

/// Spawns the membership task.
pub fn start<RT, SM>(membership: Membership<RT, SM>)
where
    RT: AsyncRuntime,
    SM: RaftStateMachine<Types<RT>>,
{
    let run: BoxFuture<'static, ()> = Box::pin(membership.run());
    drop(RT::spawn(run));
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn known(node: u64, removed: bool) -> Known {
        Known {
            node: NodeId(node),
            zone: format!("z{node}").parse().unwrap(),
            role: NodeRole::Replica,
            removed,
            lost: false,
            address: format!("h{node}:7400"),
        }
    }

    fn candidate(known: &Known, ready: bool) -> Candidate {
        Candidate {
            node: known.node,
            zone: known.zone.clone(),
            may_vote: true,
            removed: known.removed,
            alive: ready,
            caught_up: ready,
            witness: false,
        }
    }

    fn next(nodes: &[(u64, bool, bool)], voters: &[&[u64]], all: &[u64]) -> Option<Change> {
        let picture = Picture {
            nodes: nodes.iter().map(|(node, removed, _)| known(*node, *removed)).collect(),
            voters: Vec::new(),
        };
        let ready = |node: NodeId| nodes.iter().any(|(other, _, ready)| *other == node.0 && *ready);
        let candidates: Vec<Candidate> = picture
            .nodes
            .iter()
            .map(|known| candidate(known, ready(known.node)))
            .collect();
        let members = Members {
            voters: voters.iter().map(|set| set.iter().copied().collect()).collect(),
            all: all.iter().copied().collect(),
        };
        next_change(&picture, &members, &candidates)
    }

    fn set(nodes: &[u64]) -> BTreeSet<u64> {
        nodes.iter().copied().collect()
    }

    #[test]
    fn nodes_that_joined_together_become_learners_in_one_change() {
        let change = next(&[(1, false, true), (2, false, false), (3, false, false)], &[&[1]], &[1]).unwrap();
        assert!(matches!(change, Change::Learn(nodes) if nodes.len() == 2));
    }

    #[test]
    fn learners_are_promoted_only_once_caught_up() {
        assert_eq!(
            next(
                &[(1, false, true), (2, false, true), (3, false, false)],
                &[&[1]],
                &[1, 2, 3]
            ),
            None
        );
        let change = next(
            &[(1, false, true), (2, false, true), (3, false, true)],
            &[&[1]],
            &[1, 2, 3],
        );
        assert_eq!(change, Some(Change::Vote(set(&[1, 2, 3]))));
    }

    #[test]
    fn joint_configuration_is_completed_first() {
        let change = next(
            &[(1, false, true), (9, false, false)],
            &[&[1, 2, 3], &[1, 2, 4]],
            &[1, 2, 3, 4],
        );
        assert_eq!(change, Some(Change::Settle(set(&[1, 2, 4]))));
    }

    #[test]
    fn removed_voter_is_demoted_then_dropped() {
        let nodes = [(1, false, true), (2, false, true), (3, true, true)];
        assert_eq!(
            next(&nodes, &[&[1, 2, 3]], &[1, 2, 3]),
            Some(Change::Vote(set(&[1, 2])))
        );
        assert_eq!(next(&nodes, &[&[1, 2]], &[1, 2, 3]), Some(Change::Forget(set(&[3]))));
        assert_eq!(next(&nodes, &[&[1, 2]], &[1, 2]), None);
    }

    #[test]
    fn node_removed_before_becoming_a_member_is_ignored() {
        assert_eq!(next(&[(1, false, true), (2, true, false)], &[&[1]], &[1]), None);
    }
}
