//! The interface between the executor core and its process backend, real or simulated.
//!
//! A backend makes no decisions, and reports a run as ended only after confirming that its processes are gone.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_proto::billing::runtime::RunTime;
use holdfast_proto::placement::Exit;
use holdfast_proto::time::Span;

use crate::assignment::RunKey;
use crate::supervisor::lifecycle::{EndCause, Phase, RunRequest};
use crate::supervisor::record::ExitRecord;
use crate::supervisor::spec::Spec;

/// The observed state of one run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ObservedState {
    /// Its processes exist.
    Running {
        /// Whether they are frozen.
        frozen: bool,
        /// Whether the run is being stopped.
        ending: bool,
        /// Total time spent frozen.
        frozen_ms: u64,
    },
    /// Its supervisor is unresponsive or still launching.
    Silent,
    /// All of its processes have exited.
    Ended(Exit),
}

/// A process backend. Calls may block briefly, but never wait for a workload to finish.
pub trait Processes: Send {
    /// Returns the runs that earlier daemon incarnations left, whether running or ended.
    fn recover(&mut self) -> BTreeMap<RunKey, ObservedState>;

    /// Launches a run and waits until its program has started or failed to. Idempotent.
    fn launch(&mut self, run: RunKey, spec: &Spec) -> ObservedState;

    /// Starts a run like [`Self::launch`], but may return `None` at once and leave the result to [`Self::poll`]. Until then,
    /// requests for the run return [`ObservedState::Silent`].
    fn begin_launch(&mut self, run: RunKey, spec: &Spec) -> Option<ObservedState> {
        Some(self.launch(run, spec))
    }

    /// Sends a control request to a run's supervisor and returns the resulting state.
    fn order(&mut self, run: RunKey, request: RunRequest) -> ObservedState;

    /// Returns the state changes since the last call that no request has returned.
    fn poll(&mut self, now_ms: u64) -> Vec<(RunKey, ObservedState)>;

    /// Whether a run's container is still being created. It needs renewals, but its program has not started.
    fn is_starting(&self, _run: RunKey) -> bool {
        false
    }

    /// Returns the names of orphans: live runs of this node that are not in `known`.
    fn unknown(&mut self, known: &BTreeSet<RunKey>) -> Vec<String>;

    /// Kills an orphan. Returns whether it is gone.
    fn end_unknown(&mut self, name: &str) -> bool;

    /// Removes the files of a run that has ended.
    fn discard(&mut self, run: RunKey);

    /// How long a run has lasted, if its supervisor responds or has left a record.
    fn run_time(&mut self, _run: RunKey, _now_ms: u64) -> Option<RunTime> {
        None
    }
}

/// Returns how long an ended run lasted.
#[doc(hidden)]
pub fn run_time_of(record: &ExitRecord) -> RunTime {
    let started_ms = record
        .started_boot_ms
        .filter(|_| record.cause != EndCause::LaunchFailed);
    let alive_ms = started_ms.map_or(0, |started_ms| record.ended_boot_ms.saturating_sub(started_ms));
    RunTime::new(Span(alive_ms), Span(record.frozen_ms))
}

/// Maps a responsive supervisor's phase to the run's state.
pub fn running(phase: Phase, frozen_ms: u64) -> ObservedState {
    let (frozen, ending) = match phase {
        Phase::Launching | Phase::Running => (false, false),
        Phase::Frozen { .. } => (true, false),
        // Even an empty cgroup counts as stopping until the exit record is written.
        Phase::Stopping { .. } | Phase::Killing { .. } | Phase::Ended { .. } => (false, true),
    };
    ObservedState::Running {
        frozen,
        ending,
        frozen_ms,
    }
}

/// Maps an exit record to the exit that is reported to the log.
pub fn exit_of(record: &ExitRecord) -> Exit {
    match record.cause {
        // A tenant's error is reported as an exit code, so that it does not count against the node.
        EndCause::LaunchFailed if record.code.is_some() => Exit::Code(record.code.unwrap_or_default()),
        EndCause::LaunchFailed => Exit::LaunchFailed(
            record
                .launch_error
                .clone()
                .unwrap_or_else(|| "the program could not be started".into()),
        ),
        // A shell may survive its child's OOM kill and exit with 0, which counts as success.
        EndCause::Exited if record.oom_kills > 0 && record.code != Some(0) => Exit::OutOfMemory,
        EndCause::Exited => match (record.code, record.signal) {
            (Some(code), _) => Exit::Code(code),
            (None, Some(signal)) => Exit::Signal(signal),
            (None, None) => Exit::Vanished,
        },
        EndCause::Stopped | EndCause::Killed | EndCause::RunUntil => Exit::Stopped,
        EndCause::Deadline
        | EndCause::FreezeMax
        | EndCause::FreezeFailed
        | EndCause::GuardLost
        | EndCause::Shutdown => Exit::Vanished,
    }
}

released_names!(processes);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exit_is_derived_from_cause_and_oom_kill_count() {
        let check = |cause, code, signal, oom_kills, expected| {
            let record = ExitRecord {
                run: "r".into(),
                cause,
                code,
                signal,
                oom_kills,
                launch_error: None,
                started_boot_ms: None,
                ended_boot_ms: 0,
                frozen_ms: 0,
                output_lost_bytes: 0,
                boot_id: String::new(),
            };
            assert_eq!(exit_of(&record), expected);
        };
        check(EndCause::Exited, Some(3), None, 0, Exit::Code(3));
        check(EndCause::Exited, None, Some(11), 0, Exit::Signal(11));
        check(EndCause::Exited, None, Some(9), 1, Exit::OutOfMemory);
        check(EndCause::Exited, Some(137), None, 1, Exit::OutOfMemory);
        check(EndCause::Exited, Some(0), None, 1, Exit::Code(0));
        check(EndCause::Stopped, Some(0), None, 0, Exit::Stopped);
        check(EndCause::Deadline, None, None, 0, Exit::Vanished);
        check(
            EndCause::LaunchFailed,
            None,
            None,
            0,
            Exit::LaunchFailed("the program could not be started".into()),
        );
    }
}
