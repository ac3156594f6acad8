//! Holdbacks: funds set aside on an account with spending limits, to cover the unavoidable costs of its leases and
//! reservations.
//!
//! `books` is the billing state, and a tab is one lease's running part of it. A reservation record's `made` is the
//! reservation itself, and `cluster.level` is the cluster version.

use holdfast_proto::billing::account::{Cause, Scope};
use holdfast_proto::billing::ledger::{Entry, Item, Kind};
use holdfast_proto::billing::money::{WHOLE_PPM, minor_unit, scale, signed};
use holdfast_proto::billing::month::STANDARD_MONTH;
use holdfast_proto::billing::policy::FREE_GRACE;
use holdfast_proto::billing::tax::TaxRate;
use holdfast_proto::displacement;
use holdfast_proto::id::{ReservationId, TenantId};
use holdfast_proto::lease::EndReason;
use holdfast_proto::reservation::Reservation;
use holdfast_proto::silence::SILENCE_MS_MIN;
use holdfast_proto::tariff::{ChargeLine, affordable, amount_micros};
use holdfast_proto::time::{Span, Timestamp};
use holdfast_proto::version::{ACCOUNTING, RELEASE_0_4, RESILIENCE, SELF_SERVICE};

use super::funds::{Funds, Gauge};
use super::tally::Tally;
use crate::machine::meter;
use crate::machine::state::{Lease, State};

/// The running time that an account with limits must be able to afford for a new placement. Otherwise its last fraction
/// of a cent would buy repeated starts, each with a free grace period.
pub(in crate::machine) const FUNDED_MIN: Span = Span::seconds(1);

impl State {
    /// Returns the time that a lease must still pay for to reach the minimum charge.
    pub(super) fn minimum_shortfall(&self, lease: &Lease, at: Timestamp) -> Span {
        let minimum = self.policy(lease.requested.tariff).minimum;
        if minimum == Span(0) || self.cluster.level < ACCOUNTING || lease.status.is_ended() {
            return Span(0);
        }
        let running = meter::line(lease, at);
        let lines = lease.meter.lines.iter().chain(&running);
        Span(minimum.0.saturating_sub(lines.map(|line| meter::charged(line).0).sum()))
    }

    /// Returns the unspent part of a lease's cost cap.
    #[doc(hidden)]
    #[must_use]
    pub fn cap_left(lease: &Lease, at: Timestamp) -> Option<u64> {
        let cap = lease.requested.terms.cap_micros?;
        let running = meter::line(lease, at).map_or(0, |line| line.amount_micros);
        Some(cap.saturating_sub(lease.meter.charged_micros).saturating_sub(running))
    }

    /// Returns the further cost of a lease if it is stopped at `at`: the greater of its billed grace period and the
    /// rest of the minimum charge.
    pub(in crate::machine) fn holdback(&self, lease: &Lease, at: Timestamp) -> u64 {
        let cost = |span, rate| amount_micros(span, rate).unwrap_or(u64::MAX);
        let rate = lease
            .placement
            .as_ref()
            .filter(|_| lease.holds_gpus())
            .map_or(0, |placement| placement.micros_per_hour);
        let last_rate = lease.meter.lines.last().map_or(0, |line| line.micros_per_hour);
        let minimum = cost(self.minimum_shortfall(lease, at), rate.max(last_rate));
        let minimum = minimum.min(Self::cap_left(lease, at).unwrap_or(u64::MAX));
        cost(self.billed_grace(lease), rate).max(minimum)
    }

    /// Returns the leases that hold no GPUs, and may still owe a part of the minimum charge.
    pub(super) fn requeued_leases(&self) -> impl Iterator<Item = &std::sync::Arc<Lease>> {
        let has_minimum =
            self.cluster.level >= ACCOUNTING && self.books.policies.values().any(|policy| policy.minimum > Span(0));
        let waiting = self.index.waiting.keys().take_while(move |_| has_minimum);
        waiting
            .filter_map(|(_, lease)| self.leases.get(lease))
            .filter(|lease| !lease.meter.lines.is_empty() && !lease.holds_gpus())
    }

    /// Returns how much of a reservation its tenant's funds must cover: all of it on a prepaid account (credit limit
    /// 0), and otherwise a month.
    pub(in crate::machine) fn funded_term(&self, tenant: &TenantId, id: ReservationId) -> Span {
        // Reservations made before the upgrade to cluster version 19 need only a month's funds.
        let is_new = self
            .books
            .policy_starts
            .first()
            .is_some_and(|(upgraded, _)| *upgraded < id.0);
        match self.books.account(tenant).credit_limit_micros {
            Some(0) if is_new => Span(u64::MAX),
            _ => STANDARD_MONTH,
        }
    }

    /// Returns the amount still set aside for a reservation, with tax.
    pub(in crate::machine) fn earmark(&self, reservation: &Reservation, at: Timestamp) -> i128 {
        let term = reservation
            .window
            .length()
            .min(self.funded_term(&reservation.tenant, reservation.reservation));
        let left = reservation
            .window
            .from
            .plus(term)
            .since(at.max(reservation.window.from));
        let tax = self.books.tax_at(&reservation.tenant, reservation.reservation.0);
        let rounding = self.tax_rounding(tax, at.max(reservation.window.from), left);
        tax.gross(
            reservation
                .price_micros(left)
                .unwrap_or(u64::MAX)
                .saturating_add(rounding)
                .into(),
        )
    }

    /// Returns an upper bound on the extra tax from rounding when a charge is split across monthly invoices.
    /// From cluster version 24 it is 0, because an overdraft from rounding is written off.
    pub(in crate::machine) fn tax_rounding(&self, tax: TaxRate, from: Timestamp, span: Span) -> u64 {
        let months = self
            .books
            .month_of(from.plus(span))
            .0
            .saturating_sub(self.books.month_of(from).0);
        let half_minor_unit = minor_unit(self.currency(self.cluster.tariff)).unsigned_abs() / 2;
        if tax.added_ppm() > 0 && self.cluster.level < RESILIENCE {
            u64::from(months) * half_minor_unit
        } else {
            0
        }
    }

    /// Whether an idle tenant's credit limit covers its draft invoice plus a charge of `micros`. The rounded invoice
    /// total can be less than the exact sum.
    pub(in crate::machine) fn covers_as_invoiced(&self, tenant: &TenantId, micros: u64, at: Timestamp) -> bool {
        let (is_tenant, currency) = (|other: &TenantId| other == tenant, self.currency(self.cluster.tariff));
        let is_idle = self.reservations_of(tenant).next().is_none()
            && !self.live_leases().any(|lease| is_tenant(&lease.requested.tenant));
        let Some(limit) = self.books.account(tenant).credit_limit_micros.filter(|_| is_idle) else {
            return false;
        };
        let mut drafts = self.books.drafts(&self.accruals(at, &is_tenant), &is_tenant);
        let draft = drafts.entry((tenant.clone(), currency.to_owned())).or_default();
        let item = Item::account(tenant.clone(), currency.to_owned());
        let line = Entry::new(item, self.books.month_of(at), Kind::Reservation, at, 0, signed(micros));
        let gross = |tally: &Tally| i128::from(tally.sums(currency).gross_micros());
        let funds = self.books.settled(tenant, currency) + i128::from(limit);
        // A quote rounds the charge and its tax as if the invoice had no other line.
        let (rate, mut quote) = (self.current_policy().tax_rate(tenant), Tally::default());
        quote.add(rate, &line);
        let covers_quote = self.cluster.level >= RESILIENCE && gross(draft) + gross(&quote) <= funds;
        draft.add(rate, &line);
        line.rounded_micros > 0 && (covers_quote || gross(draft) <= funds)
    }

    /// Returns the total holdback for a tenant's leases, with tax; 0 without a credit limit.
    pub(in crate::machine) fn held_back(&self, tenant: &TenantId, at: Timestamp) -> i128 {
        let applies = self.cluster.level >= ACCOUNTING && self.books.account(tenant).credit_limit_micros.is_some();
        let leases = self
            .live_leases()
            .filter(|lease| applies && lease.requested.tenant == *tenant);
        leases
            .map(|lease| {
                self.books
                    .lease_tax(tenant, lease.id())
                    .gross(self.holdback(lease, at).into())
            })
            .sum()
    }

    /// Returns the funds available to leases, excluding those set aside when a reservation was admitted.
    pub(super) fn spendable(&self, tenant: &TenantId, mut gauge: Gauge, at: Timestamp) -> Gauge {
        let applies = self.cluster.level >= ACCOUNTING;
        for reserved in self.reservations_of(tenant).filter(|_| applies) {
            let tax = self.books.tax_at(tenant, reserved.made.reservation.0);
            let taxed = |micros: u64| u64::try_from(tax.gross(micros.into())).unwrap_or(u64::MAX);
            let cost = u64::try_from(self.earmark(&reserved.made, at)).unwrap_or(u64::MAX);
            if cost > 0 {
                gauge.left_micros = gauge.left_micros.saturating_sub(signed(cost));
                gauge.micros_per_hour = gauge
                    .micros_per_hour
                    .saturating_sub(taxed(self.served_rate(reserved, at)));
            }
        }
        gauge
    }

    /// Returns how much more a lease may spend before tax, and which limit is the tightest. `own_micros`, the lease's
    /// own holdback, counts as available.
    pub(in crate::machine) fn headroom(&self, lease: &Lease, funds: &Funds, own_micros: u64) -> Option<(u64, Cause)> {
        let tenant = &lease.requested.tenant;
        let tax = self.books.lease_tax(tenant, lease.id());
        let left = |gauge: &Gauge| {
            let (left, whole) = (i128::from(gauge.left_micros), i128::from(WHOLE_PPM));
            let (left, cause) = match gauge.scope {
                Scope::Funds => (left * whole / tax.gross(whole), Cause::Funds),
                _ => (left, Cause::Budget),
            };
            (u64::try_from(left + i128::from(own_micros)).unwrap_or(0), cause)
        };
        let binding = funds.gauges.iter().filter(|gauge| gauge.binds(self.spender(lease)));
        binding.map(left).min_by_key(|(left, _)| *left)
    }

    /// Returns how long a lease can run within its tenant's limits, assuming that all the tenant's placed leases are
    /// billed, even those whose meters are paused.
    #[doc(hidden)]
    #[must_use]
    pub fn funded_span(&self, lease: &Lease) -> Option<Span> {
        let (tenant, at) = (&lease.requested.tenant, self.applied.stamp);
        if lease.placement.as_ref()?.micros_per_hour == 0 || !self.books.accounts.get(tenant)?.is_limited() {
            return None;
        }
        let span_of = |gauge: Gauge| {
            // Only leases in a budget's scope spend it.
            let spends = |other: &Lease| self.cluster.level < SELF_SERVICE || gauge.binds(self.spender(other));
            let leases = self
                .placed_leases()
                .filter(|other| other.requested.tenant == *tenant && spends(other));
            let rates = leases
                .flat_map(|other| &other.placement)
                .map(|placement| placement.micros_per_hour);
            let funds = Funds {
                gauges: vec![gauge.clone()],
                ..Funds::default()
            };
            affordable(self.headroom(lease, &funds, 0)?.0, rates.fold(0, u64::saturating_add))
        };
        let span = self.funds_of(tenant, at).gauges.into_iter().filter_map(span_of).min()?;
        let held_back_time = self.billed_grace(lease).max(self.minimum_shortfall(lease, at));
        Some(Span(span.0.saturating_add(held_back_time.0)))
    }

    /// Returns a lease's effective grace period. Until an attempt has been billed for [`FREE_GRACE`], the period is
    /// limited to the time that the lease can pay for.
    #[doc(hidden)]
    #[must_use]
    pub fn granted_grace(&self, lease: &Lease) -> Span {
        let terms = &lease.requested.terms;
        let rate = lease
            .placement
            .as_ref()
            .map_or(0, |placement| placement.micros_per_hour);
        let capped = terms
            .cap_micros
            .and_then(|cap| affordable(cap, rate))
            .filter(|paid| *paid < FREE_GRACE);
        // A supervisor uses the grace period from launch when the lease expires, so limit it by funds only if a stop is
        // imminent. An involuntary stop keeps its grace period for a final checkpoint.
        let is_stop_imminent = lease.end_reason() == Some(EndReason::Released) || lease.duration < FREE_GRACE;
        let attempt = self
            .books
            .attempts
            .get(&(lease.id(), lease.epoch))
            .filter(|attempt| is_stop_imminent && !attempt.faulted);
        let funded = attempt
            .map(|attempt| attempt.billed_by(lease, lease.epoch, self.applied.stamp))
            .filter(|billed| *billed < FREE_GRACE)
            .and_then(|billed| Some(Span(self.funded_span(lease)?.0.saturating_add(billed.0))));
        // A lease that names a commitment must not wait for its guests.
        let displaced = self.displaced.get(&lease.id()).filter(|_| self.is_guest(lease.id()));
        let yielded = matches!(displaced, Some(displacement::Cause::Reserved(_))).then_some(FREE_GRACE);
        capped
            .into_iter()
            .chain(funded)
            .chain(yielded)
            .fold(terms.grace, Span::min)
    }

    /// Returns how much longer a running lease can run within its tenant's limits, at the current burn rate.
    #[doc(hidden)]
    #[must_use]
    pub fn funded_runway(&self, lease: &Lease) -> Option<Span> {
        let (tenant, at) = (&lease.requested.tenant, self.applied.stamp);
        if self.is_uncharged(lease) || !self.books.accounts.get(tenant)?.is_limited() {
            return None;
        }
        let gauges = self.funds_of(tenant, at).gauges;
        let binding = gauges.iter().filter(|gauge| gauge.binds(self.spender(lease)));
        let runway = binding.filter_map(Gauge::runway).min()?;
        Some(Span(runway.0.saturating_add(self.minimum_shortfall(lease, at).0)))
    }

    /// Removes from a closing charge line the time between the tenant's funds running out and the account review
    /// stopping the lease.
    pub(in crate::machine) fn within_funds(
        &self,
        lease: &Lease,
        line: ChargeLine,
        at: Timestamp,
    ) -> Option<ChargeLine> {
        let tenant = &lease.requested.tenant;
        let has_limit = self
            .books
            .accounts
            .get(tenant)
            .is_some_and(|account| account.credit_limit_micros.is_some());
        if !has_limit || line.micros_per_hour == 0 || self.cluster.level < ACCOUNTING {
            return Some(line);
        }
        let mut funds = self.funds_of(tenant, at);
        funds.gauges.retain(|gauge| gauge.scope == Scope::Funds);
        Some(self.within_limits(lease, line, &funds, Span(0))).filter(|line| meter::charged(line) > Span(0))
    }

    /// The hourly rate of a tenant's leases whose meters are paused. They may have exhausted its funds just before.
    fn paused_rate(&self, tenant: &TenantId) -> u64 {
        let is_paused = |lease: &Lease| lease.meter.open.is_some_and(|open| open.suspended.is_some());
        self.placed_leases()
            .filter(|lease| self.cluster.level >= RELEASE_0_4 && lease.requested.tenant == *tenant && is_paused(lease))
            .flat_map(|lease| &lease.placement)
            .map(|placement| placement.micros_per_hour)
            .fold(0, u64::saturating_add)
    }

    /// Removes from a closing charge line the time by which it exceeds the limits in `funds`, but leaves `minimum`.
    pub(in crate::machine) fn within_limits(
        &self,
        lease: &Lease,
        mut line: ChargeLine,
        funds: &Funds,
        minimum: Span,
    ) -> ChargeLine {
        let rate = line.micros_per_hour;
        // Forgive at most `SILENCE_MS_MIN` of spending. A larger debt has another cause, such as a lowered limit.
        let burn_rate = funds
            .micros_per_hour
            .saturating_add(self.paused_rate(&lease.requested.tenant));
        let forgivable_micros = amount_micros(Span(SILENCE_MS_MIN), burn_rate.saturating_add(rate)).unwrap_or(0);
        let left = self
            .headroom(lease, funds, forgivable_micros)
            .map(|(left, _)| left)
            .filter(|left| *left > 0);
        let over_ms = scale(
            forgivable_micros.saturating_sub(left.unwrap_or(forgivable_micros)),
            3_600_000,
            rate,
        );
        let posted = self.books.tab(lease.id()).accrued.span;
        let removable_ms = meter::charged(&line).0.saturating_sub(posted.max(minimum).0);
        line.unpaid.0 += over_ms.min(SILENCE_MS_MIN).min(removable_ms);
        line.amount_micros = amount_micros(meter::charged(&line), rate).unwrap_or(u64::MAX);
        line
    }

    /// Returns the highest hourly rate that the tenant can afford for a lease's next placement, and which limit is the
    /// tightest.
    ///
    /// `funds` costs a pass over the running leases, and is called only if a limit can matter.
    #[doc(hidden)]
    pub fn affordable_rate(&self, lease: &Lease, funds: impl FnOnce() -> Funds) -> Option<(u64, Cause)> {
        let (tenant, at) = (&lease.requested.tenant, self.applied.stamp);
        self.books
            .accounts
            .get(tenant)
            .filter(|account| account.is_limited() && self.cluster.level >= ACCOUNTING)?;
        let span = self
            .billed_grace(lease)
            .max(self.minimum_shortfall(lease, at))
            .max(FUNDED_MIN);
        let (left, cause) = self.headroom(lease, &funds(), self.holdback(lease, at))?;
        let is_capped_below = Self::cap_left(lease, at).is_some_and(|cap| cap < left);
        // Leave one micro-unit unspent, or the next account review would stop the tenant's other leases.
        (!is_capped_below).then(|| (scale(left.saturating_sub(1), 3_600_000, span.0), cause))
    }

    /// Returns the account's limit that would not cover a running lease's holdback at a new rate.
    pub(in crate::machine) fn limit_below(&self, lease: &Lease, rate: u64, at: Timestamp) -> Option<Cause> {
        let (most, cause) = self.affordable_rate(lease, || self.funds_of(&lease.requested.tenant, at))?;
        (rate > most).then_some(cause)
    }

    /// Whether a running lease's cost cap would cover its grace period at a new rate.
    pub(in crate::machine) fn cap_covers(&self, lease: &Lease, rate: u64, at: Timestamp) -> bool {
        let grace = amount_micros(self.billed_grace(lease), rate).unwrap_or(u64::MAX);
        Self::cap_left(lease, at).is_none_or(|left| grace <= left)
    }
}
