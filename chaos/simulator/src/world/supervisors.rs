//! Models one machine's workload supervisors, running programs that only consume time.
//!
//! Supervisors survive a daemon restart but not a power loss. The production [`Lifecycle`] decides every transition.
//! Signal latency is random, up to the guaranteed bound. Each start and stop of execution is reported to the checkers
//! immediately.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use holdfast_executor::assignment::RunKey;
use holdfast_executor::processes::{ObservedState, Processes, exit_of, run_time_of, running};
use holdfast_executor::supervisor::lifecycle::{Action, EndCause, Lifecycle, Phase, RunRequest};
use holdfast_executor::supervisor::record::ExitRecord;
use holdfast_executor::supervisor::spec::{DeadlinePolicy, Spec};
use holdfast_proto::billing::runtime::RunTime;
use holdfast_proto::id::{Fence, LeaseId, NodeId};
use holdfast_proto::limits::STOP_BOUND_MS;
use holdfast_proto::placement::Exit;
use holdfast_proto::time::Span;
use holdfast_storage::disk::Disk as _;
use openraft_rt::AsyncRuntime as _;
use tokio::sync::Notify;

use super::clock::true_wall_ms;
use super::fencing::FencedStore;
use super::judge::Judge;
use super::working_copies::WorkingCopies;
use super::{checkpoint_files, shards};
use crate::check::Observation;
use crate::disk::SimulatedDisk;
use crate::random::Stream;
use crate::runtime::{self, Host, Simulated};
use crate::trace::Kind;

/// Execution time between checkpoints.
const CHECKPOINT_INTERVAL_MS: u64 = 700;
/// How long a hung supervisor is unresponsive.
const HANG_MS: u64 = 900;
/// Share of renewals at which the supervisor hangs.
const HANGS_PER_1000: u64 = 2;
/// The longest that a workload takes to exit once it handles SIGTERM. This may overrun its grace period.
const SHUTDOWN_MS_MAX: u64 = 1_500;
/// 128 + SIGTERM, as shells report it.
const SIGTERM_EXIT_CODE: i32 = 143;
/// A program exits with 0 if this variable is `true`, so that the tasks of one array can differ.
pub(super) const SUCCEEDS: &str = "SUCCEEDS";

/// A simulated program, parsed from its arguments and environment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Program {
    /// Execution time until it exits by itself.
    work_ms: u64,
    /// Its exit code.
    code: i32,
    /// Whether it writes checkpoints.
    checkpoints: bool,
    fence: Fence,
    rank: u32,
    ranks: u32,
}

impl Program {
    fn of(run: RunKey, spec: &Spec) -> Self {
        let arg = |at: usize| spec.argv.get(at).map(String::as_str);
        let env = |name: &str| spec.env.get(name).map(String::as_str).unwrap_or_default();
        Self {
            work_ms: arg(1).and_then(|arg| arg.parse().ok()).unwrap_or(1_000),
            code: arg(2)
                .filter(|_| env(SUCCEEDS) != "true")
                .and_then(|arg| arg.parse().ok())
                .unwrap_or(0),
            checkpoints: arg(3) == Some("saves"),
            fence: Fence {
                token: env("HOLDFAST_FENCING_TOKEN").parse().unwrap_or_default(),
                epoch: run.epoch,
                attempt: run.attempt,
            },
            rank: env("HOLDFAST_RANK").parse().unwrap_or(0),
            ranks: env("HOLDFAST_WORLD_SIZE").parse().unwrap_or(1),
        }
    }
}

/// One supervised run. All times are on the machine's boot clock.
struct Run {
    lifecycle: Lifecycle,
    program: Program,
    runs_past_deadline: bool,
    started_ms: u64,
    /// The run time in its exit or progress record, and when that was written.
    recorded_time: Option<(RunTime, u64)>,
    /// Accumulated execution time, up to `since_ms` if that is set.
    worked_ms: u64,
    /// When it last started or thawed. `None` while it is not executing.
    since_ms: Option<u64>,
    /// When a pending freeze or kill takes effect.
    halt_at_ms: Option<u64>,
    /// When it will exit in response to SIGTERM.
    exit_at_ms: Option<u64>,
    /// When it got SIGTERM because its lease expired or ran out of money.
    expired_ms: Option<u64>,
    /// How long it ignores SIGTERM: all but the last second of its grace period.
    sigterm_delay_ms: u64,
    checkpoint_at_ms: Option<u64>,
    hung_until_ms: Option<u64>,
    code: Option<i32>,
    launch_error: Option<String>,
    exit: Option<Exit>,
    /// Whether the exit has been reported to the daemon.
    exit_reported: bool,
    /// The machine has lost power since its start.
    rebooted: bool,
}

impl Run {
    fn next_ms(&self) -> Option<u64> {
        if self.exit.is_some() {
            return None;
        }
        let done = self
            .since_ms
            .map(|since| since + self.program.work_ms.saturating_sub(self.worked_ms));
        let own = [
            done,
            self.halt_at_ms,
            self.exit_at_ms,
            self.checkpoint_at_ms,
            self.lifecycle.next_wake(),
        ];
        own.into_iter().flatten().min()
    }

    /// Returns the total execution time at `now_ms`, or `None` while it is not executing.
    fn execution_time_ms(&self, now_ms: u64) -> Option<u64> {
        Some(self.worked_ms + now_ms.saturating_sub(self.since_ms?))
    }

    fn observed(&self, now_ms: u64) -> ObservedState {
        match &self.exit {
            Some(exit) => ObservedState::Ended(exit.clone()),
            None if self.hung_until_ms.is_some_and(|until| now_ms < until) => ObservedState::Silent,
            None => running(self.lifecycle.phase(), self.lifecycle.frozen_ms(now_ms)),
        }
    }

    /// Adds the time since the expiry to a measurement taken at `now_ms`.
    fn with_stop(&self, mut time: RunTime, now_ms: u64) -> RunTime {
        time.stopping = self.expired_ms.map(|since_ms| Span(now_ms.saturating_sub(since_ms)));
        time
    }

    /// Records the exit, if the run has ended.
    fn record(&mut self, run: RunKey, now_ms: u64) {
        let Phase::Ended { cause } = self.lifecycle.phase() else {
            return;
        };
        let record = ExitRecord {
            run: run.to_string(),
            cause,
            code: self.code,
            signal: None,
            oom_kills: 0,
            launch_error: self.launch_error.clone(),
            started_boot_ms: Some(self.started_ms),
            ended_boot_ms: now_ms,
            frozen_ms: self.lifecycle.frozen_ms(now_ms),
            output_lost_bytes: 0,
            boot_id: String::new(),
        };
        self.recorded_time = Some((self.with_stop(run_time_of(&record), now_ms), now_ms));
        self.exit = Some(exit_of(&record));
    }
}

struct Inner {
    runs: BTreeMap<RunKey, Run>,
    rng: Stream,
}

struct Shared {
    node: NodeId,
    host: Host,
    disk: SimulatedDisk,
    judge: Judge,
    copies: WorkingCopies,
    fenced_store: FencedStore,
    inner: Mutex<Inner>,
    /// Wakes the timer loop when the next deadline may have moved earlier.
    reschedule: Notify,
    /// Wakes the daemon's executor, e.g. after an exit.
    wakeup: Notify,
}

/// A shared handle to one machine's supervisors.
#[derive(Clone)]
pub struct Supervisors(Arc<Shared>);

impl Supervisors {
    /// Creates the model with no runs.
    pub fn new(node: NodeId, host: Host, disk: SimulatedDisk, judge: Judge, fenced_store: FencedStore) -> Self {
        let inner = Inner {
            runs: BTreeMap::new(),
            rng: runtime::stream("supervisors", &[node.0]),
        };
        Self(Arc::new(Shared {
            node,
            host,
            disk,
            copies: WorkingCopies::new(node, judge.clone()),
            judge,
            fenced_store,
            inner: Mutex::new(inner),
            reschedule: Notify::new(),
            wakeup: Notify::new(),
        }))
    }

    fn inner(&self) -> MutexGuard<'_, Inner> {
        self.0.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn now_ms(&self) -> u64 {
        runtime::local_now_of(self.0.host).since_boot_ns() / 1_000_000
    }

    /// Drives the runs' timers forever, even while the daemon is paused or down.
    pub async fn run_timers(self) {
        loop {
            let next_ms = self.inner().runs.values().filter_map(Run::next_ms).min();
            let due = async {
                match next_ms {
                    Some(at_ms) => runtime::sleep_until_of(self.0.host, at_ms).await,
                    None => std::future::pending().await,
                }
            };
            Simulated::select2(due, self.0.reschedule.notified()).await;
            self.advance();
        }
    }

    /// Wakes the daemon's executor.
    pub fn wake(&self) {
        self.0.wakeup.notify_one();
    }

    /// Waits for a run to exit or for [`Self::wake`].
    pub async fn notified(&self) {
        self.0.wakeup.notified().await;
    }

    /// Describes a lease's runs on this machine, for a failure report.
    pub fn describe(&self, lease: LeaseId) -> String {
        let inner = self.inner();
        let runs = inner.runs.iter().filter(|(key, _)| key.lease == lease);
        let descriptions = runs.map(|(key, run)| {
            let reported = if run.exit_reported {
                "exit reported"
            } else {
                "no exit reported"
            };
            format!(
                "; {key} on {} is {:?}, {:?}, {reported}",
                self.0.node,
                run.lifecycle.phase(),
                run.exit
            )
        });
        descriptions.collect()
    }

    /// Whether the run in this directory was started since the last power loss.
    pub(super) fn ran_since_boot(&self, directory: &Path) -> bool {
        let key = directory
            .file_name()
            .and_then(|name| name.to_str()?.strip_prefix("lease-")?.parse().ok());
        key.is_some_and(|key| self.inner().runs.get(&key).is_some_and(|run| !run.rebooted))
    }

    pub(super) fn copies(&self) -> &WorkingCopies {
        &self.0.copies
    }

    /// Whether a run has processes, even frozen ones.
    pub(super) fn is_running(&self, key: RunKey) -> bool {
        self.inner().runs.get(&key).is_some_and(|run| run.exit.is_none())
    }

    /// Simulates a power loss: all runs stop and are reported as `Vanished`, and existing exit records survive.
    pub fn lose_power(&self) {
        let mut inner = self.inner();
        for (key, run) in &mut inner.runs {
            run.rebooted = true;
            if run.exit.is_none() {
                let now_ms = self.now_ms();
                self.halt(*key, run, now_ms);
                let time = RunTime::new(
                    Span(now_ms.saturating_sub(run.started_ms)),
                    Span(run.lifecycle.frozen_ms(now_ms)),
                );
                (run.exit, run.recorded_time) = (Some(Exit::Vanished), Some((run.with_stop(time, now_ms), now_ms)));
            }
        }
        self.copies().lose_power();
    }

    /// Processes all timers that are due.
    fn advance(&self) {
        let now_ms = self.now_ms();
        let mut inner = self.inner();
        let Inner { runs, rng } = &mut *inner;
        for (key, run) in runs.iter_mut() {
            self.catch_up(*key, run, now_ms, rng);
        }
    }

    fn catch_up(&self, key: RunKey, run: &mut Run, now_ms: u64, rng: &mut Stream) {
        while let Some(at_ms) = run.next_ms().filter(|at| *at <= now_ms) {
            self.fire_timers(key, run, at_ms, rng);
        }
    }

    /// Processes one run's timers that are due at `at_ms`.
    fn fire_timers(&self, key: RunKey, run: &mut Run, at_ms: u64, rng: &mut Stream) {
        if run.halt_at_ms.take_if(|halt_at_ms| *halt_at_ms <= at_ms).is_some() {
            self.halt(key, run, at_ms);
            if matches!(run.lifecycle.phase(), Phase::Frozen { .. }) {
                self.0.judge.froze(self.0.node, key);
            }
            self.reap(key, run, at_ms);
        }
        let done = run
            .execution_time_ms(at_ms)
            .is_some_and(|worked| worked >= run.program.work_ms);
        let exits = run.exit_at_ms.take_if(|exits| *exits <= at_ms).is_some();
        if done || exits {
            run.code = Some(if done { run.program.code } else { SIGTERM_EXIT_CODE });
            self.halt(key, run, at_ms);
            match run.lifecycle.main_ended(EndCause::Exited, at_ms) {
                // A kill was already pending, and no process is left.
                None => self.reap(key, run, at_ms),
                action => self.apply_action(key, run, action, at_ms, rng),
            }
        }
        if run.checkpoint_at_ms.take_if(|save| *save <= at_ms).is_some() {
            self.save(key, run, at_ms);
        }
        let action = run.lifecycle.tick(at_ms);
        self.apply_action(key, run, action, at_ms, rng);
    }

    /// Uploads to the fenced external store. If that is accepted and the program uses checkpoints, writes one.
    fn save(&self, key: RunKey, run: &mut Run, at_ms: u64) {
        let Some(step) = run.execution_time_ms(at_ms) else {
            return;
        };
        run.checkpoint_at_ms = Some(at_ms + CHECKPOINT_INTERVAL_MS);
        self.copies().write(key);
        if !self.0.fenced_store.accepts(key.lease, run.program.fence) {
            return;
        }
        // Report to the checkers that the fencing gate accepted this write.
        self.0.judge.observe(&Observation::Took { run: key });
        if run.program.checkpoints {
            // The workload survives a disk error and retries at its next checkpoint.
            let _ = shards::save(
                &self.0.disk,
                key,
                run.program.rank,
                run.program.ranks,
                step - step % CHECKPOINT_INTERVAL_MS,
            );
        }
    }

    /// Finds the checkpoint to resume from. Returns its execution time, or 0 if there is none.
    fn resume(&self, key: RunKey, rank: u32) -> u64 {
        let restored = shards::resume(&self.0.disk, key);
        let found = restored.as_ref().map(|(step, digest, _)| (*step, *digest));
        let (step, missing) = restored
            .map(|(step, _, missing)| (Some(step), missing))
            .unwrap_or_default();
        self.0.judge.observe(&Observation::Restored {
            run: key,
            step,
            missing,
        });
        self.0.judge.observe(&Observation::Began { run: key, rank, found });
        found.map_or(0, |(step, _)| step)
    }

    fn apply_action(&self, key: RunKey, run: &mut Run, action: Option<Action>, at_ms: u64, rng: &mut Stream) {
        match action {
            Some(Action::Freeze | Action::Kill) if run.since_ms.is_some() => {
                // A second request must not delay a pending freeze or kill.
                let halt_at_ms = at_ms + rng.between(0, STOP_BOUND_MS);
                run.halt_at_ms = Some(run.halt_at_ms.map_or(halt_at_ms, |before| before.min(halt_at_ms)));
            }
            Some(Action::Kill) => self.reap(key, run, at_ms),
            Some(Action::Thaw) => {
                run.halt_at_ms = None;
                self.start_executing(key, run, at_ms);
            }
            Some(Action::Terminate) => {
                let is_expired =
                    matches!(run.lifecycle.phase(), Phase::Stopping { cause, .. } if cause == EndCause::RunUntil);
                run.expired_ms = is_expired.then_some(at_ms);
                run.exit_at_ms = Some(at_ms + run.sigterm_delay_ms + rng.between(0, SHUTDOWN_MS_MAX));
            }
            Some(Action::Freeze) | None => {}
        }
    }

    /// Handles a run that has stopped executing. If it was being killed, records the exit and wakes the daemon.
    fn reap(&self, key: RunKey, run: &mut Run, at_ms: u64) {
        run.lifecycle.emptied();
        run.record(key, at_ms);
        if run.exit.is_some() {
            self.0.wakeup.notify_one();
        }
    }

    fn start_executing(&self, key: RunKey, run: &mut Run, at_ms: u64) {
        if run.since_ms.is_none() {
            run.since_ms = Some(at_ms);
            run.checkpoint_at_ms = Some(at_ms + CHECKPOINT_INTERVAL_MS);
            self.report_execution(key, run, true);
        }
    }

    fn halt(&self, key: RunKey, run: &mut Run, at_ms: u64) {
        if let Some(worked_ms) = run.execution_time_ms(at_ms) {
            (run.worked_ms, run.since_ms) = (worked_ms, None);
            (run.checkpoint_at_ms, run.exit_at_ms, run.halt_at_ms) = (None, None, None);
            // Write once more at the stop, so that a skipped final snapshot loses data.
            self.copies().write(key);
            self.report_execution(key, run, false);
        }
    }

    fn report_execution(&self, key: RunKey, run: &Run, executes: bool) {
        let start = u64::from(key.epoch.0) << 32 | u64::from(key.attempt.0);
        runtime::note(self.0.host, Kind::Execute, [key.lease.index, start, executes.into()]);
        self.0.judge.observe(&Observation::Executes {
            node: self.0.node,
            run: key,
            executes,
            keeps: run.runs_past_deadline,
            at_ms: true_wall_ms(),
        });
    }
}

impl Processes for Supervisors {
    fn recover(&mut self) -> BTreeMap<RunKey, ObservedState> {
        let now_ms = self.now_ms();
        let mut inner = self.inner();
        let found = inner.runs.iter_mut().map(|(key, run)| {
            run.exit_reported = run.exit.is_some();
            (*key, run.observed(now_ms))
        });
        found.collect()
    }

    fn launch(&mut self, key: RunKey, spec: &Spec) -> ObservedState {
        assert_eq!(spec.validate(), Ok(()), "the executor must produce valid specs");
        let now_ms = self.now_ms();
        let mut inner = self.inner();
        let Inner { runs, rng } = &mut *inner;
        let run = runs.entry(key).or_insert_with(|| {
            let mut run = Run {
                lifecycle: Lifecycle::new(spec),
                program: Program::of(key, spec),
                runs_past_deadline: spec.policy == DeadlinePolicy::Keep,
                started_ms: now_ms,
                recorded_time: None,
                worked_ms: 0,
                since_ms: None,
                halt_at_ms: None,
                exit_at_ms: None,
                expired_ms: None,
                sigterm_delay_ms: spec.grace_ms.saturating_sub(1_000),
                checkpoint_at_ms: None,
                hung_until_ms: None,
                code: None,
                launch_error: None,
                exit: None,
                exit_reported: false,
                rebooted: false,
            };
            if run.lifecycle.may_launch(now_ms) {
                run.lifecycle.launched();
                self.copies().open(key);
                run.worked_ms = self.resume(key, run.program.rank);
                self.start_executing(key, &mut run, now_ms);
            } else {
                run.launch_error = Some("the deadline had passed before the program was started".to_owned());
                let action = run.lifecycle.main_ended(EndCause::LaunchFailed, now_ms);
                self.apply_action(key, &mut run, action, now_ms, rng);
            }
            run
        });
        run.exit_reported = run.exit.is_some();
        let observed = run.observed(now_ms);
        drop(inner);
        self.0.reschedule.notify_one();
        observed
    }

    /// Sends a request to a run's supervisor. A hung one ignores all but stop and kill, and is reported as `Silent`.
    fn order(&mut self, key: RunKey, request: RunRequest) -> ObservedState {
        let now_ms = self.now_ms();
        let mut inner = self.inner();
        let Inner { runs, rng } = &mut *inner;
        let Some(run) = runs.get_mut(&key) else {
            return ObservedState::Ended(Exit::NotStarted);
        };
        let ends = matches!(request, RunRequest::Stop { .. } | RunRequest::Kill);
        if run.exit.is_none() && !ends && rng.chance(HANGS_PER_1000) {
            run.hung_until_ms = Some(now_ms + HANG_MS);
        }
        if run.exit.is_none() && (ends || run.observed(now_ms) != ObservedState::Silent) {
            // A deadline takes precedence over a request that arrives at the same instant.
            self.catch_up(key, run, now_ms, rng);
            if let Ok(action) = run.lifecycle.handle(request, now_ms) {
                self.apply_action(key, run, action, now_ms, rng);
            }
        }
        run.exit_reported = run.exit.is_some();
        let observed = run.observed(now_ms);
        drop(inner);
        // A thaw sets a new deadline, well before any timer that was pending during the freeze.
        if ends || matches!(request, RunRequest::Thaw { .. }) {
            self.0.reschedule.notify_one();
        }
        observed
    }

    fn poll(&mut self, now_ms: u64) -> Vec<(RunKey, ObservedState)> {
        let mut inner = self.inner();
        let mut changed = Vec::new();
        for (key, run) in &mut inner.runs {
            let recovered = run.hung_until_ms.take_if(|until| *until <= now_ms).is_some();
            if recovered || (run.exit.is_some() && !run.exit_reported) {
                run.exit_reported = run.exit.is_some();
                changed.push((*key, run.observed(now_ms)));
            }
        }
        changed
    }

    fn unknown(&mut self, known: &BTreeSet<RunKey>) -> Vec<String> {
        let inner = self.inner();
        let strays = inner
            .runs
            .iter()
            .filter(|(key, run)| run.exit.is_none() && !known.contains(*key));
        strays.map(|(key, _)| key.to_string()).collect()
    }

    fn end_unknown(&mut self, name: &str) -> bool {
        let now_ms = self.now_ms();
        let mut inner = self.inner();
        if let Ok(key) = name.parse::<RunKey>()
            && let Some(mut run) = inner.runs.remove(&key)
        {
            self.halt(key, &mut run, now_ms);
        }
        true
    }

    fn run_time(&mut self, key: RunKey, now_ms: u64) -> Option<RunTime> {
        let inner = self.inner();
        let run = inner.runs.get(&key)?;
        match run.observed(now_ms) {
            ObservedState::Running { frozen_ms, .. } => {
                let time = RunTime::new(Span(now_ms.saturating_sub(run.started_ms)), Span(frozen_ms));
                Some(run.with_stop(time, now_ms))
            }
            ObservedState::Silent | ObservedState::Ended(_) => run
                .recorded_time
                .map(|(time, ended_ms)| time.exited(Span(now_ms.saturating_sub(ended_ms)))),
        }
    }

    fn discard(&mut self, run: RunKey) {
        self.inner().runs.remove(&run);
        // A disk error leaves the directory behind, as in production.
        let _ = self.0.disk.remove_all(&checkpoint_files::run_dir(run));
    }
}

released_names!(world::supervisors);
