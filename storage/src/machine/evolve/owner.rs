//! Records which user owns each lease, volume and reservation. The record outlives a lease's fields, as its checkpoints
//! and charges do.
//!
//! Owners are stored in the billing state (`books`).

use std::sync::Arc;

use holdfast_proto::billing::ledger::{OwnerRecord, Record};
use holdfast_proto::billing::month::Month;
use holdfast_proto::fields::{Entity, FieldsSet};
use holdfast_proto::id::{LeaseId, ReservationId, TenantId};
use holdfast_proto::time::Timestamp;

use super::super::billing::{Owner, update};
use super::super::map::Map;
use super::super::state::State;

pub(super) fn fold(state: &mut State, set: &FieldsSet) {
    let (user, shared) = (&set.fields.owner, set.fields.shared);
    if (user.is_some() || shared.is_some())
        && let Some((index, tenant)) = subject(state, &set.entity)
    {
        let existing = state.books.owners.get(&index);
        let owner = Owner {
            tenant: tenant.clone(),
            user: user.clone().or_else(|| existing?.user.clone()),
            is_shared: shared.unwrap_or(existing.is_some_and(|existing| existing.is_shared)),
        };
        state.books.owners.insert(index, Arc::new(owner));
    }
}

fn subject<'a>(state: &'a State, entity: &'a Entity) -> Option<(u64, &'a TenantId)> {
    Some(match entity {
        Entity::Lease(id) if let Some(lease) = state.leases.get(id) => (id.index, &lease.requested.tenant),
        Entity::Lease(id) if let Some(array) = state.array(*id) => (id.index, &array.template.requested.tenant),
        Entity::Lease(id) => (id.index, &state.checkpoints_of(*id)?.tenant),
        Entity::Volume(name) => (state.volume(name).ok()?.id().index, &name.tenant),
        // `made` is the reservation itself.
        Entity::Reservation(id) => (id.0, &state.reservations.get(id)?.made.tenant),
        _ => return None,
    })
}

/// Counts a lease's GPUs towards its owner's fair share.
pub(super) fn count_devices(state: &mut State, lease: LeaseId, before: u32, now: u32, at: Timestamp) {
    if let Some(key) = state.books.user_key(lease.index) {
        update(&mut state.books.user_usage, key, |usage| usage.change(before, now, at));
    }
}

/// Records a closing month's owners in the ledger, and drops those that can have no further charge.
pub(super) fn close_month(state: &mut State, month: Month) {
    for (&index, owner) in &state.books.owners.clone() {
        if let Some(user) = owner.user.clone() {
            let tenant = owner.tenant.clone();
            state.books.post(Record::Owner(OwnerRecord {
                tenant,
                month,
                index,
                user,
            }));
        }
        let id = LeaseId::from_index(index);
        let remains = state.has_entity(&Entity::Checkpoints(id))
            || state.array(id).is_some()
            || state.books.stores.contains_key(&id)
            || state.reservations.contains_key(&ReservationId(index));
        if !remains {
            state.books.owners.remove(&index);
        }
    }
    state.books.user_spend = Map::new();
}
