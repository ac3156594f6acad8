//! Formats amounts of money. The console's `web/format.ts` follows the same rules.

use super::money::{decimals, round};

/// Writes a charge, total or balance in the currency's minor unit, rounded like [`round`]: `12.35`, or `12` in yen.
///
/// An empty `currency` is unknown, so nothing is rounded.
#[must_use]
pub fn rounded(micros: impl Into<i128>, currency: &str) -> String {
    let micros = micros.into();
    if currency.is_empty() {
        return exact(micros, currency);
    }
    // Two whole units are an even number of minor units, so the remainder alone decides a tie.
    let rest = (micros % 2_000_000) as i64;
    exact(micros.saturating_add((round(rest, currency) - rest).into()), currency)
}

/// Writes a unit price or a limit with the currency's decimals, and more where it has any: `2.90` or `0.0125`.
#[must_use]
pub fn exact(micros: impl Into<i128>, currency: &str) -> String {
    let micros = micros.into();
    let (sign, magnitude) = (if micros < 0 { "-" } else { "" }, micros.unsigned_abs());
    let (whole, fraction) = (magnitude / 1_000_000, format!("{:06}", magnitude % 1_000_000));
    match fraction.trim_end_matches('0').len().max(decimals(currency) as usize) {
        0 => format!("{sign}{whole}"),
        digits => format!("{sign}{whole}.{}", &fraction[..digits]),
    }
}

/// Writes [`rounded`] and the currency: `12.35 USD`.
#[must_use]
pub fn amount(micros: impl Into<i128>, currency: &str) -> String {
    with_currency(&rounded(micros, currency), currency)
}

/// Writes [`exact`] and the currency: `0.0125 USD`.
#[must_use]
pub fn price(micros: impl Into<i128>, currency: &str) -> String {
    with_currency(&exact(micros, currency), currency)
}

fn with_currency(number: &str, currency: &str) -> String {
    format!("{number} {currency}").trim_end().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn amounts_have_the_decimals_of_their_currency() {
        for line in include_str!("../../tests/amounts.txt").lines().skip(1) {
            let words: Vec<&str> = line.split_whitespace().collect();
            let (micros, currency) = (words[0].parse::<i64>().unwrap(), words[1]);
            assert_eq!([rounded(micros, currency), exact(micros, currency)], words[2..]);
        }
        assert_eq!(amount(u64::MAX, "USD"), "18446744073709.55 USD");
        assert_eq!(amount(1_500, ""), "0.0015");
    }
}
