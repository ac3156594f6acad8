//! Delays a checkpoint plan while a job replaces its oldest step with a new one.
//!
//! A deletion is visible at once, but the new step must settle first. A plan made in between would contain neither
//! step.

use std::collections::{BTreeMap, BTreeSet};

use super::GroupStatus;
use super::group::Key;
use super::problem::Problem;
use crate::scan::SETTLED_MS;

/// Stop waiting after `PLANS_MAX` plans and `WAIT_MS`: a job that is still rotating by then saves continuously.
const PLANS_MAX: u32 = 5;
const WAIT_MS: u64 = SETTLED_MS + 1_000;

#[derive(Default)]
pub(super) struct Rotation {
    /// The series in which the job has deleted files of a step.
    series: BTreeSet<String>,
    /// The number of plans made during this rotation, and the time of the first.
    delayed: Option<(u32, u64)>,
}

impl Rotation {
    /// Detects deletions by comparing each group's file count in two successive scans.
    pub(super) fn learn(&mut self, before: &BTreeMap<Key, (usize, u64)>, now: &BTreeMap<Key, (usize, u64)>) {
        for (key, (files, _)) in before {
            if key.step.is_some() && now.get(key).map_or(0, |(left, _)| *left) < *files {
                self.series.insert(key.series.clone());
            }
        }
    }

    /// Whether this scan's plan must wait.
    pub(super) fn holds(&mut self, all: &[GroupStatus<'_>], has_plan: bool, now_ms: u64) -> bool {
        let is_rotating = |step: &GroupStatus<'_>| {
            let is_changing = match step.problem {
                Some(Problem::Shrinking) => true,
                Some(Problem::Unsettled(_)) => !step.superseded,
                Some(Problem::Other(_)) | None => false,
            };
            self.series.contains(&step.key.series) && is_changing
        };
        if !all.iter().any(is_rotating) {
            self.delayed = None;
        } else if has_plan {
            let (plans, since_ms) = self.delayed.get_or_insert((0, now_ms));
            *plans = plans.saturating_add(1);
            return *plans <= PLANS_MAX || now_ms < *since_ms + WAIT_MS;
        }
        false
    }
}
