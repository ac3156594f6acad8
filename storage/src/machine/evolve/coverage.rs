//! Folds the availability of reserved GPUs.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_proto::billing::ledger::{REPORTED_TIME, Record, Subject};
use holdfast_proto::billing::month::Month;
use holdfast_proto::event::{Event, EventRecord};
use holdfast_proto::id::{NodeId, ReservationId};
use holdfast_proto::limits::NODE_QUIET_MS_MAX;
use holdfast_proto::node::NodeStatus;
use holdfast_proto::silence::SILENCE_MS_MIN;
use holdfast_proto::tariff::ChargeLine;
use holdfast_proto::time::{Span, Timestamp};
use holdfast_proto::version::{ACCOUNTING, RELEASE_0_4, RESILIENCE};

use super::super::billing::coverage::{Coverage, Gap};
use super::super::billing::review::metered_at;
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
        Event::MonthClosed { month, .. } => {
            let end = state.books.month_end(*month);
            for id in state.reservations.clone().keys() {
                state.note_posted(*id, metered_at(end, record.at), None);
            }
            (end, None)
        }
        Event::ReservationCharged(charge) => {
            state.note_posted(charge.reservation, record.at, Some(charge));
            (record.at, Some(Subject::Reservation(charge.reservation)))
        }
        _ => return,
    };
    let ended = state
        .reservation_months(end)
        .filter(|month| only.is_none_or(|only| only == month.item.subject));
    for month in ended.collect::<Vec<_>>() {
        state.books.post(Record::Lease(month));
    }
    if only.is_none() {
        change_all(state, |coverage| coverage.open_month(end));
    }
}

/// Excludes an announced restart from downtime if it ended on time and without a reboot. Must run before the event
/// updates the node.
pub(super) fn excuse_restart(state: &mut State, record: &EventRecord) {
    settle_gaps(state, record);
    if state.cluster.level < RESILIENCE || state.reservations.is_empty() {
        return;
    }
    let returned = match &record.event {
        Event::NodeRegistered { node, .. } if !reports_reboot(state, &record.event, *node) => Some(*node),
        event => event.reconnected(),
    };
    let (Some(node), at) = (returned, record.at) else {
        return;
    };
    // Nodes without workloads announce no downtime, so they have lost only the time without a quorum.
    if state.is_stopping(node) && state.is_quorum_stopping() {
        excuse_gaps(state, at);
    }
    let quiet = state.nodes.get(&node).and_then(|node| node.quiet_until);
    if let Some(until) = quiet.filter(|until| at <= *until) {
        let from = Timestamp(until.0.saturating_sub(NODE_QUIET_MS_MAX));
        state.change_node(node, |node| node.quiet_until = None);
        state.count_reserved(at);
        for ((_, id), gpus) in idle_gpus(state).into_iter().filter(|((on, _), _)| *on == node) {
            revise(state, id, |coverage| coverage.excuse(gpus, from, at));
        }
    }
}

/// Whether `event`, which is not applied yet, registers the node `of` with a new boot ID.
fn reports_reboot(state: &State, event: &Event, of: NodeId) -> bool {
    let last_boot = || Some(state.nodes.get(&of)?.boot?.boot);
    matches!(event, Event::NodeRegistered { node, boot, .. } if *node == of && last_boot() != Some(boot.boot))
}

/// Counts the available idle GPUs of each reservation on each node. Busy GPUs are settled from run time reports.
fn idle_gpus(state: &State) -> BTreeMap<(NodeId, ReservationId), u64> {
    let mut counts = BTreeMap::new();
    for (id, reserved) in &state.reservations {
        let mut idle = state.available_to(reserved);
        for placement in state.claimants(*id).flat_map(|lease| &lease.placement) {
            for member in placement.members.iter().filter(|member| member.may_run()) {
                idle.retain(|device| !member.allocation.devices.contains(device));
            }
        }
        for slot in idle.iter().filter_map(|device| state.devices.get(device)) {
            *counts.entry((slot.node, *id)).or_default() += 1;
        }
    }
    counts
}

/// Records the idle GPUs during a loss of quorum. Those of a node with announced downtime are already unavailable, so
/// no GPU is excused twice.
fn open_gaps(state: &mut State, from: Timestamp, until: Timestamp) {
    for (key, gpus) in idle_gpus(state) {
        let gap = Gap {
            from,
            until,
            gpus,
            is_excused: false,
        };
        state.books.gaps.insert(key, gap);
    }
    // A long node lease outlasts a short loss of quorum.
    if until.since(from).0 <= state.lease_timing().ttl_ms() {
        excuse_gaps(state, until);
    }
}

/// Excuses the loss of quorum that just ended, unless it exceeded the maximum announced downtime.
fn excuse_gaps(state: &mut State, at: Timestamp) {
    for (&(node, id), &gap) in &state.books.gaps.clone() {
        let is_on_time = at.since(gap.until).0 < SILENCE_MS_MIN && at.since(gap.from).0 <= NODE_QUIET_MS_MAX;
        if is_on_time && !gap.is_excused && state.status_of(node) == NodeStatus::Ready {
            revise(state, id, |coverage| coverage.excuse(gap.gpus, gap.from, gap.until));
            state.books.gaps.insert(
                (node, id),
                Gap {
                    is_excused: true,
                    ..gap
                },
            );
        }
    }
}

/// Counts the gap of a node that rebooted as downtime, and drops old gaps.
fn settle_gaps(state: &mut State, record: &EventRecord) {
    for (&(node, id), &gap) in &state.books.gaps.clone() {
        // By then, a node that has not returned is marked unreachable, which starts an outage of its own.
        let is_old = record.at.0.abs_diff(gap.until.0) >= 2 * state.detection_ms();
        if is_old || reports_reboot(state, &record.event, node) {
            state.books.gaps.remove(&(node, id));
            if gap.is_excused && !is_old {
                revise(state, id, |coverage| coverage.revoke_excuse(gap));
            }
        }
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
    if let Event::SilenceEnded { since } = record.event {
        state.note_log_gap(since, at);
    }
    state.drop_confirmed(at);
    match &record.event {
        Event::ReservationEnded { reservation, .. } if state.cluster.level >= ACCOUNTING => {
            state.books.coverage.remove(reservation);
            state.note_billed(*reservation, &BTreeSet::new(), at);
        }
        Event::FieldsSet(set) if let Some((node, last_contact)) = set.node().zip(set.fields.last_heard) => {
            state.backdate_reserved(node, last_contact, at);
        }
        _ if state.reservations.is_empty() => {}
        Event::ReservationMade(made) => count(state, made.reservation, at),
        Event::ReservationMoved { reservation, .. } => count(state, *reservation, at),
        // The log had a gap: nothing was committed between `since` and now.
        Event::SilenceEnded { since } => {
            change_all(state, |coverage| coverage.skip(*since, at));
            state.count_reserved(at);
            if state.cluster.level >= RESILIENCE {
                open_gaps(state, *since, at);
            }
        }
        Event::FieldsSet(set) if set.fields.host.is_some() || set.fields.reconnected.is_some() => {
            state.count_reserved(at)
        }
        Event::FieldsSet(set) if set.fields.guest.is_some() || set.fields.suspended.is_some() => {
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
            let parts = reported_time(state, id, line);
            revise(state, id, |coverage| {
                for (gpus, ran) in parts {
                    coverage.prove(gpus, line.from, ran, at);
                }
            });
        }
        _ => {}
    }
}

/// Returns the GPU counts and durations that a line of reported time shows to have been available. The line covers the
/// gaps of all of a gang's nodes, but each node was unbilled only during its own.
fn reported_time(state: &State, id: ReservationId, line: &ChargeLine) -> Vec<(u64, Span)> {
    let placement = state.leases.get(&line.lease).and_then(|lease| lease.placement.as_ref());
    let ran = meter::charged(line);
    let Some(gang) = placement.filter(|one| one.members.len() > 1 && state.cluster.level >= RESILIENCE) else {
        return vec![(placement.map_or(0, Placement::devices).into(), ran)];
    };
    let (tab, billed) = (
        state.books.attempts.get(&(line.lease, line.epoch)),
        state.books.unconfirmed.get(&id),
    );
    let parts = gang.members.iter().map(|member| {
        let node = member.allocation.node;
        let billed_since = billed.and_then(|billed| billed.unchanged_since(node));
        let limit = match tab.and_then(|tab| tab.ranks.get(&node)) {
            Some(rank) => rank.own.unfrozen,
            // The last exit has removed the attempt's record: its gaps were all reported, or it was abandoned.
            None if billed_since.is_some_and(|since| since <= line.from) => Span(0),
            None => ran,
        };
        (member.allocation.devices.len() as u64, ran.min(limit))
    });
    parts.collect()
}

impl State {
    /// Counts the available GPUs of every reservation.
    pub(in super::super) fn count_reserved(&mut self, at: Timestamp) {
        self.reservations.clone().keys().for_each(|id| count(self, *id, at));
    }
}

/// Updates which of a reservation's GPUs are available, and therefore billed, from `at` on.
fn count(state: &mut State, id: ReservationId, at: Timestamp) {
    state.continue_unreported_outage(id, at);
    if let Some(reserved) = state
        .reservations
        .get(&id)
        .filter(|_| state.cluster.level >= ACCOUNTING)
    {
        let known = state.books.coverage.get(&id).copied();
        let mut coverage = known.unwrap_or_else(|| Coverage::new(reserved, at));
        let available = state.available_to(reserved);
        if state.cluster.level >= RELEASE_0_4 {
            match state.awaits_gpus(&reserved.made) {
                true => coverage.pause(at),
                false => coverage.resume(reserved.made.window.until, at),
            }
        }
        // A suspension is billed, or withholding a payment would release a tenant from its commitment.
        let billed = u32::try_from(available.len()).ok().filter(|_| !state.is_suspended(id));
        coverage.set(billed.unwrap_or(u32::MAX), at);
        state.books.coverage.insert(id, coverage);
        // After a move, a lease may still hold GPUs on the old node. They count only in place of missing reserved ones.
        let made = &reserved.made;
        let own: BTreeSet<_> = made
            .allocations
            .iter()
            .flat_map(|part| &part.devices)
            .copied()
            .collect();
        let ordered = available.intersection(&own).chain(available.difference(&own));
        let billed = ordered.take(made.request.devices_min as usize).copied().collect();
        state.note_billed(id, &billed, at);
    }
}

fn change_all(state: &mut State, change: impl Fn(&mut Coverage)) {
    for id in state.reservations.keys() {
        state.books.coverage.get_mut(id).into_iter().for_each(&change);
    }
}
