//! Arrival orders for a trace: file order, a seeded shuffle, or an explicit order file.
//!
//! Each line of an order file is `seed row row …`, with zero-based trace rows in arrival order. A seed must produce the
//! same shuffle on every platform and in every release.

use std::path::Path;

use crate::table::{TableError, read};
use crate::trace::{Inventory, Trace};

/// A sequence of arrivals.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Order {
    /// The shuffle seed, or 0 for file order.
    pub seed: u64,
    /// Zero-based trace rows.
    pub rows: Vec<u32>,
}

/// Reads an order file, keeping only the order for `seed` if one is given.
///
/// # Errors
/// The file is unreadable, is malformed, or has no matching order.
pub fn orders(path: &Path, seed: Option<u64>, requests: usize) -> Result<Vec<Order>, TableError> {
    let text = read(path)?;
    let mut orders = Vec::new();
    for (line, words) in (1..).zip(text.lines()).filter(|(_, line)| !line.trim().is_empty()) {
        let mut column = 1;
        let mut numbers = Vec::new();
        for word in words.split(' ') {
            let limit = if numbers.is_empty() { u64::MAX } else { requests as u64 };
            match word.parse::<u64>() {
                Ok(number) if number < limit => numbers.push(number),
                Err(_) if word.is_empty() => {}
                _ => {
                    let what = match numbers.is_empty() {
                        true => "expected a seed followed by space-separated row numbers".to_owned(),
                        false => format!("expected a row from 0 to {}", requests.saturating_sub(1)),
                    };
                    return Err(parse_error(path, line, column, what));
                }
            }
            column += word.chars().count() + 1;
        }
        let (line_seed, rows) = numbers.split_first().map_or((0, &[][..]), |(seed, rows)| (*seed, rows));
        if seed.is_none_or(|seed| seed == line_seed) {
            let rows = rows.iter().map(|row| u32::try_from(*row).unwrap_or(u32::MAX)).collect();
            orders.push(Order { seed: line_seed, rows });
        }
    }
    match (orders.is_empty(), seed) {
        (true, Some(seed)) => Err(parse_error(path, 1, 1, format!("no order for seed {seed}"))),
        (true, None) => Err(parse_error(path, 1, 1, "no order".to_owned())),
        _ => Ok(orders),
    }
}

fn parse_error(path: &Path, line: usize, column: usize, what: String) -> TableError {
    TableError::Wrong {
        path: path.to_owned(),
        line,
        column,
        what,
    }
}

/// Returns the rows in file order or shuffled by `seed`, repeated until demand exceeds 140 % of GPU capacity.
#[must_use]
pub fn repeated(inventory: &Inventory, trace: &Trace, seed: Option<u64>) -> Order {
    let count = u32::try_from(trace.requests.len()).unwrap_or(u32::MAX);
    let mut rows: Vec<u32> = (0..count).collect();
    if let Some(seed) = seed {
        let mut rng = SplitMix64::new(seed);
        for last in (1..rows.len()).rev() {
            rows.swap(last, rng.below(last + 1));
        }
    }
    let demand_per_pass: u64 = trace.requests.iter().map(|request| request.total_milli()).sum();
    let target_demand = inventory.milli().saturating_mul(14) / 10;
    if let Some(repeats) = target_demand.checked_div(demand_per_pass) {
        // Bound memory use for a trace with very little demand.
        let repeats_max = 50_000_000 / rows.len().max(1);
        let repeats = usize::try_from(repeats).map_or(repeats_max, |repeats| repeats.min(repeats_max));
        rows = rows.repeat(repeats + 1);
    }
    Order {
        seed: seed.unwrap_or(0),
        rows,
    }
}

/// The SplitMix64 pseudorandom generator (Steele, Lea and Flood, 2014).
#[derive(Debug, Clone, Copy)]
pub struct SplitMix64(u64);

impl SplitMix64 {
    /// Creates a generator from a seed.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self(seed)
    }

    /// Returns the next 64 random bits.
    pub fn draw(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.0;
        mixed = (mixed ^ mixed >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ mixed >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ mixed >> 31
    }

    /// Returns a random number in `0..bound`, or 0 if `bound` is 0.
    pub fn below(&mut self, bound: usize) -> usize {
        let wide = u128::from(self.draw()) * bound as u128;
        usize::try_from(wide >> 64).unwrap_or(0)
    }
}

released_names!(replay::arrival);

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn orders_are_selected_by_seed_and_errors_have_positions() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("order.txt");
        let parse = |text: &str, seed| {
            std::fs::write(&path, text).unwrap();
            let shown = |error: TableError| error.to_string().replace(&path.display().to_string(), "o");
            orders(&path, seed, 3).map_err(shown)
        };
        let order = |seed, rows: &[u32]| Order {
            seed,
            rows: rows.to_vec(),
        };
        assert_eq!(
            parse("42 0 2\n43 1\n", None),
            Ok(vec![order(42, &[0, 2]), order(43, &[1])])
        );
        assert_eq!(parse("42 0 2\n43 1\n", Some(43)), Ok(vec![order(43, &[1])]));
        assert_eq!(
            parse("42 0 3\n", None),
            Err("o:1:6: expected a row from 0 to 2".to_owned())
        );
        assert_eq!(
            parse("x 0\n", None),
            Err("o:1:1: expected a seed followed by space-separated row numbers".to_owned())
        );
        assert_eq!(parse("42 0\n", Some(7)), Err("o:1:1: no order for seed 7".to_owned()));
        assert_eq!(parse("", None), Err("o:1:1: no order".to_owned()));
    }

    #[test]
    fn seeded_sequence_is_stable() {
        let mut rng = SplitMix64::new(1);
        assert_eq!([rng.below(100), rng.below(100), rng.below(100)], [56, 74, 97]);
        assert_eq!(rng.below(0), 0);
    }
}
