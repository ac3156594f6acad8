//! Whether a tenant's money covers its reservations. One that it does not cover is suspended: it holds no GPUs,
//! and is still billed.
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

    /// Whether a reservation's suspension has ended, and it has not got GPUs again. That time is neither billed nor
    /// downtime, for which its tenant would earn a credit.
    pub(in crate::machine) fn awaits_gpus(&self, made: &Reservation) -> bool {
        made.allocations.is_empty() && self.fields_of(&Entity::Reservation(made.reservation)).suspended == Some(false)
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

    /// Whether a tenant's money covers a suspended reservation again, beside its standing ones.
    pub(in crate::machine) fn covers_again(&self, made: &Reservation, funds: &Funds, now: Timestamp) -> bool {
        let all = self.standing_reservations(&made.tenant).chain([made]);
        let cost: i128 = all.map(|made| self.earmark(made, now)).sum();
        self.cover(&made.tenant, funds).is_none_or(|cover| cost <= cover)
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
    /// When it is too short, too far ahead or one too many.
    #[doc(hidden)]
    pub fn check_reservation_terms(&self, tenant: &TenantId, window: Window, now: Timestamp) -> Result<(), Rejection> {
        let (shortest, ahead_max, count_max) = self.current_policy().reservations.limits(self.is_self_service(tenant));
        let problem = match window.length() {
            _ if self.cluster.level < RELEASE_0_4 => return Ok(()),
            _ if self.reservations_of(tenant).count() >= count_max => {
                format!("the tariff limits the number of tenant {tenant}'s reservations to {count_max}")
            }
            length if length < shortest => {
                format!("the tariff's shortest reservation for tenant {tenant} is {shortest}")
            }
            _ if window.from.since(now) > ahead_max => {
                format!("the tariff lets tenant {tenant} reserve at most {ahead_max} ahead")
            }
            _ => return Ok(()),
        };
        Err(Rejection::ReservationConflict { problem })
    }

    /// Checks that a new reservation of this length and hourly rate needs no trial credit, unless the tariff allows it.
    pub(in crate::machine) fn check_trial_credit(
        &self,
        tenant: &TenantId,
        cost: (Span, u64),
        now: Timestamp,
    ) -> Result<(), Rejection> {
        let applies = self.cluster.level >= RELEASE_0_4 && !self.current_policy().reservations.trial_credit;
        let Some(micros) = self.payment_needed(tenant, cost, now).filter(|_| applies) else {
            return Ok(());
        };
        let amount = display::amount(micros, self.currency(self.cluster.tariff));
        let problem =
            format!("pay at least {amount} more for this reservation; trial credit does not count towards it");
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
