//! An invoice as a table and as CSV, and the wording that all its formats share.

use holdfast_base::text::plain;
use holdfast_client::wire::report::{Invoice, InvoiceLine};
use holdfast_proto::billing::ledger::Kind;
use holdfast_proto::billing::month::Month;
use holdfast_proto::time::Timestamp;

use crate::report::sheet;
use crate::report::sheet::Column::{self, Number, Text};
use crate::report::words::{self, amount, annotated, day, decimal, moment, optional, percent, title};

/// The columns of [`cells`].
pub(super) const COLUMNS: [Column<'static>; 6] = [
    Text("Item"),
    Text("Project"),
    Text("Description"),
    Number("Quantity"),
    Number("Rate"),
    Number("Amount"),
];

/// Returns the ID of a line's lease or reservation.
pub(super) fn subject(line: &InvoiceLine) -> String {
    optional(line.lease) + &optional(line.reservation)
}

pub(super) fn description(line: &InvoiceLine) -> String {
    let what = match line.kind {
        Kind::Refund if line.lease.is_none() => format!("Refund for {}", Month::of(Timestamp(line.from_ms))),
        kind => title(kind).to_owned(),
    };
    let mut text = annotated(&what, &line.reference, &line.note);
    if matches!(line.kind, Kind::Gpu | Kind::Reservation) {
        let models = Some(words::models(&line.models)).filter(|models| !models.is_empty());
        let (count, models) = (decimal(line.gpu_milli, 3, 0), models.as_deref().unwrap_or("GPU"));
        text += &format!(", {count} × {models}");
        if line.kind == Kind::Gpu {
            text += &format!(", {}", words::plan(line.plan));
        }
        if line.discount_ppm > 0 && line.unit_micros > 0 {
            text += &format!(", {} discount", percent(line.discount_ppm));
        }
    }
    text
}

pub(super) fn cells(line: &InvoiceLine, currency: &str) -> Vec<String> {
    let [quantity, rate] = words::metered(line.kind, line.quantity, line.unit_micros, currency);
    let label = optional(line.label.as_ref().map(|label| format!(" ({label})")));
    let (project, total) = (optional(line.project.as_ref()), amount(line.rounded_micros, currency));
    vec![
        subject(line) + &label,
        project,
        description(line),
        quantity,
        rate,
        total,
    ]
}

/// Returns the tax's name and rate, unless the invoice has none.
pub(super) fn tax_title(invoice: &Invoice) -> Option<String> {
    (invoice.tax_ppm > 0).then(|| format!("{} ({})", invoice.tax_name, percent(invoice.tax_ppm)))
}

/// Returns the subtotal and the tax, if there is one, and the total.
pub(super) fn totals(invoice: &Invoice) -> Vec<(String, i64)> {
    let taxed = tax_title(invoice).map(|tax| {
        [
            ("Subtotal".to_owned(), invoice.subtotal_micros),
            (tax, invoice.tax_micros),
        ]
    });
    let total = ("Total".to_owned(), invoice.gross_micros);
    taxed.into_iter().flatten().chain([total]).collect()
}

/// Returns the rows that lead from the opening to the closing balance.
pub(super) fn account(invoice: &Invoice) -> Vec<(String, i64)> {
    let payments = invoice.payments.iter().map(|payment| {
        let kind = if payment.amount_micros < 0 {
            Kind::Payout
        } else {
            Kind::Payment
        };
        let what = annotated(title(kind), &payment.reference, &payment.note);
        (format!("{} {what}", day(payment.at_ms)), payment.amount_micros)
    });
    let closing = match invoice.closing_balance_micros {
        ..0 => "Closing balance (owed)",
        _ => "Closing balance",
    };
    let mut rows = vec![("Opening balance".to_owned(), invoice.opening_balance_micros)];
    rows.extend(payments);
    rows.push(("This invoice".to_owned(), invoice.gross_micros.saturating_neg()));
    rows.push((closing.to_owned(), invoice.closing_balance_micros));
    rows
}

pub(super) fn heading(invoice: &Invoice) -> &'static str {
    if invoice.is_final { "Invoice" } else { "Draft invoice" }
}

pub(super) fn period(invoice: &Invoice) -> String {
    let month = invoice.month;
    format!("{} to {} (UTC)", day(month.start().0), day(month.end().0 - 1))
}

/// Returns the lines of the tenant's address, or else its name.
pub(super) fn buyer(invoice: &Invoice) -> &str {
    match invoice.buyer.as_str() {
        "" => invoice.tenant.as_str(),
        address => address,
    }
}

/// Returns what a reader must know beyond the figures.
pub(super) fn notes(invoice: &Invoice) -> Vec<String> {
    let mut notes = Vec::from_iter(
        (invoice.as_of_ms).map(|at| format!("This draft is as of {} and can still change.", moment(at))),
    );
    if invoice.is_rebuilt {
        notes.push("This month precedes the ledger: it is rebuilt from retained events and has no tax.".to_owned());
    }
    if !invoice.other_currencies.is_empty() {
        let others = invoice.other_currencies.join(", ");
        notes.push(format!(
            "Other currencies have separate invoices for this month: {others}."
        ));
    }
    notes
}

pub(in crate::report) fn table(invoice: &Invoice) -> String {
    let currency = invoice.currency.as_str();
    let mut text = format!("{} {}\n", heading(invoice), invoice.number);
    let period = period(invoice);
    for (name, value) in [("Period", &*period), ("From", &invoice.seller), ("To", buyer(invoice))] {
        for (at, line) in value.lines().enumerate() {
            text += &format!("{:8}{}\n", if at == 0 { name } else { "" }, plain(line));
        }
    }
    let total = |(name, micros): (String, i64)| {
        let mut row = vec![String::new(); COLUMNS.len()];
        (row[2], row[5]) = (name, amount(micros, currency));
        row
    };
    let lines = invoice.lines.iter().map(|line| cells(line, currency));
    let rows = lines.chain([vec![String::new(); COLUMNS.len()]]);
    let (mut columns, in_currency) = (COLUMNS, format!("Amount {currency}"));
    columns[5] = Number(in_currency.trim_end());
    text += "\n";
    text += &sheet::table(&columns, rows.chain(totals(invoice).into_iter().map(total)));
    let rows = account(invoice).into_iter();
    let rows = rows.map(|(name, micros)| vec![name, amount(micros, currency)]);
    text += "\n";
    text += &sheet::table(&[Text("Account"), columns[5]], rows);
    if invoice.lines.iter().any(|line| !line.entries.is_empty()) {
        text += "\n";
        text += &explanation(invoice);
    }
    let notes = notes(invoice);
    if !notes.is_empty() {
        text += &format!("\n{}\n", notes.join("\n"));
    }
    text
}

/// Lists every entry with the positions of its events.
fn explanation(invoice: &Invoice) -> String {
    let columns = [
        Text("Item"),
        Text("Entry"),
        Text("From"),
        Text("Until"),
        Number("Exact amount"),
        Text("Opened at"),
        Text("Posted at"),
        Text("Events"),
    ];
    let rows = invoice.lines.iter().flat_map(|line| {
        line.entries.iter().enumerate().map(move |(at, entry)| {
            vec![
                subject(line),
                words::key(entry.kind).to_owned(),
                moment(entry.from_ms),
                moment(entry.until_ms),
                decimal(entry.amount_micros, 6, 6),
                optional(entry.opened_at),
                optional(entry.posted_at),
                optional(line.events_command.as_ref().filter(|_| at == 0)),
            ]
        })
    });
    sheet::table(&columns, rows)
}

#[rustfmt::skip]
const CSV_COLUMNS: [Column<'static>; 20] = [
    Text("invoice"), Text("status"), Text("month"), Text("tenant"), Text("currency"), Text("kind"), Text("description"),
    Number("amount"), Number("exact_amount"), Text("item"), Text("name"), Text("project"), Text("plan"), Text("models"),
    Number("gpus"), Text("from"), Text("until"), Number("quantity"), Text("unit"), Number("rate"),
];

/// One row per line and one for the tax, so that `amount` adds up to the invoice's total.
pub(in crate::report) fn csv(invoice: &Invoice) -> String {
    let currency = invoice.currency.as_str();
    let start = |kind: Kind, description: String, rounded: i64, exact: i64| {
        vec![
            invoice.number.clone(),
            words::status(invoice.is_final),
            invoice.month.to_string(),
            invoice.tenant.to_string(),
            currency.to_owned(),
            words::key(kind).to_owned(),
            description,
            amount(rounded, currency),
            amount(exact, currency),
        ]
    };
    let lines = invoice.lines.iter().map(|line| {
        let mut row = start(line.kind, description(line), line.rounded_micros, line.amount_micros);
        let unit = words::unit(line.kind).map(|(unit, _)| unit);
        row.extend([
            subject(line),
            optional(line.label.as_ref()),
            optional(line.project.as_ref()),
            words::plan(line.plan).to_owned(),
            words::models(&line.models),
            optional((line.gpu_milli > 0).then(|| decimal(line.gpu_milli, 3, 0))),
            moment(line.from_ms),
            moment(line.until_ms),
            words::units(line.kind, line.quantity),
            optional(unit),
            optional(unit.map(|_| amount(line.unit_micros, currency))),
        ]);
        row
    });
    let tax = tax_title(invoice).map(|title| {
        let mut row = start(Kind::Tax, title, invoice.tax_micros, invoice.tax_micros);
        row.resize(CSV_COLUMNS.len(), String::new());
        row
    });
    sheet::csv(&CSV_COLUMNS, lines.chain(tax))
}
