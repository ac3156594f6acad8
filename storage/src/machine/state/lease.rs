//! Queries over one lease.

use holdfast_proto::id::{Epoch, LeaseId, NodeId};
use holdfast_proto::lease::{EndReason, Isolation, LeaseStatus};

use super::{Lease, Member, Placement, Run, queue_class};

impl Lease {
    /// Returns the lease's id.
    #[must_use]
    pub fn id(&self) -> LeaseId {
        self.requested.lease
    }

    /// Returns why the lease is ending or has ended.
    #[must_use]
    pub fn end_reason(&self) -> Option<EndReason> {
        match self.status {
            LeaseStatus::Ending(reason) | LeaseStatus::Ended(reason) => Some(reason),
            _ => None,
        }
    }

    /// Returns every placement that is not yet confirmed to have ended, with the current one last.
    pub fn placements(&self) -> impl Iterator<Item = &Placement> {
        self.earlier.iter().chain(self.placement.as_ref())
    }

    /// Whether any of its placements still holds GPUs.
    pub(in crate::machine) fn holds_gpus(&self) -> bool {
        self.placements()
            .flat_map(|placement| &placement.members)
            .any(|member| !member.released)
    }

    /// Whether one of its placements still holds GPUs of a node.
    pub(in crate::machine) fn holds_gpus_on(&self, epoch: Epoch, node: NodeId) -> bool {
        let placement = self.placements().find(|placement| placement.epoch == epoch);
        placement
            .and_then(|placement| placement.member(node))
            .is_some_and(|member| !member.released)
    }

    /// Whether its workload continues on an unreachable node.
    pub(in crate::machine) fn runs_when_isolated(&self) -> bool {
        self.requested.terms.isolation == Isolation::Keep
    }

    /// Returns the lease's sort key in the queue, (class, id), or `None` if it is not queued.
    #[must_use]
    pub fn queue_key(&self) -> Option<(u16, LeaseId)> {
        let is_queued = matches!(self.status, LeaseStatus::Pending | LeaseStatus::Migrating);
        let class = queue_class(
            self.requested.terms.plan,
            self.requested.terms.priority,
            self.epoch > Epoch(0),
        );
        is_queued.then(|| (class, self.id()))
    }

    /// Whether the lease has a placement that it is not required to vacate.
    #[must_use]
    pub fn keeps_placement(&self) -> bool {
        let is_placed = matches!(
            self.status,
            LeaseStatus::Placed | LeaseStatus::Starting | LeaseStatus::Active | LeaseStatus::Frozen
        );
        is_placed && self.placement.as_ref().is_some_and(|placement| !placement.given_up)
    }

    /// As [`Self::keeps_placement`], and also while it is queued with a placement that waits for a lost node.
    pub(in crate::machine) fn holds_placement(&self) -> bool {
        self.end_reason().is_none() && self.placement.as_ref().is_some_and(|placement| !placement.given_up)
    }

    /// Whether the workload still depends on `node`. A rank that has exited successfully does not count.
    #[must_use]
    pub fn awaits(&self, node: NodeId) -> bool {
        let Some(placement) = &self.placement else { return false };
        let done =
            |member: &Member| placement.attempt_runs() && matches!(&member.run, Run::Exited(exit) if exit.is_success());
        placement
            .member(node)
            .is_some_and(|member| !member.released && !done(member))
    }

    /// Whether a new placement may be committed now. A migrating lease qualifies only once at least one rank is known
    /// not to be running: its node is lost, it reported its exit, or it never started.
    #[must_use]
    pub fn is_placeable(&self) -> bool {
        match self.status {
            LeaseStatus::Pending => true,
            LeaseStatus::Migrating => self
                .placement
                .as_ref()
                .is_none_or(|placement| placement.members.iter().any(|member| !member.may_run())),
            _ => false,
        }
    }
}

released_names!(machine::state::lease);
