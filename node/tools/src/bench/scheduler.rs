//! Measures single-threaded packer decisions on a full pool with lease churn. No cluster runs.
//!
//! Requests are drawn from a few hundred classes with a seeded Zipf distribution. Whenever allocation exceeds the
//! target load, random leases end. Measurement starts when the pool first fills.

use holdfast_base::env::OsClock;
use holdfast_scheduler::pack::{Grant, Group, Kind, Models, Packer, Request, WHOLE};
use serde_json::{Value, json};

use super::{BenchError, percentile};
use crate::output::print_line;
use crate::replay::arrival::SplitMix64;

/// Flags of `holdfast bench scheduler`.
#[derive(Debug, Clone, clap::Args)]
pub(super) struct SchedulerFlags {
    /// Number of nodes.
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    nodes: u32,
    /// GPUs per node.
    #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u16).range(1..=128))]
    gpus_per_node: u16,
    /// Number of distinct request classes.
    #[arg(long, default_value_t = 450, value_parser = clap::value_parser!(u32).range(1..=4_000))]
    classes: u32,
    /// Decisions to measure.
    #[arg(long, default_value_t = 500_000, value_parser = clap::value_parser!(u32).range(1..=50_000_000))]
    decisions: u32,
    /// Target allocation as a percentage of GPU capacity.
    #[arg(long, default_value_t = 95, value_parser = clap::value_parser!(u8).range(1..=100))]
    load: u8,
    /// Random seed for request classes, arrivals and departures.
    #[arg(long, default_value_t = 1)]
    seed: u64,
}

/// Number of GPU models, assigned to nodes round-robin.
const MODELS: u8 = 4;
/// Node CPU capacities, assigned round-robin.
const CPU_MILLI: [u32; 4] = [96_000, 96_000, 128_000, 192_000];
/// Sizes of single-GPU requests, in milli-GPUs. These and the GPU counts below roughly follow the openb trace.
const SHARES: [u16; 10] = [1000, 1000, 1000, 460, 810, 500, 250, 190, 340, 100];
const DEVICES: [u16; 12] = [1, 1, 1, 1, 1, 1, 1, 2, 4, 8, 0, 0];

/// A pool with random arrivals and departures.
struct Churn {
    packer: Packer,
    rng: SplitMix64,
    classes: Vec<Request>,
    /// Cumulative class weights. Class n has a weight proportional to 1/n.
    weights: Vec<u64>,
    live: Vec<Grant>,
    allocated: u64,
    allocated_max: u64,
}

impl Churn {
    fn new(flags: &SchedulerFlags) -> Self {
        let mut rng = SplitMix64::new(flags.seed);
        let mut packer = Packer::new();
        for node in 0..flags.nodes {
            let group = Group {
                model: u8::try_from(node % u32::from(MODELS)).unwrap_or(0),
                devices: flags.gpus_per_node,
            };
            let kind = Kind {
                groups: vec![group],
                zone: 0,
                last: false,
            };
            packer.add(kind, CPU_MILLI[node as usize % CPU_MILLI.len()], 1 << 20);
        }
        let mut sum = 0;
        let weight = |class: u64| {
            sum += 1_000_000 / class;
            sum
        };
        let milli = u64::from(flags.nodes) * u64::from(flags.gpus_per_node) * u64::from(WHOLE);
        Self {
            packer,
            classes: (0..flags.classes).map(|_| class(&mut rng)).collect(),
            weights: (1..=u64::from(flags.classes)).map(weight).collect(),
            rng,
            live: Vec::new(),
            allocated: 0,
            allocated_max: milli * u64::from(flags.load) / 100,
        }
    }

    /// Draws a random request.
    fn next(&mut self) -> Request {
        let all = self.weights.last().copied().unwrap_or(1);
        let drawn = self.rng.below(usize::try_from(all).unwrap_or(usize::MAX)) as u64;
        let class = self.weights.partition_point(|sum| *sum <= drawn);
        self.classes[class.min(self.classes.len() - 1)].clone()
    }

    /// Records a grant, then ends random leases until allocation is within the target. Returns whether any had to end.
    fn settle(&mut self, grant: Option<Grant>) -> bool {
        let milli = |grant: &Grant| grant.devices.len() as u64 * u64::from(grant.milli);
        if let Some(grant) = grant {
            self.allocated += milli(&grant);
            self.live.push(grant);
        }
        let full = self.allocated > self.allocated_max;
        while self.allocated > self.allocated_max {
            let ended = self.live.swap_remove(self.rng.below(self.live.len()));
            self.allocated -= milli(&ended);
            self.packer.release(&ended);
        }
        full
    }
}

fn class(rng: &mut SplitMix64) -> Request {
    let devices = DEVICES[rng.below(DEVICES.len())];
    let milli = match devices {
        0 => 0,
        1 => SHARES[rng.below(SHARES.len())],
        _ => WHOLE,
    };
    let number = |below: usize, rng: &mut SplitMix64| u32::try_from(rng.below(below)).unwrap_or(0);
    let scale = u32::from(devices.max(1));
    let cpu = (number(12, rng) + 1) * 1_000 * scale;
    let mut request = Request::of(devices, milli, cpu, number(16, rng) * 4_096 * scale);
    if devices > 0 && rng.below(4) == 0 {
        let models = usize::from(MODELS);
        request.models = Models(1 << rng.below(models) | 1 << rng.below(models));
    }
    request
}

/// Measures decisions one by one.
pub(super) fn measure(flags: &SchedulerFlags, json: bool) -> Result<Value, BenchError> {
    let mut churn = Churn::new(flags);
    // If three requests per GPU do not fill the pool, it cannot be filled.
    let warmup_max = u64::from(flags.nodes) * u64::from(flags.gpus_per_node) * 3;
    for _ in 0..warmup_max {
        let request = churn.next();
        let grant = churn.packer.place(&request);
        if churn.settle(grant) {
            break;
        }
    }
    let clock = OsClock;
    let own_cpu_us = || super::cpu_us(i32::try_from(std::process::id()).unwrap_or_default());
    let before_us = own_cpu_us();
    let (mut took_ns, mut placed) = (Vec::with_capacity(flags.decisions as usize), 0_u64);
    let began_us = clock.boot_us();
    for _ in 0..flags.decisions {
        let request = churn.next();
        let from_ns = clock.boot_ns();
        let grant = churn.packer.place(&request);
        took_ns.push(clock.boot_ns().saturating_sub(from_ns));
        placed += u64::from(grant.is_some());
        churn.settle(grant);
    }
    let all_us = clock.boot_us().saturating_sub(began_us).max(1);
    let used_us = own_cpu_us().saturating_sub(before_us).max(1);
    let deciding_ns = took_ns.iter().sum::<u64>().max(1);
    took_ns.sort_unstable();
    let us = |permille| Value::from((percentile(&took_ns, permille) as f64 / 100.0).round() / 10.0);
    let per_second = |count: u64, ns: u64| (count as f64 * 1e9 / ns as f64).round();
    let decisions = u64::from(flags.decisions);
    if !json {
        print_line(format_args!(
            "{decisions} decisions, {placed} placed, {} node states",
            churn.packer.states()
        ));
    }
    Ok(json!({
        "decisions_per_s": per_second(decisions, deciding_ns),
        "decisions_and_ends_per_s": per_second(decisions, all_us * 1_000),
        // The only rate that is reproducible on a shared machine.
        "decisions_and_ends_per_cpu_s": per_second(decisions, used_us * 1_000),
        "p50_us": us(500),
        "p99_us": us(990),
        "p999_us": us(999),
        "peak_mib": super::peak_mib(),
        "placed": placed,
        "allocated_percent": (churn.allocated as f64 * f64::from(flags.load) * 100.0 / churn.allocated_max.max(1) as f64).round() / 100.0,
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_pool_keeps_placing_requests() {
        let flags = SchedulerFlags {
            nodes: 20,
            gpus_per_node: 4,
            classes: 30,
            decisions: 300,
            load: 80,
            seed: 3,
        };
        let figures = measure(&flags, true).unwrap();
        assert!(figures["placed"].as_u64() > Some(100), "{figures}");
        assert!(figures["decisions_per_s"].as_f64() > Some(0.0));
    }
}
