//! Injectable sources of time and randomness.
//!
//! No other production file may read a clock or the system's random source, so that tests and the simulator can
//! substitute their own [`Clock`] and [`Entropy`].

use std::time::Duration;

/// A source of time, in milliseconds.
///
/// Measure durations on the boot clock, which is monotonic and includes time spent suspended. The wall clock is only
/// for display, for certificates, and as the target that cluster time slews towards (see `holdfast_consensus::stamp`).
pub trait Clock: Send + Sync + 'static {
    /// Monotonic milliseconds since boot.
    fn boot_ms(&self) -> u64;

    /// Unix time in milliseconds. May jump in either direction.
    fn wall_ms(&self) -> u64;

    /// Whether an NTP client keeps the wall clock synchronized.
    fn is_synchronized(&self) -> bool {
        false
    }
}

/// A source of cryptographically secure random bytes.
pub trait Entropy: Send + Sync + 'static {
    /// Fills `out`.
    fn fill(&self, out: &mut [u8]);

    /// A uniformly random `u64`.
    fn random_u64(&self) -> u64 {
        let mut bytes = [0; 8];
        self.fill(&mut bytes);
        u64::from_be_bytes(bytes)
    }
}

/// The kernel's clocks.
#[derive(Debug, Clone, Copy, Default)]
pub struct OsClock;

impl OsClock {
    /// Microseconds since boot. For measurements only, since it bypasses [`Clock`].
    pub fn boot_us(&self) -> u64 {
        self.boot_ns() / 1_000
    }

    /// Nanoseconds since boot. For measurements only, since it bypasses [`Clock`].
    pub fn boot_ns(&self) -> u64 {
        u64::try_from(since_boot().as_nanos()).unwrap_or(u64::MAX)
    }
}

impl Clock for OsClock {
    fn boot_ms(&self) -> u64 {
        u64::try_from(since_boot().as_millis()).unwrap_or(u64::MAX)
    }

    fn wall_ms(&self) -> u64 {
        // Through libc, like TLS, so that both see the same clock under libfaketime.
        let since = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
        since.map_or(0, |since| u64::try_from(since.as_millis()).unwrap_or(u64::MAX))
    }

    #[cfg(target_os = "linux")]
    fn is_synchronized(&self) -> bool {
        use nix::libc;
        // SAFETY: `timex` holds only integers, so zeros are valid. With `modes` zero the call changes nothing.
        let (state, kernel) = unsafe {
            let mut timex: libc::timex = std::mem::zeroed();
            (libc::adjtimex(&raw mut timex), timex.time)
        };
        // The status describes the kernel's clock, which a preloaded library may hide from this process.
        let is_ours = u64::try_from(kernel.tv_sec).is_ok_and(|seconds| seconds.abs_diff(self.wall_ms() / 1_000) <= 2);
        is_ours && !matches!(state, -1 | libc::TIME_ERROR)
    }
}

#[cfg(target_os = "linux")]
fn since_boot() -> Duration {
    Duration::try_from(rustix::time::clock_gettime(rustix::time::ClockId::Boottime)).unwrap_or_default()
}

/// Only clients run on other systems, and they measure only intervals within one process.
#[cfg(not(target_os = "linux"))]
fn since_boot() -> Duration {
    /// Callers use zero for "long ago".
    const UPTIME: Duration = Duration::from_secs(86_400);
    static START: std::sync::LazyLock<std::time::Instant> = std::sync::LazyLock::new(std::time::Instant::now);
    UPTIME + START.elapsed()
}

/// The kernel's random source.
#[derive(Debug, Clone, Copy, Default)]
pub struct OsEntropy;

impl Entropy for OsEntropy {
    fn fill(&self, out: &mut [u8]) {
        getrandom::fill(out).expect("the kernel's random source is ready once user space runs");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn boot_clock_is_monotonic() {
        let mut last = 0;
        for _ in 0..1_000 {
            let now = OsClock.boot_ms();
            assert!(now >= last);
            last = now;
        }
        assert!(last > 0);
    }

    #[test]
    fn the_wall_clock_is_past_the_year_2020() {
        assert!(OsClock.wall_ms() > 1_577_836_800_000);
    }

    #[test]
    fn random_numbers_differ() {
        assert_ne!(OsEntropy.random_u64(), OsEntropy.random_u64());
    }
}
