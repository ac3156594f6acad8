//! A gateway's measurements for the autoscaler in one period.

use serde::{Deserialize, Serialize};

use super::Load;

/// How the instances responded.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Timing {
    pub all: Latencies,
    /// The part of `all` that comes from event streams.
    pub streams: Latencies,
    /// The estimated cost, in prompt tokens, of the requests that got their first byte without an error.
    pub work: f64,
    /// Responses of instances with status 429.
    pub throttled: u32,
    /// Requests on instances that have no first byte at the end of the period.
    pub pending: u32,
    /// Open requests whose latency is unknown, such as WebSockets.
    pub untimed: f64,
}

/// Times to the first byte. They start when a request is assigned to an instance, and so exclude cold starts.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Latencies {
    /// Requests that got their first byte, or whose client gave up before it.
    pub responses: u32,
    pub total_ms: f64,
    pub slowest_ms: f64,
    /// The time of a request that found its instance idle, as far as its gateway knows.
    pub idle_ms: Option<f64>,
}

impl Latencies {
    pub fn record(&mut self, latency_us: u64, was_idle: bool) {
        let latency_ms = latency_us as f64 / 1e3;
        self.add(&Self {
            responses: 1,
            total_ms: latency_ms,
            slowest_ms: latency_ms,
            idle_ms: was_idle.then_some(latency_ms),
        });
    }

    pub(super) fn add(&mut self, more: &Self) {
        self.responses += more.responses;
        self.total_ms += more.total_ms;
        self.slowest_ms = self.slowest_ms.max(more.slowest_ms);
        self.idle_ms = self.idle_ms.into_iter().chain(more.idle_ms).reduce(f64::max);
    }

    pub(super) fn mean_ms(&self) -> f64 {
        self.total_ms / f64::from(self.responses.max(1))
    }
}

impl Timing {
    pub fn record(&mut self, latency_us: u64, work: u64, was_idle: bool) {
        self.all.record(latency_us, was_idle);
        self.work += work as f64;
    }

    pub(super) fn add(&mut self, more: &Self) {
        self.all.add(&more.all);
        self.work += more.work;
        self.throttled += more.throttled;
        self.pending += more.pending;
        self.untimed += more.untimed;
        self.streams.add(&more.streams);
    }

    /// The same work, with only the latencies of event streams.
    pub(super) fn streams_only(&self) -> Self {
        Self {
            all: self.streams,
            throttled: 0,
            ..*self
        }
    }

    pub(super) fn throttled_share(&self) -> f64 {
        f64::from(self.throttled) / f64::from(self.all.responses.max(1))
    }
}

/// Older nodes send and read this as a plain [`Load`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub struct Report {
    #[serde(flatten)]
    pub load: Load,
    pub timing: Option<Timing>,
}

impl Report {
    /// Adds another gateway's report.
    pub fn add(&mut self, more: &Self) {
        self.load.add(&more.load);
        self.timing.get_or_insert_default().add(&more.timing.unwrap_or(Timing {
            untimed: more.load.concurrency,
            ..Timing::default()
        }));
    }
}
