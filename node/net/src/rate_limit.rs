//! Adaptive rate limit for bulk transfers.
//!
//! One bulk flow on a shared link was measured to raise the round-trip time (RTT) of small packets from 0.24 ms to over
//! 100 ms, enough to trigger elections. The rate therefore halves when Raft's RTT rises, and recovers by 10 % per step.
//! Sans-io: the caller passes the time and does the waiting.

/// The minimum rate, 1 MiB/s, so that checkpoints always make progress.
const FLOOR_BYTES_PER_S: u64 = 1 << 20;
/// The link counts as congested when the RTT exceeds this multiple of its minimum, plus [`SLACK_US`].
const SLOW_FACTOR: u64 = 3;
/// Allows for RTT jitter, which reaches this even on an idle loopback.
const SLACK_US: u64 = 2000;
/// The burst allowed after a pause, as time at the current rate.
const BURST_MS: u64 = 50;
/// Rates change at most this often, so that one burst of measurements counts once.
const STEP_MS: u64 = 200;

/// A token bucket for bytes, whose rate adapts to congestion.
#[derive(Debug)]
pub struct RateLimiter {
    max_bytes_per_s: u64,
    bytes_per_s: u64,
    /// The time at which all reserved bytes will have been sent at the allowed rate.
    busy_until_us: u64,
    min_rtt_us: Option<u64>,
    adjusted_ms: u64,
    /// Bytes reserved since the last rate adjustment.
    taken: u64,
}

impl RateLimiter {
    /// Creates a limiter that starts at its maximum rate.
    pub fn new(max_bytes_per_s: u64) -> Self {
        let max_bytes_per_s = max_bytes_per_s.max(FLOOR_BYTES_PER_S);
        Self {
            max_bytes_per_s,
            bytes_per_s: max_bytes_per_s,
            busy_until_us: 0,
            min_rtt_us: None,
            adjusted_ms: 0,
            taken: 0,
        }
    }

    /// Reserves `bytes` and returns how many milliseconds to wait before sending them.
    pub fn take(&mut self, now_ms: u64, bytes: u64) -> u64 {
        let now_us = now_ms.saturating_mul(1000);
        self.taken = self.taken.saturating_add(bytes);
        let from_us = self.busy_until_us.max(now_us.saturating_sub(BURST_MS * 1000));
        let cost_us = u128::from(bytes) * 1_000_000 / u128::from(self.bytes_per_s);
        self.busy_until_us = from_us.saturating_add(u64::try_from(cost_us).unwrap_or(u64::MAX));
        from_us.saturating_sub(now_us).div_ceil(1000)
    }

    /// Adjusts the rate to a sample of Raft's RTT.
    pub fn observe_round_trip(&mut self, now_ms: u64, round_trip_us: u64) {
        let min_rtt_us = *self.min_rtt_us.get_or_insert(round_trip_us);
        self.min_rtt_us = Some(min_rtt_us.min(round_trip_us));
        if now_ms < self.adjusted_ms.saturating_add(STEP_MS) {
            return;
        }
        let used_per_s = std::mem::take(&mut self.taken).saturating_mul(1000) / (now_ms - self.adjusted_ms);
        self.adjusted_ms = now_ms;
        let is_slow = round_trip_us > min_rtt_us.saturating_mul(SLOW_FACTOR).saturating_add(SLACK_US);
        self.bytes_per_s = if is_slow {
            // Halving a limit far above the actual rate would change nothing.
            let actual = if used_per_s == 0 { u64::MAX } else { used_per_s };
            (self.bytes_per_s.min(actual) / 2).max(FLOOR_BYTES_PER_S)
        } else {
            (self.bytes_per_s + self.bytes_per_s / 10).min(self.max_bytes_per_s)
        };
    }

    /// The current rate limit.
    pub fn bytes_per_s(&self) -> u64 {
        self.bytes_per_s
    }
}

released_names!(rate_limit);

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn bytes_are_spread_over_time() {
        let mut limiter = RateLimiter::new(100 * MIB);
        assert_eq!(limiter.take(1000, 5 * MIB), 0);
        assert_eq!(limiter.take(1000, 100 * MIB), 0, "the burst allowance is only 5 MiB");
        assert_eq!(limiter.take(1000, MIB), 1000);
        assert_eq!(limiter.take(2010, 0), 0);
        // A long pause accumulates only the burst allowance.
        assert_eq!(limiter.take(100_000, 6 * MIB), 0);
        assert_eq!(limiter.take(100_000, MIB), 10);
    }

    #[test]
    fn the_rate_backs_off_under_congestion_and_recovers() {
        let mut limiter = RateLimiter::new(100 * MIB);
        limiter.observe_round_trip(1000, 300);
        limiter.observe_round_trip(2000, 30_000);
        assert_eq!(limiter.bytes_per_s(), 50 * MIB);
        limiter.observe_round_trip(2010, 30_000);
        assert_eq!(limiter.bytes_per_s(), 50 * MIB, "one burst of measurements counts once");
        for step in 1..=20 {
            limiter.observe_round_trip(2000 + step * 200, 30_000);
        }
        assert_eq!(limiter.bytes_per_s(), MIB);
        for step in 1..=60 {
            limiter.observe_round_trip(10_000 + step * 200, 400);
        }
        assert_eq!(limiter.bytes_per_s(), 100 * MIB);
    }
}
