//! Decides a revision's probation (its bake time), which it passes by serving real requests. Until then, repeated
//! failures roll it back. Revisions up to `proven` are not on probation, and `served` lists those that were rolled out
//! and not rolled back.

use holdfast_proto::id::LeaseId;
use holdfast_proto::service::{Finding, Probation, Service, ServiceStatus};
use holdfast_proto::time::{Span, Timestamp};

use super::{Subject, set_status};
use crate::machine::draft::Draft;

/// Failures this far apart do not add up, because a service without requests stays on probation.
const FAILURES_EXPIRE: Span = Span::seconds(86_400);
/// Failure reports within this interval count once, because all instances report the same transient failure.
const FAILURE_DEBOUNCE: Span = Span::seconds(5);

/// Whether a rollback or a chain of fallbacks could need a revision.
pub(super) fn needs(service: &Service, number: u32) -> bool {
    [service.status.stable, service.previous(), service.status.proven].contains(&Some(number))
}

/// Records a complete rollout, before `stable` changes.
pub(super) fn begin(service: &Service, status: &mut ServiceStatus) {
    if status.served.is_empty() {
        status.served.extend(status.stable);
        status.proven = status.stable;
    }
    status.served.retain(|number| *number < status.revision);
    if status.served.is_empty() || status.proven > Some(status.revision) || service.options.probation() == Span(0) {
        status.proven = Some(status.revision);
    }
    status.served.push(status.revision);
}

/// Rolls back from the serving revision to its fallback.
pub(super) fn fail(service: &Service, status: &mut ServiceStatus, now: Timestamp) {
    if let Some(fallback) = service.fallback() {
        status.served.retain(|number| *number <= fallback);
        status.stable = Some(fallback);
    }
    (status.probation, status.retry_at) = (Probation::default(), now);
}

/// Forgets a stable revision that is replaced while it is failing its probation, so that nothing returns to it.
pub(super) fn supersede(service: &Service, status: &mut ServiceStatus) {
    let (probation, serving) = (
        &service.status.probation,
        service.serving().map(|revision| revision.number),
    );
    if probation.failures > 0 && probation.since.is_none() && serving != Some(status.revision) {
        fail(service, status, status.retry_at);
    }
}

pub(super) fn count_failure(probation: &mut Probation, now: Timestamp) {
    let is_recent = probation.failed_at.is_some_and(|at| now.since(at) < FAILURES_EXPIRE);
    probation.failures = if is_recent {
        probation.failures.saturating_add(1)
    } else {
        1
    };
    (probation.since, probation.failed_at) = (None, Some(now));
}

impl Subject<'_> {
    pub(super) fn count_requests(&self, draft: &mut Draft, lease: LeaseId, finding: &Finding) {
        let (service, mut status) = (&self.service, self.service.status.clone());
        let revision = service.instances[&lease].revision;
        if service
            .fallback()
            .and(service.serving())
            .is_none_or(|serving| serving.number != revision)
        {
            return;
        }
        let reason = if let Finding::Failing(failed, requests) = finding {
            if status
                .probation
                .failed_at
                .is_some_and(|at| draft.at().since(at) < FAILURE_DEBOUNCE)
            {
                return;
            }
            count_failure(&mut status.probation, draft.at());
            status
                .problem
                .insert(format!("{lease} failed {failed} of {requests} requests"))
                .clone()
        } else {
            status.probation.since.get_or_insert(draft.at());
            format!("revision {revision} is serving requests")
        };
        set_status(draft, self.name, status, reason);
    }
}
