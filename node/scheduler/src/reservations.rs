//! Reconciles reservations: ends expired ones, evicts other leases in time, and replaces failed devices.
//!
//! Each check starts from the replicated state, so a change of leader loses nothing.

use std::collections::BTreeSet;
use std::sync::Arc;

use holdfast_proto::command::Command;
use holdfast_proto::device::Grade;
use holdfast_proto::displacement::{Cause, ReservedCause};
use holdfast_proto::id::{LeaseId, NodeId};
use holdfast_proto::node::NodeStatus;
use holdfast_proto::reservation::{MoveReservation, Reservation, Window};
use holdfast_proto::time::Timestamp;
use holdfast_proto::version::ACCOUNTING;
use holdfast_storage::machine::State;
use holdfast_storage::machine::calendar::ReservationRecord;
use holdfast_storage::machine::state::{Lease, Slot};

use crate::calendar::book;
use crate::commitments;

/// Interval between checks. A proposal that has not been applied by then is repeated.
const CHECK_INTERVAL_MS: u64 = 1_000;
/// A check stops after this many proposals.
const COMMANDS_MAX: usize = 64;

#[derive(Debug, Default)]
pub(crate) struct Reservations {
    checked_ms: Option<u64>,
    newest_waiter: Option<LeaseId>,
}

impl Reservations {
    /// Brings the next check forward if a new lease waits for the reservation that it names. Guests may be in its way.
    pub(crate) fn notice_waiter(&mut self, state: &State, lease: LeaseId) {
        if Some(lease) > self.newest_waiter && state.claim_of(lease).is_some() && !state.is_guest(lease) {
            (self.newest_waiter, self.checked_ms) = (Some(lease), None);
        }
    }

    /// Returns the commands that are due.
    pub(crate) fn step(&mut self, now_ms: u64, stamp: Timestamp, state: &State) -> Vec<Command> {
        if state.reservations.is_empty() || self.checked_ms.is_some_and(|at| now_ms < at + CHECK_INTERVAL_MS) {
            return Vec::new();
        }
        self.checked_ms = Some(now_ms);
        let (mut commands, mut evicted, mut may_relocate) = (Vec::new(), BTreeSet::new(), true);
        for (id, record) in &state.reservations {
            if commands.len() >= COMMANDS_MAX {
                break;
            }
            // `made` is the reservation itself, with its current allocations.
            if record.made.window.until <= stamp {
                commands.push(Command::EndReservation { reservation: *id });
                continue;
            }
            for lease in blocking_leases(state, record, stamp) {
                if evicted.insert(lease.id()) {
                    let cause = ReservedCause { reservation: *id };
                    commands.push(Command::DisplaceLease {
                        lease: lease.id(),
                        epoch: lease.epoch,
                        cause: Cause::Reserved(Box::new(cause)),
                    });
                }
            }
            // Relocate one per check, or two could get the same devices.
            let moved = if may_relocate {
                relocation(state, record, stamp)
            } else {
                None
            };
            if moved.is_none() {
                let is_usable = unusable_reason(state, &record.made, &[]).is_none();
                let actions = commitments::step(state, record, is_usable, stamp);
                commands.extend(actions.into_iter().map(Command::from));
            }
            may_relocate &= moved.is_none();
            commands.extend(moved);
        }
        commands
    }
}

/// Returns the leases that must be evicted now to free a reservation's devices in time.
fn blocking_leases(state: &State, record: &ReservationRecord, now: Timestamp) -> Vec<Arc<Lease>> {
    let devices = record
        .made
        .allocations
        .iter()
        .flat_map(|allocation| &allocation.devices);
    let holders = devices.flat_map(|device| state.holders(*device));
    let leases = holders.filter_map(|holder| state.leases.get(&holder.lease));
    let from = record.made.window.from;
    let blocking = leases.filter(|lease| lease.keeps_placement() && state.must_leave(lease, from, now));
    // A lease on an earlier reservation of the same GPUs gets an expiry that fits when it starts.
    blocking
        .filter(|lease| state.claim_of(lease.id()).is_none())
        .cloned()
        .collect()
}

/// Moves a reservation whose devices are unusable, unless a lease still runs on them or waits for its node.
fn relocation(state: &State, record: &ReservationRecord, now: Timestamp) -> Option<Command> {
    let reservation = &record.made;
    let unable = state.unable_to_start(reservation.reservation);
    let failing_nodes: Vec<_> = unable.into_iter().map(|(node, _)| node).collect();
    let reason = unusable_reason(state, reservation, &failing_nodes)?;
    if state.is_suspended(reservation.reservation) {
        return None;
    }
    let mut claimants = state.claimants(reservation.reservation);
    // A guest's wait for its lost node must not delay a lease that names the reservation.
    let is_wanted = state.named_waiters(reservation.reservation).next().is_some();
    let may_wait = |lease: &Lease| !(is_wanted && state.is_guest(lease.id()));
    if claimants.any(|lease| lease.keeps_placement() || (state.failover_wait(lease, now).is_some() && may_wait(lease)))
    {
        return None;
    }
    let mut without_it = state.clone();
    without_it.reservations.remove(&reservation.reservation);
    // Cordon the failing nodes in this copy of the state, so that the search avoids them.
    for node in &failing_nodes {
        if let Some(node) = without_it.nodes.get_mut(node) {
            Arc::make_mut(node).cordoned.get_or_insert_default();
        }
    }
    let window = Window {
        from: reservation.window.from.max(now),
        ..reservation.window
    };
    let request = (&reservation.request, state.reserved_with(reservation.reservation));
    let allocations = book(&without_it, request, window, now).unwrap_or_default();
    // Without a replacement, keep the GPUs: the healthy ones stay usable, and the rest are still reserved when they
    // recover. This applies from cluster version (`level`) `ACCOUNTING` on.
    if allocations.is_empty() && state.cluster.level >= ACCOUNTING {
        return None;
    }
    let moved = MoveReservation {
        reservation: reservation.reservation,
        allocations,
        reason,
    };
    (moved.allocations != reservation.allocations).then(|| Command::MoveReservation(Box::new(moved)))
}

/// Returns why a reservation's devices are unusable, if they are. An unreachable node counts only once it is lost.
fn unusable_reason(state: &State, reservation: &Reservation, failing_nodes: &[NodeId]) -> Option<String> {
    if reservation.allocations.is_empty() {
        return Some("it had no GPUs assigned".to_owned());
    }
    reservation.allocations.iter().find_map(|allocation| {
        let known = state.nodes.get(&allocation.node);
        let Some(node) = known.filter(|node| node.status != NodeStatus::Removed) else {
            return Some(format!("node {} was removed", allocation.node));
        };
        let label = &node.spec.label;
        if node.status == NodeStatus::Lost {
            return Some(format!("node {label} is lost"));
        }
        if node.cordoned.is_some() {
            return Some(format!("node {label} is cordoned"));
        }
        if failing_nodes.contains(&allocation.node) {
            return Some(format!("node {label} cannot start its leases"));
        }
        let is_healthy = |slot: &Arc<Slot>| slot.grade == Grade::Healthy;
        let mut devices = allocation.devices.iter();
        let out = devices.find(|device| !state.devices.get(device).is_some_and(is_healthy));
        out.map(|device| format!("device {device} of node {label} is out of service"))
    })
}
