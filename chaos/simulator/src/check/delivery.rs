//! Checks that many subscribers all receive every event exactly once and in the same order.
//!
//! Unlike [`super::stream`], this needs no access to the log: the writer numbers each event. A [`DeliveryRecord`] stores one
//! bit per number, so 100 subscribers with a million events each fit in memory, and [`verify`] compares them. Retrying a
//! write with an unknown outcome may produce two events with one number. Their cursors differ, so that is not a
//! duplicate delivery.

use holdfast_proto::id::Cursor;

/// A summary of the events delivered to one subscriber.
#[derive(Debug, Clone, Default)]
pub struct DeliveryRecord {
    last: Cursor,
    events: u64,
    /// Bitmap of the numbers received.
    seen: Vec<u64>,
    /// Order-sensitive hash of all cursors and numbers.
    order_hash: u64,
    violations: Vec<String>,
}

/// Maximum ordering violations reported per subscriber. Later ones usually follow from the first.
const VIOLATIONS_MAX: usize = 5;

impl DeliveryRecord {
    /// Records the next event.
    pub fn take(&mut self, at: Cursor, number: u64) {
        if at <= self.last && self.events > 0 && self.violations.len() < VIOLATIONS_MAX {
            self.violations.push(format!("{at} came after {}", self.last));
        }
        let word_index = usize::try_from(number / 64).unwrap_or(usize::MAX);
        if word_index >= self.seen.len() {
            self.seen.resize(word_index + 1, 0);
        }
        self.seen[word_index] |= 1 << (number % 64);
        for word in [at.index, u64::from(at.sub), number] {
            self.order_hash = (self.order_hash.rotate_left(5) ^ word).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        }
        self.events += 1;
        self.last = at;
    }

    /// Returns the number of events received.
    #[must_use]
    pub fn events(&self) -> u64 {
        self.events
    }

    fn first_missing(&self, written: u64) -> Option<u64> {
        let has = |number: u64| {
            let word = usize::try_from(number / 64)
                .ok()
                .and_then(|word_index| self.seen.get(word_index));
            word.is_some_and(|word| word >> (number % 64) & 1 == 1)
        };
        (0..written).find(|number| !has(*number))
    }
}

/// Returns the violations of all subscribers, given that the numbers `0..written` were written.
#[must_use]
pub fn verify(records: &[DeliveryRecord], written: u64) -> Vec<String> {
    let mut violations = Vec::new();
    for (subscriber, record) in records.iter().enumerate() {
        violations.extend(
            record
                .violations
                .iter()
                .map(|what| format!("subscriber {subscriber}: {what}")),
        );
        if let Some(missing) = record.first_missing(written) {
            violations.push(format!("subscriber {subscriber} never received number {missing}"));
        }
        let first = &records[0];
        if (record.events, record.order_hash) != (first.events, first.order_hash) {
            violations.push(format!(
                "subscriber {subscriber} ({} events) differs from subscriber 0 ({} events) in content or order",
                record.events, first.events
            ));
        }
    }
    violations
}

released_names!(check::delivery);

#[cfg(test)]
mod tests {
    use super::*;

    /// A stream of (index, number).
    fn delivered(events: &[(u64, u64)]) -> DeliveryRecord {
        let mut delivered = DeliveryRecord::default();
        for (index, number) in events {
            delivered.take(Cursor { index: *index, sub: 0 }, *number);
        }
        delivered
    }

    const VALID: [(u64, u64); 5] = [(3, 1), (4, 0), (7, 2), (8, 2), (9, 3)];

    #[test]
    fn identical_complete_streams_pass_despite_a_retried_write() {
        assert!(verify(&[delivered(&VALID), delivered(&VALID)], 4).is_empty());
    }

    #[test]
    fn gaps_duplicates_and_reordering_are_caught_in_any_stream() {
        let bad: [&[(u64, u64)]; 7] = [
            // The last event is missing.
            &[(3, 1), (4, 0), (7, 2), (8, 2)],
            // A gap.
            &[(3, 1), (7, 2), (8, 2), (9, 3)],
            // One event of the retried write is missing.
            &[(3, 1), (4, 0), (8, 2), (9, 3)],
            // A duplicate.
            &[(3, 1), (4, 0), (4, 0), (7, 2), (8, 2), (9, 3)],
            // Reordered.
            &[(4, 0), (3, 1), (7, 2), (8, 2), (9, 3)],
            // The right cursors with the wrong numbers.
            &[(3, 0), (4, 1), (7, 2), (8, 2), (9, 3)],
            &[],
        ];
        for events in bad {
            assert!(
                !verify(&[delivered(&VALID), delivered(events)], 4).is_empty(),
                "{events:?}"
            );
            assert!(
                !verify(&[delivered(events), delivered(&VALID)], 4).is_empty(),
                "{events:?}"
            );
        }
    }

    #[test]
    fn event_missed_by_all_subscribers_is_caught() {
        assert!(!verify(&[delivered(&VALID), delivered(&VALID)], 5).is_empty());
    }
}
