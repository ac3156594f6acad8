//! Computes invoice totals, for the balance, the draft invoice and the month's close.
//!
//! From cluster version 19, a charge is taxed at the rate in force when its lease or reservation was requested or
//! repriced, and a refund at the rate of the refunded charge. An invoice's subtotals (its tally) therefore have one band per tax rate.

use std::collections::BTreeMap;

use holdfast_proto::billing::ledger::{Entry, Kind, Subject};
use holdfast_proto::billing::money::minor_unit;
use holdfast_proto::billing::month::Month;
use holdfast_proto::billing::policy::Policy;
use holdfast_proto::billing::tax::{TaxRate, billed};
use holdfast_proto::id::{LeaseId, TenantId};
use holdfast_proto::time::Timestamp;

use super::{Books, RefundTarget, Statement};
use crate::machine::state::State;

/// The lines of one invoice at one tax rate. Its layout is stored.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub struct Band {
    /// The rate.
    pub rate: TaxRate,
    pub(in crate::machine) exact_micros: i64,
    pub(in crate::machine) rounded_micros: i64,
    /// The refunds among the lines, as a negative amount.
    refunds_micros: i64,
    /// Refunds of its charges, on this invoice or a later one.
    pub(in crate::machine) refunded_micros: u64,
}

/// Totals of a set of lines, in whole minor units.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Sums {
    /// Adjustment that keeps the lines' rounding errors from accumulating.
    pub rounding_micros: i64,
    /// The total without tax.
    pub net_micros: i64,
    /// The tax.
    pub tax_micros: i64,
    /// The part of the tax that the lines include.
    pub included_micros: i64,
}

impl Sums {
    /// Returns the total with tax.
    #[must_use]
    pub fn gross_micros(&self) -> i64 {
        self.net_micros.saturating_add(self.tax_micros)
    }
}

impl Band {
    /// Returns its totals.
    #[must_use]
    pub fn sums(&self, currency: &str) -> Sums {
        let billed = billed(self.exact_micros, self.rounded_micros, currency);
        let tax_micros = self.rate.tax(billed, currency);
        let included_micros = if self.rate.included { tax_micros } else { 0 };
        Sums {
            rounding_micros: billed.saturating_sub(self.rounded_micros),
            net_micros: billed.saturating_sub(included_micros),
            tax_micros,
            included_micros,
        }
    }

    /// Returns how much of its charges, exact or as billed, has not been refunded.
    fn refundable(&self, currency: &str) -> u64 {
        let lines = billed(self.exact_micros, self.rounded_micros, currency).max(self.exact_micros);
        let charged = lines.saturating_sub(self.refunds_micros).max(0);
        charged.unsigned_abs().saturating_sub(self.refunded_micros)
    }
}

/// The bands of one invoice, in order of rate. Its layout is stored.
#[derive(Debug, Clone, Default, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub struct Tally(Vec<Band>);

impl Tally {
    /// Returns the bands.
    #[must_use]
    pub fn bands(&self) -> &[Band] {
        &self.0
    }

    pub(in crate::machine) fn band(&mut self, rate: TaxRate) -> &mut Band {
        let at = self.0.partition_point(|band| band.rate < rate);
        if self.0.get(at).is_none_or(|band| band.rate != rate) {
            self.0.insert(
                at,
                Band {
                    rate,
                    ..Band::default()
                },
            );
        }
        &mut self.0[at]
    }

    /// Adds an entry that is a line of the invoice.
    pub fn add(&mut self, rate: TaxRate, entry: &Entry) {
        debug_assert!(entry.kind.is_line(), "{:?} is not taxed", entry.kind);
        let band = self.band(rate);
        band.exact_micros = band.exact_micros.saturating_add(entry.amount_micros);
        band.rounded_micros = band.rounded_micros.saturating_add(entry.rounded_micros);
        if entry.kind == Kind::Refund {
            band.refunds_micros = band.refunds_micros.saturating_add(entry.amount_micros);
        }
    }

    /// Returns the totals of all bands.
    #[must_use]
    pub fn sums(&self, currency: &str) -> Sums {
        let bands = self.0.iter().map(|band| band.sums(currency));
        bands.fold(Sums::default(), |all, band| Sums {
            rounding_micros: all.rounding_micros.saturating_add(band.rounding_micros),
            net_micros: all.net_micros.saturating_add(band.net_micros),
            tax_micros: all.tax_micros.saturating_add(band.tax_micros),
            included_micros: all.included_micros.saturating_add(band.included_micros),
        })
    }

    /// Returns the total with tax, before any rounding.
    pub(super) fn exact_gross(&self) -> i128 {
        let bands = self.0.iter();
        bands.map(|band| band.rate.gross(band.exact_micros.into())).sum()
    }

    /// Returns the amount that counts against a credit limit.
    ///
    /// Unlike the rounded total, the amount grows smoothly, so the time when funds run out can be computed. It is never
    /// a whole minor unit below the total, so one invoice's rounding cannot overdraw funds of whole minor units.
    pub(super) fn exposure(&self, currency: &str) -> i128 {
        let unit = i128::from(minor_unit(currency));
        // Allow 0.9 minor units plus tax for each band's line rounding, and 0.5 for rounding its added tax.
        let mut error = 0_i128;
        for band in self.0.iter().filter(|band| band.exact_micros != 0) {
            error += band.rate.gross(unit * 9 / 10) + if band.rate.added_ppm() > 0 { unit / 2 } else { 0 };
        }
        self.exact_gross() + (error - unit * 9 / 10).max(0)
    }
}

impl Books {
    /// Whether a month's invoices have bands. Earlier ones were taxed as a whole, at the rate in force when they closed.
    #[must_use]
    pub fn is_tallied(&self, month: Month) -> bool {
        self.closings.contains_key(&month) || (Some(month) == self.month() && !self.policy_starts.is_empty())
    }

    /// Returns the posted lines of an invoice, if its month [is tallied](Self::is_tallied) and it has any.
    #[must_use]
    pub fn tally(&self, month: Month, tenant: &TenantId, currency: &str) -> Option<&Tally> {
        self.tallies.get(&(month, tenant.clone(), currency.to_owned()))
    }

    /// Returns a tariff version with the policy in force at a log index; `None` before cluster version 19.
    fn tariff_at(&self, index: u64) -> Option<u32> {
        let earlier = self.policy_starts.iter().take_while(|(start, _)| **start <= index);
        earlier.last().map(|(_, tariff)| *tariff)
    }

    /// Returns the tax rate in force at a log index. The ID of a lease or reservation is the index of its request.
    pub(in crate::machine) fn tax_at(&self, tenant: &TenantId, index: u64) -> TaxRate {
        // Charges from before version 19 keep the rate that the balance showed at the upgrade.
        let first = self.policy_starts.first().map_or(u32::MAX, |(_, tariff)| *tariff);
        let tariff = self.tariff_at(index).unwrap_or(first);
        let earlier = self.policies.iter().take_while(|(first, _)| **first <= tariff);
        earlier
            .last()
            .map(|(_, policy)| policy.tax_rate(tenant))
            .unwrap_or_default()
    }

    /// Returns each tax rate that a lease has had, after the log index from which it applies.
    pub(in crate::machine) fn lease_taxes(
        &self,
        tenant: &TenantId,
        lease: LeaseId,
    ) -> impl Iterator<Item = (u64, TaxRate)> {
        let changes = self.tax_changes.iter_from(&(lease.index, 0));
        let own = changes.map_while(move |((of, from), rate)| (*of == lease.index).then_some((*from, *rate)));
        [(0, self.tax_at(tenant, lease.index))].into_iter().chain(own)
    }

    /// Returns a lease's tax rate before a log index. The entry that changes the rate posts the time at the old one.
    fn lease_tax_before(&self, tenant: &TenantId, lease: LeaseId, index: u64) -> TaxRate {
        let earlier = self
            .lease_taxes(tenant, lease)
            .take_while(|(from, _)| *from < index.max(1));
        earlier.last().map(|(_, rate)| rate).unwrap_or_default()
    }

    /// Returns a lease's current tax rate.
    pub(in crate::machine) fn lease_tax(&self, tenant: &TenantId, lease: LeaseId) -> TaxRate {
        self.lease_tax_before(tenant, lease, u64::MAX)
    }

    /// Returns the tax on an entry of a month that [is tallied](Self::is_tallied).
    #[must_use]
    pub fn tax_on(&self, entry: &Entry) -> TaxRate {
        let (tenant, posted) = (&entry.item.tenant, entry.posted_at.map_or(u64::MAX, |at| at.index));
        match entry.item.subject {
            // A refund stores its tax rate in `unit_micros`, and whether prices include the tax in `quantity`.
            _ if entry.kind == Kind::Refund && self.tariff_at(posted).is_some() => TaxRate {
                ppm: u32::try_from(entry.unit_micros).unwrap_or(0),
                included: entry.quantity > 0,
            },
            // Volumes follow the current tariff. The log entry that changes the rate also posts the storage accrued at
            // the old rate, so use the preceding index.
            _ if entry.item.volume().is_some() => self.tax_at(tenant, posted.saturating_sub(1)),
            Subject::Lease(lease) => self.lease_tax_before(tenant, lease, posted),
            Subject::Reservation(reservation) => self.tax_at(tenant, reservation.0),
            Subject::Account => self.tax_at(tenant, posted),
        }
    }

    /// Puts the open month's posted charges into bands, at the upgrade to version 19.
    pub(in crate::machine) fn start_tallies(&mut self, index: u64, tariff: u32) {
        self.policy_starts.insert(index, tariff);
        for (key @ (month, tenant, currency), totals) in &self.statements.clone() {
            let has_lines = [totals.lines_micros, totals.rounded_micros, totals.refunds_micros] != [0; 3];
            if Some(*month) == self.month() && has_lines {
                let refunded = self
                    .refunded
                    .get(&(tenant.clone(), RefundTarget::Month(*month, currency.clone())));
                let band = Band {
                    rate: self.tax_at(tenant, index),
                    exact_micros: totals.lines_micros,
                    rounded_micros: totals.rounded_micros,
                    refunds_micros: totals.refunds_micros,
                    refunded_micros: refunded.copied().unwrap_or(0),
                };
                self.tallies.insert(key.clone(), Tally(vec![band]));
            }
        }
    }

    /// Moves an invoice's lines to another invoice. Lines of a month closed before cluster version 19 get the tax rate
    /// in force at the upgrade.
    pub(super) fn move_tally(
        &mut self,
        from: &(Month, TenantId, String),
        into: &(Month, TenantId, String),
        totals: &Statement,
        refunded_micros: u64,
    ) {
        let has_lines = [totals.lines_micros, totals.rounded_micros, totals.refunds_micros] != [0; 3];
        let single_band = has_lines.then(|| Band {
            rate: self.tax_at(&from.1, 0),
            exact_micros: totals.lines_micros,
            rounded_micros: totals.rounded_micros,
            refunds_micros: totals.refunds_micros,
            refunded_micros,
        });
        for band in self
            .tallies
            .remove(from)
            .map_or_else(|| Vec::from_iter(single_band), |tally| tally.0)
        {
            super::update(&mut self.tallies, into.clone(), |tally| {
                let sum = tally.band(band.rate);
                sum.exact_micros = sum.exact_micros.saturating_add(band.exact_micros);
                sum.rounded_micros = sum.rounded_micros.saturating_add(band.rounded_micros);
                sum.refunds_micros = sum.refunds_micros.saturating_add(band.refunds_micros);
                sum.refunded_micros = sum.refunded_micros.saturating_add(band.refunded_micros);
            });
        }
    }

    /// Returns the refundable remainder of a month's charges at each tax rate.
    pub(in crate::machine) fn refundable_by_rate(
        &self,
        month: Month,
        tenant: &TenantId,
        currency: &str,
    ) -> Vec<(TaxRate, u64)> {
        if let Some(tally) = self.tally(month, tenant, currency) {
            return tally
                .0
                .iter()
                .map(|band| (band.rate, band.refundable(currency)))
                .collect();
        }
        let rate = self.untallied_rate(tenant, currency, self.statement(month, tenant, currency));
        let left = self.refundable(tenant, currency, month..=month);
        left.map(|(_, left)| (rate, left)).collect()
    }

    /// Infers the tax rate of a month without bands, because the state machine cannot read the sealed records that hold
    /// it. Uses the latest policy from before the upgrade that reproduces the month's tax.
    fn untallied_rate(&self, tenant: &TenantId, currency: &str, totals: Statement) -> TaxRate {
        let upgraded = self.policy_starts.first().map_or(u32::MAX, |(_, tariff)| *tariff);
        let earlier = self.policies.iter().take_while(|(first, _)| **first <= upgraded);
        let rates = earlier.map(|(_, policy)| policy.tax_rate(tenant));
        let matching = rates.filter(|rate| rate.tax(totals.rounded_micros, currency) == totals.tax_micros);
        matching.last().unwrap_or_default()
    }

    /// Returns the open month's invoices of the chosen tenants by currency, with their `accruals`.
    #[must_use]
    pub fn drafts(
        &self,
        accruals: &[Entry],
        includes_tenant: &dyn Fn(&TenantId) -> bool,
    ) -> BTreeMap<(TenantId, String), Tally> {
        let posted = self
            .tallies
            .iter()
            .filter(|((month, tenant, _), _)| Some(*month) == self.month() && includes_tenant(tenant));
        let mut drafts: BTreeMap<_, _> = posted
            .map(|((_, tenant, currency), tally)| ((tenant.clone(), currency.clone()), tally.clone()))
            .collect();
        for entry in accruals.iter().filter(|entry| self.is_tallied(entry.month)) {
            let key = (entry.item.tenant.clone(), entry.item.currency.clone());
            drafts.entry(key).or_default().add(self.tax_on(entry), entry);
        }
        drafts
    }

    /// Returns a tenant's payments less its closed invoices.
    pub(super) fn settled(&self, tenant: &TenantId, currency: &str) -> i128 {
        let open = self.statement(self.month().unwrap_or_default(), tenant, currency);
        i128::from(open.lines_micros) - self.owed(tenant, currency)
    }
}

impl State {
    /// Returns the closing balance of a tenant's draft invoice in any currency; below cluster version 19, its posted
    /// balance.
    #[must_use]
    pub fn balance_in(&self, tenant: &TenantId, currency: &str, at: Timestamp) -> i128 {
        let (books, is_tenant) = (&self.books, |other: &TenantId| other == tenant);
        let drafts = books.drafts(&self.accruals(at, &is_tenant), &is_tenant);
        match drafts.get(&(tenant.clone(), currency.to_owned())) {
            Some(draft) => books.settled(tenant, currency) - i128::from(draft.sums(currency).gross_micros()),
            None => -books.owed(tenant, currency),
        }
    }

    /// Returns the policy for a month's invoices; `None` unless the month [is tallied](Books::is_tallied).
    #[must_use]
    pub fn invoice_policy(&self, month: Month) -> Option<&Policy> {
        let tariff = self.books.closings.get(&month).unwrap_or(&self.cluster.tariff);
        self.books.is_tallied(month).then(|| self.policy(*tariff))
    }
}
