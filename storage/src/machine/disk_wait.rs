//! After a restore, leases wait until the surviving disks are attached.
//!
//! A lease that started earlier would write new files, and those take precedence over the ones that are found.

use holdfast_proto::event::Event;
use holdfast_proto::fields::{Entity, Fields, FieldsSet};
use holdfast_proto::time::{Span, Timestamp};

use super::State;
use super::draft::Draft;

/// How long the next node is awaited, because some may be gone for good.
const JOIN_TIMEOUT: Span = Span(300_000);
/// How long the last node may take to offer the next thing that its disk has.
const OFFER_TIMEOUT: Span = Span(20_000);

fn wait_from(now: Timestamp, nodes: u32) -> FieldsSet {
    let (entity, mut fields) = (Entity::Cluster, Fields::default());
    fields.awaited_disks = Some(nodes);
    fields.disks_until = Some(now.plus(if nodes > 0 { JOIN_TIMEOUT } else { OFFER_TIMEOUT }));
    FieldsSet { entity, fields }
}

impl State {
    /// Like [`Self::restored`], for a first node that has a surviving disk at the wall-clock time `now`.
    #[doc(hidden)]
    #[must_use]
    pub fn restored_with_disks(&self, now: Timestamp) -> Self {
        let registered = self.present_nodes().filter(|node| node.incarnation.is_some());
        let (others, mut state) = (registered.skip(1).count() as u32, self.restored());
        state.set_fields(&wait_from(now.max(self.applied.stamp), others));
        state
    }

    /// While leases wait for disks: how many nodes have yet to join, and when the wait ends if nothing happens.
    #[doc(hidden)]
    #[must_use]
    pub fn disk_wait(&self, now: Timestamp) -> Option<(u32, Timestamp)> {
        let fields = self.fields_of(&Entity::Cluster);
        fields
            .awaited_disks
            .zip(fields.disks_until.filter(|until| now < *until))
    }
}

/// Prolongs a wait, because this many nodes have joined, or else because a node has offered data.
pub(super) fn prolong(draft: &mut Draft, joined: u32) {
    if let Some((nodes, _)) = draft.state().disk_wait(draft.at()) {
        let wait = wait_from(draft.at(), nodes.saturating_sub(joined));
        draft.emit(Event::FieldsSet(Box::new(wait)));
    }
}
