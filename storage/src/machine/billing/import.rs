//! Rebuilds the charges from before the ledger was opened.
//!
//! Leases that were still in the state are copied when the ledger opens. The leader reads all other leases, and ended
//! reservations, from its event log, and proposes them in batches.

use std::collections::BTreeMap;

use holdfast_proto::billing::ledger::{Entry, FinalBill, Import, ImportPosition, Item, LeaseMonth, Record, Uptime};
use holdfast_proto::billing::month::Month;
use holdfast_proto::condition;
use holdfast_proto::event::{Event, EventRecord, LeaseRequested};
use holdfast_proto::id::{LeaseId, ReservationId};
use holdfast_proto::limits::DEVICE_MILLI;
use holdfast_proto::reservation::Reservation;
use holdfast_proto::tariff::ChargeLine;
use holdfast_proto::time::Timestamp;

use super::accrual::line_entry;
use super::{Accrued, Booking};
use crate::machine::state::State;

/// Size at which a batch is flushed, in charge lines; each record adds four. Well below the size limit of a command.
const BATCH_LINES: usize = 256;

/// Maximum number of charge lines in one imported record.
const RECORD_LINES: usize = 64;

/// Returns the ledger entry of a past charge line, in the month in which the line ended.
pub(in crate::machine) fn past_entry(item: Item, line: &ChargeLine, charged_micros: u64, open_month: Month) -> Entry {
    let month = Month::of(Timestamp(line.until.0.saturating_sub(1))).min(open_month);
    line_entry(item, month, line, charged_micros, Accrued::default())
}

/// Returns the record of a lease that ended before availability was measured.
pub(in crate::machine) fn past_end(item: Item, bill: FinalBill, open_month: Month) -> Record {
    Record::Lease(LeaseMonth {
        item,
        month: Month::of(bill.at).min(open_month),
        uptime: Uptime::default(),
        bill: Some(bill),
    })
}

#[derive(Debug)]
struct PastLease {
    requested: LeaseRequested,
    item: Item,
    milli: u16,
    entries: Vec<Entry>,
    lines: Vec<ChargeLine>,
}

/// Reads events in order, from the oldest that is retained, and groups their charges into batches.
#[derive(Debug, Default)]
pub struct Importer {
    currencies: BTreeMap<u32, String>,
    leases: BTreeMap<LeaseId, PastLease>,
    reservations: BTreeMap<ReservationId, (Reservation, Booking)>,
    records: Vec<Record>,
    batch_lines: usize,
    /// Where the last batch ended.
    after: Option<ImportPosition>,
}

impl Importer {
    /// Consumes the next event, and returns the batches that it fills or completes.
    ///
    /// Events that an earlier leader has imported are read for their context only.
    pub fn read(&mut self, state: &State, record: &EventRecord) -> Vec<Import> {
        let Some(head) = state.books.head.as_ref().filter(|head| record.cursor < head.opened) else {
            return Vec::from_iter(self.finish(state));
        };
        let (cursor, imported) = (record.cursor, *self.after.get_or_insert(head.imported));
        let rebuilt = self.fold(state, record, head.month);
        if matches!(record.event, Event::LeaseEnded { .. }) && cursor >= head.forgotten_before {
            return Vec::new();
        }
        let mut batches = Vec::new();
        let positions = (1..).map(|records| ImportPosition { cursor, records });
        for (position, record) in positions.zip(rebuilt).filter(|(position, _)| *position > imported) {
            self.batch_lines += match &record {
                Record::Lease(LeaseMonth { bill: Some(bill), .. }) => 4 + bill.lines.len(),
                _ => 4,
            };
            self.records.push(record);
            if self.batch_lines >= BATCH_LINES {
                batches.push(self.flush_batch(position));
            }
        }
        batches
    }

    /// Returns the last batch, once no events from before the ledger opened remain; `None` if it was already returned.
    pub fn finish(&mut self, state: &State) -> Option<Import> {
        let head = state.books.head.as_ref()?;
        let (cursor, imported) = (head.opened, *self.after.get_or_insert(head.imported));
        (imported.cursor < cursor).then(|| self.flush_batch(ImportPosition { cursor, records: 0 }))
    }

    fn flush_batch(&mut self, through: ImportPosition) -> Import {
        self.batch_lines = 0;
        Import {
            after: self.after.replace(through).unwrap_or_default(),
            through,
            records: std::mem::take(&mut self.records),
        }
    }

    fn fold(&mut self, state: &State, record: &EventRecord, open_month: Month) -> Vec<Record> {
        match &record.event {
            Event::TariffSet(tariff) => drop(self.currencies.insert(tariff.version, tariff.currency.clone())),
            Event::LeaseRequested(requested) => {
                let mut item = state.item_of(requested, [].iter(), DEVICE_MILLI);
                item.currency = self.currencies.get(&requested.tariff).cloned().unwrap_or(item.currency);
                let lease = PastLease {
                    requested: LeaseRequested::clone(requested),
                    item,
                    milli: DEVICE_MILLI,
                    entries: Vec::new(),
                    lines: Vec::new(),
                };
                self.leases.insert(requested.lease, lease);
            }
            Event::ReservationMade(made) => {
                let mut booking = state.booking_of(made);
                let currency = self.currencies.last_key_value().map(|(_, currency)| currency.clone());
                (booking.item.currency, booking.item.discount_ppm) = (currency.unwrap_or(booking.item.currency), 0);
                self.reservations
                    .insert(made.reservation, (Reservation::clone(made), booking));
            }
            Event::ReservationCharged(charge)
                if let Some((made, booking)) = self.reservations.remove(&charge.reservation) =>
            {
                let entries = booking.close(&made, charge, Month::of(record.at).min(open_month), record.at);
                let posted_at = Some(record.cursor);
                return entries
                    .map(|entry| Record::Entry(Entry { posted_at, ..entry }))
                    .collect();
            }
            Event::LeaseEnded { lease, reason, .. } if let Some(past) = self.leases.remove(lease) => {
                let parts = past
                    .lines
                    .chunks(RECORD_LINES)
                    .chain(past.lines.is_empty().then_some(&[][..]));
                let bills = parts.map(|lines| FinalBill {
                    at: record.at,
                    reason: *reason,
                    tariff: past.requested.tariff,
                    lines: lines.to_vec(),
                });
                let ends = bills.map(|bill| past_end(past.item.clone(), bill, open_month));
                return past.entries.into_iter().map(Record::Entry).chain(ends).collect();
            }
            event if let Some(past) = event.lease().and_then(|lease| self.leases.get_mut(&lease)) => {
                past.fold(state, record, open_month)
            }
            _ => {}
        }
        Vec::new()
    }
}

impl PastLease {
    fn fold(&mut self, state: &State, record: &EventRecord, open_month: Month) {
        match &record.event {
            Event::LeaseConditioned { conditions, .. } => self.milli = condition::milli(conditions),
            Event::PlacementCommitted { allocations, .. } => {
                let placed = state.item_of(&self.requested, allocations.iter(), self.milli);
                (self.item.models, self.item.gpu_milli) = (placed.models, placed.gpu_milli);
            }
            Event::LeaseCharged(line) => {
                let charged = self
                    .lines
                    .iter()
                    .map(|line| line.amount_micros)
                    .fold(0, u64::saturating_add);
                self.entries.push(Entry {
                    posted_at: Some(record.cursor),
                    ..past_entry(self.item.clone(), line, charged, open_month)
                });
                self.lines.push(line.clone());
            }
            _ => {}
        }
    }
}
