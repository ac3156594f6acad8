//! Decides placements. The scheduler's view may be stale, so every constraint is checked again when the entry is
//! applied.
//!
//! A gang is placed atomically. A lease's new epoch may take over devices that the previous epoch still holds, but does
//! not start until that epoch is confirmed stopped.
//!
//! `books` is the billing state, and a reservation record's `made` is the reservation itself.

use std::sync::Arc;

use holdfast_proto::checkpoint::ShardedCheckpoint;
use holdfast_proto::command::Command;
use holdfast_proto::device::ModelName;
use holdfast_proto::event::Event;
use holdfast_proto::id::{Epoch, FencingToken, LeaseId, NodeId, ReservationId};
use holdfast_proto::lease::LeaseStatus;
use holdfast_proto::node::NodeStatus;
use holdfast_proto::placement::Allocation;
use holdfast_proto::rejection::Rejection;
use holdfast_proto::reservation::Window;
use holdfast_proto::time::Span;
use holdfast_proto::workload::Checkpoint;

use super::super::draft::Draft;
use super::super::guarantee::covers;
use super::super::state::{Lease, Node, Slot};
use super::super::view::FreeResources;
use super::attempt::wrong_state;
use super::checkpoint::roll_back;
use super::fields::{assign_master_port, assign_network, forget_image_nodes};
use super::gang::GangValidator;
use super::settle::release;
use super::{account, validate};

pub(super) fn decide(draft: &mut Draft, command: &Command) -> Result<(), Rejection> {
    match command {
        Command::CommitPlacement {
            lease,
            epoch,
            allocations,
        } => commit(draft, *lease, *epoch, allocations),
        Command::DeferPlacement { lease, reason } => defer(draft, *lease, reason),
        _ => unreachable!("decide.rs routes placement commands only"),
    }
}

fn commit(draft: &mut Draft, id: LeaseId, epoch: Epoch, allocations: &[Allocation]) -> Result<(), Rejection> {
    let lease = draft.lease(id)?;
    if epoch != lease.epoch.next() {
        let present = lease.epoch;
        return Err(Rejection::EpochStale {
            lease: id,
            given: epoch,
            present,
        });
    }
    if !lease.is_placeable() || draft.state().gate(&lease).is_some() || draft.state().awaits_tasks(&lease) {
        let needed = "only a lease that waits, and of which one member's end is proven, is placed";
        return Err(wrong_state(&lease, needed));
    }
    if draft.state().stops_with_node(&lease).is_some() {
        return Err(wrong_state(&lease, "its workspace stops when its node is lost"));
    }
    if let Some(cause) = draft.state().account_hold(&lease) {
        let tenant = lease.requested.tenant.clone();
        return Err(Rejection::AccountBlocked { tenant, cause });
    }
    let slots = check(draft, &lease, allocations)?;
    let micros_per_hour = rate(draft, &lease, &slots, allocations)?;
    check_limits(draft, &lease, &slots, micros_per_hour)?;
    let (state, tenant) = (draft.state(), &lease.requested.tenant);
    let affordable = state.affordable_rate(&lease, || state.funds_of(tenant, draft.at()));
    if let Some((_, cause)) = affordable.filter(|(most, _)| micros_per_hour > *most) {
        let tenant = tenant.clone();
        return Err(Rejection::AccountBlocked { tenant, cause });
    }
    let restore = restore_point(draft, &lease)?;
    if let Some(last) = &lease.placement {
        release(draft, id, last);
    }
    let token = FencingToken {
        era: draft.state().cluster.era,
        index: draft.index(),
    };
    let committed = Event::PlacementCommitted {
        lease: id,
        epoch,
        token,
        allocations: allocations.to_vec(),
        micros_per_hour,
        restore,
    };
    super::clock::resume(draft, &lease, committed);
    roll_back(draft, id);
    if let Some(first) = allocations.first() {
        assign_master_port(draft, id, first.node);
        super::volume::mount::placed(draft, id, first.node);
    }
    super::volume::interruption::failed_over(draft, &lease);
    assign_network(draft, &lease, allocations.len());
    super::imex::assign(draft, &lease, allocations);
    forget_image_nodes(draft, id);
    super::failover::clear_standby(draft, id);
    // Funds for the grace period are now held back, and the next placement must see the reduced balance.
    if draft.state().billed_grace(&lease) > Span(0) && draft.state().books.account(tenant).is_limited() {
        account::review(draft, Some(tenant));
    }
    Ok(())
}

fn conflict(lease: &Lease, problem: impl Into<String>) -> Rejection {
    Rejection::PlacementConflict {
        lease: lease.id(),
        problem: problem.into(),
    }
}

/// Checks the whole gang, and returns its devices.
fn check(draft: &Draft, lease: &Lease, allocations: &[Allocation]) -> Result<Vec<Arc<Slot>>, Rejection> {
    let gang = GangValidator {
        draft,
        request: &lease.requested.request,
        conditions: draft.state().conditions_of(lease.id()),
        nodes: draft.state().lease_fields(lease.id()).nodes,
        free: &|slot| check_share(draft, lease, slot),
        available: &|node| available_resources(draft, lease, node),
        reject: &|problem| conflict(lease, problem),
    };
    let slots = gang.check(allocations)?;
    let needs = draft.state().needs_of(lease);
    let violates_single_node = allocations.len() > 1 && draft.state().keeps_to_one_node(needs);
    if let Some(member) = allocations.iter().find(|member| {
        violates_single_node
            || draft.state().is_ruled_out(member.node, needs.fields)
            || draft.state().unfit(member.node, needs).is_some()
    }) {
        return Err(conflict(
            lease,
            format!("node {} cannot run its container", member.node),
        ));
    }
    if let Some(nodes) = draft.state().lease_fields(lease.id()).nodes
        && allocations
            .iter()
            .any(|member| member.devices.len() * nodes as usize != slots.len())
    {
        let (devices_min, devices_max) = (gang.request.devices_min, gang.request.devices_max);
        return Err(Rejection::NodesUneven {
            devices_min,
            devices_max,
            nodes,
        });
    }
    check_network(draft, lease, allocations)?;
    check_quota(draft, lease, u32::try_from(slots.len()).unwrap_or(u32::MAX))?;
    check_reservations(draft, lease, allocations)?;
    let state = draft.state();
    let lent = || state.only_lent(state.models_in(allocations.iter()));
    if state.refuses_to_borrow(lease) && !covers(state.guaranteed_share(lease), &lent()) {
        return Err(conflict(
            lease,
            "it does not borrow, and its GPUs are beyond the guarantee",
        ));
    }
    Ok(slots)
}

/// Checks that all nodes are in one domain of the lease's network level, and with RDMA on one fabric.
fn check_network(draft: &Draft, lease: &Lease, allocations: &[Allocation]) -> Result<(), Rejection> {
    let state = draft.state();
    if let Some(level) = &state.lease_fields(lease.id()).within
        && state
            .by_domain(allocations.iter().map(|member| member.node), level)
            .len()
            > 1
    {
        return Err(conflict(lease, format!("its nodes are not within one {level}")));
    }
    let contains_all_ranks = |nodes: &Vec<NodeId>| allocations.iter().all(|member| nodes.contains(&member.node));
    match state.lease_fields(lease.id()).rdma != Some(true) || state.fabrics().iter().any(contains_all_ranks) {
        true => Ok(()),
        false => Err(conflict(lease, "its nodes are not on one RDMA fabric")),
    }
}

/// Returns the CPU and memory that a node has available for the lease's whole duration.
fn available_resources(draft: &Draft, lease: &Lease, node: &Node) -> FreeResources {
    let (state, now, id) = (draft.state(), draft.at(), lease.id());
    let window = Window {
        from: now,
        until: state.lasts_until(lease, now),
    };
    if lease.requested.request.is_cpu_only() {
        return state.cpu_left(node, &lease.requested.tenant, id, window);
    }
    if state.reservations.is_empty() {
        return state.free_resources(node, Some(id));
    }
    let claimed = state.claim_of(id).and_then(|claimed| state.reservations.get(&claimed));
    if let Some(reserved) = claimed {
        return state.left_of(reserved, node.spec.node, id);
    }
    state.left_within(node, Some(id), window, now)
}

/// Checks that a lease stays within the reservation that it claims. Without a claim, it must end before any reservation
/// of its devices begins.
fn check_reservations(draft: &Draft, lease: &Lease, allocations: &[Allocation]) -> Result<(), Rejection> {
    let (state, now) = (draft.state(), draft.at());
    if let Some(claimed) = state.claim_of(lease.id()) {
        return check_claim(draft, lease, claimed, allocations);
    }
    if state.reservations.is_empty() {
        return Ok(());
    }
    let ends = state.lasts_until(lease, now);
    match state.reserved_from(allocations, now).filter(|from| ends > *from) {
        Some(from) => Err(conflict(
            lease,
            format!("its devices are reserved from {from} on, and it may last until {ends}"),
        )),
        None => Ok(()),
    }
}

fn check_claim(draft: &Draft, lease: &Lease, id: ReservationId, allocations: &[Allocation]) -> Result<(), Rejection> {
    let Some(reserved) = draft.state().reservations.get(&id) else {
        return Err(conflict(lease, format!("{id} is over")));
    };
    let window = reserved.made.window;
    if !window.has(draft.at()) {
        return Err(conflict(
            lease,
            format!("{id} lasts from {} until {}", window.from, window.until),
        ));
    }
    for part in allocations {
        let reserved_devices = reserved.on(part.node).map_or(&[][..], |allocation| &allocation.devices);
        if let Some(device) = part.devices.iter().find(|device| !reserved_devices.contains(device)) {
            return Err(conflict(lease, format!("device {device} is no part of {id}")));
        }
    }
    Ok(())
}

/// Checks the quota only if the placement has more devices than the lease was admitted with, so that lowering a quota
/// does not strand running workloads.
fn check_quota(draft: &Draft, lease: &Lease, devices: u32) -> Result<(), Rejection> {
    let name = &lease.requested.tenant;
    let tenant = draft
        .state()
        .tenants
        .get(name)
        .ok_or(Rejection::TenantUnknown { tenant: name.clone() })?;
    let reserved = draft
        .state()
        .unclaimed(name, draft.state().claim_of(lease.id()), draft.at());
    let others = tenant.held.saturating_sub(lease.devices).saturating_add(reserved);
    let left = tenant.quota.devices_max.saturating_sub(others);
    let left = left.min(draft.state().owner_quota(lease.id()).unwrap_or(u32::MAX));
    match devices > lease.devices && devices > left {
        true => Err(Rejection::QuotaExceeded {
            tenant: name.clone(),
            asked: devices,
            left,
        }),
        false => Ok(()),
    }
}

/// Checks the placement against the tenant's model and spend limits.
fn check_limits(draft: &Draft, lease: &Lease, slots: &[Arc<Slot>], micros_per_hour: u64) -> Result<(), Rejection> {
    let (state, tenant) = (draft.state(), &lease.requested.tenant);
    // Reserved devices were checked against the limits when the reservation was created.
    if state.limits_of(tenant).is_empty() || state.claim_of(lease.id()).is_some() {
        return Ok(());
    }
    let left = state.left(tenant, &state.used_by(tenant), Some(lease));
    for (model, left) in &left.models {
        let granted = slots.iter().filter(|slot| slot.device.model == *model).count();
        let asked = u32::try_from(granted).unwrap_or(u32::MAX);
        if asked > *left {
            return Err(Rejection::ModelQuotaExceeded {
                tenant: tenant.clone(),
                models: vec![model.clone()],
                asked,
                left: *left,
            });
        }
    }
    match left.micros_per_hour.filter(|left| micros_per_hour > *left) {
        Some(left_micros) => Err(Rejection::SpendQuotaExceeded {
            tenant: tenant.clone(),
            asked_micros: micros_per_hour,
            left_micros,
        }),
        None => Ok(()),
    }
}

/// Checks that a large enough fraction of a device is free. The share of the lease's earlier epochs counts as free.
fn check_share(draft: &Draft, lease: &Lease, slot: &Slot) -> Result<(), String> {
    let (id, device) = (lease.id(), slot.device.id);
    if let Some(holder) = slot.holder.filter(|holder| holder.lease != id) {
        return Err(format!("device {device} belongs to {}", holder.lease));
    }
    let (needed, free) = (draft.state().milli_of(id), draft.state().milli_free(slot, id));
    match needed > free {
        true => Err(format!("{needed} thousandths of device {device} granted, {free} left")),
        false => Ok(()),
    }
}

/// Returns the placement's hourly rate under the lease's tariff. It is zero inside a reservation, which is billed
/// instead.
fn rate(draft: &Draft, lease: &Lease, slots: &[Arc<Slot>], allocations: &[Allocation]) -> Result<u64, Rejection> {
    if draft.state().is_uncharged(lease) {
        return Ok(0);
    }
    let plan = lease.requested.terms.plan;
    let price = |model: &ModelName| {
        if draft.state().exceeds_ceiling(lease, model) {
            return Err(conflict(
                lease,
                format!("the spot price of {model} is above its ceiling"),
            ));
        }
        let unknown = Rejection::PriceUnknown { model: model.clone() };
        draft.state().price(lease.requested.tariff, model, plan).ok_or(unknown)
    };
    slots.iter().try_for_each(|slot| price(&slot.device.model).map(drop))?;
    Ok(draft.state().lease_rate(lease, allocations))
}

/// Returns the newest checkpoint on a reachable node. If there is none, the lease waits rather than restart from
/// scratch, unless every holder has been removed.
fn restore_point(draft: &Draft, lease: &Lease) -> Result<Option<Checkpoint>, Rejection> {
    let unreachable = || conflict(lease, "no node that holds a saved state of it can be heard");
    if draft.state().awaited_snapshot(lease.id()).is_some() {
        return Err(conflict(lease, "no holder of its volume is reachable"));
    }
    if let Some(set) = draft.state().checkpoints_of(lease.id()) {
        let found = draft.state().restorable(set).map_err(|_| unreachable())?;
        return Ok(found.map(ShardedCheckpoint::summary));
    }
    let status = |node: &NodeId| draft.state().status_of(*node);
    let has_ready_holder =
        |checkpoint: &&Checkpoint| checkpoint.holders.iter().any(|node| status(node) == NodeStatus::Ready);
    if let Some(found) = lease.checkpoints.iter().rev().find(has_ready_holder) {
        return Ok(Some(found.clone()));
    }
    let may_return = |checkpoint: &Checkpoint| {
        checkpoint
            .holders
            .iter()
            .any(|node| status(node) != NodeStatus::Removed)
    };
    match lease.checkpoints.iter().any(may_return) {
        true => Err(unreachable()),
        false => Ok(None),
    }
}

fn defer(draft: &mut Draft, id: LeaseId, reason: &str) -> Result<(), Rejection> {
    let lease = draft.lease(id)?;
    validate::text("reason", reason)?;
    if !matches!(lease.status, LeaseStatus::Pending | LeaseStatus::Migrating) {
        return Err(wrong_state(&lease, "only a lease that waits has a reason to"));
    }
    if lease.reason.as_deref() != Some(reason) {
        draft.emit(Event::PlacementDeferred {
            lease: id,
            reason: reason.to_owned(),
        });
    }
    Ok(())
}
