//! Starts runs without waiting for them.
//!
//! A run is [`ActualState::Silent`] (state unknown) until its launch has a result. It may already be executing, so it
//! is neither reported nor replaced.

use super::{
    ActualState, Assignments, Core, Deadlines, Entry, JournalError, Processes, RunKey, RunPermit, Step, assignment_of,
};

/// Maximum launches per reconciliation pass. They share one fsync of the journal.
pub(super) const LAUNCHES_PER_PASS: usize = 8;
/// Maximum concurrent launches, which compete for the CPU with each other and with the daemon.
pub(super) const LAUNCHES_MAX: usize = 16;
/// A slower launch is not CPU-bound, and no longer counts toward `LAUNCHES_MAX`.
pub(super) const SLOW_LAUNCH_MS: u64 = 500;

/// A launch in progress.
#[derive(Debug)]
pub(super) struct Launch {
    began_ms: u64,
    /// The fencing deadline and lease expiry in its spec.
    pub deadlines: (u64, Option<u64>),
}

impl<P: Processes> Core<P> {
    /// Begins no further launch. Returns whether any is still in progress.
    pub(crate) fn drain_launches(&mut self) -> bool {
        self.is_draining = true;
        !self.launching.is_empty()
    }

    /// Whether enough launches are in progress to keep the node busy for a moment.
    pub(crate) fn is_busy(&self, now_ms: u64) -> bool {
        self.recent_launches(now_ms) >= LAUNCHES_PER_PASS
    }

    /// How many launches this reconciliation pass may begin.
    pub(super) fn launch_slots(&self, now_ms: u64) -> usize {
        let free = LAUNCHES_MAX.saturating_sub(self.recent_launches(now_ms));
        if self.is_draining {
            0
        } else {
            free.min(LAUNCHES_PER_PASS)
        }
    }

    fn recent_launches(&self, now_ms: u64) -> usize {
        let is_recent = |launch: &&Launch| now_ms < launch.began_ms + SLOW_LAUNCH_MS;
        self.launching.values().filter(is_recent).count()
    }

    /// Begins up to `slots` of the launches among `steps`, and returns their number.
    pub(super) fn spawn(
        &mut self,
        steps: &[Step],
        slots: usize,
        permit: &RunPermit,
        assignments: &Assignments,
        now_ms: u64,
    ) -> Result<usize, JournalError> {
        let launchable = |step: &Step| {
            let &Step::Spawn(run) = step else { return None };
            let until = Deadlines {
                deadline_ms: permit.deadline_ms?,
                run_until_ms: permit.run_until_ms.get(&run.lease).copied(),
            };
            // Past either deadline the launch would fail and count against the node. The log ends an expired lease.
            let has_time = now_ms < until.deadline_ms && until.run_until_ms.is_none_or(|end_ms| now_ms < end_ms);
            has_time.then_some((run, assignment_of(assignments, run)?, until))
        };
        let batch: Vec<(RunKey, _, _)> = steps.iter().filter_map(launchable).take(slots).collect();
        // Journal the intent first, so that these attempts are never respawned after a crash.
        let entries: Vec<Entry> = batch.iter().map(|(run, ..)| Entry::Spawning(*run)).collect();
        self.journal.append(&entries)?;
        for (run, assignment, until) in batch {
            let deadlines = (until.deadline_ms, until.run_until_ms);
            let mut spec = self.config.spec(run, assignment, &self.run_dir(run), until);
            let devices = &assignment.work.allocation.devices;
            if let Some(gpus) = &self.gpus {
                gpus.name_devices(devices, &mut spec.env);
            }
            let has_driver = self.gpus.as_ref().is_some_and(|gpus| gpus.has_driver());
            self.selection.apply(devices, has_driver, &mut spec.env);
            self.selection.mark_renumbered(&mut spec.env);
            self.actual.insert(run, ActualState::Silent);
            self.sent_deadlines.insert(run, deadlines);
            self.launching.insert(
                run,
                Launch {
                    began_ms: now_ms,
                    deadlines,
                },
            );
            if let Some(observed) = self.processes.begin_launch(run, &spec) {
                self.take_changes(&[(run, observed)])?;
            }
        }
        Ok(entries.len())
    }
}
