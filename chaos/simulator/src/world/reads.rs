//! Models commands and reads as register operations, for the linearizability checker.
//!
//! The history records each call's invocation and response. If the caller crashes or times out, the call stays pending
//! and may still take effect.

use holdfast_consensus::leadership::Lead;
use holdfast_consensus::{Linearize, Outcome};
use holdfast_proto::command::Command;
use holdfast_proto::id::{DeviceId, LeaseId, NodeId};
use holdfast_storage::machine::State;

use super::assembly::LiveReplica;
use super::judge::Judge;
use crate::check::RequestOutcome;
use crate::check::registers::{CallOutcome, Register};
use crate::mutant::Mutant;
use crate::random::Stream;
use crate::trace::digest;
use crate::workload::setup;

/// Maps a string to a register value. Never returns 0, which means unset.
fn of_text(text: &str) -> u64 {
    digest(text.as_bytes()) | 1
}

/// Maps a GPU's lease to a register value. Log indexes identify leases within a cell.
fn of_lease(lease: LeaseId) -> u64 {
    lease.index
}

/// Returns the register writes that a command makes if it takes effect.
fn writes(command: &Command) -> Vec<(Register, u64)> {
    match command.split().0 {
        Command::CordonNode { node, cordoned, reason } => {
            let value = if *cordoned { of_text(reason) } else { 0 };
            vec![(Register::Cordon(*node), value)]
        }
        Command::DrainNode { node, reason, .. } => vec![(Register::Cordon(*node), of_text(reason))],
        Command::SetTenant { tenant, quota } if tenant.as_str() == setup::TENANT => {
            vec![(Register::Quota(0), quota.devices_max.into())]
        }
        Command::CommitPlacement { lease, allocations, .. } => {
            let devices = allocations.iter().flat_map(|allocation| &allocation.devices);
            devices
                .map(|device| (Register::Device(*device), of_lease(*lease)))
                .collect()
        }
        _ => Vec::new(),
    }
}

/// Returns a register's value in `state`.
pub fn value(state: &State, register: Register) -> u64 {
    match register {
        Register::Cordon(node) => {
            let node = state.nodes.get(&node);
            node.and_then(|node| node.cordoned.as_deref()).map_or(0, of_text)
        }
        Register::Quota(_) => {
            let tenant = state.tenants.get(&setup::name(setup::TENANT));
            tenant.map_or(0, |tenant| tenant.quota.devices_max.into())
        }
        Register::Device(device) => {
            let holder = state.devices.get(&device).and_then(|slot| slot.holder);
            holder.map_or(0, |holder| of_lease(holder.lease))
        }
    }
}

/// Performs a linearizable read, as the API does by default. Returns `None` if the read barrier fails.
pub async fn linearizable(live: &LiveReplica, mutant: Option<Mutant>, register: Register) -> Option<u64> {
    let confirmed = match mutant {
        Some(Mutant::StaleRead) => true,
        Some(Mutant::UnconfirmedRead) if live.replica.leadership().is_self => true,
        _ => live.replica.linearize().await.is_ok(),
    };
    confirmed.then(|| value(&live.state(), register))
}

/// Picks the register to read next: the one last written, or a random one.
pub fn choose(written: Option<Register>, replicas: u64, rng: &mut Stream) -> Register {
    if let Some(register) = written.filter(|_| rng.chance(500)) {
        return register;
    }
    let node = NodeId(rng.between(1, replicas));
    match rng.below(4) {
        0 => Register::Quota(0),
        1 => Register::Cordon(node),
        _ => {
            let number = rng.below(setup::DEVICES_PER_NODE.into());
            let device: DeviceId = setup::device(node, u8::try_from(number).unwrap_or(0));
            Register::Device(device)
        }
    }
}

/// The pending register writes of one command.
pub struct Calls {
    judge: Judge,
    calls: Vec<u64>,
    /// The register that was written last.
    pub last: Option<Register>,
}

impl Calls {
    /// Records the invocations. Call this before sending the command.
    pub fn begin(judge: &Judge, command: &Command) -> Self {
        let writes = writes(command);
        let call = |(register, value): &(Register, u64)| judge.called(*register, Some(*value));
        Self {
            judge: judge.clone(),
            calls: writes.iter().map(call).collect(),
            last: writes.last().map(|(register, _)| *register),
        }
    }

    fn end(&self, ended: CallOutcome) {
        self.calls.iter().for_each(|call| self.judge.returned(*call, ended));
    }

    /// Records the outcome that the client saw.
    pub fn known(&self, outcome: RequestOutcome) {
        match outcome {
            RequestOutcome::Acknowledged(_) => self.end(CallOutcome::Wrote),
            RequestOutcome::Refused => self.end(CallOutcome::Nothing),
            RequestOutcome::Unknown => {}
        }
    }

    /// Records the outcome that the proposing replica returned.
    pub fn proposed(&self, outcome: &Outcome) {
        match outcome {
            Outcome::Applied { .. } => self.end(CallOutcome::Wrote),
            Outcome::Refused { .. } => self.end(CallOutcome::Nothing),
            Outcome::Unknown { .. } => {}
        }
    }
}

released_names!(world::reads);
