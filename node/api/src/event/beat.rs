//! When a subscriber that was just written to reads on.
//!
//! While a node writes little, at once: each event arrives as it happens. When it writes much, at the next beat: events that come closely
//! are written together, and one timer wakes all subscribers (with timers of their own, 200 of them would wake the process four times a
//! millisecond). All streams of the node share the one count, because it is the node's CPU that is spared.

use std::sync::{Mutex, PoisonError};
use std::time::Duration;

/// Pieces written without waiting, within one beat. A lease makes about eight events until its work runs.
const PROMPT_MAX: u32 = 8;

/// What was written without waiting, within the present beat.
#[derive(Debug, Default)]
pub struct Beat(Mutex<Prompt>);

#[derive(Debug, Default)]
struct Prompt {
    beat: u64,
    pieces: u32,
}

impl Beat {
    /// How long a subscriber rests after a piece, where beats follow each other so closely.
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
    fn the_first_pieces_of_a_beat_go_out_at_once_and_further_ones_together() {
        let beat = Beat::default();
        let rest = |now_ms| beat.rest(now_ms, Duration::from_millis(50));
        for piece in 0..u64::from(PROMPT_MAX) {
            assert_eq!(rest(100 + piece), Duration::ZERO);
        }
        assert_eq!(rest(120), Duration::from_millis(30));
        assert_eq!(rest(149), Duration::from_millis(1));
        assert_eq!(rest(150), Duration::ZERO, "a new beat");
    }
}
