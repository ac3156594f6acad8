//! Advances gated leases: those kept out of the queue by a dependency, quota or other condition, and job arrays. A
//! tenant's gated leases share its quota round-robin, so that a large array cannot starve the others.

use std::cell::LazyCell;
use std::collections::{BTreeMap, VecDeque};

use holdfast_proto::command::Command;
use holdfast_proto::gate::GateAction;
use holdfast_proto::id::LeaseId;
use holdfast_proto::time::{Span, Timestamp};
use holdfast_storage::machine::State;
use holdfast_storage::machine::gate::{Gate, Room, Step, Wait};
use holdfast_storage::machine::state::Lease;

use crate::REPROPOSE_MS;

/// Maximum in-flight proposals per tenant, so that its backlog does not flood the Raft log.
const BATCH_MAX: usize = 64;

/// A lease and, for an array, its number of unstarted tasks, which distinguishes the proposals for successive tasks.
type Key = (LeaseId, u32);

#[derive(Debug, Default)]
pub(crate) struct Gates {
    /// In-flight commands, and when each was proposed.
    in_flight: BTreeMap<Key, (Command, u64)>,
    /// The applied index at the last step.
    last_index: u64,
    /// The earliest time for which a gate waits.
    next_begin: Option<Timestamp>,
}

impl Gates {
    pub(crate) fn step(&mut self, now_ms: u64, stamp: Timestamp, state: &State) -> Vec<Command> {
        // Gates read the time of the last entry, which an idle cluster does not advance. It is proposed again if lost.
        if let Some(begin) = self.next_begin.as_mut().filter(|begin| **begin <= stamp) {
            *begin = stamp.plus(Span(REPROPOSE_MS));
            return vec![Command::KeepTime];
        }
        let is_unchanged = std::mem::replace(&mut self.last_index, state.applied.index) == state.applied.index;
        if is_unchanged && self.in_flight.values().all(|(_, at)| now_ms < at + REPROPOSE_MS) {
            return Vec::new();
        }
        let (before, mut commands) = (std::mem::take(&mut self.in_flight), Vec::new());
        let mut gates = Vec::from_iter(state.gates());
        let begins = gates
            .iter()
            .filter_map(|(lease, _)| state.lease_fields(lease.id()).begin);
        self.next_begin = begins.filter(|begin| *begin > state.applied.stamp).min();
        for tenant_gates in gates.chunk_by_mut(|(one, _), (next, _)| one.requested.tenant == next.requested.tenant) {
            tenant_gates.sort_by_key(|(_, gate)| gate.turn);
            for (key, command) in plan(state, tenant_gates) {
                let still_in_flight = before
                    .get(&key)
                    .filter(|(sent, at)| *sent == command && now_ms < at + REPROPOSE_MS);
                self.in_flight
                    .insert(key, (command.clone(), still_in_flight.map_or(now_ms, |(_, at)| *at)));
                commands.extend(still_in_flight.is_none().then_some(command));
            }
        }
        commands
    }
}

/// Whether `later` would consume the quota or limit that `first` is waiting for.
fn competes(state: &State, (first, wait): &(&Lease, Wait), later: &Lease) -> bool {
    let [one, other] = [first, later].map(|lease| &lease.requested.request);
    one.is_cpu_only() == other.is_cpu_only()
        && state.claim_of(first.id()) == state.claim_of(later.id())
        && match wait {
            Wait::Owner => state.owner_of(first.id().index) == state.owner_of(later.id().index),
            Wait::Limit => one.models == other.models,
            _ => true,
        }
}

/// Visits one tenant's gates round-robin until none can take another step.
fn plan(state: &State, gates: &[(&Lease, &Gate)]) -> Vec<(Key, Command)> {
    let tenant = &gates[0].0.requested.tenant;
    let (mut headroom, eventual_headroom) = (Room::of(state, tenant), LazyCell::new(|| Room::eventual(state, tenant)));
    // The third element counts the array's tasks that this plan has started.
    let mut round_robin = VecDeque::from_iter(gates.iter().map(|&(lease, gate)| (lease, gate, 0)));
    // Leases that will fit if no smaller ones overtake them.
    let (mut ahead, mut commands) = (Vec::new(), Vec::new());
    while let Some((lease, gate, planned)) = round_robin.pop_front().filter(|_| commands.len() < BATCH_MAX) {
        let id = lease.id();
        let key = (id, state.array(id).map_or(0, |array| array.unstarted() - planned));
        let blocked_by = ahead
            .iter()
            .find(|first| competes(state, first, lease))
            .map(|(_, wait)| wait.clone());
        let wait = match (state.gate_step(lease, &headroom, planned), &blocked_by) {
            (None, _) => continue,
            (Some(Step::Wait(wait)), _) => wait,
            (Some(Step::Admit | Step::Spawn(_)), Some(wait)) => wait.clone(),
            (Some(step), _) => {
                commands.push((key, GateAction::Advance(id).into()));
                if !matches!(step, Step::End(..)) {
                    headroom.take(lease);
                }
                round_robin.extend(matches!(step, Step::Spawn(_)).then_some((lease, gate, planned + 1)));
                continue;
            }
        };
        if matches!(wait, Wait::Quota | Wait::Owner | Wait::Limit)
            && blocked_by.is_none()
            && eventual_headroom.obstacle(lease).is_none()
        {
            ahead.push((lease, wait.clone()));
        }
        // A busy array's reason changes with every task, and stays out of the log.
        if planned == 0
            && state.array(id).is_none_or(|array| array.live.is_empty())
            && let Some(reason) =
                describe(state, lease, gate, &wait).filter(|reason| lease.reason.as_ref() != Some(reason))
        {
            commands.push((key, Command::DeferPlacement { lease: id, reason }));
        }
    }
    commands
}

/// Returns why a gated lease waits, or why an array runs no more tasks than it does.
#[must_use]
pub fn reason(state: &State, lease: &Lease) -> Option<String> {
    let gate = state.gate(lease)?;
    let Some(array) = state.array(lease.id()).filter(|array| !array.live.is_empty()) else {
        let dependency = describe(state, lease, gate, &Wait::Dependency);
        return dependency.or_else(|| lease.reason.clone());
    };
    let tasks = array.live.iter().filter_map(|id| state.leases.get(id));
    let queued = tasks
        .filter(|task| task.queue_key().is_some())
        .find_map(|task| task.reason.clone());
    queued.or_else(
        || match state.gate_step(lease, &Room::of(state, &lease.requested.tenant), 0)? {
            Step::Wait(wait) => describe(state, lease, gate, &wait),
            _ => None,
        },
    )
}

fn describe(state: &State, lease: &Lease, gate: &Gate, wait: &Wait) -> Option<String> {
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
        Wait::Begin(begin) => format!("it may not start before {begin}"),
        Wait::Volume(name) => format!("volume {name} is being written or saved"),
        Wait::Account(cause) => cause.to_string(),
        Wait::Reservation => "its reservation has not started".to_owned(),
        Wait::Quota => {
            // Omits current usage, because every change of a reason is a log entry.
            let tenant = &lease.requested.tenant;
            let quota = state.tenants.get(tenant)?.quota.devices_max;
            format!(
                "the tenant's GPU quota of {quota} is in use, or held for a lease that has waited longer; see \
                 `holdfast tenant show {tenant}`"
            )
        }
        Wait::Limit => "it would exceed the tenant's limits".to_owned(),
        Wait::Owner => "it would exceed its owner's GPU limit".to_owned(),
        Wait::Cap => "the running tasks may need the rest of the cap; a shorter --for runs more at once".to_owned(),
        Wait::Tasks => return None,
    })
}
