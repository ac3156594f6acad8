//! Reconciles billing with the run time that nodes report: charges unmetered time and credits lost progress.

use holdfast_proto::billing::account::Scope;
use holdfast_proto::billing::ledger::{DEVICE_TIME, Entry, GRACE_TIME, Kind, REPORTED_TIME};
use holdfast_proto::billing::money::signed;
use holdfast_proto::billing::runtime::{RankReport, RunTime};
use holdfast_proto::event::Event;
use holdfast_proto::fields::{Entity, Fields, FieldsSet};
use holdfast_proto::id::{Attempt, Epoch, LeaseId, NodeId};
use holdfast_proto::lease::{EndReason, LeaseStatus, Plan};
use holdfast_proto::node::NodeStatus;
use holdfast_proto::placement::Exit;
use holdfast_proto::silence::SILENCE_MS_MIN;
use holdfast_proto::tariff::{ChargeLine, affordable, amount_micros};
use holdfast_proto::time::{Span, Timestamp};
use holdfast_proto::version::RELEASE_0_4;

use super::super::billing::holdback::FUNDED_MIN;
use super::super::billing::runtime::{AttemptTab, Unbilled};
use super::super::draft::Draft;
use super::super::meter;
use super::super::state::{Lease, Run, State};
use super::{fees, settle};

/// Maximum time that the meter can run after an exit: an outage too short to detect, plus a daemon's startup.
const DETECTION_DELAY_MAX: Span = Span(2 * SILENCE_MS_MIN);

/// A rank whose exit is not reported yet. Holds a copy of the attempt's billing state, because the last exit removes
/// the original.
pub(super) struct Unsettled {
    lease: LeaseId,
    epoch: Epoch,
    node: NodeId,
    tab: AttemptTab,
    /// When it exited, if its report came late.
    exited: Option<Timestamp>,
    /// When the meter was paused, before this report resumed it.
    paused: Option<Timestamp>,
}

impl Unsettled {
    pub(super) fn find(draft: &Draft, lease: LeaseId, epoch: Epoch, node: NodeId) -> Option<Self> {
        let tab = draft
            .state()
            .books
            .attempts
            .get(&(lease, epoch))
            .filter(|tab| tab.awaits(node))?;
        Some(Self {
            lease,
            epoch,
            node,
            tab: AttemptTab::clone(tab),
            exited: None,
            paused: draft
                .lease(lease)
                .ok()
                .filter(|lease| lease.status == LeaseStatus::Active && draft.level() >= RELEASE_0_4)
                .and_then(|lease| lease.meter.open?.suspended),
        })
    }

    /// Applies a running rank's report, if one was requested.
    pub(super) fn runs(mut self, draft: &mut Draft, attempt: Attempt, time: RunTime) {
        // For an abandoned rank, only the exit report counts.
        let holds = draft
            .lease(self.lease)
            .is_ok_and(|lease| lease.holds_gpus_on(self.epoch, self.node));
        if holds && attempt == self.tab.attempt && self.tab.ranks.get(&self.node).is_some_and(|rank| rank.asked) {
            let time = self.tab.without_stall(self.node, time, draft.at());
            self.report(draft, Some(time), false);
            if time.stopping.is_some() {
                self.record_local_stop(draft);
            }
        }
    }

    /// Ends an attempt that its node has begun to stop, because the meter would bill that stop as run time.
    fn record_local_stop(&self, draft: &mut Draft) {
        if self.is_budget_exhausted(draft, self.tab.awaits_report()) {
            self.record_stop_cause(draft);
            settle::end(draft, self.lease, EndReason::Capped);
        } else if let Ok(lease) = draft.lease(self.lease)
            && lease.status == LeaseStatus::Active
            && self.would_continue(&lease, draft.at())
        {
            settle::abandon(
                draft,
                &lease,
                "its node stopped it at a limit that has since been raised",
            );
        }
    }

    /// Whether the log has neither stopped this attempt nor is about to, at the lease's expiry.
    fn would_continue(&self, lease: &Lease, at: Timestamp) -> bool {
        let has_time = lease.expires > Some(at.plus(Span(SILENCE_MS_MIN)));
        has_time && self.tab.stopped.is_none() && lease.epoch == self.epoch && lease.end_reason().is_none()
    }

    pub(super) fn faulted_if(mut self, faulted: bool) -> Self {
        self.tab.faulted |= faulted;
        self
    }

    /// Applies a rank's exit report.
    pub(super) fn exits(mut self, draft: &mut Draft, attempt: Attempt, exit: &Exit, time: Option<RunTime>) {
        if attempt < self.tab.attempt {
            return;
        }
        let time = time.map(|time| self.tab.without_stall(self.node, time, draft.at()));
        // Check before `backdate` closes the meter: a closed meter looks like one paused for a daemon restart.
        let ran_unobserved = draft
            .lease(self.lease)
            .is_ok_and(|lease| lease.runs_when_isolated() || self.was_restarting(&lease, draft.level()));
        // The other ranks of a gang hold their GPUs for longer, unless a fault makes them wait.
        if let Some(time) = time.filter(|_| *exit == Exit::Vanished || self.tab.ranks.len() == 1) {
            self.backdate(draft, time);
        }
        let time = match exit {
            // Unmetered time before a fault is free, unless the workload ran through a whole partition or daemon
            // restart.
            Exit::Vanished => time.filter(|_| ran_unobserved),
            Exit::NotStarted | Exit::LaunchFailed(_) => Some(RunTime::default()),
            _ => time.or(Some(self.tab.observed(draft.at()))),
        };
        let vanished = *exit == Exit::Vanished;
        self.tab
            .ranks
            .entry(self.node)
            .and_modify(|rank| rank.vanished = vanished && time.is_some());
        self.report(draft, time, true);
        if let Ok(lease) = draft.lease(self.lease) {
            fees::post(draft, draft.state().accrued_while_dead(&lease, &self.tab));
        }
        if *exit == Exit::Stopped && self.is_budget_exhausted(draft, !self.tab.is_over()) {
            self.record_stop_cause(draft);
            return settle::end(draft, self.lease, EndReason::Capped);
        }
        let state = draft.state();
        let running = state.leases.get(&self.lease).filter(|_| self.tab.stopped.is_none());
        let faulted = self.tab.faulted
            || self.tab.first_vanished().is_some()
            || self.launch_failed(state)
            || running.is_some_and(|lease| state.gpu_to_blame(lease, draft.at()).is_some());
        if vanished || (self.tab.is_over() && faulted) {
            self.credit_lost_work(draft);
        }
    }

    /// Whether a node failed to launch this attempt. A slow container counts as started, and is billed, before that is known.
    fn launch_failed(&self, state: &State) -> bool {
        let lease = state.leases.get(&self.lease);
        let placements = lease.into_iter().flat_map(|lease| lease.placements());
        placements
            .filter(|placement| (placement.epoch, placement.attempt) == (self.epoch, self.tab.attempt))
            .flat_map(|placement| &placement.members)
            .any(|member| matches!(member.run, Run::Exited(Exit::LaunchFailed(_))))
    }

    /// Returns how long a fault had stalled this attempt when its timeout stopped it.
    fn stalled_by_fault(&self, state: &State) -> Option<Span> {
        let fields = state.lease_fields(self.lease);
        let stall = fields
            .stall
            .as_ref()
            .filter(|_| self.tab.faulted && fields.stall_ms.is_some())?;
        let since = stall
            .since
            .filter(|_| (stall.epoch, stall.attempt) == (self.epoch, self.tab.attempt))?;
        Some(self.tab.stopped?.since(since))
    }

    /// Whether the node stopped the workload autonomously, because the lease's cap or the tenant's funds ran out.
    /// `awaits_ranks` means that the latest gap is not billed yet.
    fn is_budget_exhausted(&self, draft: &Draft, awaits_ranks: bool) -> bool {
        let (state, at) = (draft.state(), draft.at());
        let Some((lease, gap)) = state.leases.get(&self.lease).zip(self.tab.gap.or(self.paused)) else {
            return false;
        };
        let required_ms = state.billed_grace(lease).0 + FUNDED_MIN.0;
        // The other ranks, and the tenant's other leases, may have yet to report the same gap.
        let is_awaited = |other: &Lease| {
            other.id() != self.lease
                && other.requested.tenant == lease.requested.tenant
                && (!other.meter.runs() || state.attempts_of(other.id()).any(|(_, tab)| tab.awaits_report()))
        };
        let awaits_leases = || state.placed_leases().any(|other| is_awaited(other));
        let needed_ms = |is_unreported: bool| required_ms + at.since(gap).0 * u64::from(is_unreported);
        let capped = State::cap_left(lease, at).and_then(|left| affordable(left, self.tab.micros_per_hour));
        let is_short = capped.is_some_and(|left| left.0 < needed_ms(awaits_ranks))
            || state
                .funded_span(lease)
                .is_some_and(|left| left.0 < needed_ms(awaits_ranks || awaits_leases()));
        is_short && self.would_continue(lease, at)
    }

    /// Records which limit stopped a workload during an outage, unless it was the lease's own cap.
    fn record_stop_cause(&self, draft: &mut Draft) {
        let (state, at) = (draft.state(), draft.at());
        if let Ok(lease) = draft.lease(self.lease)
            && draft.level() >= holdfast_proto::version::SELF_SERVICE
            && let Some((left, cause)) = state.headroom(&lease, &state.funds_of(&lease.requested.tenant, at), 0)
            && State::cap_left(&lease, at).is_none_or(|cap| left < cap)
        {
            fees::warn(draft, &lease, cause, at);
        }
    }

    /// Ends the metered interval at an exit that was reported late, after an outage too short for the log to notice.
    fn backdate(&mut self, draft: &mut Draft, time: RunTime) {
        let (Some(ago), Some(started), Ok(lease)) = (time.exited_ago, self.tab.started, draft.lease(self.lease)) else {
            return;
        };
        let (state, before) = (draft.state(), |at: Timestamp, span: Span| {
            Timestamp(at.0.saturating_sub(span.0))
        });
        // Cluster time may have stood still for a part of `ago`.
        let exited = before(draft.at(), ago).max(started.plus(time.alive)).min(draft.at());
        self.exited = Some(exited.max(state.books.tab(self.lease).up_since));
        let Some(open) = lease.meter.open.filter(|open| open.epoch == self.epoch) else {
            return;
        };
        let metered_until = match open.suspended {
            None => draft.at(),
            // The pause for a restart began after the exit.
            Some(paused) if exited < paused && lease.status == LeaseStatus::Active && draft.level() >= RELEASE_0_4 => {
                paused
            }
            Some(_) => return,
        };
        let posted = open
            .from
            .plus(open.unpaid)
            .plus(state.books.tab(self.lease).accrued.span);
        let exited = exited.max(before(metered_until, DETECTION_DELAY_MAX));
        let (until, credit) = (exited.max(posted.plus(Span(1))), state.accrued_after(&lease, exited));
        let (until, line) = state.cut(&lease, until.min(metered_until));
        if let Some(line) = line.and_then(|line| state.within_funds(&lease, line, until)) {
            self.tab.billed.0 += meter::charged(&line).0;
            draft.emit(Event::LeaseCharged(line));
        }
        // The credit for lost work must not return this time again.
        self.tab.saved.0 += credit.as_ref().map_or(0, |credit| credit.until.since(credit.from).0);
        fees::post(draft, credit);
    }

    fn report(&mut self, draft: &mut Draft, time: Option<RunTime>, exited: bool) {
        let report = RankReport::new(self.node, self.epoch, time, exited);
        let completes = self.tab.record_report(&report, draft.at());
        if draft.state().takes_run_time(self.lease, self.epoch) {
            let (entity, mut fields) = (Entity::Lease(self.lease), Fields::default());
            fields.rank_report = Some(Box::new(report));
            draft.emit(Event::FieldsSet(Box::new(FieldsSet { entity, fields })));
        }
        if time.is_some() && completes {
            self.bill(draft);
        }
    }

    /// Whether a single rank's meter is paused for an announced restart. Only such a pause starts a metering gap.
    fn was_restarting(&self, lease: &Lease, cluster_version: u32) -> bool {
        let paused = lease.meter.open.and_then(|open| open.suspended);
        let is_announced = cluster_version < RELEASE_0_4 || paused <= self.tab.gap;
        lease.status == LeaseStatus::Active && !lease.meter.runs() && self.tab.ranks.len() == 1 && is_announced
    }

    fn bill(&mut self, draft: &mut Draft) {
        let Ok(lease) = draft.lease(self.lease) else { return };
        let billed = self.tab.billed_by(&lease, self.epoch, draft.at());
        let Unbilled {
            mut running,
            mut stopping,
            stopping_from,
        } = match draft.state().settles_gaps(self.lease) {
            true => Unbilled {
                running: self.tab.ran_in_gaps(billed, draft.at()),
                ..Unbilled::default()
            },
            false => self.tab.unbilled(&lease, billed, draft.at()),
        };
        if running == Span(0) && stopping == Span(0) {
            return;
        }
        let holds_gpus = lease.holds_gpus_on(self.epoch, self.node);
        if holds_gpus && self.tab.is_over() {
            settle::charge(draft, &lease);
            self.tab.billed = billed;
        }
        // The grace line follows every other line, including the one just posted.
        let posted = draft.state().leases.get(&self.lease);
        let posted = posted.filter(|_| draft.level() >= RELEASE_0_4).unwrap_or(&lease);
        let lines = posted
            .meter
            .lines
            .iter()
            .filter(|line| line.meter.as_str() != REPORTED_TIME);
        let grace_from = lines.map(|line| line.until).fold(stopping_from, Timestamp::max);
        if !holds_gpus {
            // Later lines may exist, and only reported time can overlap them.
            running.0 += std::mem::take(&mut stopping).0;
        } else if self.tab.local_stop().is_some() {
            // The last line extends to the node's report, so it overlaps the first part of the stop.
            let after_lines = stopping.min(draft.at().since(grace_from));
            running.0 += std::mem::replace(&mut stopping, after_lines).0 - after_lines.0;
        }
        let from = self.tab.gap.or(self.tab.started).unwrap_or(self.tab.accepted);
        self.charge(
            draft,
            REPORTED_TIME,
            from.min(Timestamp(draft.at().0.saturating_sub(running.0))),
            running,
        );
        if self.tab.micros_per_hour > 0 {
            self.charge(draft, GRACE_TIME, grace_from, stopping);
        }
    }

    /// Adds a charge line, capped by the lease's quote and limits.
    fn charge(&mut self, draft: &mut Draft, meter: &str, from: Timestamp, span: Span) {
        let (state, rate) = (draft.state(), self.tab.micros_per_hour);
        let Some(lease) = state.leases.get(&self.lease).filter(|_| span > Span(0)) else {
            return;
        };
        let mut span = span;
        if let Some(limit) = self
            .budget(state, lease, draft.at())
            .and_then(|micros| affordable(micros, rate))
        {
            span = span.min(limit);
        }
        // Only a workload that runs beside its replacement can hold GPUs for longer than was quoted. A reservation
        // is bounded by its own term.
        if meter == REPORTED_TIME && self.epoch == lease.epoch && !state.settles_gaps(self.lease) {
            span = span.min(unused_duration(lease, draft.at()));
        }
        if span > Span(0) {
            if meter == REPORTED_TIME {
                self.tab.billed.0 += span.0;
                self.tab.gaps.settled.0 += span.0;
            }
            draft.emit(Event::LeaseCharged(ChargeLine {
                lease: self.lease,
                epoch: self.epoch,
                meter: meter::named(meter),
                from,
                until: from.plus(span),
                unpaid: Span(0),
                micros_per_hour: rate,
                amount_micros: amount_micros(span, rate).unwrap_or(u64::MAX),
                opened_at: state.cluster.cursor,
            }));
        }
    }

    /// Returns the maximum further charge that the lease's cap, its service's or array's cap, and its tenant's funds
    /// and budgets allow.
    fn budget(&self, state: &State, lease: &Lease, at: Timestamp) -> Option<u64> {
        let tenant = &lease.requested.tenant;
        // A workload that is still running needs the funds held back for its stop.
        let has_stopped = self.tab.is_over() && lease.holds_gpus_on(self.epoch, self.node);
        let holdback = if has_stopped { state.holdback(lease, at) } else { 0 };
        let funds = state
            .books
            .account(tenant)
            .is_limited()
            .then(|| state.funds_of(tenant, at));
        let funds = funds
            .and_then(|mut funds| {
                // What the tenant has taken away itself erases no time: a lowered budget, or funds charged back.
                funds.gauges.retain(|gauge| match gauge.scope {
                    Scope::Funds => gauge.left_micros >= 0 || !state.has_chargeback(tenant),
                    _ => !state.is_self_imposed(&gauge.scope),
                });
                state.headroom(lease, &funds, holdback)
            })
            .map(|(left, _)| left);
        let service = state.service_of(lease).and_then(|name| {
            let service = state.services.get(&name)?;
            Some(
                service
                    .settings
                    .cap_micros?
                    .saturating_sub(state.service_cost(service, at).0),
            )
        });
        // An ended task has returned its unused cap to its array run. After a rerun, capped tasks of earlier runs
        // cannot be charged more.
        let array = state.enclosing_array(lease.id()).filter(|_| lease.status.is_ended());
        let array = array.and_then(|array| match lease.id() > array.run() {
            true => state.uncommitted(array),
            false => lease.requested.terms.cap_micros.and(Some(0)),
        });
        [funds, service, array, State::cap_left(lease, at)]
            .into_iter()
            .flatten()
            .min()
    }

    /// Returns the time that a lease paid for because it ended between its node's failure and the detection.
    fn billed_while_dead(&self, state: &State, lease: &Lease) -> Span {
        let last = lease
            .meter
            .lines
            .last()
            .filter(|line| line.epoch == self.epoch && line.amount_micros > 0);
        let died = if lease.runs_when_isolated() {
            let reported = self
                .tab
                .started
                .zip(self.tab.first_vanished())
                .filter(|_| self.tab.is_over());
            let proven = self
                .tab
                .gap
                .unwrap_or_default()
                .max(state.books.tab(self.lease).up_since);
            reported.map(|(started, alive)| started.plus(alive).max(proven))
        } else {
            let is_lost = state.status_of(self.node) != NodeStatus::Ready;
            self.tab.gap.filter(|_| is_lost).or(self.exited)
        };
        let dead = last
            .zip(died)
            .filter(|(line, _)| lease.end_reason().is_some() && line.meter.as_str() == DEVICE_TIME)
            .map_or(Span(0), |(line, died)| line.until.since(died).min(meter::charged(line)))
            .min(DETECTION_DELAY_MAX);
        let billed: u64 = lease.meter.lines.iter().map(|line| meter::charged(line).0).sum();
        dead.min(Span(
            billed.saturating_sub(state.policy(lease.requested.tariff).minimum.0),
        ))
    }

    /// Credits the billed time since the last checkpoint of an attempt that a fault of the platform has ended.
    pub(super) fn credit_lost_work(&self, draft: &mut Draft) {
        let state = draft.state();
        let (Some(lease), Some(month)) = (state.leases.get(&self.lease), state.books.month()) else {
            return;
        };
        let (policy, is_ending) = (state.policy(lease.requested.tariff), lease.end_reason().is_some());
        let was_finished =
            is_ending && !self.tab.faulted && self.tab.gap.is_none_or(|gap| self.tab.stopped <= Some(gap));
        // A workload that may run twice has no state to lose.
        let has_state = !lease.runs_when_isolated() && !state.is_instance(lease);
        let is_eligible = has_state && !was_finished && lease.requested.terms.plan != Plan::Spot;
        let mut billed = self.tab.billed_by(lease, self.epoch, draft.at());
        if self.launch_failed(state) && self.tab.gap.is_some() && state.settles_gaps(self.lease) {
            // A slow start counts as a metering gap, but the reservation has paid for it.
            billed = billed.max(self.tab.reserved_time(draft.at()));
        }
        let unsaved = Span(billed.0.saturating_sub(self.tab.saved.0));
        let lost = match self.launch_failed(state) {
            true => unsaved,
            false => unsaved.min(policy.lost_work_max.filter(|_| is_eligible).unwrap_or_default()),
        };
        // A checkpoint on SIGTERM preserves progress, but the stalled time is still lost.
        let stalled = self.stalled_by_fault(state).unwrap_or_default().min(billed);
        let lost = Span(lost.0 + stalled.0)
            .min(unsaved.max(stalled))
            .max(self.billed_while_dead(state, lease));
        // No line follows, so the credit can share the rounding of the lease's total.
        let prior = if is_ending {
            signed(lease.meter.charged_micros)
        } else {
            0
        };
        let rate = state.claimed_rate(lease).unwrap_or(self.tab.micros_per_hour);
        let micros = signed(amount_micros(lost, rate).unwrap_or(0));
        if micros > 0 {
            let running = meter::line(lease, draft.at());
            let until = running
                .as_ref()
                .or(lease.meter.lines.last())
                .map_or(draft.at(), |line| line.until);
            let credit = Entry {
                from: Timestamp(until.0.saturating_sub(lost.0)),
                ..Entry::new(
                    state.lease_item(lease),
                    month,
                    Kind::LostWorkCredit,
                    until,
                    prior,
                    -micros,
                )
            };
            fees::post(draft, [credit]);
        }
    }
}

/// Returns the part of a lease's duration that is neither billed nor still ahead.
fn unused_duration(lease: &Lease, at: Timestamp) -> Span {
    let running = meter::line(lease, at);
    let lines = lease.meter.lines.iter().chain(&running);
    let billed: u64 = lines
        .filter(|line| line.meter.as_str() != GRACE_TIME)
        .map(|line| meter::charged(line).0)
        .sum();
    let ahead = lease
        .expires
        .filter(|_| lease.meter.open.is_some())
        .map_or(0, |expires| expires.since(at).0);
    Span(lease.duration.0.saturating_sub(billed + ahead))
}
