//! Divides a ledger entry's usage among the days of its month.
//!
//! The ledger has one entry for a whole billing interval, so its amount is spread evenly over the interval.

use holdfast_client::wire::report::UsageRow;
use holdfast_proto::billing::ledger::{Entry, Kind};
use holdfast_proto::billing::money::{round, scale, signed};

use super::invoice::settings::InvoiceSettings;

/// Every UTC offset is a multiple of this, so a day begins on such a step from the month's start.
const STEP_MS: usize = 15 * 60_000;

/// The days of one month in the billing time zone.
pub(super) struct Days {
    /// Each day's date, and the first moment after it.
    ends: Vec<(String, u64)>,
    start_ms: u64,
}

impl Days {
    pub(super) fn of(month: &InvoiceSettings) -> Self {
        let mut ends: Vec<(String, u64)> = Vec::new();
        for at in (month.start_ms..month.end_ms).step_by(STEP_MS) {
            let (date, end) = (month.day(at), month.end_ms.min(at + STEP_MS as u64));
            match ends.last_mut() {
                Some(last) if last.0 >= date => last.1 = end,
                _ => ends.push((date, end)),
            }
        }
        let start_ms = month.start_ms;
        Self { ends, start_ms }
    }

    /// Returns each day's part of an entry's `usage`. The parts add up to it exactly.
    pub(super) fn split<'a>(&'a self, entry: &Entry, usage: &UsageRow) -> Vec<(&'a str, UsageRow)> {
        let end_ms = self.ends.last().map_or(0, |(_, end)| *end);
        let until = entry.until.0.min(end_ms).max(self.start_ms + 1);
        // A refund's period is that of the refunded charges.
        let from = if entry.kind == Kind::Refund {
            until
        } else {
            entry.from.0
        };
        let from = from.clamp(self.start_ms, until - 1);
        let (mut parts, mut done) = (Vec::new(), from);
        for (date, end) in self.ends.iter().filter(|(_, end)| *end > from) {
            let reached = until.min(*end);
            let [before, after] = [done, reached].map(|at| share(usage, at - from, until - from, &entry.item.currency));
            let part = UsageRow {
                gpu_ms: after.gpu_ms - before.gpu_ms,
                reserved_gpu_ms: after.reserved_gpu_ms - before.reserved_gpu_ms,
                amount_micros: after.amount_micros - before.amount_micros,
                rounded_micros: after.rounded_micros - before.rounded_micros,
                ..UsageRow::default()
            };
            parts.push((date.as_str(), part));
            done = reached;
            if done == until {
                break;
            }
        }
        parts
    }
}

/// Returns the usage up to `elapsed` of `whole`. Rounding this running total keeps the days' errors from adding up.
fn share(usage: &UsageRow, elapsed: u64, whole: u64, currency: &str) -> UsageRow {
    if elapsed == whole {
        return usage.clone();
    }
    let money = |micros: i64| signed(scale(micros.unsigned_abs(), elapsed, whole)) * micros.signum();
    UsageRow {
        gpu_ms: scale(usage.gpu_ms, elapsed, whole),
        reserved_gpu_ms: scale(usage.reserved_gpu_ms, elapsed, whole),
        amount_micros: money(usage.amount_micros),
        rounded_micros: round(money(usage.rounded_micros), currency),
        ..UsageRow::default()
    }
}

#[cfg(test)]
mod tests {
    use holdfast_proto::billing::ledger::Item;
    use holdfast_proto::billing::month::Month;
    use holdfast_proto::billing::policy::Policy;
    use holdfast_proto::billing::zone::UtcOffset;
    use holdfast_proto::time::Timestamp;

    use super::*;
    use crate::testing::name;

    const MONTH: Month = Month(57 * 12);
    const HOUR_MS: u64 = 3_600_000;

    /// Splits cents over hours of January 2027, in a zone that is 5:45 ahead until the 11th, and 6:45 from then on.
    fn split(kind: Kind, from: i64, until: i64, cents: i64) -> String {
        let start_ms = MONTH.start().0 - 20_700_000;
        let at = |hours: i64| Timestamp(start_ms.saturating_add_signed(hours * 3_600_000));
        let mut policy = Policy::default();
        let offsets = [(Timestamp(0), 20_700), (at(242), 24_300)];
        policy.utc_offsets = offsets.map(|(from, seconds)| UtcOffset { from, seconds }).into();
        let days = Days::of(&InvoiceSettings {
            policy,
            start_ms,
            end_ms: start_ms + (31 * 24 - 1) * HOUR_MS,
            is_concise: true,
        });
        let item = Item::account(name("blue"), "USD".to_owned());
        let entry = Entry {
            from: at(from),
            ..Entry::new(item, MONTH, kind, at(until), 0, 0)
        };
        let usage = UsageRow {
            rounded_micros: cents * 10_000,
            ..UsageRow::default()
        };
        let parts = days.split(&entry, &usage).into_iter();
        Vec::from_iter(parts.map(|(date, part)| format!("{}={}", &date[5..], part.rounded_micros / 10_000))).join(" ")
    }

    #[test]
    fn an_entry_is_divided_at_local_midnights_and_loses_no_cent() {
        for (kind, from, until, cents, days) in [
            (Kind::Gpu, 1, 24, 5, "01-01=5"),
            (Kind::Gpu, 18, 30, 100, "01-01=50 01-02=50"),
            (Kind::Storage, 0, 72, 100, "01-01=33 01-02=34 01-03=33"),
            (Kind::Gpu, 216, 287, 71, "01-10=24 01-11=23 01-12=24"),
            (Kind::SlaCredit, 30, 30, -7, "01-02=-7"),
            (Kind::Refund, 0, 50, -9, "01-03=-9"),
            (Kind::Gpu, -9, -2, 3, "01-01=3"),
            (Kind::Rounding, 900, 900, 1, "01-31=1"),
        ] {
            assert_eq!(split(kind, from, until, cents), days, "{kind:?} from {from}");
        }
    }
}
