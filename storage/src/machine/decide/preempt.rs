//! Decides that a lease gives its devices up to one with a better right, and whether priority is one.
//!
//! The scheduler chooses whom, and when nothing else helps. Who has the better right is said in [`super::super::right`]. The one
//! rule: a lease has its devices for a while before they are taken, and only for one that waits. In the queue that one goes
//! first, so the two never take turns.

use holdfast_proto::billing::account::Cause;
use holdfast_proto::condition;
use holdfast_proto::event::Event;
use holdfast_proto::id::{Epoch, LeaseId};
use holdfast_proto::lease::Plan;
use holdfast_proto::preemption::{LEVEL, Preemption, RUN_MS_MAX, RUN_MS_MIN};
use holdfast_proto::rejection::Rejection;
use holdfast_proto::service::Eviction;
use holdfast_proto::time::Span;

use super::super::draft::Draft;
use super::super::state::Lease;
use super::attempt::{in_epoch, wrong_state};
use super::service::evict::drain_first;
use super::{fees, settle, shape};

/// Takes the devices of a spot lease.
pub(super) fn preempt(draft: &mut Draft, id: LeaseId, epoch: Epoch, by: LeaseId) -> Result<(), Rejection> {
    shape::level(draft.state().cluster.level, condition::LEVEL, "preemption")?;
    let (lease, better) = (draft.lease(id)?, draft.lease(by)?);
    in_epoch(&lease, epoch)?;
    if lease.requested.terms.plan != Plan::Spot || !lease.stays() {
        return Err(wrong_state(
            &lease,
            "only a spot lease that has its devices gives them up",
        ));
    }
    yields(
        draft,
        &lease,
        &better,
        "only a lease that waits and is not spot has a better right",
    )?;
    // The scheduler asks again until the notice has run out.
    let notice = draft.state().policy(lease.requested.tariff).reclaim_notice;
    fees::warn(draft, &lease, Cause::Reclaimed, draft.at().plus(notice));
    if draft
        .state()
        .notice_of(&lease)
        .is_some_and(|given| draft.at() < given.stop)
        || drain_first(draft, &lease, Eviction::Spot(by))
    {
        return Ok(());
    }
    draft.emit(Event::LeasePreempted { lease: id, epoch, by });
    settle::preempt(draft, id, &format!("{by} has a better right to its devices"));
    fees::first_hour(draft, id);
    Ok(())
}

/// Checks that a lease has to give its devices up by now to one that waits; `needed` says what that one would have to be.
pub(super) fn yields(draft: &Draft, lease: &Lease, better: &Lease, needed: &str) -> Result<(), Rejection> {
    let kept = draft.state().yields_after(lease, better.right());
    let Some(kept) = kept.filter(|_| better.queue_key().is_some()) else {
        return Err(wrong_state(better, needed));
    };
    has_had(draft, lease, kept)
}

/// Checks that a lease has had its devices for so long.
pub(super) fn has_had(draft: &Draft, lease: &Lease, run: Span) -> Result<(), Rejection> {
    let granted = lease.placement.as_ref().map(|placement| placement.granted);
    let due = granted.unwrap_or_default().plus(run);
    match draft.at() < due {
        true => Err(Rejection::NotDue { lease: lease.id(), due }),
        false => Ok(()),
    }
}

/// Says whether priority is a better right, and on which terms.
pub(super) fn set(draft: &mut Draft, preemption: Option<Preemption>) -> Result<(), Rejection> {
    shape::level(draft.state().cluster.level, LEVEL, "preemption by priority")?;
    if let Some(terms) = preemption.filter(|terms| !(RUN_MS_MIN..=RUN_MS_MAX).contains(&terms.run.0)) {
        let allowed = format!("{} to {}", Span(RUN_MS_MIN), Span(RUN_MS_MAX));
        return Err(shape::out_of_range(
            "time that a lease keeps its devices",
            terms.run,
            &allowed,
        ));
    }
    if draft.state().preemption != preemption {
        draft.emit(Event::PreemptionSet { preemption });
    }
    Ok(())
}
