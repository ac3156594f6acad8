//! Keeps a commitment in use, and open to the leases that name it.
//!
//! A guest is a lease that uses a commitment by default. A lease that names the commitment gets the guests' GPUs at
//! once: where other GPUs are free, the commitment takes those instead and the guests run on, billed on demand;
//! otherwise they are preempted. An exchange never spreads a commitment over more nodes, because a lease that fitted it
//! before might not fit then.
//!
//! A reservation record's `made` is the reservation itself.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use holdfast_proto::billing::Action;
use holdfast_proto::command::Command;
use holdfast_proto::device::Grade;
use holdfast_proto::id::{DeviceId, LeaseId, NodeId, ReservationId};
use holdfast_proto::placement::Allocation;
use holdfast_proto::reservation::{Reservation, Window};
use holdfast_proto::time::Timestamp;
use holdfast_storage::machine::State;
use holdfast_storage::machine::calendar::ReservationRecord;
use holdfast_storage::machine::state::Lease;

use crate::calendar::{book, restrict_to};
use crate::cluster_view::ClusterView;
use crate::limits::Limits;
use crate::plan::find;
use crate::{explain, request};

/// Leases of one kind that a check considers for one commitment.
const TRIES_MAX: usize = 64;
/// Of those, how many get a dry run. Each needs its own view of the cluster.
const DRY_RUNS_MAX: usize = 4;

/// Returns the actions that a commitment needs now. `is_usable` says whether all its GPUs can start leases.
pub(crate) fn step(state: &State, record: &ReservationRecord, is_usable: bool, now: Timestamp) -> Vec<Action> {
    let id = record.made.reservation;
    if !state.takes_guests(record, now) {
        return Vec::new();
    }
    let (placed, victims) = displaced(state, id, now);
    if !victims.is_empty() {
        let makes_room = |action: &Action| {
            let after = state.after(action, now).map(|after| displaced(&after, id, now));
            after.is_some_and(|(now_placed, victims)| now_placed >= placed && victims.is_empty())
        };
        let mut exchanges = [replace(state, record, &victims, now), move_all(state, record, now)]
            .into_iter()
            .flatten();
        return match exchanges.find(makes_room) {
            Some(exchange) => vec![exchange],
            None => victims.into_iter().map(|lease| assign(lease, None)).collect(),
        };
    }
    if !is_usable && let Some(repairs) = repair(state, record, placed, now) {
        return repairs;
    }
    let action = overflow(state, id, now).or_else(|| fill(state, record, now));
    action.into_iter().collect()
}

/// Whether a command gives a commitment other GPUs.
pub(crate) fn is_exchange(command: &Command) -> bool {
    matches!(command, Command::Billing { action } if matches!(**action, Action::Exchange { .. }))
}

fn assign(lease: LeaseId, reservation: Option<ReservationId>) -> Action {
    Action::Assign { lease, reservation }
}

/// Returns how many waiting leases that name a commitment could start if it had no guests, and which guests are in
/// their way. The newest guests go first, and workspaces last, because they do not resume by themselves.
fn displaced(state: &State, id: ReservationId, now: Timestamp) -> (usize, Vec<LeaseId>) {
    let waiters = Vec::from_iter(state.named_waiters(id).take(TRIES_MAX));
    let Some(record) = state.reservations.get(&id).filter(|_| !waiters.is_empty()) else {
        return (0, Vec::new());
    };
    let nodes = record
        .made
        .allocations
        .iter()
        .filter_map(|part| state.nodes.get(&part.node));
    let mut view = ClusterView::of_nodes(state, nodes);
    restrict_to(&mut view, state, record);
    for stopping in state.claimants(id).filter(|lease| !lease.keeps_placement()) {
        view.end(stopping.id());
    }
    let running = state.guests(id).filter(|lease| lease.keeps_placement());
    let (mut guests, mut placed, mut victims) = (Vec::from_iter(running.map(|lease| lease.id())), 0, Vec::new());
    guests.sort_by_key(|lease| state.workspace_of(*lease).is_none());
    for lease in waiters {
        let Ok(demand) = request::ready(state, &mut Limits::default(), lease, now) else {
            continue;
        };
        let without = |gone: &[LeaseId]| {
            let mut view = view.clone();
            gone.iter().for_each(|lease| view.end(*lease));
            find(&view, None, &demand)
        };
        let starts = Vec::from_iter(0..=guests.len());
        let Some(start) = starts
            .partition_point(|start| without(&guests[*start..]).is_some())
            .checked_sub(1)
        else {
            continue;
        };
        // Spare those that free nothing useful, such as guests on another node.
        let mut gone = guests[start..].to_vec();
        for spared in guests[start..].iter().skip(1) {
            let rest = Vec::from_iter(gone.iter().copied().filter(|lease| lease != spared));
            gone = if without(&rest).is_some() { rest } else { gone };
        }
        let allocations = without(&gone).unwrap_or_default();
        gone.iter().for_each(|lease| view.end(*lease));
        view.grant(lease.id(), demand.milli, &allocations);
        guests.retain(|lease| !gone.contains(lease));
        victims.extend(gone);
        placed += 1;
    }
    (placed, victims)
}

fn devices_of(lease: &Lease) -> impl Iterator<Item = (NodeId, DeviceId)> {
    gpus(
        lease
            .placement
            .iter()
            .flat_map(|placement| &placement.members)
            .map(|member| &member.allocation),
    )
}

fn gpus<'a>(parts: impl IntoIterator<Item = &'a Allocation>) -> impl Iterator<Item = (NodeId, DeviceId)> {
    parts
        .into_iter()
        .flat_map(|part| part.devices.iter().map(|device| (part.node, *device)))
}

/// Returns the exchange that gives a commitment the GPUs of the `kept` leases. The rest are idle GPUs, its own or free
/// ones, on those leases' nodes if possible and otherwise on its own.
fn around(state: &State, made: &Reservation, kept: &[&Arc<Lease>], now: Timestamp) -> Option<Action> {
    let mut chosen = BTreeSet::from_iter(kept.iter().flat_map(|lease| devices_of(lease)));
    let models =
        BTreeSet::from_iter(gpus(&made.allocations).filter_map(|(_, id)| Some(&state.devices.get(&id)?.device.model)));
    let window = Window {
        from: now,
        ..made.window
    };
    let nodes = Vec::from_iter(
        chosen
            .iter()
            .map(|(node, _)| *node)
            .chain(made.allocations.iter().map(|part| part.node)),
    );
    let idle = nodes
        .into_iter()
        .flat_map(|node| state.devices_of(node))
        .filter(|slot| {
            let (node, id) = (slot.node, slot.device.id);
            let mut others = state
                .reserved_on(node, window)
                .filter(|other| other.made.reservation != made.reservation);
            slot.grade == Grade::Healthy
                && state.holders(id).is_empty()
                && !others.any(|other| other.has_any(node, &[id]))
        });
    for slot in idle.filter(|slot| models.contains(&slot.device.model)) {
        if chosen.len() < made.request.devices_min as usize {
            chosen.insert((slot.node, slot.device.id));
        }
    }
    let mut by_node = BTreeMap::<NodeId, Vec<DeviceId>>::new();
    chosen
        .into_iter()
        .for_each(|(node, id)| by_node.entry(node).or_default().push(id));
    let allocations = by_node.into_iter().zip(0..).map(|((node, devices), rank)| {
        let count = u32::try_from(devices.len()).unwrap_or(u32::MAX);
        Allocation {
            node,
            rank,
            devices,
            cpu_milli: made.request.cpu_milli_per_device.saturating_mul(count),
            memory_mib: made.request.memory_mib_per_device.saturating_mul(count),
        }
    });
    exchange(state, made, allocations.collect())
}

/// Returns the exchange for these GPUs, unless they are of other models or spread more widely.
fn exchange(state: &State, made: &Reservation, allocations: Vec<Allocation>) -> Option<Action> {
    let models = |parts: &[Allocation]| {
        let mut models = Vec::from_iter(gpus(parts).filter_map(|(_, id)| Some(&state.devices.get(&id)?.device.model)));
        models.sort();
        models
    };
    let largest = |parts: &[Allocation]| parts.iter().map(|part| part.devices.len()).max();
    let (old, reservation) = (&made.allocations, made.reservation);
    let is_as_good =
        allocations.len() <= old.len() && largest(&allocations) >= largest(old) && models(&allocations) == models(old);
    is_as_good.then_some(Action::Exchange {
        reservation,
        allocations,
    })
}

fn placed_on(state: &State, id: ReservationId) -> impl Iterator<Item = &Arc<Lease>> {
    state.claimants(id).filter(|lease| lease.keeps_placement())
}

/// Returns the exchange of the victims' GPUs for free ones on the commitment's nodes.
fn replace(state: &State, record: &ReservationRecord, victims: &[LeaseId], now: Timestamp) -> Option<Action> {
    let kept = placed_on(state, record.made.reservation).filter(|lease| !victims.contains(&lease.id()));
    around(state, &record.made, &Vec::from_iter(kept), now)
}

/// Returns the exchange that leaves every guest behind.
fn move_all(state: &State, record: &ReservationRecord, now: Timestamp) -> Option<Action> {
    let (made, mut without_it) = (&record.made, state.clone());
    without_it.reservations.remove(&made.reservation);
    let (request, window) = (
        (&made.request, state.reserved_with(made.reservation)),
        Window {
            from: now,
            ..made.window
        },
    );
    exchange(state, made, book(&without_it, request, window, now).ok()?)
}

/// Replaces a commitment's unusable GPUs while only guests run on it, which a relocation would wait for. `startable`
/// counts the leases that name it and can start as it is.
fn repair(state: &State, record: &ReservationRecord, startable: usize, now: Timestamp) -> Option<Vec<Action>> {
    let (made, id) = (&record.made, record.made.reservation);
    let running = Vec::from_iter(placed_on(state, id));
    let has_only_guests = !running.is_empty() && running.iter().all(|lease| state.is_guest(lease.id()));
    if !has_only_guests {
        return None;
    }
    let is_accepted = |action: &Action| state.after(action, now).is_some();
    if let Some(exchange) = around(state, made, &running, now).filter(is_accepted) {
        return Some(vec![exchange]);
    }
    let is_wanted = state.named_waiters(id).count() > startable;
    let exchange = is_wanted.then(|| move_all(state, record, now))??;
    Some(match is_accepted(&exchange) {
        true => vec![exchange],
        false => running.iter().map(|lease| assign(lease.id(), None)).collect(),
    })
}

/// Whether a waiting lease could be placed now.
fn can_start(state: &State, lease: LeaseId) -> bool {
    state
        .leases
        .get(&lease)
        .is_some_and(|lease| explain::lease(state, lease).reason.is_none())
}

/// Moves a waiting guest off its commitment, if it can start only on demand.
fn overflow(state: &State, id: ReservationId, now: Timestamp) -> Option<Action> {
    let is_wanted = state.named_waiters(id).next().is_some();
    // A lease that is ending frees its GPUs within its grace period. Waiting for that is better than paying twice.
    if !is_wanted
        && state
            .claimants(id)
            .any(|lease| lease.end_reason().is_some() && is_reachable(state, lease))
    {
        return None;
    }
    let waiting = state
        .guests(id)
        .filter(|lease| lease.is_placeable() && state.failover_wait(lease, now).is_none());
    let stuck = waiting
        .take(TRIES_MAX)
        .filter(|lease| is_wanted || !can_start(state, lease.id()));
    stuck
        .take(DRY_RUNS_MAX)
        .find_map(|lease| if_it_starts(state, lease.id(), None, now))
}

fn is_reachable(state: &State, lease: &Lease) -> bool {
    lease
        .nodes()
        .all(|node| state.nodes.get(&node).is_some_and(|node| node.is_schedulable()))
}

fn if_it_starts(state: &State, lease: LeaseId, host: Option<ReservationId>, now: Timestamp) -> Option<Action> {
    let action = assign(lease, host);
    can_start(&state.after(&action, now)?, lease).then_some(action)
}

/// Returns a lease, and those of the others on its nodes that fit beside it in `idle` GPUs. On a full node, only
/// together can they fill a commitment.
fn with_neighbours<'a>(lease: &'a Arc<Lease>, others: &[&'a Arc<Lease>], idle: u32) -> Vec<&'a Arc<Lease>> {
    let (mut group, mut devices) = (vec![lease], lease.devices);
    for other in others.iter().filter(|other| other.id() != lease.id()) {
        if devices + other.devices <= idle && other.nodes().all(|node| lease.nodes().any(|own| own == node)) {
            devices += other.devices;
            group.push(other);
        }
    }
    group
}

/// Gives a commitment's idle GPUs to a waiting lease, or else exchanges them for those of a lease that pays on demand.
fn fill(state: &State, record: &ReservationRecord, now: Timestamp) -> Option<Action> {
    let (id, idle) = (record.made.reservation, state.unclaimed_of(record));
    if idle == 0
        || state
            .claimants(id)
            .any(|lease| !lease.keeps_placement() && state.gate(lease).is_none())
    {
        return None;
    }
    let own = state
        .live_leases()
        .filter(|lease| lease.devices <= idle && state.may_join(lease, record, now));
    let (mut running, waiting): (Vec<_>, Vec<_>) = own
        .filter(|lease| state.gate(lease).is_none())
        .take(TRIES_MAX)
        .partition(|lease| lease.keeps_placement());
    let mut waiting = waiting
        .into_iter()
        .filter(|lease| lease.is_placeable())
        .take(DRY_RUNS_MAX);
    waiting
        .find_map(|lease| if_it_starts(state, lease.id(), Some(id), now))
        .or_else(|| {
            // An elastic lease could no longer grow.
            running.retain(|lease| lease.devices == lease.requested.request.devices_max);
            let groups = running
                .iter()
                .flat_map(|lease| [with_neighbours(lease, &running, idle), vec![*lease]]);
            let exchanges = groups.filter_map(|group| {
                let kept = Vec::from_iter(placed_on(state, id).chain(group));
                around(state, &record.made, &kept, now)
            });
            exchanges
                .take(DRY_RUNS_MAX)
                .find(|action| state.after(action, now).is_some())
        })
}
