//! Calendar months, the billing periods. Boundaries here are in UTC; the billing state holds those in the billing time
//! zone.

use std::fmt;
use std::str::FromStr;

use crate::id::ParseIdError;
use crate::time::{Span, Timestamp, date};

const DAY_MS: u64 = 86_400_000;

/// The month of commitments and storage prices: 730 hours, a twelfth of 365 days.
pub const STANDARD_MONTH: Span = Span(730 * 3_600_000);

/// A calendar month, counted from January 1970 and written `2027-01`.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize,
)]
pub struct Month(pub u32);

impl Month {
    /// Returns the month that contains a moment.
    #[must_use]
    pub fn of(at: Timestamp) -> Self {
        let (year, month, _) = date(at.0 / DAY_MS);
        Self(u32::try_from((year - 1970) * 12 + month - 1).unwrap_or(u32::MAX))
    }

    /// Returns its first moment.
    #[must_use]
    pub fn start(self) -> Timestamp {
        // Howard Hinnant's `days_from_civil`. Years begin in March, so that the leap day is a year's last day.
        // 719,468 is the number of days from 0000-03-01 to 1970-01-01.
        let months = u64::from(self.0) + 1970 * 12 - 2;
        let (year, month) = (months / 12, months % 12);
        let days = year * 365 + year / 4 - year / 100 + year / 400 + (153 * month + 2) / 5;
        Timestamp((days - 719_468).saturating_mul(DAY_MS))
    }

    /// Returns the first moment after it.
    #[must_use]
    pub fn end(self) -> Timestamp {
        self.next().start()
    }

    /// Returns the following month.
    #[must_use]
    pub fn next(self) -> Self {
        Self(self.0.saturating_add(1))
    }
}

impl fmt::Display for Month {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{:04}-{:02}", 1970 + self.0 / 12, self.0 % 12 + 1)
    }
}

impl FromStr for Month {
    type Err = ParseIdError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let number = |digits: &str| digits.parse::<u32>().ok().filter(|_| !digits.starts_with('+'));
        let parsed = text.split_once('-').and_then(|(year, month)| {
            let month = number(month).filter(|month| (1..=12).contains(month))?;
            number(year)?.checked_sub(1970)?.checked_mul(12)?.checked_add(month - 1)
        });
        parsed.map(Self).ok_or_else(|| ParseIdError {
            what: "a month such as 2027-01",
            text: text.chars().take(64).collect(),
        })
    }
}

text_serde!(Month);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn months_tile_the_calendar() {
        for month in (0..6_000).map(Month) {
            assert_eq!(month.start().to_string(), format!("{month}-01T00:00:00Z"));
            assert_eq!(Month::of(month.start()), month);
            assert_eq!(Month::of(Timestamp(month.end().0 - 1)), month);
            assert_eq!(month.to_string().parse(), Ok(month));
        }
    }

    #[test]
    fn other_text_is_no_month() {
        assert_eq!("2027-1".parse(), Ok(Month(57 * 12)));
        for text in [
            "",
            "2027",
            "2027-13",
            "2027-00",
            "1969-12",
            "01-2027",
            "2027-01-05",
            "4000000000-01",
        ] {
            assert!(text.parse::<Month>().is_err(), "{text}");
        }
    }
}
