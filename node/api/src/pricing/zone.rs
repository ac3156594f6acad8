//! Turns a time zone's name into the table of offsets that the state machine reads.

use holdfast_proto::billing::month::Month;
use holdfast_proto::billing::zone::{OFFSETS_MAX, UtcOffset};
use holdfast_proto::rejection::Rejection;
use holdfast_proto::time::Timestamp;
use jiff::tz::TimeZone;

/// How many years a table covers. Every change of the tariff renews it.
const YEARS: u32 = 30;

/// Returns a zone's canonical name and its offsets from the start of last year. Both are empty for UTC.
pub(super) fn resolve(name: &str, now: Timestamp) -> Result<(Option<String>, Vec<UtcOffset>), Rejection> {
    if name.is_empty() || name.eq_ignore_ascii_case("UTC") {
        return Ok(Default::default());
    }
    let zone = TimeZone::get(name).ok().filter(|zone| !zone.is_unknown());
    let zone = zone.ok_or_else(|| Rejection::OutOfRange {
        field: "time zone".to_owned(),
        given: format!("{name:.64}"),
        allowed: "an IANA name in this node's tz database, such as Asia/Shanghai".to_owned(),
    })?;
    let january = (Month::of(now).0 / 12).saturating_sub(1) * 12;
    let [first, last] = [0, YEARS].map(|years| {
        let ms = Month(january.saturating_add(years * 12)).start().0.cast_signed();
        jiff::Timestamp::from_millisecond(ms).unwrap_or(jiff::Timestamp::MAX)
    });
    let changes = zone.following(first).map(|change| change.timestamp());
    let moments = std::iter::once(first).chain(changes.take_while(|at| *at < last));
    let offsets = moments.take(OFFSETS_MAX).map(|at| UtcOffset {
        from: Timestamp(at.as_millisecond().unsigned_abs()),
        seconds: zone.to_offset(at).seconds(),
    });
    Ok((Some(zone.iana_name().unwrap_or(name).to_owned()), offsets.collect()))
}

#[cfg(test)]
mod tests {
    use holdfast_proto::billing::zone::Zone;

    use super::*;

    /// The years include Asunción's skipped midnight of 2023-10-01 and Havana's repeated one of 2026-11-01.
    #[test]
    fn months_start_at_local_midnight_in_every_zone() {
        // January 2023: months count from 1970.
        let first = Month(53 * 12);
        assert_eq!(
            resolve("asia/shanghai", first.start()).unwrap().0.unwrap(),
            "Asia/Shanghai"
        );
        for name in jiff::tz::db().available() {
            let Ok((_, offsets)) = resolve(name.as_str(), first.start()) else {
                continue;
            };
            for month in (first.0..first.0 + 72).map(Month) {
                let day: jiff::civil::Date = format!("{month}-01").parse().unwrap();
                let expected = day.in_tz(name.as_str()).unwrap().timestamp().as_millisecond();
                assert_eq!(Zone(&offsets).start(month).0, expected.unsigned_abs(), "{name} {month}");
            }
        }
    }
}
