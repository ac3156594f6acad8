//! Folds lease events: requests, status changes, charges and checkpoints.
//!
//! A lease's `meter` holds its charges and its open billing interval. `books.gates` holds scheduling gates and arrays.

use std::sync::Arc;

use holdfast_proto::condition::LEVEL;
use holdfast_proto::event::{Event, EventRecord, LeaseRequested};
use holdfast_proto::fields::Entity;
use holdfast_proto::id::{Cursor, Epoch, LeaseId, TenantId};
use holdfast_proto::lease::{EndReason, LeaseStatus};
use holdfast_proto::tariff::ChargeLine;
use holdfast_proto::time::{Span, Timestamp};

use super::super::map::Map;
use super::super::meter;
use super::super::state::{CHECKPOINTS_KEPT, ENDED_LEASE_MS, ENDED_LEASES_MAX, Lease, Meter, Placement, Size, State};

pub(super) fn fold(state: &mut State, record: &EventRecord) {
    let at = record.at;
    match &record.event {
        Event::LeaseRequested(requested) => lease_requested(state, requested, record),
        // A guest whose only condition was its claim has left its commitment.
        Event::LeaseConditioned { lease, conditions } if conditions.is_empty() => drop(state.conditions.remove(lease)),
        Event::LeaseConditioned { lease, conditions } if state.leases.contains_key(lease) => {
            state.conditions.insert(*lease, Arc::new(conditions.clone()));
        }
        Event::PlacementDeferred { lease, reason } => {
            state.change_lease(*lease, |lease| lease.reason = Some(reason.clone()));
        }
        Event::LeaseActivated { lease, expires, .. } => state.change_lease(*lease, |lease| {
            lease.expires = Some(*expires);
            lease.set_status(LeaseStatus::Active, at);
            lease.failed_attempts = 0;
            lease.failed_on.clear();
            if let Some(placement) = &mut lease.placement {
                placement.activated = true;
            }
            meter::open(lease, at, record.cursor);
        }),
        Event::LeaseFrozen { lease, .. } => state.change_lease(*lease, |lease| {
            lease.set_status(LeaseStatus::Frozen, at);
            meter::suspend(lease, at);
        }),
        Event::LeaseThawed { lease, .. } => thawed(state, *lease, record),
        Event::LeaseMigrating { lease, reason, .. } => state.change_lease(*lease, |lease| {
            lease.set_status(LeaseStatus::Migrating, at);
            lease.reason = Some(reason.clone());
            lease.meter.open = None;
        }),
        Event::LeaseEnding { lease, reason } => ending(state, *lease, *reason, record),
        Event::LeaseEnded { lease, reason, .. } => ended(state, *lease, *reason, record),
        Event::LeaseRenewed {
            lease,
            duration,
            expires,
        } => state.change_lease(*lease, |lease| {
            lease.duration = *duration;
            lease.expires = *expires;
            lease.renewal = record.cursor.index;
        }),
        Event::LeaseResized { lease, devices } if state.leases.contains_key(lease) => {
            let (devices, asked) = (*devices, at);
            state.sizes.insert(*lease, Size { devices, asked });
        }
        Event::LeaseCharged(line) => charged(state, line),
        Event::CheckpointCommitted { lease, checkpoint, .. } => state.change_lease(*lease, |lease| {
            lease.checkpoints.push(checkpoint.clone());
            if lease.checkpoints.len() > CHECKPOINTS_KEPT {
                lease.checkpoints.remove(0);
            }
        }),
        _ => {}
    }
}

fn ending(state: &mut State, id: LeaseId, reason: EndReason, record: &EventRecord) {
    let timed_out =
        reason == EndReason::Failed && state.leases.get(&id).is_some_and(|lease| state.has_timed_out(lease));
    state.change_lease(id, |lease| {
        lease.set_status(LeaseStatus::Ending(reason), record.at);
        lease.reason = None;
        lease.meter.open = None;
        // A rank that has finished, or that exits cleanly on SIGTERM, must not make this look like a success.
        if timed_out {
            lease.exit_code = Some(holdfast_proto::stall::EXIT_CODE);
        }
    });
}

fn charged(state: &mut State, line: &ChargeLine) {
    state.change_lease(line.lease, |lease| lease.meter.charge(line));
    // A service adds an instance's bill to its total when it removes the instance, which may be before this charge.
    let ended = state
        .leases
        .get(&line.lease)
        .filter(|lease| lease.status.is_ended() && !state.is_instance(lease));
    if let Some(name) = ended.and_then(|lease| state.service_of(lease))
        && let Some(service) = state.services.get_mut(&name).map(Arc::make_mut)
    {
        service.spent_micros = service.spent_micros.saturating_add(line.amount_micros);
    }
}

fn thawed(state: &mut State, lease: LeaseId, record: &EventRecord) {
    let pause_end = state.pause_end(lease, record.at);
    state.change_lease(lease, |lease| {
        let status = lease.resumed_status();
        lease.set_status(status, record.at);
        lease.reason = None;
        if status == LeaseStatus::Active {
            let at = lease.meter.open.map_or(record.at, |_| pause_end);
            meter::resume(lease, at, record.cursor);
        }
    });
}

fn lease_requested(state: &mut State, requested: &LeaseRequested, record: &EventRecord) {
    let devices = requested.request.devices_min;
    let lease = Lease {
        requested: Arc::new(requested.clone()),
        requested_at: record.at,
        status: LeaseStatus::Pending,
        since: record.at,
        epoch: Epoch(0),
        placement: None,
        earlier: Vec::new(),
        devices,
        duration: requested.terms.duration,
        expires: None,
        renewal: record.cursor.index,
        failed_attempts: 0,
        failed_on: Vec::new(),
        checkpoints: Vec::new(),
        reason: None,
        meter: Meter::default(),
        exit_code: None,
    };
    if let Some(key) = lease.queue_key() {
        state.index.enqueue(key, &requested.tenant);
    }
    state.leases.insert(requested.lease, Arc::new(lease));
    update_quota_usage(state, &requested.tenant, 0, devices);
}

/// Updates a tenant's quota usage when a lease's device count changes from `before` to `now`.
pub(super) fn update_quota_usage(state: &mut State, tenant: &TenantId, before: u32, now: u32) {
    if let Some(tenant) = state.tenants.get_mut(tenant) {
        tenant.held = tenant.held.saturating_sub(before).saturating_add(now);
    }
}

/// Updates a tenant's fair-share usage when a lease's placed devices change from `before` to `now`. Does nothing below
/// cluster version [`LEVEL`].
pub(super) fn update_fair_share(state: &mut State, tenant: &TenantId, before: u32, now: u32, at: Timestamp) {
    if state.cluster.level < LEVEL || (before == now && !state.usage.contains_key(tenant)) {
        return;
    }
    let mut usage = state.usage_of(tenant);
    usage.change(before, now, at);
    state.usage.insert(tenant.clone(), usage);
}

fn ended(state: &mut State, lease: LeaseId, reason: EndReason, record: &EventRecord) {
    let Some(known) = state.leases.get(&lease) else { return };
    let (tenant, devices) = (known.requested.tenant.clone(), known.devices);
    let placed = known.placement.as_ref().map_or(0, Placement::devices);
    update_quota_usage(state, &tenant, devices, 0);
    update_fair_share(state, &tenant, placed, 0, record.at);
    super::owner::count_devices(state, lease, placed, 0, record.at);
    state.change_lease(lease, |lease| {
        lease.set_status(LeaseStatus::Ended(reason), record.at);
        lease.earlier.clear();
    });
    state.record_end(lease);
    state.displaced.remove(&lease);
    state.sizes.remove(&lease);
    state.ended.insert(record.cursor, lease);
    if state.task_id(lease).is_some() {
        state.books.gates.ended.insert(record.cursor, lease);
    }
    while let Some((cursor, oldest)) = next_to_evict(state, record.at) {
        state.ended.remove(&cursor);
        state.books.gates.ended.remove(&cursor);
        state.leases.remove(&oldest);
        state.conditions.remove(&oldest);
        state.forget_token_of(oldest);
        state.fields.remove(&Entity::Lease(oldest));
    }
}

/// Returns the next ended lease to evict from the state, by age or count. Array tasks have a separate count limit.
fn next_to_evict(state: &State, now: Timestamp) -> Option<(Cursor, LeaseId)> {
    // A lease stays until its unreachable nodes have reported how long it ran.
    let oldest = |ended: &Map<Cursor, LeaseId>| {
        let mut ended = ended.iter().map(|(cursor, lease)| (*cursor, *lease));
        ended.find(|(_, lease)| state.attempts_of(*lease).next().is_none())
    };
    let (tasks, (cursor, id)) = (&state.books.gates.ended, oldest(&state.ended)?);
    let is_expired = state
        .leases
        .get(&id)
        .is_none_or(|lease| lease.since.plus(Span(ENDED_LEASE_MS)) < now);
    if is_expired || state.ended.len() > ENDED_LEASES_MAX + tasks.len() {
        return Some((cursor, id));
    }
    oldest(tasks).filter(|_| tasks.len() > ENDED_LEASES_MAX)
}

impl Lease {
    /// Returns the status that the lease resumes with once all its nodes are reachable.
    fn resumed_status(&self) -> LeaseStatus {
        match &self.placement {
            Some(placement) if placement.attempt_runs() && placement.activated => LeaseStatus::Active,
            Some(placement) if placement.attempt_runs() => LeaseStatus::Starting,
            _ => LeaseStatus::Placed,
        }
    }
}
