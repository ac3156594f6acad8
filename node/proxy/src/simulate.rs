//! Plays a request trace against modelled instances, with the gateway's own balancer and autoscaler or with a baseline.
//!
//! An instance batches continuously, as vLLM does: each iteration processes one chunk of waiting prompts and generates one token
//! for every running request.

use std::collections::VecDeque;

use holdfast_proto::id::LeaseId;
use holdfast_proto::service::ServiceSettings;
use serde::Serialize;

use crate::autoscale::{Autoscaler, Fleet, Load, PERIOD_MS, Report, Timing};
use crate::balance::{Balancer, Prefixes, REQUEST_WORK};

/// Prompt tokens in one iteration.
const CHUNK_TOKENS: u64 = 1_024;
/// Requests in one batch.
const BATCH_MAX: usize = 64;
/// Time that each request in the batch adds to an iteration.
const SEQUENCE_US: u64 = 300;
const PERIOD_US: u64 = PERIOD_MS * 1_000;
/// The defaults of the Kubernetes Horizontal Pod Autoscaler.
const HPA_SYNC_US: u64 = 15_000_000;
const HPA_STABILISATION_US: u64 = 300_000_000;
const HPA_TOLERANCE: f64 = 0.1;

/// One request of a trace.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Request {
    /// Its arrival, from the start of the trace.
    pub at_us: u64,
    /// Its prompt tokens.
    pub input: u64,
    /// Its generated tokens.
    pub output: u64,
}

/// An instance's speed, and the objective for each request.
#[derive(Debug, Clone, Copy)]
pub struct Model {
    /// From the launch of an instance to its readiness.
    pub cold_start_us: u64,
    /// Prompt tokens per second.
    pub prefill_rate: u64,
    /// The fixed part of an iteration.
    pub step_us: u64,
    /// The objective for the time to the first token.
    pub first_token_us: u64,
    /// The objective for the mean time of each further token.
    pub per_token_us: u64,
}

/// A scaling policy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Policy {
    /// [`Autoscaler`].
    Holdfast,
    /// The Kubernetes rule, with this target of concurrent requests per instance.
    Hpa(u32),
    /// Always this many.
    Fixed(u32),
}

/// The results of a simulated policy.
#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
pub struct Outcome {
    /// The share of requests that met the objective, in per cent.
    pub slo_percent: f64,
    /// From each instance's launch to its stop, up to the last arrival.
    pub instance_seconds: u64,
    /// Cold starts.
    pub launches: u32,
}

#[derive(Clone, Copy)]
struct Running {
    request: Request,
    prompt_left: u64,
    generated: u64,
    assigned_us: u64,
    was_idle: bool,
    first_token_us: u64,
}

struct Instance {
    id: LeaseId,
    ready_us: u64,
    /// When its next iteration begins.
    clock_us: u64,
    is_draining: bool,
    /// The first [`BATCH_MAX`] are in the batch.
    requests: VecDeque<Running>,
}

#[derive(Default)]
struct Counters {
    /// Requests that met the SLO, over the whole trace. The other fields are reset by each measurement.
    slo_met: u64,
    /// The integral of open requests over time.
    open_request_us: u64,
    /// Work, in prompt tokens, that arrived and that got its first token.
    arrived: u64,
    served: u64,
    timing: Timing,
}

impl Instance {
    /// Outstanding work, as the gateway's balancer counts it.
    fn work(&self) -> u64 {
        let work = |running: &Running| {
            REQUEST_WORK
                + if running.generated == 0 {
                    running.request.input
                } else {
                    0
                }
        };
        self.requests.iter().map(work).sum()
    }

    fn run_until(&mut self, until_us: u64, model: &Model, counters: &mut Counters) {
        while self.clock_us < until_us && !self.requests.is_empty() {
            let (mut chunk, mut generating) = (CHUNK_TOKENS, 0);
            for running in self.requests.iter_mut().take(BATCH_MAX) {
                let taken = running.prompt_left.min(chunk);
                (running.prompt_left, chunk) = (running.prompt_left - taken, chunk - taken);
                generating += u64::from(running.generated > 0);
            }
            let took_us =
                model.step_us + generating * SEQUENCE_US + (CHUNK_TOKENS - chunk) * 1_000_000 / model.prefill_rate;
            counters.open_request_us += self.requests.len() as u64 * took_us;
            self.clock_us += took_us;
            let (now_us, mut position) = (self.clock_us, 0);
            self.requests.retain_mut(|running| {
                position += 1;
                position > BATCH_MAX || running.prompt_left > 0 || running.generate(now_us, model, counters)
            });
        }
        self.clock_us = self.clock_us.max(until_us);
    }
}

impl Running {
    /// Generates one token, and returns whether more follow.
    fn generate(&mut self, now_us: u64, model: &Model, counters: &mut Counters) -> bool {
        if self.generated == 0 {
            self.first_token_us = now_us;
            counters.served += REQUEST_WORK + self.request.input;
            counters.timing.streams.record(now_us - self.assigned_us, self.was_idle);
            counters.timing.record(
                now_us - self.assigned_us,
                REQUEST_WORK + self.request.input,
                self.was_idle,
            );
        }
        self.generated += 1;
        let is_done = self.generated >= self.request.output;
        let meets_per_token_slo = now_us - self.first_token_us <= (self.generated - 1) * model.per_token_us;
        counters.slo_met += u64::from(
            is_done && meets_per_token_slo && self.first_token_us - self.request.at_us <= model.first_token_us,
        );
        !is_done
    }
}

struct World<'a> {
    model: &'a Model,
    settings: &'a ServiceSettings,
    instances: Vec<Instance>,
    balancer: Balancer,
    waiting: VecDeque<Request>,
    counters: Counters,
    launches: u32,
}

impl World<'_> {
    /// Lets time pass, and then hands out the waiting requests or rejects them, as a gateway would.
    fn run_until(&mut self, now_us: u64) {
        self.instances
            .iter_mut()
            .for_each(|instance| instance.run_until(now_us, self.model, &mut self.counters));
        self.instances
            .retain(|instance| !(instance.is_draining && instance.requests.is_empty()));
        while let Some(request) = self.waiting.pop_front() {
            let ready = || {
                self.instances
                    .iter()
                    .filter(|instance| instance.ready_us <= now_us && !instance.is_draining)
            };
            let free = ready().filter(|instance| instance.requests.len() < self.settings.concurrency_max as usize);
            let (candidates, is_cold) = (
                Vec::from_iter(free.map(|instance| (instance.id, instance.work()))),
                ready().next().is_none(),
            );
            let chosen = self.balancer.choose(&candidates, &Prefixes::default());
            match self.instances.iter_mut().find(|instance| Some(instance.id) == chosen) {
                Some(instance) => instance.requests.push_back(Running {
                    request,
                    prompt_left: request.input,
                    generated: 0,
                    assigned_us: now_us,
                    was_idle: instance.requests.is_empty(),
                    first_token_us: 0,
                }),
                None if is_cold && now_us - request.at_us < self.settings.queue_timeout_ms * 1_000 => {
                    self.waiting.push_front(request);
                    return self.waiting.truncate(self.settings.queue_max as usize);
                }
                // A rejected request counts as open for one period, so that the autoscaler sees the demand.
                None => self.counters.open_request_us += PERIOD_US,
            }
        }
    }

    fn fleet(&self, now_us: u64) -> Fleet {
        let live = || self.instances.iter().filter(|instance| !instance.is_draining);
        let (desired, ready) = (
            live().count() as u32,
            live().filter(|instance| instance.ready_us <= now_us).count() as u32,
        );
        Fleet {
            desired,
            ready,
            starting: desired - ready,
        }
    }

    /// Scales to `to` instances, draining the newest first.
    fn resize(&mut self, to: u32, ready_us: u64) {
        let live = self.instances.iter_mut().filter(|instance| !instance.is_draining);
        live.skip(to as usize).for_each(|instance| instance.is_draining = true);
        for _ in self.fleet(0).desired..to {
            self.launches += 1;
            let id = LeaseId::from_index(self.launches.into());
            self.instances.push(Instance {
                id,
                ready_us,
                clock_us: 0,
                is_draining: false,
                requests: VecDeque::new(),
            });
        }
    }

    fn measure(&mut self) -> Report {
        let Counters {
            slo_met,
            open_request_us,
            arrived,
            served,
            mut timing,
        } = std::mem::take(&mut self.counters);
        self.counters.slo_met = slo_met;
        let per_second = |work: u64| work as f64 * 1e6 / PERIOD_US as f64;
        let requests = self.instances.iter().flat_map(|instance| &instance.requests);
        timing.pending = requests.filter(|running| running.generated == 0).count() as u32;
        let load = Load {
            concurrency: open_request_us as f64 / PERIOD_US as f64 + self.waiting.len() as f64,
            arrived: per_second(arrived),
            served: per_second(served),
        };
        Report {
            load,
            timing: Some(timing),
        }
    }
}

/// The rule of the Horizontal Pod Autoscaler with its default behaviour, on the mean concurrency since its last run.
#[derive(Default)]
struct Hpa {
    concurrency: Vec<f64>,
    recommendations: VecDeque<(u64, u32)>,
}

impl Hpa {
    fn decide(&mut self, now_us: u64, target: u32, fleet: Fleet, load: Load) -> Option<u32> {
        self.concurrency.push(load.concurrency);
        if !now_us.is_multiple_of(HPA_SYNC_US) {
            return None;
        }
        let samples = std::mem::take(&mut self.concurrency);
        let need = samples.iter().sum::<f64>() / samples.len() as f64 / f64::from(target);
        let is_close = (need / f64::from(fleet.desired) - 1.0).abs() <= HPA_TOLERANCE;
        let recommended = if is_close { fleet.desired } else { need.ceil() as u32 };
        self.recommendations
            .retain(|(at_us, _)| now_us < at_us + HPA_STABILISATION_US);
        self.recommendations.push_back((now_us, recommended));
        let highest = self.recommendations.iter().map(|(_, size)| *size).max()?;
        // Scale up by at most 100 % or four instances, and down only to the stabilisation window's maximum.
        Some(match recommended > fleet.desired {
            true => recommended.min((2 * fleet.desired).max(fleet.desired + 4)),
            false => highest.min(fleet.desired),
        })
    }
}

/// Plays a trace that is sorted by arrival. A policy starts with its minimum, and at least one instance, ready.
#[must_use]
pub fn simulate(trace: &[Request], model: &Model, settings: &ServiceSettings, policy: Policy) -> Outcome {
    play(trace, model, settings, policy, None)
}

/// Like [`simulate`] with [`Policy::Holdfast`], which scales on latency if there is a goal.
#[doc(hidden)]
#[must_use]
pub fn autoscaled(trace: &[Request], model: &Model, settings: &ServiceSettings, goal_ms: Option<u64>) -> Outcome {
    play(trace, model, settings, Policy::Holdfast, goal_ms)
}

fn play(trace: &[Request], model: &Model, settings: &ServiceSettings, policy: Policy, goal_ms: Option<u64>) -> Outcome {
    let mut world = World {
        model,
        settings,
        instances: Vec::new(),
        balancer: Balancer::default(),
        waiting: VecDeque::new(),
        counters: Counters::default(),
        launches: 0,
    };
    let instances_min = settings.instances_min.max(1);
    world.resize(
        if let Policy::Fixed(size) = policy {
            size
        } else {
            instances_min
        },
        0,
    );
    let (initial_launches, end_us) = (world.launches, trace.last().map_or(0, |request| request.at_us));
    let (mut autoscaler, mut hpa, mut arrivals) = (Autoscaler::default(), Hpa::default(), trace.iter().peekable());
    let (mut now_us, mut billed_us) = (0, 0);
    while now_us <= end_us
        || !world.waiting.is_empty()
        || world.instances.iter().any(|instance| !instance.requests.is_empty())
    {
        billed_us += world.instances.len() as u64 * PERIOD_US.min(end_us.saturating_sub(now_us));
        now_us += PERIOD_US;
        while let Some(request) = arrivals.next_if(|request| request.at_us < now_us) {
            world.counters.arrived += REQUEST_WORK + request.input;
            world.waiting.push_back(*request);
            world.run_until(request.at_us);
        }
        world.run_until(now_us);
        let (fleet, report) = (world.fleet(now_us), world.measure());
        autoscaler.observe(now_us / 1_000, goal_ms, fleet, &report);
        let size = match policy {
            Policy::Holdfast => autoscaler
                .decide(now_us / 1_000, settings, 0, fleet, report.load)
                .map(|(to, _)| to),
            Policy::Hpa(target) => hpa
                .decide(now_us, target, fleet, report.load)
                .map(|to| to.min(settings.instances_max).max(instances_min)),
            Policy::Fixed(_) => None,
        };
        if let Some(size) = size {
            world.resize(size, now_us + model.cold_start_us);
        }
    }
    Outcome {
        slo_percent: world.counters.slo_met as f64 * 100.0 / trace.len().max(1) as f64,
        instance_seconds: billed_us / 1_000_000,
        launches: world.launches - initial_launches,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MODEL: Model = Model {
        cold_start_us: 60_000_000,
        prefill_rate: 20_000,
        step_us: 20_000,
        first_token_us: 2_000_000,
        per_token_us: 100_000,
    };

    fn steady(from_s: u64, until_s: u64, per_second: u64) -> impl Iterator<Item = Request> {
        (from_s * per_second..until_s * per_second).map(move |number| Request {
            at_us: number * 1_000_000 / per_second,
            input: 2_000,
            output: 20,
        })
    }

    #[test]
    fn latency_scaling_of_steady_traffic_costs_little_more_than_a_fixed_size() {
        let settings = ServiceSettings {
            instances_max: 8,
            ..ServiceSettings::default()
        };
        // (requests per second, fixed instances to compare with). The bound is 25 % above their cost.
        for (rate, fixed) in [(3, 1), (7, 2), (12, 3)] {
            let trace = Vec::from_iter(steady(0, 1_200, rate).map(|request| Request {
                input: 1_100,
                output: 150 + request.at_us % 151,
                ..request
            }));
            let ours = autoscaled(&trace, &MODEL, &settings, Some(2_000));
            assert!(
                ours.slo_percent > 90.0 && ours.instance_seconds <= fixed * 1_500,
                "{rate}: {ours:?}"
            );
        }
    }

    #[test]
    fn latency_scaling_recovers_from_an_overload_in_about_one_cold_start() {
        let model = Model {
            cold_start_us: 120_000_000,
            ..MODEL
        };
        for (rate, fixed, scale_down_after_ms) in [(14, 3, 600_000), (19, 4, 600_000), (14, 3, 3_600_000)] {
            let settings = ServiceSettings {
                instances_max: 8,
                scale_down_after_ms,
                ..ServiceSettings::default()
            };
            let trace = Vec::from_iter(steady(0, 1_800, rate).map(|request| Request {
                input: 1_100,
                output: 150 + request.at_us % 151,
                ..request
            }));
            let ours = autoscaled(&trace, &model, &settings, Some(2_000));
            // The cold start is 6.7 % of the trace.
            assert!(
                ours.slo_percent > 92.5 && ours.instance_seconds <= fixed * 2_250,
                "{rate}: {ours:?}"
            );
        }
    }

    #[test]
    fn latency_scaling_scales_down_after_the_initial_backlog() {
        let settings = ServiceSettings {
            instances_max: 8,
            ..ServiceSettings::default()
        };
        let trace = Vec::from_iter(steady(0, 3_600, 3).map(|request| Request {
            input: 500,
            output: 500 + request.at_us % 701,
            ..request
        }));
        let ours = autoscaled(
            &trace,
            &Model {
                cold_start_us: 120_000_000,
                ..MODEL
            },
            &settings,
            Some(2_000),
        );
        // Two fixed instances suffice.
        assert!(
            ours.slo_percent > 95.0 && ours.instance_seconds <= 2 * 4_500,
            "{ours:?}"
        );
    }

    #[test]
    fn one_instance_serves_what_its_speed_allows() {
        let settings = ServiceSettings::default();
        // A prompt takes two iterations of 71 ms, so an instance manages about seven a second.
        let [light, heavy] = [5, 10].map(|rate| {
            simulate(
                &Vec::from_iter(steady(0, 100, rate)),
                &MODEL,
                &settings,
                Policy::Fixed(1),
            )
        });
        assert_eq!(
            light,
            Outcome {
                slo_percent: 100.0,
                instance_seconds: 99,
                launches: 0
            }
        );
        assert!(heavy.slo_percent < 10.0, "{heavy:?}");
    }

    #[test]
    fn after_a_step_in_load_the_autoscaler_catches_up_without_the_overshoot_of_the_hpa() {
        let settings = ServiceSettings {
            instances_max: 32,
            ..ServiceSettings::default()
        };
        let trace = Vec::from_iter(steady(0, 100, 1).chain(steady(100, 1_500, 10)));
        let [ours, hpa] = [Policy::Holdfast, Policy::Hpa(8)].map(|policy| simulate(&trace, &MODEL, &settings, policy));
        assert!(ours.slo_percent > 90.0 && ours.launches <= 3, "{ours:?} {hpa:?}");
        assert!(
            ours.launches < hpa.launches && ours.instance_seconds < hpa.instance_seconds,
            "{ours:?} {hpa:?}"
        );
    }
}
