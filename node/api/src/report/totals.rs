//! The list of invoices, from the totals that the state keeps in memory.

use std::collections::BTreeMap;

use holdfast_client::wire::report::{InvoiceList, InvoiceTotals};
use holdfast_proto::billing::money::tax;
use holdfast_proto::billing::month::Month;
use holdfast_storage::machine::billing::Statement;

use super::ledger::{Ledger, Scope, sum};
use super::sheet::Column::{self, Number, Text};
use super::words::{amount, status};

pub(super) const COLUMNS: [Column<'static>; 8] = [
    Text("month"),
    Text("tenant"),
    Text("status"),
    Text("currency"),
    Number("subtotal"),
    Number("tax"),
    Number("paid"),
    Number("closing_balance"),
];

/// Lists the invoices of one month or of all, oldest first.
pub(super) fn list(ledger: &Ledger<'_>, scope: &Scope, only: Option<Month>) -> InvoiceList {
    let (books, accruals) = (&ledger.state.books, ledger.accruals(scope));
    let posted = books.statements().filter(|(_, tenant, ..)| scope.has_tenant(tenant));
    let mut statements: BTreeMap<_, Statement> = posted
        .map(|(month, tenant, currency, totals)| ((month, tenant, currency), totals))
        .collect();
    for entry in &accruals {
        let key = (entry.month, &entry.item.tenant, entry.item.currency.as_str());
        let totals = statements.entry(key).or_default();
        totals.lines_micros = totals.lines_micros.saturating_add(entry.amount_micros);
        totals.posted_micros = totals.posted_micros.saturating_add(entry.amount_micros);
        totals.rounded_micros = totals.rounded_micros.saturating_add(entry.rounded_micros);
    }
    let (mut balances, mut invoices) = (BTreeMap::<_, i64>::new(), Vec::new());
    for ((month, tenant, currency), totals) in statements {
        let (subtotal, mut posted, mut tax_micros) = (totals.rounded_micros, totals.posted_micros, totals.tax_micros);
        if month == ledger.month {
            tax_micros = tax(subtotal, ledger.state.current_policy().tax_of(tenant), currency);
            posted = sum([posted, subtotal.saturating_sub(totals.lines_micros), tax_micros]);
        }
        let balance = balances.entry((tenant, currency)).or_default();
        *balance = balance.saturating_sub(posted);
        invoices.extend(only.is_none_or(|only| only == month).then(|| InvoiceTotals {
            month,
            tenant: tenant.clone(),
            currency: currency.to_owned(),
            is_final: books.is_closed(month),
            total_micros: totals.lines_micros,
            subtotal_micros: subtotal,
            tax_micros,
            paid_micros: totals.paid_micros,
            closing_balance_micros: *balance,
        }));
    }
    InvoiceList { invoices }
}

pub(super) fn cells(totals: &InvoiceTotals) -> Vec<String> {
    vec![
        totals.month.to_string(),
        totals.tenant.to_string(),
        status(totals.is_final),
        totals.currency.clone(),
        amount(totals.subtotal_micros, &totals.currency),
        amount(totals.tax_micros, &totals.currency),
        amount(totals.paid_micros, &totals.currency),
        amount(totals.closing_balance_micros, &totals.currency),
    ]
}
