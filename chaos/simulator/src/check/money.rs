//! Checks that a tenant pays for the time that its processes ran, and that a prepaid tenant is never overdrawn.
//!
//! [`super::ledger`] verifies charges against events. This checker compares them with actual execution, measured on the
//! simulator's global clock.
//!
//! After a planned daemon restart or a quorum loss, a lease's billing pauses until each of its nodes reports how long
//! its rank ran. This is the run time report.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_executor::assignment::RunKey;
use holdfast_proto::billing::ledger::{DEVICE_TIME, Kind, MINIMUM_TIME, REPORTED_TIME};
use holdfast_proto::condition;
use holdfast_proto::event::{Event, EventRecord, LeaseRequested};
use holdfast_proto::id::{Attempt, Epoch, LeaseId, NodeId, TenantId};
use holdfast_proto::lease::{EndReason, Isolation};
use holdfast_proto::placement::Exit;
use holdfast_proto::tariff::ChargeLine;
use holdfast_proto::version::{ACCOUNTING, RESILIENCE};

use super::{Checker, Observation};

/// The tenant whose credit limit is zero throughout.
pub(crate) const PREPAID: &str = "prepaid";

/// Tolerance: intervals under a second are not charged separately, and a freeze is not instantaneous.
const SLACK_MS: u64 = 1_600;
/// Failure detection delay, during which a workload may be billed although it has ended.
const DETECTION_DELAY_MS: u64 = 5_000;
/// If a workload stays frozen through an outage and crashes within this time after it, the platform is at fault.
const ATTRIBUTION_MS: u64 = 30_000;

/// The actual execution of one rank, in true time.
#[derive(Debug, Default)]
struct Rank {
    /// 0 until it starts.
    started_ms: u64,
    /// When it last started or stopped executing.
    changed_ms: u64,
    ran_ms: u64,
    is_frozen: bool,
    exited: bool,
}

/// One attempt: how its ranks executed, and what the log recorded and billed.
#[derive(Debug, Default)]
struct Run {
    ranks: BTreeMap<NodeId, Rank>,
    /// Log times at which the start was accepted and first reported.
    accepted_ms: u64,
    started_ms: Option<u64>,
    /// Log time of the stop request.
    stopped_ms: Option<u64>,
    last_report_ms: u64,
    /// Log time of its last checkpoint.
    committed_ms: u64,
    billed_ms: u64,
    /// Billed time as of the last charge based on node reports.
    reported_ms: u64,
    /// Time from the end of a daemon restart to the last run time report. The lease's reservation pays for it, so it is
    /// on no charge line.
    reserved_ms: u64,
    /// Time that was billed after a node failed, and refunded through the reservation when the failure was detected.
    /// It is billed again if the node reports that the workload ran, so `billed_ms` may count it twice.
    refunded_ms: u64,
    /// Log time up to which metered time has been posted, by a charge line or by the ledger entry at a month's end.
    metered_ms: u64,
    /// A platform failure affected the attempt, so part of it may be free.
    faulted: bool,
    /// Log time of the first failure or outage that may have affected it.
    disturbed_ms: Option<u64>,
    /// The attempt is a gang's, and was accepted during an announced restart of one of its nodes.
    accepted_in_restart: bool,
    /// Log time at which all ranks had reported their start.
    activated_ms: Option<u64>,
    partitioned: bool,
    /// The attempt's rate is zero, as on reserved GPUs, so its grace period produces no charge.
    is_unpriced: bool,
    /// The attempt's currently unreachable nodes.
    unreachable: BTreeSet<NodeId>,
    freezes: u64,
    /// Log time at which the latest partition or loss of quorum ended.
    reconnected_ms: Option<u64>,
}

impl Run {
    fn record_exit(&mut self, node: NodeId, exit: &Exit, at_ms: u64, waits_for_node: Option<bool>) {
        self.ranks.entry(node).or_default().exited = true;
        self.last_report_ms = at_ms;
        let interrupted = !self.unreachable.is_empty()
            || self
                .reconnected_ms
                .is_some_and(|end_ms| at_ms <= end_ms + ATTRIBUTION_MS);
        let crashed = self.stopped_ms.is_none() && !exit.is_success();
        // `Vanished` means that the machine rebooted or the processes disappeared.
        self.faulted |= matches!(exit, Exit::Vanished | Exit::LaunchFailed(_))
            || (crashed && interrupted && waits_for_node.unwrap_or(self.ranks.len() > 1));
    }

    /// Returns how long the other ranks executed after one rank froze and never thawed. They were blocked on that rank,
    /// as during any freeze.
    fn last_wait_ms(&self) -> u64 {
        let last_ms = self.ranks.values().map(|rank| rank.changed_ms).max().unwrap_or(0);
        let frozen = self.ranks.values().filter(|rank| rank.is_frozen);
        frozen.map(|rank| last_ms - rank.changed_ms).max().unwrap_or(0)
    }

    fn is_starting_gang(&self) -> bool {
        self.ranks.len() > 1 && self.ranks.values().any(|rank| rank.started_ms == 0)
    }
}

#[derive(Debug, Default)]
pub(crate) struct Money {
    /// The cluster version.
    level: u32,
    leases: BTreeMap<LeaseId, LeaseRequested>,
    nodes: BTreeMap<LeaseId, Vec<NodeId>>,
    runs: BTreeMap<RunKey, Run>,
    /// Whether a lease stays frozen through an interruption, if its request says so. By default only gangs do.
    waits_for_node: BTreeMap<LeaseId, bool>,
    /// Tenants whose spending limits may have truncated a charge.
    limited: BTreeSet<TenantId>,
    /// Leases that were stopped by their cap, a budget or a lack of funds.
    capped: BTreeSet<LeaseId>,
    /// What each lease has been charged, and a millisecond at its last rate.
    charged: BTreeMap<LeaseId, (u64, u64)>,
    /// Nodes whose measurements are wrong or gone.
    unreliable: BTreeSet<NodeId>,
    /// Nodes in an announced restart.
    restarting: BTreeSet<NodeId>,
    /// Leases that claim a reservation.
    reserved: BTreeSet<LeaseId>,
    /// Their attempts that an announced restart has paused, each with the nodes that have yet to report.
    paused: BTreeMap<RunKey, BTreeSet<NodeId>>,
    /// Log time of the previous event.
    replayed_ms: u64,
    prepaid_micros: i128,
}

impl Money {
    fn latest_run(&mut self, lease: LeaseId, epoch: Epoch) -> Option<&mut Run> {
        let key = |attempt| RunKey {
            lease,
            epoch,
            attempt: Attempt(attempt),
        };
        self.runs
            .range_mut(key(0)..=key(u32::MAX))
            .next_back()
            .map(|(_, run)| run)
    }

    fn accept(&mut self, key: RunKey, accepted_ms: u64) {
        let nodes = self.nodes.get(&key.lease).into_iter().flatten();
        let ranks: BTreeMap<_, _> = nodes.map(|node| (*node, Rank::default())).collect();
        let is_restarting = ranks.keys().any(|node| self.restarting.contains(node));
        let accepted_in_restart = self.level >= RESILIENCE && ranks.len() > 1 && is_restarting;
        self.runs.insert(
            key,
            Run {
                ranks,
                accepted_ms,
                faulted: accepted_in_restart,
                disturbed_ms: is_restarting.then_some(accepted_ms),
                accepted_in_restart,
                ..Run::default()
            },
        );
    }

    fn charge(&mut self, line: &ChargeLine) -> Result<(), String> {
        let charged = self.charged.entry(line.lease).or_default();
        *charged = (charged.0 + line.amount_micros, line.micros_per_hour.div_ceil(3_600_000));
        let grace_ms = self.leases.get(&line.lease).map_or(0, |lease| lease.terms.grace.0);
        if let Some(run) = self
            .latest_run(line.lease, line.epoch)
            .filter(|_| line.meter.as_str() != MINIMUM_TIME)
        {
            run.billed_ms += line.until.since(line.from).0 - line.unpaid.0;
            // A grace period that is reported late is billed as reported time too.
            let is_run_time = line.meter.as_str() == REPORTED_TIME && line.until.since(line.from).0 > grace_ms;
            if is_run_time && run.accepted_in_restart && run.activated_ms.is_none() {
                return Err(format!("{} is billed for waiting for a restarting node", line.lease));
            }
            run.is_unpriced = line.micros_per_hour == 0;
            if line.meter.as_str() != DEVICE_TIME {
                run.reported_ms = run.billed_ms;
            } else {
                run.metered_ms = line.until.0;
            }
        }
        if self
            .leases
            .get(&line.lease)
            .is_some_and(|lease| lease.tenant.as_str() == PREPAID)
        {
            self.prepaid_micros -= i128::from(line.amount_micros);
            // Allow for rounding: stop times have millisecond resolution.
            if self.prepaid_micros < -10 {
                return Err(format!(
                    "{} overdraws a prepaid account by {}",
                    line.lease, -self.prepaid_micros
                ));
            }
        }
        Ok(())
    }

    /// Tracks leases that claim a reservation. Adds to `reserved_ms` while their billing awaits run time reports.
    fn replay_pause(&mut self, record: &EventRecord) {
        let until = match record.event {
            // A quorum outage lasted from `since` until this event, and does not count.
            Event::SilenceEnded { since } => since,
            _ => record.at,
        };
        let elapsed_ms = until
            .0
            .saturating_sub(std::mem::replace(&mut self.replayed_ms, record.at.0));
        for (key, unreported) in &self.paused {
            if let Some(run) = self.runs.get_mut(key)
                && run.stopped_ms.is_none()
                && run.unreachable.is_empty()
                && !unreported.is_empty()
                && !run.ranks.keys().any(|node| self.restarting.contains(node))
            {
                run.reserved_ms += elapsed_ms;
            }
        }
        match &record.event {
            Event::LeaseConditioned { lease, conditions } if condition::claimed(conditions).is_some() => {
                self.reserved.insert(*lease);
            }
            Event::NodeRegistered { node, .. } => self.await_reports(*node),
            event if let Some(node) = event.reconnected() => self.await_reports(node),
            Event::FieldsSet(set) if let Some((node, last_contact)) = set.node().zip(set.fields.last_heard) => {
                self.record_refund(node, last_contact.0.max(record.at.0.saturating_sub(DETECTION_DELAY_MS)));
            }
            Event::LedgerPosted(entry) if entry.kind == Kind::Gpu => {
                let latest_run = self
                    .runs
                    .iter_mut()
                    .rfind(|(key, _)| Some(key.lease) == entry.item.lease());
                latest_run
                    .into_iter()
                    .for_each(|(_, run)| run.metered_ms = entry.until.0);
            }
            Event::LeaseThawed { lease, .. } => self.paused.retain(|key, _| key.lease != *lease),
            Event::FieldsSet(set) if let Some(report) = &set.fields.rank_report => {
                for (_, unreported) in self.paused.iter_mut().filter(|(key, _)| Some(key.lease) == set.lease()) {
                    unreported.remove(&report.node);
                }
            }
            _ => {}
        }
    }

    /// Adds the time already billed past `failed_ms` to `refunded_ms`, for each reserved attempt on the failed node.
    fn record_refund(&mut self, node: NodeId, failed_ms: u64) {
        for (key, run) in &mut self.runs {
            if self.reserved.contains(&key.lease) && run.ranks.contains_key(&node) {
                run.refunded_ms += std::mem::take(&mut run.metered_ms).saturating_sub(failed_ms);
            }
        }
    }

    fn await_reports(&mut self, returned: NodeId) {
        if self.level >= RESILIENCE && self.restarting.contains(&returned) {
            for (key, run) in &self.runs {
                if run.activated_ms.is_some() && self.reserved.contains(&key.lease) && run.ranks.contains_key(&returned)
                {
                    self.paused.insert(*key, run.ranks.keys().copied().collect());
                }
            }
        }
    }

    fn replay(&mut self, record: &EventRecord) -> Result<(), String> {
        self.replay_pause(record);
        let at_ms = record.at.0;
        // With `Isolation::Keep`, a workload keeps running when its node is partitioned, instead of being fenced.
        let has_keep_policy = record
            .event
            .lease()
            .and_then(|lease| self.leases.get(&lease))
            .is_some_and(|lease| lease.terms.isolation == Isolation::Keep);
        match &record.event {
            Event::MachineLevelRaised { level } => self.level = *level,
            Event::LeaseRequested(requested) => drop(self.leases.insert(requested.lease, (**requested).clone())),
            Event::AccountSet { tenant, account } if account.is_limited() => drop(self.limited.insert(tenant.clone())),
            Event::LedgerPosted(entry) if entry.item.tenant.as_str() == PREPAID && entry.kind != Kind::Gpu => {
                self.prepaid_micros -= i128::from(entry.amount_micros.min(0));
            }
            Event::LeaseCharged(line) => return self.charge(line),
            &Event::StartAccepted { lease, epoch, attempt } if self.level >= ACCOUNTING => {
                self.accept(RunKey { lease, epoch, attempt }, at_ms);
            }
            Event::PlacementCommitted { lease, allocations, .. } => {
                self.nodes
                    .insert(*lease, allocations.iter().map(|part| part.node).collect());
            }
            Event::AllocationStarted { lease, epoch, .. } if let Some(run) = self.latest_run(*lease, *epoch) => {
                run.started_ms.get_or_insert(at_ms);
            }
            Event::CheckpointCommitted { lease, fence, .. } if let Some(run) = self.latest_run(*lease, fence.epoch) => {
                run.committed_ms = at_ms;
            }
            Event::AllocationExited {
                lease,
                epoch,
                node,
                exit,
                ..
            } => {
                let waits_for_node = has_keep_policy
                    .then_some(false)
                    .or(self.waits_for_node.get(lease).copied());
                if let Some(run) = self.latest_run(*lease, *epoch) {
                    run.record_exit(*node, exit, at_ms, waits_for_node);
                }
            }
            Event::AllocationEnded { lease, epoch, node } if let Some(run) = self.latest_run(*lease, *epoch) => {
                run.faulted |= !has_keep_policy && !run.ranks.get(node).is_some_and(|rank| rank.exited);
            }
            Event::FieldsSet(set)
                if let Some((lease, report)) = set.lease().zip(set.fields.rank_report.as_ref())
                    && let Some(run) = self.latest_run(lease, report.epoch) =>
            {
                (run.faulted, run.last_report_ms) = (run.faulted || report.time.is_none(), at_ms)
            }
            Event::FieldsSet(set) if set.fields.disk_evictions.is_some() => {
                let latest_run = self.runs.iter_mut().rfind(|(key, _)| Some(key.lease) == set.lease());
                latest_run.into_iter().for_each(|(_, run)| run.faulted = true);
            }
            // A stall on a suspect GPU.
            Event::HealthWarned(warning) if warning.device.is_some() => {
                let latest_run = self.runs.iter_mut().rfind(|(key, _)| Some(key.lease) == warning.lease);
                latest_run.into_iter().for_each(|(_, run)| run.faulted = true);
            }
            Event::AttemptEnded { lease, .. } | Event::LeaseEnding { lease, .. } => {
                for (_, run) in self.runs.iter_mut().filter(|(key, _)| key.lease == *lease) {
                    // A move from an unreachable node is a failover, so the time that the log did not observe is free.
                    let is_moved = run.stopped_ms.is_none() && matches!(record.event, Event::AttemptEnded { .. });
                    run.faulted |= is_moved && !has_keep_policy && !run.unreachable.is_empty();
                    run.stopped_ms.get_or_insert(at_ms);
                }
            }
            other => self.replay_fault(other, at_ms),
        }
        self.record_disturbance(record);
        Ok(())
    }

    /// Records what may make a part of a run free: a stop at a limit, or the first fault.
    fn record_disturbance(&mut self, record: &EventRecord) {
        if let Event::LeaseEnding { lease, reason } = record.event {
            self.capped.extend((reason == EndReason::Capped).then_some(lease));
        }
        for run in self.runs.values_mut().filter(|run| run.disturbed_ms.is_none()) {
            run.disturbed_ms = match &record.event {
                Event::SilenceEnded { since } => Some(since.0),
                Event::NodeQuieted { node, .. } | Event::NodeRegistered { node, .. }
                    if run.ranks.contains_key(node) =>
                {
                    Some(record.at.0)
                }
                _ => (run.faulted || run.partitioned).then_some(record.at.0),
            };
        }
    }

    fn replay_fault(&mut self, event: &Event, at_ms: u64) {
        match event {
            _ if let Some(node) = event.reconnected() => drop(self.restarting.remove(&node)),
            Event::LeaseActivated { lease, epoch, .. } if let Some(run) = self.latest_run(*lease, *epoch) => {
                run.activated_ms.get_or_insert(at_ms);
            }
            Event::FieldsSet(set) if let Some((lease, wait_ms)) = set.lease().zip(set.fields.failover_after_ms) => {
                self.waits_for_node.insert(lease, wait_ms > 0);
            }
            Event::SilenceEnded { .. } => self.runs.values_mut().for_each(|run| run.reconnected_ms = Some(at_ms)),
            // An announced daemon restart counts as a fault only for a gang that is still starting.
            Event::NodeQuieted { node, .. } => {
                self.restarting.insert(*node);
                self.mark_faulted(*node, |run| run.is_starting_gang());
            }
            Event::NodeRegistered { node, .. } => {
                self.restarting.remove(node);
                if self.level >= RESILIENCE {
                    self.mark_faulted(*node, |run| {
                        run.ranks.len() > 1 && run.activated_ms.is_none() && run.stopped_ms.is_none()
                    });
                }
            }
            Event::NodeReturned { node, .. } => {
                self.restarting.remove(node);
                for run in self.runs.values_mut() {
                    if run.unreachable.remove(node) {
                        run.reconnected_ms = Some(at_ms);
                    }
                }
            }
            Event::NodeRemoved { node } => drop(self.unreliable.insert(*node)),
            // A GPU's health change (`edge`) stops its workloads or carries an Xid error.
            Event::DeviceGraded { node, edge } if edge.grade.ends_work() || edge.xid.is_some() => {
                self.mark_faulted(*node, |_| true)
            }
            // A gang waits for its unreachable rank, however long the others execute.
            Event::NodeUnreachable { node, .. } => self.mark_faulted(*node, |run| {
                run.partitioned = true;
                run.unreachable.insert(*node);
                run.ranks.len() > 1
            }),
            _ => {}
        }
    }

    /// Marks the unfinished attempts on `node` as faulted, if `applies` returns true for them.
    fn mark_faulted(&mut self, node: NodeId, applies: impl Fn(&mut Run) -> bool) {
        let open = |run: &&mut Run| run.ranks.contains_key(&node) && run.ranks.values().any(|rank| !rank.exited);
        self.runs
            .values_mut()
            .filter(open)
            .for_each(|run| run.faulted |= applies(run));
    }

    /// Fails if an attempt was billed for more time than it ran, or for less than it owes.
    fn check_bill(&self, run: &Run, lease: &LeaseRequested) -> Result<(), String> {
        let ranks = || run.ranks.values().filter(|rank| rank.started_ms > 0);
        let longest_ms = ranks().map(|rank| rank.ran_ms).max().unwrap_or(0);
        // Clocks may drift by 1 % each way.
        let slack_ms = SLACK_MS + longest_ms / 50;
        let first_ms = ranks().map(|rank| rank.started_ms).min().unwrap_or(0);
        let billable_ms_max = ranks()
            .map(|rank| rank.started_ms - first_ms + rank.ran_ms)
            .max()
            .unwrap_or(0)
            + run.refunded_ms
            + slack_ms;
        // After a job's own exit, the wait for its last checkpoint is billed.
        let lived_ms = ranks().map(|rank| rank.changed_ms - first_ms).max().unwrap_or(0);
        let committed_ms = run.committed_ms.min(run.stopped_ms.unwrap_or(u64::MAX));
        let flush_ms = committed_ms.saturating_sub(run.accepted_ms + lived_ms);
        let faults = run.freezes.max(run.partitioned.into());
        if run.reported_ms > billable_ms_max + DETECTION_DELAY_MS * faults
            || run.billed_ms > billable_ms_max + flush_ms + DETECTION_DELAY_MS * (run.freezes + 2)
        {
            return Err(format!("ran {longest_ms} ms and is billed {} ms", run.billed_ms));
        }
        let frozen_ms: u64 = ranks()
            .map(|rank| rank.changed_ms - rank.started_ms - rank.ran_ms)
            .sum();
        let waited_ms = if run.ranks.len() > 1 { frozen_ms } else { 0 };
        // A run that is stopped before it reports its start never sends that report.
        let unreported_ms = run
            .started_ms
            .or(run.stopped_ms)
            .map_or(0, |started_ms| started_ms.saturating_sub(run.accepted_ms))
            .min(DETECTION_DELAY_MS);
        // Log time can fall behind in an election. A tenant does not pay for a stop request that arrives late.
        let is_partitioned = lease.terms.isolation == Isolation::Keep && run.partitioned;
        let killed_ms = run
            .stopped_ms
            .filter(|_| !is_partitioned)
            .map_or(u64::MAX, |at_ms| at_ms + lease.terms.grace.0);
        let logged_ms = run
            .last_report_ms
            .min(killed_ms)
            .saturating_sub(run.accepted_ms + frozen_ms - waited_ms);
        let ran_ms = longest_ms
            .saturating_sub(run.last_wait_ms())
            .min(logged_ms)
            .min(lease.terms.duration.0)
            .saturating_sub(waited_ms + unreported_ms);
        // Up to 10 s of the grace period are free, capped at the billed time. Ranks of a failed gang get 2 s.
        // A bill that has reached its cap cannot include the rest of those 10 s.
        let (paid, step) = self.charged.get(&lease.lease).copied().unwrap_or_default();
        let is_cap_spent = lease.terms.cap_micros.is_some_and(|cap| paid + step >= cap);
        let free_ms_max = if is_cap_spent { u64::MAX } else { run.billed_ms };
        let free_ms = lease.terms.grace.0.clamp(2_000, 10_000).min(free_ms_max);
        let free_ms = free_ms.max(lease.terms.grace.0 * u64::from(run.is_unpriced));
        let has_limit = lease.terms.cap_micros.is_some() || self.limited.contains(&lease.tenant);
        let owed_ms = match run.disturbed_ms.filter(|_| run.faulted || has_limit) {
            // A fault may make the rest free, or let the workload outrun its limit. The time before it is owed.
            Some(disturbed_ms) => {
                // Only a rank's report bills the time after a stop, and the fault may have lost that report.
                let disturbed_ms = disturbed_ms.min(run.stopped_ms.unwrap_or(u64::MAX));
                let undisturbed_ms = disturbed_ms.saturating_sub(run.activated_ms.unwrap_or(u64::MAX));
                ran_ms.min(undisturbed_ms.saturating_sub(DETECTION_DELAY_MS))
            }
            // The delay of a stop at a limit is free.
            None if self.capped.contains(&lease.lease) => ran_ms.saturating_sub(DETECTION_DELAY_MS),
            None => ran_ms,
        };
        match run.billed_ms + run.reserved_ms + free_ms + slack_ms < owed_ms {
            true => Err(format!("ran {longest_ms} ms and is billed only {} ms", run.billed_ms)),
            false => Ok(()),
        }
    }
}

impl Checker for Money {
    fn name(&self) -> &'static str {
        "money"
    }

    fn froze(&mut self, node: NodeId, run: RunKey) -> Result<(), String> {
        if let Some(run) = self.runs.get_mut(&run) {
            run.ranks.entry(node).or_default().is_frozen = true;
        }
        Ok(())
    }

    fn observe(&mut self, observation: &Observation) -> Result<(), String> {
        match observation {
            // A log entry was committed.
            Observation::Decided { events, .. } => return events.iter().try_for_each(|record| self.replay(record)),
            Observation::Executes {
                node,
                run,
                executes,
                at_ms,
                ..
            } if let Some(run) = self.runs.get_mut(run) => {
                let rank = run.ranks.entry(*node).or_default();
                match (executes, rank.started_ms) {
                    (true, 0) => rank.started_ms = *at_ms,
                    (true, _) => run.freezes += 1,
                    (false, _) => rank.ran_ms += at_ms - rank.changed_ms,
                }
                (rank.changed_ms, rank.is_frozen) = (*at_ms, false);
            }
            Observation::Suspended { node } | Observation::DiskLost { node } => drop(self.unreliable.insert(*node)),
            // All leases have been released, so the bills are final.
            Observation::GivenBack => {
                let measured = self
                    .runs
                    .iter()
                    .filter(|(_, run)| !run.ranks.keys().any(|node| self.unreliable.contains(node)));
                for (key, run) in measured {
                    let lease = self
                        .leases
                        .get(&key.lease)
                        .ok_or_else(|| format!("{key} has no lease"))?;
                    self.check_bill(run, lease).map_err(|text| format!("{key} {text}"))?;
                }
            }
            _ => {}
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
