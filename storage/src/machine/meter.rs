//! Meters a lease's run time in billing intervals, and turns them into charge lines.
//!
//! An interval opens when all ranks are running, is suspended while one is unreachable, and is closed by exactly one
//! line. A suspension is billed only for the run time that the returning node reports, clamped to the gap in the log.
//! Each line is rounded once, ends by the lease's expiry, and is truncated to keep the total within the cost cap.

use holdfast_proto::billing::ledger::DEVICE_TIME;
use holdfast_proto::id::Cursor;
use holdfast_proto::lease::{EndReason, LeaseStatus};
use holdfast_proto::tariff::{ChargeLine, Meter as MeterName, affordable, amount_micros};
use holdfast_proto::time::{Span, Timestamp};

use super::state::{BillingInterval, Lease};

/// Opens a billing interval for the current placement.
pub(super) fn open(lease: &mut Lease, at: Timestamp, opened_at: Cursor) {
    let Some(placement) = &lease.placement else { return };
    lease.meter.open = Some(BillingInterval {
        epoch: placement.epoch,
        from: at,
        unpaid: Span(0),
        suspended: None,
        frozen: None,
        micros_per_hour: placement.micros_per_hour,
        opened_at,
    });
}

/// Suspends billing while a rank is unreachable.
pub(super) fn suspend(lease: &mut Lease, at: Timestamp) {
    if let Some(open) = &mut lease.meter.open {
        open.suspended.get_or_insert(at);
        open.frozen = None;
    }
}

/// Resumes billing once all ranks are reachable. A single-node lease pays for the part of the gap in which its node
/// reports that it ran. A gang pays for none of it, because ranks that wait for each other make no progress.
pub(super) fn resume(lease: &mut Lease, at: Timestamp, opened_at: Cursor) {
    let is_single_node = lease
        .placement
        .as_ref()
        .is_some_and(|placement| placement.members.len() == 1);
    let Some(interval) = &mut lease.meter.open else {
        return open(lease, at, opened_at);
    };
    let Some(since) = interval.suspended.take() else { return };
    let gap = at.since(since);
    let reported = interval.frozen.take().filter(|_| is_single_node);
    let unpaid = reported.map_or(gap, |frozen| frozen.min(gap));
    interval.unpaid = Span(interval.unpaid.0.saturating_add(unpaid.0));
}

/// Excludes time without a leader from billing. A suspended interval is not being charged anyway.
pub(super) fn exclude_downtime(lease: &mut Lease, downtime: Span) {
    if let Some(open) = lease.meter.open.as_mut().filter(|open| open.suspended.is_none()) {
        open.unpaid = Span(open.unpaid.0.saturating_add(downtime.0));
    }
}

/// Returns the line that closes the open interval at `at`, or `None` if there is nothing to charge.
pub(super) fn line(lease: &Lease, at: Timestamp) -> Option<ChargeLine> {
    line_until(lease, lease.meter.open?.suspended.unwrap_or(at))
}

/// Like [`line()`], for an end that is not within a suspension.
pub(super) fn line_until(lease: &Lease, until: Timestamp) -> Option<ChargeLine> {
    let open = lease.meter.open.as_ref()?;
    let mut until = until.max(open.from);
    if let Some(expires) = lease.expires {
        until = until.min(expires.max(open.from));
    }
    let length = until.since(open.from);
    let mut charged = Span(length.0.saturating_sub(open.unpaid.0));
    if let Some(left) = span_left(lease, open.micros_per_hour) {
        charged = charged.min(left);
    }
    if charged == Span(0) {
        return None;
    }
    Some(ChargeLine {
        lease: lease.id(),
        epoch: open.epoch,
        meter: named(DEVICE_TIME),
        from: open.from,
        until,
        unpaid: Span(length.0 - charged.0),
        micros_per_hour: open.micros_per_hour,
        // The limits on prices, device counts and durations rule out an overflow.
        amount_micros: amount_micros(charged, open.micros_per_hour).unwrap_or(u64::MAX),
        opened_at: open.opened_at,
    })
}

/// Returns how much longer the lease can run at a rate before its cost reaches the cap; `None` without a bound.
fn span_left(lease: &Lease, micros_per_hour: u64) -> Option<Span> {
    let cap = lease.requested.terms.cap_micros?;
    affordable(cap.saturating_sub(lease.meter.charged_micros), micros_per_hour)
}

/// Returns when the lease expires or reaches its cost cap, whichever is first, and the reason. `None` if it has neither
/// deadline or is already ending.
#[must_use]
pub fn due(lease: &Lease) -> Option<(Timestamp, EndReason)> {
    if matches!(lease.status, LeaseStatus::Ending(_) | LeaseStatus::Ended(_)) {
        return None;
    }
    let expired = lease.expires.map(|at| (at, EndReason::Expired));
    let capped = capped_at(lease, Span(0)).map(|at| (at, EndReason::Capped));
    match (expired, capped) {
        (Some(expired), Some(capped)) => Some(if capped.0 < expired.0 { capped } else { expired }),
        (expired, capped) => expired.or(capped),
    }
}

/// Returns when the rest of a lease's cap will cover only `reserve` more run time at the current rate.
pub(super) fn capped_at(lease: &Lease, reserve: Span) -> Option<Timestamp> {
    let placement = lease.placement.as_ref()?;
    let left = Span(span_left(lease, placement.micros_per_hour)?.0.saturating_sub(reserve.0));
    match &lease.meter.open {
        Some(open) if open.suspended.is_none() => Some(open.from.plus(open.unpaid).plus(left)),
        // The meter is not running, so the lease is due only if the cap is already exhausted.
        _ => (left == Span(0)).then_some(lease.since),
    }
}

/// Returns the time that a line charges for.
pub(super) fn charged(line: &ChargeLine) -> Span {
    Span(line.until.since(line.from).0.saturating_sub(line.unpaid.0))
}

/// Returns a line for more time at the rate of the last one, as far as the cap allows.
pub(super) fn extra(lease: &Lease, meter: &str, from: Timestamp, span: Span, opened_at: Cursor) -> Option<ChargeLine> {
    let last = lease.meter.lines.last()?;
    let span = span_left(lease, last.micros_per_hour).map_or(span, |left| left.min(span));
    let from = lease
        .meter
        .lines
        .iter()
        .map(|line| line.until)
        .fold(from, Timestamp::max);
    (span > Span(0) && last.micros_per_hour > 0).then(|| ChargeLine {
        meter: named(meter),
        from,
        until: from.plus(span),
        unpaid: Span(0),
        amount_micros: amount_micros(span, last.micros_per_hour).unwrap_or(u64::MAX),
        opened_at,
        ..last.clone()
    })
}

pub(super) fn named(meter: &str) -> MeterName {
    meter.parse().expect("meter name constants are valid")
}

#[cfg(test)]
mod tests {
    use holdfast_proto::id::Epoch;

    use super::super::invariant::tests::active;
    use super::*;

    /// One micro-unit per millisecond.
    const RATE: u64 = 3_600_000;

    #[test]
    fn line_is_bounded_by_expiry_and_cap() {
        // (from, unpaid, suspended, expires, cap, at) -> (until, unpaid, amount)
        for (given, expected) in [
            ((0, 0, None, 9000, 9000, 5000), Some((5000, 0, 5000))),
            ((1000, 0, None, 9000, 9000, 5000), Some((5000, 0, 4000))),
            ((0, 700, None, 9000, 9000, 5000), Some((5000, 700, 4300))),
            ((0, 0, Some(3000), 9000, 9000, 5000), Some((3000, 0, 3000))),
            ((0, 0, None, 4000, 9000, 5000), Some((4000, 0, 4000))),
            ((0, 0, None, 9000, 1234, 5000), Some((5000, 3766, 1234))),
            ((0, 5000, None, 9000, 9000, 5000), None),
            ((0, 6000, None, 9000, 9000, 5000), None),
            ((5000, 0, None, 9000, 9000, 5000), None),
        ] {
            let (from, unpaid, suspended, expires, cap, at) = given;
            let mut lease = active(RATE, Some(cap));
            lease.expires = Some(Timestamp(expires));
            lease.meter.open = Some(BillingInterval {
                epoch: Epoch(1),
                from: Timestamp(from),
                unpaid: Span(unpaid),
                suspended: suspended.map(Timestamp),
                frozen: None,
                micros_per_hour: RATE,
                opened_at: Cursor::default(),
            });
            let line = line(&lease, Timestamp(at)).map(|line| (line.until.0, line.unpaid.0, line.amount_micros));
            assert_eq!(line, expected, "{given:?}");
        }
    }

    #[test]
    fn lease_is_due_at_earlier_of_expiry_and_cap() {
        for (expires, cap, expected) in [
            (Some(9000), None, Some((9000, EndReason::Expired))),
            (Some(9000), Some(500), Some((1500, EndReason::Capped))),
            (Some(1200), Some(500), Some((1200, EndReason::Expired))),
            (None, None, None),
        ] {
            let mut lease = active(RATE, cap);
            lease.expires = expires.map(Timestamp);
            open(&mut lease, Timestamp(1000), Cursor::default());
            assert_eq!(due(&lease), expected.map(|(at, reason)| (Timestamp(at), reason)));
        }
    }

    #[test]
    fn unbilled_time_postpones_cap() {
        let mut lease = active(RATE, Some(500));
        open(&mut lease, Timestamp(1000), Cursor::default());
        suspend(&mut lease, Timestamp(1100));
        assert_eq!(due(&lease), None);
        if let Some(open) = &mut lease.meter.open {
            open.frozen = Some(Span(60));
        }
        resume(&mut lease, Timestamp(1200), Cursor::default());
        assert_eq!(due(&lease), Some((Timestamp(1560), EndReason::Capped)));
    }

    /// Billing each interval in whole seconds would lose the remainder at every migration.
    #[test]
    fn each_interval_is_rounded_once() {
        // 13 intervals, at a rate that does not divide evenly.
        let mut lease = active(1_000_003, None);
        let mut at = Timestamp(0);
        for part in 1..=13 {
            open(&mut lease, at, Cursor::default());
            at = at.plus(Span(part * 7_777));
            let line = line(&lease, at).expect("time has passed");
            lease.meter.charged_micros += line.amount_micros;
            lease.meter.lines.push(line);
            at = at.plus(Span(5000));
        }
        let exact: u64 = (1..=13).map(|part| part * 7_777).sum::<u64>() * 1_000_003 / 3_600_000;
        let sum: u64 = lease.meter.lines.iter().map(|line| line.amount_micros).sum();
        assert_eq!(sum, lease.meter.charged_micros);
        assert!(
            sum.abs_diff(exact) <= 13,
            "{sum} and {exact} differ by more than one rounding each"
        );
    }
}
