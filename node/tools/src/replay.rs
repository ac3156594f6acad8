//! Replay: recorded requests, one after the other, against the nodes of a file, by the packer that the scheduler uses.
//!
//! For operators who plan capacity, and for the benchmark: `holdfast replay` calls it. Requests arrive in the order of the
//! file until 130 % of the milli of all devices have arrived; nothing departs and nothing waits. The one rule: what a
//! policy did is believed only when [`check`] has gone over it again: capacity, models, no device granted twice, and
//! nothing refused that would have fitted.
//!
//! Results are in `docs/benchmarks.md`.

pub mod arrival;
pub mod check;
pub mod churn;
pub mod drawing;
pub mod gangs;
pub mod policy;
pub mod through;

use holdfast_base::env::OsClock;
use holdfast_scheduler::pack::Grant;
use serde::Serialize;

use self::policy::PolicyName;
use crate::trace::{Inventory, Trace};

/// Whether the policy knows the mix beforehand.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum MixKnowledge {
    /// Learn the mix from requests as they arrive.
    Online,
    /// Use the mix of the whole trace.
    Known,
}

/// What came of one run.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Outcome {
    /// Allocated, in per cent of all devices' milli, when the last request had come with which at most 100 % had arrived.
    pub allocated_at_100: f64,
    /// The same for 130 %.
    pub allocated_at_130: f64,
    /// Requests that fitted nowhere.
    pub unplaced: u64,
    /// What the checker found.
    pub violations: u64,
    /// Requests decided in a second.
    pub decisions_per_s: f64,
    /// Requests decided.
    #[serde(skip)]
    pub decisions: u64,
    /// The first violations, in words.
    #[serde(skip)]
    pub found: Vec<String>,
    /// Allocation over load, both in hundredths of a per cent.
    #[serde(skip)]
    pub curve: Vec<(u32, u32)>,
}

/// Load at which the run ends, in per cent.
const LOAD_MAX_PERCENT: u64 = 130;

/// Requests after which a run tells how far it has come.
const TOLD_EVERY: usize = 256;

/// Runs the requests of `order` through one policy. `tell` is told how many are done, of all.
#[must_use]
pub fn run(
    inventory: &Inventory,
    trace: &Trace,
    order: &[u32],
    policy: PolicyName,
    mix: MixKnowledge,
    seed: u64,
    tell: &mut dyn FnMut(usize, usize),
) -> Outcome {
    let mut place = policy.make(inventory, trace, mix, seed);
    let order = arriving(inventory, trace, order);
    let began_us = OsClock.boot_us();
    let grant = |(done, at): (usize, &u32)| {
        if done.is_multiple_of(TOLD_EVERY) {
            tell(done, order.len());
        }
        let request = &trace.requests[*at as usize];
        place.come(request);
        place.place(request, &|_| true)
    };
    let grants: Vec<Option<Grant>> = order.iter().enumerate().map(grant).collect();
    let took_us = OsClock.boot_us().saturating_sub(began_us).max(1);
    tell(order.len(), order.len());
    measure(inventory, trace, order, &grants, took_us)
}

/// The milli that have arrived at the end of a run.
fn end(inventory: &Inventory) -> u64 {
    inventory.milli() * LOAD_MAX_PERCENT / 100
}

/// The requests up to the one with which the load is at its end, or over it.
fn arriving<'a>(inventory: &Inventory, trace: &Trace, order: &'a [u32]) -> &'a [u32] {
    let mut arrived = 0_u64;
    let until = order.iter().take_while(|at| {
        let goes_on = arrived < end(inventory);
        arrived = arrived.saturating_add(trace.requests[**at as usize].total_milli());
        goes_on
    });
    &order[..until.count()]
}

fn measure(inventory: &Inventory, trace: &Trace, order: &[u32], grants: &[Option<Grant>], took_us: u64) -> Outcome {
    let all = inventory.milli().max(1);
    let hundredths = |milli: u64| u32::try_from(milli.saturating_mul(10_000) / all).unwrap_or(u32::MAX);
    let (mut arrived, mut allocated, mut at_100, mut at_130) = (0_u64, 0_u64, 0_u64, 0_u64);
    let mut curve = Vec::with_capacity(order.len());
    for (at, grant) in order.iter().zip(grants) {
        let milli = trace.requests[*at as usize].total_milli();
        arrived = arrived.saturating_add(milli);
        allocated += if grant.is_some() { milli } else { 0 };
        if arrived <= all {
            at_100 = allocated;
        }
        if arrived <= end(inventory) {
            at_130 = allocated;
        }
        curve.push((hundredths(arrived), hundredths(allocated)));
    }
    let percent = |milli: u64| (milli as f64 * 1_000_000.0 / all as f64).round() / 10_000.0;
    let found = check::check(inventory, trace, order, grants);
    Outcome {
        allocated_at_100: percent(at_100),
        allocated_at_130: percent(at_130),
        unplaced: grants.iter().filter(|grant| grant.is_none()).count() as u64,
        violations: found.len() as u64,
        decisions_per_s: (order.len() as f64 * 1_000_000.0 / took_us as f64).round(),
        decisions: order.len() as u64,
        found: found.into_iter().take(10).collect(),
        curve,
    }
}

#[cfg(test)]
mod tests;
