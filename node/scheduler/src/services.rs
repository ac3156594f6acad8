//! Proposes the reconciliation of services.

use std::collections::BTreeMap;

use holdfast_proto::command::Command;
use holdfast_proto::service::{ServiceAction, ServiceName};
use holdfast_proto::time::Timestamp;
use holdfast_storage::machine::State;
use holdfast_storage::machine::service::Step;
use holdfast_storage::machine::state::{Lease, queue_class};

use crate::REPROPOSE_MS;

/// Whether the replacement of an ended instance will be queued ahead of a waiting lease. `was_placed_before` means that
/// a lease has been placed before, which ranks it ahead of new ones.
pub(crate) fn is_queued_ahead(state: &State, ended: &Lease, waiting: &Lease) -> bool {
    let class = |lease: &Lease| {
        queue_class(
            lease.precedence().plan,
            lease.precedence().priority,
            state.was_placed_before(lease),
        )
    };
    class(ended) < class(waiting)
}

/// Each service's last proposed step, and the time of that proposal.
#[derive(Debug, Default)]
pub(crate) struct Services(BTreeMap<ServiceName, (Step, u64)>);

impl Services {
    pub(crate) fn step(&mut self, now_ms: u64, stamp: Timestamp, state: &State) -> Vec<Command> {
        let (before, mut commands) = (std::mem::take(&mut self.0), Vec::new());
        for name in state.services.keys() {
            let Some(step) = state.service_step(name, stamp) else {
                continue;
            };
            let in_flight = before
                .get(name)
                .filter(|(proposed, at)| *proposed == step && now_ms < at + REPROPOSE_MS);
            self.0
                .insert(name.clone(), in_flight.copied().unwrap_or((step, now_ms)));
            if in_flight.is_none() {
                commands.push(ServiceAction::Reconcile.on(name.clone()));
            }
        }
        commands
    }
}
