//! How many reads a transfer keeps in flight: twice the link's bandwidth-delay product.

use crate::rdma::READ_BYTES;

/// 16 MiB, which fills 6 Gbit/s at 20 ms.
pub(crate) const READS_MIN: usize = 8;
/// 128 MiB, which fills 50 Gbit/s at 20 ms.
pub(crate) const READS_MAX: usize = 64;

pub(crate) struct Window {
    pub(crate) reads: usize,
    /// The sample of throughput in progress.
    since_ms: u64,
    bytes: u64,
}

impl Window {
    pub(crate) fn new(now_ms: u64) -> Self {
        Self {
            reads: READS_MIN,
            since_ms: now_ms,
            bytes: 0,
        }
    }

    /// Counts received data. `round_trip_ms` excludes queueing, or the window would grow with the queue that it causes.
    pub(crate) fn received(&mut self, bytes: u64, round_trip_ms: u64, now_ms: u64) {
        self.bytes += bytes;
        if self.bytes >= 2 * self.reads as u64 * READ_BYTES {
            let in_flight = self.bytes * round_trip_ms / now_ms.saturating_sub(self.since_ms).max(1);
            *self = Self {
                reads: ((2 * in_flight / READ_BYTES) as usize).clamp(READS_MIN, READS_MAX),
                ..Self::new(now_ms)
            };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_settles_at_twice_the_bandwidth_delay_product() {
        for (mib_per_ms, round_trip_ms, expected_mib) in [(1, 1, 16), (1, 20, 40), (2, 20, 80), (8, 60, 128)] {
            let (mut window, mut now_ms) = (Window::new(0), 0);
            for _ in 0..20 {
                let bytes = window.reads as u64 * READ_BYTES;
                now_ms += ((bytes >> 20) / mib_per_ms).max(round_trip_ms);
                window.received(bytes, round_trip_ms, now_ms);
            }
            assert_eq!((window.reads as u64 * READ_BYTES) >> 20, expected_mib);
        }
    }
}
