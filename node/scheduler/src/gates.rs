//! Proposes the steps of gated leases. A tenant's gates take turns at its quota, so a large array starves no other.

use std::collections::{BTreeMap, VecDeque};

use holdfast_proto::command::Command;
use holdfast_proto::gate::GateAction;
use holdfast_proto::id::LeaseId;
use holdfast_storage::machine::State;
use holdfast_storage::machine::gate::{Gate, Room, Step, Wait};
use holdfast_storage::machine::state::Lease;

use crate::FLIGHT_MS;

/// Most proposals for one tenant at a time, so that its backlog does not crowd the log.
const BATCH_MAX: usize = 64;

/// What was last proposed for each lease: the gate's turn then, the command, and the time.
#[derive(Debug, Default)]
pub(crate) struct Gates(BTreeMap<LeaseId, (u64, Command, u64)>);

impl Gates {
    pub(crate) fn step(&mut self, now_ms: u64, state: &State) -> Vec<Command> {
        let (before, mut commands) = (std::mem::take(&mut self.0), Vec::new());
        let mut gates = Vec::from_iter(state.gates());
        for own in gates.chunk_by_mut(|(one, _), (next, _)| one.requested.tenant == next.requested.tenant) {
            own.sort_by_key(|(_, gate)| gate.turn);
            for (lease, turn, command) in plan(state, own) {
                let flying = before
                    .get(&lease)
                    .filter(|(then, sent, at)| (*then, sent) == (turn, &command) && now_ms < at + FLIGHT_MS);
                self.0
                    .insert(lease, (turn, command.clone(), flying.map_or(now_ms, |(.., at)| *at)));
                commands.extend(flying.is_none().then_some(command));
            }
        }
        commands
    }
}

/// Goes round one tenant's gates until none can take another step.
fn plan(state: &State, gates: &[(&Lease, &Gate)]) -> Vec<(LeaseId, u64, Command)> {
    let mut room = Room::of(state, &gates[0].0.requested.tenant);
    let mut turns = VecDeque::from_iter(gates.iter().map(|&(lease, gate)| (lease, gate, 0)));
    // The reservations, or `None` for the rest of the quota, in which a lease is saving up GPUs.
    let (mut saved, mut commands) = (Vec::new(), Vec::new());
    while let Some((lease, gate, planned)) = turns.pop_front().filter(|_| commands.len() < BATCH_MAX) {
        let (id, claim) = (lease.id(), state.claim_of(lease.id()));
        let would_overtake = saved.contains(&claim) && !lease.requested.request.is_cpu_only();
        let wait = match state.gate_step(lease, &room, planned) {
            None => continue,
            Some(Step::Wait(wait)) => wait,
            Some(Step::Admit | Step::Spawn(_)) if would_overtake => Wait::Quota,
            Some(step) => {
                commands.push((id, gate.turn, GateAction::Advance(id).into()));
                if !matches!(step, Step::End(..)) {
                    room.take(lease);
                }
                turns.extend(matches!(step, Step::Spawn(_)).then_some((lease, gate, planned + 1)));
                continue;
            }
        };
        if wait == Wait::Quota && !would_overtake && room.is_crowded_out(lease) {
            saved.push(claim);
        }
        // A busy array's reason changes with every task, and stays out of the log.
        if planned == 0
            && state.array(id).is_none_or(|array| array.live.is_empty())
            && let Some(reason) = describe(state, gate, &wait).filter(|reason| lease.reason.as_ref() != Some(reason))
        {
            commands.push((id, gate.turn, Command::DeferPlacement { lease: id, reason }));
        }
    }
    commands
}

/// Returns why a gated lease waits, or why an array runs no more tasks than it does.
#[must_use]
pub fn reason(state: &State, lease: &Lease) -> Option<String> {
    let gate = state.gate(lease)?;
    let Some(array) = state.array(lease.id()).filter(|array| !array.live.is_empty()) else {
        let dependency = describe(state, gate, &Wait::Dependency);
        return dependency.or_else(|| lease.reason.clone());
    };
    let tasks = array.live.iter().filter_map(|id| state.leases.get(id));
    let queued = tasks
        .filter(|task| task.queue_key().is_some())
        .find_map(|task| task.reason.clone());
    queued.or_else(
        || match state.gate_step(lease, &Room::of(state, &lease.requested.tenant), 0)? {
            Step::Wait(wait) => describe(state, gate, &wait),
            _ => None,
        },
    )
}

fn describe(state: &State, gate: &Gate, wait: &Wait) -> Option<String> {
    Some(match wait {
        Wait::Dependency => {
            // The newest tends to end last, so the text rarely changes.
            let (id, must_succeed) = gate.awaited.last()?;
            let name = state
                .outcome_of(*id)?
                .1
                .map_or(id.to_string(), |label| format!("{label} ({id})"));
            format!(
                "it starts after {name} has {}",
                if *must_succeed { "succeeded" } else { "ended" }
            )
        }
        Wait::Volume(name) => format!("volume {name} is being written or saved"),
        Wait::Quota => "the tenant's GPU quota has no room for it".to_owned(),
        Wait::Limit => "the tenant's limits have no room for it".to_owned(),
        Wait::Owner => "its owner's GPU limit has no room for it".to_owned(),
        Wait::Cap => "the running tasks may need the rest of the cap; a shorter --for runs more at once".to_owned(),
        Wait::Tasks => return None,
    })
}
