//! Paces writes to event subscribers.
//!
//! Under light load, events are sent immediately. Under heavy load, subscribers wait for the next tick, which batches
//! their events and wakes them together: 200 independent timers would wake the process four times per millisecond. All
//! streams share one counter, because the aim is to save the node's CPU.

use std::sync::{Mutex, PoisonError};
use std::time::Duration;

/// Immediate writes per tick. A lease produces about eight events before its workload runs.
const BURST_MAX: u32 = 8;

/// Counts the immediate writes in the current tick.
#[derive(Debug, Default)]
pub struct Pacer(Mutex<Burst>);

#[derive(Debug, Default)]
struct Burst {
    tick: u64,
    writes: u32,
}

impl Pacer {
    /// Records a write and returns how long the subscriber should pause. `every` is the tick interval.
    pub fn delay(&self, now_ms: u64, every: Duration) -> Duration {
        let every_ms = u64::try_from(every.as_millis()).unwrap_or(u64::MAX).max(1);
        let tick = now_ms / every_ms;
        let mut burst = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if burst.tick != tick {
            *burst = Burst { tick, writes: 0 };
        }
        if burst.writes < BURST_MAX {
            burst.writes += 1;
            return Duration::ZERO;
        }
        Duration::from_millis(every_ms - now_ms % every_ms)
    }
}

released_names!(event::pacer);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writes_beyond_the_burst_wait_for_the_next_tick() {
        let pacer = Pacer::default();
        let delay = |now_ms| pacer.delay(now_ms, Duration::from_millis(50));
        for write in 0..u64::from(BURST_MAX) {
            assert_eq!(delay(100 + write), Duration::ZERO);
        }
        assert_eq!(delay(120), Duration::from_millis(30));
        assert_eq!(delay(149), Duration::from_millis(1));
        assert_eq!(delay(150), Duration::ZERO, "a new tick");
    }
}
