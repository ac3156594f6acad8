//! Decides the eviction of healthy instances: rebalancing across zones and nodes, and draining before a preemption.

use holdfast_proto::displacement::{Cause, ReservedCause};
use holdfast_proto::event::Event;
use holdfast_proto::id::LeaseId;
use holdfast_proto::lease::EndReason;
use holdfast_proto::rejection::Rejection;
use holdfast_proto::service::Eviction;
use holdfast_proto::version::UNATTENDED;

use super::{Subject, check};
use crate::machine::decide::{fees, settle, validate};
use crate::machine::draft::Draft;
use crate::machine::state::Lease;

/// Drains a lease that may have open requests. Returns whether its preemption must wait for that.
pub(in crate::machine::decide) fn drain_first(draft: &mut Draft, lease: &Lease, eviction: Eviction) -> bool {
    let state = draft.state();
    let Some(name) = state.service_of(lease).filter(|_| state.may_have_requests(lease)) else {
        return false;
    };
    let pending = state
        .services
        .get(&name)
        .filter(|service| service.instances[&lease.id()].eviction.is_none());
    if let Some(service) = pending.cloned() {
        let (subject, now) = (Subject { name: &name, service }, draft.at());
        subject.change(draft, lease.id(), "draining: it is preempted".to_owned(), |instance| {
            (instance.draining, instance.eviction) = (Some(now), Some(eviction));
        });
    }
    true
}

impl Subject<'_> {
    /// Stops an instance. One that was preempted gets the event and the credit of any preempted lease.
    pub(super) fn release(&self, draft: &mut Draft, lease: LeaseId) {
        let epoch = draft
            .lease(lease)
            .ok()
            .filter(|found| found.keeps_placement())
            .map(|found| found.epoch);
        let event = epoch.and_then(|epoch| {
            let cause = match self.service.instances[&lease].eviction.clone()? {
                Eviction::Spot(by) => return Some(Event::LeasePreempted { lease, epoch, by }),
                Eviction::Reserved(reservation) => Cause::Reserved(ReservedCause { reservation }.into()),
                // Preempted by a higher-priority lease.
                Eviction::Outranked(cause) => Cause::Outranked(cause.into()),
                Eviction::Reclaimed(cause) => Cause::Reclaimed(cause.into()),
                _ => return None,
            };
            Some(Event::LeaseDisplaced { lease, epoch, cause })
        });
        if let Some(event) = event {
            draft.emit(event);
            settle::preempt(draft, lease, "it was preempted");
            fees::first_hour(draft, lease);
        }
        settle::end(draft, lease, EndReason::Released);
    }

    /// Marks an instance for replacement, to improve the spread. A stale or repeated proposal changes nothing.
    pub(super) fn rebalance(&self, draft: &mut Draft, lease: LeaseId) -> Result<(), Rejection> {
        validate::cluster_version(draft.level(), UNATTENDED, "rebalancing")?;
        let (state, service) = (draft.state(), &*self.service);
        let is_due = state.is_steady(service) && service.instances.contains_key(&lease);
        // A better spread is not worth stopping an instance before its replacement can run.
        if let Some(revision) = service.serving().filter(|_| is_due)
            && check::template(
                draft,
                service.project.as_ref(),
                self.name,
                &state.template_of(revision),
                &[],
            )
            .is_ok()
        {
            let reason = "will be replaced: a less crowded zone or node has room";
            self.change(draft, lease, reason.to_owned(), |instance| instance.retired = true);
        }
        Ok(())
    }
}
