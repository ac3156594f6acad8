//! Folds the start and end of a lease's outages.
//!
//! An outage starts when the platform fails a lease that has run, and ends when the lease runs again or starts to end.
//! Preemption, resizing, a requested migration and the workload's own failures are not outages. A lease's downtime is
//! kept in its `Tab`, its entry in the billing state (`books`). `cluster.level` is the cluster version.

use holdfast_proto::billing::month::Month;
use holdfast_proto::event::{Event, EventRecord};
use holdfast_proto::fields::{Entity, Fields, FieldsSet};
use holdfast_proto::id::{LeaseId, NodeId};
use holdfast_proto::lease::LeaseStatus;
use holdfast_proto::limits::NODE_SILENCE_MS;
use holdfast_proto::outage::OutageCause;
use holdfast_proto::placement::Exit;
use holdfast_proto::time::Timestamp;
use holdfast_proto::version::RESILIENCE;

use super::super::state::{Placement, State};

pub(super) fn fold(state: &mut State, record: &EventRecord, month: Month) {
    let (at, month_end) = (record.at, state.books.month_end(month));
    match &record.event {
        Event::NodeUnreachable { node, .. } => {
            for id in state.leases_on(*node) {
                if state.leases.get(&id).is_some_and(|lease| lease.awaits(*node)) {
                    // The node has been unreachable for at least this long. A `last_heard` event follows if the leader
                    // knows the exact time.
                    let fault = Timestamp(at.0.saturating_sub(NODE_SILENCE_MS));
                    let fault = fault.min(announced_downtime_end(state, *node).unwrap_or(fault));
                    state.begin_outage(id, fault, OutageCause::Unreachable(*node));
                }
            }
        }
        Event::FieldsSet(set) if let Some((node, last_contact)) = set.node().zip(set.fields.last_heard) => {
            for id in state.leases_on(node) {
                if state.books.tab(id).down_since.is_some() {
                    state.begin_outage(id, last_contact, OutageCause::Unreachable(node));
                }
            }
        }
        // The `PlacementAbandoned` that follows a node's eviction looks like a requested migration.
        Event::FieldsSet(set) if set.fields.disk_evictions.is_some() && state.cluster.level >= RESILIENCE => {
            if let Some(lease) = set.lease() {
                state.begin_outage(lease, at, OutageCause::Rescheduled);
            }
        }
        // The log had a gap: nothing was committed between `since` and now.
        Event::SilenceEnded { since } => fold_log_gap(state, *since, at, month_end),
        Event::LeasePreempted { lease, .. } | Event::LeaseDisplaced { lease, .. } => {
            exclude_from_outages(state, *lease)
        }
        Event::PlacementAbandoned { lease, avoid, .. } => abandoned(state, *lease, avoid, at),
        Event::LeaseMigrating { lease, .. } => state.begin_outage(*lease, at, OutageCause::Rescheduled),
        // The node stopped a rank, or the rank was lost to a reboot or disappeared (`Vanished`).
        Event::AllocationExited {
            lease,
            epoch,
            node,
            exit: exit @ (Exit::Vanished | Exit::Stopped),
            ..
        } => {
            let found = state
                .leases
                .get(lease)
                .filter(|lease| lease.epoch == *epoch && lease.meter.open.is_some());
            if found.is_some_and(|lease| state.lease_due(lease).is_none_or(|(due, _)| at < due)) {
                // The restart that its node announced was a reboot.
                let active = found.filter(|lease| lease.status == LeaseStatus::Active && *exit == Exit::Vanished);
                let announced = active.and_then(|lease| lease.meter.open?.suspended);
                state.begin_outage(*lease, announced.unwrap_or(at), OutageCause::WorkloadLost(*node));
            }
        }
        Event::LeaseThawed { lease, .. } => {
            let runs = |placement: &Placement| placement.attempt_runs() && placement.activated;
            if state
                .leases
                .get(lease)
                .and_then(|lease| lease.placement.as_ref())
                .is_some_and(runs)
            {
                state.end_outage(*lease, at, month_end);
            }
        }
        Event::LeaseActivated { lease, .. } | Event::LeaseEnding { lease, .. } => {
            let until = state
                .leases
                .get(lease)
                .and_then(|lease| lease.expires)
                .map_or(at, |expires| expires.min(at));
            state.end_outage(*lease, until, month_end);
            state.books.change_tab(*lease, |tab| tab.excused = false);
        }
        event => record_overdue_restart(state, event, at, month_end),
    }
}

fn abandoned(state: &mut State, lease: LeaseId, avoid: &[NodeId], at: Timestamp) {
    // A requested migration, a price ceiling or the job's own stall is not an outage. A lost checkpoint or a
    // GPU fault is.
    let is_own_stall = |lease| state.has_timed_out(lease) && state.gpu_to_blame(lease, at).is_none();
    let found = state.leases.get(&lease);
    if !avoid.is_empty() || found.is_some_and(|lease| state.notice_of(lease).is_some() || is_own_stall(lease)) {
        exclude_from_outages(state, lease);
    }
}

fn exclude_from_outages(state: &mut State, lease: LeaseId) {
    state.books.change_tab(lease, |tab| tab.excused = true);
}

fn announced_downtime_end(state: &State, node: NodeId) -> Option<Timestamp> {
    let until = state.nodes.get(&node)?.quiet_until;
    until.filter(|_| state.cluster.level >= RESILIENCE)
}

/// Workloads froze if a restart outlasted its announced downtime. After a reboot, their exits start the outage instead.
fn record_overdue_restart(state: &mut State, event: &Event, at: Timestamp, month_end: Timestamp) {
    let last_boot = |node: &NodeId| Some(state.nodes.get(node)?.boot?.boot);
    let node = match event {
        Event::NodeRegistered { node, boot, .. } if last_boot(node) == Some(boot.boot) => *node,
        // The node announced another restart.
        Event::NodeQuieted { node, .. } => *node,
        _ if let Some(node) = event.reconnected() => node,
        _ => return,
    };
    let Some(until) = announced_downtime_end(state, node).filter(|until| *until < at) else {
        return;
    };
    for id in state.leases_on(node) {
        let lease = state
            .leases
            .get(&id)
            .filter(|lease| lease.status == LeaseStatus::Active && !lease.runs_when_isolated());
        if let Some(end) = lease.and_then(|lease| lease.expires).filter(|expires| *expires > until) {
            state.begin_outage(id, until, OutageCause::RestartOverdue(node));
            state.end_outage(id, end.min(at), month_end);
        }
    }
}

/// Accounts for a gap in the log. Without a quorum, running workloads were frozen and stopping ones were not billed.
fn fold_log_gap(state: &mut State, since: Timestamp, at: Timestamp, month_end: Timestamp) {
    let leases: Vec<_> = state
        .placed_leases()
        .map(|lease| (lease.id(), lease.meter.runs()))
        .collect();
    // A long node lease outlasts a short loss of quorum.
    let froze = at.since(since).0 > state.lease_timing().ttl_ms();
    if !froze {
        let (entity, mut fields) = (Entity::Cluster, Fields::default());
        fields.quorum_since = Some(at);
        state.set_fields(&FieldsSet { entity, fields });
    }
    for (id, runs) in leases {
        if runs && froze {
            state.begin_outage(id, since, OutageCause::NoQuorum);
            state.end_outage(id, at, month_end);
        }
        state.books.change_tab(id, |tab| {
            tab.stopping = tab.stopping.map(|stop| stop.plus(at.since(since)))
        });
    }
}
