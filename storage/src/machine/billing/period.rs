//! Where months begin and end in the billing time zone.
//!
//! The bounds of the open month and of closed ones are recorded, so that a time zone change cannot move them.

use holdfast_proto::billing::month::Month;
use holdfast_proto::billing::zone::Zone;
use holdfast_proto::time::Timestamp;

use super::Books;

impl Books {
    /// Returns a month's first moment.
    #[must_use]
    pub fn month_start(&self, month: Month) -> Timestamp {
        match self.month() {
            Some(open) if month > open.next() => self.zone().start(month),
            _ => self.month_starts.get(&month).copied().unwrap_or(month.start()),
        }
    }

    /// Returns the first moment after a month.
    #[must_use]
    pub fn month_end(&self, month: Month) -> Timestamp {
        self.month_start(month.next())
    }

    /// Returns the month that contains a moment.
    #[must_use]
    pub fn month_of(&self, at: Timestamp) -> Month {
        match Month::of(at) {
            utc if at < self.month_start(utc) => Month(utc.0.saturating_sub(1)),
            utc if at >= self.month_end(utc) => utc.next(),
            utc => utc,
        }
    }

    fn zone(&self) -> Zone<'_> {
        let current = self.policies.last();
        current.map(|(_, policy)| policy.zone()).unwrap_or_default()
    }

    /// Recomputes the open month's end in the current time zone, unless the month has already ended in the old or the
    /// new zone.
    pub(in crate::machine) fn follow_zone(&mut self, at: Timestamp) {
        let next = self.month().unwrap_or_default().next();
        if at < self.month_start(next).min(self.zone().start(next)) {
            self.record_start(next);
        }
    }

    /// Records the bounds of the month that opens after `closed`.
    pub(in crate::machine) fn record_bounds(&mut self, closed: Month, opened: Month) {
        if opened > closed.next() {
            self.record_start(opened);
        }
        self.record_start(opened.next());
    }

    fn record_start(&mut self, month: Month) {
        match self.zone().start(month) {
            start if start == month.start() => self.month_starts.remove(&month),
            start => self.month_starts.insert(month, start),
        };
    }
}
