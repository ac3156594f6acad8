//! What agents and `srun` send each other. Ranks of one job may run different releases: append only.

use std::os::unix::process::ExitStatusExt;
use std::path::PathBuf;
use std::process::ExitStatus;

use serde::{Deserialize, Serialize};

use super::step::{Step, StepRequest};
use crate::environment::Variables;
use crate::link::{Data, Stream};

/// One node of a job.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct Host {
    pub(super) name: String,
    /// Its agent's.
    pub(super) port: u16,
    pub(super) cpus: u32,
    pub(super) gpus: u32,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Message {
    /// To rank 0, which responds with the `Roster`, and with `Done` once the job has ended by itself.
    Join(u32, Host),
    Roster(Vec<Host>),
    Done,
    /// To rank 0, which responds with `Granted`, perhaps after `Busy`. The step is killed if the connection ends without `Done`.
    Reserve(StepRequest),
    Busy,
    Granted(Step),
    /// Answered by `Started`, any `Output`, and `Exited`.
    Run(Box<Task>),
    Started,
    /// Empty at the end.
    Input(Data),
    Output(Stream, Data),
    Exited(Outcome),
    /// Answered by `Done`, as is `Requeued`.
    Signal(i32, Scope),
    /// The job has asked for its own requeue, and so needs no warning of it.
    Requeued,
    /// With a session's name, and whether it must exist. The lines of its [link](crate::link) follow in both directions.
    Attach(String, bool),
}

/// A process of a step.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct Task {
    pub(super) step: u32,
    pub(super) command: Vec<String>,
    pub(super) directory: PathBuf,
    /// The changes to the variables that its node has set.
    pub(super) set: Variables,
    pub(super) unset: Vec<String>,
    /// Indexes among the job's GPUs on its node.
    pub(super) gpus: Vec<u32>,
    /// Its two streams go to one file. They then share a pipe, which keeps their order.
    pub(super) merges_streams: bool,
}

/// The processes that a signal is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Scope {
    Step(u32),
    Steps,
    /// The script's shell, without its children.
    Batch,
    All,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Outcome {
    Code(u8),
    Signal(i32),
}

impl Outcome {
    pub(super) fn of(status: ExitStatus) -> Self {
        status
            .signal()
            .map_or(Self::Code(status.code().unwrap_or(1) as u8), Self::Signal)
    }

    /// As in Slurm, a program that cannot be started exits with the number of the error.
    pub(super) fn of_failure(error: &std::io::Error) -> Self {
        Self::Code(error.raw_os_error().and_then(|code| code.try_into().ok()).unwrap_or(1))
    }

    /// Returns the code that a shell would report.
    pub(super) fn code(self) -> u8 {
        match self {
            Self::Code(code) => code,
            Self::Signal(signal) => 128 + signal as u8,
        }
    }
}
