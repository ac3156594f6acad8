//! Defragmentation: migrates running requests to make room for the head of the queue.
//!
//! As in the scheduler, a request migrates only if it has run for a minimum time, it fits elsewhere, and the wait saved
//! is several times the progress lost.

use std::cmp::Reverse;

use holdfast_scheduler::pack::{Grant, Request};

use super::{Churn, Run, milli, us};
use crate::replay::check::{fits, release};

/// Progress lost per migration.
const LOST_PROGRESS_US: u64 = us(60);
/// Minimum run time before a request may migrate.
const RUN_US_MIN: u64 = us(600);
/// Maximum migrations for one queued request.
const VICTIMS_MAX: usize = 4;
/// Maximum nodes to try, cheapest first.
const CANDIDATES_MAX: usize = 16;
/// Minimum ratio of wait saved to progress lost.
const GAIN_RATIO_MIN: u64 = 4;
/// Minimum time between attempts.
const INTERVAL_US: u64 = us(1);

impl Churn<'_> {
    /// Migrates requests so that the head of the queue can start, if the gain justifies the cost.
    pub(super) fn migrate_for_queue_head(&mut self) {
        let Some(reservation) = self.reservation.filter(|_| self.now_us >= self.next_migration_us) else {
            return;
        };
        let Some(head) = self
            .waiting
            .front()
            .copied()
            .filter(|head| head.number == reservation.number)
        else {
            return;
        };
        self.next_migration_us = self.now_us + INTERVAL_US;
        let request = &self.trace.requests[head.row];
        let gain = reservation.from_us.saturating_sub(self.now_us) / 1000 * request.total_milli();
        let mut nodes: Vec<(u64, u32)> = (0..)
            .zip(&self.runs)
            .filter_map(|(node, _)| Some((cost(&self.select_victims(node, request)?), node)))
            .filter(|(cost, _)| cost.saturating_mul(GAIN_RATIO_MIN) <= gain)
            .collect();
        nodes.sort_unstable();
        nodes.truncate(CANDIDATES_MAX);
        if nodes.into_iter().any(|(_, node)| self.vacate(node, request)) {
            self.reservation = None;
            if self.try_start(head) {
                self.waiting.pop_front();
            }
            self.reserve();
        }
    }

    /// Selects eligible runs to migrate off `node`, smallest first, until `request` fits.
    fn select_victims(&self, node: u32, request: &Request) -> Option<Vec<Run>> {
        let mut free = self.nodes[node as usize].clone();
        let eligible =
            |run: &&Run| self.now_us >= run.began_us + RUN_US_MIN && run.end_us > self.now_us + LOST_PROGRESS_US;
        let mut runs: Vec<&Run> = self.runs[node as usize].iter().filter(eligible).collect();
        runs.sort_by_key(|run| Reverse((milli(&run.grant), run.end_us)));
        let mut victims: Vec<Run> = Vec::new();
        while !fits(&free, request) {
            let run = runs.pop().filter(|_| victims.len() < VICTIMS_MAX)?;
            release(&mut free, &run.grant);
            victims.push(run.clone());
        }
        (!victims.is_empty()).then_some(victims)
    }

    /// Migrates the runs that block `request` on `node`. Returns false, changing nothing, unless all fit elsewhere.
    fn vacate(&mut self, node: u32, request: &Request) -> bool {
        let Some(victims) = self.select_victims(node, request) else {
            return false;
        };
        let elsewhere = |to: u32| to != node;
        let trace = self.trace;
        let destinations = victims
            .iter()
            .map_while(|run| self.placer.place(&trace.requests[run.row], &elsewhere));
        let destinations: Vec<Grant> = destinations.collect();
        if destinations.len() < victims.len() {
            destinations.iter().for_each(|grant| self.placer.give_back(grant));
            return false;
        }
        for (run, grant) in victims.into_iter().zip(destinations) {
            let is_victim = |other: &Run| other.grant == run.grant && other.end_us == run.end_us;
            if let Some(at) = self.runs[node as usize].iter().position(is_victim) {
                self.end(node, at);
            }
            // Recomputing lost progress does not count as utilization.
            let recomputed = u128::from(milli(&grant)) * u128::from(LOST_PROGRESS_US);
            self.used = self.used.saturating_sub(recomputed);
            self.run(run.row, run.end_us + LOST_PROGRESS_US, grant);
            self.migrations += 1;
        }
        true
    }
}

/// Returns the progress lost by migrating these runs, in milli-GPU milliseconds.
fn cost(victims: &[Run]) -> u64 {
    victims
        .iter()
        .map(|run| milli(&run.grant) * (LOST_PROGRESS_US / 1000))
        .sum()
}
