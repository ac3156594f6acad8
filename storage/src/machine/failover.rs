//! Queries over the wait before a failover.
//!
//! A lease that has lost a node keeps its placement until the scheduler commits another, and resumes if the node returns first.
//! The wait only delays that commit, so fencing does not depend on it.
//!
//! `cluster.level` is the cluster version, and `books` is the billing state.

use holdfast_proto::failover::{Interruption, InterruptionCause, OnNodeLoss, WAIT_DEFAULT};
use holdfast_proto::id::{Epoch, LeaseId, NodeId};
use holdfast_proto::lease::{Isolation, LeaseKind, LeaseStatus};
use holdfast_proto::limits::{NODE_LOST_WAIT_MS, NODE_SILENCE_MS, NODE_TTL_MS};
use holdfast_proto::node::NodeStatus;
use holdfast_proto::outage::OutageCause;
use holdfast_proto::placement::Exit;
use holdfast_proto::time::{Span, Timestamp};
use holdfast_proto::version::RESILIENCE;

use super::state::{Lease, State};

/// Window after an interruption in which a failure is attributed to it. A node delays an exit report while it queries
/// the other ranks.
const ATTRIBUTION_WINDOW: Span = Span::seconds(30);

#[doc(hidden)]
impl State {
    /// Returns how long a node of the lease's current placement may be unreachable before the lease fails over.
    #[must_use]
    pub fn failover_after(&self, lease: &Lease) -> Span {
        let resumes = lease.requested.kind != LeaseKind::Service && lease.requested.terms.isolation != Isolation::Stop;
        match self.lease_fields(lease.id()).failover_after_ms {
            Some(wait) => Span(wait),
            None if self.cluster.level >= RESILIENCE && resumes && lease.nodes().nth(1).is_some() => WAIT_DEFAULT,
            None => Span(0),
        }
    }

    /// Returns the failover deadline and the unreachable node, if the lease is still waiting for one at `now`.
    #[must_use]
    pub fn failover_wait(&self, lease: &Lease, now: Timestamp) -> Option<(Timestamp, NodeId)> {
        // An attempt that is still starting has no progress to lose.
        let placement = lease.placement.as_ref().filter(|placement| placement.activated)?;
        // An abandoned (`given_up`) placement never resumes.
        let can_resume = lease.status == LeaseStatus::Migrating && placement.attempt_runs() && !placement.given_up;
        if !can_resume || lease.nodes().any(|node| self.drains.contains_key(&node)) {
            return None;
        }
        let lost_after_ms = NODE_LOST_WAIT_MS - NODE_TTL_MS + self.lease_timing().ttl_ms();
        let wait_ms = Some(self.failover_after(lease).0).filter(|wait_ms| *wait_ms > lost_after_ms)?;
        let deadline = |id: NodeId| {
            let node = self.nodes.get(&id)?;
            let unreachable_ms = match node.status {
                NodeStatus::Unreachable => NODE_SILENCE_MS,
                NodeStatus::Lost => lost_after_ms,
                _ => return None,
            };
            let until = node.since.plus(Span(wait_ms - unreachable_ms));
            lease.awaits(id).then_some((until, id))
        };
        let first = lease.nodes().filter_map(deadline).min();
        first.filter(|(until, _)| now < *until)
    }

    /// Returns the lost node of a workspace that stops instead of failing over. One that has never run is placed again.
    #[must_use]
    pub fn stops_with_node(&self, lease: &Lease) -> Option<NodeId> {
        let stops = lease.status == LeaseStatus::Migrating
            && lease.expires.is_some()
            && self.lease_fields(lease.id()).on_node_loss == Some(OnNodeLoss::Stop);
        let members = &lease.placement.as_ref().filter(|_| stops)?.members;
        Some(members.iter().find(|member| member.lost.is_some())?.allocation.node)
    }

    /// Returns the last restart of a workspace's lease, or the rollback with which that lease began. `restarted` is set.
    #[must_use]
    pub fn last_restart(&self, lease: LeaseId) -> Option<Interruption> {
        let workspace = self.workspace_of(lease)?;
        let status = Some(workspace.status).filter(|status| status.writer == Some(lease))?;
        let rolled_back = status.rollback.map(|rollback| {
            let (at, cause) = match status.rollback_node_lost {
                Some(at) => (at, InterruptionCause::NodeLost),
                None => (rollback.at, InterruptionCause::Reboot),
            };
            let mut restart = Interruption::new(at, rollback.node, cause);
            (restart.files_from, restart.restarted) = (Some(rollback.files_from), Some(rollback.at));
            restart
        });
        let restarted = status.interruption.clone().filter(|last| last.restarted.is_some());
        restarted.or(rolled_back)
    }

    /// Says why a workspace lost its processes, such as `node gpu1 was lost`.
    #[must_use]
    pub fn describe_interruption(&self, interruption: &Interruption) -> String {
        let found = self.nodes.get(&interruption.node);
        let node = found.map_or_else(|| interruption.node.to_string(), |node| node.spec.label.to_string());
        match &interruption.cause {
            InterruptionCause::NodeLost => format!("node {node} was lost"),
            InterruptionCause::Reboot => format!("node {node} rebooted or ended its processes"),
            InterruptionCause::Evicted(reason) => format!("it had to leave node {node} ({reason})"),
            InterruptionCause::Requested => format!("a migration from node {node} was requested"),
            _ => "its main process failed".to_owned(),
        }
    }

    /// Whether a failed exit is attributed to an interruption: it came during or shortly after a node or quorum outage
    /// in the same attempt, and the lease has a failover delay.
    pub(super) fn blames_interruption(&self, key: (LeaseId, Epoch), exit: &Exit, at: Timestamp) -> bool {
        let running = self
            .books
            .attempts
            .get(&key)
            .filter(|attempt| attempt.stopped.is_none());
        let lease = self.leases.get(&key.0).filter(|lease| lease.epoch == key.1);
        // Outages are listed from cluster version 24 on.
        let outages = self.lease_fields(key.0).outages.as_deref().unwrap_or_default();
        let (Some(attempt), Some(lease), Some(outage)) = (running, lease, outages.last()) else {
            return false;
        };
        exit.implies_started()
            && !exit.is_success()
            && self.failover_after(lease) > Span(0)
            && matches!(outage.cause, OutageCause::Unreachable(_) | OutageCause::NoQuorum)
            && outage.from >= attempt.accepted
            && outage.until.is_none_or(|until| at.since(until) <= ATTRIBUTION_WINDOW)
    }

    /// Whether a failure attributed to an interruption also waives the unmetered time. A workload that ran through the
    /// interruption pays for that time.
    pub(super) fn interruption_is_free(&self, key: (LeaseId, Epoch), exit: &Exit, at: Timestamp) -> bool {
        let ran_through = self.leases.get(&key.0).is_some_and(|lease| lease.runs_when_isolated());
        !ran_through && self.blames_interruption(key, exit, at)
    }

    /// Returns a lease's status for users: it is frozen, not migrating, while it waits for a node.
    #[must_use]
    pub fn reported_status(&self, lease: &Lease, now: Timestamp) -> LeaseStatus {
        self.failover_wait(lease, now)
            .map_or(lease.status, |_| LeaseStatus::Frozen)
    }

    /// Returns the node of each rank in the placement to which a lease would fail over; empty if none is planned.
    #[must_use]
    pub fn standby_of(&self, lease: &Lease) -> &[NodeId] {
        match lease.status {
            LeaseStatus::Migrating => self.lease_fields(lease.id()).standby.as_deref().unwrap_or_default(),
            _ => &[],
        }
    }

    /// Returns the leases for which a node stands by, each with the rank that it would take over.
    #[must_use]
    pub fn standby_on(&self, node: NodeId) -> Vec<(LeaseId, u32)> {
        // Found through the lost nodes, because the queue may be long.
        let lost = self.nodes.values().filter(|other| other.status == NodeStatus::Lost);
        let rank_in = |id: LeaseId| {
            let lease = self.leases.get(&id)?;
            let (rank, _) = (0..)
                .zip(self.standby_of(lease))
                .find(|(_, planned)| **planned == node)?;
            lease.nodes().all(|member| member != node).then_some((id, rank))
        };
        let mut ranks = Vec::from_iter(lost.flat_map(|lost| self.leases_on(lost.spec.node)).filter_map(rank_in));
        ranks.sort_unstable();
        ranks.dedup();
        ranks
    }
}
