//! Decides the suspension of a reservation whose money is gone.

use holdfast_proto::billing::account::Cause;
use holdfast_proto::customer::mail::MailTopic;
use holdfast_proto::fields::Entity;
use holdfast_proto::id::{ReservationId, TenantId};

use super::super::draft::Draft;
use super::{fields, mail, reservation, settle};

/// Suspends the reservations that a tenant's funds no longer cover, after a payment was taken back.
pub(super) fn suspend_uncovered(draft: &mut Draft, tenant: &TenantId) {
    for reservation in draft.state().uncovered(tenant, draft.at()) {
        suspend(draft, reservation);
    }
}

/// Ends a suspension, unless an older reservation has just taken the money. The leader then finds GPUs for it.
pub(super) fn reinstate(draft: &mut Draft, reservation: ReservationId) {
    let (state, now) = (draft.state(), draft.at());
    let mut reserved = state.reservations.get(&reservation).into_iter();
    if reserved.any(|one| state.covers_again(&one.made, &state.funds_of(&one.made.tenant, now), now)) {
        fields::change(draft, Entity::Reservation(reservation), |fields| {
            fields.suspended = Some(false)
        });
    }
}

/// Stops a reservation's leases and frees its GPUs.
pub(super) fn suspend(draft: &mut Draft, reservation: ReservationId) {
    let Ok(reserved) = reservation::find(draft, reservation) else {
        return;
    };
    for id in Vec::from_iter(draft.state().claimants(reservation).map(|lease| lease.id())) {
        settle::end_unpaid(draft, id, Cause::Funds);
    }
    // The record's `made` is the reservation itself.
    let made = &reserved.made;
    fields::change(draft, Entity::Reservation(reservation), |fields| {
        fields.suspended = Some(true)
    });
    draft.emit(reservation::moved(
        made,
        &[],
        "it is suspended until its tenant's funds cover it",
    ));
    mail::to_administrators(draft, &made.tenant, &MailTopic::Suspended { reservation });
    mail::to_operator(draft, &made.tenant, &MailTopic::Unfunded { reservation });
}
