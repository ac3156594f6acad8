//! The invariants of arrays and of gated leases, which are held out of the queue until their preconditions are met.
//!
//! Gates and arrays are stored with the billing state, in `books.gates`.

use super::Violations;
use crate::machine::State;
use crate::machine::array::Array;

/// Invariants 1 and 5: a gated lease holds no resources and waits only for older live leases, and only live leases keep
/// files from expiring.
pub(super) fn check(state: &State, violations: &mut Violations) {
    let live = |id| state.leases.get(id).filter(|lease| !lease.status.is_ended());
    for ((_, id), gate) in &state.books.gates.gated {
        let is_idle = live(id).is_some_and(|lease| lease.devices == 0 && lease.placement.is_none());
        let can_open = gate
            .awaited
            .iter()
            .all(|(awaited, _)| awaited < id && live(awaited).is_some());
        violations.require(is_idle && can_open, 1, || format!("{id} cannot have {gate:?}"));
    }
    for (source, reader) in state.books.gates.readers.keys() {
        violations.require(live(reader).is_some(), 5, || {
            format!("{reader} has ended and still reads {source}")
        });
    }
    state.arrays().for_each(|array| tasks(state, array, violations));
}

/// Invariants 2 and 8: a task is rerun only after it has failed, and an array's totals match its tasks and are within
/// its limits.
fn tasks(state: &State, array: &Array, violations: &mut Violations) {
    let (id, history) = (array.id, Vec::from_iter(state.task_history(array.id, 0)));
    let runs_once =
        history.is_sorted_by(|one, next| one.index < next.index || (one.end_reason.is_some() && !one.has_succeeded()));
    violations.require(runs_once, 2, || format!("a task of {id} has run twice"));
    let open = history
        .iter()
        .filter(|task| task.end_reason.is_none())
        .map(|task| task.lease);
    let counts_match = open.eq(state
        .live_tasks(array)
        .filter(|task| !task.status.is_ended())
        .map(|task| task.id()))
        && history.iter().filter(|task| task.has_succeeded()).count() == array.succeeded as usize
        && array.next.is_some() == (array.unstarted() > 0)
        && array.live.len() <= array.ended.map_or(array.spec().running_max.unwrap_or(u32::MAX), |_| 0) as usize;
    violations.require(counts_match, 2, || format!("{id} has miscounted its tasks"));
    let charged = history
        .iter()
        .map(|task| task.charged_micros)
        .fold(0, u64::saturating_add);
    let committed = state
        .live_tasks(array)
        .map(|task| task.requested.terms.cap_micros.unwrap_or(task.meter.charged_micros));
    let committed = committed.fold(array.run_micros, u64::saturating_add);
    let is_within_cap = array
        .template
        .requested
        .terms
        .cap_micros
        .is_none_or(|cap| committed <= cap);
    violations.require(charged == array.charged_micros && is_within_cap, 8, || {
        format!(
            "{id} costs {} and may cost {committed}; its tasks cost {charged}",
            array.charged_micros
        )
    });
}
