//! Arrays: their views, tasks, bills and reruns. All are read from the array's record, which outlives its leases.

pub(crate) mod bill;
pub(crate) mod task;
pub(crate) mod view;

use axum::http::StatusCode;
use holdfast_client::wire::task as wire;
use holdfast_proto::gate::GateProblem;
use holdfast_proto::id::LeaseId;
use holdfast_storage::machine::State;
use holdfast_storage::machine::array::Array;

pub use self::wire::{Rerun, TaskList};
use crate::auth::Caller;
use crate::problem::Failure;

/// Returns the array of which a lease is a run or a task, if the caller may see it.
pub(crate) fn enclosing<'a>(state: &'a State, caller: &Caller, id: LeaseId) -> Option<&'a Array> {
    let is_visible = |array: &&Array| caller.sees_lease(state, &array.template.requested.tenant, array.id);
    state.enclosing_array(id).filter(is_visible)
}

/// Returns the array of which a lease is a run. An array that the caller may not see is reported as nonexistent.
pub(crate) fn find<'a>(state: &'a State, caller: &Caller, id: LeaseId) -> Result<&'a Array, Failure> {
    let array = state.array(id).and_then(|_| enclosing(state, caller, id));
    array.ok_or_else(|| Failure::rejected(GateProblem::NoArray(id).into(), None))
}

/// Rejects a request for the workload of an array's own lease, which has none.
pub(crate) fn require_workload(state: &State, caller: &Caller, id: LeaseId) -> Result<(), Failure> {
    let detail = if let Ok(array) = find(state, caller, id) {
        let recorded = state.task_history(array.id, 0).map(|task| task.lease);
        let mut leases = array.live.iter().copied().chain(recorded);
        match leases.find_map(|lease| Some((lease, state.task_id(lease)?.index))) {
            Some((lease, index)) => format!("{id} is an array; name one of its tasks, such as {lease} (task {index})"),
            None => format!("{id} is an array, and none of its tasks has started; see `holdfast show {id}`"),
        }
    } else if state.lease_fields(id).array.is_some() && caller.lease(state, &id.to_string()).is_ok() {
        format!("{id} is an array whose files and task records were deleted")
    } else {
        return Ok(());
    };
    Err(Failure::new(StatusCode::CONFLICT, "task-required", detail))
}
