//! The boot clock, and a timer for absolute deadlines on it.
//!
//! Unlike a `poll` timeout, `CLOCK_BOOTTIME` advances during suspend. A host that slept past its deadline therefore
//! freezes its workloads as soon as it resumes.

use std::os::fd::{AsFd, BorrowedFd};
use std::time::Duration;

use holdfast_base::env::{Clock, OsClock};
use nix::sys::time::TimeSpec;
use nix::sys::timerfd::{ClockId, Expiration, TimerFd, TimerFlags, TimerSetTimeFlags};

/// Milliseconds since boot, including time suspended.
pub(crate) fn boot_ms() -> u64 {
    OsClock.boot_ms()
}

/// Milliseconds since 1970, for the time index of the output.
pub(super) fn wall_ms() -> u64 {
    OsClock.wall_ms()
}

/// Fires when the boot clock reaches a time.
#[derive(Debug)]
pub(super) struct Timer(TimerFd);

impl Timer {
    pub(super) fn new() -> nix::Result<Self> {
        let flags = TimerFlags::TFD_CLOEXEC | TimerFlags::TFD_NONBLOCK;
        TimerFd::new(ClockId::CLOCK_BOOTTIME, flags).map(Self)
    }

    /// Arms the timer for an absolute time, replacing the previous one. `u64::MAX` disarms it.
    pub(super) fn set(&self, at_ms: u64) {
        if at_ms == u64::MAX {
            let _ = self.0.unset();
            return;
        }
        // Zero would disarm it; a time in the past fires at once, as it must.
        let at = TimeSpec::from(Duration::from_millis(at_ms.clamp(1, FURTHEST_MS)));
        self.0
            .set(Expiration::OneShot(at), TimerSetTimeFlags::TFD_TIMER_ABSTIME)
            .expect("a valid absolute time on a valid descriptor is accepted");
    }
}

/// A thousand years. The kernel rejects out-of-range times.
const FURTHEST_MS: u64 = 1_000 * 365 * 24 * 3_600 * 1_000;

impl AsFd for Timer {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}
