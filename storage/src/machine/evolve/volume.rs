//! Updates volumes' storage meters and deletion deadlines. Runs after the event has been applied to the rest of the
//! state.
//!
//! The storage meters are the `stores` of the billing state (`books`).

use std::sync::Arc;

use holdfast_proto::billing::ledger::Item;
use holdfast_proto::event::{Event, EventRecord};
use holdfast_proto::fields::Entity;
use holdfast_proto::id::LeaseId;
use holdfast_proto::time::{Span, Timestamp};

use super::super::billing::Store;
use super::super::state::State;
use super::super::volume::VolumeRef;
use super::billing::drop_if_billed;

pub(super) fn fold(state: &mut State, record: &EventRecord) {
    let changed = match &record.event {
        Event::FieldsSet(set) => match &set.entity {
            Entity::Checkpoints(id) if set.fields.snapshots_of.is_some() => vec![*id],
            Entity::Volume(name) => Vec::from_iter(state.volume(name).ok().map(VolumeRef::id)),
            _ => return,
        },
        Event::TariffSet(_) | Event::PolicySet(_) | Event::NodeJoined { .. } | Event::NodeRemoved { .. } => {
            state.volumes().map(VolumeRef::id).collect()
        }
        // A quorum outage ended. Postpone deletions by its length.
        Event::SilenceEnded { since } => return postpone_deletions(state, record.at.since(*since)),
        _ => return,
    };
    for id in changed {
        apply_current_tariff(state, id, record.at);
        let bytes = state.volume_by_id(id).map(|volume| state.billed_bytes(volume));
        // Advance the meter only when the size changes, so that a month which closes late is still billed up to its
        // exact end.
        if let Some(store) = state
            .books
            .stores
            .get_mut(&id)
            .filter(|store| Some(store.bytes) != bytes)
        {
            let store = Arc::make_mut(store);
            store.advance(record.at);
            store.bytes = bytes.unwrap_or(0);
        }
        if bytes.is_none() {
            drop_if_billed(state, id, record.at);
        }
    }
}

/// Starts, ends or reprices a meter. The tariff handler has already posted the charges due at the old price.
fn apply_current_tariff(state: &mut State, id: LeaseId, at: Timestamp) {
    let Some(volume) = state.volume_by_id(id) else { return };
    let (tariff, is_billed) = (state.cluster.tariff, state.billed_bytes(volume) > 0);
    let item = Item::of_volume(volume.name, volume.record, state.currency(tariff).to_owned());
    let has_price = state.current_policy().storage_micros_per_gb_month > 0;
    let stores = &mut state.books.stores;
    // A renamed workspace keeps its meter.
    if let Some(store) = stores.get_mut(&id).filter(|store| store.item.label != item.label) {
        Arc::make_mut(store).item.label.clone_from(&item.label);
    }
    match stores.get_mut(&id) {
        Some(store) if has_price && store.item == item => Arc::make_mut(store).tariff = tariff,
        _ if is_billed => drop(stores.insert(id, Arc::new(Store::new(item, tariff, at)))),
        _ => drop(stores.remove(&id)),
    }
}

/// An outage or a clock jump does not count towards the last warning's notice, because nobody could pay meanwhile.
fn postpone_deletions(state: &mut State, by: Span) {
    let warned = state.volumes().filter(|volume| volume.has_last_warning());
    for entity in Vec::from_iter(warned.map(|volume| Entity::Volume(volume.name.clone()))) {
        let fields = state.fields.get_mut(&entity).map(Arc::make_mut);
        if let Some(unpaid) = fields.and_then(|fields| fields.volume_status.as_mut()?.unpaid.as_mut()) {
            unpaid.deadline = unpaid.deadline.plus(by);
        }
    }
}
