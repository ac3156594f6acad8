//! The executor's reconciliation logic, free of threads and clocks so that it can be simulated.
//!
//! Each [`Core::reconcile`] is one pass: it compares desired and actual state, journals its intent, acts, and forwards
//! node lease renewals to the supervisors. Turns are idempotent, because every step is derived from the remaining
//! difference.

mod launches;
mod queued;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use holdfast_device::monitor::Gpus;
use holdfast_device::selection::Selection;
use holdfast_proto::command::Command;
use holdfast_proto::event::NodeWork;
use holdfast_proto::id::{Attempt, Fence, Incarnation, LeaseId};
use holdfast_proto::placement::Exit;
use holdfast_proto::time::Span;

use crate::assignment::{Assignment, Assignments, PlacementStatus, RUN_DIR_PREFIX, RankSpec, RunKey};
use crate::diff::{ActualState, DiffInput, ReportedExit, Step, diff};
use crate::journal::{Entry, Journal, JournalError, JournalState};
use crate::launch_config::{Deadlines, LaunchConfig};
use crate::processes::{ObservedState, Processes};
use crate::supervisor::lifecycle::RunRequest;

/// Initial backoff for resending a report that has not been applied. It doubles with each retry.
const REPORT_BACKOFF_MS: u64 = 500;
/// Maximum backoff, high enough that a report that is always rejected does not fill the log.
const REPORT_BACKOFF_MS_MAX: u64 = 30_000;
/// Tolerance for jitter in a lease's local expiry. Each renewal underestimates it by its round-trip time, so a later
/// renewal can postpone an expiry that has already stopped the workload.
const EXPIRY_SLACK_MS: u64 = 1_000;
/// Interval between scans for orphaned processes.
const ORPHAN_SCAN_MS: u64 = 10_000;
/// The interval on an idle node, which cannot produce new orphans. A scan reads all of `/proc`.
const IDLE_ORPHAN_SCAN_MS: u64 = 300_000;
/// A step can enable another (kill an orphan, spawn, report the start), so a pass repeats the diff. The limit fits such
/// a chain and keeps the pass from delaying the next renewal. Remaining steps wait for the next pass.
const ROUNDS_PER_PASS_MAX: usize = 4;

/// The time limits granted by the latest node lease renewal, on the boot clock.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RunPermit {
    /// The executor may act until this time. As with Raft's ReadIndex, it is set only once this replica has applied the
    /// commit index that the renewal carries. The renewal must also match the node lease's generation in that state,
    /// which rises when a lost node returns. Read it *before* the assignments, so that they are at least as recent.
    pub permit_until_ms: Option<u64>,
    /// The supervisors' fencing deadline. `None` until this incarnation's first renewal.
    pub deadline_ms: Option<u64>,
    /// When each lease expires or runs out of money.
    pub run_until_ms: BTreeMap<LeaseId, u64>,
}

impl RunPermit {
    /// The leases that have expired or run out of money by the local clock, or will within `EXPIRY_SLACK_MS`.
    fn exhausted(&self, now_ms: u64) -> BTreeSet<LeaseId> {
        let is_due = |until: u64| until <= now_ms.saturating_add(EXPIRY_SLACK_MS);
        let all = self.run_until_ms.iter();
        all.filter(|(_, until)| is_due(**until))
            .map(|(lease, _)| *lease)
            .collect()
    }
}

/// A request to prepare a run outside the executor's thread.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PrepareRequest {
    /// The run to prepare.
    pub run: RunKey,
    /// The attempt's fencing token, by which checkpoint writes of earlier attempts are rejected.
    pub fence: Fence,
    /// The workload, including the checkpoint to fetch.
    pub work: Arc<RankSpec>,
    /// The run's future directory.
    pub folder: PathBuf,
}

/// The output of one pass, for the caller to act on.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct ReconcileOutput {
    /// Commands to propose. Their results show up in the applied state, so no response is needed.
    pub commands: Vec<Command>,
    /// Runs to prepare. The results go into `Inputs::prepared`.
    pub prepare: Vec<PrepareRequest>,
    /// Warnings to log.
    pub notes: Vec<String>,
}

/// The input of one pass.
#[derive(Debug)]
pub struct Inputs<'a> {
    /// The boot clock.
    pub now_ms: u64,
    /// The node lease's time limits.
    pub authority: &'a RunPermit,
    /// This node's assignments.
    pub duties: &'a Assignments,
    /// Results of finished preparations.
    pub prepared: Vec<(RunKey, Result<(), String>)>,
}

/// Reconciles a node's processes with its assignments.
#[derive(Debug)]
pub struct Core<P> {
    config: LaunchConfig,
    incarnation: Incarnation,
    dir: PathBuf,
    processes: P,
    journal: Journal,
    actual: BTreeMap<RunKey, ActualState>,
    frozen_ms: BTreeMap<RunKey, u64>,
    /// When each frozen run was first observed as frozen.
    frozen_since: BTreeMap<RunKey, u64>,
    /// The fencing deadline and lease expiry last sent to each adopted run.
    sent_deadlines: BTreeMap<RunKey, (u64, Option<u64>)>,
    /// The next retry time and current backoff of each pending report.
    reported: BTreeMap<Step, (u64, u64)>,
    launching: BTreeMap<RunKey, launches::Launch>,
    /// The daemon is stopping, and begins no launch.
    is_draining: bool,
    preparing: BTreeSet<RunKey>,
    ready: BTreeSet<RunKey>,
    /// Runs whose program is known to have executed.
    ran: BTreeSet<RunKey>,
    orphans: Vec<String>,
    next_scan_ms: u64,
    /// Resolves CUDA indexes at launch; `None` with simulated devices.
    #[doc(hidden)]
    pub gpus: Option<Gpus>,
    /// The variables that select declared devices.
    #[doc(hidden)]
    pub selection: Selection,
}

impl<P: Processes> Core<P> {
    /// Recovers from the journal and from the processes that earlier incarnations left.
    pub fn new(
        config: LaunchConfig,
        incarnation: Incarnation,
        dir: &Path,
        mut processes: P,
        mut journal: Journal,
    ) -> Result<Self, JournalError> {
        let mut actual = BTreeMap::new();
        let mut frozen = BTreeMap::new();
        for (run, observed) in processes.recover() {
            if let ObservedState::Running { frozen_ms, .. } = observed {
                frozen.insert(run, frozen_ms);
            }
            actual.insert(run, actual_of(&observed, false));
        }
        for (run, state) in journal.runs() {
            match state {
                // The journaled exit wins, because it may already have been reported.
                JournalState::Ended(exit) => drop(actual.insert(*run, ActualState::Ended(exit.clone()))),
                // If a possibly spawned run left no trace, it counts as vanished and is never respawned.
                JournalState::Spawned => drop(actual.entry(*run).or_insert(ActualState::Ended(Exit::Vanished))),
            }
        }
        let exits: Vec<Entry> = actual
            .iter()
            .filter_map(|(run, actual)| exit_entry(*run, actual))
            .collect();
        journal.append(&exits)?;
        let ran = actual
            .iter()
            .filter(|(run, actual)| proves_start(actual) && !processes.is_starting(**run))
            .map(|(run, _)| *run)
            .collect();
        Ok(Self {
            config,
            incarnation,
            dir: dir.to_owned(),
            processes,
            journal,
            actual,
            frozen_ms: frozen,
            frozen_since: BTreeMap::new(),
            sent_deadlines: BTreeMap::new(),
            reported: BTreeMap::new(),
            launching: BTreeMap::new(),
            is_draining: false,
            preparing: BTreeSet::new(),
            ready: BTreeSet::new(),
            ran,
            orphans: Vec::new(),
            next_scan_ms: 0,
            gpus: None,
            selection: Selection::default(),
        })
    }

    /// Caps every run's fencing deadline. Call it before this incarnation registers: registering cancels the previous
    /// incarnation's planned restart, so the leader could declare the node lost while workloads still had the restart's
    /// extended deadline.
    pub fn cap_deadlines(&mut self, until_boot_ms: u64) -> Result<(), JournalError> {
        let live = |(run, actual): (&RunKey, &ActualState)| (!matches!(actual, ActualState::Ended(_))).then_some(*run);
        let runs: Vec<RunKey> = self.actual.iter().filter_map(live).collect();
        for run in runs {
            // Send (`order`) the run's supervisor a request to cap its deadline (`Bound`).
            let observed = self.processes.order(run, RunRequest::Bound { until_boot_ms });
            self.observe(run, &observed)?;
        }
        Ok(())
    }

    /// Like [`Self::cap_deadlines`], for a running daemon. Returns whether every supervisor has acknowledged the cap.
    /// While any run is launching, unresponsive or not yet adopted, it caps nothing and returns false.
    pub(crate) fn shorten(&mut self, until_boot_ms: u64) -> Result<bool, JournalError> {
        // A run that is not adopted gets no renewals, and would be killed within its grace period.
        let is_renewed = |actual: &ActualState| {
            matches!(
                actual,
                ActualState::Running { adopted: true, .. } | ActualState::Ended(_)
            )
        };
        if !self.launching.is_empty() || !self.actual.values().all(is_renewed) {
            return Ok(false);
        }
        self.cap_deadlines(until_boot_ms)?;
        Ok(self.actual.values().all(is_renewed))
    }

    /// Runs one reconciliation pass. An error means a disk fault: the daemon must stop, while the supervisors keep
    /// running.
    pub fn reconcile(&mut self, inputs: Inputs<'_>) -> Result<ReconcileOutput, JournalError> {
        let mut pass = ReconcileOutput::default();
        let permitted = inputs
            .authority
            .permit_until_ms
            .is_some_and(|until| inputs.now_ms < until);
        self.take_prepared(inputs.prepared, inputs.duties)?;
        let changes = self.processes.poll(inputs.now_ms);
        self.take_changes(&changes)?;
        self.renew(inputs.authority)?;
        if !self.actual.is_empty() {
            self.next_scan_ms = self.next_scan_ms.min(inputs.now_ms + ORPHAN_SCAN_MS);
        }
        if permitted && inputs.now_ms >= self.next_scan_ms {
            self.scan_for_orphans(inputs.now_ms);
        }
        self.ready.retain(|run| is_next_attempt(inputs.duties, *run));
        let exhausted = inputs.authority.exhausted(inputs.now_ms);
        let mut slots = self.launch_slots(inputs.now_ms);
        for _ in 0..ROUNDS_PER_PASS_MAX {
            let steps = self.steps(inputs.duties, permitted, &exhausted);
            self.reported.retain(|step, _| steps.contains(step));
            let mut acted = false;
            for step in &steps {
                acted |= self.act(step, inputs.authority, inputs.duties, inputs.now_ms, &mut pass)?;
            }
            let launched = self.spawn(&steps, slots, inputs.authority, inputs.duties, inputs.now_ms)?;
            slots -= launched;
            acted |= self.collect(&steps)?;
            if !acted && launched == 0 {
                break;
            }
        }
        Ok(pass)
    }

    /// The live runs and the time each has spent frozen, which a lost node reports when it returns.
    pub fn live_runs(&self) -> Vec<NodeWork> {
        let live = self
            .actual
            .iter()
            .filter(|(_, actual)| !matches!(actual, ActualState::Ended(_)));
        live.map(|(run, _)| NodeWork {
            lease: run.lease,
            epoch: run.epoch,
            attempt: run.attempt,
            frozen: Span(self.frozen_ms.get(run).copied().unwrap_or(0)),
        })
        .collect()
    }

    /// The last observed state of each run, including ended ones.
    pub fn actual(&self) -> &BTreeMap<RunKey, ActualState> {
        &self.actual
    }

    /// The process backend.
    pub fn processes(&mut self) -> &mut P {
        &mut self.processes
    }

    fn steps(&self, assignments: &Assignments, permitted: bool, exhausted: &BTreeSet<LeaseId>) -> Vec<Step> {
        diff(&DiffInput {
            incarnation: self.incarnation,
            permitted,
            duties: assignments,
            actual: &self.actual,
            unknown: &self.orphans,
            preparing: &self.preparing,
            ready: &self.ready,
            ran: &self.ran,
            spent: exhausted,
        })
    }

    fn take_prepared(
        &mut self,
        prepared: Vec<(RunKey, Result<(), String>)>,
        assignments: &Assignments,
    ) -> Result<(), JournalError> {
        for (run, result) in prepared {
            self.preparing.remove(&run);
            match result {
                // The assignment changed during the preparation.
                _ if !is_next_attempt(assignments, run) => {}
                Ok(()) => drop(self.ready.insert(run)),
                Err(text) => self.record_exit(run, Exit::LaunchFailed(text))?,
            }
        }
        Ok(())
    }

    /// Records launch results and other changes in process state.
    fn take_changes(&mut self, changes: &[(RunKey, ObservedState)]) -> Result<(), JournalError> {
        // One sync for all: the journal skips these entries when `record_exit` repeats them.
        let end = |(run, observed): &(RunKey, ObservedState)| exit_entry(*run, &actual_of(observed, false));
        self.journal
            .append(&changes.iter().filter_map(end).collect::<Vec<_>>())?;
        for (run, observed) in changes {
            if let Some(launch) = self.launching.remove(run) {
                self.actual.insert(*run, actual_of(observed, true));
                // Nothing has acknowledged the renewals that were sent during the launch.
                self.sent_deadlines.insert(*run, launch.deadlines);
            }
            self.observe(*run, observed)?;
        }
        Ok(())
    }

    fn observe(&mut self, run: RunKey, observed: &ObservedState) -> Result<(), JournalError> {
        if let ObservedState::Running { frozen_ms, .. } = observed {
            self.frozen_ms.insert(run, *frozen_ms);
        }
        if proves_start(&actual_of(observed, false)) && !self.processes.is_starting(run) {
            self.ran.insert(run);
        }
        match observed {
            ObservedState::Ended(exit) => self.record_exit(run, exit.clone()),
            _ => {
                let adopted = matches!(self.actual.get(&run), Some(ActualState::Running { adopted: true, .. }));
                self.actual.insert(run, actual_of(observed, adopted));
                Ok(())
            }
        }
    }

    /// Records an exit. It is journaled first, so that it is still reported after a crash.
    fn record_exit(&mut self, run: RunKey, exit: Exit) -> Result<(), JournalError> {
        self.journal.append(&[Entry::Ended(run, exit.clone())])?;
        self.sent_deadlines.remove(&run);
        self.frozen_ms.remove(&run);
        self.actual.insert(run, ActualState::Ended(exit));
        Ok(())
    }

    /// Forwards the deadlines to every adopted or launching run. It never thaws, because a frozen run's lease may have
    /// failed over. Only `Step::Thaw` does, after the diff has checked that the placement is still current.
    fn renew(&mut self, permit: &RunPermit) -> Result<(), JournalError> {
        let Some(deadline_ms) = permit.deadline_ms else {
            return Ok(());
        };
        let adopted = |actual: &ActualState| matches!(actual, ActualState::Running { adopted: true, .. });
        let runs: Vec<RunKey> = self
            .actual
            .iter()
            .filter(|(_, a)| adopted(a))
            .map(|(run, _)| *run)
            .chain(self.launching.keys().copied())
            .collect();
        for run in runs {
            let run_until_ms = permit.run_until_ms.get(&run.lease).copied();
            let deadlines = (deadline_ms, run_until_ms);
            if self.sent_deadlines.get(&run) == Some(&deadlines) {
                continue;
            }
            let request = RunRequest::Deadline {
                until_boot_ms: deadline_ms,
                run_until_boot_ms: run_until_ms,
            };
            let observed = self.processes.order(run, request);
            self.sent_deadlines.insert(run, deadlines);
            self.observe(run, &observed)?;
        }
        Ok(())
    }

    fn scan_for_orphans(&mut self, now_ms: u64) {
        let known = self.actual.keys().copied().collect();
        self.orphans = self.processes.unknown(&known);
        // The first scan may miss a launch that the previous daemon had just begun.
        let is_idle = self.next_scan_ms > 0 && self.actual.is_empty() && self.orphans.is_empty();
        self.next_scan_ms = now_ms + if is_idle { IDLE_ORPHAN_SCAN_MS } else { ORPHAN_SCAN_MS };
    }

    /// Executes a step. Returns whether the state changed, so that another diff is needed.
    fn act(
        &mut self,
        step: &Step,
        permit: &RunPermit,
        assignments: &Assignments,
        now_ms: u64,
        pass: &mut ReconcileOutput,
    ) -> Result<bool, JournalError> {
        match step {
            Step::Prepare(run) => {
                let Some(assignment) = assignment_of(assignments, *run) else {
                    return Ok(false);
                };
                self.preparing.insert(*run);
                let fence = assignment.fence(run.epoch, run.attempt);
                let folder = self.run_dir(*run);
                pass.prepare.push(PrepareRequest {
                    run: *run,
                    fence,
                    work: Arc::clone(&assignment.work),
                    folder,
                });
                Ok(true)
            }
            Step::ReportStarted(run) if self.processes.is_starting(*run) => Ok(false),
            Step::ReportPrepared(_) | Step::ReportStarted(_) | Step::ReportExited(..) => {
                if self.is_report_due(step, now_ms) {
                    pass.commands.extend(self.command(step));
                }
                Ok(false)
            }
            // Executed in batches.
            Step::Spawn(_) | Step::Collect(_) => Ok(false),
            Step::Adopt(run) => {
                if let Some(ActualState::Running { adopted, .. }) = self.actual.get_mut(run) {
                    *adopted = true;
                }
                self.renew(permit)?;
                Ok(true)
            }
            Step::Thaw(run) => {
                let Some(until_boot_ms) = permit.deadline_ms else {
                    return Ok(false);
                };
                let observed = self.processes.order(*run, RunRequest::Thaw { until_boot_ms });
                self.observe(*run, &observed)?;
                Ok(false)
            }
            Step::Stop(run, grace_ms) => {
                let request = if *grace_ms == 0 {
                    RunRequest::Kill
                } else {
                    RunRequest::Stop { grace_ms: *grace_ms }
                };
                let observed = self.processes.order(*run, request);
                self.observe(*run, &observed)?;
                Ok(matches!(observed, ObservedState::Ended(_)))
            }
            // Kill an orphan.
            Step::EndUnknown(name) => {
                let gone = self.processes.end_unknown(name);
                let outcome = if gone { "was killed" } else { "could not be killed" };
                pass.notes.push(format!("orphaned workload {name} {outcome}"));
                if gone {
                    self.orphans.retain(|other| other != name);
                }
                Ok(gone)
            }
        }
    }

    /// Garbage-collects the runs of all `Collect` steps. Returns whether there were any.
    fn collect(&mut self, steps: &[Step]) -> Result<bool, JournalError> {
        let runs = steps.iter().filter_map(|step| match step {
            Step::Collect(run) => Some(*run),
            _ => None,
        });
        let forgotten: Vec<Entry> = runs.clone().map(Entry::Forgotten).collect();
        self.journal.append(&forgotten)?;
        for run in runs {
            self.processes.discard(run);
            self.actual.remove(&run);
            self.ran.remove(&run);
        }
        Ok(!forgotten.is_empty())
    }

    fn run_dir(&self, run: RunKey) -> PathBuf {
        self.dir.join(format!("{RUN_DIR_PREFIX}{run}"))
    }

    /// Whether a report is due. If so, schedules its next retry.
    fn is_report_due(&mut self, step: &Step, now_ms: u64) -> bool {
        let backoff = match self.reported.get(step) {
            Some((next, _)) if now_ms < *next => return false,
            Some((_, backoff)) => (backoff * 2).min(REPORT_BACKOFF_MS_MAX),
            None => REPORT_BACKOFF_MS,
        };
        self.reported.insert(step.clone(), (now_ms + backoff, backoff));
        true
    }

    fn command(&self, step: &Step) -> Option<Command> {
        let node = self.config.node;
        match step {
            Step::ReportPrepared(run) => Some(Command::ReportPrepared {
                lease: run.lease,
                epoch: run.epoch,
                follows: Attempt(run.attempt.0.saturating_sub(1)),
                node,
                incarnation: self.incarnation,
            }),
            Step::ReportStarted(run) => Some(Command::ReportStarted {
                lease: run.lease,
                epoch: run.epoch,
                attempt: run.attempt,
                node,
            }),
            Step::ReportExited(run, kind) => {
                let exit = match (kind, self.actual.get(run)) {
                    (ReportedExit::Recorded, Some(ActualState::Ended(exit))) => exit.clone(),
                    (ReportedExit::Recorded, _) => return None,
                    (ReportedExit::NotStarted, _) => Exit::NotStarted,
                    (ReportedExit::Vanished, _) => Exit::Vanished,
                };
                let RunKey { lease, epoch, attempt } = *run;
                Some(Command::ReportExited {
                    lease,
                    epoch,
                    attempt,
                    node,
                    exit,
                })
            }
            _ => None,
        }
    }
}

fn assignment_of(assignments: &Assignments, run: RunKey) -> Option<&Assignment> {
    assignments.members.get(&(run.lease, run.epoch))
}

/// Whether this run is still the next attempt of a waiting placement.
fn is_next_attempt(assignments: &Assignments, run: RunKey) -> bool {
    assignment_of(assignments, run).is_some_and(|assignment| {
        assignment.standing == PlacementStatus::Waiting && assignment.attempt.0 + 1 == run.attempt.0
    })
}

fn actual_of(observed: &ObservedState, adopted: bool) -> ActualState {
    match observed {
        ObservedState::Running { frozen, ending, .. } => ActualState::Running {
            frozen: *frozen,
            adopted,
            ending: *ending,
        },
        // The supervisor is unresponsive or still launching.
        ObservedState::Silent => ActualState::Silent,
        ObservedState::Ended(exit) => ActualState::Ended(exit.clone()),
    }
}

/// Whether the state proves that the program started. Exit codes 126 and 127 do not, because a failed exec produces
/// them too.
fn proves_start(actual: &ActualState) -> bool {
    match actual {
        ActualState::Running { .. } => true,
        ActualState::Ended(Exit::Code(code)) => !matches!(code, 126 | 127),
        ActualState::Ended(exit) => exit.implies_started(),
        ActualState::Silent => false,
    }
}

fn exit_entry(run: RunKey, actual: &ActualState) -> Option<Entry> {
    match actual {
        ActualState::Ended(exit) => Some(Entry::Ended(run, exit.clone())),
        _ => None,
    }
}

released_names!(core);

#[cfg(test)]
pub(crate) mod tests;
