//! A lease's stop notice. It names the real cause where the end reason only says `capped` or `released`.

use std::sync::Arc;

use holdfast_client::wire::account::{LeaseWithNotice, NoticeView};
use holdfast_client::wire::lease::LeaseView;
use holdfast_proto::billing::account::{Cause, Notice};
use holdfast_proto::event::{Event, EventRecord};
use holdfast_proto::lease::EndReason;
use holdfast_proto::time::Timestamp;
use holdfast_storage::machine::state::{Lease, State as Machine};

/// Whether this notice caused the lease to end at `at`. The tenant may have released the lease, or the lease may have
/// reached its own cost cap, before the notice took effect.
fn is_cause(notice: &Notice, reason: EndReason, at: Timestamp) -> bool {
    match (notice.cause, reason) {
        (Some(Cause::Funds | Cause::Budget | Cause::Storage), EndReason::Capped)
        | (Some(Cause::Suspended | Cause::Closed), EndReason::Released) => notice.stop <= at,
        _ => false,
    }
}

/// Adds the notice in force, or the one that ended the lease.
pub(crate) fn attach(state: &Machine, view: LeaseView) -> LeaseWithNotice {
    let notice = state.leases.get(&view.id).and_then(|lease| {
        let notice = state.notice_of(lease)?;
        let applies = match lease.end_reason() {
            Some(reason) => is_cause(&notice, reason, lease.since),
            // A lease that was stopped for its price or reclaimed keeps its epoch while it waits.
            None => {
                let mut members = lease.placements().flat_map(|placement| &placement.members);
                members.any(|member| !member.released)
            }
        };
        applies.then_some(NoticeView {
            cause: notice.cause?,
            stop: notice.stop.to_string(),
            stop_ms: notice.stop.0,
            grace_ms: lease.requested.terms.grace.0,
        })
    });
    LeaseWithNotice { lease: view, notice }
}

/// As [`end_cause`], for a lease that is not archived yet.
pub(crate) fn ended_by(state: &Machine, lease: &Lease) -> Option<Cause> {
    let (reason, notice) = (lease.end_reason()?, state.notice_of(lease)?);
    notice.cause.filter(|_| is_cause(&notice, reason, lease.since))
}

/// Returns why billing ended the lease that has this history, if it did.
pub(crate) fn end_cause(history: &[Arc<EventRecord>]) -> Option<Cause> {
    let mut notice = None;
    for record in history {
        match &record.event {
            Event::FieldsSet(set) => notice = set.fields.notice.or(notice),
            Event::PlacementCommitted { .. } => notice = None,
            Event::LeaseEnding { reason, .. } | Event::LeaseEnded { reason, .. } => {
                return notice.filter(|notice| is_cause(notice, *reason, record.at))?.cause;
            }
            _ => {}
        }
    }
    None
}

/// Formats the cause from [`ended_by`] in parentheses after a space; empty if there is none.
pub(crate) fn cause_suffix(state: &Machine, lease: &Lease) -> String {
    ended_by(state, lease)
        .map(|cause| format!(" ({cause})"))
        .unwrap_or_default()
}

/// Describes the events that end a lease for `cause`.
pub(crate) fn end_sentence(event: &Event, cause: Option<Cause>) -> Option<String> {
    match event {
        Event::LeaseEnding { .. } => Some(format!("stopping the workload: {}", cause?)),
        Event::LeaseEnded { .. } => Some(format!("ended: {}", cause?)),
        _ => None,
    }
}
