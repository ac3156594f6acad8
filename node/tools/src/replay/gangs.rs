//! Simulates gangs of 2 to 1,000 GPUs that arrive, queue, run and finish on nodes in racks.
//!
//! A gang no larger than a node must run on a single node. A larger one may use any nodes, preferably few and in few
//! racks. The head of the queue reserves GPUs for its earliest start, and others may backfill them only if they finish
//! in time. All policies share the arrivals, queueing and checks; only placement differs.
//!
//! # Results
//! `holdfast bench gangs --seed N` for seeds 1 to 3: 250 nodes of 8 GPUs in racks of 10, at 85 % load, with 4,100 gangs
//! a day. There were no violations or starved gangs, and the median wait was zero.
//!
//! | policy | GPUs in use | wait p99 | nodes / minimum | racks / minimum |
//! | --- | --- | --- | --- | --- |
//! | ours | 81.0 % | 1,562 to 3,406 s | 1.13 | 1.14 |
//! | best fit | 81.0 % | 1,546 to 3,365 s | 1.10 | 1.34 |
//! | FGD | 81.0 % | 1,583 to 3,517 s | 1.10 | 1.33 |
//!
//! Multi-node gangs can use any free GPU, so the policies reach the same utilization and differ in locality.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};

use serde::Serialize;

use self::placement::GangPlacer;
use super::arrival::SplitMix64;

pub mod placement;

/// Gang sizes. Frequency is inversely proportional to size, so each size demands the same GPU time.
const SIZES: [u32; 16] = [2, 3, 4, 6, 8, 12, 16, 24, 32, 64, 100, 128, 256, 400, 512, 1_000];
/// Bounds of the uniformly distributed run time, in seconds.
const DURATION_S: (u64, u64) = (60, 7_200);
/// Length of the warmup. The measurement window is [`MEASURED_PERIODS`] times as long.
const WARMUP_S: u64 = 4 * 3_600;
const MEASURED_PERIODS: u64 = 6;
/// Maximum queue depth scanned when a gang finishes.
const BACKFILL_DEPTH: usize = 256;

/// A topology of identical nodes, numbered rack by rack.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Racks {
    /// Number of nodes.
    pub nodes: u32,
    /// GPUs per node.
    pub devices: u32,
    /// Nodes per rack.
    pub rack: u32,
}

/// A gang's placement, as (node index, GPU count) pairs.
pub type Shares = Vec<(usize, u32)>;

/// The results of one gang simulation.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct GangReport {
    /// Mean percentage of GPUs in use during the measurement window.
    pub allocated: f64,
    /// Median queue wait, in seconds.
    pub wait_p50_s: u64,
    /// 99th percentile queue wait, in seconds.
    pub wait_p99_s: u64,
    /// Ratio of the nodes that gangs span to the minimum possible.
    pub nodes_by_fewest: f64,
    /// The same ratio for racks.
    pub racks_by_fewest: f64,
    /// Gangs that arrived before the middle of the window and were still queued at its end.
    pub starved: u64,
    /// Gangs started during the window.
    pub gangs: u64,
    /// Placements that did not match the request or used unavailable GPUs.
    pub violations: u64,
}

#[derive(Debug, Clone, Copy)]
struct Gang {
    number: u64,
    devices: u32,
    duration_s: u64,
    arrived_s: u64,
}

/// The backfill reservation for the head of the queue.
#[derive(Debug, Clone)]
struct Reservation {
    number: u64,
    from_s: u64,
    /// GPUs per node that remain free once the reserved gang starts.
    spare: Vec<u32>,
}

struct Simulation<'a> {
    racks: Racks,
    placer: &'a mut dyn GangPlacer,
    free: Vec<u32>,
    /// A min-heap of (end time, gang number, placement).
    running: BinaryHeap<Reverse<(u64, u64, Shares)>>,
    waiting: VecDeque<Gang>,
    reservation: Option<Reservation>,
    now_s: u64,
    /// Usage since the warmup, in GPU-seconds.
    used: u64,
    stats: Stats,
}

#[derive(Debug, Default)]
struct Stats {
    waited_s: Vec<u64>,
    /// (Nodes spanned, minimum possible), summed over gangs.
    nodes: (u64, u64),
    /// The same for racks.
    racks: (u64, u64),
    violations: u64,
}

/// Simulates gangs with one policy. `load` is demand as a percentage of GPU capacity.
#[must_use]
pub fn run(racks: Racks, placer: &mut dyn GangPlacer, load: u8, seed: u64) -> GangReport {
    let mut simulation = Simulation {
        racks,
        placer,
        free: vec![racks.devices; racks.nodes as usize],
        running: BinaryHeap::new(),
        waiting: VecDeque::new(),
        reservation: None,
        now_s: 0,
        used: 0,
        stats: Stats::default(),
    };
    let end_s = WARMUP_S * (1 + MEASURED_PERIODS);
    let total_gpus = u64::from(racks.nodes) * u64::from(racks.devices);
    let (mut rng, mut number) = (SplitMix64::new(seed), 0);
    // A gang of more than half of the pool would wait until nearly all others have ended.
    let sizes: Vec<u32> = SIZES
        .into_iter()
        .filter(|size| u64::from(*size) * 2 <= total_gpus)
        .collect();
    for now_s in 0..end_s {
        simulation.advance(now_s);
        if now_s == WARMUP_S {
            (simulation.used, simulation.stats) = (0, Stats::default());
        }
        while number < arrivals_due(&sizes, total_gpus * u64::from(load), now_s) {
            simulation.arrive(Gang::random(&mut rng, &sizes, number, now_s));
            number += 1;
        }
    }
    simulation.advance(end_s);
    simulation.outcome(total_gpus, end_s)
}

/// The relative frequency of a gang size.
fn weight(size: u32) -> u64 {
    1_000_000 / u64::from(size)
}

/// Returns the number of arrivals by `now_s`, at the constant rate that sustains a demand of `load` hundredths of a
/// GPU.
fn arrivals_due(sizes: &[u32], load: u64, now_s: u64) -> u64 {
    let gangs: u64 = sizes.iter().copied().map(weight).sum();
    let devices: u64 = sizes.iter().map(|size| weight(*size) * u64::from(*size)).sum();
    let gpu_time = u128::from(devices) * u128::from(DURATION_S.0 + DURATION_S.1) / 2 * 100;
    let due = u128::from(load) * u128::from(now_s) * u128::from(gangs);
    u64::try_from(due.checked_div(gpu_time).unwrap_or(0)).unwrap_or(u64::MAX)
}

impl Gang {
    fn random(rng: &mut SplitMix64, sizes: &[u32], number: u64, arrived_s: u64) -> Self {
        let total_weight: u64 = sizes.iter().copied().map(weight).sum();
        let mut drawn = rng.below(usize::try_from(total_weight).unwrap_or(usize::MAX)) as u64;
        let found = sizes
            .iter()
            .copied()
            .find(|size| match drawn.checked_sub(weight(*size)) {
                Some(rest) => {
                    drawn = rest;
                    false
                }
                None => true,
            });
        let span = usize::try_from(DURATION_S.1 - DURATION_S.0).unwrap_or(usize::MAX);
        Self {
            number,
            devices: found.unwrap_or(SIZES[0]),
            duration_s: DURATION_S.0 + rng.below(span) as u64,
            arrived_s,
        }
    }
}

impl Racks {
    /// Whether a gang fits, given the free GPUs per node.
    fn fits(&self, free: &[u32], devices: u32) -> bool {
        match devices <= self.devices {
            true => free.iter().any(|free| *free >= devices),
            false => free.iter().sum::<u32>() >= devices,
        }
    }

    fn rack_of(&self, node: usize) -> usize {
        node / self.rack as usize
    }
}

impl Simulation<'_> {
    /// Advances the clock, finishing due gangs and scheduling queued ones.
    fn advance(&mut self, until_s: u64) {
        while self.running.peek().is_some_and(|next| next.0.0 <= until_s) {
            let Some(Reverse((end_s, _, shares))) = self.running.pop() else {
                break;
            };
            self.accrue_usage(end_s);
            release(&mut self.free, &shares);
            self.schedule();
        }
        self.accrue_usage(until_s);
    }

    fn accrue_usage(&mut self, now_s: u64) {
        let free: u32 = self.free.iter().sum();
        let used = self.racks.nodes * self.racks.devices - free;
        self.used += u64::from(used) * (now_s - self.now_s);
        self.now_s = now_s;
    }

    fn arrive(&mut self, gang: Gang) {
        if !self.try_start(gang) {
            self.waiting.push_back(gang);
            self.reserve();
        }
    }

    /// Starts the queued gangs that now fit, in queue order.
    fn schedule(&mut self) {
        let mut at = 0;
        while at < self.waiting.len().min(BACKFILL_DEPTH) {
            let gang = self.waiting[at];
            if self.try_start(gang) {
                self.waiting.remove(at);
                self.reserve();
            } else {
                at += 1;
            }
        }
    }

    /// Starts a gang if it fits. It may use another gang's reserved GPUs only if it finishes before they are needed.
    fn try_start(&mut self, gang: Gang) -> bool {
        let end_s = self.now_s + gang.duration_s;
        let reservation = self
            .reservation
            .as_ref()
            .filter(|reservation| reservation.number != gang.number && end_s > reservation.from_s);
        let overlaps = reservation.is_some();
        let available: Vec<u32> = match reservation {
            Some(reservation) => self
                .free
                .iter()
                .zip(&reservation.spare)
                .map(|(now, then)| *now.min(then))
                .collect(),
            None => self.free.clone(),
        };
        if !self.racks.fits(&available, gang.devices) {
            return false;
        }
        let shares = self.placer.lay(&available, gang.devices);
        if !self.is_valid(&available, &shares, gang.devices) {
            self.stats.violations += 1;
            return false;
        }
        take(&mut self.free, &shares);
        if let Some(reservation) = self.reservation.as_mut().filter(|_| overlaps) {
            take(&mut reservation.spare, &shares);
        }
        if self
            .reservation
            .as_ref()
            .is_some_and(|reservation| reservation.number == gang.number)
        {
            self.reservation = None;
        }
        self.record_start(gang, &shares);
        self.running.push(Reverse((end_s, gang.number, shares)));
        true
    }

    /// Verifies a placement independently of the policy.
    fn is_valid(&self, available: &[u32], shares: &Shares, devices: u32) -> bool {
        let one_node = devices > self.racks.devices || shares.len() == 1;
        let in_order = shares.windows(2).all(|pair| pair[0].0 < pair[1].0);
        let free = shares
            .iter()
            .all(|(node, count)| available.get(*node).is_some_and(|free| free >= count));
        one_node && in_order && free && shares.iter().map(|(_, count)| count).sum::<u32>() == devices
    }

    fn record_start(&mut self, gang: Gang, shares: &Shares) {
        let mut racks: Vec<usize> = shares.iter().map(|(node, _)| self.racks.rack_of(*node)).collect();
        racks.dedup();
        let (node, rack) = (self.racks.devices, self.racks.devices * self.racks.rack);
        let stats = &mut self.stats;
        stats.waited_s.push(self.now_s - gang.arrived_s);
        stats.nodes.0 += shares.len() as u64;
        stats.nodes.1 += u64::from(gang.devices.div_ceil(node));
        stats.racks.0 += racks.len() as u64;
        stats.racks.1 += u64::from(gang.devices.div_ceil(rack));
    }

    /// Reserves GPUs for the head of the queue at its earliest possible start.
    fn reserve(&mut self) {
        let Some(head) = self.waiting.front().copied() else {
            return;
        };
        if self
            .reservation
            .as_ref()
            .is_some_and(|reservation| reservation.number == head.number)
        {
            return;
        }
        let mut ends: Vec<&Reverse<(u64, u64, Shares)>> = self.running.iter().collect();
        ends.sort_unstable_by_key(|end| (end.0.0, end.0.1));
        let (mut free_then, mut from_s) = (self.free.clone(), self.now_s);
        for Reverse((end_s, _, shares)) in ends {
            if self.racks.fits(&free_then, head.devices) {
                break;
            }
            release(&mut free_then, shares);
            from_s = *end_s;
        }
        if self.racks.fits(&free_then, head.devices) {
            let shares = self.placer.lay(&free_then, head.devices);
            take(&mut free_then, &shares);
            self.reservation = Some(Reservation {
                number: head.number,
                from_s,
                spare: free_then,
            });
        }
    }

    fn outcome(mut self, total_gpus: u64, end_s: u64) -> GangReport {
        let half_s = WARMUP_S + (end_s - WARMUP_S) / 2;
        let starved = self.waiting.iter().filter(|gang| gang.arrived_s < half_s).count();
        let stats = &mut self.stats;
        stats.waited_s.sort_unstable();
        let ratio = |(spanned, fewest): (u64, u64)| (spanned as f64 * 1000.0 / fewest.max(1) as f64).round() / 1000.0;
        let allocated = self.used as f64 * 10_000.0 / (total_gpus * (end_s - WARMUP_S)) as f64;
        let wait = |permille: usize| {
            let at = (stats.waited_s.len() * permille).div_ceil(1000).saturating_sub(1);
            stats.waited_s.get(at).copied().unwrap_or_default()
        };
        GangReport {
            allocated: allocated.round() / 100.0,
            wait_p50_s: wait(500),
            wait_p99_s: wait(990),
            nodes_by_fewest: ratio(stats.nodes),
            racks_by_fewest: ratio(stats.racks),
            starved: starved as u64,
            gangs: stats.waited_s.len() as u64,
            violations: stats.violations,
        }
    }
}

fn take(free: &mut [u32], shares: &Shares) {
    for (node, count) in shares {
        free[*node] = free[*node].saturating_sub(*count);
    }
}

fn release(free: &mut [u32], shares: &Shares) {
    shares.iter().for_each(|(node, count)| free[*node] += count);
}

released_names!(replay::gangs);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_policies_are_valid_and_the_planner_spans_the_fewest_racks() {
        let racks = Racks {
            nodes: 20,
            devices: 8,
            rack: 10,
        };
        let reports = placement::Policy::ALL.map(|policy| run(racks, &mut *policy.make(racks), 60, 1));
        for report in &reports {
            assert_eq!((report.violations, report.starved), (0, 0), "{report:?}");
            assert!(report.allocated > 40.0 && report.gangs > 100, "{report:?}");
        }
        let [planner, best_fit, fgd] = reports;
        assert!(planner.racks_by_fewest <= best_fit.racks_by_fewest.min(fgd.racks_by_fewest));
    }
}
