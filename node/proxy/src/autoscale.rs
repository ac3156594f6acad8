//! How many instances a service needs, from its measured load. Pure: time and load are passed in.
//!
//! Concurrency over its target says that instances are needed, but overstates how many: during a burst, most open requests are
//! only queueing. So the count is also bounded by how much faster work arrives than the ready instances finish it. That needs no
//! model of the engine. The highest count is then held for the scale-down delay, because a cold start costs minutes.
//!
//! With a latency goal, `capacity` chooses the count, and the concurrency rule only keeps instances below their limit.

mod capacity;
#[doc(hidden)]
pub mod report;

use std::collections::VecDeque;

use holdfast_proto::service::{Schedule, ServiceSettings};
use holdfast_proto::time::Span;
use serde::{Deserialize, Serialize};

use self::capacity::Estimator;
#[doc(hidden)]
pub use self::report::{Report, Timing};

/// The goal for the time to the first byte, unless the service has its own.
#[doc(hidden)]
pub const LATENCY_GOAL_MS: u64 = 2_000;
/// Time between two measurements.
pub const PERIOD_MS: u64 = 500;
/// Concurrency is averaged over this long.
const CONCURRENCY_WINDOW_MS: u64 = 2_000;
/// Arriving and finished work are compared over this long.
const RATE_WINDOW_MS: u64 = 10_000;
/// Concurrency that lasts this long is not a burst. It reveals closed-loop clients, which wait for each response and so
/// never outpace the instances.
const SUSTAINED_WINDOW_MS: u64 = 60_000;
/// The highest ratio of arriving to finished work that still counts as closed-loop traffic.
const PACE_TOLERANCE: f64 = 1.1;
/// The share of their throughput that instances are sized to use.
const TARGET_UTILIZATION: f64 = 0.7;
/// Least time from any change to a scale-down.
const COOLDOWN_MS: u64 = 60_000;

/// A service's load during one period. Work is in prompt tokens, plus a constant for each request.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub struct Load {
    /// Mean number of open requests.
    pub concurrency: f64,
    /// Work that arrived, per second.
    pub arrived: f64,
    /// Work that got the first byte of its response, per second.
    pub served: f64,
}

impl Load {
    /// Adds another gateway's load.
    pub fn add(&mut self, more: &Self) {
        self.concurrency += more.concurrency;
        self.arrived += more.arrived;
        self.served += more.served;
    }
}

/// A service's instances.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Fleet {
    /// How many there should be.
    pub desired: u32,
    /// How many get requests.
    pub ready: u32,
    /// How many have GPUs and are not ready yet.
    pub starting: u32,
}

/// The recent load of one service.
#[derive(Debug, Default)]
pub struct Autoscaler {
    /// Oldest first, each with the number of ready instances.
    samples: VecDeque<(u64, Load, u32)>,
    /// A sliding-window maximum: timestamps and required instance counts, in descending order of count.
    peaks: VecDeque<(u64, u32)>,
    /// The desired instance count, and when it last changed.
    last_resize: Option<(u32, u64)>,
    /// The count that this autoscaler last chose.
    decided: Option<u32>,
    /// Set while the service scales on latency: one for all responses, and one for event streams, whose queueing slow
    /// non-streaming responses would hide.
    estimators: Option<[Estimator; 2]>,
    /// Open requests whose latency is unknown.
    untimed: f64,
}

impl Autoscaler {
    /// Records one period's latencies. Call it before [`Self::decide`], which uses only concurrency if there is no
    /// goal.
    #[doc(hidden)]
    pub fn observe(&mut self, now_ms: u64, goal_ms: Option<u64>, fleet: Fleet, report: &Report) {
        let Some(goal_ms) = goal_ms else {
            (self.estimators, self.untimed) = (None, 0.0);
            return;
        };
        let timing = report.timing.unwrap_or_default();
        self.untimed = timing.untimed;
        let [all, streams] = self
            .estimators
            .get_or_insert_with(|| [Estimator::default(), Estimator::for_streams()]);
        all.observe(now_ms, goal_ms, fleet.ready, report.load, timing);
        streams.observe(now_ms, goal_ms, fleet.ready, report.load, timing.streams_only());
    }

    /// Takes one period's load. Returns the number of instances and the reason, if that differs from `fleet.desired`.
    pub fn decide(
        &mut self,
        now_ms: u64,
        settings: &ServiceSettings,
        scheduled: u32,
        fleet: Fleet,
        load: Load,
    ) -> Option<(u32, String)> {
        if self.last_resize.is_none_or(|(desired, _)| desired != fleet.desired) {
            self.last_resize = Some((fleet.desired, now_ms));
            // The size was set externally, for a reason that the samples do not show.
            if self.decided.take() != Some(fleet.desired) {
                self.hold(now_ms, fleet.desired);
            }
        }
        self.samples.push_back((now_ms, load, fleet.ready));
        while self
            .samples
            .get(1)
            .is_some_and(|(at_ms, ..)| at_ms + SUSTAINED_WINDOW_MS <= now_ms)
        {
            self.samples.pop_front();
        }
        let (need, concurrency, target) = self.need_by_concurrency(now_ms, settings);
        self.hold(now_ms, need);
        self.peaks
            .retain(|(at_ms, _)| now_ms < at_ms + settings.scale_down_after_ms);
        let held = self.peaks.front().map_or(0, |(_, need)| *need);
        let resized_ms = self.last_resize.map_or(now_ms, |(_, at_ms)| at_ms);
        let needs = self.estimators.iter_mut().flatten().map(|estimator| {
            let need = estimator.need(now_ms, settings.scale_down_after_ms, fleet, resized_ms);
            (estimator.has_evidence(), need, estimator.goal_ms())
        });
        let (_, latency_need, goal_ms) = needs.max().unwrap_or_default();
        let peak = held.max(latency_need);
        let to = peak
            .max(scheduled)
            .max(settings.instances_min)
            .min(settings.instances_max);
        let is_cooling = now_ms < resized_ms + COOLDOWN_MS.min(settings.scale_down_after_ms);
        let delay = Span(settings.scale_down_after_ms);
        let reason = match to {
            _ if to == fleet.desired || (to < fleet.desired && (is_cooling || fleet.starting > 0)) => return None,
            _ if to > fleet.desired && scheduled > peak => format!("a schedule keeps {scheduled} running"),
            _ if to > fleet.desired && fleet.desired == 0 => "a request arrived".to_owned(),
            _ if to > fleet.desired && latency_need > held => format!(
                "{concurrency:.0} concurrent requests on {} ready, with a goal of {goal_ms} ms to the first byte",
                fleet.ready
            ),
            _ if to > fleet.desired => format!(
                "{concurrency:.0} concurrent requests on {} ready, with a target of {target} each",
                fleet.ready
            ),
            _ if peak == 0 => format!("no requests for {delay}"),
            _ => format!("at most {peak} needed for {delay}"),
        };
        self.decided = Some(to);
        Some((to, reason))
    }

    /// Returns the instances that the open requests need, the concurrency, and the target that applies.
    fn need_by_concurrency(&self, now_ms: u64, settings: &ServiceSettings) -> (u32, f64, u32) {
        let limit = settings.concurrency_max;
        let fixed = settings.target_concurrency.min(limit);
        // 80 % of the limit adds instances before requests are rejected.
        let target = if self.estimators.is_some() {
            limit - limit / 5
        } else {
            fixed
        };
        let (need, concurrency) = self.need(now_ms, f64::from(target));
        match (self.untimed / f64::from(fixed)).ceil() as u32 {
            untimed if untimed > need => (untimed, self.untimed, fixed),
            _ => (need, concurrency, target),
        }
    }

    /// Adds a required instance count to the sliding-window maximum.
    fn hold(&mut self, now_ms: u64, need: u32) {
        self.peaks.retain(|(_, peak)| *peak > need);
        self.peaks.push_back((now_ms, need));
    }

    /// Returns the instances that the load needs now, and the concurrency.
    fn need(&self, now_ms: u64, target: f64) -> (u32, f64) {
        let window = |span_ms: u64| {
            self.samples
                .iter()
                .rev()
                .take_while(move |(at_ms, ..)| now_ms < at_ms + span_ms)
        };
        let mean = |span_ms: u64, of: fn(&Load, u32) -> f64| {
            window(span_ms).map(|(_, load, ready)| of(load, *ready)).sum::<f64>() / window(span_ms).count() as f64
        };
        let concurrency = mean(CONCURRENCY_WINDOW_MS, |load, _| load.concurrency);
        let throughput = mean(RATE_WINDOW_MS, |load, _| load.served) / mean(RATE_WINDOW_MS, |_, ready| ready.into());
        let by_rate = match throughput.is_normal() {
            true => mean(RATE_WINDOW_MS, |load, _| load.arrived) / (throughput * TARGET_UTILIZATION),
            false => f64::INFINITY,
        };
        let has_full_window = self
            .samples
            .front()
            .is_some_and(|(at_ms, ..)| at_ms + SUSTAINED_WINDOW_MS <= now_ms);
        let lowest = self
            .samples
            .iter()
            .map(|(_, load, _)| load.concurrency)
            .fold(f64::INFINITY, f64::min);
        // If arrivals outpace the instances, the concurrency is a cold start's backlog, which `by_rate` sizes for.
        let keeps_pace = mean(SUSTAINED_WINDOW_MS, |load, _| {
            load.arrived - PACE_TOLERANCE * load.served
        }) <= 0.0;
        // The backlog of a cold start is still draining when the new instances are ready.
        let is_settled = self.samples.iter().map(|(.., ready)| ready).is_sorted_by(|a, b| a >= b);
        let sustained = if has_full_window && keeps_pace && is_settled {
            lowest / target
        } else {
            0.0
        };
        let need = (concurrency / target).min(by_rate).max(sustained).ceil() as u32;
        (need.max(u32::from(concurrency > 0.0)), concurrency)
    }
}

/// Returns the highest minimum among the schedules that apply at a time. An unknown time zone counts as UTC.
#[must_use]
pub fn scheduled_minimum(schedules: &[Schedule], wall_ms: u64) -> u32 {
    let now = jiff::Timestamp::from_millisecond(wall_ms.cast_signed()).unwrap_or_default();
    let applies = |schedule: &&Schedule| {
        let local = now.to_zoned(jiff::tz::TimeZone::get(&schedule.time_zone).unwrap_or(jiff::tz::TimeZone::UTC));
        let minute = u16::from(local.hour().cast_unsigned()) * 60 + u16::from(local.minute().cast_unsigned());
        let begins_on = |day: jiff::civil::Weekday| schedule.days >> day.to_monday_zero_offset() & 1 == 1;
        let (has_begun, has_ended) = (minute >= schedule.from_minute, minute >= schedule.until_minute);
        match schedule.from_minute < schedule.until_minute {
            true => begins_on(local.weekday()) && has_begun && !has_ended,
            false => (begins_on(local.weekday()) && has_begun) || (begins_on(local.weekday().previous()) && !has_ended),
        }
    };
    schedules
        .iter()
        .filter(applies)
        .map(|schedule| schedule.instances)
        .max()
        .unwrap_or(0)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    const MINUTE: u64 = 60;

    /// Runs the autoscaler on instances that start in `start_s`. `load` gives each second's concurrency, arrived work
    /// and served work. Returns each decision's second and instance count.
    fn simulate(range: (u32, u32), start_s: u64, seconds: u64, load: impl Fn(u64) -> [f64; 3]) -> Vec<(u64, u32)> {
        let settings = ServiceSettings {
            instances_min: range.0,
            instances_max: range.1,
            ..ServiceSettings::default()
        };
        let (mut autoscaler, mut ready_at, mut decisions) =
            (Autoscaler::default(), vec![0; range.0.max(1) as usize], Vec::new());
        for now_ms in (0..seconds * 1_000).step_by(PERIOD_MS as usize) {
            let (second, desired) = (now_ms / 1_000, ready_at.len() as u32);
            let ready = ready_at.iter().filter(|at| **at <= second).count() as u32;
            let [concurrency, arrived, served] = load(second);
            let (fleet, load) = (
                Fleet {
                    desired,
                    ready,
                    starting: desired - ready,
                },
                Load {
                    concurrency,
                    arrived,
                    served,
                },
            );
            if let Some((to, _)) = autoscaler.decide(now_ms, &settings, 0, fleet, load) {
                ready_at.resize(to as usize, second + start_s);
                decisions.push((second, to));
            }
        }
        decisions
    }

    #[test]
    fn a_burst_is_sized_by_its_rate_and_not_by_its_queue() {
        let burst = |second| {
            if (100..130).contains(&second) {
                [500.0, 2_000.0, 1_000.0]
            } else {
                [0.0; 3]
            }
        };
        assert_eq!(simulate((1, 100), 120, 20 * MINUTE, burst), [(100, 3), (731, 1)]);
    }

    #[test]
    fn concurrency_decides_when_nothing_finishes_or_it_lasts() {
        assert_eq!(simulate((1, 100), 120, 5, |_| [32.0, 0.0, 0.0]), [(0, 4)]);
        assert_eq!(
            simulate((1, 100), 120, 100, |_| [64.0, 1_000.0, 1_000.0]),
            [(0, 2), (60, 8)]
        );
    }

    #[test]
    fn load_at_the_threshold_changes_the_size_once() {
        let oscillating = |second| [if second % 40 < 20 { 7.9 } else { 8.1 }, 1_000.0, 1_000.0];
        assert_eq!(simulate((1, 8), 30, 30 * MINUTE, oscillating), [(21, 2)]);
    }

    #[test]
    fn an_idle_service_stays_at_its_minimum() {
        assert_eq!(simulate((2, 8), 30, 60 * MINUTE, |_| [0.0; 3]), []);
    }

    #[test]
    fn it_scales_to_zero_and_back_but_not_while_an_instance_starts() {
        let request = |second| if second == 1_000 { [0.01, 300.0, 0.0] } else { [0.0; 3] };
        assert_eq!(
            simulate((0, 8), 900, 40 * MINUTE, request),
            [(600, 0), (1_000, 1), (1_900, 0)]
        );
    }

    #[test]
    fn a_schedule_follows_its_time_zone_and_may_cross_midnight() {
        let friday_night = Schedule {
            days: 1 << 4,
            from_minute: 22 * 60,
            until_minute: 120,
            time_zone: "Europe/Berlin".to_owned(),
            instances: 4,
        };
        let at = |time: &str| {
            let ms = time.parse::<jiff::Timestamp>().unwrap().as_millisecond();
            scheduled_minimum(std::slice::from_ref(&friday_night), ms.cast_unsigned())
        };
        let times = [
            "2027-01-01T20:59Z",
            "2027-01-01T21:00Z",
            "2027-01-02T00:59Z",
            "2027-01-02T01:00Z",
            "2027-01-02T21:00Z",
            "2027-07-02T20:00Z",
        ];
        assert_eq!(times.map(at), [0, 4, 4, 0, 0, 4]);
    }
}
