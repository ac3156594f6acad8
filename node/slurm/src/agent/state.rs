//! What one agent runs, and how it stops.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Write};
use std::os::unix::process::CommandExt;
use std::process::{Child, Command};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use holdfast_base::env::{Clock, OsClock};
use nix::libc::{SIGKILL, SIGTERM};
use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process, kill_process_group, waitid};

use super::job::Job;
use super::lock;
use super::message::{Outcome, Scope};
use super::step::Step;
use crate::link::Link;

/// The lease's time begins a moment before or after the agent's.
const EXPIRY_SLACK_S: u64 = 5;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Phase {
    #[default]
    Running,
    /// It is being requeued, and has had its own signal in place of SIGTERM.
    Saving,
    Terminating,
    Killed,
}

#[derive(Debug, Default)]
pub(super) struct State {
    pub(super) phase: Phase,
    /// The script, and each task with its step. Each leads a process group, and is reaped only after it has left here.
    processes: BTreeMap<i32, Option<u32>>,
    /// On rank 0: the steps that hold resources, and how many have been granted.
    pub(super) steps: Vec<Step>,
    pub(super) granted: u32,
    /// Steps whose tasks may no longer start.
    killed: BTreeSet<u32>,
    /// The job has had the signal of its `--signal`, or has no need of it.
    pub(super) is_warned: bool,
    /// On rank 0, that of the script or of the holder. Elsewhere it is set once rank 0 has ended.
    pub(super) outcome: Option<Outcome>,
    pub(super) is_held: bool,
    /// By name. Those that have ended stay, so that none begins twice.
    pub(super) sessions: BTreeMap<String, Weak<Link>>,
    /// The sessions that run an `srun`, or have yet to deliver its end.
    pub(super) entered: u32,
    /// The script's standard error.
    pub(super) log: Option<std::fs::File>,
}

impl State {
    pub(super) fn signal(&mut self, number: i32, scope: Scope) {
        if let (Scope::Step(step), SIGKILL) = (scope, number) {
            self.killed.insert(step);
        }
        let Some(signal) = Signal::from_named_raw(number) else {
            return;
        };
        for (pid, step) in self
            .processes
            .iter()
            .filter_map(|(pid, step)| Some((Pid::from_raw(*pid)?, step)))
        {
            // A process may have exited just now.
            let _ = match (scope, step) {
                (Scope::Batch, None) => kill_process(pid, signal),
                (Scope::All, _) | (Scope::Steps, Some(_)) => kill_process_group(pid, signal),
                (Scope::Step(wanted), Some(own)) if wanted == *own => kill_process_group(pid, signal),
                _ => Ok(()),
            };
        }
    }

    /// A job that is being stopped lasts until its steps have used their time.
    pub(super) fn is_over(&self) -> bool {
        let is_idle = self.processes.is_empty() && self.steps.is_empty();
        match self.phase {
            Phase::Running => self.outcome.is_some(),
            Phase::Saving => self.outcome.is_some() && is_idle,
            Phase::Terminating => is_idle,
            Phase::Killed => self.processes.is_empty(),
        }
    }
}

/// Waits for a child's exit, without reaping it.
pub(super) fn await_exit(pid: Pid) -> Outcome {
    let status = rustix::io::retry_on_intr(|| waitid(WaitId::Pid(pid), WaitIdOptions::EXITED | WaitIdOptions::NOWAIT));
    let (signal, code) = status
        .ok()
        .flatten()
        .map_or((None, None), |it| (it.terminating_signal(), it.exit_status()));
    signal.map_or(Outcome::Code(code.unwrap_or(1) as u8), Outcome::Signal)
}

pub(super) struct Agent {
    pub(super) job: Job,
    state: Mutex<State>,
    changed: Condvar,
}

impl Agent {
    pub(super) fn new(job: Job) -> Arc<Self> {
        let (state, changed) = Default::default();
        Arc::new(Self { job, state, changed })
    }

    pub(super) fn change<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let result = change(&mut lock(&self.state));
        self.changed.notify_all();
        result
    }

    pub(super) fn wait_until(&self, mut is_met: impl FnMut(&State) -> bool) -> MutexGuard<'_, State> {
        let waited = self.changed.wait_while(lock(&self.state), |state| !is_met(state));
        waited.unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits while a condition holds, at most this long.
    pub(super) fn linger(&self, state: MutexGuard<'_, State>, limit: Duration, holds: impl Fn(&State) -> bool) {
        drop(self.changed.wait_timeout_while(state, limit, |state| holds(state)));
    }

    /// Starts the script, or a task of a step.
    pub(super) fn spawn(&self, command: &mut Command, step: Option<u32>) -> io::Result<Child> {
        self.change(|state| {
            if state.phase >= Phase::Terminating || step.is_some_and(|step| state.killed.contains(&step)) {
                return Err(io::Error::other("the job is being stopped"));
            }
            // In a session of its own, it would get the supervisor's SIGTERM at once, before any other signal.
            let child = command.process_group(0).spawn()?;
            state.processes.insert(child.id().cast_signed(), step);
            Ok(child)
        })
    }

    /// Waits for a process, and passes its outcome to `report` while it still counts as running.
    pub(super) fn reap(&self, mut child: Child, report: impl FnOnce(Outcome)) {
        let pid = Pid::from_child(&child);
        let outcome = await_exit(pid);
        if lock(&self.state)
            .processes
            .get(&pid.as_raw_pid())
            .is_some_and(Option::is_some)
        {
            // What a task leaves behind ends with it. What the script leaves ends with the lease.
            let _ = kill_process_group(pid, Signal::KILL);
        }
        report(outcome);
        self.change(|state| state.processes.remove(&pid.as_raw_pid()));
        let _ = child.wait();
    }

    /// Sends the signal of `--signal`, if the job has one.
    pub(super) fn warn(&self) {
        let Some(warning) = self.job.launch.warning else { return };
        let scope = if warning.is_for_batch {
            Scope::Batch
        } else {
            Scope::Steps
        };
        self.change(|state| {
            state.is_warned = true;
            state.signal(warning.signal.number(), scope);
        });
    }

    /// Follows the supervisor's SIGTERM. A job that will start again gets its own signal, on which tools save their state,
    /// and SIGTERM with the supervisor's second.
    pub(super) fn stop(self: &Arc<Self>) {
        // It exists already after an earlier signal.
        let _ = Job::mark_stopping();
        let may_save = self.job.launch.warning.is_some() && self.job.is_requeued();
        let saves = self.change(|state| {
            let saves = may_save && state.phase == Phase::Running && !state.is_warned;
            state.phase = state.phase.max(Phase::Saving);
            saves
        });
        if saves { self.warn() } else { self.terminate() }
    }

    /// Sends SIGTERM to everything, and SIGKILL after a while.
    pub(super) fn terminate(self: &Arc<Self>) {
        let (job, agent) = (&self.job, self.clone());
        let end_s = job
            .variables
            .get("SLURM_JOB_END_TIME")
            .and_then(|text| text.parse::<u64>().ok());
        let why = match end_s.is_some_and(|end_s| end_s.abs_diff(OsClock.wall_ms() / 1_000) <= EXPIRY_SLACK_S) {
            _ if job.is_requeued() => " DUE TO JOB REQUEUE",
            true => " DUE TO TIME LIMIT",
            false => "",
        };
        self.change(|state| {
            if state.phase < Phase::Terminating {
                if let Some(log) = &mut state.log {
                    let host = &job.hosts[job.rank].name;
                    let _ = writeln!(
                        log,
                        "slurmstepd: error: *** JOB {} ON {host} CANCELLED{why} ***",
                        job.id
                    );
                }
                state.phase = Phase::Terminating;
                state.signal(SIGTERM, Scope::All);
                std::thread::spawn(move || {
                    std::thread::sleep(Duration::from_millis(agent.job.launch.kill_wait_ms));
                    agent.change(|state| {
                        state.phase = Phase::Killed;
                        state.signal(SIGKILL, Scope::All);
                    });
                });
            }
        });
    }
}
