//! Paces writes to event subscribers.
//!
//! Under light load, events are sent immediately. Under heavy load, subscribers wait for the next tick, which batches
//! their events and wakes them together: 200 independent timers would wake the process four times per millisecond. All
//! streams share one counter, because the aim is to save the node's CPU.

use std::sync::{Mutex, PoisonError};
use std::time::Duration;

/// Immediate writes per tick. A lease produces about eight events before its workload runs.
const PROMPT_MAX: u32 = 8;

/// Counts the immediate writes in the current tick.
#[derive(Debug, Default)]
pub struct Beat(Mutex<Prompt>);

#[derive(Debug, Default)]
struct Prompt {
    beat: u64,
    pieces: u32,
}

impl Beat {
    /// Records a write and returns how long the subscriber should pause. `every` is the tick interval.
    pub fn rest(&self, now_ms: u64, every: Duration) -> Duration {
        let every_ms = u64::try_from(every.as_millis()).unwrap_or(u64::MAX).max(1);
        let beat = now_ms / every_ms;
        let mut prompt = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if prompt.beat != beat {
            *prompt = Prompt { beat, pieces: 0 };
        }
        if prompt.pieces < PROMPT_MAX {
            prompt.pieces += 1;
            return Duration::ZERO;
        }
        Duration::from_millis(every_ms - now_ms % every_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writes_beyond_the_burst_wait_for_the_next_tick() {
        let beat = Beat::default();
        let rest = |now_ms| beat.rest(now_ms, Duration::from_millis(50));
        for piece in 0..u64::from(PROMPT_MAX) {
            assert_eq!(rest(100 + piece), Duration::ZERO);
        }
        assert_eq!(rest(120), Duration::from_millis(30));
        assert_eq!(rest(149), Duration::from_millis(1));
        assert_eq!(rest(150), Duration::ZERO, "a new tick");
    }
}
