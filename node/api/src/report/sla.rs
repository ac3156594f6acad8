//! Availability per lease or reservation and month, against the SLA objective.

use std::collections::BTreeMap;

use holdfast_client::wire::report::{ReservationSla, SlaReport, SlaRow};
use holdfast_proto::billing::display;
use holdfast_proto::billing::ledger::{Kind, LeaseMonth, Record, Uptime};
use holdfast_proto::billing::month::Month;
use holdfast_proto::id::LeaseId;
use holdfast_proto::lease::Plan;
use holdfast_proto::rejection::Rejection;
use holdfast_proto::time::Span;

use super::ledger::{Ledger, Scope, unreadable};
use super::sheet;
use super::sheet::Column::{Number, Text};
use super::words::{amount, decimal, optional, percent, status};
use crate::problem::Failure;

/// Collects rows from records, in any order.
#[derive(Default)]
struct Rows {
    rows: BTreeMap<(Month, LeaseId), SlaRow>,
    credits: BTreeMap<(Month, LeaseId, Kind), i64>,
    reservations: Vec<ReservationSla>,
    /// How many of `reservations` precede a clock rewind, which starts a new measurement.
    rewound: usize,
}

impl Rows {
    fn record(&mut self, record: Record) {
        let Some(lease) = record.lease() else {
            if let Record::Lease(month) = record
                && let Some(row) = ReservationSla::of(month, true)
            {
                // A later record corrects the month for a restart that was settled after it closed.
                let mut known = self.reservations.iter_mut().skip(self.rewound);
                match known.find(|known| known.reservation == row.reservation) {
                    Some(known) => *known = row,
                    None => self.reservations.push(row),
                }
            }
            return;
        };
        match record {
            Record::Entry(entry) if matches!(entry.kind, Kind::SlaCredit | Kind::LostWorkCredit) => {
                let credit = self.credits.entry((entry.month, lease, entry.kind)).or_default();
                *credit = credit.saturating_sub(entry.amount_micros);
            }
            // Skip leases that ended while queued: they have no availability to report.
            Record::Lease(month) if month.uptime.covered > Span(0) || has_run(&month) => {
                self.rows.insert((month.month, lease), row(lease, month));
            }
            _ => {}
        }
    }

    /// Adds the open month of the live leases that are `wanted`.
    fn add_live(&mut self, ledger: &Ledger<'_>, scope: &Scope, wanted: impl Fn(LeaseId) -> bool) {
        let state = ledger.state;
        for month in state.lease_months(ledger.now).filter(|month| scope.has(&month.item)) {
            let id = month.item.lease().filter(|id| wanted(*id));
            let Some(lease) = id.and_then(|id| state.leases.get(&id)) else {
                continue;
            };
            let policy = state.policy(lease.requested.tariff);
            let earns_credit = policy.sla_credits && lease.requested.terms.plan != Plan::Spot;
            let row = SlaRow {
                is_final: false,
                pending_credit_ppm: u32::from(earns_credit) * policy.sla_credit(month.uptime.availability_ppm()),
                ..row(lease.id(), month)
            };
            self.rows.insert((row.month, row.lease), row);
        }
    }

    fn report(mut self, ledger: &Ledger<'_>) -> SlaReport {
        self.reservations
            .sort_by_key(|row| (row.availability_ppm, row.reservation));
        let mut all = Uptime::default();
        for row in &self.reservations {
            (all.covered.0, all.down.0) = (all.covered.0 + row.covered_ms, all.down.0 + row.down_ms);
        }
        let rows = self.rows.into_iter().map(|((month, lease), row)| {
            all.covered.0 = all.covered.0.saturating_add(row.covered_ms);
            all.down.0 = all.down.0.saturating_add(row.down_ms);
            let [sla, lost_work] = [Kind::SlaCredit, Kind::LostWorkCredit]
                .map(|kind| self.credits.get(&(month, lease, kind)).copied().unwrap_or(0));
            SlaRow {
                credit_micros: sla.saturating_add(lost_work),
                lost_work_micros: lost_work,
                ..row
            }
        });
        let mut leases: Vec<SlaRow> = rows.collect();
        leases.sort_by_key(|row| row.availability_ppm.unwrap_or(u32::MAX));
        SlaReport {
            objective_ppm: ledger.state.current_policy().sla_objective(),
            availability_ppm: measured(all),
            leases,
            reservations: self.reservations,
        }
    }
}

fn has_run(month: &LeaseMonth) -> bool {
    month.bill.as_ref().is_none_or(|bill| !bill.lines.is_empty())
}

fn measured(uptime: Uptime) -> Option<u32> {
    (uptime.covered > Span(0)).then(|| uptime.availability_ppm())
}

fn row(
    lease: LeaseId,
    LeaseMonth {
        item, month, uptime, ..
    }: LeaseMonth,
) -> SlaRow {
    SlaRow {
        lease,
        label: item.label,
        tenant: item.tenant,
        month,
        is_final: true,
        covered_ms: uptime.covered.0,
        down_ms: uptime.down.0,
        outages: uptime.outages,
        availability_ppm: measured(uptime),
        currency: item.currency,
        credit_micros: 0,
        lost_work_micros: 0,
        pending_credit_ppm: 0,
    }
}

/// Reports every lease of a month. Blocks on the disk.
pub(super) fn of_month(ledger: &Ledger<'_>, scope: &Scope, month: Month) -> Result<SlaReport, Failure> {
    let mut rows = Rows::default();
    ledger.visit(month, scope, |record| {
        // Only a clock rewind posts a zero adjustment. Drop the rows that counted the rest of the month as an outage.
        if let Record::Entry(entry) = &record
            && (entry.kind, entry.amount_micros) == (Kind::Adjustment, 0)
        {
            // The billing state (`books`) defines the month's boundaries.
            let rest = ledger.state.books.month_end(month).since(entry.until);
            rows.reservations.retain(|row| row.down_ms < rest.0);
            rows.rewound = rows.reservations.len();
        }
        rows.record(record);
    })?;
    if month == ledger.month {
        rows.add_live(ledger, scope, |_| true);
        let months = ledger
            .state
            .reservation_months(ledger.now)
            .filter(|month| scope.has(&month.item));
        rows.reservations
            .extend(months.filter_map(|month| ReservationSla::of(month, false)));
    }
    Ok(rows.report(ledger))
}

/// Reports one month of a lease, or all. Blocks on the disk.
pub(super) fn of_lease(
    ledger: &Ledger<'_>,
    scope: &Scope,
    lease: LeaseId,
    only: Option<Month>,
) -> Result<SlaReport, Failure> {
    let mut records = ledger.state.books.records_of(lease).map_err(unreadable)?;
    records.retain(|record| scope.has_record(record));
    let known = ledger.state.leases.get(&lease).map(|lease| &lease.requested);
    if records.is_empty() && !known.is_some_and(|known| scope.has_project(&known.tenant, &known.project)) {
        return Err(Failure::rejected(Rejection::LeaseUnknown { lease }, None));
    }
    let mut rows = Rows::default();
    records.into_iter().for_each(|record| rows.record(record));
    rows.add_live(ledger, scope, |live| live == lease);
    rows.rows.retain(|(month, _), _| only.is_none_or(|only| only == *month));
    Ok(rows.report(ledger))
}

fn cells(row: &SlaRow, figures: [String; 5]) -> Vec<String> {
    let (lease, name) = (row.lease.to_string(), optional(row.label.as_ref()));
    let first = [
        lease,
        name,
        row.tenant.to_string(),
        row.month.to_string(),
        status(row.is_final),
    ];
    [first, figures].concat()
}

fn reservation_cells(row: &ReservationSla, figures: [String; 3], rest: &[&str]) -> Vec<String> {
    let names = [
        row.reservation.to_string(),
        optional(row.label.as_ref()),
        row.tenant.to_string(),
    ];
    let cells = names
        .into_iter()
        .chain([row.month.to_string(), status(row.is_final)])
        .chain(figures);
    cells
        .chain([row.outages.to_string()])
        .chain(rest.iter().map(ToString::to_string))
        .collect()
}

pub(super) fn table(report: &SlaReport) -> String {
    let missed = |row: &&SlaRow| row.availability_ppm.is_some_and(|ppm| ppm < report.objective_ppm);
    let availability = |ppm: Option<u32>| ppm.map_or("not measured".to_owned(), |ppm| decimal(ppm, 4, 4) + " %");
    let rows = report.leases.iter().map(|row| {
        let credit = match (row.credit_micros - row.lost_work_micros, row.pending_credit_ppm) {
            (0, 0) => "-".to_owned(),
            (0, ppm) => format!("{} pending", percent(ppm)),
            (micros, _) => display::amount(micros, &row.currency),
        };
        let (covered, down) = (Span(row.covered_ms).to_string(), Span(row.down_ms).to_string());
        let outages = row.outages.to_string();
        let mut cells = cells(
            row,
            [availability(row.availability_ppm), covered, down, outages, credit],
        );
        let lost_work = (row.lost_work_micros != 0).then(|| display::amount(row.lost_work_micros, &row.currency));
        cells.push(optional(lost_work));
        cells
    });
    let rows = rows.chain(report.reservations.iter().map(|row| {
        let figures = [
            availability(Some(row.availability_ppm)),
            Span(row.covered_ms).to_string(),
            Span(row.down_ms).to_string(),
        ];
        reservation_cells(
            row,
            figures,
            &[if row.down_ms > 0 { "downtime not billed" } else { "-" }, ""],
        )
    }));
    let reservations_below = report
        .reservations
        .iter()
        .filter(|row| row.availability_ppm < report.objective_ppm);
    let texts = ["lease", "name", "tenant", "month", "status"].map(Text);
    let figures = [
        "availability",
        "measured",
        "downtime",
        "outages",
        "SLA credit",
        "lost-work credit",
    ]
    .map(Number);
    format!(
        "Availability {}; {} of {} below the objective of {}\n\n{}",
        availability(report.availability_ppm),
        report.leases.iter().filter(missed).count() + reservations_below.count(),
        report.leases.len() + report.reservations.len(),
        percent(report.objective_ppm),
        sheet::table(&[&texts[..], &figures[..]].concat(), rows)
    )
}

pub(super) fn csv(report: &SlaReport) -> String {
    let rows = report.leases.iter().map(|row| {
        let mut cells = cells(
            row,
            [
                optional(row.availability_ppm.map(|ppm| decimal(ppm, 4, 0))),
                decimal(row.covered_ms, 3, 0),
                decimal(row.down_ms, 3, 0),
                row.outages.to_string(),
                decimal(row.pending_credit_ppm, 4, 0),
            ],
        );
        cells.extend([amount(row.credit_micros, &row.currency), row.currency.clone()]);
        cells
    });
    let rows = rows.chain(report.reservations.iter().map(|row| {
        let figures = [
            decimal(row.availability_ppm, 4, 0),
            decimal(row.covered_ms, 3, 0),
            decimal(row.down_ms, 3, 0),
        ];
        reservation_cells(row, figures, &["0", "0", ""])
    }));
    let texts = ["lease", "name", "tenant", "month", "status"].map(Text);
    let figures = [
        "availability_percent",
        "measured_seconds",
        "downtime_seconds",
        "outages",
        "pending_credit_percent",
    ];
    let columns = [&texts[..], &figures.map(Number), &[Number("credit"), Text("currency")]].concat();
    sheet::csv(&columns, rows)
}
