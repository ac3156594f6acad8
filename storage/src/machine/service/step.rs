//! Reconciliation: the one step that brings a service closer to its desired state.
//!
//! The leader proposes `Reconcile` while a step is due, and the state machine recomputes the step when it applies the
//! entry. So a stale or repeated proposal never launches or stops an extra instance.
//!
//! `cluster.level` is the cluster version, and `books` is the billing state.

use std::cmp::Reverse;

use holdfast_proto::billing::account::{Cause, Notice, Status};
use holdfast_proto::billing::policy::billed_grace;
use holdfast_proto::id::LeaseId;
use holdfast_proto::lease::LeaseStatus;
use holdfast_proto::service::{Revision, Service, ServiceName};
use holdfast_proto::tariff::amount_micros;
use holdfast_proto::time::{Span, Timestamp};
use holdfast_proto::version::UNATTENDED;

use super::super::State;
use super::place::EVICTION_DRAIN;
use super::{InstanceRef, Phase};

/// Failures after which a revision is abandoned, during its rollout or its probation (the bake time that follows).
const FAILURES_MAX: u32 = 3;
/// How long a new instance must be healthy before it replaces an old one.
const READY_TIME_MIN: Span = Span::seconds(3);
/// How long a new instance must be healthy before the failure count is reset.
const FAILURE_RESET_DELAY: Span = Span::seconds(30);
/// How long an instance that was healthy may fail its checks before it is replaced.
const UNHEALTHY_MAX: Span = Span::seconds(60);
/// How long a rolling update waits for free GPUs before it takes those of an old instance.
const SURGE_TIMEOUT: Span = Span::seconds(30);
/// A service stops this long before it would reach its cap, because the leader only checks periodically.
const CAP_MARGIN: Span = Span::seconds(2);

/// A change to a service.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    /// Account for an instance whose lease has ended.
    Forget(LeaseId),
    /// Stop an instance that did not become healthy in time.
    Fail(LeaseId),
    /// Send no more requests to an instance, and why.
    Drain(LeaseId, &'static str),
    /// Stop an instance that is draining.
    Release(LeaseId),
    /// Renew an instance's lease.
    Renew(LeaseId),
    /// Launch an instance in addition to this many existing ones.
    Launch(usize),
    /// The rollout or the probation is complete.
    Promote,
    /// The rollout or the probation has failed.
    Halt,
    /// Reset the failure count.
    Recover,
    /// The cost cap is reached.
    Cap,
    /// The end time is reached.
    Expire,
    /// The tenant was closed.
    Delete,
    /// Nothing is left of a deleted service.
    Remove,
}

impl State {
    /// Returns the step that is due for a service.
    #[must_use]
    pub fn service_step(&self, name: &ServiceName, now: Timestamp) -> Option<Step> {
        let service = self.services.get(name)?;
        let all: Vec<InstanceRef<'_>> = self.instances(service).collect();
        if let Some(step) = self.limit_step(name, service, now) {
            return Some(step);
        }
        if let Some(step) = all.iter().find_map(|member| instance_step(service, member, now)) {
            return Some(step);
        }
        let Some(revision) = service.serving() else {
            let live = all.iter().find(|member| member.phase() > Phase::Draining);
            let drain = live.map(|member| Step::Drain(member.id, "the service is stopping"));
            return drain.or((service.status.deleting && all.is_empty()).then_some(Step::Remove));
        };
        if let Some(member) = all.iter().find(|member| self.is_near_ceiling_stop(member, now)) {
            return Some(Step::Drain(member.id, "the spot price will pass its ceiling"));
        }
        let live = all.iter().copied().filter(|member| member.phase() > Phase::Draining);
        let (current, old) = live.partition(|member| self.is_current_instance(service, member));
        let instance_set = InstanceSet {
            state: self,
            service,
            revision,
            all: &all,
            current,
            old,
            now,
        };
        (instance_set.progress())
            .or_else(|| instance_set.launch())
            .or_else(|| instance_set.replace())
            .or_else(|| instance_set.shrink())
    }

    /// Whether a ready spot instance must drain now, because its price is about to exceed its ceiling.
    fn is_near_ceiling_stop(&self, member: &InstanceRef<'_>, now: Timestamp) -> bool {
        let is_near =
            |notice: Notice| notice.cause == Some(Cause::PriceCeiling) && notice.stop <= now.plus(EVICTION_DRAIN);
        let lease = member
            .lease
            .filter(|_| self.cluster.level >= UNATTENDED && member.phase() == Phase::Ready);
        lease.and_then(|lease| self.notice_of(lease)).is_some_and(is_near)
    }

    fn limit_step(&self, name: &ServiceName, service: &Service, now: Timestamp) -> Option<Step> {
        if !service.status.deleting && self.books.account(&name.tenant).status == Status::Closed {
            return Some(Step::Delete);
        }
        let grace = billed_grace(service.revision(service.status.revision)?.template.lease.terms.grace);
        let is_capped = |cap: u64| {
            let (spent, rate) = self.service_cost(service, now);
            spent.saturating_add(amount_micros(Span(CAP_MARGIN.0 + grace.0), rate).unwrap_or(u64::MAX)) >= cap
        };
        match &service.settings {
            _ if service.status.stopped => None,
            settings if settings.cap_micros.is_some_and(is_capped) => Some(Step::Cap),
            settings if settings.until_ms.is_some_and(|until| until <= now.0) => Some(Step::Expire),
            _ => None,
        }
    }
}

/// Returns what is due for one instance, whatever the others do.
fn instance_step(service: &Service, member: &InstanceRef<'_>, now: Timestamp) -> Option<Step> {
    let (id, instance, health) = (member.id, member.instance, member.health());
    let Some(lease) = member.lease.filter(|lease| !lease.status.is_ended()) else {
        return Some(Step::Forget(id));
    };
    let template = &service.revision(instance.revision)?.template;
    match member.phase() {
        Phase::Stopping => return None,
        // Waiting for open requests would exceed the cap or the end time.
        _ if service.status.stopped => return Some(Step::Release(id)),
        Phase::Draining => {
            let overdue = now >= member.drain_deadline(service)?;
            return (overdue || !health.is_some_and(|health| health.has_passed)).then_some(Step::Release(id));
        }
        Phase::Starting
            if lease.status == LeaseStatus::Active && now.since(lease.since).0 >= template.health.start_timeout_ms =>
        {
            return Some(Step::Fail(id));
        }
        Phase::Unhealthy if now.since(health?.since) >= UNHEALTHY_MAX => return Some(Step::Fail(id)),
        _ => {}
    }
    // A reservation can shorten a lease. The age check keeps such a lease from being replaced as soon as it starts.
    let half = Span(template.lease.terms.duration.0 / 2);
    let is_due = lease.expires? <= now.plus(half) && now.since(lease.requested_at) >= half;
    (is_due && !instance.retired).then_some(Step::Renew(id))
}

/// The instances of a service that may run.
struct InstanceSet<'a> {
    state: &'a State,
    service: &'a Service,
    revision: &'a Revision,
    all: &'a [InstanceRef<'a>],
    /// Live instances that may stay.
    current: Vec<InstanceRef<'a>>,
    /// Live instances that must be replaced.
    old: Vec<InstanceRef<'a>>,
    now: Timestamp,
}

impl InstanceSet<'_> {
    fn desired(&self) -> usize {
        self.service.desired as usize
    }

    /// Current instances that have been ready for `span`.
    fn ready_for(&self, span: Span) -> impl Iterator<Item = &InstanceRef<'_>> {
        self.current.iter().filter(move |member| {
            member.phase() == Phase::Ready
                && member
                    .health()
                    .is_some_and(|health| self.now.since(health.since) >= span)
        })
    }

    /// Promotes or halts a rollout, or resets the failure count.
    fn progress(&self) -> Option<Step> {
        let status = &self.service.status;
        if let Some(fallback) = self.service.fallback() {
            // Restarting a failing revision serves more requests than rolling back to one that cannot start.
            let can_roll_back =
                || status.stable == Some(fallback) || self.state.missing_secret(self.service, fallback).is_none();
            if status.probation.failures >= FAILURES_MAX && can_roll_back() {
                return Some(Step::Halt);
            }
            let served = status.probation.since.map(|since| self.now.since(since));
            if status.stable == Some(self.revision.number) && served >= Some(self.service.options.probation()) {
                return Some(Step::Promote);
            }
        }
        if !status.halted && status.stable != Some(status.revision) {
            let has_no_old_revision = self
                .old
                .iter()
                .all(|member| member.instance.revision == status.revision);
            // The first revision replaces nothing, so there is nothing to wait for.
            if has_no_old_revision
                && self
                    .ready_for(status.stable.map_or(Span(0), |_| READY_TIME_MIN))
                    .next()
                    .is_some()
            {
                return Some(Step::Promote);
            }
            if status.failures >= FAILURES_MAX && !status.blocked {
                return Some(Step::Halt);
            }
        }
        let is_after_backoff =
            |member: &InstanceRef<'_>| member.lease.is_some_and(|lease| lease.requested_at >= status.retry_at);
        let recovered =
            status.failures > 0 && !status.blocked && self.ready_for(FAILURE_RESET_DELAY).any(is_after_backoff);
        recovered.then_some(Step::Recover)
    }

    fn launch(&self) -> Option<Step> {
        // A failed instance keeps its place until its failure is counted, so that the backoff applies to its successor.
        let failing = self
            .all
            .iter()
            .filter(|member| member.phase() == Phase::Stopping && member.instance.draining.is_none());
        let taken = self.current.len() + failing.count();
        // A rolling update may exceed the desired count by 25 % or by one instance, whichever is more.
        let surge = (self.desired() / 4).max(1);
        let has_room = taken < self.desired() && taken + self.old.len() < self.desired() + surge;
        (has_room && self.now >= self.service.status.retry_at).then_some(Step::Launch(self.all.len()))
    }

    fn replace(&self) -> Option<Step> {
        let victim = self.victim(&self.old, |_| true)?;
        let reason = match victim.instance.revision == self.revision.number {
            true => "its GPUs are needed elsewhere",
            false => "its revision is replaced",
        };
        let available = self.old.len() + self.ready_for(READY_TIME_MIN).count();
        let waits = |member: &InstanceRef<'_>| {
            member.phase() == Phase::Queued
                && member
                    .lease
                    .is_some_and(|lease| self.now.since(lease.since) >= SURGE_TIMEOUT)
        };
        let is_stuck = self.service.status.blocked || self.current.iter().any(waits);
        // The last instance keeps serving, unless its revision was abandoned and the fallback waits for such GPUs.
        let inherits =
            |member: &InstanceRef<'_>| waits(member) && self.state.lease_fields(member.id).replaces.is_some();
        let is_rolling_back = self.current.iter().any(inherits)
            && self.service.status.halted
            && victim.instance.revision > self.revision.number;
        let makes_room = is_stuck && available >= self.desired().max(if is_rolling_back { 1 } else { 2 });
        (victim.phase() != Phase::Ready || available > self.desired() || makes_room)
            .then_some(Step::Drain(victim.id, reason))
    }

    fn shrink(&self) -> Option<Step> {
        if self.current.len() <= self.desired() {
            return None;
        }
        let has_spare = self.ready_for(Span(0)).count() > self.desired();
        let is_over_limit = self.current.len() > self.service.settings.instances_max as usize;
        let victim = self.victim(&self.current, |phase| match phase {
            // The startup is already paid for, and the load that triggered it may return.
            Phase::Starting => is_over_limit,
            Phase::Ready => has_spare,
            _ => true,
        })?;
        Some(Step::Drain(victim.id, "the service is scaling down"))
    }

    /// Chooses the instance whose loss matters least: by its phase, then from the most crowded zone, then the newest.
    fn victim<'a>(
        &self,
        among: &'a [InstanceRef<'a>],
        is_eligible: impl Fn(Phase) -> bool,
    ) -> Option<&'a InstanceRef<'a>> {
        let mut zone_counts = std::collections::BTreeMap::new();
        for member in self.current.iter().chain(&self.old) {
            *zone_counts.entry(self.state.zone_of(member)).or_insert(0_usize) += 1;
        }
        let candidates = among.iter().filter(|member| is_eligible(member.phase()));
        candidates.min_by_key(|member| {
            (
                member.phase(),
                Reverse((zone_counts.get(&self.state.zone_of(member)).copied(), member.id)),
            )
        })
    }
}
