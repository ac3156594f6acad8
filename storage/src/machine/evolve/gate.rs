//! Folds events into scheduling gates and the records of arrays. It runs after the fold of the lease itself.
//!
//! A gate holds a lease out of the queue until its preconditions are met. A run is one submission of an array: the
//! first, or a rerun.
//!
//! Gates and arrays are stored with the billing state, in `books.gates`.

use std::collections::BTreeMap;
use std::sync::Arc;

use holdfast_proto::array::TaskId;
use holdfast_proto::event::{Event, EventRecord};
use holdfast_proto::fields::{Entity, Fields};
use holdfast_proto::frame;
use holdfast_proto::gate::{GateChange, GateFailure};
use holdfast_proto::id::LeaseId;
use holdfast_proto::lease::EndReason;

use super::super::array::{Array, Task, Template};
use super::super::gate::Gate;
use super::super::state::{Lease, State};
use super::lease::update_quota_usage;

/// Approximate memory use of a record, excluding its request, and of each task.
const RECORD_BYTES: u64 = 4_096;
const TASK_BYTES: u64 = 100;

pub(super) fn fold(state: &mut State, record: &EventRecord) {
    match &record.event {
        Event::FieldsSet(set) if let Entity::Lease(id) = set.entity => match (set.fields.gate, set.fields.task) {
            (Some(change), _) => gate_changed(state, id, change),
            (_, Some(task)) => task_spawned(state, id, task),
            _ if let Some((array, range)) = state.array(id).zip(set.fields.skipped_tasks.as_deref()) => {
                let indexes = Vec::from_iter(state.unstarted_in(array, range));
                skip(state, id, &indexes);
            }
            _ if set.fields.is_gated() => create_gate(state, id, &set.fields),
            _ => {}
        },
        Event::LeaseActivated { lease, .. } => change_array(state, *lease, |array| array.has_started = true),
        Event::LeaseEnding { lease, reason } if state.array(*lease).is_some() => state.change_lease(*lease, |run| {
            run.exit_code = match reason {
                EndReason::Completed => Some(0),
                EndReason::Failed => Some(1),
                _ => None,
            };
        }),
        // A node may report run time after the task has ended.
        Event::LeaseCharged(line) => record_task(state, line.lease),
        _ => {}
    }
}

fn change_array(state: &mut State, member: LeaseId, change: impl FnOnce(&mut Array)) {
    let gates = &mut state.books.gates;
    if let Some(array) = gates.members.get(&member).and_then(|(id, _)| gates.arrays.get_mut(id)) {
        change(Arc::make_mut(array));
    }
}

/// The leases and arrays whose files a lease reads.
fn sources(state: &State, fields: &Fields) -> Vec<LeaseId> {
    let inputs = fields.lease_inputs.iter().flatten().map(|input| input.lease);
    let all = inputs.chain(fields.late_resume());
    all.map(|id| state.array(id).map_or(id, |array| array.id)).collect()
}

fn create_gate(state: &mut State, id: LeaseId, fields: &Fields) {
    let Some(lease) = state.leases.get(&id).cloned() else {
        return;
    };
    let tenant = &lease.requested.tenant;
    let template = Template {
        requested: (*lease.requested).clone(),
        conditions: state.conditions_of(id).to_vec(),
        fields: fields.clone(),
        currency: state.currency(lease.requested.tariff).to_owned(),
    };
    let bytes = RECORD_BYTES + frame::encode(0, &template).len() as u64;
    // The source of an input must succeed, unless it is named in `after_any`.
    let implied = sources(state, fields).into_iter().map(|id| (id, true));
    let any = fields.after_any.iter().flatten().map(|id| (*id, false));
    let all = implied
        .chain(any)
        .chain(fields.after.iter().flatten().map(|id| (*id, true)));
    let awaited: BTreeMap<_, _> = all
        .filter_map(|(id, must_succeed)| Some((state.outcome_of(id)?.0, must_succeed)))
        .collect();
    let mut gate = Gate {
        turn: id.index,
        awaited: Vec::from_iter(awaited),
        failure: None,
        bytes,
    };
    resolve(state, fields, &mut gate);
    state.books.gates.gated.insert((tenant.clone(), id), gate);
    for source in sources(state, fields) {
        state.books.gates.readers.insert((source, id), ());
    }
    lease
        .queue_key()
        .into_iter()
        .for_each(|key| state.index.dequeue(key, tenant));
    set_quota_devices(state, &lease, 0);
    if fields.array.is_some() {
        start_run(state, template, bytes);
    }
}

/// Removes the dependencies that have ended.
fn resolve(state: &State, fields: &Fields, Gate { awaited, failure, .. }: &mut Gate) {
    awaited.retain(|&(id, must_succeed)| {
        let Some((lease, label, Some(reason))) = state.outcome_of(id) else {
            return true;
        };
        let mut must_fail = fields
            .after_failure
            .iter()
            .flatten()
            .filter_map(|id| state.outcome_of(*id));
        let is_unmet = match reason {
            EndReason::Completed => must_fail.any(|(other, ..)| other == lease),
            _ => must_succeed,
        };
        if is_unmet {
            let label = label.cloned();
            failure.get_or_insert(GateFailure::Dependency { lease, label, reason });
        }
        false
    });
}

/// Sets how many GPUs of the quota a pending lease takes.
fn set_quota_devices(state: &mut State, lease: &Lease, devices: u32) {
    update_quota_usage(state, &lease.requested.tenant, lease.devices, devices);
    state.change_lease(lease.id(), |lease| (lease.devices, lease.reason) = (devices, None));
}

fn start_run(state: &mut State, template: Template, bytes: u64) {
    let (run, before) = (
        template.requested.lease,
        template.fields.rerun.and_then(|id| state.array(id)),
    );
    let left_out = before
        .zip(template.fields.rerun_tasks.as_deref())
        .map(|(array, selection)| {
            let unsuccessful = state.unsuccessful_tasks(array);
            Vec::from_iter(unsuccessful.filter(|task| !selection.selects(task.index, task.end_reason)))
        });
    let mut array = Array {
        id: before.map_or(run, |array| array.id),
        template: Arc::new(template),
        runs: before
            .iter()
            .flat_map(|array| &array.runs)
            .copied()
            .chain([run])
            .collect(),
        ended: None,
        is_purged: false,
        live: Vec::new(),
        charged_micros: before.map_or(0, |array| array.charged_micros),
        run_micros: 0,
        next: Some(0),
        succeeded: before.map_or(0, |array| array.succeeded),
        failed: 0,
        cancelled: 0,
        has_started: false,
        bytes: before.map_or(0, |array| array.bytes) + bytes,
    };
    array.bytes += u64::from(array.unstarted()) * TASK_BYTES;
    // These keep their results, under the run's own lease like a task that is released before it starts.
    for task in left_out.into_iter().flatten() {
        match task.end_reason {
            Some(EndReason::Released) => array.cancelled += 1,
            _ => array.failed += 1,
        }
        let kept = Task {
            lease: run,
            charged_micros: 0,
            has_outputs: false,
            ..task
        };
        state.books.gates.tasks.insert((array.id, task.index, run), kept);
    }
    state.books.gates.members.insert(run, (array.id, None));
    state.books.gates.arrays.insert(array.id, Arc::new(array));
    find_next(state, run);
}

/// Advances an array's `next` to the first index that has no task yet.
fn find_next(state: &mut State, run: LeaseId) {
    let next = state.array(run).and_then(|array| {
        let mut indexes = array.spec().indexes_from(array.next?);
        indexes.find(|index| state.task(array, *index).is_none())
    });
    change_array(state, run, |array| array.next = next);
}

fn add_task(state: &mut State, TaskId { array, index, .. }: TaskId, lease: LeaseId, end_reason: Option<EndReason>) {
    let task = Task {
        index,
        lease,
        end_reason,
        exit_code: None,
        charged_micros: 0,
        has_outputs: false,
    };
    state.books.gates.tasks.insert((array, index, lease), task);
}

/// Records that tasks were released before they had a lease.
fn skip(state: &mut State, run: LeaseId, indexes: &[u32]) {
    let Some(id) = state.array(run).map(|array| array.id) else {
        return;
    };
    for index in indexes {
        add_task(state, TaskId::new(id, *index), run, Some(EndReason::Released));
    }
    change_array(state, run, |array| array.cancelled += indexes.len() as u32);
    find_next(state, id);
}

fn task_spawned(state: &mut State, lease: LeaseId, task: TaskId) {
    let Some(array) = state.array(task.array) else { return };
    let key = (array.template.requested.tenant.clone(), array.run());
    state
        .books
        .gates
        .gated
        .get_mut(&key)
        .into_iter()
        .for_each(|gate| gate.turn = lease.index);
    state.books.gates.members.insert(lease, (task.array, Some(task.index)));
    state.change_lease(key.1, |run| run.reason = None);
    change_array(state, lease, |array| array.live.push(lease));
    add_task(state, task, lease, None);
    find_next(state, task.array);
}

fn gate_changed(state: &mut State, id: LeaseId, change: GateChange) {
    match change {
        GateChange::Admitted if let Some(lease) = state.leases.get(&id).cloned() => {
            let tenant = &lease.requested.tenant;
            state.books.gates.gated.remove(&(tenant.clone(), id));
            lease
                .queue_key()
                .into_iter()
                .for_each(|key| state.index.enqueue(key, tenant));
            set_quota_devices(state, &lease, lease.requested.request.devices_min);
        }
        GateChange::Skipped(index) => skip(state, id, &[index]),
        GateChange::Purged => change_array(state, id, |array| array.is_purged = true),
        GateChange::Forgotten if let Some(array) = state.books.gates.arrays.remove(&id) => {
            for task in Vec::from_iter(state.task_history(id, 0).copied()) {
                state.books.gates.tasks.remove(&(id, task.index, task.lease));
                state.books.gates.members.remove(&task.lease);
            }
            for run in &array.runs {
                state.books.gates.members.remove(run);
            }
        }
        _ => {}
    }
}

/// Copies an ended task's result into its array's record.
fn record_task(state: &mut State, id: LeaseId) {
    let lease = state.leases.get(&id).filter(|lease| lease.status.is_ended());
    let Some((lease, TaskId { array, index, .. })) = lease.zip(state.task_id(id)) else {
        return;
    };
    let task = Task {
        index,
        lease: id,
        end_reason: lease.end_reason(),
        exit_code: lease.exit_code,
        charged_micros: lease.meter.charged_micros,
        has_outputs: state
            .output_history(id)
            .is_some_and(|history| !history.writers.is_empty())
            || state
                .books
                .gates
                .tasks
                .get(&(array, index, id))
                .is_some_and(|known| known.has_outputs),
    };
    let Some(before) = state.books.gates.tasks.insert((array, index, id), task) else {
        return;
    };
    change_array(state, id, |array| {
        let added = task.charged_micros.saturating_sub(before.charged_micros);
        array.charged_micros = array.charged_micros.saturating_add(added);
        array.run_micros = array
            .run_micros
            .saturating_add(if id > array.run() { added } else { 0 });
        array.live.retain(|live| *live != id);
        match task.end_reason {
            _ if before.end_reason.is_some() => {}
            Some(EndReason::Completed) => array.succeeded += 1,
            Some(EndReason::Released) => array.cancelled += 1,
            _ => array.failed += 1,
        }
    });
}

impl State {
    /// Passes the end of a lease on to its array and its dependents.
    pub(in crate::machine) fn record_end(&mut self, id: LeaseId) {
        let Some(lease) = self.leases.get(&id).cloned() else {
            return;
        };
        let tenant = &lease.requested.tenant;
        record_task(self, id);
        if self.array(id).is_some() {
            change_array(self, id, |array| {
                array.ended = lease.end_reason().zip(Some(lease.since));
                array.bytes = array.bytes.saturating_sub(u64::from(array.unstarted()) * TASK_BYTES);
            });
            super::billing::drop_finished_run(self, id, lease.since);
        }
        self.books.gates.gated.remove(&(tenant.clone(), id));
        for source in sources(self, self.lease_fields(id)) {
            self.books.gates.readers.remove(&(source, id));
        }
        let awaits = |gate: &Gate| gate.awaited.binary_search_by_key(&id, |(awaited, _)| *awaited).is_ok();
        let dependents = self.gates_of(tenant).filter(|(_, gate)| awaits(gate));
        for (dependent, mut gate) in Vec::from_iter(dependents.map(|(id, gate)| (id, gate.clone()))) {
            resolve(self, self.lease_fields(dependent), &mut gate);
            self.books.gates.gated.insert((tenant.clone(), dependent), gate);
        }
    }
}
