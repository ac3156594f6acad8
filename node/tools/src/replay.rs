//! Replays recorded requests against a node list with the scheduler's packer, for capacity planning and benchmarks.
//!
//! Requests arrive in order until demand reaches 130 % of GPU capacity. None departs or queues. [`check`] independently
//! verifies each run: capacity, GPU models, no double allocation, and no rejection of a request that fits.
//!
//! Results are in `docs/benchmarks.md`.

pub mod arrival;
pub mod chart;
pub mod check;
pub mod churn;
pub mod gangs;
pub mod policy;
#[doc(hidden)]
pub mod sharing;
pub mod through_cluster;

use holdfast_base::env::OsClock;
use holdfast_scheduler::pack::Grant;
use serde::Serialize;

use self::policy::PolicyName;
use crate::trace::{Inventory, Trace};

/// Whether the policy knows the request mix in advance.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum MixKnowledge {
    /// Learn the mix from requests as they arrive.
    Online,
    /// Use the mix of the whole trace.
    Known,
}

/// The results of one replay.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Outcome {
    /// Percentage of GPU capacity allocated after the last arrival that kept demand within 100 %.
    pub allocated_at_100: f64,
    /// The same for 130 %.
    pub allocated_at_130: f64,
    /// Requests that fit on no node.
    pub unplaced: u64,
    /// Violations found by the checker.
    pub violations: u64,
    /// Placement decisions per second.
    pub decisions_per_s: f64,
    /// Total placement decisions.
    #[serde(skip)]
    pub decisions: u64,
    /// Descriptions of the first ten violations.
    #[serde(skip)]
    pub found: Vec<String>,
    /// (Load, allocation) after each arrival, in hundredths of a percent.
    #[serde(skip)]
    pub curve: Vec<(u32, u32)>,
}

/// The load at which a replay ends.
const LOAD_MAX_PERCENT: u64 = 130;

/// Requests between progress callbacks.
const PROGRESS_INTERVAL: usize = 256;

/// Replays the rows in `order` with one policy. The callback receives progress as (done, total).
#[must_use]
pub fn run(
    inventory: &Inventory,
    trace: &Trace,
    order: &[u32],
    policy: PolicyName,
    mix: MixKnowledge,
    seed: u64,
    progress: &mut dyn FnMut(usize, usize),
) -> Outcome {
    let mut placer = policy.make(inventory, trace, mix, seed);
    let order = arriving(inventory, trace, order);
    let start_us = OsClock.boot_us();
    let grant = |(done, row): (usize, &u32)| {
        if done.is_multiple_of(PROGRESS_INTERVAL) {
            progress(done, order.len());
        }
        let request = &trace.requests[*row as usize];
        placer.come(request);
        placer.place(request, &|_| true)
    };
    let grants: Vec<Option<Grant>> = order.iter().enumerate().map(grant).collect();
    let elapsed_us = OsClock.boot_us().saturating_sub(start_us).max(1);
    progress(order.len(), order.len());
    measure(inventory, trace, order, &grants, elapsed_us)
}

/// The demand, in milli-GPUs, at which a replay ends.
fn demand_limit(inventory: &Inventory) -> u64 {
    inventory.milli() * LOAD_MAX_PERCENT / 100
}

/// Truncates `order` after the request that reaches the demand limit.
fn arriving<'a>(inventory: &Inventory, trace: &Trace, order: &'a [u32]) -> &'a [u32] {
    let mut arrived = 0_u64;
    let until = order.iter().take_while(|row| {
        let below_limit = arrived < demand_limit(inventory);
        arrived = arrived.saturating_add(trace.requests[**row as usize].total_milli());
        below_limit
    });
    &order[..until.count()]
}

fn measure(inventory: &Inventory, trace: &Trace, order: &[u32], grants: &[Option<Grant>], elapsed_us: u64) -> Outcome {
    let capacity = inventory.milli().max(1);
    let hundredths = |milli: u64| u32::try_from(milli.saturating_mul(10_000) / capacity).unwrap_or(u32::MAX);
    let (mut arrived, mut allocated, mut at_100, mut at_130) = (0_u64, 0_u64, 0_u64, 0_u64);
    let mut curve = Vec::with_capacity(order.len());
    for (row, grant) in order.iter().zip(grants) {
        let milli = trace.requests[*row as usize].total_milli();
        arrived = arrived.saturating_add(milli);
        allocated += if grant.is_some() { milli } else { 0 };
        if arrived <= capacity {
            at_100 = allocated;
        }
        if arrived <= demand_limit(inventory) {
            at_130 = allocated;
        }
        curve.push((hundredths(arrived), hundredths(allocated)));
    }
    let percent = |milli: u64| (milli as f64 * 1_000_000.0 / capacity as f64).round() / 10_000.0;
    let violations = check::check(inventory, trace, order, grants);
    Outcome {
        allocated_at_100: percent(at_100),
        allocated_at_130: percent(at_130),
        unplaced: grants.iter().filter(|grant| grant.is_none()).count() as u64,
        violations: violations.len() as u64,
        decisions_per_s: (order.len() as f64 * 1_000_000.0 / elapsed_us as f64).round(),
        decisions: order.len() as u64,
        found: violations.into_iter().take(10).collect(),
        curve,
    }
}

released_names!(replay);

#[cfg(test)]
mod tests;
