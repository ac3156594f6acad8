//! A job's duration does not run while the job waits in the queue after a preemption or a failure.
//!
//! The stored expiry stays as it is meanwhile, so that nodes still stop whatever they run. It moves when the job resumes.

use holdfast_proto::lease::{LeaseKind, LeaseStatus, Plan};
use holdfast_proto::restart::Restart;
use holdfast_proto::time::{Span, Timestamp};
use holdfast_proto::version::RELEASE_0_4;

use super::state::{Lease, Member, State};

#[doc(hidden)]
impl State {
    /// Returns for how long a requeued job runs once it is placed again, while its clock is stopped.
    #[must_use]
    pub fn time_left_in_queue(&self, lease: &Lease) -> Option<Span> {
        let left = self.unused_time(lease)?;
        match self.lease_fields(lease.id()).restart {
            Some(Restart::Requeue) if Some(lease.since) < lease.expires => Some(lease.duration),
            _ => Some(left).filter(|left| *left > Span(0)),
        }
    }

    /// Whether a job has started, and may not start again.
    pub(super) fn has_had_only_start(&self, lease: &Lease) -> bool {
        lease.expires.is_some() && self.lease_fields(lease.id()).restart == Some(Restart::Never)
    }

    /// Returns the rest of a requeued job's duration, while its clock is stopped.
    pub(super) fn unused_time(&self, lease: &Lease) -> Option<Span> {
        let (expires, placement) = lease.expires.zip(lease.placement.as_ref())?;
        let is_queued_job = lease.status == LeaseStatus::Migrating
            && lease.requested.kind == LeaseKind::Job
            && self.cluster.level >= RELEASE_0_4
            && self.workspace_of(lease.id()).is_none();
        // The duration bounds the bill, so it runs while a rank may be billed: isolated, or in its grace period.
        let any = |is: fn(&Member) -> bool| placement.members.iter().any(is);
        let may_run = !placement.given_up || any(|member| member.lost.is_some() || member.may_run());
        if !is_queued_job || (lease.runs_when_isolated() && may_run) {
            return None;
        }
        let has_billed_stop = placement.given_up && any(Member::may_run) && self.billed_grace(lease) > Span(0);
        let stopped = lease.since.plus(if has_billed_stop {
            lease.requested.terms.grace
        } else {
            Span(0)
        });
        let billed_until = lease.meter.lines.last().map_or(stopped, |line| line.until);
        Some(expires.since(stopped.max(billed_until)))
    }

    /// Whether nothing is due at a lease's stored expiry: its clock is stopped, and it has abandoned its placement.
    pub(super) fn outlasts_expiry(&self, lease: &Lease) -> bool {
        !lease.holds_placement() && self.time_left_in_queue(lease).is_some()
    }

    /// Returns when a lease expires, if it runs from `now` on.
    #[must_use]
    pub fn expiry(&self, lease: &Lease, now: Timestamp) -> Option<Timestamp> {
        let resumed = self.time_left_in_queue(lease).map(|left| now.plus(left));
        resumed.max(lease.expires)
    }

    /// Returns for how long a queued lease will run.
    #[must_use]
    pub fn time_needed(&self, lease: &Lease) -> Span {
        self.time_left_in_queue(lease).unwrap_or(lease.duration)
    }

    /// As [`Lease::lasts_until`], for a lease that is placed at `now`.
    #[must_use]
    pub fn lasts_until(&self, lease: &Lease, now: Timestamp) -> Timestamp {
        let terms = &lease.requested.terms;
        match self.time_left_in_queue(lease).filter(|_| terms.plan != Plan::Spot) {
            Some(left) => now.plus(left).plus(terms.grace).max(lease.lasts_until(now)),
            None => lease.lasts_until(now),
        }
    }
}
