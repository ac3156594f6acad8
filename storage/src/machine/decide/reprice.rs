//! Decides changes of a lease's hourly rate while it runs: a floating spot price, a later tariff, or a commitment that
//! begins or ceases to pay for it.

use std::collections::BTreeMap;

use holdfast_proto::billing::terms::{Repricing, SERVICE_NOTICE_DEFAULT};
use holdfast_proto::customer::mail::MailTopic;
use holdfast_proto::event::Event;
use holdfast_proto::fields::Entity;
use holdfast_proto::id::LeaseId;
use holdfast_proto::lease::EndReason;
use holdfast_proto::rejection::Rejection;
use holdfast_proto::time::{Span, Timestamp};

use super::super::billing::review::metered_at;
use super::super::draft::Draft;
use super::super::state::{Lease, Placement};
use super::{fields, mail, settle};

/// Returns the placement that a lease is billed for, unless the lease is ending or has abandoned it (`given_up`).
fn billed_placement(lease: &Lease) -> Option<&Placement> {
    let placement = lease.placement.as_ref();
    placement.filter(|placement| !placement.given_up && lease.end_reason().is_none())
}

/// Bills a lease's time before `from` under its old terms, and the rest under those that `change` gives it.
pub(super) fn split(draft: &mut Draft, lease: &Lease, from: Timestamp, change: impl FnOnce(&mut Draft)) {
    if billed_placement(lease).is_none() {
        return change(draft);
    }
    let (from, line) = draft.state().cut(lease, from);
    if let Some(line) = line {
        draft.emit(Event::LeaseCharged(line));
    }
    change(draft);
    let state = draft.state();
    let changed = state.leases.get(&lease.id()).filter(|lease| !state.is_uncharged(lease));
    draft.emit(Event::LeaseRepriced {
        lease: lease.id(),
        micros_per_hour: changed.map_or(0, |lease| state.lease_rate(lease, &lease.allocations())),
        from,
    });
}

/// Moves a lease to the current spot price. If the price exceeds its ceiling, the lease keeps its rate until the
/// account review stops it.
pub(super) fn follow_spot(draft: &mut Draft, lease: &Lease, from: Timestamp) {
    let state = draft.state();
    let used = state.used_with(lease, &lease.allocations());
    let differs = billed_placement(lease).is_some_and(|placement| placement.micros_per_hour != used.micros_per_hour);
    if differs && !used.models.keys().any(|model| state.exceeds_ceiling(lease, model)) {
        split(draft, lease, from, |_| {});
    }
}

fn set_repricings(draft: &mut Draft, lease: LeaseId, repricings: Vec<Repricing>) {
    fields::change(draft, Entity::Lease(lease), |fields| {
        fields.repricings = Some(repricings)
    });
}

/// Prices the time that a renewal is about to add. An instance's time follows its notices instead.
pub(super) fn renew(draft: &mut Draft, lease: &Lease) -> Result<(), Rejection> {
    let (state, tariff) = (draft.state(), draft.state().cluster.tariff);
    let repricings = state.repricings(lease);
    if state.is_instance(lease) {
        let begun = state.begun_repricing(lease, draft.at());
        return begun.map_or(Ok(()), |(last, _)| {
            state.rate_under(lease, repricings[last].tariff()).map(drop)
        });
    }
    if state.has_older_tariff(lease) {
        state.rate_under(lease, tariff)?;
        let after = lease.duration;
        set_repricings(
            draft,
            lease.id(),
            [repricings, &[Repricing::Renewal { tariff, after }]].concat(),
        );
    }
    Ok(())
}

/// Prices a start that has the whole duration again. Otherwise a job that requeues itself would keep its price for ever.
pub(super) fn restart(draft: &mut Draft, lease: &Lease) {
    let (state, tariff) = (draft.state(), draft.state().cluster.tariff);
    if lease.requested.tariff < tariff && state.rate_under(lease, tariff).is_ok() {
        set_repricings(draft, lease.id(), vec![Repricing::Renewal { tariff, after: Span(0) }]);
    }
}

/// Gives services notice of the current tariff, and moves leases to the tariffs whose time has come.
pub(super) fn apply_due(draft: &mut Draft) {
    let due = Vec::from_iter(draft.state().leases_to_reprice(draft.at()).cloned());
    let mut notices = BTreeMap::new();
    for lease in due {
        match draft.state().due_repricing(&lease, draft.at()) {
            Some((position, start)) => change_tariff(draft, &lease, position, start),
            None => notices.extend(draft.state().service_of(&lease).zip(give_notice(draft, &lease))),
        }
    }
    for (name, (from, micros_per_hour)) in notices {
        let topic = MailTopic::Repriced {
            service: name.name,
            from,
            micros_per_hour,
            currency: draft.state().currency(draft.state().cluster.tariff).to_owned(),
        };
        mail::to_administrators(draft, &name.tenant, &topic);
    }
}

/// Schedules an instance's move to the current tariff. Returns its start and the new rate, if that is a change.
fn give_notice(draft: &mut Draft, lease: &Lease) -> Option<(Timestamp, u64)> {
    let (state, tariff) = (draft.state(), draft.state().cluster.tariff);
    let from = draft
        .at()
        .plus(state.current_policy().service_notice.unwrap_or(SERVICE_NOTICE_DEFAULT));
    let repricings = state.repricings(lease);
    let announced = repricings.last().map_or(lease.requested.tariff, |last| last.tariff());
    let [before, after] = [announced, tariff].map(|tariff| state.rate_under(lease, tariff).ok());
    set_repricings(
        draft,
        lease.id(),
        [repricings, &[Repricing::Notice { tariff, from }]].concat(),
    );
    Some((from, after.filter(|_| after != before)?))
}

fn change_tariff(draft: &mut Draft, lease: &Lease, position: usize, start: Timestamp) {
    let (state, tenant) = (draft.state(), &lease.requested.tenant);
    let repricings = state.repricings(lease);
    let (tariff, later) = (repricings[position].tariff(), repricings[position + 1..].to_vec());
    let old = billed_placement(lease).map(|placed| placed.micros_per_hour);
    let new = state.rate_under(lease, tariff).ok();
    // Only the old rate's grace period is held back. Stop at that rate, or the rest of the grace period would be free.
    if let Some(rate) = new.filter(|new| old.is_some_and(|old| *new > old)) {
        if let Some(cause) = state.limit_below(lease, rate, draft.at()) {
            return settle::end_unpaid(draft, lease.id(), cause);
        } else if !state.cap_covers(lease, rate, draft.at()) {
            return settle::end(draft, lease.id(), EndReason::Capped);
        }
    }
    let is_same = new == old && state.policy(tariff).tax_rate(tenant) == state.books.lease_tax(tenant, lease.id());
    let change = |draft: &mut Draft| {
        fields::change(draft, Entity::Lease(lease.id()), |fields| {
            (fields.tariff, fields.repricings) = (Some(tariff), Some(later))
        })
    };
    match is_same {
        true => change(draft),
        false => split(draft, lease, metered_at(start, draft.at()), change),
    }
}
