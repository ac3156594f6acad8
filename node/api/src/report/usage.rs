//! GPU time and cost, grouped.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use holdfast_client::wire::report::{UsageReport, UsageRow};
use holdfast_proto::billing::ledger::{Entry, Item, Kind, Parent, Record, Subject};
use holdfast_proto::billing::money::{WHOLE_PPM, scale, signed};
use holdfast_proto::billing::month::Month;
use holdfast_storage::machine::billing::tally::Tally;

use super::days::Days;
use super::invoice::settings::InvoiceSettings;
use super::ledger::{Ledger, Scope};
use super::sheet;
use super::sheet::Column::{self, Number, Text};
use super::words::{self, amount, hours, optional};
use crate::auth::Caller;
use crate::problem::Failure;

/// An entry, or one day's part of it, with what the ledger knows about its subject.
pub(super) struct Charge<'a> {
    entry: &'a Entry,
    user: Option<&'a str>,
    parent: Option<&'a Parent>,
    day: &'a str,
}

/// A grouping's name, and the function that computes the group key.
pub(super) type Grouping = (&'static str, fn(&Charge<'_>) -> String);

const GROUPINGS: [Grouping; 10] = [
    ("month", |charge| charge.entry.month.to_string()),
    ("tenant", |charge| charge.entry.item.tenant.to_string()),
    ("project", |charge| optional(charge.entry.item.project.as_ref())),
    // A volume's item stores its kind in place of models.
    ("model", |charge| match charge.entry.item.volume() {
        Some(_) => String::new(),
        None => words::models(&charge.entry.item.models),
    }),
    ("plan", |charge| words::plan(charge.entry.item.plan).to_owned()),
    ("lease", |charge| subject(&charge.entry.item)),
    ("user", |charge| charge.user.unwrap_or_default().to_owned()),
    ("day", |charge| charge.day.to_owned()),
    ("resource", |charge| match charge.parent {
        Some(Parent::Workspace(name)) => format!("workspace {name}"),
        Some(Parent::Service(name)) => format!("service {name}"),
        Some(Parent::Array(array, _)) => array.to_string(),
        _ => subject(&charge.entry.item),
    }),
    ("name", |charge| match charge.parent {
        Some(Parent::Workspace(name) | Parent::Service(name)) => name.to_string(),
        Some(Parent::Array(_, name)) => optional(name.as_ref()),
        _ => optional(charge.entry.item.label.as_ref()),
    }),
];

fn subject(item: &Item) -> String {
    match item.subject {
        _ if let Some(volume) = item.volume() => volume.to_string(),
        Subject::Lease(lease) => lease.to_string(),
        Subject::Reservation(reservation) => reservation.to_string(),
        Subject::Account => String::new(),
    }
}

/// Returns the names of all groupings with a separator between them.
pub(crate) fn grouping_names(separator: &str) -> String {
    GROUPINGS.map(|(name, _)| name).join(separator)
}

/// Parses comma-separated groupings; a repeated one counts once.
pub(super) fn groupings(text: &str) -> Result<Vec<Grouping>, Failure> {
    let mut chosen: Vec<Grouping> = Vec::new();
    for word in text.split(',') {
        let grouping = GROUPINGS.into_iter().find(|(name, _)| *name == word).ok_or_else(|| {
            let names = grouping_names(", ");
            Failure::bad_request(format!("invalid query parameter `by`: expected one or more of {names}"))
        })?;
        if chosen.iter().all(|(name, _)| *name != word) {
            chosen.push(grouping);
        }
    }
    Ok(chosen)
}

fn add(row: &mut UsageRow, other: &UsageRow) {
    row.gpu_ms = row.gpu_ms.saturating_add(other.gpu_ms);
    row.reserved_gpu_ms = row.reserved_gpu_ms.saturating_add(other.reserved_gpu_ms);
    row.amount_micros = row.amount_micros.saturating_add(other.amount_micros);
    row.rounded_micros = row.rounded_micros.saturating_add(other.rounded_micros);
}

fn usage_of(entry: &Entry) -> UsageRow {
    let gpu_ms = |counts: bool| u64::from(counts) * scale(entry.quantity, entry.item.gpu_milli.into(), 1_000);
    UsageRow {
        gpu_ms: gpu_ms(matches!(entry.kind, Kind::Gpu | Kind::Grace)),
        reserved_gpu_ms: gpu_ms(entry.kind == Kind::Reservation),
        amount_micros: entry.amount_micros,
        rounded_micros: entry.rounded_micros,
        ..UsageRow::default()
    }
}

/// Visits a month's invoice lines net of included tax. Then visits a rounding entry for each invoice whose lines do not
/// add up to its subtotal.
fn net_lines(ledger: &Ledger<'_>, month: Month, scope: &Scope, mut visit: impl FnMut(Entry)) -> Result<(), Failure> {
    // `books` is the state machine's billing state.
    let (books, mut invoices) = (&ledger.state.books, BTreeMap::<_, (Tally, i64)>::new());
    ledger.visit(month, scope, |record| match record {
        Record::Entry(mut entry) if entry.kind.is_line() && books.is_tallied(month) => {
            let (rate, item) = (books.tax_on(&entry), &entry.item);
            let (tally, shown) = invoices
                .entry((item.tenant.clone(), item.currency.clone()))
                .or_default();
            tally.add(rate, &entry);
            if rate.included {
                let net = scale(
                    entry.amount_micros.unsigned_abs(),
                    WHOLE_PPM.into(),
                    (WHOLE_PPM + rate.ppm).into(),
                );
                entry.amount_micros = signed(net) * entry.amount_micros.signum();
                entry.rounded_micros -= rate.tax(entry.rounded_micros, &item.currency);
            }
            *shown = shown.saturating_add(entry.rounded_micros);
            visit(entry);
        }
        Record::Entry(entry) if entry.kind.is_line() => visit(entry),
        _ => {}
    })?;
    for ((tenant, currency), (tally, shown)) in invoices {
        let rounded_micros = tally.sums(&currency).net_micros.saturating_sub(shown);
        if rounded_micros != 0 {
            let item = Item {
                project: scope.project.clone(),
                ..Item::account(tenant, currency)
            };
            visit(Entry {
                rounded_micros,
                ..Entry::new(item, month, Kind::Rounding, ledger.now, 0, 0)
            });
        }
    }
    Ok(())
}

/// Sums the usage of `months` by group. Blocks on the disk.
pub(super) fn report(
    ledger: &Ledger<'_>,
    scope: &Scope,
    months: RangeInclusive<Month>,
    by: &[Grouping],
    member: Option<&Caller>,
) -> Result<UsageReport, Failure> {
    let books = &ledger.state.books;
    let billed = books.statements().map(|(month, ..)| month).chain([ledger.month]);
    let mut groups: BTreeMap<(Vec<String>, String), UsageRow> = BTreeMap::new();
    let is_by = |wanted: &str| by.iter().any(|(name, _)| *name == wanted);
    for month in billed.filter(|month| months.contains(month)).collect::<BTreeSet<_>>() {
        // The state forgets owners when a month closes and parents when a lease ends. The ledger records both after
        // the entries that they apply to.
        let (mut owners, mut parents) = (BTreeMap::new(), BTreeMap::new());
        let needs_parents = is_by("resource") || is_by("name");
        if needs_parents || (books.is_closed(month) && (member.is_some() || is_by("user"))) {
            ledger.visit(month, scope, |record| match record {
                Record::Owner(owner) if books.is_closed(month) => drop(owners.insert(owner.index, owner.user)),
                Record::Parent(record) => drop(parents.insert(record.lease, record.parent)),
                _ => {}
            })?;
        }
        let owner_of = |index| owners.get(&index).map(String::as_str).or(ledger.state.owner_of(index));
        let days = is_by("day").then(|| Days::of(&InvoiceSettings::of(ledger.state, month)));
        net_lines(ledger, month, scope, |entry| {
            let user = entry.item.subject.index().and_then(owner_of);
            if member.is_some_and(|member| !member.acts_for(ledger.state, user)) {
                return;
            }
            let lease = entry.item.lease().filter(|_| needs_parents);
            let parent = lease.and_then(|id| parents.get(&id).cloned().or_else(|| ledger.state.billing_parent(id)));
            let parts = match &days {
                Some(days) => days.split(&entry, &usage_of(&entry)),
                None => vec![("", usage_of(&entry))],
            };
            for (day, usage) in parts {
                let (entry, parent) = (&entry, parent.as_ref());
                let charge = Charge {
                    entry,
                    user,
                    parent,
                    day,
                };
                let values = by.iter().map(|(_, value)| value(&charge)).collect();
                add(groups.entry((values, entry.item.currency.clone())).or_default(), &usage);
            }
        })?;
    }
    let rows = groups.into_iter().map(|((values, currency), row)| UsageRow {
        group: by.iter().map(|(name, _)| (*name).to_owned()).zip(values).collect(),
        currency,
        ..row
    });
    Ok(UsageReport {
        month: *months.start(),
        through: *months.end(),
        is_final: books.is_closed(*months.end()),
        rows: rows.collect(),
    })
}

fn columns(by: &[Grouping], figures: [&'static str; 3]) -> Vec<Column<'static>> {
    let groups = by.iter().map(|(name, _)| Text(name));
    groups.chain([Text("currency")]).chain(figures.map(Number)).collect()
}

fn cells(row: &UsageRow, by: &[Grouping], missing: &str) -> Vec<String> {
    let value = |name: &str| row.group.get(name).filter(|value| !value.is_empty());
    let groups = by
        .iter()
        .map(|(name, _)| value(name).map_or(missing, String::as_str).to_owned());
    let (currency, cost) = (row.currency.clone(), amount(row.rounded_micros, &row.currency));
    groups
        .chain([currency, hours(row.gpu_ms), hours(row.reserved_gpu_ms), cost])
        .collect()
}

pub(super) fn csv(report: &UsageReport, by: &[Grouping]) -> String {
    let columns = columns(by, ["gpu_hours", "reserved_gpu_hours", "cost"]);
    sheet::csv(&columns, report.rows.iter().map(|row| cells(row, by, "")))
}

/// Formats the rows, followed by per-currency totals if any currency has several rows.
pub(super) fn table(report: &UsageReport, by: &[Grouping]) -> String {
    let mut totals: BTreeMap<&str, UsageRow> = BTreeMap::new();
    for row in &report.rows {
        let total = totals.entry(&row.currency).or_default();
        total.currency.clone_from(&row.currency);
        add(total, row);
    }
    let is_split = totals.len() < report.rows.len();
    let totals = totals.values().filter(|_| is_split).map(|total| {
        let mut cells = cells(total, by, "");
        "Total".clone_into(&mut cells[0]);
        cells
    });
    let rows = report.rows.iter().map(|row| cells(row, by, "-")).chain(totals);
    let through = optional((report.through > report.month).then(|| format!(" to {}", report.through)));
    let so_far = if report.is_final { "" } else { " so far" };
    let table = sheet::table(&columns(by, ["GPU hours", "Reserved GPU hours", "Cost"]), rows);
    format!("Usage in {}{through}{so_far}, before tax\n\n{table}", report.month)
}
