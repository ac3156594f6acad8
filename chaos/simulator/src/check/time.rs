//! Checks that cluster time makes no large jump unless an operator sets it.

use holdfast_proto::event::Event;

use super::{Checker, Observation};

/// No simulated run lasts this long, and no simulated clock is synchronized.
const JUMP_MS_MAX: u64 = 3_600_000;

#[derive(Debug, Default)]
pub(crate) struct Time {
    latest_ms: Option<u64>,
}

impl Checker for Time {
    fn name(&self) -> &'static str {
        "time"
    }

    fn observe(&mut self, observation: &Observation) -> Result<(), String> {
        let Observation::Decided { events, .. } = observation else {
            return Ok(());
        };
        for record in events.iter() {
            let jump_ms = record.at.0.saturating_sub(self.latest_ms.unwrap_or(u64::MAX));
            if jump_ms > JUMP_MS_MAX {
                return Err(format!("cluster time jumps {jump_ms} ms to {}", record.at));
            }
            self.latest_ms = Some(match record.event {
                Event::TimeSet { time } => time.0,
                _ => record.at.0,
            });
        }
        Ok(())
    }
}
