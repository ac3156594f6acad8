//! Decides spot preemption and the priority preemption policy.
//!
//! The scheduler picks victims as a last resort; [`super::super::precedence`] defines which leases are eligible. A victim is
//! guaranteed a minimum run time and is preempted only for a queued lease. It then queues behind that lease, so the two
//! cannot preempt each other in a loop.

use holdfast_proto::billing::account::Cause;
use holdfast_proto::condition;
use holdfast_proto::event::Event;
use holdfast_proto::id::{Epoch, LeaseId};
use holdfast_proto::lease::Plan;
use holdfast_proto::preemption::{LEVEL, Preemption, RUN_MS_MAX, RUN_MS_MIN};
use holdfast_proto::rejection::Rejection;
use holdfast_proto::service::Eviction;
use holdfast_proto::time::Span;
use holdfast_proto::version::RELEASE_0_4;

use super::super::draft::Draft;
use super::super::state::Lease;
use super::attempt::{check_epoch, wrong_state};
use super::service::evict::drain_first;
use super::{fees, settle, validate};

/// Preempts a spot lease in favour of `by`.
pub(super) fn preempt(draft: &mut Draft, id: LeaseId, epoch: Epoch, by: LeaseId) -> Result<(), Rejection> {
    validate::cluster_version(draft.state().cluster.level, condition::LEVEL, "preemption")?;
    let (lease, preemptor) = (draft.lease(id)?, draft.lease(by)?);
    check_epoch(&lease, epoch)?;
    // A gang that waits for a lost node still holds its other GPUs.
    let has_gpus = lease.keeps_placement() || (draft.level() >= RELEASE_0_4 && lease.holds_placement());
    if lease.requested.terms.plan != Plan::Spot || !has_gpus {
        return Err(wrong_state(
            &lease,
            "only a spot lease that has its devices gives them up",
        ));
    }
    check_preemptible(
        draft,
        &lease,
        &preemptor,
        "only a lease that waits and is not spot has a better right",
    )?;
    // The scheduler repeats the proposal until the notice period ends.
    let notice = draft.state().policy(lease.requested.tariff).reclaim_notice;
    fees::warn(draft, &lease, Cause::Reclaimed, draft.at().plus(notice));
    if draft
        .state()
        .notice_of(&lease)
        .is_some_and(|warning| draft.at() < warning.stop)
        || drain_first(draft, &lease, Eviction::Spot(by))
    {
        return Ok(());
    }
    draft.emit(Event::LeasePreempted { lease: id, epoch, by });
    settle::preempt(draft, id, &format!("{by} has a better right to its devices"));
    fees::first_hour(draft, id);
    Ok(())
}

/// Checks that `lease` may be preempted now for another, queued lease. `needed` is the rejection text if that lease
/// does not qualify.
pub(super) fn check_preemptible(
    draft: &Draft,
    lease: &Lease,
    preemptor: &Lease,
    needed: &str,
) -> Result<(), Rejection> {
    let min_run = draft.state().yields_after(lease, preemptor.precedence());
    let Some(min_run) = min_run.filter(|_| preemptor.queue_key().is_some()) else {
        return Err(wrong_state(preemptor, needed));
    };
    check_min_run(draft, lease, min_run)
}

/// Checks that a lease has held its devices for at least `run`.
pub(super) fn check_min_run(draft: &Draft, lease: &Lease, run: Span) -> Result<(), Rejection> {
    let granted = lease.placement.as_ref().map(|placement| placement.granted);
    let due = granted.unwrap_or_default().plus(run);
    match draft.at() < due {
        true => Err(Rejection::NotDue { lease: lease.id(), due }),
        false => Ok(()),
    }
}

/// Sets the priority preemption policy. `None` disables it.
pub(super) fn set(draft: &mut Draft, preemption: Option<Preemption>) -> Result<(), Rejection> {
    validate::cluster_version(draft.state().cluster.level, LEVEL, "preemption by priority")?;
    if let Some(terms) = preemption.filter(|terms| !(RUN_MS_MIN..=RUN_MS_MAX).contains(&terms.run.0)) {
        let allowed = format!("{} to {}", Span(RUN_MS_MIN), Span(RUN_MS_MAX));
        return Err(validate::out_of_range(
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
