//! Exact decimal numbers, on which durations, sizes and money build.

/// Maximum decimal places. Keeps the product of the digits and any unit in use within 128 bits.
const PLACES_MAX: usize = 18;

/// A non-negative number: `digits / 10^places`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Decimal {
    digits: u128,
    places: u32,
}

impl Decimal {
    /// Parses the number at the start of `text`, such as `2`, `2.90`, `.5` or `1,000.50`, and returns the rest.
    ///
    /// # Errors
    /// When `text` does not start with a number, or a comma could be a decimal comma.
    pub fn prefix(text: &str) -> Result<(Self, &str), String> {
        let numeric = |byte: &u8| byte.is_ascii_digit() || b".,".contains(byte);
        let (number, rest) = text.split_at(text.bytes().take_while(numeric).count());
        let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
        if number.contains(',') && !is_grouped(whole, fraction) {
            return Err(
                "the comma is ambiguous: write decimals with a point, and thousands without a separator".to_owned(),
            );
        }
        if !number.ends_with(|last: char| last.is_ascii_digit()) || fraction.contains('.') {
            return Err("expected a number".to_owned());
        }
        let digits = format!("{}{fraction}", whole.replace(',', "")).parse().ok();
        let digits = digits.filter(|_| fraction.len() <= PLACES_MAX);
        let number = Self {
            digits: digits.ok_or("the number has too many digits")?,
            places: fraction.len() as u32,
        };
        Ok((number, rest))
    }

    /// Multiplies by `unit` and rounds down; `None` on overflow.
    pub fn times(self, unit: u64) -> Option<u64> {
        u64::try_from(self.digits.checked_mul(unit.into())? / 10_u128.pow(self.places)).ok()
    }

    /// Multiplies by `unit`; `None` on overflow, or if the product is not an integer.
    pub fn exactly(self, unit: u64) -> Option<u64> {
        let product = self.digits.checked_mul(unit.into())?;
        self.times(unit)
            .filter(|_| product.is_multiple_of(10_u128.pow(self.places)))
    }

    /// Whether it is 0.
    pub fn is_zero(self) -> bool {
        self.digits == 0
    }
}

/// Whether the commas are unambiguously thousands separators. The single comma in `1,000` could be a decimal comma.
fn is_grouped(whole: &str, fraction: &str) -> bool {
    let groups: Vec<usize> = whole.split(',').map(str::len).collect();
    let regular = matches!(&groups[..], [1..=3, rest @ ..] if rest.iter().all(|digits| *digits == 3));
    regular && !fraction.contains(',') && (groups.len() > 2 || !fraction.is_empty())
}
