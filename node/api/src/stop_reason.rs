//! Says why a lease has stopped, for its workspace's view and for its terminals.

use holdfast_client::history::end_sentence;
use holdfast_client::wire::lease::LeaseView;
use holdfast_proto::billing::account::Cause;
use holdfast_proto::job::IDLE_COMMAND;
use holdfast_proto::lease::EndReason;
use holdfast_proto::time::Timestamp;
use holdfast_storage::machine::State;

use crate::account::notice;

/// Says why a lease has ended, or is ending.
pub(crate) fn stopped_because(state: &State, lease: &LeaseView) -> Option<String> {
    let warned = state.lease_fields(lease.id).idle_warned.filter(|at| at.0 > 0);
    let idle = warned.zip(state.health_policy().idle_release_ms);
    let was_idle = idle.is_some_and(|(warned, wait_ms)| Timestamp(lease.since_ms).since(warned).0 >= wait_ms);
    Some(match lease.end_reason? {
        _ if let Some(notice) = notice::attach(state, lease.clone()).notice => past_cause(notice.cause),
        EndReason::Released if was_idle => "its GPUs were idle".to_owned(),
        EndReason::Released => "a stop was requested".to_owned(),
        EndReason::Expired => "its lease expired".to_owned(),
        EndReason::Completed if lease.command == IDLE_COMMAND => "`shutdown` was run inside it".to_owned(),
        EndReason::Completed => "its main process exited".to_owned(),
        EndReason::Failed if let Some(report) = lease.progress.as_ref().filter(|text| !text.is_empty()) => {
            format!("failed: {report}")
        }
        EndReason::Failed if let Some(member) = lease.members.first() => format!("failed: {}", member.state),
        reason => end_sentence(reason).to_owned(),
    })
}

/// Words the cause of a stop so that it stays true after a payment or a cleanup.
pub(crate) fn past_cause(cause: Cause) -> String {
    match cause {
        Cause::Funds => "the tenant's funds ran out".to_owned(),
        Cause::Budget => "a monthly budget was spent".to_owned(),
        Cause::Suspended => "the tenant was suspended".to_owned(),
        Cause::Storage => "the tenant went over its storage quota".to_owned(),
        cause => cause.to_string(),
    }
}
