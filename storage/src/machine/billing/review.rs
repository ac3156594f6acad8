//! Computes the alerts, workload warnings and stops that limits and prices require at a given time.
//!
//! The leader proposes a tick if any are due. Applying the tick recomputes them and carries them out.

use holdfast_proto::billing::account::{Alert, Cause, Level, Notice, Scope, Status};
use holdfast_proto::billing::money::scale;
use holdfast_proto::id::{LeaseId, ReservationId, TenantId};
use holdfast_proto::lease::Plan;
use holdfast_proto::reservation::Reservation;
use holdfast_proto::silence::SILENCE_MS_MIN;
use holdfast_proto::tariff::affordable;
use holdfast_proto::time::{Span, Timestamp};
use holdfast_proto::version::RELEASE_0_4;
use holdfast_proto::volume::{UnpaidNotice, VolumeKind};

use super::funds::{Funds, Gauge};
use crate::machine::calendar::LEAVE_MS;
use crate::machine::state::{Lease, State};
use crate::machine::volume::VolumeRef;

/// A stop warning is repeated when its stop time moves by more than this. A preemption warning is withdrawn this long
/// after its stop time if the lease was not preempted.
const NOTICE_SLACK_MS: u64 = 30_000;

/// An action that a review found to be due.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::machine) enum Step {
    Alert(Alert),
    Warn(LeaseId, Notice),
    /// Stops a lease and bills it up to the given time.
    Stop(LeaseId, Cause, Timestamp),
    Unpaid(UnpaidNotice),
    /// Suspends the reservation of a tenant in debt.
    Suspend(ReservationId),
    /// Ends a suspension.
    Reinstate(ReservationId),
}

/// Returns the time at which to read the meters for an action that was due at `due`.
///
/// A delay of `SILENCE_MS_MIN` or more means that no leader was committing entries. The meters have already excluded
/// that gap up to `now`, so they must be read at `now`.
pub(in crate::machine) fn metered_at(due: Timestamp, now: Timestamp) -> Timestamp {
    if now.since(due) < Span(SILENCE_MS_MIN) {
        due
    } else {
        now
    }
}

/// Returns when a limit was or will be exhausted.
fn exhausted_at(gauge: &Gauge, now: Timestamp) -> Option<Timestamp> {
    if gauge.left_micros > 0 {
        return gauge.runway().map(|runway| now.plus(runway.max(Span(1))));
    }
    let overdrawn = scale(gauge.left_micros.unsigned_abs(), 3_600_000, gauge.micros_per_hour);
    Some(metered_at(Timestamp(now.0.saturating_sub(overdrawn)), now))
}

/// Whether a lease is leaving its GPUs or has lost a node, and no longer accrues charges.
fn is_requeued(lease: &Lease) -> bool {
    let is_leaving = lease.placement.as_ref().is_some_and(|placement| placement.given_up);
    !lease.meter.runs() && (is_leaving || lease.queue_key().is_some())
}

impl State {
    /// Whether a tick at `now` would do anything.
    #[must_use]
    pub fn is_tick_due(&self, now: Timestamp) -> bool {
        self.is_date_due(now)
            || self.finished_stores().next().is_some()
            || self.leases_to_reprice(now).next().is_some()
            || !self.review(now, None).is_empty()
    }

    /// Whether a month has ended, or a new tariff or spot price applies. Cheap.
    #[must_use]
    pub fn is_date_due(&self, now: Timestamp) -> bool {
        let books = &self.books;
        books.month().is_some_and(|month| month < books.month_of(now))
            || books.scheduled().is_some_and(|change| change.effective <= Some(now))
            || books
                .spot
                .values()
                .any(|spot| spot.next.as_ref().is_some_and(|next| next.from <= now))
    }

    /// Returns the leases whose files are deleted, but whose final storage charges are not posted yet.
    pub(in crate::machine) fn finished_stores(&self) -> impl Iterator<Item = LeaseId> {
        let leases = self.books.stores.keys().copied();
        leases.filter(|lease| self.is_store_finished(*lease))
    }

    /// Reviews all tenants, or only the one whose account has `changed`. Alert levels fall only after such a change,
    /// because otherwise they would flap as workloads start and stop.
    pub(in crate::machine) fn review(&self, now: Timestamp, changed: Option<&TenantId>) -> Vec<Step> {
        let books = &self.books;
        let chosen = |tenant: &TenantId| changed.is_none_or(|changed| changed == tenant);
        let limited = |tenant: &TenantId| books.accounts.get(tenant).is_some_and(|account| account.is_limited());
        let funds = self.funds(now, &|tenant| chosen(tenant) && limited(tenant));
        let mut steps = Vec::new();
        for (tenant, gauge) in funds
            .iter()
            .flat_map(|(tenant, funds)| funds.gauges.iter().map(move |gauge| (tenant, gauge)))
        {
            // The limit's current alert level, and that of the last alert recorded in the billing state (`books`).
            let (level, last) = (
                gauge.level(self.current_policy().stop_notice),
                books.level(tenant, &gauge.scope),
            );
            // After a small top-up, the next stop needs its own warning by email.
            let may_fall = last == Level::Exhausted
                || level == Level::Ok
                || self.storefront().is_some_and(|settings| settings.email);
            if level > last || (level < last && changed.is_some() && may_fall) {
                steps.push(Step::Alert(Alert {
                    tenant: tenant.clone(),
                    scope: gauge.scope.clone(),
                    level,
                    left_micros: gauge.left_micros,
                    currency: self.currency(self.cluster.tariff).to_owned(),
                }));
            }
        }
        for made in self.reservations.values().map(|reserved| &reserved.made) {
            if chosen(&made.tenant) && now < made.window.until {
                steps.extend(self.review_reservation(made, funds.get(&made.tenant), now));
            }
        }
        // A borrower's warning is withdrawn here, whatever the tariff.
        if books.accounts.is_empty() && books.policies.is_empty() && self.lent_models().next().is_none() {
            return steps;
        }
        let leases = self
            .placed_leases()
            .filter(|lease| lease.end_reason().is_none() && chosen(&lease.requested.tenant));
        steps.extend(leases.filter_map(|lease| self.review_lease(lease, funds.get(&lease.requested.tenant), now)));
        for volume in self.volumes().filter(|volume| chosen(&volume.name.tenant)) {
            steps.extend(
                self.review_unpaid(volume, funds.get(&volume.name.tenant), now)
                    .map(Step::Unpaid),
            );
            // Skip this after an account change: the stored alert levels are still stale.
            steps.extend(self.review_waiting(volume, now).filter(|_| changed.is_none()));
        }
        steps
    }

    /// Suspends a reservation in debt, and ends its suspension once it is covered. `funds` is `None` without limits.
    fn review_reservation(&self, made: &Reservation, funds: Option<&Funds>, now: Timestamp) -> Option<Step> {
        if self.is_suspended(made.reservation) {
            let is_covered = funds.is_none_or(|funds| self.covers_again(made, funds, now));
            return is_covered.then_some(Step::Reinstate(made.reservation));
        }
        (self.cover(&made.tenant, funds?)? < 0).then_some(Step::Suspend(made.reservation))
    }

    /// Stops a queued workspace whose account is blocked. Otherwise a later payment would start it.
    fn review_waiting(&self, volume: VolumeRef<'_>, now: Timestamp) -> Option<Step> {
        let lease = self
            .writer_of(volume)
            .filter(|_| volume.name.kind == VolumeKind::Workspace)?;
        let cause = self.blocked(&lease.requested.tenant, self.spender(lease), self.is_uncharged(lease))?;
        (lease.end_reason().is_none() && !lease.holds_gpus()).then_some(Step::Stop(lease.id(), cause, now))
    }

    fn review_lease(&self, lease: &Lease, funds: Option<&Funds>, now: Timestamp) -> Option<Step> {
        let stops = [self.account_stop(lease, funds, now), self.ceiling_stop(lease, now)];
        let stop = stops.into_iter().flatten().min_by_key(|(at, _)| *at);
        if let Some((at, cause)) = stop.filter(|(at, _)| *at <= now) {
            return Some(Step::Stop(lease.id(), cause, at));
        }
        let previous = self.notice_of(lease);
        let is_reclaim = |notice: &Notice| notice.cause == Some(Cause::Reclaimed);
        if !lease.keeps_placement()
            || previous.is_some_and(|previous| is_reclaim(&previous) && now.since(previous.stop).0 < NOTICE_SLACK_MS)
        {
            return None;
        }
        let stop = stop.or_else(|| self.reservation_stop(lease, now));
        let notice = Notice {
            epoch: lease.epoch,
            cause: stop.map(|(_, cause)| cause),
            stop: stop.map_or(now, |(at, _)| at),
        };
        let is_unchanged = previous.map_or(stop.is_none(), |previous| {
            previous.cause == notice.cause && previous.stop.0.abs_diff(notice.stop.0) <= NOTICE_SLACK_MS
        });
        (!is_unchanged).then_some(Step::Warn(lease.id(), notice))
    }

    /// Returns when the tenant's account stops a lease, if that is within the notice period and before the lease
    /// expires.
    fn account_stop(&self, lease: &Lease, funds: Option<&Funds>, now: Timestamp) -> Option<(Timestamp, Cause)> {
        match self.books.accounts.get(&lease.requested.tenant)?.status {
            Status::Suspended => return Some((now, Cause::Suspended)),
            Status::Closed => return Some((now, Cause::Closed)),
            // Its reservation is billed whether it runs or not.
            Status::Active if self.is_uncharged(lease) => return self.suspension_ahead(lease, funds?, now),
            // Its grace period is held back. It waits for a payment like any queued lease, or is stopped if it resumes.
            Status::Active if self.cluster.level >= RELEASE_0_4 && is_requeued(lease) => return None,
            Status::Active => {}
        }
        let gauges = funds?.gauges.iter().filter(|gauge| gauge.binds(self.spender(lease)));
        let cause = |gauge: &Gauge| {
            if gauge.scope == Scope::Funds {
                Cause::Funds
            } else {
                Cause::Budget
            }
        };
        // Until it reaches the minimum charge, running costs no more than stopping.
        let prepaid = Span(
            self.minimum_shortfall(lease, now)
                .0
                .saturating_sub(self.billed_grace(lease).0),
        );
        let paid_until = (prepaid > Span(0) && lease.expires.is_some()).then(|| now.plus(prepaid));
        let stops = gauges.filter_map(|gauge| {
            let at = exhausted_at(gauge, now)?;
            let at = if self.is_self_imposed(&gauge.scope) {
                at.max(now)
            } else {
                at
            };
            Some((paid_until.map_or(at, |until| until.max(at)), cause(gauge)))
        });
        let horizon = now.plus(self.current_policy().stop_notice);
        let in_time = |at: Timestamp| at <= horizon && lease.expires.is_none_or(|expires| at < expires);
        stops.filter(|(at, _)| in_time(*at)).min_by_key(|(at, _)| *at)
    }

    /// Returns when a debt will suspend a lease's reservation, if that is within the notice period. It only warns: the
    /// suspension itself stops the lease.
    fn suspension_ahead(&self, lease: &Lease, funds: &Funds, now: Timestamp) -> Option<(Timestamp, Cause)> {
        let made = &self.reservations.get(&self.claim_of(lease.id())?)?.made;
        let (cover, held) = (self.cover(&made.tenant, funds)?, self.earmark(made, now));
        // Other leases stop before they spend what is held.
        if 0 < held && held <= cover {
            return None;
        }
        let rate = u64::try_from(self.with_tax(&made.tenant, funds.micros_per_hour.into())).ok()?;
        let at = now.plus(affordable(u64::try_from(cover).ok()?, rate)?.max(Span(1)));
        let end = lease
            .expires
            .map_or(made.window.until, |expires| expires.min(made.window.until));
        (at <= now.plus(self.current_policy().stop_notice) && at < end).then_some((at, Cause::Funds))
    }

    /// Returns when the current or announced spot price exceeds a lease's ceiling.
    fn ceiling_stop(&self, lease: &Lease, now: Timestamp) -> Option<(Timestamp, Cause)> {
        let tariff = lease.requested.tariff;
        let ceiling = self.lease_fields(lease.id()).spot_ceiling_micros;
        let ceiling = ceiling.filter(|_| lease.keeps_placement() && self.policy(tariff).spot_floating)?;
        let stop_times = self.lease_item(lease).models.into_iter().filter_map(|model| {
            if self.exceeds_ceiling(lease, &model) {
                return Some(now);
            }
            let next = self.books.spot(&model)?.next.as_ref()?;
            let list = self.price(tariff, &model, Plan::OnDemand)?;
            (next.micros.min(list) > ceiling).then_some(next.from.max(now.plus(Span(1))))
        });
        stop_times.min().map(|at| (at, Cause::PriceCeiling))
    }

    /// Returns when a reservation preempts a spot lease, if that is within the reclaim notice period.
    fn reservation_stop(&self, lease: &Lease, now: Timestamp) -> Option<(Timestamp, Cause)> {
        let (terms, notice) = (
            &lease.requested.terms,
            self.policy(lease.requested.tariff).reclaim_notice,
        );
        let placement = lease
            .placement
            .as_ref()
            .filter(|_| terms.plan == Plan::Spot && notice > Span(0))?;
        let from = self.reserved_from(placement.members.iter().map(|member| &member.allocation), now)?;
        let stop = Timestamp(from.0.saturating_sub(terms.grace.0 + LEAVE_MS));
        let overruns = lease.expires.is_none_or(|expires| expires.plus(terms.grace) > from);
        (overruns && now < stop && stop <= now.plus(notice)).then_some((stop, Cause::Reclaimed))
    }
}
