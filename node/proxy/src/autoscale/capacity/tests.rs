use holdfast_proto::service::ServiceSettings;

use super::super::{Autoscaler, LATENCY_GOAL_MS, Report};
use super::*;

/// Closed-loop clients, which each wait for a response before the next request, on instances that start in 30 s.
struct Simulation {
    autoscaler: Autoscaler,
    now_ms: u64,
    ready_at_ms: Vec<u64>,
    /// Each open request's instance, arrival and end, and whether it found the instance idle.
    open: Vec<(usize, u64, u64, bool)>,
    /// Requests that an instance processes at once.
    slots: usize,
    response_ms: u64,
    scheduled: u32,
    /// The clients stream, and a one-minute non-streaming response ends every 10 s.
    is_mixed: bool,
}

impl Simulation {
    fn new(slots: usize, response_ms: u64) -> Self {
        Self {
            autoscaler: Autoscaler::default(),
            now_ms: 0,
            ready_at_ms: vec![0],
            open: Vec::new(),
            slots,
            response_ms,
            scheduled: 0,
            is_mixed: false,
        }
    }

    fn ready(&self) -> usize {
        self.ready_at_ms.partition_point(|at_ms| *at_ms <= self.now_ms)
    }

    fn decide(&mut self, report: &Report) -> usize {
        let settings = ServiceSettings {
            instances_min: 0,
            instances_max: 64,
            ..ServiceSettings::default()
        };
        let (desired, ready) = (self.ready_at_ms.len() as u32, self.ready() as u32);
        let fleet = Fleet {
            desired,
            ready,
            starting: desired - ready,
        };
        self.autoscaler
            .observe(self.now_ms, Some(LATENCY_GOAL_MS), fleet, report);
        if let Some((to, _)) = self
            .autoscaler
            .decide(self.now_ms, &settings, self.scheduled, fleet, report.load)
        {
            self.ready_at_ms.resize(to as usize, self.now_ms + 30_000);
        }
        self.now_ms += PERIOD_MS;
        self.ready_at_ms.len()
    }

    fn step(&mut self, clients: usize) -> usize {
        let (mut timing, mut load, now_ms) = (Timing::default(), Load::default(), self.now_ms);
        for (_, began_ms, _, was_idle) in self.open.extract_if(.., |request| request.2 <= now_ms) {
            timing.record((now_ms - began_ms) * 1_000, 500, was_idle);
            if self.is_mixed {
                timing.streams.record((now_ms - began_ms) * 1_000, was_idle);
            }
            load.served += 1_000.0;
        }
        if self.is_mixed && now_ms.is_multiple_of(10_000) {
            timing.record(60_000_000, 500, clients == 0);
        }
        for _ in self.open.len()..clients {
            let on = |instance| self.open.iter().filter(move |request| request.0 == instance);
            let Some(instance) = (0..self.ready()).min_by_key(|instance| on(*instance).count()) else {
                break;
            };
            let start_ms = on(instance)
                .nth_back(self.slots - 1)
                .map_or(now_ms, |request| request.2);
            let is_idle = on(instance).next().is_none();
            self.open.push((instance, now_ms, start_ms + self.response_ms, is_idle));
            load.arrived += 1_000.0;
        }
        (load.concurrency, timing.pending) = (clients.max(self.open.len()) as f64, self.open.len() as u32);
        self.decide(&Report {
            load,
            timing: Some(timing),
        })
    }

    /// Returns the highest size and the last.
    fn run(&mut self, clients: usize, minutes: u64) -> (usize, usize) {
        (0..minutes * 60_000 / PERIOD_MS)
            .map(|_| self.step(clients))
            .fold((0, 0), |(peak, _), size| (peak.max(size), size))
    }
}

#[test]
fn slow_responses_that_do_not_queue_add_no_instances_except_one_trial_by_a_new_leader() {
    for response_ms in [3_000, 30_000, 200_000] {
        let mut sim = Simulation::new(64, response_ms);
        sim.run(0, 1);
        assert_eq!(sim.run(40, 15), (1, 1), "{response_ms} ms");
        sim.autoscaler = Autoscaler::default();
        assert_eq!(sim.run(40, 15), (2, 1), "{response_ms} ms");
    }
}

#[test]
fn queueing_clients_get_enough_instances_from_zero_and_back() {
    for (slots, response_ms, needed) in [(1, 500, 6), (4, 10_000, 3), (2, 100_000, 6)] {
        let mut sim = Simulation::new(slots, response_ms);
        assert_eq!(sim.run(0, 11).1, 0);
        let (peak, last) = sim.run(24, 50);
        assert!(last >= needed && peak <= 2 * needed, "{response_ms} ms: {peak} {last}");
        assert_eq!(sim.run(0, 16).1, 0);
    }
}

#[test]
fn a_slower_revision_is_not_mistaken_for_overload_for_long() {
    let mut sim = Simulation::new(64, 500);
    sim.run(40, 5);
    sim.response_ms = 20_000;
    let (peak, last) = sim.run(40, 40);
    assert!(peak <= 4 && last == 1, "{peak} {last}");
}

#[test]
fn a_new_leader_holds_the_size_and_then_probes_down_to_the_schedule() {
    let mut sim = Simulation::new(64, 500);
    (sim.ready_at_ms, sim.scheduled) = (vec![0; 4], 2);
    assert_eq!([9, 10, 30].map(|minutes| sim.run(40, minutes).1), [4, 3, 2]);
}

#[test]
fn status_429_triggers_a_scale_up() {
    let load = Load {
        concurrency: 4.0,
        arrived: 8_000.0,
        served: 8_000.0,
    };
    let timing = Some(Timing {
        all: Latencies {
            responses: 8,
            total_ms: 80.0,
            ..Latencies::default()
        },
        throttled: 3,
        work: 2_500.0,
        ..Timing::default()
    });
    let mut sim = Simulation::new(0, 0);
    assert_eq!((0..40).map(|_| sim.decide(&Report { load, timing })).max(), Some(2));
}

#[test]
fn slow_non_streaming_responses_do_not_hide_queueing_streams() {
    for (slots, response_ms, sizes) in [(1, 500, 6..=12), (64, 500, 1..=1), (64, 5_000, 1..=1)] {
        let mut sim = Simulation::new(slots, response_ms);
        sim.is_mixed = true;
        sim.run(0, 2);
        let (peak, last) = sim.run(24, 30);
        assert!(sizes.contains(&peak) && sizes.contains(&last), "{slots}: {peak} {last}");
    }
}

#[test]
fn neither_a_warm_up_nor_a_burst_through_several_gateways_sets_the_idle_latency() {
    let mut warmed = Simulation::new(1, 20_000);
    warmed.step(1);
    warmed.response_ms = 500;
    warmed.run(0, 1);
    let mut burst = Simulation::new(1, 500);
    burst.run(1, 1);
    burst.step(24);
    // Each gateway's first request finds the instance idle, as far as it knows.
    burst.open.iter_mut().step_by(8).for_each(|request| request.3 = true);
    assert_eq!([warmed, burst].map(|mut sim| sim.run(24, 20).1 >= 6), [true; 2]);
}

#[test]
fn a_new_leader_does_not_take_a_standing_queue_for_the_idle_latency() {
    let mut sim = Simulation::new(1, 500);
    sim.ready_at_ms = vec![0; 4];
    for _ in 0..60 {
        sim.step(64);
        sim.autoscaler = Autoscaler::default();
    }
    assert_eq!(sim.ready_at_ms.len(), 4);
    let (peak, last) = sim.run(64, 30);
    assert!(last >= 16 && peak <= 32, "{peak} {last}");
}

#[test]
fn instances_are_added_for_429_only_while_they_help() {
    // Of 100 requests per period, `accepted` gives those that a number of instances serves.
    let run = |sim: &mut Simulation, accepted: fn(u32, u32) -> u32| {
        (0..7_200).fold((0, 0), |(peak, _), period| {
            let accepted = accepted(sim.ready() as u32, period).min(100);
            let load = Load {
                concurrency: 60.0,
                arrived: 1e5,
                served: 1e5,
            };
            let timing = Some(Timing {
                all: Latencies {
                    responses: 100,
                    total_ms: 30_000.0,
                    slowest_ms: 1_500.0,
                    idle_ms: None,
                },
                throttled: 100 - accepted,
                work: f64::from(accepted) * 500.0,
                ..Timing::default()
            });
            let size = sim.decide(&Report { load, timing });
            (size.max(peak), size)
        })
    };
    let mut sim = Simulation::new(0, 0);
    assert_eq!(run(&mut sim, |_, period| 60 + period % 21), (2, 1));
    for mut sim in [sim, Simulation::new(0, 0)] {
        let (peak, last) = run(&mut sim, |ready, _| 8 * ready);
        assert!(last >= 12 && peak <= 16, "{peak} {last}");
    }
}

#[test]
fn reports_cross_versions_and_untimed_requests_use_the_fixed_target() -> serde_json::Result<()> {
    let mut total = Report::default();
    total.add(&serde_json::from_str(
        r#"{"concurrency":20.0,"arrived":1.0,"served":1.0}"#,
    )?);
    assert_eq!(
        serde_json::from_str::<Load>(&serde_json::to_string(&total)?)?,
        total.load
    );
    assert_eq!(Simulation::new(0, 0).decide(&total), 3);
    Ok(())
}
