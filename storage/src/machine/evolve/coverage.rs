//! Folds the availability of reserved GPUs.

use holdfast_proto::billing::ledger::{REPORTED_TIME, Record, Subject};
use holdfast_proto::billing::month::Month;
use holdfast_proto::event::{Event, EventRecord};
use holdfast_proto::id::{NodeId, ReservationId};
use holdfast_proto::limits::NODE_QUIET_MS_MAX;
use holdfast_proto::time::Timestamp;
use holdfast_proto::version::{ACCOUNTING, RESILIENCE};

use super::super::billing::coverage::Coverage;
use super::super::meter;
use super::super::state::{Placement, State};

/// Records the availability of a month or a reservation that ends with this event. Must run before the billing fold
/// closes either.
pub(super) fn close(state: &mut State, record: &EventRecord) {
    if let Some(month) = state.books.month().filter(|_| !state.reservations.is_empty()) {
        let end = state.books.month_end(month);
        if end <= record.at {
            change_all(state, |coverage| coverage.split(end));
        }
    }
    let (end, only) = match &record.event {
        Event::MonthClosed { month, .. } => (state.books.month_end(*month), None),
        Event::ReservationCharged(charge) => (record.at, Some(Subject::Reservation(charge.reservation))),
        _ => return,
    };
    let ended = state
        .reservation_months(end)
        .filter(|month| only.is_none_or(|only| only == month.item.subject));
    for month in ended.collect::<Vec<_>>() {
        if let Subject::Reservation(id) = month.item.subject {
            state.note_posted(id, end);
        }
        state.books.post(Record::Lease(month));
    }
    if only.is_none() {
        change_all(state, |coverage| coverage.open_month(end));
    }
}

/// Excludes an announced restart from downtime if it ended on time and without a reboot. Must run before the event
/// updates the node.
pub(super) fn excuse_restart(state: &mut State, record: &EventRecord) {
    if state.cluster.level < RESILIENCE || state.reservations.is_empty() {
        return;
    }
    let last_boot = |node: &NodeId| Some(state.nodes.get(node)?.boot?.boot);
    let returned = match &record.event {
        Event::NodeRegistered { node, boot, .. } if last_boot(node) == Some(boot.boot) => Some(*node),
        event => event.reconnected(),
    };
    let (Some(node), at) = (returned, record.at) else {
        return;
    };
    // Nodes without workloads announce no downtime, so they have lost only the time without a quorum.
    if state.is_stopping(node) && state.is_quorum_stopping() {
        change_idle(state, None, |coverage, gpus| coverage.excuse_skipped(gpus, at));
    }
    let quiet = state.nodes.get(&node).and_then(|node| node.quiet_until);
    if let Some(until) = quiet.filter(|until| at <= *until) {
        let from = Timestamp(until.0.saturating_sub(NODE_QUIET_MS_MAX));
        state.change_node(node, |node| node.quiet_until = None);
        state.count_reserved(at);
        change_idle(state, Some(node), |coverage, gpus| coverage.excuse(gpus, from, at));
    }
}

/// Calls `change` with each reservation's coverage and its number of available idle GPUs, on one node or on all. Busy
/// GPUs are settled from run time reports.
fn change_idle(state: &mut State, on: Option<NodeId>, change: impl Fn(&mut Coverage, u64)) {
    for (id, reserved) in &state.reservations.clone() {
        let mut idle = state.available_to(reserved);
        for placement in state.claimants(*id).flat_map(|lease| &lease.placement) {
            for member in placement.members.iter().filter(|member| member.may_run()) {
                idle.retain(|device| !member.allocation.devices.contains(device));
            }
        }
        idle.retain(|device| on.is_none() || state.devices.get(device).map(|slot| slot.node) == on);
        revise(state, *id, |coverage| change(coverage, idle.len() as u64));
    }
}

/// Reclassifies past downtime. If that changes the last closed month, posts a record that supersedes its availability.
fn revise(state: &mut State, id: ReservationId, change: impl FnOnce(&mut Coverage)) {
    let Some(coverage) = state.books.coverage.get_mut(&id) else {
        return;
    };
    let posted = coverage.closed_uptime();
    change(coverage);
    let revised = coverage.closed_uptime().filter(|uptime| Some(*uptime) != posted);
    if let Some((uptime, open)) = revised.zip(state.books.month())
        && let Some(month) = state.reservation_month(id, Month(open.0.saturating_sub(1)), uptime)
    {
        state.books.post(Record::Lease(month));
    }
}

/// Runs after the other folds, so it sees nodes and leases as the event left them.
pub(super) fn fold(state: &mut State, record: &EventRecord) {
    let at = record.at;
    for (key, posted) in &state.books.unconfirmed.clone() {
        let is_credited = matches!(record.event, Event::NodeUnreachable { node, .. } if node == key.0);
        if is_credited || at.0.abs_diff(posted.until.0) >= state.detection_ms() {
            state.books.unconfirmed.remove(key);
        }
    }
    match &record.event {
        Event::ReservationEnded { reservation, .. } => drop(state.books.coverage.remove(reservation)),
        _ if state.reservations.is_empty() => {}
        Event::ReservationMade(made) => count(state, made.reservation, at),
        Event::ReservationMoved { reservation, .. } => count(state, *reservation, at),
        // The log had a gap: nothing was committed between `since` and now.
        Event::SilenceEnded { since } => {
            change_all(state, |coverage| coverage.skip(*since, at));
            // A long node lease outlasts a short loss of quorum.
            if state.cluster.level >= RESILIENCE && at.since(*since).0 <= state.lease_timing().ttl_ms() {
                change_idle(state, None, |coverage, gpus| coverage.excuse_skipped(gpus, at));
            }
        }
        Event::FieldsSet(set) if let Some(last_contact) = set.fields.last_heard => {
            let fault = state.failed_at(last_contact, at);
            change_all(state, |coverage| coverage.backdate(at, fault));
        }
        Event::FieldsSet(set) if set.fields.host.is_some() || set.fields.reconnected.is_some() => {
            state.count_reserved(at)
        }
        Event::MachineLevelRaised { .. }
        | Event::NodeRegistered { .. }
        | Event::NodeUnreachable { .. }
        | Event::NodeReturned { .. }
        | Event::NodeCordoned { .. }
        | Event::NodeQuieted { .. }
        | Event::NodeRemoved { .. }
        | Event::DeviceGraded { .. } => state.count_reserved(at),
        Event::StartAccepted { lease, .. }
        | Event::AllocationExited { lease, .. }
        | Event::LeaseMigrating { lease, .. }
        | Event::LeaseEnding { lease, .. }
        | Event::PlacementDeferred { lease, .. }
        | Event::PlacementCommitted { lease, .. }
            if let Some(id) = state.claim_of(*lease) =>
        {
            count(state, id, at)
        }
        Event::LeaseCharged(line)
            if line.meter.as_str() == REPORTED_TIME
                && let Some(id) = state.claim_of(line.lease) =>
        {
            let placement = state.leases.get(&line.lease).and_then(|lease| lease.placement.as_ref());
            let (gpus, ran) = (u64::from(placement.map_or(0, Placement::devices)), meter::charged(line));
            revise(state, id, |coverage| coverage.prove(gpus, line.from, ran, at));
        }
        _ => {}
    }
}

impl State {
    /// Counts the available GPUs of every reservation.
    pub(in super::super) fn count_reserved(&mut self, at: Timestamp) {
        self.reservations.clone().keys().for_each(|id| count(self, *id, at));
    }
}

fn count(state: &mut State, id: ReservationId, at: Timestamp) {
    if let Some(reserved) = state
        .reservations
        .get(&id)
        .filter(|_| state.cluster.level >= ACCOUNTING)
    {
        let known = state.books.coverage.get(&id).copied();
        let mut coverage = known.unwrap_or_else(|| Coverage::new(reserved, at));
        coverage.set(
            u32::try_from(state.available_to(reserved).len()).unwrap_or(u32::MAX),
            at,
        );
        state.books.coverage.insert(id, coverage);
    }
}

fn change_all(state: &mut State, change: impl Fn(&mut Coverage)) {
    for id in state.reservations.keys() {
        state.books.coverage.get_mut(id).into_iter().for_each(&change);
    }
}
