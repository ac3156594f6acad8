//! Folds reservation events.
//!
//! In a `ReservationRecord`, `made` is the reservation, and `had` is how long it held GPUs up to the time `counted`.

use std::sync::Arc;

use holdfast_proto::event::{Event, EventRecord};
use holdfast_proto::fields::Entity;
use holdfast_proto::time::Span;

use super::super::calendar::ReservationRecord;
use super::super::state::State;

pub(super) fn fold(state: &mut State, record: &EventRecord) {
    match &record.event {
        Event::ReservationMade(made) => {
            let reserved = ReservationRecord {
                made: (**made).clone(),
                had: Span(0),
                counted: record.at,
            };
            state.index.reserve(made);
            state.reservations.insert(made.reservation, Arc::new(reserved));
        }
        Event::ReservationMoved {
            reservation,
            allocations,
            ..
        } => {
            if let Some(reserved) = state.reservations.get_mut(reservation).map(Arc::make_mut) {
                reserved.had = reserved.served_time(record.at);
                reserved.counted = record.at;
                state.index.unreserve(&reserved.made);
                reserved.made.allocations.clone_from(allocations);
                state.index.reserve(&reserved.made);
            }
        }
        Event::ReservationConditioned {
            reservation,
            conditions,
            ..
        } => {
            state.reserved_with.insert(*reservation, Arc::new(conditions.clone()));
        }
        Event::ReservationEnded { reservation, .. } => {
            state.reserved_with.remove(reservation);
            state.fields.remove(&Entity::Reservation(*reservation));
            if let Some(reserved) = state.reservations.remove(reservation) {
                state.index.unreserve(&reserved.made);
            }
        }
        _ => {}
    }
}
