//! Issues a month's invoices: fixes their settings and gives them consecutive numbers.

use holdfast_proto::billing::month::Month;
use holdfast_proto::billing::policy::{Policy, split_invoice_number};
use holdfast_proto::id::TenantId;
use holdfast_proto::version::RELEASE_0_4;

use super::Books;

impl Books {
    /// Returns a closed invoice's consecutive number, if it has one.
    #[must_use]
    pub fn invoice_number(&self, month: Month, tenant: &TenantId, currency: &str) -> Option<&str> {
        let number = self.numbers.get(&(month, tenant.clone(), currency.to_owned()));
        number.map(String::as_str)
    }

    /// Returns the cluster version at which a month closed, if that was 25 or later. It fixes the layout of the month's
    /// invoices, whose bytes never change.
    #[doc(hidden)]
    #[must_use]
    pub fn closing_version(&self, month: Month) -> Option<u32> {
        self.closing_versions.get(&month).copied()
    }

    pub(in crate::machine) fn record_closing_version(&mut self, month: Month, version: u32) {
        if version >= RELEASE_0_4 {
            self.closing_versions.insert(month, version);
        }
    }

    /// Issues the open month's invoices under the tariff in force. An account with only payments gets no number.
    pub(in crate::machine) fn issue(&mut self, month: Month, tariff: u32, policy: &Policy) {
        if !self.is_tallied(month) {
            return;
        }
        self.closings.insert(month, tariff);
        let pattern = policy.first_invoice_number.as_deref().unwrap_or_default();
        let Some((prefix, first)) = split_invoice_number(pattern) else {
            return;
        };
        let width = pattern.len() - prefix.len();
        for key in self.tallies.keys().filter(|(of, ..)| *of == month) {
            // A series only increases, so no setting can repeat a number.
            let counter = self.series.get(prefix).map_or(first, |last| first.max(last + 1));
            self.series.insert(prefix.to_owned(), counter);
            self.numbers.insert(key.clone(), format!("{prefix}{counter:0width$}"));
        }
    }
}
