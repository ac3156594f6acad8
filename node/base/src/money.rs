//! Money as people write it: `2.90`, `$2.90`, `2.90 USD`, `.5`.

use std::str::FromStr;

use holdfast_proto::limits::CAP_MICROS_MAX;

use crate::decimal::Decimal;

const MICROS: u64 = 1_000_000;

/// Currency signs, and the ISO 4217 codes that each can stand for.
const SIGNS: &[(&str, &[&str])] = &[
    ("$", &["USD", "AUD", "CAD", "HKD", "MXN", "NZD", "SGD", "TWD"]),
    ("US$", &["USD"]),
    ("€", &["EUR"]),
    ("£", &["GBP"]),
    ("¥", &["CNY", "JPY"]),
    ("￥", &["CNY", "JPY"]),
    ("元", &["CNY", "TWD"]),
    ("RMB", &["CNY"]),
    ("円", &["JPY"]),
    ("₹", &["INR"]),
    ("₩", &["KRW"]),
];

/// An exact amount, with the currency signs or codes written around it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Money {
    /// Millionths of the currency's unit.
    pub micros: u64,
    currencies: Vec<String>,
}

impl FromStr for Money {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        parse(text).map_err(|why| format!("{why}; use an amount such as 60, 0.25 or '2.90 USD'"))
    }
}

fn parse(text: &str) -> Result<Money, String> {
    if text
        .trim_start_matches(|letter: char| !letter.is_ascii_digit() && letter != '-')
        .starts_with('-')
    {
        return Err("an amount cannot be negative".to_owned());
    }
    let start = text.find(|letter: char| letter.is_ascii_digit() || ".,".contains(letter));
    let (before, rest) = text.split_at(start.unwrap_or(0));
    let (number, after) = Decimal::prefix(rest)?;
    let currencies = [before, after].map(|written| written.trim().to_ascii_uppercase());
    let currencies: Vec<String> = currencies.into_iter().filter(|written| !written.is_empty()).collect();
    let is_code = |written: &str| written.len() == 3 && written.bytes().all(|byte| byte.is_ascii_uppercase());
    if !currencies
        .iter()
        .all(|written| is_code(written) || codes(written).is_some())
    {
        return Err("only a currency sign or code may stand beside the number".to_owned());
    }
    if number.times(MICROS).is_none_or(|micros| micros > CAP_MICROS_MAX) {
        return Err(format!("the amount must be at most {}", CAP_MICROS_MAX / MICROS));
    }
    let micros = number.exactly(MICROS).ok_or("the amount has more than six decimals")?;
    Ok(Money { micros, currencies })
}

fn codes(sign: &str) -> Option<&'static [&'static str]> {
    SIGNS.iter().find(|(known, _)| *known == sign).map(|(_, codes)| *codes)
}

impl Money {
    /// Whether a currency was written.
    pub fn names_currency(&self) -> bool {
        !self.currencies.is_empty()
    }

    /// Checks the amount against the tariff's currency.
    ///
    /// # Errors
    /// When the amount names a different currency.
    pub fn check(&self, currency: &str) -> Result<(), String> {
        let fits = |written: &str| written == currency || codes(written).is_some_and(|codes| codes.contains(&currency));
        match self.currencies.iter().find(|written| !fits(written)) {
            Some(other) => Err(format!(
                "the amount is in {other}, but this cluster bills in {currency} and does not convert"
            )),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn money_is_exact_to_the_micro_unit() {
        for (text, micros) in [
            ("60", 60_000_000),
            ("0.000001", 1),
            ("1.000", 1_000_000),
            ("0", 0),
            (".5", 500_000),
            ("$2.90", 2_900_000),
            ("2.90 USD", 2_900_000),
            ("usd2.90", 2_900_000),
            ("$1,000.50 USD", 1_000_500_000),
            ("1,000,000,000", CAP_MICROS_MAX),
        ] {
            let money: Money = text.parse().unwrap();
            assert_eq!((money.micros, money.check("USD")), (micros, Ok(())), "{text}");
        }
    }

    #[test]
    fn a_rejected_amount_names_its_cause() {
        for (cause, texts) in [
            ("comma", &["2,90", "1,000", "1.000,50", "€2,90", "1,00.5"][..]),
            ("expected a number", &["", ".", "1.", "1.2.3", "٣", "NaN", "$"]),
            ("beside the number", &["+1", "1e3", "1_000", "5k"]),
            ("negative", &["-1", "$-1", "-$1"]),
            ("six decimals", &["0.0000001"]),
            ("at most 1000000000", &["1000000001", "18446744073709551616"]),
        ] {
            for text in texts {
                assert!(text.parse::<Money>().unwrap_err().contains(cause), "{text}");
            }
        }
    }

    #[test]
    fn another_currency_than_the_tariffs_is_rejected() {
        for (text, currency, fits) in [
            ("2.90 EUR", "USD", false),
            ("$2.90", "CNY", false),
            ("$2.90 CAD", "USD", false),
            ("$2.90 CAD", "CAD", true),
            ("20元", "CNY", true),
            ("2.90", "CHF", true),
        ] {
            assert_eq!(text.parse::<Money>().unwrap().check(currency).is_ok(), fits, "{text}");
        }
    }
}
