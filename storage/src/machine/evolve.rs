//! Folds events into the state. Commands change the state in no other way.
//!
//! Folding cannot fail or panic: an event that does not apply, such as one from another cluster's stream, is ignored.
//! It depends only on the event record and the state, so a subscriber that folds the public stream gets the same state.

mod billing;
mod cluster;
mod coverage;
mod forget;
mod gate;
mod index;
mod lease;
mod node;
mod outage;
mod owner;
mod placement;
mod request;
mod reservation;
mod rewind;
mod runtime;
mod service;
mod subscription;
mod volume;
mod webhook;

use std::sync::Arc;

use holdfast_proto::event::{Event, EventRecord};
use holdfast_proto::fields::FieldsSet;
use holdfast_proto::id::{LeaseId, NodeId};
use holdfast_proto::lease::LeaseStatus;
use holdfast_proto::time::Timestamp;

use super::state::{Lease, Node, State};

impl State {
    /// Folds one event.
    pub fn fold(&mut self, record: &EventRecord) {
        self.record_outcome(record);
        self.cluster.cursor = record.cursor;
        coverage::close(self, record);
        runtime::end_wait(self, record);
        billing::fold(self, record);
        coverage::excuse_restart(self, record);
        self.evolve(record);
        if let Some(node) = record.event.reconnected() {
            self.change_node(node, |node| node.quiet_until = None);
        }
        gate::fold(self, record);
        runtime::fold(self, record);
        volume::fold(self, record);
        coverage::fold(self, record);
        runtime::drop_settled(self, record);
    }

    /// Dispatches an event to the submodule for its entity.
    #[allow(clippy::too_many_lines, reason = "a line for each event, so that none is forgotten")]
    fn evolve(&mut self, record: &EventRecord) {
        match &record.event {
            Event::ClusterInitialized { .. }
            | Event::VotersChanged { .. }
            | Event::JoinTokenCreated(_)
            | Event::AccessTokenCreated(_)
            | Event::TokenRevoked { .. }
            | Event::TenantSet { .. }
            | Event::LimitsSet { .. }
            | Event::TariffSet(_)
            | Event::StateHashRecorded { .. }
            | Event::MachineLevelRaised { .. }
            | Event::PreemptionSet { .. }
            | Event::SilenceEnded { .. }
            | Event::TimeSet { .. } => cluster::fold(self, record),
            Event::NodeJoined { .. }
            | Event::NodeRegistered { .. }
            | Event::InventoryReported { .. }
            | Event::NodeUnreachable { .. }
            | Event::NodeLost { .. }
            | Event::NodeReturned { .. }
            | Event::NodeCordoned { .. }
            | Event::NodeRemoved { .. }
            | Event::NodeQuieted { .. }
            | Event::NodeDraining { .. }
            | Event::NodeDrained { .. }
            | Event::NodeLabelled { .. }
            | Event::DeviceGraded { .. }
            | Event::ClockSuspected { .. } => node::fold(self, record),
            Event::LeaseRequested(_)
            | Event::LeaseConditioned { .. }
            | Event::PlacementDeferred { .. }
            | Event::LeaseActivated { .. }
            | Event::LeaseFrozen { .. }
            | Event::LeaseThawed { .. }
            | Event::LeaseMigrating { .. }
            | Event::LeaseEnding { .. }
            | Event::LeaseEnded { .. }
            | Event::LeaseRenewed { .. }
            | Event::LeaseResized { .. }
            | Event::LeaseCharged(_)
            | Event::CheckpointCommitted { .. } => lease::fold(self, record),
            Event::PlacementCommitted { .. }
            | Event::AllocationPrepared { .. }
            | Event::StartAccepted { .. }
            | Event::AllocationStarted { .. }
            | Event::AllocationExited { .. }
            | Event::AttemptEnded { .. }
            | Event::LeaseEvicted { .. }
            | Event::PlacementAbandoned { .. }
            | Event::LeasePreempted { .. }
            | Event::LeaseDisplaced { .. }
            | Event::AllocationEnded { .. } => placement::fold(self, record),
            Event::SubscriptionCreated(_) | Event::EventsAcknowledged { .. } | Event::SubscriptionRemoved { .. } => {
                subscription::fold(self, record)
            }
            Event::WebhookCreated(_)
            | Event::WebhookRotated(_)
            | Event::DeliveryFailed { .. }
            | Event::DeliveryGivenUp { .. }
            | Event::DeliveryRecovered { .. }
            | Event::WebhookTested { .. }
            | Event::DeliveriesRetried { .. } => webhook::fold(self, record),
            Event::ReservationMade(_)
            | Event::ReservationConditioned { .. }
            | Event::ReservationMoved { .. }
            | Event::ReservationEnded { .. } => reservation::fold(self, record),
            Event::ServiceConfigured(_)
            | Event::ServiceStatusChanged(_)
            | Event::ServiceScaled(_)
            | Event::InstanceChanged(_)
            | Event::ServiceKeyChanged(_)
            | Event::ServiceMetered(_)
            | Event::ServiceDeleted(_) => service::fold(self, record),
            Event::FieldsSet(set) => {
                owner::transfer(self, set, record.cursor.index, record.at);
                self.set_fields(set);
            }
            // These change only the billing state.
            Event::ReservationCharged(_)
            | Event::LedgerPosted(_)
            | Event::MonthClosed { .. }
            | Event::AccountSet { .. }
            | Event::SpendAlerted(_)
            | Event::TariffScheduled { .. }
            | Event::PolicySet(_)
            | Event::SpotPriceAnnounced(_)
            | Event::SpotPriceChanged(_)
            | Event::LeaseRepriced { .. }
            | Event::TransferMetered { .. }
            | Event::BillsImported(_) => {}
            // Informational events for subscribers.
            Event::RollupReported { .. }
            | Event::Annotated { .. }
            | Event::HealthWarned(_)
            | Event::VolumeUnpaid(_)
            | Event::CheckpointPassedOver { .. }
            | Event::RequestUnchanged { .. }
            | Event::RequestRefused { .. } => {}
        }
    }

    pub(super) fn set_fields(&mut self, set: &FieldsSet) {
        owner::fold(self, set);
        if let Some((node, host)) = set.node().zip(set.fields.host.as_ref())
            && !host.disk_full
            && self.is_disk_full(node)
        {
            // Otherwise a tenant that fills the disk for a moment would leave the node marked as failing.
            self.change_node(node, |node| node.launch_failures = 0);
        }
        let checkpoints = set.fields.checkpoints.as_ref();
        let removed = set.fields.secret.as_ref().is_some_and(|secret| secret.data.is_empty())
            || set.fields.removed == Some(true)
            || set.fields.ssh_key.as_ref().is_some_and(|key| key.line.is_empty())
            || set.fields.template.as_ref().is_some_and(|app| app.command.is_empty())
            || set.fields.volume.as_ref().is_some_and(|volume| volume.deleted);
        if removed || checkpoints.is_some_and(|list| list.is_empty() && list.expires.is_some()) {
            self.fields.remove(&set.entity);
        } else if self.has_entity(&set.entity) || set.fields.snapshots_of.is_some() {
            let mut fields = self.fields_of(&set.entity).clone();
            fields.merge(&set.fields);
            self.fields.insert(set.entity.clone(), Arc::new(fields));
        }
        if let Some(lease) = set.fields.replaces.and(set.lease()).and_then(|id| self.leases.get(&id))
            && let Some(key) = lease.queue_key()
        {
            self.index.dequeue(key, &lease.requested.tenant);
            let key = self.inherited_key(key);
            self.index.enqueue(key, &lease.requested.tenant);
        }
    }

    /// Updates a lease, if it exists, and keeps the queue index consistent.
    fn change_lease(&mut self, lease: LeaseId, change: impl FnOnce(&mut Lease)) {
        let Some(lease) = self.leases.get_mut(&lease).map(Arc::make_mut) else {
            return;
        };
        let before = lease.queue_key();
        change(lease);
        let after = lease.queue_key();
        if before != after {
            let tenant = lease.requested.tenant.clone();
            if let Some(key) = before.map(|key| self.inherited_key(key)) {
                self.index.dequeue(key, &tenant);
            }
            if let Some(key) = after.map(|key| self.inherited_key(key)) {
                self.index.enqueue(key, &tenant);
            }
        }
    }

    /// Updates a node, if it exists.
    fn change_node(&mut self, node: NodeId, change: impl FnOnce(&mut Node)) {
        if let Some(node) = self.nodes.get_mut(&node) {
            change(Arc::make_mut(node));
        }
    }
}

impl Lease {
    fn set_status(&mut self, status: LeaseStatus, at: Timestamp) {
        self.status = status;
        self.since = at;
    }
}
