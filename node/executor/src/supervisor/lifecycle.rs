//! The lifecycle of one run, as a pure state machine: requests, process events and the time go in, and actions come
//! out.
//!
//! All times are milliseconds on the boot clock. Only a thaw request with a future deadline resumes a frozen workload,
//! and a kill is irreversible.

use holdfast_storage::planted::{self, PlantedBug};
use serde::{Deserialize, Serialize};

use super::spec::{DeadlinePolicy, Spec};

/// Why a run ended, or is being ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum EndCause {
    /// The workload's main process exited on its own.
    Exited,
    /// The program could not be started.
    LaunchFailed,
    /// The daemon requested a stop.
    Stopped,
    /// The node lease expired under the `stop` policy.
    Deadline,
    /// The lease expired or ran out of money.
    RunUntil,
    /// The workload stayed frozen for longer than `freeze_max_ms`.
    FreezeMax,
    /// A freeze failed or timed out.
    FreezeFailed,
    /// The daemon requested a kill.
    Killed,
    /// The guard died unexpectedly, taking the workload with it.
    GuardLost,
    /// The host is shutting down (the supervisor received SIGTERM, or systemd is stopping its scope).
    Shutdown,
}

/// A run's lifecycle phase.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", tag = "phase")]
pub enum Phase {
    /// The program has not been executed yet.
    Launching,
    /// The workload is running.
    Running,
    /// The workload is frozen.
    Frozen {
        /// When the freeze began.
        since_boot_ms: u64,
    },
    /// SIGTERM was sent, and the grace period is running.
    Stopping {
        /// When the grace period ends.
        kill_at_boot_ms: u64,
        /// The reason for the stop.
        cause: EndCause,
    },
    /// SIGKILL was sent, but processes may remain.
    Killing {
        /// The reason for the kill.
        cause: EndCause,
    },
    /// All processes are confirmed gone.
    Ended {
        /// The reason the run ended.
        cause: EndCause,
    },
}

/// An action for the supervisor to perform.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    /// Freeze the workload within the freeze timeout.
    Freeze,
    /// Thaw the workload.
    Thaw,
    /// Send SIGTERM to every process.
    Terminate,
    /// Send SIGKILL to every process, then thaw them.
    Kill,
}

/// A request from the daemon to a supervisor.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", tag = "order", deny_unknown_fields)]
pub enum RunRequest {
    /// Extend the fencing deadline and update the lease's expiry. This never shortens the deadline.
    Deadline {
        /// The fencing deadline from the node lease.
        until_boot_ms: u64,
        /// When the lease expires or runs out of money. `None` keeps the previous value.
        run_until_boot_ms: Option<u64>,
    },
    /// Cap the fencing deadline, which revokes the extension granted for a planned restart.
    Bound {
        /// The latest allowed deadline.
        until_boot_ms: u64,
    },
    /// Freeze now.
    Freeze,
    /// Thaw the workload.
    Thaw {
        /// The deadline of the renewal that permits the thaw.
        until_boot_ms: u64,
    },
    /// Send SIGTERM, then SIGKILL after the grace period.
    Stop {
        /// The grace period.
        grace_ms: u64,
    },
    /// Send SIGKILL immediately.
    Kill,
}

/// Why a control request was rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "kebab-case")]
pub enum RunRejection {
    /// The thaw's deadline has already passed.
    #[error("cannot thaw: the node lease renewal has expired")]
    Lapsed,
    /// A workload that is stopping cannot be thawed.
    #[error("the workload is stopping")]
    Ending,
    /// A workload that has not started or is stopping cannot be frozen.
    #[error("cannot freeze: the workload is not running")]
    NotRunning,
}

/// The state of one run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Lifecycle {
    policy: DeadlinePolicy,
    freeze_max_ms: u64,
    grace_ms: u64,
    deadline_ms: u64,
    run_until_ms: Option<u64>,
    phase: Phase,
    /// Total duration of past freezes, excluding the current one.
    frozen_ms: u64,
}

impl Lifecycle {
    /// Creates the lifecycle of a run that has not been launched yet.
    pub fn new(spec: &Spec) -> Self {
        Self {
            policy: spec.policy,
            freeze_max_ms: spec.freeze_max_ms,
            grace_ms: spec.grace_ms,
            deadline_ms: spec.deadline_boot_ms,
            run_until_ms: spec.run_until_boot_ms,
            phase: Phase::Launching,
            frozen_ms: 0,
        }
    }

    /// The current phase.
    pub fn phase(&self) -> Phase {
        self.phase
    }

    /// The current fencing deadline.
    pub fn deadline_ms(&self) -> u64 {
        if planted::has(PlantedBug::DeadlineIgnored) {
            return u64::MAX;
        }
        self.deadline_ms
    }

    /// When the lease expires or runs out of money, if known.
    pub fn run_until_ms(&self) -> Option<u64> {
        self.run_until_ms
    }

    /// Total time spent frozen, including the current freeze.
    pub fn frozen_ms(&self, now: u64) -> u64 {
        match self.phase {
            Phase::Frozen { since_boot_ms } => self.frozen_ms + now.saturating_sub(since_boot_ms),
            _ => self.frozen_ms,
        }
    }

    /// Whether the program may still be started, which requires that no applicable deadline has passed.
    pub fn may_launch(&self, now: u64) -> bool {
        let is_past_deadline = self.policy != DeadlinePolicy::Keep && now >= self.deadline_ms();
        let has_expired = self.run_until_ms.is_some_and(|until| now >= until);
        self.phase == Phase::Launching && !is_past_deadline && !has_expired
    }

    /// Records that the program has started.
    pub fn launched(&mut self) {
        if self.phase == Phase::Launching {
            self.phase = Phase::Running;
        }
    }

    /// Kills the remaining processes after the main process exited, failed to start or lost its guard.
    pub fn main_ended(&mut self, cause: EndCause, now: u64) -> Option<Action> {
        match self.phase {
            Phase::Killing { .. } | Phase::Ended { .. } => None,
            // An exit during the grace period keeps the stop's cause.
            Phase::Stopping { cause: stop, .. } => self.kill(stop, now),
            _ => self.kill(cause, now),
        }
    }

    /// Records that the guard froze the workload because the supervisor was late.
    pub fn frozen_by_guard(&mut self, now: u64) {
        if matches!(self.phase, Phase::Launching | Phase::Running) {
            self.phase = Phase::Frozen { since_boot_ms: now };
        }
    }

    /// Escalates a failed freeze to a kill.
    pub fn freeze_failed(&mut self, now: u64) -> Option<Action> {
        self.kill(EndCause::FreezeFailed, now)
    }

    /// Records that all processes are gone.
    pub fn emptied(&mut self) {
        if let Phase::Killing { cause } = self.phase {
            self.phase = Phase::Ended { cause };
        }
    }

    /// Handles a request from the daemon.
    pub fn handle(&mut self, request: RunRequest, now: u64) -> Result<Option<Action>, RunRejection> {
        match request {
            RunRequest::Deadline {
                until_boot_ms,
                run_until_boot_ms,
            } => {
                self.deadline_ms = self.deadline_ms.max(until_boot_ms);
                self.run_until_ms = run_until_boot_ms.or(self.run_until_ms);
                Ok(None)
            }
            RunRequest::Bound { until_boot_ms } => {
                self.deadline_ms = self.deadline_ms.min(until_boot_ms);
                Ok(None)
            }
            RunRequest::Freeze => match self.phase {
                Phase::Running => Ok(Some(self.freeze(now))),
                Phase::Frozen { .. } => Ok(None),
                _ => Err(RunRejection::NotRunning),
            },
            RunRequest::Thaw { until_boot_ms } => self.thaw(until_boot_ms, now),
            RunRequest::Stop { grace_ms } => Ok(self.stop(EndCause::Stopped, grace_ms, now)),
            RunRequest::Kill => Ok(self.kill(EndCause::Killed, now)),
        }
    }

    /// Stops the workload gracefully because the host is shutting down.
    pub fn shutdown(&mut self, now: u64) -> Option<Action> {
        self.stop(EndCause::Shutdown, self.grace_ms, now)
    }

    /// Stops the workload gracefully at its own request, which counts as an exit.
    pub(super) fn complete(&mut self, now: u64) -> Option<Action> {
        self.stop(EndCause::Exited, self.grace_ms, now)
    }

    /// Enforces the deadlines that have passed by `now`.
    pub fn tick(&mut self, now: u64) -> Option<Action> {
        match self.phase {
            Phase::Launching | Phase::Running if self.run_until_ms.is_some_and(|until| now >= until) => {
                self.stop(EndCause::RunUntil, self.grace_ms, now)
            }
            Phase::Launching | Phase::Running if now >= self.deadline_ms() => match self.policy {
                DeadlinePolicy::Freeze => Some(self.freeze(now)),
                DeadlinePolicy::Stop => self.kill(EndCause::Deadline, now),
                DeadlinePolicy::Keep => None,
            },
            Phase::Frozen { since_boot_ms } if now >= since_boot_ms.saturating_add(self.freeze_max_ms) => {
                self.kill(EndCause::FreezeMax, now)
            }
            Phase::Frozen { .. } if self.run_until_ms.is_some_and(|until| now >= until) => {
                self.kill(EndCause::RunUntil, now)
            }
            Phase::Stopping { cause, .. } if self.is_fenced(now) => self.kill(cause, now),
            Phase::Stopping { kill_at_boot_ms, cause } if now >= kill_at_boot_ms => self.kill(cause, now),
            _ => None,
        }
    }

    /// When `tick` next has something to do.
    pub fn next_wake(&self) -> Option<u64> {
        let deadline = (self.policy != DeadlinePolicy::Keep).then_some(self.deadline_ms());
        let earliest = |times: [Option<u64>; 2]| times.into_iter().flatten().min();
        match self.phase {
            Phase::Launching | Phase::Running => earliest([deadline, self.run_until_ms]),
            Phase::Frozen { since_boot_ms } => earliest([
                Some(since_boot_ms.saturating_add(self.freeze_max_ms)),
                self.run_until_ms,
            ]),
            Phase::Stopping { kill_at_boot_ms, .. } => earliest([deadline, Some(kill_at_boot_ms)]),
            Phase::Killing { .. } | Phase::Ended { .. } => None,
        }
    }

    /// Whether the fencing deadline applies and has passed. It also cuts a grace period short, because a stopping
    /// workload still executes.
    fn is_fenced(&self, now: u64) -> bool {
        self.policy != DeadlinePolicy::Keep && now >= self.deadline_ms()
    }

    fn freeze(&mut self, now: u64) -> Action {
        self.phase = Phase::Frozen { since_boot_ms: now };
        Action::Freeze
    }

    fn thaw(&mut self, until_ms: u64, now: u64) -> Result<Option<Action>, RunRejection> {
        match self.phase {
            Phase::Stopping { .. } | Phase::Killing { .. } | Phase::Ended { .. } => return Err(RunRejection::Ending),
            _ if until_ms <= now => return Err(RunRejection::Lapsed),
            _ => self.deadline_ms = self.deadline_ms.max(until_ms),
        }
        let Phase::Frozen { since_boot_ms } = self.phase else {
            return Ok(None);
        };
        self.frozen_ms += now.saturating_sub(since_boot_ms);
        self.phase = Phase::Running;
        Ok(Some(Action::Thaw))
    }

    fn stop(&mut self, cause: EndCause, grace_ms: u64, now: u64) -> Option<Action> {
        let kill_at_boot_ms = now.saturating_add(grace_ms);
        match self.phase {
            Phase::Running if grace_ms > 0 && !self.is_fenced(now) => {
                self.phase = Phase::Stopping { kill_at_boot_ms, cause };
                Some(Action::Terminate)
            }
            // A second stop may shorten the grace, never lengthen it.
            Phase::Stopping {
                kill_at_boot_ms: before,
                cause,
            } => {
                self.phase = Phase::Stopping {
                    kill_at_boot_ms: before.min(kill_at_boot_ms),
                    cause,
                };
                None
            }
            // A frozen workload would have to run to handle SIGTERM, and only a thaw may allow that.
            _ => self.kill(cause, now),
        }
    }

    fn kill(&mut self, cause: EndCause, now: u64) -> Option<Action> {
        if matches!(self.phase, Phase::Killing { .. } | Phase::Ended { .. }) {
            return None;
        }
        self.frozen_ms = self.frozen_ms(now);
        self.phase = Phase::Killing { cause };
        Some(Action::Kill)
    }
}

released_names!(supervisor::lifecycle);

#[cfg(test)]
mod tests;
