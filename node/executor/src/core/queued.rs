//! Kernels that run on after their work was frozen.
//!
//! A freeze holds processes; what they had queued on a card goes on. It is given a moment to drain, then the work is killed, and its
//! kernels with it: by the time that the lease may run elsewhere, nothing of it computes here. The rule: this needs no renewal, because
//! it only ends what the deadline has stopped.
//!
//! A lease with a failover wait is spared for that long, because NCCL kernels spin until their peer responds. They are killed after
//! the wait, [`RECONNECT_MS`] and the next full reading. A drain or a failed rank ends the wait early, unknown to this node, so they
//! may outlast a failover by all of that time.
//! That is safe: they reach only the memory of their own attempt, whose frozen processes can save
//! nothing, and whose checkpoints and outputs are fenced.
//!
//! Not here: work with a part of a card. Readings are the card's, so its kernels cannot be told from those of others.

use std::collections::BTreeSet;

use holdfast_device::telemetry::SAMPLE_PERIOD_MS;
use holdfast_proto::id::{DeviceId, LeaseId};

use super::{Actual, Core, Duties, JournalError, Order, Processes, duty_of};

/// Time for queued kernels to drain.
const DRAIN_MS: u64 = 1_000;
/// Time for a node that returns at the end of a failover wait to catch up and thaw.
const RECONNECT_MS: u64 = 5_000;

impl<P: Processes> Core<P> {
    /// Kills frozen work whose cards are still computing when they should have drained, and says so. `computed_ms` is when a card's
    /// newest reading was taken, if a kernel ran in the period that it covers.
    pub fn end_queued(
        &mut self,
        now_ms: u64,
        duties: &Duties,
        computed_ms: impl Fn(DeviceId) -> Option<u64>,
    ) -> Result<Vec<String>, JournalError> {
        self.end_queued_after(now_ms, duties, computed_ms, |_| 0)
    }

    /// As [`Self::end_queued`], given each lease's failover wait.
    pub(crate) fn end_queued_after(
        &mut self,
        now_ms: u64,
        duties: &Duties,
        computed_ms: impl Fn(DeviceId) -> Option<u64>,
        wait_ms: impl Fn(LeaseId) -> u64,
    ) -> Result<Vec<String>, JournalError> {
        self.notice_freezes(now_ms, duties, &computed_ms)?;
        let frozen = |actual: &Actual| {
            matches!(
                actual,
                Actual::Running {
                    frozen: true,
                    ending: false,
                    ..
                }
            )
        };
        let actual = &self.actual;
        self.frozen_since.retain(|run, _| actual.get(run).is_some_and(frozen));
        for (run, _) in actual.iter().filter(|(_, actual)| frozen(actual)) {
            // `now_ms` was read before the freeze was observed, perhaps long before if the daemon stalled. The next one is later.
            let since = self.frozen_since.entry(*run);
            since
                .and_modify(|since_ms| *since_ms = now_ms.min(*since_ms))
                .or_insert(u64::MAX);
        }
        let mut notes = Vec::new();
        for (run, since_ms) in self.frozen_since.clone() {
            let Some(duty) = duty_of(duties, run).filter(|duty| duty.work.part.is_none()) else {
                continue;
            };
            let spared_ms = match wait_ms(run.lease) {
                0 => DRAIN_MS,
                wait_ms => wait_ms + RECONNECT_MS,
            };
            // The reading must cover no moment before the time to drain was over.
            let drained_ms = since_ms.saturating_add(spared_ms + SAMPLE_PERIOD_MS);
            let mut devices = duty.work.allocation.devices.iter();
            if let Some(device) = devices.find(|device| computed_ms(**device).is_some_and(|at_ms| at_ms >= drained_ms))
            {
                notes.push(format!(
                    "{device} went on computing for frozen work {run}, which is killed"
                ));
                let observed = self.processes.order(run, Order::Kill);
                self.observe(run, &observed)?;
            }
        }
        Ok(notes)
    }

    /// Queries the supervisors of overdue workloads whose GPUs are busy. A supervisor reports a freeze only in response to
    /// an order, and a node without renewals sends none.
    fn notice_freezes(
        &mut self,
        now_ms: u64,
        duties: &Duties,
        computed_ms: impl Fn(DeviceId) -> Option<u64>,
    ) -> Result<(), JournalError> {
        let overdue = self.actual.iter().filter(|(run, actual)| {
            matches!(
                actual,
                Actual::Running {
                    frozen: false,
                    ending: false,
                    ..
                }
            ) && self.told.get(run).is_none_or(|(deadline_ms, _)| *deadline_ms <= now_ms)
        });
        for run in overdue.map(|(run, _)| *run).collect::<Vec<_>>() {
            let mut devices = duty_of(duties, run)
                .into_iter()
                .flat_map(|duty| &duty.work.allocation.devices);
            if devices.any(|device| computed_ms(*device).is_some()) {
                // A bound can only shorten the deadline, so this one changes nothing.
                let observed = self.processes.order(
                    run,
                    Order::Bound {
                        until_boot_ms: u64::MAX,
                    },
                );
                self.observe(run, &observed)?;
            }
        }
        Ok(())
    }

    /// The devices for which work executes here now.
    pub fn at_work(&self, duties: &Duties) -> BTreeSet<DeviceId> {
        let executes = |actual: &Actual| matches!(actual, Actual::Running { frozen: false, .. });
        let runs = self.actual.iter().filter(|(_, actual)| executes(actual));
        runs.filter_map(|(run, _)| duty_of(duties, *run))
            .flat_map(|duty| duty.work.allocation.devices.iter().copied())
            .collect()
    }
}
