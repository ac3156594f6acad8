//! Whether a tenant's money covers its reservations. One that it does not cover is suspended, and holds no GPUs.
//!
//! `books` is the billing state, `cluster.level` is the cluster version, and a reservation record's `made` is the
//! reservation itself.

use holdfast_proto::billing::display;
use holdfast_proto::fields::Entity;
use holdfast_proto::id::{ReservationId, TenantId};
use holdfast_proto::rejection::Rejection;
use holdfast_proto::reservation::{Reservation, Window};
use holdfast_proto::tariff::amount_micros;
use holdfast_proto::time::{Span, Timestamp};
use holdfast_proto::version::RELEASE_0_4;

use super::funds::Funds;
use crate::machine::state::State;

impl State {
    /// Whether a reservation is suspended for lack of funds.
    #[doc(hidden)]
    #[must_use]
    pub fn is_suspended(&self, reservation: ReservationId) -> bool {
        self.fields_of(&Entity::Reservation(reservation)).suspended == Some(true)
    }

    /// Returns a tenant's reservations that are not suspended, oldest first.
    pub(in crate::machine) fn standing_reservations(&self, tenant: &TenantId) -> impl Iterator<Item = &Reservation> {
        let all = self.reservations_of(tenant).map(|reserved| &reserved.made);
        all.filter(|made| !self.is_suspended(made.reservation))
    }

    /// Returns a tenant's balance plus its credit limit, and what rounding may have taken from them. `None` without a
    /// limit.
    pub(in crate::machine) fn cover(&self, tenant: &TenantId, funds: &Funds) -> Option<i128> {
        let limit = self.books.accounts.get(tenant)?.credit_limit_micros?;
        (self.cluster.level >= RELEASE_0_4)
            .then(|| i128::from(funds.balance_micros) + i128::from(limit) + self.rounding_allowance(tenant))
    }

    /// Returns the standing reservations for whose remaining cost the money is missing. Older ones are covered first.
    pub(in crate::machine) fn uncovered(&self, tenant: &TenantId, now: Timestamp) -> Vec<ReservationId> {
        let Some(mut left) = self.cover(tenant, &self.funds_of(tenant, now)) else {
            return Vec::new();
        };
        let uncovered = self.standing_reservations(tenant).filter(|made| {
            let cost = self.earmark(made, now);
            let is_covered = cost <= left;
            left -= if is_covered { cost } else { 0 };
            !is_covered
        });
        uncovered.map(|made| made.reservation).collect()
    }

    /// Whether a reservation may have GPUs: it is not suspended, or its tenant's money covers it again.
    #[doc(hidden)]
    #[must_use]
    pub fn may_hold_gpus(&self, made: &Reservation, now: Timestamp) -> bool {
        let is_covered = |cover: i128| {
            let all = self.standing_reservations(&made.tenant).chain([made]);
            all.map(|made| self.earmark(made, now)).sum::<i128>() <= cover
        };
        !self.is_suspended(made.reservation)
            || self
                .cover(&made.tenant, &self.funds_of(&made.tenant, now))
                .is_none_or(is_covered)
    }

    /// Returns the part of a limited tenant's funds that is set aside for its reservations and running leases.
    #[doc(hidden)]
    #[must_use]
    pub fn held_micros(&self, tenant: &TenantId, now: Timestamp) -> u64 {
        if self.books.account(tenant).credit_limit_micros.is_none() {
            return 0;
        }
        let earmarks = self
            .reservations_of(tenant)
            .map(|reserved| self.earmark(&reserved.made, now));
        u64::try_from(earmarks.sum::<i128>() + self.held_back(tenant, now)).unwrap_or(u64::MAX)
    }

    /// Whether the operator may never have dealt with a tenant: it has signed up, or is sandboxed and prepaid.
    fn is_self_service(&self, tenant: &TenantId) -> bool {
        self.tenant_fields(tenant).founder.is_some()
            || (self.sandbox_uid(tenant).is_some() && self.books.account(tenant).credit_limit_micros == Some(0))
    }

    /// Checks a new reservation against the tariff's limits.
    ///
    /// # Errors
    /// When it is too short, too far ahead or one too many, or only trial credit would pay for it.
    #[doc(hidden)]
    pub fn check_reservation_terms(
        &self,
        tenant: &TenantId,
        window: Window,
        micros_per_hour: u64,
        now: Timestamp,
    ) -> Result<(), Rejection> {
        if self.cluster.level < RELEASE_0_4 {
            return Ok(());
        }
        let terms = self.current_policy().reservations;
        let (shortest, ahead_max, count_max) = terms.limits(self.is_self_service(tenant));
        let problem = match window.length() {
            _ if self.reservations_of(tenant).count() >= count_max => {
                format!("the tariff allows tenant {tenant} at most {count_max} reservations")
            }
            length if length < shortest => {
                format!("the tariff's shortest reservation for tenant {tenant} is {shortest}")
            }
            _ if window.from.since(now) > ahead_max => {
                format!("the tariff lets tenant {tenant} reserve at most {ahead_max} ahead")
            }
            length => match self.payment_needed(tenant, (length, micros_per_hour), now) {
                Some(micros) if !terms.trial_credit => format!(
                    "trial credit cannot pay for a reservation; pay at least {} first",
                    display::amount(micros, self.currency(self.cluster.tariff))
                ),
                _ => return Ok(()),
            },
        };
        Err(Rejection::ReservationConflict { problem })
    }

    /// Returns by how much a prepaid tenant's payments fall short of its reservations and a new one, if it has had trial
    /// credit. That credit counts as spent first.
    fn payment_needed(&self, tenant: &TenantId, (length, rate): (Span, u64), now: Timestamp) -> Option<u64> {
        self.tenant_fields(tenant).trial_micros?;
        self.books
            .account(tenant)
            .credit_limit_micros
            .filter(|limit| *limit == 0)?;
        let paid = i128::from(self.deposits_of(tenant, self.currency(self.cluster.tariff))?);
        let booked = self
            .reservations_of(tenant)
            .map(|reserved| self.earmark(&reserved.made, now));
        let cost = self.with_tax(tenant, amount_micros(length, rate).unwrap_or(u64::MAX).into());
        let shortfall = booked.sum::<i128>() + cost - paid;
        let allowance = if paid > 0 { self.rounding_allowance(tenant) } else { 0 };
        (shortfall > allowance).then(|| u64::try_from(shortfall).unwrap_or(u64::MAX))
    }
}
