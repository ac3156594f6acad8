//! Invariant 5 for many subscribers at once: what each was given is all that was written, once, in one order.
//!
//! Every event carries a number that its writer gave it. A [`Reading`] keeps one subscriber's account, in a bit for each
//! number, so that a hundred accounts of a million events fit into memory; [`judge`] compares them. A write whose
//! outcome was unknown may have become two events with one number: that is no repeat, because their positions differ.
//! What [`super::stream`] does against the log, event by event, is done here without the log.

use holdfast_proto::id::Cursor;

/// What one subscriber was given.
#[derive(Debug, Clone, Default)]
pub struct Reading {
    last: Cursor,
    events: u64,
    /// A bit for each number.
    seen: Vec<u64>,
    /// Depends on every number and position, and on their order.
    order: u64,
    wrong: Vec<String>,
}

/// Most faults of one subscriber that are told; the rest follows from them.
const WRONG_MAX: usize = 5;

impl Reading {
    /// Takes down the next event.
    pub fn take(&mut self, at: Cursor, number: u64) {
        if at <= self.last && self.events > 0 && self.wrong.len() < WRONG_MAX {
            self.wrong.push(format!("{at} came after {}", self.last));
        }
        let place = usize::try_from(number / 64).unwrap_or(usize::MAX);
        if place >= self.seen.len() {
            self.seen.resize(place + 1, 0);
        }
        self.seen[place] |= 1 << (number % 64);
        for word in [at.index, u64::from(at.sub), number] {
            self.order = (self.order.rotate_left(5) ^ word).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        }
        self.events += 1;
        self.last = at;
    }

    /// How many events there were.
    #[must_use]
    pub fn events(&self) -> u64 {
        self.events
    }

    fn first_missing(&self, written: u64) -> Option<u64> {
        let has = |number: u64| {
            let word = usize::try_from(number / 64).ok().and_then(|place| self.seen.get(place));
            word.is_some_and(|word| word >> (number % 64) & 1 == 1)
        };
        (0..written).find(|number| !has(*number))
    }
}

/// Judges all accounts, when the numbers below `written` were written. What is returned is wrong.
#[must_use]
pub fn judge(readings: &[Reading], written: u64) -> Vec<String> {
    let mut wrong = Vec::new();
    for (subscriber, reading) in readings.iter().enumerate() {
        wrong.extend(
            reading
                .wrong
                .iter()
                .map(|what| format!("subscriber {subscriber}: {what}")),
        );
        if let Some(missing) = reading.first_missing(written) {
            wrong.push(format!("subscriber {subscriber} was never given number {missing}"));
        }
        let first = &readings[0];
        if (reading.events, reading.order) != (first.events, first.order) {
            wrong.push(format!(
                "subscriber {subscriber} was given {} events and subscriber 0 {}, or in another order",
                reading.events, first.events
            ));
        }
    }
    wrong
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A stream of (index, number).
    fn reading(events: &[(u64, u64)]) -> Reading {
        let mut reading = Reading::default();
        for (index, number) in events {
            reading.take(Cursor { index: *index, sub: 0 }, *number);
        }
        reading
    }

    const SOUND: [(u64, u64); 5] = [(3, 1), (4, 0), (7, 2), (8, 2), (9, 3)];

    #[test]
    fn equal_and_whole_streams_pass_also_with_a_number_that_was_written_twice() {
        assert!(judge(&[reading(&SOUND), reading(&SOUND)], 4).is_empty());
    }

    #[test]
    fn gaps_repeats_swaps_and_steps_back_are_caught_in_any_one_stream() {
        let bad: [&[(u64, u64)]; 7] = [
            &[(3, 1), (4, 0), (7, 2), (8, 2)],
            &[(3, 1), (7, 2), (8, 2), (9, 3)],
            &[(3, 1), (4, 0), (8, 2), (9, 3)],
            &[(3, 1), (4, 0), (4, 0), (7, 2), (8, 2), (9, 3)],
            &[(4, 0), (3, 1), (7, 2), (8, 2), (9, 3)],
            &[(3, 0), (4, 1), (7, 2), (8, 2), (9, 3)],
            &[],
        ];
        for events in bad {
            assert!(!judge(&[reading(&SOUND), reading(events)], 4).is_empty(), "{events:?}");
            assert!(!judge(&[reading(events), reading(&SOUND)], 4).is_empty(), "{events:?}");
        }
    }

    #[test]
    fn what_nobody_was_given_is_missed() {
        assert!(!judge(&[reading(&SOUND), reading(&SOUND)], 5).is_empty());
    }
}
