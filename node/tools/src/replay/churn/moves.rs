//! Defragmentation: migrates running requests to make room for the head of the queue.
//!
//! As in the scheduler, a request migrates only if it has run for a minimum time, it fits elsewhere, and the wait saved
//! is several times the progress lost.

use std::cmp::Reverse;

use holdfast_scheduler::pack::{Grant, Request};

use super::{Churn, Run, milli, us};
use crate::replay::check::{fits, give_back};

/// Progress lost per migration.
const LOST_US: u64 = us(60);
/// Minimum run time before a request may migrate.
const RUN_US_MIN: u64 = us(600);
/// Maximum migrations for one queued request.
const MOVED_MAX: usize = 4;
/// Maximum nodes to try, cheapest first.
const TRIED_MAX: usize = 16;
/// Minimum ratio of wait saved to progress lost.
const WORTH: u64 = 4;
/// Minimum time between attempts.
const EVERY_US: u64 = us(1);

impl Churn<'_> {
    /// Migrates requests so that the head of the queue can start, if the gain justifies the cost.
    pub(super) fn make_room(&mut self) {
        let Some(kept) = self.kept.filter(|_| self.now_us >= self.moves_us) else {
            return;
        };
        let Some(first) = self
            .waiting
            .front()
            .copied()
            .filter(|first| first.number == kept.number)
        else {
            return;
        };
        self.moves_us = self.now_us + EVERY_US;
        let request = &self.trace.requests[first.row];
        let gain = kept.from_us.saturating_sub(self.now_us) / 1000 * request.total_milli();
        let mut nodes: Vec<(u64, u32)> = (0..)
            .zip(&self.runs)
            .filter_map(|(node, _)| Some((cost(&self.in_the_way(node, request)?), node)))
            .filter(|(cost, _)| cost.saturating_mul(WORTH) <= gain)
            .collect();
        nodes.sort_unstable();
        nodes.truncate(TRIED_MAX);
        if nodes.into_iter().any(|(_, node)| self.clear(node, request)) {
            self.kept = None;
            if self.begin(first) {
                self.waiting.pop_front();
            }
            self.keep();
        }
    }

    /// Selects eligible runs to migrate off `node`, smallest first, until `request` fits.
    fn in_the_way(&self, node: u32, request: &Request) -> Option<Vec<Run>> {
        let mut free = self.nodes[node as usize].clone();
        let settled = |run: &&Run| self.now_us >= run.began_us + RUN_US_MIN && run.end_us > self.now_us + LOST_US;
        let mut runs: Vec<&Run> = self.runs[node as usize].iter().filter(settled).collect();
        runs.sort_by_key(|run| Reverse((milli(&run.grant), run.end_us)));
        let mut moved: Vec<Run> = Vec::new();
        while !fits(&free, request) {
            let run = runs.pop().filter(|_| moved.len() < MOVED_MAX)?;
            give_back(&mut free, &run.grant);
            moved.push(run.clone());
        }
        (!moved.is_empty()).then_some(moved)
    }

    /// Migrates the runs that block `request` on `node`. Returns false, changing nothing, unless all fit elsewhere.
    fn clear(&mut self, node: u32, request: &Request) -> bool {
        let Some(moved) = self.in_the_way(node, request) else {
            return false;
        };
        let elsewhere = |to: u32| to != node;
        let trace = self.trace;
        let places = moved
            .iter()
            .map_while(|run| self.place.place(&trace.requests[run.row], &elsewhere));
        let places: Vec<Grant> = places.collect();
        if places.len() < moved.len() {
            places.iter().for_each(|grant| self.place.give_back(grant));
            return false;
        }
        for (run, grant) in moved.into_iter().zip(places) {
            let here = |other: &Run| other.grant == run.grant && other.end_us == run.end_us;
            if let Some(at) = self.runs[node as usize].iter().position(here) {
                self.end(node, at);
            }
            // Recomputing lost progress does not count as utilization.
            let again = u128::from(milli(&grant)) * u128::from(LOST_US);
            self.used = self.used.saturating_sub(again);
            self.run(run.row, run.end_us + LOST_US, grant);
            self.moved += 1;
        }
        true
    }
}

/// Returns the progress lost by migrating these runs, in milli-GPU milliseconds.
fn cost(moved: &[Run]) -> u64 {
    moved.iter().map(|run| milli(&run.grant) * (LOST_US / 1000)).sum()
}
