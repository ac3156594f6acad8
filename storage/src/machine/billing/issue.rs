//! Issues a month's invoices: fixes their settings and gives them consecutive numbers.

use holdfast_proto::billing::month::Month;
use holdfast_proto::billing::policy::{Policy, split_invoice_number};
use holdfast_proto::id::TenantId;

use super::Books;

impl Books {
    /// Returns a closed invoice's consecutive number, if it has one.
    #[must_use]
    pub fn invoice_number(&self, month: Month, tenant: &TenantId, currency: &str) -> Option<&str> {
        let number = self.numbers.get(&(month, tenant.clone(), currency.to_owned()));
        number.map(String::as_str)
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
