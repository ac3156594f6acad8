//! Builds the initial state of a cluster that is restored from a backup.
//!
//! Tenants, access tokens, prices, request outcomes and leases with their bills and checkpoints are kept. Nodes,
//! devices, placements, voters and join tokens are dropped, so every node must join again.
//!
//! The era is incremented, which fences anything still running in the old cluster. Live leases are requeued.
//!
//! `books` is the billing state, `applied.stamp` is the cluster time of the backup's last entry, and a reservation
//! record's `made` is the reservation itself.

use std::sync::Arc;

use holdfast_proto::fields::Entity;
use holdfast_proto::id::{Cursor, Epoch, Era};
use holdfast_proto::lease::LeaseStatus;
use holdfast_proto::outage::OutageCause;

use super::calendar::ReservationRecord;
use super::map::Map;
use super::meter;
use super::state::{ClusterState, Lease, State};

/// Why a lease waits after a restore.
const RESTORED_REASON: &str = "the cluster was restored from a backup";

impl State {
    /// Returns the restored cluster's initial state. Its first log entry must be `InitCluster` in the new era.
    ///
    /// Running leases are charged up to the backup's last entry, because there is no record of later run time.
    #[must_use]
    pub fn restored(&self) -> Self {
        let mut state = Self {
            nodes: Map::default(),
            drains: Map::default(),
            labels: Map::default(),
            join_tokens: Map::default(),
            displaced: Map::default(),
            cluster: ClusterState {
                id: None,
                era: Era(self.cluster.era.0.saturating_add(1)),
                voters: Vec::new(),
                hashed: None,
                ..self.cluster.clone()
            },
            ..self.clone()
        };
        for node in self.nodes.keys() {
            state.fields.remove(&Entity::Node(*node));
        }
        for token in self.join_tokens.keys() {
            state.fields.remove(&Entity::Token(*token));
        }
        for lease in self.leases.values().filter(|lease| !lease.status.is_ended()) {
            state.reset_lease(lease);
        }
        // Clear the devices only now, because the final charges need their GPU models.
        state.devices = Map::default();
        for reserved in self.reservations.values() {
            // The scheduler assigns new devices once nodes have joined. Until then the reservation is free.
            let mut unassigned = ReservationRecord::clone(reserved);
            // `had` is how long it held GPUs up to the time `counted`.
            unassigned.had = reserved.served_time(self.applied.stamp);
            unassigned.counted = self.applied.stamp;
            unassigned.made.allocations.clear();
            state
                .reservations
                .insert(unassigned.made.reservation, Arc::new(unassigned));
        }
        // Nothing is placed any more, but past fair-share usage still counts.
        let usage: Vec<_> = state
            .usage
            .iter()
            .map(|(tenant, usage)| (tenant.clone(), *usage))
            .collect();
        for (tenant, mut usage) in usage {
            usage.change(usage.devices, 0, state.applied.stamp);
            state.usage.insert(tenant, usage);
        }
        for key in self.books.user_usage.keys() {
            super::billing::update(&mut state.books.user_usage, key.clone(), |usage| {
                usage.change(usage.devices, 0, self.applied.stamp)
            });
        }
        state.empty_stores(state.applied.stamp);
        state.books.attempts = Map::default();
        state.books.tombstones = Map::default();
        state.reindex();
        state.count_reserved(state.applied.stamp);
        state
    }

    /// Drops a live lease's placements and closes its billing interval.
    fn reset_lease(&mut self, lease: &Lease) {
        let id = lease.id();
        let mut waiting = Lease {
            status: LeaseStatus::Pending,
            since: self.applied.stamp,
            epoch: Epoch(0),
            placement: None,
            earlier: Vec::new(),
            failed_attempts: 0,
            failed_on: Vec::new(),
            reason: Some(RESTORED_REASON.to_owned()),
            exit_code: None,
            ..lease.clone()
        };
        self.begin_outage(id, self.applied.stamp, OutageCause::Restored);
        if let Some(line) = meter::line(lease, self.applied.stamp) {
            self.bill_line(&line, self.applied.stamp, None);
            waiting.meter.charge(&line);
        }
        self.books.change_tab(id, |tab| tab.stopping = None);
        waiting.meter.open = None;
        if let LeaseStatus::Ending(reason) = lease.status {
            // It was only waiting for its nodes to confirm the stop, which they no longer can.
            waiting.status = LeaseStatus::Ended(reason);
            waiting.reason = None;
            self.bill_end(id, reason, self.applied.stamp);
            if let Some(retention) = self.retention(id, self.applied.stamp) {
                self.set_fields(&retention);
            }
            if let Some(tenant) = self.tenants.get_mut(&lease.requested.tenant) {
                tenant.held = tenant.held.saturating_sub(lease.devices);
            }
            let last = self.cluster.cursor;
            self.cluster.cursor = Cursor {
                sub: last.sub.saturating_add(1),
                ..last
            };
            self.ended.insert(self.cluster.cursor, id);
        }
        self.leases.insert(id, Arc::new(waiting));
        if lease.end_reason().is_some() {
            self.record_end(id);
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use holdfast_proto::time::Timestamp;

    use super::super::invariant::tests::active;
    use super::*;

    #[test]
    fn bills_run_time_up_to_backup() {
        let mut lease = active(3_600_000, None);
        meter::open(&mut lease, Timestamp(1_000), Cursor::default());
        let (id, mut state) = (lease.id(), State::default());
        state.applied.stamp = Timestamp(5_000);
        state.leases.insert(id, Arc::new(lease));
        let restored = state.restored();
        let bill = &restored.leases.get(&id).unwrap().meter;
        assert_eq!((bill.charged_micros, bill.lines.len(), bill.open), (4_000, 1, None));
    }
}
