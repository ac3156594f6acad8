//! Kills frozen workloads whose queued GPU kernels keep running.
//!
//! A freeze stops processes, but not the kernels that they have queued. If those do not drain in time, the workload is
//! killed, so that it no longer computes here when the lease may start elsewhere. This needs no valid node lease,
//! because it only affects workloads that are already fenced.
//!
//! A lease with a failover wait is spared for that long, because NCCL kernels spin until their peer responds. They are
//! killed after the wait, [`RECONNECT_MS`] and the next full sample. A drain or a failed rank ends the wait early
//! without this node knowing, so they may outlast a failover by all of that time. That is safe: they can access only
//! their own attempt's memory, its frozen processes cannot write anything, and its checkpoints and outputs are fenced.
//!
//! Fractional GPUs are exempt, because utilization is sampled per GPU and cannot be attributed to one workload.

use std::collections::BTreeSet;

use holdfast_device::telemetry::SAMPLE_PERIOD_MS;
use holdfast_proto::id::{DeviceId, LeaseId};

use super::{ActualState, Assignments, Core, JournalError, Processes, RunRequest, assignment_of};

/// Time for queued kernels to drain.
const DRAIN_MS: u64 = 1_000;
/// Time for a node that returns at the end of a failover wait to catch up and thaw.
const RECONNECT_MS: u64 = 5_000;

impl<P: Processes> Core<P> {
    /// Kills frozen workloads whose GPUs are still busy after the drain period, and returns a warning for each.
    /// `computed_ms` returns the time of a GPU's latest sample if that sample shows a running kernel.
    pub fn kill_undrained(
        &mut self,
        now_ms: u64,
        assignments: &Assignments,
        computed_ms: impl Fn(DeviceId) -> Option<u64>,
    ) -> Result<Vec<String>, JournalError> {
        self.kill_undrained_after(now_ms, assignments, computed_ms, |_| 0)
    }

    /// As [`Self::kill_undrained`], given each lease's failover wait.
    pub(crate) fn kill_undrained_after(
        &mut self,
        now_ms: u64,
        assignments: &Assignments,
        computed_ms: impl Fn(DeviceId) -> Option<u64>,
        wait_ms: impl Fn(LeaseId) -> u64,
    ) -> Result<Vec<String>, JournalError> {
        self.poll_for_freezes(now_ms, assignments, &computed_ms)?;
        let frozen = |actual: &ActualState| {
            matches!(
                actual,
                ActualState::Running {
                    frozen: true,
                    ending: false,
                    ..
                }
            )
        };
        let actual = &self.actual;
        self.frozen_since.retain(|run, _| actual.get(run).is_some_and(frozen));
        for (run, _) in actual.iter().filter(|(_, actual)| frozen(actual)) {
            // `now_ms` was read before the freeze was observed, perhaps long before if the daemon stalled. So store
            // `u64::MAX` now, and let the next call's `now_ms` replace it.
            let since = self.frozen_since.entry(*run);
            since
                .and_modify(|since_ms| *since_ms = now_ms.min(*since_ms))
                .or_insert(u64::MAX);
        }
        let mut warnings = Vec::new();
        for (run, since_ms) in self.frozen_since.clone() {
            // Skip ranks with a fractional GPU (`work.part`).
            let Some(assignment) = assignment_of(assignments, run).filter(|assignment| assignment.work.part.is_none())
            else {
                continue;
            };
            let drain_ms = match wait_ms(run.lease) {
                0 => DRAIN_MS,
                wait_ms => wait_ms + RECONNECT_MS,
            };
            // The whole sample period must fall after the drain period.
            let drained_ms = since_ms.saturating_add(drain_ms + SAMPLE_PERIOD_MS);
            let mut devices = assignment.work.allocation.devices.iter();
            if let Some(device) = devices.find(|device| computed_ms(**device).is_some_and(|at_ms| at_ms >= drained_ms))
            {
                warnings.push(format!(
                    "{device} is still running kernels of frozen workload {run}; killing the workload"
                ));
                // `order` sends a request to the run's supervisor.
                let observed = self.processes.order(run, RunRequest::Kill);
                self.observe(run, &observed)?;
            }
        }
        Ok(warnings)
    }

    /// Queries the supervisors of overdue workloads whose GPUs are busy. A supervisor reports a freeze only in response
    /// to a request, and a node without renewals sends none.
    fn poll_for_freezes(
        &mut self,
        now_ms: u64,
        assignments: &Assignments,
        computed_ms: impl Fn(DeviceId) -> Option<u64>,
    ) -> Result<(), JournalError> {
        let overdue = self.actual.iter().filter(|(run, actual)| {
            matches!(
                actual,
                ActualState::Running {
                    frozen: false,
                    ending: false,
                    ..
                }
            ) && self
                .sent_deadlines
                .get(run)
                .is_none_or(|(deadline_ms, _)| *deadline_ms <= now_ms)
        });
        for run in overdue.map(|(run, _)| *run).collect::<Vec<_>>() {
            let mut devices = assignment_of(assignments, run)
                .into_iter()
                .flat_map(|assignment| &assignment.work.allocation.devices);
            if devices.any(|device| computed_ms(*device).is_some()) {
                // `Bound` can only shorten the deadline, so this request just fetches the status.
                let observed = self.processes.order(
                    run,
                    RunRequest::Bound {
                        until_boot_ms: u64::MAX,
                    },
                );
                self.observe(run, &observed)?;
            }
        }
        Ok(())
    }

    /// The devices of workloads that are running and not frozen.
    pub fn busy_devices(&self, assignments: &Assignments) -> BTreeSet<DeviceId> {
        let executes = |actual: &ActualState| matches!(actual, ActualState::Running { frozen: false, .. });
        let runs = self.actual.iter().filter(|(_, actual)| executes(actual));
        runs.filter_map(|(run, _)| assignment_of(assignments, *run))
            .flat_map(|assignment| assignment.work.allocation.devices.iter().copied())
            .collect()
    }
}

released_names!(core::queued);
