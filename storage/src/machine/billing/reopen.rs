//! Repairs the ledger after a rewind of cluster time: the correct month reopens, and absorbs the records of all later
//! months.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use holdfast_proto::billing::ledger::{Entry, Item, Kind, Record, Subject};
use holdfast_proto::billing::money::scale;
use holdfast_proto::billing::month::Month;
use holdfast_proto::time::{Span, Timestamp};

use super::{Books, RefundTarget, Statement, update};
use crate::machine::calendar::ReservationRecord;
use crate::machine::map::Map;
use crate::machine::state::State;

/// The note on a rewind's entries.
pub(in crate::machine) const NOTE: &str = "clock correction";

impl State {
    /// Returns a reservation's billable time after a rewind from `at` to `to`, capped at the elapsed part of its
    /// window.
    pub(in crate::machine) fn served_after_rewind(
        &self,
        reserved: &ReservationRecord,
        at: Timestamp,
        to: Timestamp,
    ) -> Span {
        self.served(reserved, at).min(to.since(reserved.made.window.from))
    }
}

impl Books {
    /// Returns what storage and ended reservations were billed for time after `to`. Blocks on the disk.
    ///
    /// # Errors
    /// When a segment cannot be read or is corrupt.
    pub fn overbilled(&self, to: Timestamp) -> io::Result<Vec<(Item, u64)>> {
        let months: BTreeSet<Month> = self.statements().map(|(month, ..)| month).collect();
        let mut found = BTreeMap::new();
        for month in months.range(self.month_of(to)..) {
            self.records(*month, |record| {
                let Record::Entry(entry) = record else { return };
                let (subject, micros) = (entry.item.subject, billed_after(&entry, to));
                let is_live = matches!(subject, Subject::Reservation(id) if self.bookings.contains_key(&id));
                // A volume outlives a change of currency.
                let key = (subject, entry.item.currency.clone());
                if matches!(entry.kind, Kind::Adjustment | Kind::Reservation) && entry.amount_micros < 0 {
                    // An earlier rewind has credited the entries before this one.
                    found.remove(&key);
                } else if micros > 0 && !is_live {
                    let (_, sum) = found.entry(key).or_insert((entry.item, 0_u64));
                    *sum = sum.saturating_add(micros);
                }
            })?;
        }
        Ok(found.into_values().collect())
    }

    /// Makes the month of `to` the open one. The entries that closed it and later months must have been reversed.
    pub(in crate::machine) fn reopen(&mut self, to: Timestamp) {
        let month = self.month_of(to);
        let Some(head) = &mut self.head else { return };
        head.opened_at = head.opened_at.min(to);
        // The next review raises the alerts that still hold.
        self.levels = Map::new();
        if month >= head.month {
            return;
        }
        head.month = month;
        for (key @ (of, tenant, currency), totals) in self.statements.clone().iter().filter(|(key, _)| key.0 >= month) {
            let into = (month, tenant.clone(), currency.clone());
            let refunded = self
                .refunded
                .remove(&(tenant.clone(), RefundTarget::Month(*of, currency.clone())));
            self.move_tally(key, &into, totals, refunded.unwrap_or(0));
            self.numbers.remove(key);
            self.statements.remove(key);
            update(&mut self.statements, into, |sum| sum.add(totals));
        }
        truncate(&mut self.closings, month);
        truncate(&mut self.closing_versions, month);
        truncate(&mut self.month_starts, month.next().next());
        self.follow_zone(to);
        self.move_records(month);
    }
}

fn truncate<V: Clone>(map: &mut Map<Month, V>, from: Month) {
    for (month, _) in map.clone().iter_from(&from) {
        map.remove(month);
    }
}

/// Returns the part of an entry that bills time after `to`. Leases are excluded: they pay only for time that they ran.
fn billed_after(entry: &Entry, to: Timestamp) -> u64 {
    let billed_ms = match entry.kind {
        Kind::Reservation => entry.quantity,
        Kind::Storage => entry.until.since(entry.from).0,
        _ => return 0,
    };
    let excess_ms = billed_ms
        .saturating_sub(to.since(entry.from).0)
        .min(entry.until.since(to).0);
    scale(entry.amount_micros.max(0).unsigned_abs(), excess_ms, billed_ms.max(1))
}

impl Statement {
    fn add(&mut self, other: &Self) {
        *self = Self {
            lines_micros: self.lines_micros.saturating_add(other.lines_micros),
            rounded_micros: self.rounded_micros.saturating_add(other.rounded_micros),
            refunds_micros: self.refunds_micros.saturating_add(other.refunds_micros),
            tax_micros: self.tax_micros.saturating_add(other.tax_micros),
            paid_micros: self.paid_micros.saturating_add(other.paid_micros),
            posted_micros: self.posted_micros.saturating_add(other.posted_micros),
        };
    }
}
