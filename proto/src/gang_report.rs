//! The reports of a gang's ranks, which the leader gathers into one log entry.

use serde::{Deserialize, Serialize};

use crate::billing::runtime::RunTime;
use crate::command::Command;
use crate::fields::Fields;
use crate::id::{Attempt, Epoch, Incarnation, LeaseId, NodeId};
use crate::placement::Exit;
use crate::setting::Setting;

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

/// What one rank reports.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Report {
    /// As [`Command::ReportPrepared`].
    Prepared(Incarnation),
    /// As [`Command::ReportStarted`].
    Started,
    /// As [`Command::ReportStarted`] with a run time.
    Running(RunTime),
    /// As [`Command::ReportExited`].
    Exited(Exit, Option<RunTime>),
}

impl Report {
    /// Takes a command apart, if it is a rank's report with only the fields that belong to one.
    #[must_use]
    pub fn of(command: &Command) -> Option<(GangAttempt, NodeId, Self)> {
        let (base, fields) = command.split();
        let time = fields.run_time;
        let (lease, epoch, attempt, node, report) = match *base {
            Command::ReportPrepared {
                lease,
                epoch,
                follows,
                node,
                incarnation,
            } if time.is_none() => (lease, epoch, follows, node, Self::Prepared(incarnation)),
            Command::ReportStarted {
                lease,
                epoch,
                attempt,
                node,
            } => (lease, epoch, attempt, node, time.map_or(Self::Started, Self::Running)),
            Command::ReportExited {
                lease,
                epoch,
                attempt,
                node,
                ref exit,
            } => (lease, epoch, attempt, node, Self::Exited(exit.clone(), time)),
            _ => return None,
        };
        let expected = Fields {
            run_time: time,
            ..Fields::default()
        };
        (*fields == expected).then_some((GangAttempt { lease, epoch, attempt }, node, report))
    }
}

impl GangAttempt {
    /// Returns the command that carries these reports.
    #[must_use]
    pub fn reports(self, reports: Vec<(NodeId, Report)>) -> Command {
        let setting = Box::new(Setting::Reports(self, reports));
        Command::Set { setting }
    }
}
