//! Compares placement policies under churn: recorded requests arrive, queue, run and finish at a target load.
//!
//! Requests arrive at a fixed interval in seeded random order and run for their recorded duration. The head of the
//! queue reserves the node on which it fits soonest. Others may backfill that node only if they finish in time, and
//! running requests may be migrated to make room. All policies share the arrivals, queueing and checker; only placement
//! differs.

mod migration;

use std::cmp::Reverse;
use std::collections::{BinaryHeap, HashSet, VecDeque};

use holdfast_scheduler::pack::{Grant, Request};
use serde::Serialize;

use super::arrival::SplitMix64;
use super::check::{FreeCapacity, empty_nodes, fits, release, take};
use super::policy::Placer;
use crate::trace::{Inventory, Trace};

/// Caps request duration, because a few in the trace run for months.
const DURATION_MAX_S: u64 = 3_600;
/// Lengths of the warmup and of the measurement window, in multiples of [`DURATION_MAX_S`].
const WARMUP_PERIODS: u64 = 2;
const MEASURED_PERIODS: u64 = 3;
/// Maximum queue depth scanned when a request finishes.
const BACKFILL_DEPTH: usize = 512;

/// The results of one churn simulation.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct ChurnReport {
    /// Mean percentage of GPU capacity in use during the measurement window.
    pub allocated: f64,
    /// Median queue wait, in seconds.
    pub wait_p50_s: f64,
    /// 99th percentile queue wait, in seconds.
    pub wait_p99_s: f64,
    /// Maximum queue wait, in seconds.
    pub wait_max_s: f64,
    /// Requests that arrived in the first half of the window and were still queued at its end.
    pub starved: u64,
    /// Migrations per 1,000 arrivals, including the warmup.
    pub moved_per_1000: f64,
    /// Requests that arrived during the window.
    pub requests: u64,
    /// Violations found by the checker.
    pub violations: u64,
}

/// Simulates a trace with one policy. `load` is demand as a percentage of GPU capacity.
#[must_use]
pub fn run(inventory: &Inventory, trace: &Trace, placer: Box<dyn Placer>, load: u8, seed: u64) -> ChurnReport {
    let mut simulation = Churn::new(inventory, trace, placer);
    let (warmup_us, end_us) = (
        us(WARMUP_PERIODS * DURATION_MAX_S),
        us((WARMUP_PERIODS + MEASURED_PERIODS) * DURATION_MAX_S),
    );
    let interarrival_us = interarrival_us(inventory, trace, load);
    let mut rows: Vec<usize> = (0..trace.requests.len()).collect();
    let mut rng = SplitMix64::new(seed);
    let mut now_us = 0;
    while now_us < end_us && interarrival_us > 0 {
        for last in (1..rows.len()).rev() {
            rows.swap(last, rng.below(last + 1));
        }
        for row in &rows {
            simulation.advance(now_us.min(end_us));
            if now_us >= end_us {
                break;
            }
            if now_us >= warmup_us && simulation.window_start_us.is_none() {
                simulation.window_start_us = Some(now_us);
                simulation.used = 0;
            }
            simulation.arrive(*row, now_us);
            now_us += interarrival_us;
        }
    }
    simulation.advance(end_us);
    simulation.outcome(inventory, warmup_us, end_us)
}

const fn us(seconds: u64) -> u64 {
    seconds * 1_000_000
}

pub(super) fn duration_us(trace: &Trace, row: usize) -> u64 {
    us(trace.lasts_s[row].clamp(1, DURATION_MAX_S))
}

/// Returns the interarrival time that produces `load`, or 0 if no request needs a GPU.
pub(super) fn interarrival_us(inventory: &Inventory, trace: &Trace, load: u8) -> u64 {
    let gpu_time =
        |(row, request): (usize, &Request)| u128::from(request.total_milli()) * u128::from(duration_us(trace, row));
    let total_gpu_time: u128 = trace.requests.iter().enumerate().map(gpu_time).sum();
    let mean_gpu_time = total_gpu_time / trace.requests.len().max(1) as u128;
    let offered = u128::from(inventory.milli()) * u128::from(load) / 100;
    u64::try_from(mean_gpu_time.checked_div(offered).unwrap_or(0)).unwrap_or(u64::MAX)
}

#[derive(Debug, Clone, Copy)]
struct QueuedRequest {
    number: u64,
    row: usize,
    since_us: u64,
}

/// The node reserved for the head of the queue, and its expected start time.
#[derive(Debug, Clone, Copy)]
struct Reservation {
    number: u64,
    node: u32,
    from_us: u64,
}

/// A running request.
#[derive(Debug, Clone)]
struct Run {
    row: usize,
    began_us: u64,
    end_us: u64,
    grant: Grant,
}

struct Churn<'a> {
    trace: &'a Trace,
    placer: Box<dyn Placer>,
    nodes: Vec<FreeCapacity>,
    /// Indexed by node.
    runs: Vec<Vec<Run>>,
    /// A min-heap of (end time, node).
    ends: BinaryHeap<Reverse<(u64, u32)>>,
    waiting: VecDeque<QueuedRequest>,
    reservation: Option<Reservation>,
    arrivals: u64,
    now_us: u64,
    /// In milli-GPUs.
    allocated: u64,
    /// Usage since measurement began, in milli-GPU microseconds.
    used: u128,
    window_start_us: Option<u64>,
    /// Arrival time and queue wait of each started request.
    waited_us: Vec<(u64, u64)>,
    violations: u64,
    migrations: u64,
    /// Earliest time of the next migration attempt.
    next_migration_us: u64,
}

impl<'a> Churn<'a> {
    fn new(inventory: &Inventory, trace: &'a Trace, placer: Box<dyn Placer>) -> Self {
        Self {
            trace,
            placer,
            nodes: empty_nodes(inventory),
            runs: vec![Vec::new(); inventory.nodes.len()],
            ends: BinaryHeap::new(),
            waiting: VecDeque::new(),
            reservation: None,
            arrivals: 0,
            now_us: 0,
            allocated: 0,
            used: 0,
            window_start_us: None,
            waited_us: Vec::new(),
            violations: 0,
            migrations: 0,
            next_migration_us: 0,
        }
    }

    /// Advances the clock, finishing due requests and scheduling queued ones.
    fn advance(&mut self, until_us: u64) {
        while let Some(Reverse((end_us, node))) = self.ends.peek().copied().filter(|end| end.0.0 <= until_us) {
            self.ends.pop();
            self.accrue_usage(end_us);
            let runs = &mut self.runs[node as usize];
            // The entry is stale if the request was migrated.
            let Some(at) = runs.iter().position(|run| run.end_us == end_us) else {
                continue;
            };
            self.end(node, at);
            self.schedule();
        }
        self.accrue_usage(until_us);
    }

    /// Ends one of a node's runs.
    fn end(&mut self, node: u32, at: usize) {
        let run = self.runs[node as usize].swap_remove(at);
        self.allocated -= milli(&run.grant);
        release(&mut self.nodes[node as usize], &run.grant);
        self.placer.give_back(&run.grant);
    }

    fn accrue_usage(&mut self, now_us: u64) {
        self.used += u128::from(self.allocated) * u128::from(now_us - self.now_us);
        self.now_us = now_us;
    }

    /// Starts or queues a new request.
    fn arrive(&mut self, row: usize, now_us: u64) {
        self.placer.come(&self.trace.requests[row]);
        let waiting = QueuedRequest {
            number: self.arrivals,
            row,
            since_us: now_us,
        };
        self.arrivals += 1;
        if !self.try_start(waiting) {
            self.waiting.push_back(waiting);
            self.reserve();
        }
    }

    /// Starts the queued requests that now fit, in queue order.
    fn schedule(&mut self) {
        let trace = self.trace;
        let mut rejected: HashSet<&Request> = HashSet::new();
        let mut at = 0;
        while at < self.waiting.len().min(BACKFILL_DEPTH) {
            let waiting = self.waiting[at];
            let request = &trace.requests[waiting.row];
            // Skip shapes that already failed. The head is always tried, since it may use the reserved node.
            if (at > 0 && rejected.contains(request)) || !self.try_start(waiting) {
                rejected.insert(request);
                at += 1;
            } else {
                self.waiting.remove(at);
            }
        }
        self.reserve();
        self.migrate_for_queue_head();
    }

    fn try_start(&mut self, waiting: QueuedRequest) -> bool {
        let (request, now_us) = (&self.trace.requests[waiting.row], self.now_us);
        let end_us = now_us + duration_us(self.trace, waiting.row);
        let reservation = self
            .reservation
            .filter(|reservation| reservation.number != waiting.number && end_us > reservation.from_us);
        let allowed = |node| reservation.is_none_or(|reservation| reservation.node != node);
        let Some(grant) = self.placer.place(request, &allowed) else {
            return false;
        };
        self.violations += u64::from(!allowed(grant.node));
        self.run(waiting.row, end_us, grant);
        self.waited_us.push((waiting.since_us, now_us - waiting.since_us));
        if self
            .reservation
            .is_some_and(|reservation| reservation.number == waiting.number)
        {
            self.reservation = None;
        }
        true
    }

    fn run(&mut self, row: usize, end_us: u64, grant: Grant) {
        self.violations += u64::from(take(&mut self.nodes, &self.trace.requests[row], &grant).is_err());
        self.allocated += milli(&grant);
        self.ends.push(Reverse((end_us, grant.node)));
        self.runs[grant.node as usize].push(Run {
            row,
            began_us: self.now_us,
            end_us,
            grant,
        });
    }

    /// Reserves the node on which the head of the queue fits soonest.
    fn reserve(&mut self) {
        let Some(head) = self.waiting.front().copied() else {
            return;
        };
        let is_current =
            |reservation: Reservation| reservation.number == head.number && reservation.from_us > self.now_us;
        if self.reservation.is_some_and(is_current) {
            return;
        }
        let request = &self.trace.requests[head.row];
        let mut soonest: Option<(u64, u32)> = None;
        for (number, (node, runs)) in (0..).zip(self.nodes.iter().zip(&self.runs)) {
            let before = soonest.map_or(u64::MAX, |soonest| soonest.0);
            if let Some(from_us) = earliest_fit(node, runs, request, before) {
                soonest = Some((from_us, number));
            }
        }
        self.reservation = soonest.map(|(from_us, node)| Reservation {
            number: head.number,
            node,
            from_us,
        });
    }

    fn outcome(self, inventory: &Inventory, warmup_us: u64, end_us: u64) -> ChurnReport {
        let window_us = end_us - self.window_start_us.unwrap_or(end_us);
        let still_queued = self
            .waiting
            .iter()
            .map(|waiting| (waiting.since_us, end_us - waiting.since_us));
        let waits = self.waited_us.iter().copied().chain(still_queued);
        let mut waited_us: Vec<u64> = waits
            .filter(|(since, _)| *since >= warmup_us)
            .map(|(_, waited)| waited)
            .collect();
        waited_us.sort_unstable();
        let half_us = warmup_us + (end_us - warmup_us) / 2;
        let starved = self
            .waiting
            .iter()
            .filter(|waiting| (warmup_us..half_us).contains(&waiting.since_us));
        let quantile_s = |permille: usize| {
            let at = (waited_us.len() * permille).div_ceil(1000).saturating_sub(1);
            waited_us
                .get(at)
                .map_or(0.0, |us| (*us as f64 / 100_000.0).round() / 10.0)
        };
        let capacity = inventory.milli() as f64 * window_us as f64;
        ChurnReport {
            allocated: (self.used as f64 * 10_000.0 / capacity.max(1.0)).round() / 100.0,
            wait_p50_s: quantile_s(500),
            wait_p99_s: quantile_s(990),
            wait_max_s: quantile_s(1000),
            starved: starved.count() as u64,
            moved_per_1000: (self.migrations as f64 * 100_000.0 / self.arrivals.max(1) as f64).round() / 100.0,
            requests: waited_us.len() as u64,
            violations: self.violations,
        }
    }
}

fn milli(grant: &Grant) -> u64 {
    grant.devices.len() as u64 * u64::from(grant.milli)
}

/// Returns the earliest time at which a request fits on a node as its runs finish, if that is before `before_us`.
fn earliest_fit(node: &FreeCapacity, runs: &[Run], request: &Request, before_us: u64) -> Option<u64> {
    let mut free = node.clone();
    if fits(&free, request) {
        // It fits now but was blocked for another reason. It is retried when the next request finishes.
        return (before_us > 0).then_some(0);
    }
    let mut ends: Vec<&Run> = runs.iter().filter(|run| run.end_us < before_us).collect();
    ends.sort_unstable_by_key(|run| run.end_us);
    for run in ends {
        release(&mut free, &run.grant);
        if fits(&free, request) {
            return Some(run.end_us);
        }
    }
    None
}

released_names!(replay::churn);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replay::MixKnowledge;
    use crate::replay::policy::PolicyName;
    use crate::trace::NodeLine;

    fn simulate(nodes: usize, trace: &Trace, policy: PolicyName, load: u8) -> ChurnReport {
        let pool = pool(nodes);
        let placer = policy.make(&pool, trace, MixKnowledge::Online, 3);
        run(&pool, trace, placer, load, 3)
    }

    fn pool(nodes: usize) -> Inventory {
        let node = |number: usize| NodeLine {
            name: format!("n{number}"),
            model: 0,
            devices: 4,
            cpu_milli: 64_000,
            memory_mib: 64_000,
        };
        Inventory {
            nodes: (0..nodes).map(node).collect(),
            models: vec!["x".to_owned()],
        }
    }

    #[test]
    fn high_load_is_served_without_starvation() {
        let sizes = [(1, 1000), (1, 500), (4, 1000), (2, 1000), (1, 250)];
        let trace = Trace {
            requests: sizes
                .iter()
                .map(|(devices, milli)| Request::of(*devices, *milli, 1_000, 0))
                .collect(),
            lasts_s: vec![600, 60, 1_200, 30, 3_000],
        };
        for policy in [PolicyName::Waste, PolicyName::BestFit, PolicyName::Fgd] {
            let report = simulate(10, &trace, policy, 85);
            assert_eq!((report.violations, report.starved), (0, 0), "{policy:?}: {report:?}");
            assert!(
                report.allocated > 80.0 && report.allocated < 90.0,
                "{policy:?}: {report:?}"
            );
            assert!(report.wait_p50_s <= report.wait_p99_s && report.requests > 100);
        }
    }

    #[test]
    fn small_requests_do_not_starve_a_whole_node_request() {
        let mut requests = vec![Request::of(1, 1000, 1_000, 0); 30];
        requests.push(Request::of(4, 1000, 1_000, 0));
        let trace = Trace {
            lasts_s: vec![300; requests.len()],
            requests,
        };
        // At saturation, small requests would keep every node occupied if there were no reservation.
        let report = simulate(4, &trace, PolicyName::BestFit, 100);
        assert_eq!((report.violations, report.starved), (0, 0), "{report:?}");
    }
}
