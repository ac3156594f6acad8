//! Slurm's spellings of time limits, sizes, times and signals.

use holdfast_base::moment::{self, Moment};
use holdfast_proto::limits::LEASE_DURATION_MS_MAX;
use holdfast_proto::restart::Signal;
use holdfast_proto::time::Span;
use jiff::tz::TimeZone;
use serde::{Deserialize, Serialize};

const MINUTE_MS: u64 = 60_000;

/// Reads `M`, `M:S`, `H:M:S`, `D-H`, `D-H:M` or `D-H:M:S` as milliseconds, rounded up to a minute. No limit is the longest lease.
pub fn time_limit(text: &str) -> Option<u64> {
    if ["infinite", "unlimited", "-1"].contains(&text.to_lowercase().as_str()) {
        return Some(LEASE_DURATION_MS_MAX);
    }
    let number = |part: &str| {
        part.parse::<u32>()
            .ok()
            .map(u64::from)
            .filter(|_| !part.starts_with('+'))
    };
    let (days, rest) = text
        .split_once('-')
        .map_or((None, text), |(days, rest)| (Some(days), rest));
    let parts: Vec<u64> = rest.split(':').map(number).collect::<Option<_>>()?;
    let (hours, minutes, seconds) = match (days, &parts[..]) {
        (None, &[minutes]) => (0, minutes, 0),
        (None, &[minutes, seconds]) => (0, minutes, seconds),
        (Some(_), &[hours]) => (hours, 0, 0),
        (Some(_), &[hours, minutes]) => (hours, minutes, 0),
        (_, &[hours, minutes, seconds]) => (hours, minutes, seconds),
        _ => return None,
    };
    match (days.map_or(Some(0), number)? * 24 + hours) * 60 + minutes + seconds.div_ceil(60) {
        0 => Some(LEASE_DURATION_MS_MAX),
        minutes => Some(minutes * MINUTE_MS),
    }
}

/// Reads a size such as `4000`, `8g` or `480GB` as MiB.
pub fn memory_mib(text: &str) -> Option<u64> {
    let (digits, unit) = text.split_at(text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len()));
    let count = u64::from(digits.parse::<u32>().ok()?);
    match unit.to_uppercase().as_str() {
        "K" | "KB" | "KIB" => Some(count.div_ceil(1 << 10)),
        "" | "M" | "MB" | "MIB" => Some(count),
        "G" | "GB" | "GIB" => Some(count << 10),
        "T" | "TB" | "TIB" => Some(count << 20),
        _ => None,
    }
}

/// Reads a time such as `now+1hour`, `tomorrow`, `16:00` or `2027-01-15T12:00` as Unix milliseconds. A time of day is the next
/// one, or with `is_past` the last.
pub fn moment_ms(text: &str, now_ms: u64, zone: &TimeZone, is_past: bool) -> Option<u64> {
    let lower = text.to_lowercase();
    if let Some(offset) = lower.strip_prefix("now").filter(|offset| !offset.is_empty()) {
        let (count, unit) = offset.split_at(offset.find(char::is_alphabetic).unwrap_or(offset.len()));
        let units = [
            ("seconds", 1),
            ("minutes", 60),
            ("hours", 3_600),
            ("days", 86_400),
            ("weeks", 604_800),
        ];
        let (_, seconds) = units.into_iter().find(|(name, _)| name.starts_with(unit.trim()))?;
        let count: i32 = count.trim().parse().ok().filter(|_| count.starts_with(['+', '-']))?;
        return now_ms.checked_add_signed(i64::from(count) * seconds * 1_000);
    }
    let today = jiff::Timestamp::from_millisecond(now_ms.try_into().ok()?)
        .ok()?
        .to_zoned(zone.clone())
        .date();
    let moment = match lower.as_str() {
        "today" => Moment::On(today.into()),
        "tomorrow" => Moment::On(today.tomorrow().ok()?.into()),
        "midnight" => moment::parse("00:00").ok()?,
        "noon" => moment::parse("12:00").ok()?,
        _ if let Ok(date) = text.parse::<jiff::civil::DateTime>() => Moment::On(date),
        _ => moment::parse(text).ok()?,
    };
    match is_past {
        true => Some(moment.past_ms(now_ms, zone)),
        false => moment.ms(now_ms, zone),
    }
}

/// The value of `--signal`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Warning {
    pub signal: Signal,
    pub before_ms: u64,
    /// It goes to the batch shell alone, and otherwise to the steps alone.
    pub is_for_batch: bool,
}

impl Warning {
    /// Reads `[R][B]:SIGNAL[@SECONDS]`.
    pub fn parse(text: &str) -> Option<Self> {
        let (flags, rest) = text.rsplit_once(':').unwrap_or(("", text));
        let (name, seconds) = rest.split_once('@').unwrap_or((rest, "60"));
        flags.chars().all(|flag| "RBrb:".contains(flag)).then_some(Self {
            signal: name.parse().ok()?,
            before_ms: Span::seconds(seconds.parse::<u16>().ok()?.into()).0,
            is_for_batch: flags.contains(['B', 'b']),
        })
    }
}

/// Writes a duration as `[D-]HH:MM:SS`, or if not `is_padded` without leading zeros, down to `M:SS`.
pub fn format_duration(ms: u64, is_padded: bool) -> String {
    let total = ms / 1_000;
    match (total / 86_400, total / 3_600 % 24, total / 60 % 60, total % 60) {
        _ if ms == LEASE_DURATION_MS_MAX => "UNLIMITED".to_owned(),
        (0, 0, minutes, seconds) if !is_padded => format!("{minutes}:{seconds:02}"),
        (0, hours, minutes, seconds) if !is_padded => format!("{hours}:{minutes:02}:{seconds:02}"),
        (0, hours, minutes, seconds) => format!("{hours:02}:{minutes:02}:{seconds:02}"),
        (days, hours, minutes, seconds) => format!("{days}-{hours:02}:{minutes:02}:{seconds:02}"),
    }
}

/// Writes a time as `2027-01-15T12:00:00`.
pub fn format_time(ms: u64, zone: &TimeZone) -> String {
    let at = jiff::Timestamp::from_millisecond(ms.cast_signed()).unwrap_or_default();
    zone.to_datetime(at).strftime("%Y-%m-%dT%H:%M:%S").to_string()
}

/// Writes counts by node as `2(x3),1`.
pub fn format_counts(counts: &[u32]) -> String {
    let runs = counts.chunk_by(PartialEq::eq).map(|run| match run.len() {
        1 => run[0].to_string(),
        length => format!("{}(x{length})", run[0]),
    });
    Vec::from_iter(runs).join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_limits_and_sizes_mean_what_they_do_in_slurm() {
        for (text, shown) in [
            ("90", "01:30:00"),
            ("5:30", "00:06:00"),
            ("100:00:00", "4-04:00:00"),
            ("1-2", "1-02:00:00"),
            ("5-0:3", "5-00:03:00"),
            ("0", "UNLIMITED"),
        ] {
            assert_eq!(format_duration(time_limit(text).unwrap(), true), shown);
        }
        assert!(
            ["", "1h", "1:2:3:4", "-5", "1-"]
                .iter()
                .all(|text| time_limit(text).is_none())
        );
        assert_eq!(
            ["5000", "8g", "1TB", "1k", "1.5G"].map(memory_mib),
            [Some(5_000), Some(8_192), Some(1 << 20), Some(1), None]
        );
    }

    #[test]
    fn times_are_relative_or_local() {
        let now = 1_800_000_000_000;
        for (text, shown) in [
            ("now+90", "2027-01-15T08:01:30"),
            ("now-2days", "2027-01-13T08:00:00"),
            ("now+1hour", "2027-01-15T09:00:00"),
            ("tomorrow", "2027-01-16T00:00:00"),
            ("07:00", "2027-01-16T07:00:00"),
            ("2027-02-01", "2027-02-01T00:00:00"),
        ] {
            assert_eq!(
                format_time(moment_ms(text, now, &TimeZone::UTC, false).unwrap(), &TimeZone::UTC),
                shown
            );
        }
    }

    #[test]
    fn a_signal_may_name_the_batch_shell() {
        let warning = Warning::parse("B:SIGUSR2@30").unwrap();
        assert_eq!(
            (warning.signal.number(), warning.before_ms, warning.is_for_batch),
            (12, 30_000, true)
        );
        assert_eq!(Warning::parse("TERM").unwrap().before_ms, 60_000);
        assert!(Warning::parse("X:USR1").is_none() && Warning::parse("USR1@1m").is_none());
    }
}
