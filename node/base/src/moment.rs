//! Points in time as people write them: `now`, `2h`, `18:00`, `2027-01-15 18:00`, or with an offset.

use holdfast_proto::time::Span;
use jiff::Timestamp;
use jiff::civil::{DateTime, Time};
use jiff::tz::TimeZone;

use crate::duration;

/// A point in time, some of which depend on when and where they are read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Moment {
    /// So long from now.
    After(Span),
    /// This very moment.
    At(Timestamp),
    /// This day and time, where the reader is.
    On(DateTime),
    /// The next time that a clock there shows this.
    Next(Time),
}

/// Reads a point in time.
///
/// # Errors
/// A text that says what is right.
pub fn parse(text: &str) -> Result<Moment, String> {
    if text == "now" {
        return Ok(Moment::After(Span(0)));
    }
    let after = duration::parse(text).map(Moment::After).ok();
    let exact = || text.parse().map(Moment::At).ok();
    let civil = || text.parse().map(Moment::On).ok().filter(|_| text.contains('-'));
    let next = || text.parse().map(Moment::Next).ok().filter(|_| text.contains(':'));
    after.or_else(exact).or_else(civil).or_else(next).ok_or_else(|| {
        "expected now, a duration such as 2h, a time such as 18:00 or '2027-01-15 18:00', or an RFC 3339 time such as \
         2027-01-15T18:00:00Z"
            .to_owned()
    })
}

impl Moment {
    /// As [`Self::ms`], but looking back: a duration is that long ago, and a time of day is its latest occurrence.
    #[doc(hidden)]
    pub fn past_ms(&self, now_ms: u64, zone: &TimeZone) -> u64 {
        let day_before = || {
            let now = Timestamp::from_millisecond(i64::try_from(now_ms).ok()?).ok()?;
            u64::try_from(
                now.to_zoned(zone.clone())
                    .yesterday()
                    .ok()?
                    .timestamp()
                    .as_millisecond(),
            )
            .ok()
        };
        match self {
            Self::After(span) => now_ms.saturating_sub(span.0),
            _ => self.ms(day_before().unwrap_or(0), zone).unwrap_or(0),
        }
    }

    /// Milliseconds since 1970, read at `now_ms` in a time zone; `None` when no calendar has it.
    pub fn ms(&self, now_ms: u64, zone: &TimeZone) -> Option<u64> {
        let here = |at: DateTime| at.to_zoned(zone.clone()).ok().map(|at| at.timestamp());
        let at = match self {
            Self::After(span) => return now_ms.checked_add(span.0),
            Self::At(at) => *at,
            Self::On(at) => here(*at)?,
            Self::Next(time) => {
                let now = Timestamp::from_millisecond(i64::try_from(now_ms).ok()?).ok()?;
                let today = now.to_zoned(zone.clone()).date();
                let first = here(today.to_datetime(*time))?;
                match first > now {
                    true => first,
                    false => here(today.tomorrow().ok()?.to_datetime(*time))?,
                }
            }
        };
        u64::try_from(at.as_millisecond()).ok()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn moments_read_as_they_are_written() {
        // 2027-01-15T08:00:00Z, and a place that is an hour ahead.
        let now_ms = 1_800_000_000_000;
        let zone = TimeZone::fixed(jiff::tz::offset(1));
        for (text, after_ms) in [
            ("now", 0),
            ("2h", 7_200_000),
            ("09:30", 1_800_000),
            ("09:00", 86_400_000),
            ("08:59", 86_340_000),
            ("2027-01-15 10:00", 3_600_000),
            ("2027-01-15T10:00:00Z", 7_200_000),
            ("2027-01-15T10:00:00+02:00", 0),
        ] {
            let moment = parse(text).unwrap();
            assert_eq!(moment.ms(now_ms, &zone), Some(now_ms + after_ms), "{text}");
        }
        for (text, ago_ms) in [
            ("2h", 7_200_000),
            ("08:59", 60_000),
            ("09:01", 86_340_000),
            ("2027-01-15", 32_400_000),
            ("1960-01-01", now_ms),
        ] {
            assert_eq!(parse(text).unwrap().past_ms(now_ms, &zone), now_ms - ago_ms, "{text}");
        }
        for text in ["", "18", "soon", "25:00", "2027-13-01 10:00", "-2h", "18:00\u{1b}"] {
            assert!(parse(text).unwrap_err().contains("such as 18:00"), "{text:?}");
        }
    }

    /// Seen in other systems: on the day when clocks change, a nightly job ran thousands of times, or never again.
    #[test]
    fn a_time_that_clocks_skip_or_show_twice_is_one_moment() {
        let (berlin, new_york) = ("CET-1CEST,M3.5.0,M10.5.0/3", "EST5EDT,M3.2.0,M11.1.0");
        // One that is skipped counts on from the hour before; of two the first is meant.
        for (rules, text, meant) in [
            (berlin, "2027-03-28 02:30", "2027-03-28T01:30:00Z"),
            (berlin, "2027-10-31 02:30", "2027-10-31T00:30:00Z"),
            (new_york, "2027-03-14 02:30", "2027-03-14T07:30:00Z"),
            (new_york, "2027-11-07 01:30", "2027-11-07T05:30:00Z"),
        ] {
            let zone = TimeZone::posix(rules).unwrap();
            let meant_ms = parse(meant).unwrap().ms(0, &zone).unwrap();
            assert_eq!(parse(text).unwrap().ms(0, &zone), Some(meant_ms), "{text}");
            // The same time of day, asked for an hour before: it comes once, and again the day after.
            let next = parse(&text[11..]).unwrap();
            assert_eq!(next.ms(meant_ms - 3_600_000, &zone), Some(meant_ms), "{text}");
            let after_ms = next.ms(meant_ms, &zone).unwrap() - meant_ms;
            assert!((82_800_000..=90_000_000).contains(&after_ms), "{text}: {after_ms}");
        }
    }
}
