//! An invoice as a table and as CSV, and the wording that all its formats share.

use holdfast_base::text::plain;
use holdfast_client::wire::report::{Invoice, InvoiceLine, InvoiceTax};
use holdfast_proto::billing::ledger::Kind;
use holdfast_proto::billing::money::{WHOLE_PPM, scale};
use holdfast_proto::device::ModelName;
use unicode_width::UnicodeWidthStr;

use super::month_from;
use super::settings::InvoiceSettings;
use crate::report::sheet;
use crate::report::sheet::Column::{self, Number, Text};
use crate::report::words::{self, amount, annotated, decimal, moment, optional, percent, title};

/// The columns of [`cells`].
pub(super) const COLUMNS: [Column<'static>; 6] = [
    Text("Item"),
    Text("Project"),
    Text("Description"),
    Number("Quantity"),
    Number("Rate"),
    Number("Amount"),
];

/// Returns the ID of a line's lease or reservation, or the kind of its volume.
pub(super) fn subject(line: &InvoiceLine) -> String {
    optional(line.lease) + &optional(line.reservation) + &optional(line.volume)
}

/// Writes GPU models as people do, such as `RTX 4090` for `rtx4090`.
fn model_titles(models: &[ModelName]) -> String {
    let upper = words::models(models).to_uppercase().replace(['-', '_'], " ");
    let spaced = upper.replace("RTX", "RTX ").replace("GTX", "GTX ");
    Vec::from_iter(spaced.split_whitespace()).join(" ")
}

pub(super) fn description(line: &InvoiceLine, invoice: &Invoice, settings: &InvoiceSettings) -> String {
    describe(line, &words::models(&line.models), invoice, settings)
}

fn describe(line: &InvoiceLine, models: &str, invoice: &Invoice, settings: &InvoiceSettings) -> String {
    let text = match line.kind {
        Kind::Storage if let Some(kind) = line.volume => settings.translate(words::storage_title(kind)).to_owned(),
        Kind::Refund if line.lease.is_none() => {
            settings.fill("Refund for {}", &[&month_from(line.from_ms).to_string()])
        }
        kind => settings.translate(words::title_for(kind, line.gpu_milli)).to_owned(),
    };
    let mut parts = vec![annotated(&text, &line.reference, &line.note)];
    if matches!(line.kind, Kind::Gpu | Kind::Reservation) {
        let (count, models) = (
            decimal(line.gpu_milli, 3, 0),
            if models.is_empty() { "GPU" } else { models },
        );
        parts.extend((line.gpu_milli > 0).then(|| format!("{count} × {models}")));
        if line.kind == Kind::Gpu {
            parts.push(settings.translate(words::plan(line.plan)).to_owned());
        }
        if line.discount_ppm > 0 && line.unit_micros > 0 {
            let (discount, remaining_ppm) = (percent(line.discount_ppm), WHOLE_PPM - line.discount_ppm);
            let list_price = line
                .gpu_hours
                .as_ref()
                .map(|per_gpu| scale(per_gpu.unit_micros, WHOLE_PPM.into(), remaining_ppm.into()));
            parts.push(match list_price {
                Some(list_price) => settings.fill("{} off {}", &[&discount, &amount(list_price, &invoice.currency)]),
                None => settings.fill("{} discount", &[&discount]),
            });
        }
    }
    parts.extend(
        line.corrects
            .iter()
            .map(|number| settings.fill("corrects {}", &[number])),
    );
    if let Some(ppm) = line.tax_ppm {
        let tax = format!("{} {}", settings.translate(&invoice.tax_name), percent(ppm));
        parts.push(if line.tax_included {
            settings.fill("{} included", &[&tax])
        } else {
            tax
        });
    }
    parts.join(settings.translate(", "))
}

/// Returns a line's quantity, unit and rate, if it is metered.
fn measure(line: &InvoiceLine, currency: &str) -> Option<[String; 3]> {
    let (quantity, unit, micros) = match &line.gpu_hours {
        Some(per_gpu) => (per_gpu.gpu_ms, "GPU-h", per_gpu.unit_micros),
        None => (line.quantity, words::unit(line.kind)?.0, line.unit_micros),
    };
    Some([
        words::units(line.kind, quantity),
        unit.to_owned(),
        amount(micros, currency),
    ])
}

/// Returns the printed lines. Included tax is left to the totals, and an explanation needs every line.
fn printed<'a>(invoice: &'a Invoice, settings: &InvoiceSettings) -> impl Iterator<Item = &'a InvoiceLine> + use<'a> {
    let is_concise = settings.is_concise;
    let is_empty = move |line: &InvoiceLine| is_concise && line.rounded_micros == 0 && line.entries.is_empty();
    let lines = invoice.lines.iter();
    lines.filter(move |line| line.kind != Kind::IncludedTax && !is_empty(line))
}

/// Returns the indexes of the [`COLUMNS`] that a page shows.
pub(super) fn shown_columns(invoice: &Invoice, settings: &InvoiceSettings) -> Vec<usize> {
    let has_projects = !settings.is_concise || printed(invoice, settings).any(|line| line.project.is_some());
    let all = 0..COLUMNS.len();
    all.filter(|at| has_projects || COLUMNS[*at].title() != "Project")
        .collect()
}

/// Returns the role and the lines of each block at the top of a page: the parties, and the dates.
pub(super) fn blocks(invoice: &Invoice, settings: &InvoiceSettings) -> [(&'static str, String); 3] {
    let [seller, buyer] = parties(invoice, settings);
    let fact = |name: &str, value: &str| format!("\n{} {value}", settings.translate(name));
    let tenant = if settings.is_concise { "Account" } else { "Tenant" };
    let mut dates = period(invoice, settings) + &fact(tenant, invoice.tenant.as_str());
    dates.extend(invoice.is_final.then(|| fact("Issued", &settings.day(settings.end_ms))));
    dates.extend(invoice.due.as_ref().map(|due| fact("Due", &due.date)));
    [("From", seller), ("Bill to", buyer), ("Period", dates)].map(|(role, lines)| (settings.translate(role), lines))
}

/// Returns the cells of each printed line.
pub(super) fn cells(invoice: &Invoice, settings: &InvoiceSettings) -> impl Iterator<Item = Vec<String>> {
    printed(invoice, settings).map(|line| {
        let metered = measure(line, &invoice.currency).map(|[quantity, unit, rate]| {
            let unit = settings.translate(&unit);
            [format!("{quantity} {unit}"), format!("{rate}/{unit}")]
        });
        let [quantity, rate] = metered.unwrap_or_default();
        let label = optional(line.label.as_ref().map(|label| format!(" ({label})")));
        vec![
            subject(line) + &label,
            optional(line.project.as_ref()),
            match settings.is_concise {
                true => describe(line, &model_titles(&line.models), invoice, settings),
                false => description(line, invoice, settings),
            },
            quantity,
            rate,
            amount(line.rounded_micros, &invoice.currency),
        ]
    })
}

/// Returns the label and the amounts for each tax rate.
pub(super) fn taxes(invoice: &Invoice, settings: &InvoiceSettings) -> Vec<(String, InvoiceTax)> {
    let only = (invoice.taxes.is_empty() && invoice.tax_ppm > 0).then_some(InvoiceTax {
        ppm: invoice.tax_ppm,
        included: false,
        net_micros: invoice.subtotal_micros,
        tax_micros: invoice.tax_micros,
    });
    let titled = |tax: InvoiceTax| {
        let title = format!("{} ({})", settings.translate(&invoice.tax_name), percent(tax.ppm));
        match invoice.taxes.len() {
            ..=1 => (title, tax),
            _ => (
                settings.fill("{} on {}", &[&title, &amount(tax.net_micros, &invoice.currency)]),
                tax,
            ),
        }
    };
    invoice.taxes.iter().cloned().chain(only).map(titled).collect()
}

/// Returns the subtotal and the taxes, if there are any, the total, and the amount due.
pub(super) fn totals(invoice: &Invoice, settings: &InvoiceSettings) -> Vec<(String, i64)> {
    let (row, taxes) = (
        |name, micros| (settings.translate(name).to_owned(), micros),
        taxes(invoice, settings),
    );
    let subtotal = match taxes.iter().any(|(_, tax)| tax.included) {
        true => "Subtotal without tax",
        false => "Subtotal",
    };
    let mut rows = Vec::from_iter((!taxes.is_empty()).then(|| row(subtotal, invoice.subtotal_micros)));
    rows.extend(taxes.into_iter().map(|(title, tax)| (title, tax.tax_micros)));
    rows.push(row("Total", invoice.gross_micros));
    if let Some(due) = &invoice.due {
        let paid = invoice.gross_micros - due.amount_micros;
        rows.extend((paid > 0).then(|| row("Paid from the balance", -paid)));
        rows.push(row("Amount due", due.amount_micros));
    }
    rows
}

/// Describes a refund or dispute of a Stripe payment. The ledger stores its note in English, with the payment's reference last.
pub(super) fn reversal(reference: &str, note: &str, settings: &InvoiceSettings) -> Option<String> {
    let (phrase, payment) = note.rsplit_once(' ')?;
    let id = reference.strip_prefix("stripe:")?.trim_end_matches("/returned");
    let is_reversal = payment.starts_with("stripe:") && phrase.ends_with(" of");
    is_reversal.then(|| annotated(&settings.fill(&format!("{phrase} {{}}"), &[payment]), id, ""))
}

/// Returns the rows that lead from the opening to the closing balance.
pub(super) fn account(invoice: &Invoice, settings: &InvoiceSettings) -> Vec<(String, i64)> {
    let payments = invoice.payments.iter().map(|payment| {
        let kind = if payment.amount_micros < 0 {
            Kind::Payout
        } else {
            Kind::Payment
        };
        let write_off = payment.posted_at.map(|cursor| format!("rounding:{cursor}"));
        let text = match payment.reference.as_str() {
            // Only trial credit has no reference.
            "" => settings.translate(title(Kind::TrialCredit)).to_owned(),
            reference if write_off.as_deref() == Some(reference) => {
                settings.translate(title(Kind::Rounding)).to_owned()
            }
            reference => reversal(reference, &payment.note, settings)
                .unwrap_or_else(|| annotated(settings.translate(title(kind)), reference, &payment.note)),
        };
        (format!("{} {text}", settings.day(payment.at_ms)), payment.amount_micros)
    });
    let closing = match invoice.closing_balance_micros {
        ..0 => "Closing balance (owed)",
        _ => "Closing balance",
    };
    let this = if invoice.is_credit_note {
        "This credit note"
    } else {
        "This invoice"
    };
    let mut rows = vec![(
        settings.translate("Opening balance").to_owned(),
        invoice.opening_balance_micros,
    )];
    rows.extend(payments);
    rows.push((
        settings.translate(this).to_owned(),
        invoice.gross_micros.saturating_neg(),
    ));
    rows.push((settings.translate(closing).to_owned(), invoice.closing_balance_micros));
    rows
}

pub(super) fn heading(invoice: &Invoice, settings: &InvoiceSettings) -> &'static str {
    let is_unnumbered = invoice.lines.is_empty() && settings.policy.first_invoice_number.is_some();
    settings.translate(match (invoice.is_final, invoice.is_credit_note) {
        (true, _) if is_unnumbered => "Statement",
        (true, false) => "Invoice",
        (true, true) => "Credit note",
        (false, false) => "Draft invoice",
        (false, true) => "Draft credit note",
    })
}

fn period(invoice: &Invoice, settings: &InvoiceSettings) -> String {
    let zone = Some(&*invoice.time_zone)
        .filter(|zone| !zone.is_empty())
        .unwrap_or("UTC");
    settings.fill(
        "{} to {} ({})",
        &[
            &settings.day(settings.start_ms),
            &settings.day(settings.end_ms - 1),
            zone,
        ],
    )
}

/// Returns the seller's and the buyer's address, each with any tax ID. The buyer defaults to the tenant's name.
fn parties(invoice: &Invoice, settings: &InvoiceSettings) -> [String; 2] {
    let buyer = match invoice.buyer.as_str() {
        "" => invoice.tenant.as_str(),
        address => address,
    };
    [
        (&*invoice.seller, &*invoice.seller_tax_id),
        (buyer, &*invoice.buyer_tax_id),
    ]
    .map(|party| match party {
        (address, "") => address.to_owned(),
        (address, id) => format!("{}\n{} {id}", address.trim_end(), settings.translate("Tax ID"))
            .trim_start()
            .to_owned(),
    })
}

/// Returns the "Paid" label if the tenant's balance covered the invoice when it was issued.
pub(super) fn paid_mark(invoice: &Invoice, settings: &InvoiceSettings) -> Option<&'static str> {
    (invoice.due.as_ref()?.amount_micros == 0).then(|| settings.translate("Paid"))
}

/// Returns the invoice's footnotes.
pub(super) fn notes(invoice: &Invoice, settings: &InvoiceSettings) -> Vec<String> {
    let draft = |at| settings.fill("This draft is as of {} and can still change.", &[&settings.moment(at)]);
    let mut notes = Vec::from_iter(invoice.as_of_ms.map(draft));
    if matches!(&invoice.taxes[..], [only] if only.included) {
        notes.push(settings.translate("Prices include tax.").to_owned());
    }
    if invoice.is_rebuilt {
        notes.push("This month precedes the ledger: it is rebuilt from retained events and has no tax.".to_owned());
    }
    if !invoice.other_currencies.is_empty() {
        let others = invoice.other_currencies.join(", ");
        notes.push(settings.fill(
            "Other currencies have separate invoices for this month: {}.",
            &[&others],
        ));
    }
    notes
}

/// Writes the heading, the dates and the parties.
fn head(invoice: &Invoice, settings: &InvoiceSettings) -> String {
    let mut text = format!("{} {}\n", heading(invoice, settings), invoice.number);
    let ([seller, buyer], due) = (parties(invoice, settings), invoice.due.as_ref());
    let is_dated =
        invoice.is_final && (settings.policy.due_days.is_some() || settings.policy.first_invoice_number.is_some());
    let width = if settings.is_chinese() { 10 } else { 8 };
    for (name, value) in [
        ("Period", period(invoice, settings)),
        ("Issued", optional(is_dated.then(|| settings.day(settings.end_ms)))),
        ("Due", optional(due.map(|due| &due.date))),
        ("Status", optional(paid_mark(invoice, settings))),
        ("From", seller),
        ("To", buyer),
    ] {
        for (at, line) in value.lines().enumerate() {
            let name = if at == 0 { settings.translate(name) } else { "" };
            text += &format!("{name}{}{}\n", " ".repeat(width - name.width()), plain(line));
        }
    }
    text
}

pub(in crate::report) fn table(invoice: &Invoice, settings: &InvoiceSettings) -> String {
    let (currency, mut text) = (invoice.currency.as_str(), head(invoice, settings));
    let total = |(name, micros): (String, i64)| {
        let mut row = vec![String::new(); COLUMNS.len()];
        (row[2], row[5]) = (name, amount(micros, currency));
        row
    };
    let rows = cells(invoice, settings).chain([vec![String::new(); COLUMNS.len()]]);
    let in_currency = format!("{} {currency}", settings.translate("Amount"));
    let mut columns = COLUMNS.map(|column| match column {
        Text(title) => Text(settings.translate(title)),
        Number(title) => Number(settings.translate(title)),
    });
    columns[5] = Number(in_currency.trim_end());
    text += "\n";
    text += &sheet::table(&columns, rows.chain(totals(invoice, settings).into_iter().map(total)));
    let rows = account(invoice, settings).into_iter();
    let rows = rows.map(|(name, micros)| vec![name, amount(micros, currency)]);
    text += "\n";
    text += &sheet::table(&[Text(settings.translate("Account")), columns[5]], rows);
    if invoice.lines.iter().any(|line| !line.entries.is_empty()) {
        text += "\n";
        text += &explanation(invoice);
    }
    let notes = notes(invoice, settings);
    if !notes.is_empty() {
        text += &format!("\n{}\n", notes.join("\n"));
    }
    text
}

/// Lists the ledger entries behind each line, with the event log positions at which they were opened and posted.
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

/// One row per line and one per tax rate, so that `amount` adds up to the invoice's total.
pub(in crate::report) fn csv(invoice: &Invoice, settings: &InvoiceSettings) -> String {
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
        let mut row = start(
            line.kind,
            description(line, invoice, settings),
            line.rounded_micros,
            line.amount_micros,
        );
        row.extend([
            subject(line),
            optional(line.label.as_ref()),
            optional(line.project.as_ref()),
            words::plan(line.plan).to_owned(),
            words::models(&line.models),
            optional((line.gpu_milli > 0).then(|| decimal(line.gpu_milli, 3, 0))),
            settings.moment(line.from_ms),
            settings.moment(line.until_ms),
        ]);
        row.extend(measure(line, currency).unwrap_or_default());
        row
    });
    let tax = taxes(invoice, settings).into_iter().map(|(title, tax)| {
        let mut row = start(Kind::Tax, title, tax.tax_micros, tax.tax_micros);
        row.resize(CSV_COLUMNS.len(), String::new());
        row
    });
    sheet::csv(&CSV_COLUMNS, lines.chain(tax))
}
