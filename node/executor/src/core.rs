//! The executor's reconciliation logic, free of threads and clocks so that it can be simulated.
//!
//! Each [`Core::turn`] compares desired and actual state, journals its intent, acts, and forwards node lease renewals
//! to the supervisors. Turns are idempotent, because every step is derived from the remaining difference.

mod launches;
mod queued;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use holdfast_device::monitor::Gpus;
use holdfast_proto::command::Command;
use holdfast_proto::event::NodeWork;
use holdfast_proto::id::{Attempt, Fence, Incarnation, LeaseId};
use holdfast_proto::placement::Exit;
use holdfast_proto::time::Span;

use crate::assignment::{Duties, Duty, FOLDER_PREFIX, RunKey, Standing, Work};
use crate::diff::{Actual, Picture, ReportedExit, Step, diff};
use crate::journal::{Entry, Journal, JournalError, Remembered};
use crate::launch_config::{Outfit, Until};
use crate::processes::{Observed, Processes};
use crate::supervisor::lifecycle::Order;

/// Initial backoff for resending a report that has not been applied. It doubles with each retry.
const REPORT_AGAIN_MS: u64 = 500;
/// Maximum backoff, high enough that a report that is always rejected does not fill the log.
const REPORT_AGAIN_MS_MAX: u64 = 30_000;
/// Tolerance for jitter in a lease's local expiry. Each renewal underestimates it by its round-trip time, so a later
/// renewal can postpone an expiry that has already stopped the workload.
const SPENT_SLACK_MS: u64 = 1_000;
/// Interval between scans for orphaned processes.
const SURVEY_EVERY_MS: u64 = 10_000;
/// The interval on an idle node, which cannot produce new orphans. A scan reads all of `/proc`.
const IDLE_SURVEY_EVERY_MS: u64 = 300_000;
/// Maximum rounds of reconciliation in one turn.
const ROUNDS: usize = 4;

/// The time limits granted by the latest node lease renewal, on the boot clock.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Authority {
    /// The executor may act until this time. It requires a valid renewal for the node's applied generation, whose
    /// barrier index has been applied. Read it *before* the assignments, so that they are at least as recent.
    pub permit_until_ms: Option<u64>,
    /// The supervisors' fencing deadline. `None` until this incarnation's first renewal.
    pub deadline_ms: Option<u64>,
    /// When each lease expires or runs out of money.
    pub run_until_ms: BTreeMap<LeaseId, u64>,
}

impl Authority {
    /// The leases that have expired or run out of money by the local clock.
    fn spent(&self, now_ms: u64) -> BTreeSet<LeaseId> {
        let up = |until: u64| until <= now_ms.saturating_add(SPENT_SLACK_MS);
        let all = self.run_until_ms.iter();
        all.filter(|(_, until)| up(**until)).map(|(lease, _)| *lease).collect()
    }
}

/// A request to prepare a run outside the executor's thread.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PrepareOrder {
    /// The run to prepare.
    pub run: RunKey,
    /// The fence to present to the fencing gates.
    pub fence: Fence,
    /// The workload, including the checkpoint to fetch.
    pub work: Arc<Work>,
    /// The run's future directory.
    pub folder: PathBuf,
}

/// The output of one turn, for the caller to act on.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Turn {
    /// Commands to propose. Their results show up in the applied state, so no response is needed.
    pub commands: Vec<Command>,
    /// Runs to prepare. The results go into `Inputs::prepared`.
    pub prepare: Vec<PrepareOrder>,
    /// Warnings to log.
    pub notes: Vec<String>,
}

/// The input of one turn.
#[derive(Debug)]
pub struct Inputs<'a> {
    /// The boot clock.
    pub now_ms: u64,
    /// The node lease's time limits.
    pub authority: &'a Authority,
    /// This node's assignments.
    pub duties: &'a Duties,
    /// Results of finished preparations.
    pub prepared: Vec<(RunKey, Result<(), String>)>,
}

/// Reconciles a node's processes with its assignments.
#[derive(Debug)]
pub struct Core<P> {
    outfit: Outfit,
    incarnation: Incarnation,
    folder: PathBuf,
    processes: P,
    journal: Journal,
    actual: BTreeMap<RunKey, Actual>,
    frozen_ms: BTreeMap<RunKey, u64>,
    /// When each frozen run was first observed as frozen.
    frozen_since: BTreeMap<RunKey, u64>,
    /// The fencing deadline and lease expiry last sent to each adopted run.
    told: BTreeMap<RunKey, (u64, Option<u64>)>,
    /// The next retry time and current backoff of each pending report.
    reported: BTreeMap<Step, (u64, u64)>,
    launching: BTreeMap<RunKey, launches::Launch>,
    /// The daemon is stopping, and begins no launch.
    is_draining: bool,
    preparing: BTreeSet<RunKey>,
    ready: BTreeSet<RunKey>,
    /// Runs whose program is known to have executed.
    ran: BTreeSet<RunKey>,
    unknown: Vec<String>,
    next_survey_ms: u64,
    /// Resolves CUDA indexes at launch; `None` with simulated devices.
    #[doc(hidden)]
    pub gpus: Option<Gpus>,
}

impl<P: Processes> Core<P> {
    /// Recovers from the journal and from the processes that earlier incarnations left.
    pub fn new(
        outfit: Outfit,
        incarnation: Incarnation,
        folder: &Path,
        mut processes: P,
        mut journal: Journal,
    ) -> Result<Self, JournalError> {
        let mut actual = BTreeMap::new();
        let mut frozen = BTreeMap::new();
        for (run, observed) in processes.recover() {
            if let Observed::Running { frozen_ms, .. } = observed {
                frozen.insert(run, frozen_ms);
            }
            actual.insert(run, actual_of(&observed, false));
        }
        for (run, remembered) in journal.runs() {
            match remembered {
                // The journaled exit wins, because it may already have been reported.
                Remembered::Ended(exit) => drop(actual.insert(*run, Actual::Ended(exit.clone()))),
                // If a possibly spawned run left no trace, it counts as vanished and is never respawned.
                Remembered::Spawned => drop(actual.entry(*run).or_insert(Actual::Ended(Exit::Vanished))),
            }
        }
        let ends: Vec<Entry> = actual
            .iter()
            .filter_map(|(run, actual)| end_entry(*run, actual))
            .collect();
        journal.append(&ends)?;
        let ran = actual
            .iter()
            .filter(|(_, actual)| shows_a_start(actual))
            .map(|(run, _)| *run)
            .collect();
        Ok(Self {
            outfit,
            incarnation,
            folder: folder.to_owned(),
            processes,
            journal,
            actual,
            frozen_ms: frozen,
            frozen_since: BTreeMap::new(),
            told: BTreeMap::new(),
            reported: BTreeMap::new(),
            launching: BTreeMap::new(),
            is_draining: false,
            preparing: BTreeSet::new(),
            ready: BTreeSet::new(),
            ran,
            unknown: Vec::new(),
            next_survey_ms: 0,
            gpus: None,
        })
    }

    /// Caps every run's fencing deadline. Call it before this incarnation registers: registering cancels the previous
    /// incarnation's planned restart, so the leader could declare the node lost while workloads still had the restart's
    /// extended deadline.
    pub fn bind(&mut self, until_boot_ms: u64) -> Result<(), JournalError> {
        let lives = |(run, actual): (&RunKey, &Actual)| (!matches!(actual, Actual::Ended(_))).then_some(*run);
        let runs: Vec<RunKey> = self.actual.iter().filter_map(lives).collect();
        for run in runs {
            let observed = self.processes.order(run, Order::Bound { until_boot_ms });
            self.observe(run, &observed)?;
        }
        Ok(())
    }

    /// Like [`Self::bind`], for a running daemon. Returns whether every supervisor has acknowledged the deadline.
    pub(crate) fn shorten(&mut self, until_boot_ms: u64) -> Result<bool, JournalError> {
        // A run that is not adopted gets no renewals, and would be killed within its grace period.
        let is_renewed = |actual: &Actual| matches!(actual, Actual::Running { adopted: true, .. } | Actual::Ended(_));
        if !self.launching.is_empty() || !self.actual.values().all(is_renewed) {
            return Ok(false);
        }
        self.bind(until_boot_ms)?;
        Ok(self.actual.values().all(is_renewed))
    }

    /// Runs one reconciliation pass. An error means a disk fault: the daemon must stop, while the supervisors keep
    /// running.
    pub fn turn(&mut self, inputs: Inputs<'_>) -> Result<Turn, JournalError> {
        let mut turn = Turn::default();
        let permitted = inputs
            .authority
            .permit_until_ms
            .is_some_and(|until| inputs.now_ms < until);
        self.take_prepared(inputs.prepared, inputs.duties)?;
        let changes = self.processes.poll(inputs.now_ms);
        self.take_changes(&changes)?;
        self.renew(inputs.authority)?;
        if !self.actual.is_empty() {
            self.next_survey_ms = self.next_survey_ms.min(inputs.now_ms + SURVEY_EVERY_MS);
        }
        if permitted && inputs.now_ms >= self.next_survey_ms {
            self.survey(inputs.now_ms);
        }
        self.ready.retain(|run| awaited(inputs.duties, *run));
        let spent = inputs.authority.spent(inputs.now_ms);
        let mut slots = self.launch_slots(inputs.now_ms);
        for _ in 0..ROUNDS {
            let steps = self.steps(inputs.duties, permitted, &spent);
            self.reported.retain(|step, _| steps.contains(step));
            let mut acted = false;
            for step in &steps {
                acted |= self.act(step, inputs.authority, inputs.duties, inputs.now_ms, &mut turn)?;
            }
            let launched = self.spawn(&steps, slots, inputs.authority, inputs.duties, inputs.now_ms)?;
            slots -= launched;
            acted |= self.collect(&steps)?;
            if !acted && launched == 0 {
                break;
            }
        }
        Ok(turn)
    }

    /// The live runs and the time each has spent frozen, which a lost node reports when it returns.
    pub fn work(&self) -> Vec<NodeWork> {
        let lives = self
            .actual
            .iter()
            .filter(|(_, actual)| !matches!(actual, Actual::Ended(_)));
        lives
            .map(|(run, _)| NodeWork {
                lease: run.lease,
                epoch: run.epoch,
                attempt: run.attempt,
                frozen: Span(self.frozen_ms.get(run).copied().unwrap_or(0)),
            })
            .collect()
    }

    /// The last observed state of each run, including ended ones.
    pub fn actual(&self) -> &BTreeMap<RunKey, Actual> {
        &self.actual
    }

    /// The process backend.
    pub fn processes(&mut self) -> &mut P {
        &mut self.processes
    }

    fn steps(&self, duties: &Duties, permitted: bool, spent: &BTreeSet<LeaseId>) -> Vec<Step> {
        diff(&Picture {
            incarnation: self.incarnation,
            permitted,
            duties,
            actual: &self.actual,
            unknown: &self.unknown,
            preparing: &self.preparing,
            ready: &self.ready,
            ran: &self.ran,
            spent,
        })
    }

    fn take_prepared(
        &mut self,
        prepared: Vec<(RunKey, Result<(), String>)>,
        duties: &Duties,
    ) -> Result<(), JournalError> {
        for (run, result) in prepared {
            self.preparing.remove(&run);
            match result {
                // The assignment changed during the preparation.
                _ if !awaited(duties, run) => {}
                Ok(()) => drop(self.ready.insert(run)),
                Err(text) => self.ended(run, Exit::LaunchFailed(text))?,
            }
        }
        Ok(())
    }

    /// Records launch results and other changes in process state.
    fn take_changes(&mut self, changes: &[(RunKey, Observed)]) -> Result<(), JournalError> {
        // One sync for all: the journal skips these entries when `ended` repeats them.
        let end = |(run, observed): &(RunKey, Observed)| end_entry(*run, &actual_of(observed, false));
        self.journal
            .append(&changes.iter().filter_map(end).collect::<Vec<_>>())?;
        for (run, observed) in changes {
            if let Some(launch) = self.launching.remove(run) {
                self.actual.insert(*run, actual_of(observed, true));
                // Nothing has acknowledged the renewals that were sent during the launch.
                self.told.insert(*run, launch.told);
            }
            self.observe(*run, observed)?;
        }
        Ok(())
    }

    fn observe(&mut self, run: RunKey, observed: &Observed) -> Result<(), JournalError> {
        if let Observed::Running { frozen_ms, .. } = observed {
            self.frozen_ms.insert(run, *frozen_ms);
        }
        if shows_a_start(&actual_of(observed, false)) {
            self.ran.insert(run);
        }
        match observed {
            Observed::Ended(exit) => self.ended(run, exit.clone()),
            _ => {
                let adopted = matches!(self.actual.get(&run), Some(Actual::Running { adopted: true, .. }));
                self.actual.insert(run, actual_of(observed, adopted));
                Ok(())
            }
        }
    }

    /// Records an exit. It is journaled first, so that it is still reported after a crash.
    fn ended(&mut self, run: RunKey, exit: Exit) -> Result<(), JournalError> {
        self.journal.append(&[Entry::Ended(run, exit.clone())])?;
        self.told.remove(&run);
        self.frozen_ms.remove(&run);
        self.actual.insert(run, Actual::Ended(exit));
        Ok(())
    }

    /// Forwards the deadlines to every adopted or launching run. This never thaws a run.
    fn renew(&mut self, authority: &Authority) -> Result<(), JournalError> {
        let Some(deadline_ms) = authority.deadline_ms else {
            return Ok(());
        };
        let adopted = |actual: &Actual| matches!(actual, Actual::Running { adopted: true, .. });
        let runs: Vec<RunKey> = self
            .actual
            .iter()
            .filter(|(_, a)| adopted(a))
            .map(|(run, _)| *run)
            .chain(self.launching.keys().copied())
            .collect();
        for run in runs {
            let run_until_ms = authority.run_until_ms.get(&run.lease).copied();
            let news = (deadline_ms, run_until_ms);
            if self.told.get(&run) == Some(&news) {
                continue;
            }
            let order = Order::Deadline {
                until_boot_ms: deadline_ms,
                run_until_boot_ms: run_until_ms,
            };
            let observed = self.processes.order(run, order);
            self.told.insert(run, news);
            self.observe(run, &observed)?;
        }
        Ok(())
    }

    fn survey(&mut self, now_ms: u64) {
        let known = self.actual.keys().copied().collect();
        self.unknown = self.processes.unknown(&known);
        // The first scan may miss a launch that the previous daemon had just begun.
        let is_idle = self.next_survey_ms > 0 && self.actual.is_empty() && self.unknown.is_empty();
        self.next_survey_ms = now_ms + if is_idle { IDLE_SURVEY_EVERY_MS } else { SURVEY_EVERY_MS };
    }

    /// Executes a step. Returns whether the state changed, so that another diff is needed.
    fn act(
        &mut self,
        step: &Step,
        authority: &Authority,
        duties: &Duties,
        now_ms: u64,
        turn: &mut Turn,
    ) -> Result<bool, JournalError> {
        match step {
            Step::Prepare(run) => {
                let Some(duty) = duty_of(duties, *run) else {
                    return Ok(false);
                };
                self.preparing.insert(*run);
                let fence = duty.fence(run.epoch, run.attempt);
                let folder = self.folder_of(*run);
                turn.prepare.push(PrepareOrder {
                    run: *run,
                    fence,
                    work: Arc::clone(&duty.work),
                    folder,
                });
                Ok(true)
            }
            Step::ReportPrepared(_) | Step::ReportStarted(_) | Step::ReportExited(..) => {
                if self.due(step, now_ms) {
                    turn.commands.extend(self.command(step));
                }
                Ok(false)
            }
            // Executed in batches.
            Step::Spawn(_) | Step::Collect(_) => Ok(false),
            Step::Adopt(run) => {
                if let Some(Actual::Running { adopted, .. }) = self.actual.get_mut(run) {
                    *adopted = true;
                }
                self.renew(authority)?;
                Ok(true)
            }
            Step::Thaw(run) => {
                let Some(until_boot_ms) = authority.deadline_ms else {
                    return Ok(false);
                };
                let observed = self.processes.order(*run, Order::Thaw { until_boot_ms });
                self.observe(*run, &observed)?;
                Ok(false)
            }
            Step::Stop(run, grace_ms) => {
                let order = if *grace_ms == 0 {
                    Order::Kill
                } else {
                    Order::Stop { grace_ms: *grace_ms }
                };
                let observed = self.processes.order(*run, order);
                self.observe(*run, &observed)?;
                Ok(matches!(observed, Observed::Ended(_)))
            }
            Step::EndUnknown(name) => {
                let gone = self.processes.end_unknown(name);
                let outcome = if gone { "was killed" } else { "could not be killed" };
                turn.notes.push(format!("orphaned workload {name} {outcome}"));
                if gone {
                    self.unknown.retain(|other| other != name);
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

    fn folder_of(&self, run: RunKey) -> PathBuf {
        self.folder.join(format!("{FOLDER_PREFIX}{run}"))
    }

    /// Whether a report is due. If so, schedules its next retry.
    fn due(&mut self, step: &Step, now_ms: u64) -> bool {
        let gap = match self.reported.get(step) {
            Some((next, _)) if now_ms < *next => return false,
            Some((_, gap)) => (gap * 2).min(REPORT_AGAIN_MS_MAX),
            None => REPORT_AGAIN_MS,
        };
        self.reported.insert(step.clone(), (now_ms + gap, gap));
        true
    }

    fn command(&self, step: &Step) -> Option<Command> {
        let node = self.outfit.node;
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
            Step::ReportExited(run, how) => {
                let exit = match (how, self.actual.get(run)) {
                    (ReportedExit::Recorded, Some(Actual::Ended(exit))) => exit.clone(),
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

fn duty_of(duties: &Duties, run: RunKey) -> Option<&Duty> {
    duties.members.get(&(run.lease, run.epoch))
}

/// Whether this run is still the next attempt of a waiting placement.
fn awaited(duties: &Duties, run: RunKey) -> bool {
    duty_of(duties, run).is_some_and(|duty| duty.standing == Standing::Waiting && duty.attempt.0 + 1 == run.attempt.0)
}

fn actual_of(observed: &Observed, adopted: bool) -> Actual {
    match observed {
        Observed::Running { frozen, ending, .. } => Actual::Running {
            frozen: *frozen,
            adopted,
            ending: *ending,
        },
        Observed::Silent => Actual::Silent,
        Observed::Ended(exit) => Actual::Ended(exit.clone()),
    }
}

/// Whether the state proves that the program started. Exit codes 126 and 127 do not, because a failed exec produces
/// them too.
fn shows_a_start(actual: &Actual) -> bool {
    match actual {
        Actual::Running { .. } => true,
        Actual::Ended(Exit::Code(code)) => !matches!(code, 126 | 127),
        Actual::Ended(exit) => exit.implies_started(),
        Actual::Silent => false,
    }
}

fn end_entry(run: RunKey, actual: &Actual) -> Option<Entry> {
    match actual {
        Actual::Ended(exit) => Some(Entry::Ended(run, exit.clone())),
        _ => None,
    }
}

#[cfg(test)]
pub(crate) mod tests;
