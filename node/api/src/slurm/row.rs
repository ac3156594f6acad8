//! Describes leases with Slurm's states, reasons and exit codes.

use std::collections::BTreeMap;

use holdfast_client::wire::slurm::SlurmJobView;
use holdfast_proto::array::format_indexes;
use holdfast_proto::event::{Event, LeaseRequested};
use holdfast_proto::fields::{Entity, Fields};
use holdfast_proto::id::{LeaseId, Name, NodeId, TenantId};
use holdfast_proto::lease::{EndReason, LeaseKind, LeaseStatus};
use holdfast_proto::placement::Exit;
use holdfast_proto::restart::Restart;
use holdfast_proto::time::Timestamp;
use holdfast_storage::machine::State;
use holdfast_storage::machine::array::Array;
use holdfast_storage::machine::gate::{Room, Step, Wait};
use holdfast_storage::machine::state::{Lease, Run};

use crate::archive::{self, ArchivedLease};
use crate::auth::{Caller, tenant_of};
use crate::problem::Failure;
use crate::read::Reading;

const PENDING: &str = "PENDING";

/// Collects the items of one response.
pub(super) struct Rows<'a> {
    state: &'a State,
    now: Timestamp,
    caller: &'a Caller,
    tenant: TenantId,
    ended_since_ms: Option<u64>,
    archived: BTreeMap<LeaseId, ArchivedLease>,
    rooms: BTreeMap<&'a TenantId, Room<'a>>,
    rows: Vec<SlurmJobView>,
}

/// Fills in how a job ended. `exit` is that of its first rank.
fn set_end(row: &mut SlurmJobView, reason: EndReason, exit_code: Option<i32>, exit: Option<&Exit>) {
    let state = match (reason, exit) {
        (EndReason::Completed, _) => "COMPLETED",
        (EndReason::Failed, Some(Exit::OutOfMemory)) => "OUT_OF_MEMORY",
        (EndReason::Failed, _) if exit_code.is_none() => "NODE_FAIL",
        (EndReason::Failed, _) => "FAILED",
        (EndReason::Expired, _) => "TIMEOUT",
        (EndReason::Preempted, _) => "PREEMPTED",
        (EndReason::Released | EndReason::Capped | EndReason::NotStarted, _) => "CANCELLED",
    };
    state.clone_into(&mut row.state);
    row.is_released = reason == EndReason::Released;
    (row.exit_code, row.signal) = match (reason, exit) {
        (EndReason::Failed, Some(Exit::Signal(signal))) => (0, *signal),
        // Slurm's own code for this state.
        (EndReason::Failed, Some(Exit::OutOfMemory)) => (0, 125),
        (EndReason::Failed, _) => (exit_code.unwrap_or(1), 0),
        _ => (0, 0),
    };
}

impl<'a> Rows<'a> {
    pub(super) fn new(
        reading: &'a Reading,
        caller: &'a Caller,
        ended_since_ms: Option<u64>,
        archived: BTreeMap<LeaseId, ArchivedLease>,
    ) -> Result<Self, Failure> {
        Ok(Self {
            state: &reading.state,
            now: reading.now,
            caller,
            tenant: tenant_of(caller, None)?,
            ended_since_ms,
            archived,
            rooms: BTreeMap::new(),
            rows: Vec::new(),
        })
    }

    pub(super) fn finish(self) -> Vec<SlurmJobView> {
        self.rows
    }

    /// Adds a lease, or all tasks of an array, as far as the caller may see them.
    pub(super) fn add(&mut self, id: LeaseId) {
        match self.state.array(id) {
            Some(array) => {
                let (before, rerun) = (self.rows.len(), Some(array.run()).filter(|run| *run != array.id));
                self.add_array(array);
                self.rows[before..]
                    .iter_mut()
                    .for_each(|row| row.rerun = rerun.map(|run| run.index));
            }
            None => {
                let row = self.of_lease(id);
                self.rows.extend(row.filter(|row| self.is_wanted(row)));
            }
        }
    }

    fn is_wanted(&self, row: &SlurmJobView) -> bool {
        let is_live = [PENDING, "RUNNING"].contains(&row.state.as_str()) || row.is_completing;
        is_live
            || self
                .ended_since_ms
                .is_some_and(|since| row.ended_ms.is_none_or(|at| at >= since))
    }

    fn add_array(&mut self, array: &'a Array) {
        let (state, template) = (self.state, &array.template);
        let Some(mut common) = self.of_request(&template.requested, &template.fields) else {
            return;
        };
        let run = state.leases.get(&array.run());
        let submitted = run.map(|run| run.requested_at).or(array.ended.map(|(_, at)| at));
        (common.id, common.array) = (array.id.index, Some(array.id.index));
        common.submitted_ms = submitted.unwrap_or_default().0;
        let run = run.filter(|run| run.end_reason().is_none());
        let (mut waiting, mut unstarted) = (Vec::new(), BTreeMap::<_, (SlurmJobView, Vec<u32>)>::new());
        let is_queued = |id| {
            state
                .leases
                .get(&id)
                .is_some_and(|lease| lease.status == LeaseStatus::Pending)
        };
        for index in array.spec().indexes_from(0) {
            let task = state.task(array, index);
            // A rerun records the outcome of a task that it leaves out under its own ID.
            let history = state
                .task_history(array.id, index)
                .take_while(|other| other.index == index);
            let started = history.filter(|other| !array.runs.contains(&other.lease)).last();
            match started.filter(|started| task.is_some_and(|task| task.end_reason == started.end_reason)) {
                Some(task) if is_queued(task.lease) => waiting.push(index),
                Some(task) if task.end_reason.is_some() && self.ended_since_ms.is_none() => {}
                Some(task) => {
                    let row = self.of_lease(task.lease).unwrap_or_else(|| {
                        let mut row = common.clone();
                        (row.id, row.indexes) = (task.lease.index, index.to_string());
                        set_end(
                            &mut row,
                            task.end_reason.unwrap_or(EndReason::Released),
                            task.exit_code,
                            None,
                        );
                        row
                    });
                    self.rows.extend(self.is_wanted(&row).then_some(row));
                }
                None if task.is_none() && run.is_some() => waiting.push(index),
                None => {
                    let reason = task.and_then(|task| task.end_reason).unwrap_or(EndReason::Released);
                    let exit_code = task.and_then(|task| task.exit_code);
                    let group = unstarted.entry((reason, exit_code)).or_insert_with(|| {
                        let mut row = common.clone();
                        set_end(&mut row, reason, exit_code, None);
                        (row, Vec::new())
                    });
                    group.1.push(index);
                }
            }
        }
        for (mut row, indexes) in unstarted.into_values() {
            (row.indexes, row.ended_ms) = (format_indexes(indexes), array.ended.map(|(_, at)| at.0));
            self.rows.extend(self.is_wanted(&row).then_some(row));
        }
        if let Some(run) = run.filter(|_| !waiting.is_empty()) {
            let limit = array.spec().running_max.map(|most| format!("%{most}"));
            common.indexes = format_indexes(waiting) + &limit.unwrap_or_default();
            self.set_pending(&mut common, run);
            self.rows.push(common);
        }
    }

    /// `None` for what is no job, or is not the caller's to see.
    fn of_request(&self, requested: &LeaseRequested, fields: &Fields) -> Option<SlurmJobView> {
        let (state, id) = (self.state, requested.lease);
        let is_workspace = fields
            .mounts
            .iter()
            .flatten()
            .any(|mount| mount.is_root() && mount.writable);
        if requested.kind != LeaseKind::Job || is_workspace || !self.caller.sees_lease(state, &requested.tenant, id) {
            return None;
        }
        let (mut row, owner) = (SlurmJobView::default(), state.ownership(&Entity::Lease(id)).owner);
        let is_own = requested.tenant == self.tenant && owner == state.user_of(self.caller.token);
        row.own_name = owner.filter(|_| is_own).map(str::to_owned);
        row.other_owner = (!is_own).then(|| owner.unwrap_or(requested.tenant.as_str()).to_owned());
        (row.id, row.is_ownerless, row.project) = (id.index, owner.is_none(), requested.project.clone());
        row.command = requested.workload.command.first().cloned().unwrap_or_default();
        match &fields.slurm {
            Some(job) => row.job.clone_from(job),
            None => {
                let program = row.command.rsplit('/').next().unwrap_or_default();
                requested
                    .label
                    .as_ref()
                    .map_or(program, Name::as_str)
                    .clone_into(&mut row.job.name);
                let model = requested.request.models.first();
                model
                    .map_or(holdfast_proto::slurm::ANY_PARTITION, Name::as_str)
                    .clone_into(&mut row.job.partition);
            }
        }
        if let Some(task) = fields.task {
            (row.array, row.indexes) = (Some(task.array.index), task.index.to_string());
        }
        (row.nodes, row.gpus) = (fields.nodes.unwrap_or(1), requested.request.devices_min);
        (row.limit_ms, row.peak_memory_mib) = (requested.terms.duration.0, fields.peak_memory_mib);
        row.restarts = fields.starts.unwrap_or(0).saturating_sub(1);
        row.no_requeue = fields.restart == Some(Restart::Never);
        Some(row)
    }

    fn set_hosts(&self, row: &mut SlurmJobView, nodes: impl Iterator<Item = NodeId>) {
        let name = |node| self.state.nodes.get(&node).map(|node| node.spec.label.to_string());
        row.hosts = nodes
            .map(|node| name(node).unwrap_or_else(|| node.to_string()))
            .collect();
        row.nodes = row.nodes.max(row.hosts.len() as u32);
    }

    fn of_lease(&mut self, id: LeaseId) -> Option<SlurmJobView> {
        let state = self.state;
        let Some(lease) = state.leases.get(&id) else {
            return self.of_archived(self.archived.get(&id)?);
        };
        let mut row = self.of_request(&lease.requested, state.lease_fields(id))?;
        (row.submitted_ms, row.limit_ms) = (lease.requested_at.0, lease.duration.0);
        if matches!(
            lease.status,
            LeaseStatus::Pending | LeaseStatus::Migrating | LeaseStatus::Placed
        ) {
            row.restarts = state.lease_fields(id).starts.unwrap_or(0);
            self.set_pending(&mut row, lease);
            return Some(row);
        }
        self.set_hosts(&mut row, lease.nodes());
        let bill = state.bill(lease, self.now);
        let lines = bill
            .lines
            .iter()
            .chain(&bill.running)
            .filter(|line| line.epoch == lease.epoch);
        row.started_ms = lines.clone().next().map(|line| line.from.0);
        row.elapsed_ms = archive::elapsed_ms(lines).unwrap_or(0);
        let Some(reason) = lease.end_reason() else {
            "RUNNING".clone_into(&mut row.state);
            (row.started_ms, row.ended_ms) = (row.started_ms.or(Some(lease.since.0)), lease.expires.map(|at| at.0));
            return Some(row);
        };
        let first = lease.placement.iter().flat_map(|placement| placement.members.first());
        let exit = first.into_iter().find_map(|member| match &member.run {
            Run::Exited(exit) => Some(exit),
            _ => None,
        });
        set_end(&mut row, reason, lease.exit_code, exit);
        (row.is_completing, row.ended_ms) = (!lease.status.is_ended(), Some(lease.since.0));
        Some(row)
    }

    fn of_archived(&self, archived: &ArchivedLease) -> Option<SlurmJobView> {
        let (ended, requested) = archived.parts();
        let fields = archive::fields(ended.lease, archived.records());
        let mut row = self.of_request(requested, &fields).filter(|_| fields.array.is_none())?;
        let (mut lines, mut first, mut exit) = (Vec::new(), None, None);
        for record in archived.records() {
            match &record.event {
                Event::PlacementCommitted { allocations, .. } => {
                    self.set_hosts(&mut row, allocations.iter().map(|part| part.node));
                    (lines, first, exit) = (Vec::new(), allocations.first().map(|part| part.node), None);
                }
                Event::LeaseCharged(line) => lines.push(line),
                Event::AllocationExited { node, exit: how, .. } if Some(*node) == first => exit = Some(how),
                _ => {}
            }
        }
        (row.submitted_ms, row.ended_ms) = (ended.requested_at.0, Some(ended.ended_at.0));
        row.started_ms = lines.first().map(|line| line.from.0);
        row.elapsed_ms = archive::elapsed_ms(lines.into_iter()).unwrap_or(0);
        set_end(&mut row, ended.reason, ended.exit_code, exit);
        Some(row)
    }

    fn set_pending(&mut self, row: &mut SlurmJobView, lease: &'a Lease) {
        let (state, fields) = (self.state, self.state.lease_fields(lease.id()));
        let gate = state.gate(lease);
        let step = gate.and_then(|_| {
            let tenant = &lease.requested.tenant;
            let room = self.rooms.entry(tenant).or_insert_with(|| Room::of(state, tenant));
            state.gate_step(lease, room, 0)
        });
        let is_at_limit = |array: &Array| {
            array
                .spec()
                .running_max
                .is_some_and(|most| array.live.len() >= most as usize)
        };
        let reason = match step {
            Some(Step::Wait(Wait::Dependency)) => "Dependency",
            Some(Step::Wait(Wait::Begin(_))) => "BeginTime",
            Some(Step::Wait(Wait::Reservation)) => "Reservation",
            Some(Step::Wait(Wait::Account(_) | Wait::Cap)) => "AssocGrpBillingMinutes",
            Some(Step::Wait(Wait::Quota | Wait::Limit | Wait::Owner)) => "AssocGrpGRES",
            _ if lease.status == LeaseStatus::Placed => "Prolog",
            _ if state.account_hold(lease).is_some() => "AssocGrpBillingMinutes",
            _ if state.array(lease.id()).is_some_and(is_at_limit) => "JobArrayTaskLimit",
            _ => "Resources",
        };
        let describe = |(id, must_succeed): &(LeaseId, bool)| match must_succeed {
            true => format!("afterok:{}", id.index),
            false if fields.after_failure.iter().flatten().any(|other| other == id) => {
                format!("afternotok:{}", id.index)
            }
            false => format!("afterany:{}", id.index),
        };
        row.dependency = Vec::from_iter(gate.iter().flat_map(|gate| &gate.awaited).map(describe)).join(",");
        (row.state, row.reason) = (PENDING.to_owned(), reason.to_owned());
        row.started_ms = fields.begin.map(|at| at.0);
    }
}
