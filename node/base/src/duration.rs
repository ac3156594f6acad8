//! Durations as people write them: `2h`, `1h30m`, `1.5 hours`, and Slurm's `01:30:00` or `2-12`.

use holdfast_proto::time::Span;

use crate::decimal::Decimal;

const SECOND: u64 = 1_000;
const MINUTE: u64 = 60 * SECOND;
const HOUR: u64 = 60 * MINUTE;
const DAY: u64 = 24 * HOUR;

const TOO_LONG: &str = "duration is too long";

/// Parses a duration.
///
/// # Errors
/// A message that names the cause and gives an example.
pub fn parse(text: &str) -> Result<Span, String> {
    let text = text.trim();
    let parsed = slurm(text).unwrap_or_else(|| with_units(text));
    parsed.map_err(|why| format!("{why}; use numbers with units (w, d, h, m, s, ms), such as 2h, 1.5h or 1h30m"))
}

/// Parses numbers with units, in any order.
pub(crate) fn with_units(text: &str) -> Result<Span, String> {
    let (mut rest, mut total) = (text, 0_u64);
    loop {
        let (number, tail) = Decimal::prefix(rest)?;
        let tail = tail.trim_start();
        let (unit, next) = tail.split_at(tail.bytes().take_while(u8::is_ascii_alphabetic).count());
        if tail.is_empty() {
            return Err("duration has no unit: it could be seconds, minutes or hours".to_owned());
        }
        if tail == "M" && rest == text {
            return Err("M is ambiguous: write m for minutes, or give months in days".to_owned());
        }
        let part = number.times(unit_ms(unit)?).ok_or(TOO_LONG)?;
        total = total.checked_add(part).ok_or(TOO_LONG)?;
        if next.is_empty() {
            return Ok(Span(total));
        }
        let next = next.strip_prefix(',').unwrap_or(next).trim_start();
        rest = next.strip_prefix("and ").unwrap_or(next);
    }
}

fn unit_ms(unit: &str) -> Result<u64, &'static str> {
    match &*unit.to_ascii_lowercase() {
        "ms" | "msec" | "msecs" | "millisecond" | "milliseconds" => Ok(1),
        "s" | "sec" | "secs" | "second" | "seconds" => Ok(SECOND),
        "m" | "min" | "mins" | "minute" | "minutes" => Ok(MINUTE),
        "h" | "hr" | "hrs" | "hour" | "hours" => Ok(HOUR),
        "d" | "day" | "days" => Ok(DAY),
        "w" | "wk" | "wks" | "week" | "weeks" => Ok(7 * DAY),
        "mo" | "month" | "months" | "y" | "yr" | "year" | "years" => Err("months and years have no fixed length"),
        _ => Err("unknown duration unit"),
    }
}

/// Parses the forms of `sbatch --time`: `H:M:S`, `D-H`, `D-H:M` and `D-H:M:S`. `None` if the text has another shape.
fn slurm(text: &str) -> Option<Result<Span, String>> {
    let number = |digits: &str| {
        let plain = digits.bytes().all(|byte| byte.is_ascii_digit());
        digits.parse::<u64>().ok().filter(|_| plain)
    };
    let (days, clock) = match text.split_once('-') {
        Some((days, clock)) => (Some(number(days)?), clock),
        None => (None, text),
    };
    let fields: Vec<u64> = clock.split(':').map(number).collect::<Option<_>>()?;
    match (days, &fields[..]) {
        (None, [first, second]) => Some(Err(format!(
            "{first}:{second:02} is ambiguous: write {first}m{second}s, as Slurm reads it, or {first}h{second}m"
        ))),
        (None, [_]) | (_, [_, _, _, _, ..]) => None,
        // 12-26 is more likely a date.
        (Some(_), [hours, ..]) if *hours >= 24 => Some(Err("the hours after the days must be below 24".to_owned())),
        _ => {
            let mut parts = days
                .into_iter()
                .zip([DAY])
                .chain(fields.into_iter().zip([HOUR, MINUTE, SECOND]));
            let total = parts.try_fold(0_u64, |sum, (count, ms)| sum.checked_add(count.checked_mul(ms)?));
            Some(total.map(Span).ok_or_else(|| TOO_LONG.to_owned()))
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn parses_supported_formats() {
        for (text, ms) in [
            ("2h", 7_200_000),
            ("1h30m", 5_400_000),
            ("90s", 90_000),
            ("250ms", 250),
            ("1d", 86_400_000),
            ("0s", 0),
            ("1m1ms", 60_001),
            ("1.5h", 5_400_000),
            (".5h", 1_800_000),
            ("90min", 5_400_000),
            ("2H", 7_200_000),
            ("1H30M", 5_400_000),
            (" 2 h ", 7_200_000),
            ("1w", 604_800_000),
            ("1 Day, 2 hours and 30 minutes", 95_400_000),
            ("01:30:00", 5_400_000),
            ("72:00:00", 259_200_000),
            ("2-12", 216_000_000),
            ("1-00:30", 88_200_000),
            ("1-00:00:30", 86_430_000),
        ] {
            assert_eq!(parse(text), Ok(Span(ms)), "{text}");
        }
    }

    #[test]
    fn an_ambiguous_duration_names_its_cause() {
        for (text, cause) in [
            ("30:00", "write 30m0s, as Slurm reads it, or 30h0m"),
            ("90", "no unit"),
            ("1,5h", "comma"),
            ("1M", "M is ambiguous"),
            ("1 month", "no fixed length"),
            ("12-26", "below 24"),
        ] {
            assert!(parse(text).unwrap_err().contains(cause), "{text}");
        }
    }

    #[test]
    fn formatted_span_round_trips() {
        for ms in [1, 999, 1_000, 61_001, 7_200_000, 90_061_001] {
            assert_eq!(parse(&Span(ms).to_string()), Ok(Span(ms)));
        }
    }

    #[test]
    fn invalid_durations_are_rejected_without_panicking() {
        for text in [
            "",
            "5",
            "5µ",
            "µ",
            "h",
            "-1h",
            "1h,",
            "1:2:3:4",
            "99999999999999999:00:00",
            "1h2",
            "٣h",
            "5\u{1F600}",
            "1h\0",
            "9999999999999999999999h",
            "18446744073709551615h",
        ] {
            let error = parse(text).unwrap_err();
            assert!(error.contains("such as 2h"), "{text:?}: {error}");
        }
    }
}
