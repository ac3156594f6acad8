//! Computes the steps that take this node from its actual state to its desired state, as a pure function.
//!
//! This replica's state may be stale, so preparing, spawning, adopting, thawing and stopping all require a permit: a
//! valid node lease renewal whose commit index this replica has applied (see `RunPermit`). Without one, the node only
//! reports starts and exits that it has observed.
//!
//! An assignment's `standing` is its placement's status, and its `work` is the workload with its resources.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_proto::id::{Attempt, Epoch, Incarnation, LeaseId};
use holdfast_proto::placement::Exit;

use crate::assignment::{Assignment, Assignments, PlacementStatus, RankStatus, RunKey};

/// Grace period for the surviving ranks of a failed attempt: long enough to flush a file, short enough not to delay the
/// retry.
const RETRY_GRACE_MS: u64 = 2_000;

/// The actual state of one run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ActualState {
    /// Its processes exist.
    Running {
        /// Whether they are frozen.
        frozen: bool,
        /// Whether this incarnation spawned or adopted the run, and so renews its deadline.
        adopted: bool,
        /// Whether the run is being stopped.
        ending: bool,
    },
    /// Its supervisor is unresponsive or still launching.
    Silent,
    /// All of its processes have exited.
    Ended(Exit),
}

/// The desired and actual state to compare.
#[derive(Debug, Clone, Copy)]
pub struct DiffInput<'a> {
    /// This daemon's incarnation.
    pub incarnation: Incarnation,
    /// Whether the node holds a valid node lease renewal, and has applied the log up to that renewal's commit index.
    pub permitted: bool,
    /// This node's assignments.
    pub duties: &'a Assignments,
    /// The state of each run, from the journal and the supervisors.
    pub actual: &'a BTreeMap<RunKey, ActualState>,
    /// Names of orphans: processes and cgroups of this node that belong to no run in `actual`.
    pub unknown: &'a [String],
    /// Preparations in progress.
    pub preparing: &'a BTreeSet<RunKey>,
    /// Runs whose preparation has succeeded.
    pub ready: &'a BTreeSet<RunKey>,
    /// Runs whose program is known to have executed.
    pub ran: &'a BTreeSet<RunKey>,
    /// Leases that have expired or run out of money by the local clock, or will within a second.
    pub spent: &'a BTreeSet<LeaseId>,
}

/// One reconciliation step.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Step {
    /// Prepare the next attempt: check the node, fence off earlier attempts and fetch the checkpoint.
    Prepare(RunKey),
    /// Report that this incarnation has prepared the run.
    ReportPrepared(RunKey),
    /// Launch the run.
    Spawn(RunKey),
    /// Take over the renewal of the run's deadline.
    Adopt(RunKey),
    /// Thaw the run.
    Thaw(RunKey),
    /// Send SIGTERM, then SIGKILL after this grace period in milliseconds. Zero kills immediately.
    Stop(RunKey, u64),
    /// Kill an orphan.
    EndUnknown(String),
    /// Report that the run has started.
    ReportStarted(RunKey),
    /// Report how the run ended.
    ReportExited(RunKey, ReportedExit),
    /// Forget the run, and remove its files except for the logs.
    Collect(RunKey),
}

/// The kind of exit to report. It stands in for [`Exit`] so that steps can be `Ord`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum ReportedExit {
    /// As the supervisor recorded it.
    Recorded,
    /// Accepted, and never started here.
    NotStarted,
    /// Reported as started, but gone without a record.
    Vanished,
}

/// Returns the steps in execution order: start and exit reports first, and stops before launches.
pub fn diff(input: &DiffInput<'_>) -> Vec<Step> {
    let mut steps = Vec::new();
    for ((lease, epoch), assignment) in &input.duties.members {
        let rank = Rank {
            input,
            lease: *lease,
            epoch: *epoch,
            assignment,
        };
        rank.report(&mut steps);
        if input.permitted && !assignment.lost {
            rank.reconcile(&mut steps);
        }
    }
    for (run, actual) in input.actual {
        reconcile_unassigned(input, *run, actual, &mut steps);
    }
    if input.permitted {
        // Once an orphan is killed, a later diff reports its run as vanished.
        steps.extend(input.unknown.iter().cloned().map(Step::EndUnknown));
    }
    steps.sort_by_key(execution_order);
    steps
}

fn execution_order(step: &Step) -> u8 {
    match step {
        Step::ReportStarted(_) | Step::ReportExited(..) => 0,
        Step::Adopt(_) | Step::Thaw(_) => 1,
        Step::Stop(..) | Step::EndUnknown(_) => 2,
        Step::Spawn(_) => 3,
        Step::Prepare(_) | Step::ReportPrepared(_) => 4,
        Step::Collect(_) => 5,
    }
}

/// Reconciles this node's rank in one placement.
struct Rank<'a> {
    input: &'a DiffInput<'a>,
    lease: LeaseId,
    epoch: Epoch,
    assignment: &'a Assignment,
}

impl Rank<'_> {
    fn key(&self, attempt: Attempt) -> RunKey {
        RunKey {
            lease: self.lease,
            epoch: self.epoch,
            attempt,
        }
    }

    /// The run of the placement's last attempt.
    fn last(&self) -> RunKey {
        self.key(self.assignment.attempt)
    }

    /// The run of the next attempt.
    fn next(&self) -> RunKey {
        self.key(Attempt(self.assignment.attempt.0 + 1))
    }

    /// Reports starts and exits that the log lacks. They were observed locally and cannot go stale, so they need no
    /// permit.
    fn report(&self, steps: &mut Vec<Step>) {
        let last = self.last();
        match (self.input.actual.get(&last), self.assignment.run) {
            // Only started runs are billed, so even the shortest run reports its start before its exit. This is skipped
            // once the placement is no longer current.
            (Some(ActualState::Ended(exit)), RankStatus::Accepted(_))
                if self.assignment.standing == PlacementStatus::Current
                    && self.input.ran.contains(&last)
                    && exit.implies_started() =>
            {
                steps.push(Step::ReportStarted(last));
            }
            // The lease expired or ran out of money slightly earlier here than by the log's clock. Wait for the log to
            // end it: reporting the exit first would trigger another attempt.
            (Some(ActualState::Ended(Exit::Stopped)), _)
                if self.assignment.standing == PlacementStatus::Current && self.input.spent.contains(&self.lease) => {}
            // An exit is reported until the applied state shows it.
            (Some(ActualState::Ended(_)), RankStatus::Accepted(_) | RankStatus::Started) => {
                steps.push(Step::ReportExited(last, ReportedExit::Recorded));
            }
            // A start is reported until the applied state shows it.
            (Some(ActualState::Running { adopted: true, .. }), RankStatus::Accepted(_)) => {
                steps.push(Step::ReportStarted(last));
            }
            _ => {}
        }
        // A failed preparation consumes its attempt.
        let next = self.next();
        if self.assignment.standing == PlacementStatus::Waiting
            && matches!(self.input.actual.get(&next), Some(ActualState::Ended(_)))
        {
            steps.push(Step::ReportExited(next, ReportedExit::Recorded));
        }
    }

    /// Adds the steps that require a permit.
    fn reconcile(&self, steps: &mut Vec<Step>) {
        self.kill_superseded(steps);
        let last = self.last();
        match self.input.actual.get(&last) {
            Some(ActualState::Running {
                frozen,
                adopted,
                ending,
            }) => {
                self.reconcile_running(last, *frozen, *adopted, *ending, steps);
            }
            Some(ActualState::Silent) => steps.extend(self.stop_grace_ms().map(|grace_ms| Step::Stop(last, grace_ms))),
            Some(ActualState::Ended(_)) => self.prepare(steps),
            None => self.reconcile_absent(last, steps),
        }
    }

    /// Returns the grace period if the rank must stop: the lease's own if the placement is ending, a short one if only
    /// the attempt is over, and zero if the placement was replaced. Only the log stops a rank; losing its peers does
    /// not.
    fn stop_grace_ms(&self) -> Option<u64> {
        match (self.assignment.standing, self.assignment.run) {
            (PlacementStatus::Current, RankStatus::Accepted(_) | RankStatus::Started) => None,
            // According to the log nothing is running, so nothing may be.
            (PlacementStatus::Current, RankStatus::Idle | RankStatus::Exited) => Some(0),
            (PlacementStatus::Waiting, _) => Some(RETRY_GRACE_MS),
            (PlacementStatus::Ending, _) => Some(self.assignment.work.requested.terms.grace.0),
            (PlacementStatus::Replaced, _) => Some(0),
        }
    }

    fn reconcile_running(&self, run: RunKey, frozen: bool, adopted: bool, ending: bool, steps: &mut Vec<Step>) {
        if let Some(grace_ms) = self.stop_grace_ms() {
            if !adopted && !frozen && grace_ms > 0 {
                // Without renewals, the fencing deadline would cut the grace period short.
                steps.push(Step::Adopt(run));
            }
            if !ending {
                steps.push(Step::Stop(run, grace_ms));
            }
            return;
        }
        if ending {
            return;
        }
        if !adopted {
            // Adopt an accepted attempt regardless of which incarnation spawned it.
            steps.push(Step::Adopt(run));
        }
        if frozen {
            // Thawing is safe here: the node has a permit, and the placement is still current.
            steps.push(Step::Thaw(run));
        }
    }

    /// Handles an attempt that has neither processes nor an exit record here.
    fn reconcile_absent(&self, run: RunKey, steps: &mut Vec<Step>) {
        if self.has_orphans() || self.has_earlier_attempt() {
            // Those processes may be the run that the log refers to. Kill them before reporting anything.
            return;
        }
        match (self.assignment.standing, self.assignment.run) {
            // Only the incarnation that prepared an attempt may spawn it.
            (PlacementStatus::Current, RankStatus::Accepted(by)) if by == self.input.incarnation => {
                // An attempt can be accepted while an older run survives on a lost node, possibly this one.
                if self.is_free() {
                    steps.push(Step::Spawn(run));
                }
            }
            // This incarnation will never spawn the attempt, so the log must stop waiting for it.
            (_, RankStatus::Accepted(_)) => steps.push(Step::ReportExited(run, ReportedExit::NotStarted)),
            (_, RankStatus::Started) => steps.push(Step::ReportExited(run, ReportedExit::Vanished)),
            (_, RankStatus::Idle | RankStatus::Exited) => self.prepare(steps),
        }
    }

    /// Prepares the next attempt, once per incarnation, after the previous one has ended both in the log and locally.
    fn prepare(&self, steps: &mut Vec<Step>) {
        let next = self.next();
        let ended_in_log = matches!(self.assignment.run, RankStatus::Idle | RankStatus::Exited);
        if self.assignment.standing == PlacementStatus::Waiting
            && ended_in_log
            && self.is_free()
            && self.assignment.prepared != Some(self.input.incarnation)
            && !self.input.preparing.contains(&next)
            && !self.input.actual.contains_key(&next)
        {
            // Earlier attempts must be fenced off before the log can accept the new one.
            let ready = self.input.ready.contains(&next);
            steps.push(if ready {
                Step::ReportPrepared(next)
            } else {
                Step::Prepare(next)
            });
        }
    }

    /// Whether no process of this lease exists here.
    fn is_free(&self) -> bool {
        self.runs().all(|(_, actual)| matches!(actual, ActualState::Ended(_))) && !self.has_orphans()
    }

    /// This lease's runs. The node may remember thousands of others.
    fn runs(&self) -> impl Iterator<Item = (&RunKey, &ActualState)> {
        let first = RunKey {
            epoch: Epoch(0),
            ..self.key(Attempt(0))
        };
        self.input
            .actual
            .range(first..)
            .take_while(move |(run, _)| run.lease == first.lease)
    }

    /// Whether an earlier attempt of this placement is still alive. The log mistakes it for the last attempt if a
    /// peer's failed preparation has since consumed an attempt number.
    fn has_earlier_attempt(&self) -> bool {
        let last = self.last();
        let mut earlier = self.input.actual.range(self.key(Attempt(0))..last);
        earlier.any(|(_, actual)| !matches!(actual, ActualState::Ended(_)))
    }

    /// Whether this lease has orphaned processes here.
    fn has_orphans(&self) -> bool {
        let mut runs = self.input.unknown.iter().filter_map(|name| name.parse::<RunKey>().ok());
        runs.any(|run| run.lease == self.lease)
    }

    /// Kills all runs of this placement except its last attempt.
    fn kill_superseded(&self, steps: &mut Vec<Step>) {
        let last = self.last();
        for (run, actual) in self.runs() {
            if run.epoch == self.epoch && *run != last {
                kill(*run, actual, steps);
            }
        }
    }
}

fn kill(run: RunKey, actual: &ActualState, steps: &mut Vec<Step>) {
    match actual {
        ActualState::Running { ending: false, .. } | ActualState::Silent => steps.push(Step::Stop(run, 0)),
        ActualState::Running { .. } | ActualState::Ended(_) => {}
    }
}

/// Given a permit, kills a run that has no assignment, and garbage-collects it once its lease has left the state.
fn reconcile_unassigned(input: &DiffInput<'_>, run: RunKey, actual: &ActualState, steps: &mut Vec<Step>) {
    if input.duties.members.contains_key(&(run.lease, run.epoch)) || !input.permitted {
        return;
    }
    kill(run, actual, steps);
    // `remembered` holds the leases that have a directory here and are still in the state.
    if matches!(actual, ActualState::Ended(_)) && !input.duties.remembered.contains(&run.lease) {
        steps.push(Step::Collect(run));
    }
}

released_names!(diff);

#[cfg(test)]
pub(crate) mod tests;
