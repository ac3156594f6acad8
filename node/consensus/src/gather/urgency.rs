//! Decides which of a gang's reports can wait to be batched with those of the other ranks.

use holdfast_proto::gang_report::{GangAttempt, Report};
use holdfast_proto::id::NodeId;
use holdfast_proto::lease::LeaseStatus;
use holdfast_proto::node::NodeStatus;
use holdfast_proto::placement::Exit;
use holdfast_storage::machine::State;
use holdfast_storage::machine::state::{Lease, Member, Placement, Run};

/// How urgent a report is, given the applied state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Urgency {
    /// The lease advances only once every rank has sent this kind of report.
    Batchable,
    /// The report is already applied, but its sender has not applied that entry yet.
    Duplicate,
    /// It must be decided now.
    Urgent,
}

/// A placement on several nodes.
pub(super) struct Gang<'a> {
    state: &'a State,
    lease: &'a Lease,
    placement: &'a Placement,
    gang_attempt: GangAttempt,
}

impl<'a> Gang<'a> {
    pub(super) fn find(state: &'a State, gang_attempt: GangAttempt) -> Option<Self> {
        let lease: &Lease = state.leases.get(&gang_attempt.lease)?;
        let placement = lease
            .placements()
            .find(|placement| placement.epoch == gang_attempt.epoch)?;
        (placement.members.len() > 1).then_some(Self {
            state,
            lease,
            placement,
            gang_attempt,
        })
    }

    pub(super) fn members(&self) -> &[Member] {
        &self.placement.members
    }

    pub(super) fn is_urgent(&self, node: NodeId, report: &Report) -> bool {
        let member = self.placement.member(node);
        member.is_none_or(|member| self.urgency(member, report) == Urgency::Urgent)
    }

    pub(super) fn urgency(&self, member: &Member, report: &Report) -> Urgency {
        let is_current = self.placement.attempt == self.gang_attempt.attempt;
        let is_past = self.placement.attempt > self.gang_attempt.attempt;
        let has_exited = matches!(member.run, Run::Exited(_));
        let (is_duplicate, may_wait) = match report {
            Report::Prepared(incarnation) => (
                is_past || (is_current && member.prepared == Some(*incarnation)),
                self.lease.status == LeaseStatus::Placed,
            ),
            Report::Started => (
                is_past || (is_current && (has_exited || matches!(member.run, Run::Started(_)))),
                self.lease.status == LeaseStatus::Starting,
            ),
            Report::Running(_) => (is_current && !self.is_outstanding(member, report), true),
            Report::Exited(exit, _) => (
                is_current && has_exited && self.run_time_request(member).is_none(),
                match exit {
                    // These are node faults, and their timestamp determines the bill.
                    Exit::Vanished | Exit::LaunchFailed(_) => false,
                    // The first failure stops the other ranks. Once the attempt is `over`, later ones can wait.
                    _ => exit.is_success() || self.placement.over || self.lease.end_reason().is_some(),
                },
            ),
        };
        if is_duplicate {
            Urgency::Duplicate
        } else if may_wait && is_current && self.is_outstanding(member, report) {
            Urgency::Batchable
        } else {
            Urgency::Urgent
        }
    }

    /// Whether a report of this kind can be expected from this rank.
    pub(super) fn expects(&self, member: &Member, kind: &Report) -> bool {
        let node = || self.state.nodes.get(&member.allocation.node);
        self.is_outstanding(member, kind) && node().is_some_and(|node| node.status == NodeStatus::Ready)
    }

    fn is_outstanding(&self, member: &Member, kind: &Report) -> bool {
        match kind {
            Report::Prepared(_) => member.prepared.is_none(),
            Report::Started => matches!(member.run, Run::Accepted(_)),
            Report::Running(_) => self.run_time_request(member) == Some(true),
            Report::Exited(..) => member.may_run(),
        }
    }

    /// Whether billing is waiting for this rank to report its run time; `None` once its exit is settled.
    fn run_time_request(&self, member: &Member) -> Option<bool> {
        self.state
            .requests_run_time(self.gang_attempt.lease, self.gang_attempt.epoch, member.allocation.node)
    }
}
