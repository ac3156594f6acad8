//! An array as one lease: its latest run, with the totals of its tasks.

use std::sync::Arc;

use holdfast_client::wire::array::ArrayView;
use holdfast_client::wire::lease::LeaseView;
use holdfast_proto::array::{ArrayProgress, ArraySpec};
use holdfast_proto::fields::Fields;
use holdfast_proto::id::{Epoch, LeaseId};
use holdfast_proto::lease::{EndReason, LeaseStatus};
use holdfast_proto::rejection::status_name;
use holdfast_proto::time::Timestamp;
use holdfast_storage::machine::State;
use holdfast_storage::machine::array::Array;
use holdfast_storage::machine::state::{Lease, Meter};

pub(crate) fn live_tasks<'a>(state: &'a State, array: &'a Array) -> impl Iterator<Item = &'a Lease> {
    array.live.iter().filter_map(|id| Some(&**state.leases.get(id)?))
}

fn running<'a>(state: &'a State, array: &'a Array) -> impl Iterator<Item = &'a Lease> {
    live_tasks(state, array).filter(|task| task.queue_key().is_none())
}

/// Returns a lease's status as clients see it. An array's own lease stays pending while its tasks run.
pub(crate) fn status(state: &State, lease: &Lease) -> LeaseStatus {
    let runs = |array| running(state, array).next().is_some();
    match lease.status {
        LeaseStatus::Pending if state.array(lease.id()).is_some_and(runs) => LeaseStatus::Active,
        _ => state.reported_status(lease, state.applied.stamp),
    }
}

/// Returns the part of an array's cost that is not charged yet.
pub(super) fn accrued_micros(state: &State, array: &Array, now: Timestamp) -> u64 {
    let lines = live_tasks(state, array).filter_map(|task| state.bill(task, now).running);
    lines.map(|line| line.amount_micros).fold(0, u64::saturating_add)
}

/// Adds the task totals to the view of an array's run. If the array's record is gone, uses the totals stored when the
/// run ended.
pub(crate) fn with_totals(state: &State, fields: &Fields, now: Timestamp, mut view: LeaseView) -> LeaseView {
    if let Some(array) = state.array(view.id).filter(|array| array.run() == view.id) {
        set_totals(
            &mut view,
            array.spec(),
            array.runs.clone(),
            state.array_progress(array, now),
        );
        view.charged_micros = view.so_far_micros.saturating_sub(accrued_micros(state, array, now));
        view.devices = running(state, array).map(Lease::devices_now).sum();
        let rates = running(state, array).filter_map(|task| Some(task.placement.as_ref()?.micros_per_hour));
        view.micros_per_hour = rates.reduce(u64::saturating_add);
        view.job = array.template.fields.job.as_deref().cloned();
        if let Some(run) = state.leases.get(&view.id) {
            status_name(status(state, run)).clone_into(&mut view.status);
        }
    } else if let Some((spec, result)) = fields.array.as_deref().zip(fields.array_result.as_deref()) {
        let runs = fields.rerun.into_iter().chain([view.id]).collect();
        set_totals(&mut view, spec, runs, result.clone());
    }
    view
}

fn set_totals(view: &mut LeaseView, spec: &ArraySpec, runs: Vec<LeaseId>, progress: ArrayProgress) {
    (view.charged_micros, view.so_far_micros) = (progress.cost_micros, progress.cost_micros);
    let mut array = ArrayView::default();
    (array.indexes, array.matrix) = (spec.to_string(), spec.matrix.clone());
    (array.runs, array.progress) = (runs, progress);
    view.array = Some(Box::new(array));
}

/// Rebuilds an ended run or task whose events have expired. The array's end time stands in for every timestamp, because
/// its record stores no other.
pub(crate) fn recorded(state: &State, array: &Array, id: LeaseId) -> Option<Lease> {
    let (mut requested, mut meter) = (array.template.requested.clone(), Meter::default());
    let (reason, exit_code) = match state.task_id(id) {
        Some(task) => {
            let task = state.task_history(array.id, task.index).find(|task| task.lease == id)?;
            (requested.lease, meter.charged_micros) = (id, task.charged_micros);
            requested.label = requested
                .label
                .and_then(|label| format!("{label}_{}", task.index).parse().ok());
            (task.end_reason?, task.exit_code)
        }
        None => match array.ended?.0 {
            reason @ EndReason::Completed => (reason, Some(0)),
            reason => (reason, (reason == EndReason::Failed).then_some(1)),
        },
    };
    let since = array.ended.map_or(state.applied.stamp, |(_, at)| at);
    Some(Lease {
        duration: requested.terms.duration,
        requested: Arc::new(requested),
        requested_at: since,
        status: LeaseStatus::Ended(reason),
        since,
        epoch: Epoch(0),
        placement: None,
        earlier: Vec::new(),
        devices: 0,
        expires: None,
        renewal: 0,
        failed_attempts: 0,
        failed_on: Vec::new(),
        checkpoints: Vec::new(),
        reason: None,
        meter,
        exit_code,
    })
}
