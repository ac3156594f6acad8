//! A simulated host's boot clock, with an arbitrary offset from true time and adjustable drift.
//!
//! The runtime's timers and instants use this clock.

use std::ops::{Add, AddAssign, Sub, SubAssign};
use std::time::Duration;

/// The rate of a clock without drift, in parts per million.
pub const TRUE_RATE_PPM: u64 = 1_000_000;

/// A boot clock, as a linear function of true time since its last rate change.
#[derive(Debug, Clone, Copy)]
pub(crate) struct HostClock {
    rate_ppm: u64,
    local_ns: u64,
    true_ns: u64,
}

impl HostClock {
    /// Creates a drift-free clock that reads `local_ns` at true time 0.
    pub(crate) const fn starting_at(local_ns: u64) -> Self {
        Self {
            rate_ppm: TRUE_RATE_PPM,
            local_ns,
            true_ns: 0,
        }
    }

    /// Converts true time to local time.
    pub(crate) fn local(&self, now_ns: u64) -> u64 {
        assert!(now_ns >= self.true_ns, "true time must be monotonic");
        self.local_ns + scale(now_ns - self.true_ns, self.rate_ppm, TRUE_RATE_PPM, false)
    }

    /// Returns the earliest true time at which the clock reads at least `local_ns`.
    ///
    /// Rounds up. Otherwise a timer would fire early, find that it is not due, and refire at the same instant forever.
    pub(crate) fn true_at(&self, local_ns: u64) -> u64 {
        let ahead = local_ns.saturating_sub(self.local_ns);
        self.true_ns
            .saturating_add(scale(ahead, TRUE_RATE_PPM, self.rate_ppm, true))
    }

    /// Changes the rate without stepping the clock.
    pub(crate) fn set_rate(&mut self, now_ns: u64, rate_ppm: u64) {
        assert!(rate_ppm > 0, "clock rate must be positive; pause the host instead");
        *self = Self {
            rate_ppm,
            local_ns: self.local(now_ns),
            true_ns: now_ns,
        };
    }
}

fn scale(value: u64, by: u64, per: u64, round_up: bool) -> u64 {
    let product = u128::from(value) * u128::from(by);
    let scaled = if round_up {
        product.div_ceil(u128::from(per))
    } else {
        product / u128::from(per)
    };
    u64::try_from(scaled).unwrap_or(u64::MAX)
}

/// A reading of one host's boot clock. Instants of different hosts are not comparable.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Instant(pub(crate) u64);

fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

impl Instant {
    /// Nanoseconds since the host's boot.
    pub const fn since_boot_ns(self) -> u64 {
        self.0
    }

    /// Adds a duration, saturating on overflow.
    pub(crate) fn after(self, duration: Duration) -> Self {
        Self(self.0.saturating_add(nanos(duration)))
    }
}

impl Add<Duration> for Instant {
    type Output = Self;

    fn add(self, duration: Duration) -> Self {
        self.after(duration)
    }
}

impl AddAssign<Duration> for Instant {
    fn add_assign(&mut self, duration: Duration) {
        *self = *self + duration;
    }
}

impl Sub<Duration> for Instant {
    type Output = Self;

    fn sub(self, duration: Duration) -> Self {
        Self(
            self.0
                .checked_sub(nanos(duration))
                .expect("hosts boot long enough before the simulation starts"),
        )
    }
}

impl SubAssign<Duration> for Instant {
    fn sub_assign(&mut self, duration: Duration) {
        *self = *self - duration;
    }
}

impl Sub for Instant {
    type Output = Duration;

    fn sub(self, earlier: Self) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rate_change_does_not_step_the_clock() {
        let mut clock = HostClock::starting_at(1_000);
        assert_eq!(clock.local(500), 1_500);
        clock.set_rate(500, 1_100_000);
        assert_eq!(clock.local(500), 1_500);
        assert_eq!(clock.local(1_500), 2_600);
        clock.set_rate(1_500, 900_000);
        assert_eq!(clock.local(2_500), 3_500);
    }

    #[test]
    fn deadline_converts_to_the_earliest_due_time() {
        for rate in [1, 333_333, 900_000, 999_999, 1_000_000, 1_000_001, 1_100_000, 7_000_000] {
            let mut clock = HostClock::starting_at(0);
            clock.set_rate(10, rate);
            for ahead in [1, 2, 3, 7, 1_000, 999_983] {
                let deadline = clock.local(10) + ahead;
                let due = clock.true_at(deadline);
                assert!(clock.local(due) >= deadline, "rate {rate}, {ahead} ns ahead");
                assert!(clock.local(due - 1) < deadline, "rate {rate}, {ahead} ns ahead");
            }
        }
    }
}
