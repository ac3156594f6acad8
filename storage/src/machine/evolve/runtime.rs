//! Folds attempts' starts, stops, gaps and reports. It runs after the lease is updated, so it sees the event's effect.

use std::sync::Arc;

use holdfast_proto::billing::ledger::{Entry, Kind, MINIMUM_TIME, REPORTED_TIME};
use holdfast_proto::billing::runtime::RankReport;
use holdfast_proto::event::{Event, EventRecord};
use holdfast_proto::fields::{Entity, FieldsSet};
use holdfast_proto::id::{Epoch, LeaseId, NodeId};
use holdfast_proto::lease::LeaseStatus;
use holdfast_proto::node::NodeStatus;
use holdfast_proto::placement::Exit;
use holdfast_proto::silence::SILENCE_MS_MIN;
use holdfast_proto::tariff::{ChargeLine, affordable};
use holdfast_proto::time::{Span, Timestamp};
use holdfast_proto::version::{ACCOUNTING, RELEASE_0_4, RESILIENCE};
use holdfast_proto::volume::VolumeKind;

use super::super::billing::runtime::AttemptTab;
use super::super::meter;
use super::super::state::{Member, Run, State};

type Key = (LeaseId, Epoch);

pub(super) fn fold(state: &mut State, record: &EventRecord) {
    if state.cluster.level < ACCOUNTING {
        return;
    }
    let at = record.at;
    match &record.event {
        Event::MachineLevelRaised { level: ACCOUNTING } => adopt_running(state),
        Event::StartAccepted { lease, epoch, .. } => {
            if let Some(placement) = state.leases.get(lease).and_then(|lease| lease.placement.as_ref()) {
                state
                    .books
                    .attempts
                    .insert((*lease, *epoch), Arc::new(AttemptTab::new(placement, at)));
            }
            track_gap(state, (*lease, *epoch), at);
            if awaits_restart(state, (*lease, *epoch)) {
                excuse_start(state, (*lease, *epoch));
            }
        }
        Event::AllocationStarted { lease, epoch, node, .. } => {
            change(state, (*lease, *epoch), |tab| started(tab, *node, at));
        }
        Event::LeaseActivated { lease, epoch, .. } => activated(state, (*lease, *epoch), at),
        Event::LeaseThawed { lease, .. } => pause_for_restarts(state, *lease, at),
        Event::LeaseRepriced {
            lease,
            micros_per_hour,
            from,
        } => {
            change(state, current(state, *lease), |tab| {
                tab.micros_per_hour = *micros_per_hour
            });
            pause_for_restarts(state, *lease, *from);
        }
        Event::LeaseCharged(line) => charged(state, line),
        Event::AttemptEnded { lease, epoch, .. } => {
            let faulted = has_fault(state, *lease, at);
            change(state, (*lease, *epoch), |tab| {
                tab.stopped.get_or_insert(at);
                tab.faulted |= faulted;
            });
        }
        Event::LeaseEnding { lease, .. } => change(state, current(state, *lease), |tab| {
            tab.stopped.get_or_insert(at);
        }),
        Event::AllocationExited {
            lease,
            epoch,
            node,
            exit,
            ..
        } => exited(state, (*lease, *epoch), *node, exit, at),
        Event::AllocationEnded { lease, epoch, node } => abandoned(state, (*lease, *epoch), *node),
        Event::CheckpointCommitted { lease, .. } => saved(state, *lease, at, at),
        Event::FieldsSet(set) => fields_set(state, set, record),
        Event::LedgerPosted(entry) if let Some(lease) = entry.item.lease() => credited(state, lease, entry),
        _ => fold_gap(state, record),
    }
}

/// Leaves a gang's wait for an unreachable node unbilled, even if its ranks froze later or not at all. Must run before
/// the outage is ended.
pub(super) fn end_wait(state: &mut State, record: &EventRecord) {
    let found = match &record.event {
        _ if state.cluster.level < RESILIENCE => None,
        Event::LeaseThawed { lease, .. } => state.leases.get(lease),
        Event::LeaseEnding { lease, .. } => state
            .leases
            .get(lease)
            .filter(|lease| lease.status == LeaseStatus::Frozen),
        _ => None,
    };
    let Some(lease) = found.filter(|lease| !lease.runs_when_isolated()) else {
        return;
    };
    let has_run = lease.placement.as_ref().is_some_and(|placement| placement.activated);
    let (key, down_since) = ((lease.id(), lease.epoch), state.books.tab(lease.id()).down_since);
    change(state, key, |tab| {
        if has_run
            && tab.ranks.len() > 1
            && tab.stopped.is_none()
            && let Some(since) = down_since.or(tab.gap)
        {
            tab.count_wait(record.at.since(since));
        }
    });
}

/// Folds the start and end of metering gaps: announced restarts (`NodeQuieted`), unreachable nodes, and gaps in the log
/// (`SilenceEnded`).
fn fold_gap(state: &mut State, record: &EventRecord) {
    match &record.event {
        Event::NodeQuieted { node, .. } | Event::NodeUnreachable { node, .. } => {
            for key in running_on(state, *node) {
                let lease = state.leases.get(&key.0);
                let is_starting = lease.is_some_and(|lease| lease.status == LeaseStatus::Starting);
                let paused = lease.and_then(|lease| lease.meter.open?.suspended);
                change(state, key, |tab| {
                    tab.gap = paused.or(Some(record.at));
                    tab.faulted |= is_starting && tab.ranks.len() > 1;
                });
                track_gap(state, key, record.at);
                pause_for_restarts(state, key.0, record.at);
            }
        }
        Event::NodeRegistered { node, .. } => {
            // A daemon that had no workloads when it began to stop has announced no downtime.
            for key in running_on(state, *node) {
                excuse_start(state, key);
            }
            request_reports(state, *node, record.at);
            if state.cluster.level >= RELEASE_0_4 {
                for (lease, _) in running_on(state, *node) {
                    pause_for_restarts(state, lease, record.at);
                }
            }
        }
        Event::NodeReturned { node, .. } => request_reports(state, *node, record.at),
        Event::SilenceEnded { since } => {
            for id in state.reservations.clone().keys() {
                state.continue_unreported_outage(*id, *since);
            }
            for key in state.books.attempts.clone().keys() {
                change(state, *key, |tab| {
                    tab.gap = Some(*since);
                    tab.log_gaps.0 += record.at.since(*since).0;
                    tab.open_gaps(|_| true, *since);
                    tab.request_reports();
                });
                track_gap(state, *key, record.at);
            }
        }
        Event::NodeRemoved { node } => {
            for key in state.books.attempts.clone().keys() {
                remove_if(state, *key, |tab| tab.awaits(*node));
            }
        }
        _ => {}
    }
}

/// Makes a starting gang's wait for a restarting node free. Billing starts when the gang is activated.
fn excuse_start(state: &mut State, key: Key) {
    let lease = state.leases.get(&key.0).filter(|lease| lease.epoch == key.1);
    if state.cluster.level >= RESILIENCE && lease.is_some_and(|lease| lease.status == LeaseStatus::Starting) {
        change(state, key, |tab| tab.faulted |= tab.ranks.len() > 1);
    }
}

fn request_reports(state: &mut State, node: NodeId, at: Timestamp) {
    for key in running_on(state, node) {
        track_gap(state, key, at);
        change(state, key, AttemptTab::request_reports);
        // The reports settle the gap, within the tenant's funds.
        state.change_lease(key.0, |lease| {
            lease.meter.open.iter_mut().for_each(|open| open.frozen = None)
        });
    }
}

fn fields_set(state: &mut State, set: &FieldsSet, record: &EventRecord) {
    if let Some(node) = record.event.reconnected() {
        request_reports(state, node, record.at);
    }
    if let Some((node, last_contact)) = set.node().zip(set.fields.last_heard) {
        for key in running_on(state, node) {
            backdate(state, key, node, state.failed_at(last_contact, record.at));
        }
    }
    if let Some(status) = &set.fields.volume_status
        && matches!(&set.entity, Entity::Volume(name) if name.kind == VolumeKind::Workspace)
        && let Some(writer) = status.writer
    {
        // The status is also set without a new snapshot, perhaps after a pause of the meter.
        let key = current(state, writer);
        let before = state.books.attempts.get(&key).map_or(Span(0), |tab| tab.saved);
        saved(state, writer, status.saved, record.at);
        change(state, key, |tab| tab.saved = tab.saved.max(before));
    }
    let Some(lease) = set.lease() else { return };
    if let Some(report) = &set.fields.rank_report {
        reported(state, lease, report, record);
    }
    if set.fields.disk_evictions.is_some() {
        change(state, current(state, lease), |tab| tab.faulted = true);
    }
    let mut checkpoints = set.fields.checkpoints.iter().flat_map(|set| &set.list);
    if let Some(new) = checkpoints.find(|checkpoint| checkpoint.id == record.cursor.index) {
        saved(state, lease, new.taken, record.at);
    }
}

/// Starts tracking the attempts that are running at the upgrade, unless they already have a charge line.
fn adopt_running(state: &mut State) {
    for lease in state.leases.values() {
        if let Some((placement, open)) = lease.placement.as_ref().zip(lease.meter.open)
            && lease.meter.runs()
            && lease.meter.lines.last().is_none_or(|line| line.epoch != open.epoch)
        {
            // Time that was unbilled before the upgrade stays unbilled.
            let (started, billed) = (Some(open.from), open.unpaid);
            let mut tab = AttemptTab {
                started,
                billed,
                saved: billed,
                ..AttemptTab::new(placement, open.from)
            };
            if tab.ranks.len() == 1 && !lease.runs_when_isolated() {
                tab.skip_frozen(open.unpaid);
            }
            state.books.attempts.insert((lease.id(), open.epoch), Arc::new(tab));
        }
    }
}

fn charged(state: &mut State, line: &ChargeLine) {
    // The minimum charge also pays for what an unreachable node reports later.
    let unsettled = state
        .attempts_of(line.lease)
        .next()
        .filter(|_| line.meter.as_str() == MINIMUM_TIME);
    let epoch = unsettled.map_or(line.epoch, |(epoch, _)| epoch);
    change(state, (line.lease, epoch), |tab| {
        tab.billed.0 += meter::charged(line).0;
        if line.meter.as_str() == REPORTED_TIME {
            tab.gaps.settled.0 += meter::charged(line).0;
        }
    });
}

/// Records a credit, so that another kind of credit does not refund the same charge.
fn credited(state: &mut State, id: LeaseId, entry: &Entry) {
    let micros = entry.amount_micros.unsigned_abs();
    match entry.kind {
        _ if state.leases.get(&id).is_none_or(|lease| lease.status.is_ended()) => {}
        Kind::LostWorkCredit => state.books.change_tab(id, |tab| tab.before_month_micros += micros),
        Kind::SlaCredit | Kind::Refund => change(state, current(state, id), |tab| {
            tab.saved = tab
                .saved
                .max(affordable(micros, tab.micros_per_hour).unwrap_or_default());
        }),
        _ => {}
    }
}

fn started(tab: &mut AttemptTab, node: NodeId, at: Timestamp) {
    if let Some(rank) = tab.ranks.get_mut(&node) {
        rank.launch.get_or_insert(at.since(tab.accepted));
    }
    if tab.started.is_none() {
        tab.gaps.before_start = tab.gaps.total(at);
    }
    if tab.started.get_or_insert(at).since(tab.accepted) >= Span(SILENCE_MS_MIN) {
        tab.gap.get_or_insert(tab.accepted);
    }
}

fn activated(state: &mut State, key: Key, at: Timestamp) {
    change(state, key, |tab| {
        if std::mem::take(&mut tab.faulted) {
            tab.end_stall(at);
        }
    });
    track_gap(state, key, at);
    pause_for_restarts(state, key.0, at);
}

fn exited(state: &mut State, key: Key, node: NodeId, exit: &Exit, at: Timestamp) {
    let (vanished, interrupted) = (*exit == Exit::Vanished, state.interruption_is_free(key, exit, at));
    change(state, key, |tab| {
        tab.faulted |= interrupted;
        tab.ranks
            .entry(node)
            .and_modify(|rank| (rank.exited, rank.vanished) = (true, vanished));
    });
    track_gap(state, key, at);
    // A gang that keeps running while partitioned is billed up to the fault, which needs every rank's report.
    let continues = state.leases.get(&key.0).is_some_and(|lease| lease.runs_when_isolated());
    // The report that follows this event divides a reserved gang's gaps among its nodes, which needs the record.
    let is_reserved = state.settles_gaps(key.0);
    remove_if(state, key, |tab| {
        (vanished && !continues) || (tab.is_over() && !(is_reserved && tab.has_unreported_gang_gap(at)))
    });
}

/// Removes the record that a gang's last exit left for its line of reported time. Must run after the coverage fold has
/// read it.
pub(super) fn drop_settled(state: &mut State, record: &EventRecord) {
    if let Event::LeaseCharged(line) = &record.event
        && line.meter.as_str() == REPORTED_TIME
    {
        remove_if(state, (line.lease, line.epoch), AttemptTab::is_over);
    }
}

/// Whether a rank that has not exited is on a node whose daemon is restarting.
fn awaits_restart(state: &State, key: Key) -> bool {
    let mut ranks = state.books.attempts.get(&key).into_iter().flat_map(|tab| &tab.ranks);
    ranks.any(|(node, rank)| !rank.exited && state.is_restarting(*node))
}

/// Records which ranks' nodes are restarting or unreachable.
fn track_gap(state: &mut State, key: Key, at: Timestamp) {
    let ranks = state.books.attempts.get(&key).into_iter().flat_map(|tab| &tab.ranks);
    let running = ranks.filter(|(_, rank)| !rank.exited).map(|(node, _)| *node);
    let down: Vec<_> = running
        .filter(|node| state.is_restarting(*node) || state.status_of(*node) != NodeStatus::Ready)
        .collect();
    change(state, key, |tab| tab.set_down(&down, at));
}

/// Whether a daemon has yet to report on a rank that its predecessor started.
fn awaits_new_daemon(state: &State, (lease, epoch): Key) -> bool {
    let placement = state.leases.get(&lease).and_then(|lease| lease.placement.as_ref());
    let is_awaited = |member: &Member| {
        let node = member.allocation.node;
        let daemon = state.nodes.get(&node).and_then(|node| node.incarnation);
        matches!(member.run, Run::Started(by) if Some(by) != daemon)
            && state.requests_run_time(lease, epoch, node) == Some(true)
    };
    state.cluster.level >= RELEASE_0_4 && placement.is_some_and(|placement| placement.members.iter().any(is_awaited))
}

/// Pauses the meter until a rank's restarted daemon has reported on it: its machine may have rebooted.
fn pause_for_restarts(state: &mut State, lease: LeaseId, at: Timestamp) {
    let key = current(state, lease);
    // A reservation is billed whether or not the workload that claims it has survived.
    if awaits_restart(state, key) || (awaits_new_daemon(state, key) && state.claim_of(lease).is_none()) {
        state.change_lease(lease, |lease| meter::suspend(lease, at));
    }
}

/// Backdates a metering pause to the node's failure, but not into time that is already posted or excluded.
fn backdate(state: &mut State, key: Key, node: NodeId, fault: Timestamp) {
    let tab = state.books.tab(key.0);
    let mut paused = None;
    state.change_lease(key.0, |lease| {
        if let Some(open) = lease.meter.open.as_mut().filter(|open| open.epoch == key.1) {
            let fault = fault
                .max(open.from.plus(open.unpaid).plus(tab.accrued.span))
                .max(tab.up_since);
            open.suspended = open.suspended.map(|since| since.min(fault));
            paused = open.suspended;
        }
    });
    change(state, key, |tab| {
        tab.gap = paused.or(Some(fault));
        tab.open_gaps(|of| of == node, fault);
    });
}

fn reported(state: &mut State, id: LeaseId, report: &RankReport, record: &EventRecord) {
    let key = (id, report.epoch);
    let follows_last_exit = state.books.attempts.get(&key).is_some_and(|tab| tab.is_over());
    change(state, key, |tab| {
        if tab.record_report(report, record.at) {
            tab.settle_ranks(record.at);
        }
    });
    let is_complete = state.books.attempts.get(&key).is_some_and(|tab| !tab.awaits_report());
    if is_complete && !awaits_restart(state, key) {
        let until = state.pause_end(id, record.at);
        state.change_lease(id, |lease| {
            if lease.status == LeaseStatus::Active && lease.epoch == report.epoch {
                meter::resume(lease, until, record.cursor);
            }
        });
    }
    let found = state.leases.get(&id).zip(state.books.attempts.get(&key));
    let billed = found.map_or(Span(0), |(lease, tab)| tab.billed_by(lease, report.epoch, record.at));
    remove_if(state, key, |tab| {
        // A reserved lease's rate is zero, so no limit can withhold the line for the time that it ran.
        let awaits_line = follows_last_exit && tab.ran_in_gaps(billed, record.at) > Span(0);
        report.time.is_none() || (tab.is_over() && !awaits_line)
    });
}

/// Stops waiting for a rank on a lost node. Only a rank that keeps running while partitioned has further run time to
/// report.
fn abandoned(state: &mut State, key: Key, node: NodeId) {
    if state.books.attempts.get(&key).is_some_and(|tab| tab.awaits(node)) {
        change(state, key, AttemptTab::request_reports);
        let continues = state.leases.get(&key.0).is_some_and(|lease| lease.runs_when_isolated());
        remove_if(state, key, |_| !continues);
    }
}

/// Records a checkpoint that covers progress up to `taken`.
fn saved(state: &mut State, id: LeaseId, taken: Timestamp, at: Timestamp) {
    if let Some(lease) = state.leases.get(&id).cloned() {
        change(state, (id, lease.epoch), |tab| {
            let metered_until = lease.meter.open.map(|open| open.suspended.unwrap_or(at));
            let metered_until = metered_until.or(lease.meter.lines.last().map(|line| line.until));
            let since = metered_until.unwrap_or(at).since(taken);
            tab.saved = Span(tab.billed_by(&lease, lease.epoch, at).0.saturating_sub(since.0));
        });
    }
}

/// Whether a node or a GPU of a lease's placement has failed.
fn has_fault(state: &State, lease: LeaseId, at: Timestamp) -> bool {
    let has_failed = |member: &Member| {
        let mut slots = member
            .allocation
            .devices
            .iter()
            .filter_map(|device| state.devices.get(device));
        matches!(member.run, Run::Exited(Exit::LaunchFailed(_)))
            || slots.any(|slot| slot.grade.ends_work())
            || (state.status_of(member.allocation.node) != NodeStatus::Ready
                && !state.leases.get(&lease).is_some_and(|lease| lease.runs_when_isolated()))
    };
    state.leases.get(&lease).is_some_and(|lease| {
        let mut members = lease.placement.iter().flat_map(|placement| &placement.members);
        members.any(has_failed) || state.gpu_to_blame(lease, at).is_some()
    })
}

fn current(state: &State, lease: LeaseId) -> Key {
    (lease, state.leases.get(&lease).map_or(Epoch(0), |lease| lease.epoch))
}

fn running_on(state: &State, node: NodeId) -> Vec<Key> {
    let attempts = |lease| {
        state
            .attempts_of(lease)
            .filter(|(_, tab)| tab.awaits(node))
            .map(move |(epoch, _)| (lease, epoch))
    };
    state.leases_on(node).into_iter().flat_map(attempts).collect()
}

fn change(state: &mut State, key: Key, change: impl FnOnce(&mut AttemptTab)) {
    if let Some(tab) = state.books.attempts.get_mut(&key) {
        change(Arc::make_mut(tab));
    }
}

fn remove_if(state: &mut State, key: Key, is_settled: impl FnOnce(&AttemptTab) -> bool) {
    if state.books.attempts.get(&key).is_some_and(|tab| is_settled(tab)) {
        state.books.attempts.remove(&key);
    }
}
