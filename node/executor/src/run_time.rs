//! Reports how long runs have lasted: with each exit, and on request after a gap in their billing.

use std::collections::BTreeMap;

use holdfast_proto::billing::runtime::RunTime;
use holdfast_proto::command::Command;
use holdfast_proto::fields::Fields;
use holdfast_proto::id::NodeId;
use holdfast_proto::placement::Exit;
use holdfast_proto::version::{ACCOUNTING, RELEASE_0_4};
use holdfast_storage::machine::State;

use crate::assignment::RunKey;
use crate::core::Core;
use crate::diff::ActualState;
use crate::processes::Processes;

/// Time between two passes over the cluster's attempts.
const SCAN_MS: u64 = 150;
/// A report is resent if it has not been applied after this long.
const RETRY_MS: u64 = 2_000;

#[derive(Debug, Default)]
pub(crate) struct Reporter {
    next_scan_ms: u64,
    sent_ms: BTreeMap<RunKey, u64>,
}

impl Reporter {
    /// Returns the reports that `state` requests. The state must be current, because a missing run is reported as
    /// vanished.
    pub(crate) fn requested<P: Processes>(
        &mut self,
        core: &mut Core<P>,
        state: &State,
        node: NodeId,
        now_ms: u64,
    ) -> Vec<Command> {
        if now_ms < self.next_scan_ms {
            return Vec::new();
        }
        self.next_scan_ms = now_ms + SCAN_MS;
        self.sent_ms.retain(|_, sent_ms| now_ms < *sent_ms + RETRY_MS);
        let reports = state
            .requested_run_times(node)
            .filter_map(|(lease, epoch, attempt, is_released)| {
                let run = RunKey { lease, epoch, attempt };
                let exited = |exit| Command::ReportExited {
                    lease,
                    epoch,
                    attempt,
                    node,
                    exit,
                };
                let report = match (core.actual().get(&run), is_released) {
                    _ if self.sent_ms.contains_key(&run) => return None,
                    (Some(ActualState::Ended(exit)), true) => exited(exit.clone()),
                    (None, true) => exited(Exit::Vanished),
                    (Some(ActualState::Running { frozen: false, .. }), false) => {
                        let mut time = core.processes().run_time(run, now_ms)?;
                        // It may have exited just now.
                        time.peak_memory_mib = None;
                        with_time(
                            Command::ReportStarted {
                                lease,
                                epoch,
                                attempt,
                                node,
                            },
                            Some(time),
                        )
                    }
                    // It is about to start or thaw, or its exit is reported as usual.
                    _ => return None,
                };
                self.sent_ms.insert(run, now_ms);
                Some(report)
            });
        reports.collect()
    }
}

/// Adds the run time to the report of an exit, also if this replica has not applied the start yet, as after a restart.
/// Without it, the bill would run until the report. It needs cluster version (`level`) `ACCOUNTING`.
pub(crate) fn measured(report: Command, processes: &mut impl Processes, state: &State, now_ms: u64) -> Command {
    match report {
        Command::ReportExited {
            lease, epoch, attempt, ..
        } if state.cluster.level >= ACCOUNTING => {
            let mut time = processes.run_time(RunKey { lease, epoch, attempt }, now_ms);
            if let Some(time) = time.as_mut().filter(|_| state.cluster.level < RELEASE_0_4) {
                time.peak_memory_mib = None;
            }
            with_time(report, time)
        }
        _ => report,
    }
}

fn with_time(report: Command, time: Option<RunTime>) -> Command {
    let mut fields = Fields::default();
    fields.run_time = time;
    report.with_fields(fields)
}
