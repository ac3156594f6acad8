//! Tax rates, and how the lines at one rate add up to what an invoice bills.

use super::money::{self, WHOLE_PPM, minor_unit, round_ratio};

positional! {
    /// The tax on a charge.
    #[derive(Copy, Default, PartialOrd, Ord)]
    pub struct TaxRate {
        /// The rate on the net amount.
        pub ppm: u32,
        /// Whether prices include it.
        pub included: bool,
    }
}

impl TaxRate {
    /// Returns the tax on, or in, the sum of some lines, rounded once.
    #[must_use]
    pub fn tax(self, micros: i64, currency: &str) -> i64 {
        let ppm = i128::from(self.ppm);
        match self.included {
            true => round_ratio(i128::from(micros) * ppm, i128::from(WHOLE_PPM) + ppm, currency),
            false => money::tax(micros, self.ppm, currency),
        }
    }

    /// Returns the rate that is added to prices.
    #[must_use]
    pub fn added_ppm(self) -> u32 {
        if self.included { 0 } else { self.ppm }
    }

    /// Returns what a tenant pays for a charge, without rounding to the minor unit.
    #[must_use]
    pub fn gross(self, micros: i128) -> i128 {
        micros + micros * i128::from(self.added_ppm()) / i128::from(WHOLE_PPM)
    }
}

/// Returns the amount to bill for invoice lines, given their exact sum and the sum of their rounded amounts. The
/// rounded sum is adjusted by the fewest minor units (such as cents) that bring it within 0.9 minor units of the exact
/// sum.
///
/// Rounding errors therefore never add up, and the result never falls while charges grow. The bound is below a whole unit so
/// that the last millisecond of a prepaid lease cannot round up to a debt.
#[must_use]
pub fn billed(exact_micros: i64, rounded_micros: i64, currency: &str) -> i64 {
    let (unit, error) = (minor_unit(currency), exact_micros.saturating_sub(rounded_micros));
    let units = error.saturating_add(error.signum() * unit / 10) / unit;
    rounded_micros.saturating_add(units * unit)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rounding_errors_do_not_add_up() {
        for (exact, rounded, currency, expected) in [
            (4_833, 0, "USD", 0),
            (115_992, 0, "USD", 110_000),
            (124_000, 240_000, "USD", 130_000),
            (1_000_002, 1_010_000, "USD", 1_000_000),
            (-115_992, 0, "USD", -110_000),
            (9_600_000, 0, "JPY", 9_000_000),
            (9_950, 0, "KWD", 10_000),
        ] {
            assert_eq!(billed(exact, rounded, currency), expected, "{exact} {currency}");
        }
    }

    #[test]
    fn included_tax_is_a_share_of_the_net_amount() {
        let rate = |included| TaxRate { ppm: 60_000, included };
        assert_eq!(rate(true).tax(100_000_000, "CNY"), 5_660_000);
        assert_eq!(rate(false).tax(100_000_000, "CNY"), 6_000_000);
        assert_eq!([true, false].map(|included| rate(included).gross(100)), [100, 106]);
    }
}
