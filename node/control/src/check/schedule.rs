//! Decides which checks are due, what to report, and when GPUs may be scheduled. It does no I/O.
//!
//! `cluster.level` is the cluster version, and `applied.stamp` is the cluster time of the last applied entry.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use holdfast_proto::check::CheckOutcome::{self, Failed, Inconclusive, Pending, Running, Skipped};
use holdfast_proto::check::{CheckResult, KERNEL};
use holdfast_proto::device::{DeviceKind, Grade};
use holdfast_proto::fleet::StepPhase;
use holdfast_proto::id::{DeviceId, LeaseId, Name, NodeId};
use holdfast_proto::lease::EndReason;
use holdfast_proto::time::Timestamp;
use holdfast_proto::version;
use holdfast_storage::machine::State;

use super::config::{Check, Trigger};
use super::process::Verdict;

/// How long the inventory waits for a kernel check. After that, the GPU is listed as suspect until the check ends.
const INVENTORY_WAIT: Duration = Duration::from_secs(4);
/// A command waits this long after a lease, so that it does not delay the next one in the queue.
const IDLE_MIN: Duration = Duration::from_secs(3);
/// A failed kernel check is retried with a backoff between these two.
const BACKOFF_MIN: Duration = Duration::from_secs(1);
const BACKOFF_MAX: Duration = Duration::from_secs(60);
const INCONCLUSIVE_RETRY: Duration = Duration::from_secs(3_600);

/// The node at one moment.
pub(super) struct Snapshot<'a> {
    pub(super) state: &'a State,
    /// The boot clock.
    pub(super) now: Duration,
    /// The GPUs that the driver lists.
    pub(super) listed: Vec<DeviceId>,
    /// Those with a driver problem or a foreign process.
    pub(super) unusable: Vec<DeviceId>,
}

/// A check's last run on one GPU, since the daemon started.
struct LastRun {
    ended: Duration,
    /// Set if it failed.
    backoff: Option<Duration>,
}

type Key = (Name, DeviceId);

#[derive(Default)]
pub(super) struct Schedule {
    node: NodeId,
    checks: Vec<Check>,
    /// Results that are not in the log yet.
    pub(super) unreported: BTreeMap<Key, CheckResult>,
    running: BTreeSet<Key>,
    last_runs: BTreeMap<Key, LastRun>,
    idle_since: BTreeMap<DeviceId, Duration>,
    /// The latest occurrence of each trigger.
    triggers: BTreeMap<(Trigger, DeviceId), Timestamp>,
    /// The leases on each GPU at the previous snapshot: a lease that stalls may leave its GPUs before the next.
    holders: Vec<(LeaseId, DeviceId)>,
    /// When the node was last seen drained, which makes its GPUs suspect without a fault.
    drained_at: Timestamp,
}

fn is_held(state: &State, device: DeviceId) -> bool {
    state.devices.get(&device).is_some_and(|slot| state.is_held(slot))
}

fn is_drained(state: &State, node: NodeId) -> bool {
    state.drains.get(&node).is_some_and(|drain| drain.drained.is_some())
}

/// Whether a check must not start on a GPU, or must be preempted if it is running.
pub(super) fn must_yield(state: &State, node: NodeId, check: &Check, device: DeviceId) -> bool {
    let needs_kernel = |result: &CheckResult| result.is_kernel() && matches!(result.outcome, Pending | Failed);
    let blocks_commands = || state.drains.contains_key(&node) || state.checks_of(device).any(needs_kernel);
    is_held(state, device) || is_drained(state, node) || (!check.is_kernel() && blocks_commands())
}

/// Whether CUDA has worked on this node, so that a missing libcuda is a fault.
pub(super) fn had_cuda(state: &State, node: NodeId) -> bool {
    state
        .checks_on(node)
        .iter()
        .any(|result| result.is_kernel() && result.passed.is_some())
}

impl Schedule {
    pub(super) fn new(node: NodeId, checks: Vec<Check>) -> Self {
        Self {
            node,
            checks,
            ..Self::default()
        }
    }

    fn kernel(&self) -> Option<&Check> {
        self.checks.first().filter(|check| check.is_kernel())
    }

    fn stored<'a>(&self, state: &'a State, key: &Key) -> Option<&'a CheckResult> {
        state
            .checks_on(self.node)
            .iter()
            .find(|result| result.device == key.1 && result.check == key.0)
    }

    fn outcome(&self, state: &State, key: &Key) -> Option<CheckOutcome> {
        Some(self.unreported.get(key).or_else(|| self.stored(state, key))?.outcome)
    }

    fn report(&mut self, state: &State, result: CheckResult) {
        let key = (result.check.clone(), result.device);
        let should_report = match self.stored(state, &key) {
            // Retries must not fill the log.
            Some(old) => {
                old.outcome != Failed
                    || (old.outcome, old.revision, &old.detail) != (result.outcome, result.revision, &result.detail)
            }
            None => result.outcome != Skipped,
        };
        self.unreported.remove(&key);
        self.unreported.extend(should_report.then_some((key, result)));
    }

    /// Records the end of a run, which has no verdict if it was preempted.
    pub(super) fn finish(
        &mut self,
        snapshot: &Snapshot<'_>,
        check: &Check,
        devices: &[DeviceId],
        verdict: Option<Verdict>,
    ) {
        self.running.retain(|(_, device)| !devices.contains(device));
        let Some(Verdict { outcome, detail, .. }) = verdict else {
            return;
        };
        let state = snapshot.state;
        let is_faulty = |device: &DeviceId| {
            state
                .devices
                .get(device)
                .is_some_and(|slot| state.passive_grade(slot) != Grade::Healthy)
                || state.checks_of(*device).any(|result| result.outcome == Failed)
        };
        for device in devices {
            // A missing libcuda is a failure once CUDA has worked. A multi-GPU failure is not attributed to a healthy
            // GPU if another one is known to be faulty.
            let (outcome, detail) = match outcome {
                Skipped if had_cuda(state, self.node) => (Failed, detail.clone()),
                Failed if !is_faulty(device) && devices.iter().any(is_faulty) => {
                    (Inconclusive, format!("another GPU of the node is faulty; {detail}"))
                }
                outcome => (outcome, detail.clone()),
            };
            let key = (check.name.clone(), *device);
            let previous = self.last_runs.get(&key).and_then(|run| run.backoff).unwrap_or_default();
            let backoff = (outcome == Failed).then(|| (previous * 2).clamp(BACKOFF_MIN, BACKOFF_MAX));
            self.last_runs.insert(
                key,
                LastRun {
                    ended: snapshot.now,
                    backoff,
                },
            );
            let mut result = CheckResult::new(check.name.clone(), check.revision(), *device, outcome, &detail);
            result.whole_node = !check.per_gpu;
            self.report(state, result);
        }
    }

    pub(super) fn observe(&mut self, snapshot: &Snapshot<'_>) {
        let idle = snapshot
            .listed
            .iter()
            .filter(|device| !is_held(snapshot.state, **device));
        self.idle_since = idle
            .map(|device| (*device, *self.idle_since.get(device).unwrap_or(&snapshot.now)))
            .collect();
        self.observe_triggers(snapshot.state);
        self.hold_unverified(snapshot);
        for result in snapshot.state.checks_on(self.node) {
            let slot = snapshot
                .state
                .devices
                .get(&result.device)
                .filter(|slot| slot.node == self.node);
            let is_gone =
                !snapshot.listed.contains(&result.device) && slot.is_none_or(|slot| slot.grade == Grade::Missing);
            let is_obsolete = is_gone || self.checks.iter().all(|check| check.name != result.check);
            let key = (result.check.clone(), result.device);
            if is_obsolete && (result.is_kernel() || result.outcome != Failed) {
                self.report(
                    snapshot.state,
                    CheckResult::new(result.check.clone(), 0, result.device, Skipped, ""),
                );
            } else if self.outcome(snapshot.state, &key) == Some(Running) && !self.running.contains(&key) {
                self.report(
                    snapshot.state,
                    CheckResult::new(key.0, result.revision, key.1, Pending, "it was preempted"),
                );
            }
        }
    }

    fn observe_triggers(&mut self, state: &State) {
        if is_drained(state, self.node) {
            self.drained_at = state.applied.stamp;
        }
        for (lease, device) in std::mem::take(&mut self.holders) {
            let since = state.lease_fields(lease).stall.as_ref().and_then(|stall| stall.since);
            self.triggers
                .extend(since.map(|since| ((Trigger::Stall, device), since)));
            // The GPU may be why the workload crashed or hung.
            let ended = state.leases.get(&lease).and_then(|lease| lease.end_reason());
            if matches!(ended, Some(EndReason::Failed | EndReason::Expired)) {
                self.last_runs
                    .retain(|(check, gpu), _| check.as_str() != KERNEL || *gpu != device);
            }
        }
        let mut steps = state.maintenance().into_iter().flat_map(|run| &run.steps);
        let maintained = steps.find(|step| step.node == self.node && step.phase == StepPhase::Running);
        for slot in state.devices_of(self.node) {
            let device = slot.device.id;
            self.holders
                .extend(state.holders(device).iter().map(|holder| (holder.lease, device)));
            self.triggers
                .extend(maintained.map(|step| ((Trigger::Maintenance, device), step.since)));
            if !matches!(state.passive_grade(slot), Grade::Healthy | Grade::Dirty) && slot.since > self.drained_at {
                self.triggers.insert((Trigger::Fault, device), slot.since);
            }
        }
    }

    /// Marks the kernel check pending on GPUs where it is slow, or whose driver is closed and may be replaced.
    fn hold_unverified(&mut self, snapshot: &Snapshot<'_>) {
        let Some(name) = self.kernel().map(|kernel| kernel.name.clone()) else {
            return;
        };
        let state = snapshot.state;
        self.last_runs
            .retain(|(check, device), _| *check != name || snapshot.listed.contains(device));
        let slow = self
            .idle_since
            .iter()
            .filter(|(_, since)| snapshot.now >= **since + INVENTORY_WAIT);
        let mut pending: Vec<_> = slow.map(|(device, _)| (*device, "it is still running")).collect();
        if had_cuda(state, self.node) {
            let gpus = state
                .devices_of(self.node)
                .filter(|slot| slot.device.kind == DeviceKind::Gpu);
            let closed = gpus.filter(|slot| slot.grade != Grade::Missing && !snapshot.listed.contains(&slot.device.id));
            pending.extend(closed.map(|slot| (slot.device.id, "the driver was unavailable")));
        }
        for (device, detail) in pending {
            if self.is_unverified(state, device) {
                self.report(state, CheckResult::new(name.clone(), 0, device, Pending, detail));
            }
        }
    }

    /// Whether an idle GPU still needs its kernel check, and has no pending or failed result to keep leases off it.
    pub(super) fn is_unverified(&self, state: &State, device: DeviceId) -> bool {
        let key = self.kernel().map(|kernel| (kernel.name.clone(), device));
        key.is_some_and(|key| {
            let has_hold = matches!(self.outcome(state, &key), Some(Pending | Failed));
            !has_hold && !self.last_runs.contains_key(&key) && !is_held(state, device)
        })
    }

    fn is_due(&self, snapshot: &Snapshot<'_>, check: &Check, device: DeviceId) -> bool {
        let key = (check.name.clone(), device);
        let last = self.last_runs.get(&key);
        let elapsed = last.map(|run| snapshot.now.saturating_sub(run.ended));
        if check.is_kernel() && last.is_none_or(|run| run.backoff.is_some() && elapsed >= run.backoff) {
            return true;
        }
        let Some(stored) = self.stored(snapshot.state, &key) else {
            return last.is_none();
        };
        let age = Duration::from_millis(snapshot.state.applied.stamp.since(stored.at.unwrap_or_default()).0);
        let has_fired = |trigger: &Trigger| self.triggers.get(&(*trigger, device)).copied() > stored.at;
        match stored.outcome {
            _ if self.unreported.contains_key(&key) => false,
            Pending => true,
            Failed => stored.revision != check.revision(),
            Running => false,
            Inconclusive if elapsed.is_none_or(|elapsed| elapsed >= INCONCLUSIVE_RETRY) => true,
            _ if stored.revision != check.revision() || check.after.iter().any(has_fired) => true,
            _ => check.every.is_some_and(|every| elapsed.unwrap_or(age) >= every),
        }
    }

    fn may_start(&self, snapshot: &Snapshot<'_>, check: &Check, device: DeviceId) -> bool {
        let can_run_command = || {
            snapshot.state.cluster.level >= version::ACCOUNTING
                && !snapshot.unusable.contains(&device)
                && self
                    .idle_since
                    .get(&device)
                    .is_some_and(|since| snapshot.now >= *since + IDLE_MIN)
                && (self.outcome(snapshot.state, &(check.name.clone(), device)) != Some(Failed)
                    || self.is_due(snapshot, check, device))
        };
        !must_yield(snapshot.state, self.node, check, device) && (check.is_kernel() || can_run_command())
    }

    /// Returns the runs to start, on GPUs other than the `busy` ones.
    pub(super) fn start(
        &mut self,
        snapshot: &Snapshot<'_>,
        mut busy: BTreeSet<DeviceId>,
    ) -> Vec<(Check, Vec<DeviceId>)> {
        busy.extend(self.running.iter().map(|(_, device)| device));
        let mut runs = Vec::new();
        for check in &self.checks {
            let size = if check.per_gpu { 1 } else { usize::MAX };
            let may_start =
                |devices: &&[DeviceId]| devices.iter().all(|device| self.may_start(snapshot, check, *device));
            let is_due = |devices: &&[DeviceId]| devices.iter().any(|device| self.is_due(snapshot, check, *device));
            runs.extend(
                snapshot
                    .listed
                    .chunks(size)
                    .filter(is_due)
                    .filter(may_start)
                    .map(|devices| (check.clone(), devices.to_vec())),
            );
        }
        // The longest wait goes first and reserves its GPUs, so that frequent checks cannot starve the others.
        runs.sort_by_key(|(check, devices)| {
            let last = self.last_runs.get(&(check.name.clone(), devices[0]));
            (!check.is_kernel(), last.map(|run| run.ended))
        });
        runs.retain(|(_, devices)| {
            let is_free = devices.iter().all(|device| !busy.contains(device));
            busy.extend(devices);
            is_free
        });
        for (check, devices) in &runs {
            for device in devices {
                self.running.insert((check.name.clone(), *device));
                if !check.is_kernel() {
                    self.report(
                        snapshot.state,
                        CheckResult::new(check.name.clone(), check.revision(), *device, Running, ""),
                    );
                }
            }
        }
        runs
    }
}
