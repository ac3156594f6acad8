//! The reports of a gang's ranks, which the leader gathers into one log entry.

use serde::{Deserialize, Serialize};

use crate::billing::runtime::RunTime;
use crate::id::{Attempt, Epoch, Incarnation, LeaseId};
use crate::placement::Exit;

/// The attempt that a report names. For a prepared rank, it is the previous one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct GangAttempt {
    /// The lease.
    pub lease: LeaseId,
    /// The placement.
    pub epoch: Epoch,
    /// The attempt.
    pub attempt: Attempt,
}

/// One rank's report.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Report {
    /// As `Command::ReportPrepared`.
    Prepared(Incarnation),
    /// As `Command::ReportStarted`.
    Started,
    /// As `Command::ReportStarted` with a run time.
    Running(RunTime),
    /// As `Command::ReportExited`.
    Exited(Exit, Option<RunTime>),
}
