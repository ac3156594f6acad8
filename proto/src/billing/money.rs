//! Ratios and rounding.

/// 100 %, in parts per million.
pub const WHOLE_PPM: u32 = 1_000_000;

/// Bytes in the gigabyte of storage and transfer prices.
pub const GB: u64 = 1_000_000_000;

/// Returns `value × times / over`, rounded half up; it saturates.
#[must_use]
pub fn scale(value: u64, times: u64, over: u64) -> u64 {
    let over = u128::from(over.max(1));
    u64::try_from((u128::from(value) * u128::from(times) + over / 2) / over).unwrap_or(u64::MAX)
}

/// Returns `ppm` parts per million of an amount.
#[must_use]
pub fn part(micros: u64, ppm: u32) -> u64 {
    scale(micros, ppm.into(), WHOLE_PPM.into())
}

/// Returns an amount less a discount.
#[must_use]
pub fn less(micros: u64, discount_ppm: u32) -> u64 {
    part(micros, WHOLE_PPM.saturating_sub(discount_ppm))
}

/// Converts an amount for the ledger; it saturates.
#[must_use]
pub fn signed(micros: u64) -> i64 {
    i64::try_from(micros).unwrap_or(i64::MAX)
}

/// Returns the number of decimals of a currency, as ISO 4217 gives it.
#[must_use]
pub fn decimals(currency: &str) -> u32 {
    match currency {
        "BIF" | "CLP" | "DJF" | "GNF" | "ISK" | "JPY" | "KMF" | "KRW" | "PYG" | "RWF" | "UGX" | "VND" | "VUV"
        | "XAF" | "XOF" | "XPF" => 0,
        "BHD" | "IQD" | "JOD" | "KWD" | "LYD" | "OMR" | "TND" => 3,
        _ => 2,
    }
}

/// Returns the micro-units in a cent, or whatever the currency's minor unit is.
#[must_use]
pub fn minor_unit(currency: &str) -> i64 {
    10_i64.pow(6 - decimals(currency))
}

/// Rounds micro-units to whole cents, or whatever the currency's minor unit is. A tie goes to the even one.
#[must_use]
pub fn round(micros: i64, currency: &str) -> i64 {
    round_ratio(micros.into(), 1, currency)
}

/// Returns the tax on a subtotal, rounded once like [`round`].
#[must_use]
pub fn tax(subtotal_micros: i64, ppm: u32, currency: &str) -> i64 {
    round_ratio(
        i128::from(subtotal_micros) * i128::from(ppm),
        WHOLE_PPM.into(),
        currency,
    )
}

/// Rounds `numerator / denominator` micro-units to the currency's minor unit, half to even.
pub(super) fn round_ratio(numerator: i128, denominator: i128, currency: &str) -> i64 {
    let unit = i128::from(minor_unit(currency));
    let step = unit * denominator;
    let (quotient, remainder) = (numerator.div_euclid(step), numerator.rem_euclid(step));
    let round_up = remainder * 2 > step || (remainder * 2 == step && quotient % 2 != 0);
    let rounded = (quotient + i128::from(round_up)) * unit;
    i64::try_from(rounded).unwrap_or(if rounded < 0 { i64::MIN } else { i64::MAX })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ties_round_to_the_even_minor_unit() {
        for (micros, currency, rounded) in [
            (5_000, "USD", 0),
            (5_001, "USD", 10_000),
            (15_000, "USD", 20_000),
            (-15_000, "USD", -20_000),
            (-25_000, "USD", -20_000),
            (2_500_000, "JPY", 2_000_000),
            (1_500, "KWD", 2_000),
            (i64::MAX, "JPY", i64::MAX),
        ] {
            assert_eq!(round(micros, currency), rounded, "{micros} {currency}");
        }
        assert_eq!(tax(19_990_000, 88_750, "USD"), 1_770_000);
    }
}
