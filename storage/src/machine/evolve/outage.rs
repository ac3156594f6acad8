//! Folds the start and end of a lease's outages.
//!
//! An outage starts when the platform fails a lease that has run, and ends when the lease runs again or is told to end.
//! Preemption, resizing, a migration on request and the workload's own failures are not outages.

use holdfast_proto::billing::month::Month;
use holdfast_proto::event::{Event, EventRecord};
use holdfast_proto::id::{BootId, LeaseId, NodeId};
use holdfast_proto::lease::LeaseStatus;
use holdfast_proto::limits::NODE_SILENCE_MS;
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
                    // It has been silent for at least this long; `last_heard` follows if the leader knows better.
                    state.begin_outage(id, Timestamp(at.0.saturating_sub(NODE_SILENCE_MS)));
                }
            }
        }
        Event::FieldsSet(set) if let Some((node, heard)) = set.node().zip(set.fields.last_heard) => {
            for id in state.leases_on(node) {
                if state.books.tab(id).down_since.is_some() {
                    state.begin_outage(id, heard);
                }
            }
        }
        Event::NodeRegistered { node, boot, .. } => overdue(state, *node, boot.boot, at, month_end),
        Event::SilenceEnded { since } => silence(state, *since, at, month_end),
        Event::LeasePreempted { lease, .. } | Event::LeaseDisplaced { lease, .. } => excuse(state, *lease),
        Event::PlacementAbandoned { lease, avoid, .. } => {
            // Otherwise a lost checkpoint or a GPU caused it, and not a request, a price ceiling or the job's own stall.
            let is_own = |lease| state.has_timed_out(lease) && state.gpu_to_blame(lease, at).is_none();
            let found = state.leases.get(lease);
            if !avoid.is_empty() || found.is_some_and(|lease| state.notice_of(lease).is_some() || is_own(lease)) {
                excuse(state, *lease);
            }
        }
        Event::LeaseMigrating { lease, .. } => state.begin_outage(*lease, at),
        Event::AllocationExited {
            lease,
            epoch,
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
                state.begin_outage(*lease, announced.unwrap_or(at));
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
                state.books.change_tab(*lease, |tab| tab.recover(at, month_end));
            }
        }
        Event::LeaseActivated { lease, .. } | Event::LeaseEnding { lease, .. } => {
            let until = state
                .leases
                .get(lease)
                .and_then(|lease| lease.expires)
                .map_or(at, |expires| expires.min(at));
            state.books.change_tab(*lease, |tab| {
                tab.recover(until, month_end);
                tab.excused = false;
            });
        }
        _ => {}
    }
}

fn excuse(state: &mut State, lease: LeaseId) {
    state.books.change_tab(lease, |tab| tab.excused = true);
}

/// Workloads froze if an announced restart outlasted its quiet time. After a reboot, their exits start the outage instead.
fn overdue(state: &mut State, node: NodeId, boot: BootId, at: Timestamp, month_end: Timestamp) {
    let same_boot = state
        .nodes
        .get(&node)
        .filter(|node| node.boot.is_some_and(|last| last.boot == boot));
    let until = same_boot.and_then(|node| node.quiet_until);
    let Some(until) = until.filter(|until| *until < at && state.cluster.level >= RESILIENCE) else {
        return;
    };
    for id in state.leases_on(node) {
        let lease = state
            .leases
            .get(&id)
            .filter(|lease| lease.status == LeaseStatus::Active && !lease.runs_when_isolated());
        if let Some(end) = lease.and_then(|lease| lease.expires).filter(|expires| *expires > until) {
            state.begin_outage(id, until);
            state.books.change_tab(id, |tab| tab.recover(end.min(at), month_end));
        }
    }
}

/// Without a quorum, running workloads were frozen and stopping ones were not billed.
fn silence(state: &mut State, since: Timestamp, at: Timestamp, month_end: Timestamp) {
    let leases: Vec<_> = state
        .placed_leases()
        .map(|lease| (lease.id(), lease.meter.runs()))
        .collect();
    // A long node lease outlasts the shorter silences.
    let froze = at.since(since).0 > state.lease_timing().ttl_ms();
    for (id, runs) in leases {
        if runs && froze {
            state.begin_outage(id, since);
            state.books.change_tab(id, |tab| tab.recover(at, month_end));
        }
        state.books.change_tab(id, |tab| {
            tab.stopping = tab.stopping.map(|stop| stop.plus(at.since(since)))
        });
    }
}

impl State {
    /// Starts an outage, or moves the start of the current one back.
    pub(in super::super) fn begin_outage(&mut self, id: LeaseId, fault: Timestamp) {
        let lease = self.leases.get(&id).filter(|lease| lease.end_reason().is_none());
        let Some(from) = lease.and_then(|lease| self.covered_from(lease)) else {
            return;
        };
        self.books.change_tab(id, |tab| {
            if !tab.excused {
                let fault = fault.max(from).max(tab.up_since);
                // One that continues an outage is not another.
                tab.outages += u32::from(tab.down_since.is_none() && fault > tab.up_since);
                tab.down_since = Some(tab.down_since.map_or(fault, |since| since.min(fault)));
            }
        });
    }
}
