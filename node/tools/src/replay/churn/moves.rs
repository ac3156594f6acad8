//! Moves: running requests that go on elsewhere, so that the first in the queue has a place.
//!
//! The churn asks here when the first one has to wait although others could make room. The one rule: as in the scheduler, a
//! request is moved only when it has run for a while, has a place to go to, and the wait that is saved is worth several
//! times the work that is lost.

use std::cmp::Reverse;

use holdfast_scheduler::pack::{Grant, Request};

use super::{Churn, Run, milli, us};
use crate::replay::check::{fits, give_back};

/// Work that is done again after a move.
const LOST_US: u64 = us(60);
/// Time that a request has run at least before it is moved.
const RUN_US_MIN: u64 = us(600);
/// Requests that are moved for one at most.
const MOVED_MAX: usize = 4;
/// Nodes that are tried at most, those that cost least first.
const TRIED_MAX: usize = 16;
/// The wait that is saved has to be so many times the work that is lost.
const WORTH: u64 = 4;
/// Room is looked for at most this often.
const EVERY_US: u64 = us(1);

impl Churn<'_> {
    /// Moves others so that the first in the queue begins, if that is worth it.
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

    /// The fewest settled runs of a node without which a request fits there, the small ones first.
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

    /// Moves what is in the way of a request on a node; false, and nothing has changed, if some of it has no place to go to.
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
            // What is done again is no use of the devices.
            let again = u128::from(milli(&grant)) * u128::from(LOST_US);
            self.used = self.used.saturating_sub(again);
            self.run(run.row, run.end_us + LOST_US, grant);
            self.moved += 1;
        }
        true
    }
}

/// Work that is lost when these are moved: milli of devices times milliseconds.
fn cost(moved: &[Run]) -> u64 {
    moved.iter().map(|run| milli(&run.grant) * (LOST_US / 1000)).sum()
}
