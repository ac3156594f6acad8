//! Filters a tenant's events for one member. Current ownership decides, so sharing a resource also shares its history.

use std::sync::Arc;

use holdfast_proto::billing::account::Scope;
use holdfast_proto::event::{Event, EventRecord};
use holdfast_proto::fields::Entity;
use holdfast_proto::id::Cursor;
use holdfast_proto::volume::VolumeName;
use holdfast_storage::machine::State;

use crate::Api;
use crate::auth::Caller;
use crate::source::before;

/// Returns a state recent enough to authorize the events up to `last`. An older one may lack their owners.
pub(super) async fn state_at(api: &Api, caller: &Caller, last: Option<Cursor>) -> Arc<State> {
    let committed = &api.parts().committed;
    if let Some(last) = last.filter(|_| caller.is_member()) {
        committed.grown(before(last)).await;
    }
    committed.state()
}

/// Narrows down the events that the member's tenant sees.
pub(super) fn sees(caller: &Caller, state: &State, record: &EventRecord) -> bool {
    // Earlier events under the same name are about a deleted or renamed volume or service, which may have been a colleague's.
    let sees_volume = |name: &VolumeName| {
        caller.sees_volume(state, name)
            && state
                .volume(name)
                .is_ok_and(|volume| volume.record.named_index() <= record.cursor.index)
    };
    match &record.event {
        event if let Some(name) = event.service() => {
            caller.sees_service(state, name)
                && state
                    .services
                    .get(name)
                    .is_some_and(|service| service.created <= record.at)
        }
        Event::FieldsSet(set) if let Entity::Volume(name) = &set.entity => sees_volume(name),
        Event::FieldsSet(set) if let Some(name) = &set.fields.snapshots_of => sees_volume(name),
        Event::VolumeUnpaid(notice) => sees_volume(&notice.volume),
        Event::LedgerPosted(entry) => caller.acts_for(
            state,
            entry.item.subject.index().and_then(|index| state.owner_of(index)),
        ),
        Event::SpendAlerted(alert) => match &alert.scope {
            Scope::Member(user) => caller.acts_for(state, Some(user)),
            scope => *scope == Scope::Funds,
        },
        Event::TenantSet { .. }
        | Event::LimitsSet { .. }
        | Event::TariffSet(_)
        | Event::SpotPriceAnnounced(_)
        | Event::SpotPriceChanged(_)
        | Event::MonthClosed { .. }
        | Event::RequestRefused { .. }
        | Event::RequestUnchanged { .. } => true,
        event => event
            .lease()
            .is_some_and(|lease| caller.is_admitted(state, &Entity::Lease(lease))),
    }
}
