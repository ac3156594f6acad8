//! The list of invoices, from the totals that the billing state (`books`) keeps in memory.

use std::collections::BTreeMap;

use holdfast_client::wire::report::{InvoiceList, InvoiceTotals};
use holdfast_proto::billing::money::{round, scale, signed, tax};
use holdfast_proto::billing::month::Month;
use holdfast_storage::machine::billing::Statement;

use super::invoice::settings::InvoiceSettings;
use super::ledger::{Ledger, Scope, sum};
use super::sheet::Column::{self, Number, Text};
use super::words::{amount, optional, status};

/// The columns of a list without invoice numbers or due dates.
const PLAIN_COLUMNS: usize = 8;

const COLUMNS: [Column<'static>; 12] = [
    Text("month"),
    Text("tenant"),
    Text("status"),
    Text("currency"),
    Number("subtotal"),
    Number("tax"),
    Number("paid"),
    Number("closing_balance"),
    Text("number"),
    Text("due_date"),
    Number("amount_due"),
    Text("payment"),
];

/// Lists the invoices of one month or of all, oldest first.
///
/// A [`Statement`] has the running totals of one month, tenant and currency. A tally splits the same invoice lines by
/// tax rate, and determines the subtotal and tax. Months from before tallies existed have only a statement.
pub(super) fn list(ledger: &Ledger<'_>, scope: &Scope, only: Option<Month>) -> InvoiceList {
    let (books, accruals) = (&ledger.state.books, ledger.accruals(scope));
    let in_scope = books.statements().filter(|(_, tenant, ..)| scope.has_tenant(tenant));
    let mut statements: BTreeMap<_, Statement> = in_scope
        .map(|(month, tenant, currency, statement)| ((month, tenant, currency), statement))
        .collect();
    // Count the usage that has accrued in the open month as if it were already posted.
    for entry in &accruals {
        let key = (entry.month, &entry.item.tenant, entry.item.currency.as_str());
        let statement = statements.entry(key).or_default();
        statement.lines_micros = statement.lines_micros.saturating_add(entry.amount_micros);
        statement.posted_micros = statement.posted_micros.saturating_add(entry.amount_micros);
        statement.rounded_micros = statement.rounded_micros.saturating_add(entry.rounded_micros);
    }
    let open_tallies = books.drafts(&accruals, &|tenant| scope.has_tenant(tenant));
    let (mut balances, mut invoices) = (BTreeMap::<_, i64>::new(), Vec::new());
    for ((month, tenant, currency), statement) in statements {
        let is_open = month == ledger.month;
        let tally = match is_open {
            true => open_tallies.get(&(tenant.clone(), currency.to_owned())),
            false => books.tally(month, tenant, currency),
        };
        // The sum of the invoice's lines, before and after each is rounded to the currency's minor unit.
        let (exact_lines, rounded_lines) = (statement.lines_micros, statement.rounded_micros);
        let (subtotal, tax_micros) = match tally.map(|tally| tally.sums(currency)) {
            Some(tallied) => (tallied.net_micros, tallied.tax_micros),
            None if is_open => (
                rounded_lines,
                tax(rounded_lines, ledger.state.current_policy().tax_of(tenant), currency),
            ),
            None => (rounded_lines, statement.tax_micros),
        };
        // The month's charges less its payments.
        let mut net_debit = statement.posted_micros;
        if is_open {
            // Add what closing the month will post: the adjustment from the exact lines to the subtotal, and the tax.
            net_debit = sum([net_debit, subtotal.saturating_sub(exact_lines), tax_micros]);
        }
        let balance = balances.entry((tenant, currency)).or_default();
        *balance = balance.saturating_sub(net_debit);
        invoices.push(InvoiceTotals {
            month,
            tenant: tenant.clone(),
            currency: currency.to_owned(),
            is_final: books.is_closed(month),
            total_micros: exact_lines,
            subtotal_micros: subtotal,
            tax_micros,
            paid_micros: statement.paid_micros,
            trial_micros: 0,
            closing_balance_micros: *balance,
            number: books.invoice_number(month, tenant, currency).map(str::to_owned),
            due: None,
            is_overdue: false,
        });
    }
    mark_due(ledger, &mut invoices);
    separate_trials(ledger, &mut invoices);
    invoices.retain(|totals| only.is_none_or(|only| only == totals.month));
    InvoiceList { invoices }
}

/// Subtracts trial credit from the amount paid, because it is not cash. Charges consume trial credit before any
/// payment.
fn separate_trials(ledger: &Ledger<'_>, invoices: &mut [InvoiceTotals]) {
    let mut trials = BTreeMap::new();
    for totals in invoices {
        let Some(granted) = ledger.state.tenant_fields(&totals.tenant).trial_micros else {
            continue;
        };
        let (currency, left) = trials.entry(totals.tenant.clone()).or_insert_with(|| {
            totals.paid_micros = totals.paid_micros.saturating_sub(signed(granted));
            (totals.currency.clone(), granted)
        });
        let gross = u64::try_from(totals.subtotal_micros.saturating_add(totals.tax_micros)).unwrap_or(0);
        if *currency == totals.currency && gross > 0 {
            let spent = gross.min(*left);
            *left -= spent;
            totals.trial_micros = round(
                signed(scale(totals.subtotal_micros.unsigned_abs(), spent, gross)),
                currency,
            );
        }
    }
}

/// Sets the amounts due. Payments and credits settle the oldest invoice first, so the current debt is assigned to the
/// newest invoices.
fn mark_due(ledger: &Ledger<'_>, invoices: &mut [InvoiceTotals]) {
    let (mut debts, mut settings_by_month) = (BTreeMap::new(), BTreeMap::new());
    for totals in invoices.iter_mut().rev() {
        let owed = round(totals.closing_balance_micros.saturating_neg(), &totals.currency);
        let debt = debts
            .entry((totals.tenant.clone(), totals.currency.clone()))
            .or_insert(owed);
        let settings = settings_by_month
            .entry(totals.month)
            .or_insert_with(|| InvoiceSettings::of(ledger.state, totals.month));
        let gross = totals.subtotal_micros.saturating_add(totals.tax_micros);
        totals.due = settings.due(gross, *debt).filter(|_| totals.is_final);
        totals.is_overdue = totals
            .due
            .as_ref()
            .is_some_and(|due| due.amount_micros > 0 && due.date < settings.day(ledger.now.0));
        *debt = debt.saturating_sub(gross.max(0));
    }
}

/// Returns the list's columns and rows.
pub(super) fn sheet(list: &InvoiceList) -> (&'static [Column<'static>], impl Iterator<Item = Vec<String>>) {
    let is_plain = list
        .invoices
        .iter()
        .all(|one| one.number.is_none() && one.due.is_none());
    let count = if is_plain { PLAIN_COLUMNS } else { COLUMNS.len() };
    let rows = list.invoices.iter().map(move |totals| cells(totals)[..count].to_vec());
    (&COLUMNS[..count], rows)
}

fn cells(totals: &InvoiceTotals) -> Vec<String> {
    let due = totals.due.as_ref();
    let payment = due.map(|due| match due.amount_micros {
        0 => "paid",
        _ if totals.is_overdue => "overdue",
        _ => "unpaid",
    });
    vec![
        totals.month.to_string(),
        totals.tenant.to_string(),
        status(totals.is_final),
        totals.currency.clone(),
        amount(totals.subtotal_micros, &totals.currency),
        amount(totals.tax_micros, &totals.currency),
        amount(totals.paid_micros, &totals.currency),
        amount(totals.closing_balance_micros, &totals.currency),
        optional(totals.number.as_ref()),
        optional(due.map(|due| &due.date)),
        optional(due.map(|due| amount(due.amount_micros, &totals.currency))),
        optional(payment),
    ]
}
