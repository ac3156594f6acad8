//! Aligns a daemon's periodic checks. Waking an idle thread costs more than most checks do, so they share their wake-ups.

use std::time::Duration;

use holdfast_base::env::{Clock, OsClock};

/// Returns the time until the wall clock's next multiple of `period`. It is never longer than `period`, even if the clock steps.
pub fn aligned(period: Duration) -> Duration {
    let into_ms = u128::from(OsClock.wall_ms()) % period.as_millis().max(1);
    period - Duration::from_millis(into_ms as u64)
}
