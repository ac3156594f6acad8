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

use crate::acknowledged::{AckTracker, SYNC_INTERVAL};
use crate::clock_skew::ClockSampler;
use crate::forward::ReadCaKey;
use crate::handover::{is_caught_up, is_safe};
use crate::leadership::{Leadership, leading};
use crate::replica::Replica;
use crate::stamp::TRUST_MS;
use crate::voters::{Candidate, Departures, plan};
use crate::wire::{ControlRequest, ControlResponse};
use crate::{Outcome, Propose};

/// Minimum interval between reconciliations.
const PERIOD: Duration = Duration::from_millis(250);
/// Interval while no entries are applied, since reachability can still change.
const IDLE_PERIOD: Duration = Duration::from_secs(1);
/// A membership change that takes longer is planned again.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(10);
/// A learner must have responded this recently to be promoted.
const ALIVE_WITHIN: Duration = Duration::from_secs(2);
/// A voter unreachable for this long may be replaced, even if it runs no executor and so is never marked lost.
const LOST_AFTER: Duration = Duration::from_secs(30);
/// How often the voters' wall clocks are compared.
const SKEW_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// A node as recorded in the applied state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberInfo {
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
pub struct MembershipView {
    /// All nodes that ever joined.
    pub nodes: Vec<MemberInfo>,
    /// The voters, as last recorded in the log.
    pub voters: Vec<NodeId>,
}

/// Reads a [`MembershipView`] from the applied state.
pub type ReadMembership = Arc<dyn Fn() -> MembershipView + Send + Sync>;

/// Background task that reconciles the membership while this replica is leader.
pub struct Membership<RT, SM>
where
    RT: AsyncRuntime,
    SM: RaftStateMachine<Types<RT>>,
{
    replica: Arc<Replica<RT, SM>>,
    view: ReadMembership,
    acks: Arc<AckTracker>,
    key: ReadCaKey,
    clock_sampler: ClockSampler<RT>,
    /// This replica's leader ID and when it became leader.
    leader_since: Option<(LeaderId, RT::Instant)>,
    /// Time of the last clock skew check, or of becoming leader.
    skew_checked_at: RT::Instant,
    skewed_nodes: BTreeSet<NodeId>,
    /// The acknowledged indexes last sent to the voters, and when.
    last_broadcast: (AckedIndexes, RT::Instant),
}

/// One membership change.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Change {
    /// Complete a joint configuration left by an earlier leader.
    LeaveJoint(BTreeSet<u64>),
    /// Start replicating to nodes that have joined.
    AddLearners(BTreeMap<u64, Peer>),
    /// Replace the set of voters.
    SetVoters(BTreeSet<u64>),
    /// Stop replicating to removed nodes.
    RemoveLearners(BTreeSet<u64>),
}

impl<RT, SM> Membership<RT, SM>
where
    RT: AsyncRuntime,
    SM: RaftStateMachine<Types<RT>>,
{
    /// Creates the task without starting it.
    pub fn new(replica: Arc<Replica<RT, SM>>, view: ReadMembership, acks: Arc<AckTracker>) -> Self {
        let clock_sampler = ClockSampler::new(replica.me, replica.transport.clone(), replica.clock.clone());
        Self {
            replica,
            view,
            acks,
            key: Arc::new(|| None),
            clock_sampler,
            leader_since: None,
            skew_checked_at: RT::Instant::now(),
            skewed_nodes: BTreeSet::new(),
            last_broadcast: (AckedIndexes::new(), RT::Instant::now()),
        }
    }

    /// Supplies the CA key, so that demotions never leave the voters without it.
    pub(crate) fn with_key(self, key: ReadCaKey) -> Self {
        Self { key, ..self }
    }

    /// Runs until openraft stops.
    pub async fn run(mut self) {
        let mut applied = self.replica.raft.watch_apply_progress();
        loop {
            let started = RT::Instant::now();
            RT::select2(applied.changed(), RT::sleep(IDLE_PERIOD)).await;
            RT::sleep(PERIOD.saturating_sub(started.elapsed())).await;
            let metrics = self.replica.raft.metrics().borrow_watched().clone();
            if metrics.running_state.is_err() {
                return;
            }
            self.recheck_excluded().await;
            match leading(&metrics).filter(|_| Leadership::of(&metrics).own_term_applied) {
                None => self.leader_since = None,
                Some(leader) => {
                    if self.leader_since.is_none_or(|(previous, _)| previous != leader) {
                        self.leader_since = Some((leader, RT::Instant::now()));
                        self.skewed_nodes.clear();
                        self.skew_checked_at = RT::Instant::now();
                    }
                    self.step(&metrics).await;
                }
            }
        }
    }

    async fn step(&mut self, metrics: &RaftMetrics<Types<RT>>) {
        let view = (self.view)();
        let members = members(metrics);
        let departures = self.replica.departures.get().and_then(|read| read());
        let voters = BTreeSet::from_iter(metrics.membership_config.voter_ids().map(NodeId));
        let mut candidates = self.candidates(&view, metrics);
        for learner in candidates
            .iter_mut()
            .filter(|candidate| !voters.contains(&candidate.node))
        {
            learner.may_vote &= departures
                .as_ref()
                .is_none_or(|all| !all.departing.contains(&learner.node));
        }
        if let Some(change) = next_change(&view, &members, &candidates) {
            self.change(change).await;
        } else if !voters.iter().eq(&view.voters) {
            self.record_voters(&view, metrics).await;
        } else if let Some(departures) = departures {
            self.depart(&departures, &candidates, &voters, metrics).await;
        }
        self.broadcast_acks(metrics);
        if self.skew_checked_at.elapsed() >= SKEW_CHECK_INTERVAL {
            self.skew_checked_at = RT::Instant::now();
            self.check_clock_skew(metrics).await;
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
        let healthy = candidates
            .iter()
            .filter(|candidate| candidate.alive && candidate.caught_up)
            .map(|candidate| candidate.node);
        let responsive = BTreeSet::from_iter(
            healthy.filter(|node| *node == me || self.since_last_ack(*node, metrics) <= ALIVE_WITHIN),
        );
        let mut successors = &(voters & &responsive) & &departures.successors;
        if departures.departing.contains(&me) && !successors.is_empty() {
            // A leader needs the key to sign webhooks.
            if (self.key)().is_some() {
                let has_key = self
                    .replica
                    .key_holders(&successors, &ControlRequest::AuthorityKey)
                    .await;
                successors.retain(|node| has_key.get(node) == Some(&true));
            }
            // A new voter may not have received the acknowledged indexes yet.
            let request = ControlRequest::Promised(self.acks.committed().into_iter().collect());
            let sends = Vec::from_iter(
                successors
                    .iter()
                    .map(|successor| self.replica.call_with_timeout(PERIOD, *successor, &request)),
            );
            join_all(sends).await;
            self.replica.hand_over(&successors).await;
        } else if let Some(next) = departures.plan(candidates, voters, &responsive, me) {
            let peers = &(voters | &next) & &responsive;
            if let Some(read) = self.replica.previous_key.get() {
                let mut has_key = self.replica.key_holders(&peers, &ControlRequest::PreviousKey).await;
                has_key.insert(me, read().is_some());
                if !is_safe(voters, &next, &has_key) {
                    return;
                }
            }
            let mut has_key = self.replica.key_holders(&peers, &ControlRequest::AuthorityKey).await;
            has_key.insert(me, (self.key)().is_some());
            // The responses took time, in which an operator may have drained or removed another node.
            let is_current = self.replica.departures.get().and_then(|read| read()).as_ref() == Some(departures);
            if is_current && is_safe(voters, &next, &has_key) {
                let next = next.into_iter().map(|node| node.0).collect();
                self.change(Change::SetVoters(next)).await;
            }
        }
    }

    fn candidates(&self, view: &MembershipView, metrics: &RaftMetrics<Types<RT>>) -> Vec<Candidate> {
        let excluded = self.acks.excluded();
        let to_candidate = |member: &MemberInfo| {
            let is_self = member.node == self.replica.me;
            let since_last_ack = self.since_last_ack(member.node, metrics);
            let is_voter = metrics
                .membership_config
                .voter_ids()
                .any(|voter| voter == member.node.0);
            let responsive = since_last_ack <= ALIVE_WITHIN;
            // A voter keeps its vote through a restart, but an unreachable learner is not promoted.
            let alive = if is_voter {
                responsive || !(member.lost || since_last_ack > LOST_AFTER)
            } else {
                responsive
            };
            Candidate {
                node: member.node,
                zone: member.zone.clone(),
                may_vote: member.role != NodeRole::Worker,
                removed: member.removed,
                alive: is_self || (alive && !excluded.contains(&member.node)),
                caught_up: is_self || is_caught_up(member.node, metrics),
                witness: member.role == NodeRole::Witness,
            }
        };
        view.nodes.iter().map(to_candidate).collect()
    }

    /// Returns the time since a node last responded, capped at the time since this replica became leader.
    fn since_last_ack(&self, node: NodeId, metrics: &RaftMetrics<Types<RT>>) -> Duration {
        let since = self.leader_since.map_or(Duration::MAX, |(_, since)| since.elapsed());
        let acked = metrics
            .heartbeat
            .as_ref()
            .and_then(|all| all.get(&node.0).copied().flatten());
        acked.map_or(since, |acked| acked.elapsed().min(since))
    }

    async fn change(&self, change: Change) {
        tracing::info!(?change, "changing the membership");
        let (members, retain) = match change.clone() {
            Change::LeaveJoint(voters) | Change::SetVoters(voters) => (ChangeMembers::ReplaceAllVoters(voters), true),
            Change::AddLearners(nodes) => (ChangeMembers::AddNodes(nodes), true),
            Change::RemoveLearners(nodes) => (ChangeMembers::RemoveNodes(nodes), false),
        };
        match RT::timeout(CHANGE_TIMEOUT, self.replica.raft.change_membership(members, retain)).await {
            Ok(Ok(_)) => {}
            Ok(Err(error)) => tracing::warn!(?change, %error, "membership change failed; will retry"),
            Err(_) => tracing::warn!(?change, "membership change is slow; will re-evaluate"),
        }
    }

    async fn record_voters(&self, view: &MembershipView, metrics: &RaftMetrics<Types<RT>>) {
        let committed = &metrics.committed_membership_config;
        let voters: Vec<NodeId> = committed
            .voter_ids()
            .map(NodeId)
            .collect::<BTreeSet<_>>()
            .into_iter()
            .collect();
        if committed.membership().get_joint_config().len() == 1 && voters != view.voters {
            self.propose(Command::RecordVoters { voters }).await;
        }
    }

    /// Readmits each excluded node that has restarted with its entries, and notifies the rest so that they stop with a
    /// clear error.
    async fn recheck_excluded(&self) {
        for node in self.acks.excluded() {
            let has_lost_writes = match self.replica.call(node, &ControlRequest::StartedWith).await {
                Ok(ControlResponse::StartedWith(end)) => !self.acks.readmit(node, end.map(Into::into)),
                // Older releases reject this request, so they cannot prove that their log is intact.
                Err(NetError::Refused { .. }) => true,
                _ => false,
            };
            if has_lost_writes {
                // `Forgot` tells the node to stop. It may be down or already notified; the next round retries.
                let _ = self.replica.call(node, &ControlRequest::Forgot).await;
            }
        }
    }

    /// Sends every node's acknowledged committed index to the voters, so that a later leader can detect lost entries.
    fn broadcast_acks(&mut self, metrics: &RaftMetrics<Types<RT>>) {
        let committed = metrics.cluster_committed.map_or(0, |committed| committed.index);
        let matched = metrics.replication.iter().flatten();
        let acknowledged = matched.filter_map(|(node, matched)| Some((*node, matched.as_ref()?.index.min(committed))));
        self.acks.note(acknowledged);
        let indexes = self.acks.committed();
        if indexes == self.last_broadcast.0 || self.last_broadcast.1.elapsed() < SYNC_INTERVAL {
            return;
        }
        let request = ControlRequest::Promised(indexes.iter().map(|(node, index)| (*node, *index)).collect());
        self.last_broadcast = (indexes, RT::Instant::now());
        let voters = metrics.membership_config.voter_ids().map(NodeId);
        let others: BTreeSet<NodeId> = voters.filter(|voter| *voter != self.replica.me).collect();
        for voter in others {
            let (replica, request) = (self.replica.clone(), request.clone());
            // No retry: a voter that is down catches up with a later broadcast.
            let send: BoxFuture<'static, ()> = Box::pin(async move { drop(replica.call(voter, &request).await) });
            drop(RT::spawn(send));
        }
    }

    async fn check_clock_skew(&mut self, metrics: &RaftMetrics<Types<RT>>) {
        let voters = metrics.membership_config.voter_ids().count();
        let offsets = self.clock_sampler.offsets(metrics).await;
        if offsets.len() <= voters / 2 {
            return;
        }
        let local_ms = self.replica.clock.wall_ms();
        let Some(median) = self.clock_sampler.median_of(&offsets) else {
            return;
        };
        self.replica.clock.check_skew(Some(median));
        let tolerance_ms = i64::try_from(TRUST_MS).unwrap_or(i64::MAX);
        let median_offset = i64::try_from(i128::from(median) - i128::from(local_ms)).unwrap_or(0);
        for (node, offset) in offsets {
            let offset_ms = offset.saturating_sub(median_offset);
            if offset_ms.saturating_abs() <= tolerance_ms {
                self.skewed_nodes.remove(&node);
            } else if self.skewed_nodes.insert(node) {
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
fn next_change(view: &MembershipView, members: &Members, candidates: &[Candidate]) -> Option<Change> {
    let [voters] = &members.voters[..] else {
        // In a joint configuration, the last set is the target.
        return members.voters.last().cloned().map(Change::LeaveJoint);
    };
    let newcomers: BTreeMap<u64, Peer> = view
        .nodes
        .iter()
        .filter(|member| !member.removed && !members.all.contains(&member.node.0))
        .map(|member| {
            (
                member.node.0,
                Peer {
                    address: member.address.clone(),
                },
            )
        })
        .collect();
    if !newcomers.is_empty() {
        return Some(Change::AddLearners(newcomers));
    }
    let voting: BTreeSet<NodeId> = voters.iter().copied().map(NodeId).collect();
    if let Some(wanted) = plan(candidates, &voting) {
        return Some(Change::SetVoters(wanted.into_iter().map(|node| node.0).collect()));
    }
    let removed: BTreeSet<u64> = view
        .nodes
        .iter()
        .filter(|member| member.removed && members.all.contains(&member.node.0) && !voters.contains(&member.node.0))
        .map(|member| member.node.0)
        .collect();
    (!removed.is_empty()).then_some(Change::RemoveLearners(removed))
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

released_names!(membership);

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn member(node: u64, removed: bool) -> MemberInfo {
        MemberInfo {
            node: NodeId(node),
            zone: format!("z{node}").parse().unwrap(),
            role: NodeRole::Replica,
            removed,
            lost: false,
            address: format!("h{node}:7400"),
        }
    }

    fn candidate(member: &MemberInfo, ready: bool) -> Candidate {
        Candidate {
            node: member.node,
            zone: member.zone.clone(),
            may_vote: true,
            removed: member.removed,
            alive: ready,
            caught_up: ready,
            witness: false,
        }
    }

    /// `nodes` are `(id, removed, caught up)`, `voters` the Raft voter sets, and `all` the voters and learners.
    fn next(nodes: &[(u64, bool, bool)], voters: &[&[u64]], all: &[u64]) -> Option<Change> {
        let view = MembershipView {
            nodes: nodes.iter().map(|(node, removed, _)| member(*node, *removed)).collect(),
            voters: Vec::new(),
        };
        let ready = |node: NodeId| nodes.iter().any(|(other, _, ready)| *other == node.0 && *ready);
        let candidates: Vec<Candidate> = view
            .nodes
            .iter()
            .map(|known| candidate(known, ready(known.node)))
            .collect();
        let members = Members {
            voters: voters.iter().map(|set| set.iter().copied().collect()).collect(),
            all: all.iter().copied().collect(),
        };
        next_change(&view, &members, &candidates)
    }

    fn set(nodes: &[u64]) -> BTreeSet<u64> {
        nodes.iter().copied().collect()
    }

    #[test]
    fn nodes_that_joined_together_become_learners_in_one_change() {
        let change = next(&[(1, false, true), (2, false, false), (3, false, false)], &[&[1]], &[1]).unwrap();
        assert!(matches!(change, Change::AddLearners(nodes) if nodes.len() == 2));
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
        assert_eq!(change, Some(Change::SetVoters(set(&[1, 2, 3]))));
    }

    #[test]
    fn joint_configuration_is_completed_first() {
        let change = next(
            &[(1, false, true), (9, false, false)],
            &[&[1, 2, 3], &[1, 2, 4]],
            &[1, 2, 3, 4],
        );
        assert_eq!(change, Some(Change::LeaveJoint(set(&[1, 2, 4]))));
    }

    #[test]
    fn removed_voter_is_demoted_then_dropped() {
        let nodes = [(1, false, true), (2, false, true), (3, true, true)];
        assert_eq!(
            next(&nodes, &[&[1, 2, 3]], &[1, 2, 3]),
            Some(Change::SetVoters(set(&[1, 2])))
        );
        assert_eq!(
            next(&nodes, &[&[1, 2]], &[1, 2, 3]),
            Some(Change::RemoveLearners(set(&[3])))
        );
        assert_eq!(next(&nodes, &[&[1, 2]], &[1, 2]), None);
    }

    #[test]
    fn node_removed_before_becoming_a_member_is_ignored() {
        assert_eq!(next(&[(1, false, true), (2, true, false)], &[&[1]], &[1]), None);
    }
}
