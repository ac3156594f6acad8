//! Reconciles reservations: ends expired ones, evicts other leases in time, and replaces failed devices.
//!
//! Each check starts from the replicated state, so a change of leader loses nothing.

use std::collections::BTreeSet;
use std::sync::Arc;

use holdfast_proto::command::Command;
use holdfast_proto::device::Grade;
use holdfast_proto::displacement::{Cause, ReservedCause};
use holdfast_proto::id::NodeId;
use holdfast_proto::node::NodeStatus;
use holdfast_proto::reservation::{MoveReservation, Reservation, Window};
use holdfast_proto::time::Timestamp;
use holdfast_proto::version::ACCOUNTING;
use holdfast_storage::machine::State;
use holdfast_storage::machine::calendar::ReservationRecord;
use holdfast_storage::machine::state::{Lease, Slot};

use crate::calendar::book;

/// Interval between checks. A proposal that has not been applied by then is repeated.
const LOOK_MS: u64 = 1_000;
/// A check stops after this many proposals.
const COMMANDS_MAX: usize = 64;

#[derive(Debug, Default)]
pub(crate) struct Bookings {
    looked_ms: Option<u64>,
}

impl Bookings {
    /// Returns the commands that are due.
    pub(crate) fn step(&mut self, now_ms: u64, stamp: Timestamp, state: &State) -> Vec<Command> {
        if state.reservations.is_empty() || self.looked_ms.is_some_and(|at| now_ms < at + LOOK_MS) {
            return Vec::new();
        }
        self.looked_ms = Some(now_ms);
        let (mut commands, mut leaving, mut moves) = (Vec::new(), BTreeSet::new(), true);
        for (id, one) in &state.reservations {
            if commands.len() >= COMMANDS_MAX {
                break;
            }
            if one.made.window.until <= stamp {
                commands.push(Command::EndReservation { reservation: *id });
                continue;
            }
            for lease in in_the_way(state, one, stamp) {
                if leaving.insert(lease.id()) {
                    let cause = ReservedCause { reservation: *id };
                    commands.push(Command::DisplaceLease {
                        lease: lease.id(),
                        epoch: lease.epoch,
                        cause: Cause::Reserved(Box::new(cause)),
                    });
                }
            }
            // Relocate one per check, or two could get the same devices.
            let moved = if moves { relocation(state, one, stamp) } else { None };
            moves &= moved.is_none();
            commands.extend(moved);
        }
        commands
    }
}

/// Returns the leases that must be evicted now to free a reservation's devices in time.
fn in_the_way(state: &State, one: &ReservationRecord, now: Timestamp) -> Vec<Arc<Lease>> {
    let devices = one.made.allocations.iter().flat_map(|part| &part.devices);
    let holders = devices.flat_map(|device| state.holders(*device));
    let leases = holders.filter_map(|holder| state.leases.get(&holder.lease));
    let (claimed, from) = (Some(one.made.reservation), one.made.window.from);
    let stay = leases.filter(|lease| lease.keeps_placement() && state.must_leave(lease, from, now));
    stay.filter(|lease| state.claim_of(lease.id()) != claimed)
        .cloned()
        .collect()
}

/// Moves a reservation whose devices are unusable, unless a lease still runs on them or waits for its node.
fn relocation(state: &State, one: &ReservationRecord, now: Timestamp) -> Option<Command> {
    let made = &one.made;
    let unable = state.unable_to_start(made.reservation);
    let broken: Vec<_> = unable.into_iter().map(|(node, _)| node).collect();
    let reason = trouble(state, made, &broken)?;
    let mut claimants = state.claimants(made.reservation);
    if claimants.any(|lease| lease.keeps_placement() || state.failover_wait(lease, now).is_some()) {
        return None;
    }
    let mut others = state.clone();
    others.reservations.remove(&made.reservation);
    for node in &broken {
        if let Some(node) = others.nodes.get_mut(node) {
            Arc::make_mut(node).cordoned.get_or_insert_default();
        }
    }
    let window = Window {
        from: made.window.from.max(now),
        ..made.window
    };
    let asked = (&made.request, state.reserved_with(made.reservation));
    let allocations = book(&others, asked, window, now).unwrap_or_default();
    // Without a replacement, keep the GPUs: the healthy ones stay usable, and the rest are still reserved when they
    // recover.
    if allocations.is_empty() && state.cluster.level >= ACCOUNTING {
        return None;
    }
    let moved = MoveReservation {
        reservation: made.reservation,
        allocations,
        reason,
    };
    (moved.allocations != made.allocations).then(|| Command::MoveReservation(Box::new(moved)))
}

/// Returns why a reservation's devices are unusable, if they are. An unreachable node counts only once it is lost.
fn trouble(state: &State, made: &Reservation, broken: &[NodeId]) -> Option<String> {
    if made.allocations.is_empty() {
        return Some("it had no GPUs assigned".to_owned());
    }
    made.allocations.iter().find_map(|part| {
        let known = state.nodes.get(&part.node);
        let Some(node) = known.filter(|node| node.status != NodeStatus::Removed) else {
            return Some(format!("node {} was removed", part.node));
        };
        let label = &node.spec.label;
        if node.status == NodeStatus::Lost {
            return Some(format!("node {label} is lost"));
        }
        if node.cordoned.is_some() {
            return Some(format!("node {label} is cordoned"));
        }
        if broken.contains(&part.node) {
            return Some(format!("node {label} cannot start its leases"));
        }
        let well = |slot: &Arc<Slot>| slot.grade == Grade::Healthy;
        let mut devices = part.devices.iter();
        let out = devices.find(|device| !state.devices.get(device).is_some_and(well));
        out.map(|device| format!("device {device} of node {label} is out of service"))
    })
}
