//! Records which user owns each lease, volume and reservation. The record outlives a lease's fields, as its checkpoints
//! and charges do.
//!
//! Owners are stored in the billing state (`books`).

use std::sync::Arc;

use holdfast_proto::billing::ledger::{OwnerRecord, ParentRecord, Record};
use holdfast_proto::billing::month::Month;
use holdfast_proto::fields::{Entity, FieldsSet};
use holdfast_proto::id::{LeaseId, ReservationId, TenantId};
use holdfast_proto::time::Timestamp;
use holdfast_proto::version::RELEASE_0_4;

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

/// Makes a transferred lease's GPUs count towards its new owner's fair share, and leaves what a resource has cost so far in
/// the earlier owner's spending. Call it before [`fold`].
pub(super) fn transfer(state: &mut State, set: &FieldsSet, entry_index: u64, at: Timestamp) {
    let (Some(user), Some((index, tenant))) = (&set.fields.owner, subject(state, &set.entity)) else {
        return;
    };
    // A resource has the index of the entry that creates it, and sets its first owner.
    if state.cluster.level < RELEASE_0_4 || index >= entry_index || state.owner_of(index) == Some(user) {
        return;
    }
    let (tenant, earlier) = (tenant.clone(), state.owner_of(index).map(str::to_owned));
    // These will be posted for the new owner.
    let accruals = state.accruals(at, &|other| *other == tenant).into_iter();
    for entry in accruals.filter(|entry| entry.item.subject.index() == Some(index)) {
        let amount = entry.amount_micros;
        for (user, amount) in earlier
            .iter()
            .map(|earlier| (earlier, amount))
            .chain([(user, amount.saturating_neg())])
        {
            let key = (tenant.clone(), user.clone(), entry.item.currency.clone());
            update(&mut state.books.user_spend, key, |sum| {
                *sum = sum.saturating_add(amount)
            });
        }
    }
    let Entity::Lease(id) = set.entity else { return };
    let lease = state.leases.get(&id).filter(|lease| !lease.status.is_ended());
    if let Some(devices) = lease.and_then(|lease| Some(lease.placement.as_ref()?.devices())) {
        count_devices(state, id, devices, 0, at);
        update(&mut state.books.user_usage, (tenant, user.clone()), |usage| {
            usage.change(0, devices, at)
        });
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

/// Records in the ledger which workspace, service or array a lease has run for, because the state forgets ended leases.
pub(super) fn record_parent(state: &mut State, lease: LeaseId, month: Month) {
    let started = state.leases.get(&lease).filter(|lease| lease.expires.is_some());
    if state.cluster.level >= RELEASE_0_4
        && let Some(tenant) = started.map(|lease| lease.requested.tenant.clone())
        && let Some(parent) = state.billing_parent(lease)
    {
        state.books.post(Record::Parent(ParentRecord {
            tenant,
            month,
            lease,
            parent,
        }));
    }
}

/// Records a closing month's parents and owners in the ledger, and drops the owners that can have no further charge.
pub(super) fn close_month(state: &mut State, month: Month) {
    for lease in Vec::from_iter(state.live_leases().map(|lease| lease.id())) {
        record_parent(state, lease, month);
    }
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
