//! Retry hints in a receiver's error response: 410 Gone and `Retry-After`.
//!
//! The hints are part of the failure reason that the log stores, so they survive failover at every cluster version.

use holdfast_proto::time::Span;
use jiff::fmt::rfc2822::DateTimeParser;
use reqwest::StatusCode;

/// Stored format, which leaders of other releases parse: `STATUS`, the code, and optionally `RETRY_AFTER` and seconds.
const STATUS: &str = "it answered with status ";
const RETRY_AFTER: &str = " and Retry-After: ";
/// Longest `Retry-After` that is honoured, a day.
const RETRY_AFTER_SECONDS_MAX: u64 = 86_400;

/// Describes an error response. `retry_after` is the header: seconds or an HTTP date.
pub(super) fn reason(status: StatusCode, retry_after: Option<&str>, now_s: u64) -> String {
    let seconds = retry_after.map(str::trim).and_then(|text| {
        let date = || u64::try_from(DateTimeParser::new().parse_timestamp(text).ok()?.as_second()).ok();
        text.parse().ok().or_else(|| Some(date()?.saturating_sub(now_s)))
    });
    let code = status.as_u16();
    match seconds.filter(|_| status != StatusCode::GONE) {
        _ if status.is_redirection() => format!("{STATUS}{code}, and redirects are not followed"),
        Some(seconds) => format!(
            "{STATUS}{code}{RETRY_AFTER}{}",
            u64::min(seconds, RETRY_AFTER_SECONDS_MAX)
        ),
        None => format!("{STATUS}{code}"),
    }
}

/// Whether the receiver wants no more requests.
pub(crate) fn is_gone(reason: &str) -> bool {
    reason.strip_prefix(STATUS) == Some(StatusCode::GONE.as_str())
}

/// Parses the `Retry-After` delay from a stored reason.
pub(super) fn retry_after(reason: &str) -> Option<Span> {
    let (_, seconds) = reason.strip_prefix(STATUS)?.split_once(RETRY_AFTER)?;
    seconds.parse().ok().map(Span::seconds)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_hints_round_trip_through_the_reason() {
        // Fri, 25 Dec 2026 12:00:00 GMT
        let now_s = 1_798_200_000;
        for (header, seconds) in [
            (Some("120"), Some(120)),
            (Some("Fri, 25 Dec 2026 12:05:00 GMT"), Some(300)),
            (Some("Fri, 25 Dec 2026 11:00:00 GMT"), Some(0)),
            (Some("9999999999"), Some(86_400)),
            (Some("soon"), None),
            (Some("-1"), None),
            (None, None),
        ] {
            let busy = reason(StatusCode::TOO_MANY_REQUESTS, header, now_s);
            assert_eq!(retry_after(&busy), seconds.map(Span::seconds), "{header:?}");
            assert!(!is_gone(&busy) && is_gone(&reason(StatusCode::GONE, header, now_s)));
        }
    }

    #[test]
    fn stored_reasons_keep_their_format() {
        assert_eq!(reason(StatusCode::GONE, None, 0), "it answered with status 410");
        assert_eq!(
            reason(StatusCode::TOO_MANY_REQUESTS, Some("120"), 0),
            "it answered with status 429 and Retry-After: 120"
        );
    }
}
