//! The invariants of volumes, workspaces and saved images.

use std::collections::BTreeSet;

use holdfast_proto::billing::account::Status;
use holdfast_proto::fields::Entity;

use super::Violations;
use crate::machine::State;
use crate::machine::state::Lease;

pub(super) fn check(state: &State, violations: &mut Violations) {
    records(state, violations);
    meters(state, violations);
    state.live_leases().for_each(|lease| mounts(state, lease, violations));
}

/// Invariant 5: a volume and its snapshots exist together and never expire, and a node has at most one working copy of
/// the volume.
fn records(state: &State, violations: &mut Violations) {
    for (entity, fields) in &state.fields {
        let is_complete = match entity {
            Entity::Volume(name) => state.volume(name).is_ok_and(|volume| volume.name == name),
            Entity::Checkpoints(id) if fields.snapshots_of.is_some() => state
                .volume_by_id(*id)
                .is_some_and(|volume| volume.id() == *id && volume.files.expires.is_none()),
            _ => true,
        };
        violations.require(is_complete, 5, || format!("{entity:?} is not part of a whole volume"));
    }
    for volume in state.volumes() {
        let (status, mut nodes) = (volume.status, BTreeSet::new());
        let is_consistent = status
            .dirty
            .iter()
            .chain(&status.superseded)
            .all(|copy| nodes.insert(copy.node))
            && status
                .clean_on
                .is_none_or(|node| status.dirty.is_none() && nodes.insert(node));
        violations.require(is_consistent, 5, || {
            format!("{} has conflicting working copies: {status:?}", volume.name)
        });
    }
}

/// Invariant 2: a live lease's volumes exist, and the lease is the only writer of its writable ones. While it is
/// placed, no other node's working copy is current.
fn mounts(state: &State, lease: &Lease, violations: &mut Violations) {
    let id = lease.id();
    let exist = state.mounted_by(id).count() == state.mounts_of(id).len();
    violations.require(exist, 2, || format!("{id} mounts a deleted volume"));
    for (_, volume) in state
        .mounted_by(id)
        .filter(|(mount, _)| mount.writable && state.gate(lease).is_none())
    {
        let status = volume.status;
        let is_fenced = !lease.keeps_placement() || status.dirty.is_none_or(|copy| lease.nodes().eq([copy.node]));
        violations.require(status.writer == Some(id) && is_fenced, 2, || {
            format!("{id} is not the only writer of {}: {status:?}", volume.name)
        });
    }
}

/// Invariant 7: a volume is metered at its size under the current tariff, and not after it is deleted or its tenant is
/// closed.
fn meters(state: &State, violations: &mut Violations) {
    let (books, tariff) = (&state.books, state.cluster.tariff);
    for volume in state.volumes() {
        let (store, bytes) = (books.stores.get(&volume.id()), state.billed_bytes(volume));
        let is_metered = store.map_or(bytes == 0, |store| {
            (store.bytes, store.tariff, store.transferred_bytes) == (bytes, tariff, 0)
                && store.item.currency == state.currency(tariff)
        });
        let is_open = books.account(&volume.name.tenant).status != Status::Closed;
        violations.require(is_metered && is_open, 7, || {
            format!("{} has {bytes} bytes and the meter {store:?}", volume.name)
        });
    }
    for (id, store) in books.stores.iter().filter(|(_, store)| store.item.volume().is_some()) {
        let exists = state.volume_by_id(*id).is_some();
        violations.require(exists || store.bytes == 0, 7, || {
            format!("a deleted volume is billed: {store:?}")
        });
    }
}
