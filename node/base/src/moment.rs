//! Points in time as people write them: `now`, `2h`, `18:00`, `6pm`, `2027-01-15 18:00`, or with an offset.

use holdfast_proto::time::Span;
use jiff::Timestamp;
use jiff::civil::{Date, DateTime, Time};
use jiff::tz::TimeZone;

use crate::duration;

/// A point in time, which may be relative to the current time or the local time zone.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Moment {
    /// A delay from now.
    After(Span),
    /// An absolute instant.
    At(Timestamp),
    /// A local date and time.
    On(DateTime),
    /// The next occurrence of a local time of day.
    Next(Time),
}

/// Parses a point in time.
///
/// # Errors
/// A message that lists the accepted formats.
pub fn parse(text: &str) -> Result<Moment, String> {
    let text = text.trim();
    if text.eq_ignore_ascii_case("now") {
        return Ok(Moment::After(Span(0)));
    }
    // Only with units: here, 01:30:00 is a time of day.
    let after = duration::with_units(text).map(Moment::After).ok();
    let exact = || text.parse().map(Moment::At).ok();
    let civil = || text.parse().map(Moment::On).ok().filter(|_| text.contains('-'));
    let next = || text.parse().map(Moment::Next).ok().filter(|_| text.contains(':'));
    let informal = || informal(&text.to_ascii_lowercase());
    after.or_else(exact).or_else(civil).or_else(next).or_else(informal).ok_or_else(|| {
        format!(
            "{}expected now, a duration such as 2h, a time such as 18:00, 6pm or '2027-01-15 18:00', or an RFC 3339 time \
             such as 2027-01-15T18:00:00Z",
            ambiguity(text)
        )
    })
}

fn ambiguity(text: &str) -> &'static str {
    let first = text.split(' ').next().unwrap_or_default();
    match numbers(first, &['/', '-', '.']).as_deref() {
        Some([_]) if first == text => "a number alone is ambiguous: it could be an hour or a delay; ",
        Some([1..=31, 1..=31, _]) => "the order of day and month is ambiguous: write the year first; ",
        _ => "",
    }
}

/// Parses `6pm`, `9:30`, `2026/12/26 18:00` or `2026-12-26 6:30 pm utc`.
fn informal(text: &str) -> Option<Moment> {
    if let Some(time) = time_of_day(text) {
        return Some(Moment::Next(time));
    }
    let local = text.strip_suffix("utc").unwrap_or(text).trim_end();
    let (date, time) = local.split_once([' ', 't']).unwrap_or((local, "0:00"));
    let [year @ 1000..=9999, month, day] = numbers(date, &['/', '-', '.'])?[..] else {
        return None;
    };
    let date = Date::new(year, month.try_into().ok()?, day.try_into().ok()?).ok()?;
    let at = date.to_datetime(time_of_day(time.trim_start())?);
    match local == text {
        true => Some(Moment::On(at)),
        false => TimeZone::UTC.to_timestamp(at).ok().map(Moment::At),
    }
}

fn time_of_day(text: &str) -> Option<Time> {
    let (clock, meridiem_offset) = match (text, text.strip_suffix("am"), text.strip_suffix("pm")) {
        ("noon", ..) => ("12:00", None),
        ("midnight", ..) => ("0:00", None),
        (_, Some(clock), _) => (clock, Some(0)),
        (_, _, Some(clock)) => (clock, Some(12)),
        _ => (text, None),
    };
    let fields = numbers(clock.trim_end(), &[':'])?;
    let hour = match (meridiem_offset, &fields[..]) {
        (Some(meridiem_offset), [hour @ 1..=12, ..]) => hour % 12 + meridiem_offset,
        (None, [hour, _, ..]) => *hour,
        _ => return None,
    };
    let field = |at: usize| i8::try_from(fields.get(at).copied().unwrap_or(0)).ok();
    let time = Time::new(hour.try_into().ok()?, field(1)?, field(2)?, 0);
    time.ok().filter(|_| fields.len() <= 3)
}

fn numbers(text: &str, separators: &[char]) -> Option<Vec<i16>> {
    let number = |digits: &str| digits.parse().ok().filter(|_| !digits.starts_with(['+', '-']));
    text.split(separators).map(number).collect()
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

    /// Resolves to Unix milliseconds, relative to `now_ms` and `zone`. Returns `None` if out of range.
    pub fn ms(&self, now_ms: u64, zone: &TimeZone) -> Option<u64> {
        let resolve_local = |at: DateTime| at.to_zoned(zone.clone()).ok().map(|at| at.timestamp());
        let at = match self {
            Self::After(span) => return now_ms.checked_add(span.0),
            Self::At(at) => *at,
            Self::On(at) => resolve_local(*at)?,
            Self::Next(time) => {
                let now = Timestamp::from_millisecond(i64::try_from(now_ms).ok()?).ok()?;
                let today = now.to_zoned(zone.clone()).date();
                let first = resolve_local(today.to_datetime(*time))?;
                match first > now {
                    true => first,
                    false => resolve_local(today.tomorrow().ok()?.to_datetime(*time))?,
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
    fn dst_gap_moves_forward_and_dst_fold_takes_the_first_time() {
        let (berlin, new_york) = ("CET-1CEST,M3.5.0,M10.5.0/3", "EST5EDT,M3.2.0,M11.1.0");
        for (zone, local, utc) in [
            (berlin, "2027-03-28 02:30", "2027-03-28T01:30:00Z"),
            (berlin, "2027-10-31 02:30", "2027-10-31T00:30:00Z"),
            (new_york, "2027-03-14 02:30", "2027-03-14T07:30:00Z"),
            (new_york, "2027-11-07 01:30", "2027-11-07T05:30:00Z"),
        ] {
            let ms = |text| parse(text).unwrap().ms(0, &TimeZone::posix(zone).unwrap());
            assert_eq!(ms(local), ms(utc), "{local}");
        }
    }

    #[test]
    fn parses_supported_formats() {
        // 2027-01-15T08:00:00Z, in UTC+1.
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
            ("NOW", 0),
            ("1.5h", 5_400_000),
            ("09:30:00", 1_800_000),
            ("9:30", 1_800_000),
            ("6pm", 32_400_000),
            ("6:30 PM", 34_200_000),
            ("12pm", 10_800_000),
            ("noon", 10_800_000),
            ("12am", 54_000_000),
            ("2027/01/15 18:00", 32_400_000),
            ("2027/1/16", 54_000_000),
            ("2027-01-15 6pm", 32_400_000),
            ("2027-01-15 10:00 UTC", 7_200_000),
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
        for text in ["18", "01/02/2027", "1.2.27 18:00"] {
            assert!(parse(text).unwrap_err().contains("ambiguous"), "{text}");
        }
        for text in [
            "",
            "13pm",
            "0am",
            "2027-01",
            "12-20",
            "2027/02/30",
            "soon",
            "25:00",
            "2027-13-01 10:00",
            "-2h",
            "18:00\u{1b}",
        ] {
            assert!(parse(text).unwrap_err().contains("such as 18:00"), "{text:?}");
        }
    }

    /// In other systems, a DST change has made a nightly job run thousands of times, or never again.
    #[test]
    fn time_in_a_dst_gap_or_fold_occurs_once() {
        let (berlin, new_york) = ("CET-1CEST,M3.5.0,M10.5.0/3", "EST5EDT,M3.2.0,M11.1.0");
        // A skipped time uses the offset before the change. A repeated time means its first occurrence.
        for (rules, text, expected) in [
            (berlin, "2027-03-28 02:30", "2027-03-28T01:30:00Z"),
            (berlin, "2027-10-31 02:30", "2027-10-31T00:30:00Z"),
            (new_york, "2027-03-14 02:30", "2027-03-14T07:30:00Z"),
            (new_york, "2027-11-07 01:30", "2027-11-07T05:30:00Z"),
        ] {
            let zone = TimeZone::posix(rules).unwrap();
            let expected_ms = parse(expected).unwrap().ms(0, &zone).unwrap();
            assert_eq!(parse(text).unwrap().ms(0, &zone), Some(expected_ms), "{text}");
            // Resolved an hour earlier, the time of day occurs once, and then not until the next day.
            let next = parse(&text[11..]).unwrap();
            assert_eq!(next.ms(expected_ms - 3_600_000, &zone), Some(expected_ms), "{text}");
            let after_ms = next.ms(expected_ms, &zone).unwrap() - expected_ms;
            assert!((82_800_000..=90_000_000).contains(&after_ms), "{text}: {after_ms}");
        }
    }
}
