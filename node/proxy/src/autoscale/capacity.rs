//! Learns what one instance can serve, and sizes a service by it. Pure.
//!
//! Throughput equals capacity only while requests queue, so it is measured then. Recent arrivals are replayed through a fluid
//! queue with that capacity, to find the fewest instances that would have met the latency goal. Steady traffic thus gets little
//! headroom, and bursty traffic gets much.

use std::collections::VecDeque;

use super::report::Latencies;
use super::{COOLDOWN_MS, Fleet, Load, PACE_TOLERANCE, PERIOD_MS, RATE_WINDOW_MS, SUSTAINED_WINDOW_MS, Timing};

/// Bounds the memory and the time that a replay takes.
const HISTORY_MS: u64 = 600_000;
/// Time between two replays, unless the instances are saturated.
const REPLAY_PERIOD_MS: u64 = 5_000;
/// The share of periods whose requests may miss the goal in a replay. Counting requests would chase spikes that are already over.
const LATE_SHARE: f64 = 0.015;
/// Rising traffic gets at most this factor of headroom, for its growth during a cold start.
const TREND_MAX: f64 = 1.08;
/// Hysteresis: scaling down requires the share of late periods to stay below this.
const LATE_SHARE_TO_SHRINK: f64 = 0.002;
/// The share of the goal that a replay allows for queueing. The rest is for the prompt, and for uneven balancing.
const QUEUE_SHARE: f64 = 0.1;
/// The slowest requests miss the goal when the mean is at about this share of it.
const MEAN_SHARE: f64 = 0.5;
/// The share of a long response's duration that a replay allows for queueing.
const BATCH_SHARE: f64 = 0.4;
/// An instance below this share of its concurrency at the latency goal has spare capacity, regardless of the work
/// estimate.
const SPARE_CAPACITY_THRESHOLD: f64 = 0.8;
/// More instances cannot beat an idle one, so the goal is at least this multiple of its latency.
const IDLE_FACTOR: f64 = 2.0;
/// A capacity is valid until the goal has risen by this factor.
const GOAL_RISE_MAX: f64 = 1.5;
/// The weight of the current idle latency estimate, relative to a new sample of the same duration.
const IDLE_INERTIA: f64 = 4.0;
/// Responses per batch when bounding the idle latency: enough to include a typical one.
const BATCH_RESPONSES: u32 = 32;
/// Saturation is measured over at least this long, and this many responses unless they take over a minute.
const WINDOW_MS_MIN: f64 = 3_000.0;
const WINDOW_RESPONSES_MIN: u32 = 8;
/// Non-streaming responses vary in duration, so the window is also at least this multiple of the idle latency.
const WINDOW_IDLE_TIMES: f64 = 6.0;
/// Instances are saturated if more than this share of their responses are 429.
const THROTTLED_SHARE: f64 = 0.05;
/// Throughput is compared over this many periods before and after new instances, to see whether they help against 429.
const TRIAL_PERIODS: usize = 60;
/// If scaling up did not reduce 429s, they are ignored until their odds have risen by this factor.
const THROTTLED_RISE_MAX: f64 = 2.0;
/// Capacity is a moving average over this many periods of saturation.
const AVERAGED_PERIODS: f64 = 60.0;
/// Only saturation corrects a low estimate, so the estimate grows by this share per hour of traffic until it is tested.
const DRIFT_PER_HOUR: f64 = 0.03;
/// Limits the cost of a wrong estimate: the size is at most this multiple of the ready instances.
const GROWTH_MAX: u32 = 8;

#[derive(Debug, Clone, Copy)]
struct Sample {
    at_ms: u64,
    ready: u32,
    load: Load,
    timing: Timing,
}

/// The measured capacity of one saturated instance.
#[derive(Debug, Clone, Copy, Default)]
struct Capacity {
    /// Work per second.
    throughput: f64,
    /// Open requests at which it just meets the goal.
    concurrency: f64,
    /// Mean time from the first byte of a response to its last.
    streaming_s: f64,
    /// The goal that it was measured against.
    goal_ms: f64,
    periods: f64,
}

/// Estimates the capacity and idle latency of one service's instances.
#[derive(Debug, Default)]
pub(super) struct Estimator {
    /// Oldest first.
    samples: VecDeque<Sample>,
    /// The time to the first byte without queueing.
    idle_ms: Option<f64>,
    /// The number of idle latency samples, and the time of the last.
    idle_samples: (u64, u64),
    /// Whether `idle_ms` is known to exclude queueing.
    is_confirmed: bool,
    /// Since when an unconfirmed latency has exceeded the user's goal, and on how many instances.
    unconfirmed_since: Option<(u64, u32)>,
    /// The share of 429 responses attributed to the application's own rate limit.
    rate_limited: Option<f64>,
    ignores_throttling: bool,
    /// Responses collected for the next upper bound on the idle latency.
    batch: Latencies,
    capacity: Option<Capacity>,
    goal_ms: f64,
    /// When the instances were last saturated.
    saturated_ms: Option<u64>,
    /// When a standing queue was last seen, and the instance count then. Overrides a lower result from a replay.
    undersized: Option<(u64, u32)>,
    /// The time and the result of the last replay.
    last_replay: Option<(u64, u32)>,
    /// The instance count needed to clear a backlog.
    surge: u32,
    /// Results of replays with their times, in descending order.
    peaks: VecDeque<(u64, u32)>,
}

impl Estimator {
    /// A stream's first byte is presumed to be quick until an idle instance shows otherwise.
    pub(super) fn for_streams() -> Self {
        Self {
            idle_ms: Some(0.0),
            is_confirmed: true,
            ..Self::default()
        }
    }

    /// Whether queueing has been measured or is suspected. If not, [`Self::need`] only probes downwards.
    pub(super) fn has_evidence(&self) -> bool {
        self.capacity().is_some() || self.unconfirmed_since.is_some()
    }

    /// The goal in force, which is higher than the user's if an idle instance is slow.
    pub(super) fn goal_ms(&self) -> u64 {
        self.goal_ms as u64
    }

    /// Takes one period's measurements.
    pub(super) fn observe(&mut self, at_ms: u64, goal_ms: u64, ready: u32, load: Load, timing: Timing) {
        self.samples.push_back(Sample {
            at_ms,
            ready,
            load,
            timing,
        });
        while self.samples.front().is_some_and(|old| old.at_ms + HISTORY_MS <= at_ms) {
            self.samples.pop_front();
        }
        self.learn_idle_latency(at_ms, &timing);
        let is_unconfirmed_and_slow =
            !self.is_confirmed && self.idle_ms.unwrap_or(self.batch.mean_ms()) > goal_ms as f64;
        self.unconfirmed_since = is_unconfirmed_and_slow.then_some(self.unconfirmed_since.unwrap_or((at_ms, ready)));
        self.learn_rate_limit(ready);
        self.goal_ms = (goal_ms as f64).max(IDLE_FACTOR * self.idle_ms.unwrap_or(0.0));
        if let Some(measured) = self
            .saturation(WINDOW_MS_MIN, MEAN_SHARE)
            .filter(|measured| measured.throughput > 0.0)
        {
            self.saturated_ms = Some(at_ms);
            let is_uneven = self.has_older_backlog(at_ms, ready);
            let is_low = |known: Capacity| measured.throughput * PACE_TOLERANCE < known.throughput;
            if is_uneven && self.capacity().is_some_and(is_low) {
                return;
            }
            if !is_uneven && self.saturation(RATE_WINDOW_MS as f64, 1.0).is_some() {
                self.undersized = Some((at_ms, ready));
            }
            let known = self.capacity.insert(self.capacity().unwrap_or_default());
            known.periods = AVERAGED_PERIODS.min(known.periods + 1.0);
            known.throughput += (measured.throughput - known.throughput) / known.periods;
            known.concurrency += (measured.concurrency - known.concurrency) / known.periods;
            known.streaming_s += (measured.streaming_s - known.streaming_s) / known.periods;
            known.goal_ms = measured.goal_ms;
        } else if let Some(known) = self.capacity.as_mut().filter(|_| load.concurrency > 0.0 && ready > 1) {
            known.throughput *= 1.0 + DRIFT_PER_HOUR * PERIOD_MS as f64 / 3.6e6;
            known.periods *= 1.0 - PERIOD_MS as f64 / HISTORY_MS as f64;
        }
    }

    /// Whether recent responses were queued before an instance was added. The new instance may be underused, so
    /// throughput understates capacity.
    fn has_older_backlog(&self, now_ms: u64, ready: u32) -> bool {
        let recent = self.samples.iter().rev();
        let smaller = recent.clone().find(|sample| (1..ready).contains(&sample.ready));
        smaller.is_some_and(|smaller| {
            recent
                .take_while(|sample| (now_ms - sample.at_ms) as f64 <= WINDOW_MS_MIN.max(self.goal_ms))
                .any(|sample| sample.at_ms <= smaller.at_ms + PERIOD_MS + sample.timing.all.slowest_ms as u64)
        })
    }

    /// Ignores a capacity learned under a much lower goal, where slow responses may have looked like queueing.
    fn capacity(&self) -> Option<Capacity> {
        self.capacity
            .filter(|known| self.goal_ms <= GOAL_RISE_MAX * known.goal_ms)
    }

    fn learn_idle_latency(&mut self, now_ms: u64, timing: &Timing) {
        if let Some(sample_ms) = timing
            .all
            .idle_ms
            .filter(|ms| *ms > 0.0 && self.had_idle_instance(now_ms, *ms as u64))
        {
            // A stream's latency says nothing about that of non-streaming responses.
            if self.unconfirmed_since.is_some() && timing.streams.idle_ms.is_none() {
                self.idle_ms = None;
            }
            // The first request may have warmed the engine up.
            self.idle_ms.take_if(|ms| self.idle_samples.0 == 1 && sample_ms < *ms);
            self.idle_samples = (self.idle_samples.0 + 1, now_ms);
            self.is_confirmed = true;
            // Weighted by duration, so that quick polls do not hide slow responses.
            let idle_ms = self.idle_ms.get_or_insert(sample_ms);
            *idle_ms += (sample_ms - *idle_ms) * sample_ms / (sample_ms + IDLE_INERTIA * *idle_ms);
        }
        self.batch.add(&timing.all);
        // Busy instances give an upper bound. It is a new leader's first estimate, and it corrects a slow warm-up request.
        if self.batch.responses >= BATCH_RESPONSES && self.batch.total_ms >= self.idle_ms.unwrap_or(0.0) {
            let batch = std::mem::take(&mut self.batch);
            self.idle_ms = Some(self.idle_ms.map_or(batch.mean_ms(), |ms| ms.min(batch.slowest_ms)));
        }
    }

    /// Distinguishes 429s caused by overload, which new instances turn into throughput, from those of a rate limit.
    fn learn_rate_limit(&mut self, ready: u32) {
        let recent = self.samples.iter().rev();
        let sum = |skipped, periods| {
            let mut sum = Timing::default();
            recent
                .clone()
                .skip(skipped)
                .take(periods)
                .for_each(|sample| sum.add(&sample.timing));
            sum
        };
        let growth = recent
            .clone()
            .take(TRIAL_PERIODS + 1)
            .enumerate()
            .find(|(_, sample)| sample.ready < ready);
        if let Some((TRIAL_PERIODS, smaller)) = growth {
            let (before, after) = (sum(TRIAL_PERIODS, TRIAL_PERIODS), sum(0, TRIAL_PERIODS));
            let expected = before.work * f64::from(ready) / f64::from(smaller.ready.max(1));
            let is_futile = before.throttled_share().min(after.throttled_share()) > THROTTLED_SHARE
                && after.work <= before.work.midpoint(expected);
            self.rate_limited = is_futile.then_some(after.throttled_share());
            if is_futile {
                (self.capacity, self.undersized) = (None, None);
            }
        }
        self.rate_limited
            .take_if(|_| sum(0, usize::MAX).throttled_share() < THROTTLED_SHARE / 2.0);
        let odds = |share: f64| share / (1.0 - share);
        let is_usual = |share| odds(sum(0, 2 * TRIAL_PERIODS).throttled_share()) <= THROTTLED_RISE_MAX * odds(share);
        self.ignores_throttling = growth.is_some() || self.rate_limited.is_some_and(is_usual);
    }

    /// Whether an instance was new, or idle across all gateways, when a request began. Each gateway sees only its own
    /// requests.
    fn had_idle_instance(&self, now_ms: u64, latency_ms: u64) -> bool {
        // In a burst, the first requests of several gateways queue behind each other.
        let is_busy = self
            .samples
            .back()
            .is_some_and(|last| last.load.concurrency > f64::from(last.ready));
        if is_busy && self.idle_samples.1 + latency_ms >= now_ms {
            return false;
        }
        // Reports lag by a few periods, and a new instance may get no request until a client has its previous response.
        let before = |span_ms: u64| {
            let aged = self
                .samples
                .iter()
                .rev()
                .skip_while(move |sample| sample.at_ms + latency_ms > now_ms + 2 * PERIOD_MS);
            aged.take((span_ms / PERIOD_MS) as usize + 7)
        };
        before(0).any(|sample| sample.load.concurrency <= f64::from(sample.ready))
            || !before(latency_ms).is_sorted_by_key(|sample| sample.ready)
    }

    /// Measures per-instance capacity, if requests have been queueing for `span_ms` with a mean latency above `share`
    /// of the goal, or are being throttled.
    fn saturation(&self, span_ms: f64, share: f64) -> Option<Capacity> {
        let ready = self.samples.back()?.ready;
        let (mut sum, mut open, mut periods) = (Timing::default(), 0.0, 0.0);
        let mut samples = self.samples.iter().rev();
        let span_ms = span_ms
            .max(self.goal_ms)
            .max(WINDOW_IDLE_TIMES * self.idle_ms.unwrap_or(0.0))
            .min(HISTORY_MS as f64 / 2.0);
        let is_enough = |ms: f64, responses| {
            ms >= span_ms
                && responses
                    >= if ms < SUSTAINED_WINDOW_MS as f64 {
                        WINDOW_RESPONSES_MIN
                    } else {
                        1
                    }
        };
        while !is_enough(periods * PERIOD_MS as f64, sum.all.responses) {
            let sample = samples.next().filter(|sample| sample.ready == ready && ready > 0)?;
            let is_throttling =
                sample.timing.throttled > 0 && sample.load.concurrency > SPARE_CAPACITY_THRESHOLD * f64::from(ready);
            let is_queueing = sample.timing.pending > 0 && sample.load.concurrency > f64::from(ready);
            if !is_queueing && !is_throttling {
                return None;
            }
            sum.add(&sample.timing);
            (open, periods) = (open + sample.load.concurrency, periods + 1.0);
        }
        let is_late = self
            .idle_ms
            .is_some_and(|ms| sum.all.mean_ms() > (share * self.goal_ms).max(IDLE_FACTOR * ms));
        if !is_late && (self.ignores_throttling || sum.throttled_share() <= THROTTLED_SHARE) {
            return None;
        }
        // By Little's law, the queue at the goal is shorter in proportion to the latency.
        let excess = f64::from(sum.pending) * (1.0 - self.goal_ms / sum.all.mean_ms()).max(0.0);
        let instance_periods = periods * f64::from(ready);
        // Within the goal, the concurrency is only a lower bound.
        let known = self
            .capacity()
            .filter(|_| is_late && sum.all.mean_ms() <= self.goal_ms)
            .unwrap_or_default();
        Some(Capacity {
            throughput: sum.work * 1e3 / (instance_periods * PERIOD_MS as f64),
            concurrency: known.concurrency.max((open - excess) / instance_periods),
            streaming_s: (open - f64::from(sum.pending)) * PERIOD_MS as f64 / 1e3 / f64::from(sum.all.responses),
            goal_ms: self.goal_ms,
            periods,
        })
    }

    /// Returns the instances that the load of the last `delay_ms` needs. The size last changed at `resized_ms`.
    pub(super) fn need(&mut self, now_ms: u64, delay_ms: u64, fleet: Fleet, resized_ms: u64) -> u32 {
        let is_due = |(at_ms, _): (u64, u32)| at_ms + REPLAY_PERIOD_MS.min(delay_ms / 10) <= now_ms;
        if self.saturated_ms == Some(now_ms) || self.last_replay.is_none_or(is_due) {
            let first = self.samples.partition_point(|sample| sample.at_ms + delay_ms < now_ms);
            let open = self
                .samples
                .range(first..)
                .map(|sample| sample.load.concurrency)
                .fold(0.0, f64::max);
            let need = match self.capacity() {
                Some(capacity) => self.need_by_replay(first, capacity, fleet),
                // Nothing has queued yet, so probe with fewer instances.
                None if resized_ms + delay_ms.min(HISTORY_MS) <= now_ms => fleet.desired * 3 / 4,
                None => fleet.desired,
            };
            let standing = self.need_of_standing_queue(now_ms, delay_ms, fleet.ready);
            if standing > fleet.ready {
                self.undersized = Some((now_ms, fleet.ready));
            }
            self.undersized.take_if(|(at_ms, _)| *at_ms + delay_ms <= now_ms);
            let need = need.max(standing).max(self.undersized.map_or(0, |(_, size)| size + 1));
            // The latency may come from a queue that predates this leader. Adding an instance reveals the idle latency.
            let need = need.max(self.unconfirmed_since.map_or(0, |(at_ms, size)| {
                fleet
                    .desired
                    .max(size + u32::from(at_ms + SUSTAINED_WINDOW_MS <= now_ms))
            }));
            // Spare instances clear the backlog before they stop.
            let is_recovering = self
                .saturated_ms
                .is_some_and(|at_ms| now_ms < at_ms + COOLDOWN_MS.min(delay_ms));
            // More instances than open requests cannot help.
            let open_max = open.ceil() as u32;
            let need = need.min(open_max);
            self.last_replay = Some((now_ms, need));
            // An overload's first measurements are noisy, so record no peak until a replay after recovery.
            let (surge, need) = if is_recovering {
                (
                    self.need_of_backlog(fleet.ready)
                        .unwrap_or(0)
                        .max(need)
                        .max(fleet.desired),
                    0,
                )
            } else {
                (0, need)
            };
            self.surge = surge.min(open_max);
            // The replay covers at most `HISTORY_MS` of the scale-down delay. `peaks` keeps its result for the rest.
            self.peaks
                .retain(|(at_ms, peak)| *peak > need && now_ms + HISTORY_MS < at_ms + delay_ms);
            self.peaks.push_back((now_ms, need));
        }
        self.peaks.front().map_or(0, |(_, need)| *need).max(self.surge)
    }

    /// Returns the fewest instances that would have served the samples from `first`.
    fn need_by_replay(&self, first: usize, capacity: Capacity, fleet: Fleet) -> u32 {
        let trend = self.trend();
        // Hysteresis does not keep the instances that were added for a backlog.
        let current = self
            .last_replay
            .map_or(fleet.desired, |(_, need)| fleet.desired.min(need));
        let is_too_few = |size: &u32| {
            let late = |headroom| self.late_share(first, *size, capacity, headroom);
            if *size < current {
                // The trend is noisy, so a smaller size must suffice at any trend.
                late(trend) > LATE_SHARE_TO_SHRINK || late(TREND_MAX) > LATE_SHARE
            } else {
                late(trend) > LATE_SHARE
            }
        };
        let sizes = Vec::from_iter(1..fleet.desired.max(GROWTH_MAX * fleet.ready.max(1)));
        1 + sizes.partition_point(is_too_few) as u32
    }

    /// A backlog grows until new instances are ready. Adding twice the shortfall clears it as fast as it grew.
    fn need_of_backlog(&self, ready: u32) -> Option<u32> {
        let saturated = self.saturation(WINDOW_MS_MIN, MEAN_SHARE)?;
        let periods = (saturated.periods as u64).max(RATE_WINDOW_MS / PERIOD_MS);
        let recent = self.samples.iter().rev().take(periods as usize);
        // Requests that an instance rejects leave no backlog.
        let accepted = recent.map(|sample| sample.load.arrived * (1.0 - sample.timing.throttled_share()));
        let count = accepted.len() as f64;
        let shortfall = accepted.sum::<f64>() / count / self.capacity()?.throughput - f64::from(ready);
        Some(
            ready
                .saturating_add((2.0 * shortfall).round() as u32)
                .min(GROWTH_MAX * ready),
        )
    }

    /// Returns the instances needed to clear a standing queue. Closed-loop clients never outpace the instances, so a
    /// replay cannot see their queue.
    fn need_of_standing_queue(&self, now_ms: u64, delay_ms: u64, ready: u32) -> u32 {
        let span_ms = WINDOW_MS_MIN.max(SUSTAINED_WINDOW_MS.min(delay_ms) as f64);
        let open = self.samples.back().map_or(0.0, |sample| sample.load.concurrency);
        // A backlog on the older instances says nothing about the new size.
        let standing = self
            .saturation(span_ms, 1.0)
            .filter(|_| !self.has_older_backlog(now_ms, ready));
        standing.map_or(0, |measured| {
            ((open / measured.concurrency).ceil() as u32).min(2 * ready)
        })
    }

    /// The arrival rate in the later half of the history, relative to the earlier half.
    fn trend(&self) -> f64 {
        let (work, half) = (
            self.samples.iter().map(|sample| sample.load.arrived),
            self.samples.len() / 2,
        );
        let earlier: f64 = work.clone().take(half).sum();
        (work.rev().take(half).sum::<f64>() / earlier.max(1.0)).clamp(1.0, TREND_MAX)
    }

    /// Replays the samples from `first` on `size` instances, and returns the share of periods that miss the goal.
    fn late_share(&self, first: usize, size: u32, capacity: Capacity, headroom: f64) -> f64 {
        let (size, period_s) = (f64::from(size), PERIOD_MS as f64 / 1e3);
        let rate = size * capacity.throughput / headroom;
        let concurrency_limit = size * SPARE_CAPACITY_THRESHOLD * capacity.concurrency.max(1.0) / headroom.powi(2);
        // Long responses share a batch, which absorbs a backlog without delaying first bytes.
        let goal_s = self.goal_ms / 1e3;
        let slack_s = (QUEUE_SHARE * goal_s).max(BATCH_SHARE * (capacity.streaming_s - goal_s));
        let (mut backlog, mut late) = (0.0, 0.0);
        for Sample {
            load, ready, timing, ..
        } in self.samples.range(first..)
        {
            let work = load.arrived * period_s;
            // Requests stay open longer on fewer instances.
            let is_over_limit = load.concurrency * (f64::from(*ready) / size).max(1.0) > concurrency_limit;
            // A load that fewer instances served in time needs no more, even if they have slowed down since.
            let was_served = f64::from(*ready) < size
                && timing.all.responses >= timing.pending.max(1)
                && timing.all.slowest_ms <= MEAN_SHARE * self.goal_ms;
            if is_over_limit && !was_served && backlog > rate * slack_s {
                late += f64::from(work > 0.0);
            }
            backlog = (backlog + work - rate * period_s).max(0.0);
        }
        late / (self.samples.len() - first).max(1) as f64
    }
}

#[cfg(test)]
mod tests;
