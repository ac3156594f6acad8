//! Proposes the reconciliation of services.

use std::collections::BTreeMap;

use holdfast_proto::command::Command;
use holdfast_proto::service::{ServiceAction, ServiceName};
use holdfast_proto::time::Timestamp;
use holdfast_storage::machine::State;
use holdfast_storage::machine::service::Step;

use crate::FLIGHT_MS;

/// The step for which each service's last proposal was made, and when.
#[derive(Debug, Default)]
pub(crate) struct Services(BTreeMap<ServiceName, (Step, u64)>);

impl Services {
    pub(crate) fn step(&mut self, now_ms: u64, stamp: Timestamp, state: &State) -> Vec<Command> {
        let (before, mut commands) = (std::mem::take(&mut self.0), Vec::new());
        for name in state.services.keys() {
            let Some(step) = state.service_step(name, stamp) else {
                continue;
            };
            let flying = before
                .get(name)
                .filter(|(proposed, at)| *proposed == step && now_ms < at + FLIGHT_MS);
            self.0.insert(name.clone(), flying.copied().unwrap_or((step, now_ms)));
            if flying.is_none() {
                commands.push(ServiceAction::Reconcile.on(name.clone()));
            }
        }
        commands
    }
}
