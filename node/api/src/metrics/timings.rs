//! The Raft log's fsync time and the node lease's renewal margin.
//!
//! Both keep their worst value for a minute, so that a spike between two scrapes shows. A scrape resets nothing.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use holdfast_base::env::OsClock;
use holdfast_base::exposition::Exposition;
use holdfast_storage::raft_log::SyncObserver;
use prometheus_client::encoding::text::encode_registry;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::Registry;

use crate::backend::MetricSource;

/// A value is kept for 60 to 70 seconds, which covers Prometheus' default scrape interval.
const SLOT_SECONDS: u64 = 10;
const SLOTS: u64 = 7;

/// The worst value of each recent time slot, with the slot's number.
#[derive(Debug, Default)]
struct Window([Option<(u64, Duration)>; SLOTS as usize]);

impl Window {
    fn add(&mut self, now: Duration, value: Duration, worse: fn(Duration, Duration) -> Duration) {
        let number = now.as_secs() / SLOT_SECONDS;
        let slot = &mut self.0[(number % SLOTS) as usize];
        let current = slot.filter(|(slot_number, _)| *slot_number == number);
        *slot = Some((number, current.map_or(value, |(_, old)| worse(old, value))));
    }

    fn values(&self, now: Duration) -> impl Iterator<Item = Duration> {
        let (slots, number) = (self.0.iter().flatten(), now.as_secs() / SLOT_SECONDS);
        slots.filter_map(move |(slot_number, value)| (slot_number + SLOTS > number).then_some(*value))
    }
}

/// Points in time are on the boot clock.
#[derive(Debug, Default)]
struct Recent {
    sync_started: Option<Duration>,
    syncs: Window,
    deadline: Option<Duration>,
    margins: Window,
}

impl Recent {
    fn longest_sync(&self, now: Duration) -> Duration {
        let pending = self.sync_started.map(|started| now.saturating_sub(started));
        self.syncs.values(now).chain(pending).max().unwrap_or_default()
    }

    fn margin(&self, now: Duration) -> Option<Duration> {
        Some(self.deadline?.saturating_sub(now))
    }

    fn lowest_margin(&self, now: Duration) -> Option<Duration> {
        self.margins.values(now).chain(self.margin(now)).min()
    }

    fn set_deadline(&mut self, now: Duration, deadline: Option<Duration>) {
        if let Some(margin) = self.margin(now) {
            self.margins.add(now, margin, Duration::min);
        }
        self.deadline = deadline;
    }
}

/// One node's measurements; clones share them.
#[derive(Debug, Clone)]
pub struct Timings {
    recent: Arc<Mutex<Recent>>,
    syncs: Histogram,
}

impl Default for Timings {
    fn default() -> Self {
        Self {
            recent: Arc::default(),
            syncs: Histogram::new(exponential_buckets(0.000_5, 2.0, 15)),
        }
    }
}

fn now() -> Duration {
    Duration::from_micros(OsClock.boot_us())
}

impl Timings {
    /// Records the node lease's new deadline on the boot clock, and what was left of the previous one.
    pub fn set_deadline(&self, deadline_ms: Option<u64>) {
        self.lock().set_deadline(now(), deadline_ms.map(Duration::from_millis));
    }

    fn lock(&self) -> MutexGuard<'_, Recent> {
        self.recent.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl SyncObserver for Timings {
    fn writes(&mut self) {
        self.lock().sync_started = Some(now());
    }

    fn begins(&mut self) {}

    fn ends(&mut self) {
        let (mut recent, now) = (self.lock(), now());
        let elapsed = now.saturating_sub(recent.sync_started.take().unwrap_or(now));
        recent.syncs.add(now, elapsed, Duration::max);
        drop(recent);
        self.syncs.observe(elapsed.as_secs_f64());
    }
}

impl MetricSource for Timings {
    fn write(&self, out: &mut String) {
        let (recent, now) = (self.lock(), now());
        let (sync, margin, lowest) = (recent.longest_sync(now), recent.margin(now), recent.lowest_margin(now));
        drop(recent);
        let mut text = Exposition::default();
        let help = "Longest write and fsync of the Raft log in the last minute, including one in progress.";
        text.gauge("holdfast_fsync_longest_seconds", help, sync.as_secs_f64());
        let help = "Time until this node's lease expires; 0 without a lease.";
        text.gauge(
            "holdfast_node_lease_margin_seconds",
            help,
            margin.unwrap_or_default().as_secs_f64(),
        );
        if let Some(lowest) = lowest {
            let help = "Lowest margin of this node's lease in the last minute; absent before the first renewal.";
            text.gauge("holdfast_node_lease_lowest_margin_seconds", help, lowest.as_secs_f64());
        }
        out.push_str(&text.into_text());
        let mut registry = Registry::default();
        let help = "Time to write and fsync a batch of the Raft log";
        registry.register("holdfast_fsync_duration_seconds", help, self.syncs.clone());
        encode_registry(out, &registry).expect("writing to a string succeeds");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const S: fn(u64) -> Duration = Duration::from_secs;

    #[test]
    fn a_dip_of_the_margin_shows_for_a_minute() {
        let mut recent = Recent::default();
        assert_eq!(recent.lowest_margin(S(5)), None);
        recent.set_deadline(S(6), Some(S(10)));
        for second in 9..200 {
            recent.set_deadline(S(second), Some(S(second + 4)));
            let lowest = if second < 70 { 1 } else { 3 };
            assert_eq!(recent.lowest_margin(S(second)), Some(S(lowest)), "{second}");
        }
        assert_eq!(recent.lowest_margin(S(900)), Some(S(0)));
    }

    #[test]
    fn a_sync_counts_before_it_returns() {
        let mut recent = Recent::default();
        recent.syncs.add(S(5), S(2), Duration::max);
        recent.sync_started = Some(S(10));
        assert_eq!([11, 15, 910].map(|now| recent.longest_sync(S(now))), [2, 5, 900].map(S));
    }
}
