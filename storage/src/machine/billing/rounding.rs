//! Finds the overdraft that invoice rounding causes, so that it can be written off.
//!
//! Funds are spent and held in exact amounts, but each month's invoice rounds its lines and its tax. A charge that was
//! funded when it was admitted can therefore be invoiced for slightly more than the funds. Holding back the worst case
//! instead would reject a reservation that is funded exactly as quoted.
//!
//! `books` is the billing state, including the ledger, and `cluster.level` is the cluster version.

use holdfast_proto::billing::money::minor_unit;
use holdfast_proto::id::TenantId;
use holdfast_proto::version::RESILIENCE;

use crate::machine::state::State;

/// Minor units by which admitted charges can exceed the funds within one month. A quote and the draft invoice can each
/// round down by under two, and the exposure adds a margin of about one.
const TOLERANCE_UNITS: i128 = 5;

/// Returns the largest suffix sum of the invoices' rounding errors, given oldest first. Rounding down on an earlier
/// invoice offsets nothing, because the tenant was free to spend the difference.
fn carried(errors: impl Iterator<Item = i128>) -> i128 {
    errors.fold(0, |sum, error| (sum + error).max(0))
}

impl State {
    /// Returns the largest excess of a tenant's exact charges over its funds that is attributed to rounding.
    pub(in crate::machine) fn rounding_allowance(&self, tenant: &TenantId) -> i128 {
        if self.cluster.level < RESILIENCE {
            return 0;
        }
        let (books, currency) = (&self.books, self.currency(self.cluster.tariff));
        let closed = books
            .closings
            .keys()
            .filter_map(|month| books.tally(*month, tenant, currency));
        let errors = closed.map(|tally| i128::from(tally.sums(currency).gross_micros()) - tally.exact_gross());
        carried(errors) + TOLERANCE_UNITS * i128::from(minor_unit(currency))
    }

    /// Returns how far a tenant's posted charges, as invoiced, exceed its credit limit. `None` if they do not, or if
    /// the debt is too large to come from rounding, or may come from a chargeback.
    pub(in crate::machine) fn rounding_overdraft(&self, tenant: &TenantId) -> Option<i64> {
        let (books, currency) = (&self.books, self.currency(self.cluster.tariff));
        let limit = books.accounts.get(tenant)?.credit_limit_micros?;
        let tally = books.tally(books.month()?, tenant, currency)?;
        let funds = books.settled(tenant, currency) + i128::from(limit);
        let overdraft = i64::try_from(i128::from(tally.sums(currency).gross_micros()) - funds).ok()?;
        let is_small = overdraft > 0 && tally.exact_gross() - funds <= self.rounding_allowance(tenant);
        (is_small && !self.has_chargeback(tenant)).then_some(overdraft)
    }
}

#[cfg(test)]
mod tests {
    use super::carried;

    #[test]
    fn rounding_down_offsets_only_earlier_rounding_up() {
        assert_eq!(carried([4_000; 36].into_iter()), 144_000);
        assert_eq!(carried([4_000, -3_000].into_iter()), 1_000);
        assert_eq!(carried([-3_000, 4_000].into_iter()), 4_000);
    }
}
