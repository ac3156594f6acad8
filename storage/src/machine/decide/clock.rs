//! Gives a job that resumes the time back that it spent in the queue.

use holdfast_proto::event::Event;
use holdfast_proto::time::Timestamp;

use super::super::draft::Draft;
use super::super::state::Lease;

/// Emits the event with which a lease leaves the queue, and then moves its expiry, as far as reservations allow.
pub(super) fn resume(draft: &mut Draft, lease: &Lease, event: Event) {
    let wanted = match event {
        // It continues, so it gets no more than it had left.
        Event::LeaseThawed { .. } => {
            let left = draft.state().unused_time(lease).filter(|left| left.0 > 0);
            left.map(|left| draft.at().plus(left))
        }
        _ => draft.state().expiry(lease, draft.at()),
    };
    draft.emit(event);
    let Some(wanted) = wanted.filter(|wanted| Some(*wanted) > lease.expires) else {
        return;
    };
    let (state, grace) = (draft.state(), lease.requested.terms.grace);
    let resumed = state.leases.get(&lease.id());
    let leaves_by = resumed.and_then(|resumed| state.leaves_by(resumed, draft.at()));
    let expires = Some(leaves_by.map_or(wanted, |by| wanted.min(Timestamp(by.0.saturating_sub(grace.0)))));
    if expires > lease.expires {
        draft.emit(Event::LeaseRenewed {
            lease: lease.id(),
            duration: lease.duration,
            expires,
        });
    }
}

/// Abandons the placement of a queued job whose stored expiry has come, and returns whether it did. Otherwise a gang could
/// hold its surviving GPUs, unbilled, for as long as it waits for a lost node.
pub(super) fn release_at_expiry(draft: &mut Draft, lease: &Lease) -> bool {
    let is_paused = draft.state().time_left_in_queue(lease).is_some();
    let is_due = is_paused && lease.holds_placement() && lease.expires <= Some(draft.at());
    if is_due {
        super::settle::abandon(draft, lease, "its node has not returned");
    }
    is_due
}
