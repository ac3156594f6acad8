//! Converts between commands and the reports of a gang's ranks.

use crate::command::Command;
use crate::fields::Fields;
use crate::gang_report::{GangAttempt, Report};
use crate::id::NodeId;
use crate::setting::Setting;

impl Report {
    /// Extracts a rank's report from a command. Returns `None` for other commands, or if any optional field that does
    /// not belong to the report is set.
    #[must_use]
    pub fn of(command: &Command) -> Option<(GangAttempt, NodeId, Self)> {
        let (base, fields) = command.split();
        let time = fields.run_time;
        let (lease, epoch, attempt, node, report) = match *base {
            Command::ReportPrepared {
                lease,
                epoch,
                follows: previous_attempt,
                node,
                incarnation,
            } if time.is_none() => (lease, epoch, previous_attempt, node, Self::Prepared(incarnation)),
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
