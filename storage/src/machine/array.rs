//! The records of arrays and their tasks, which outlive their leases.
//!
//! An array's ID is that of the lease that first requested it. Each run (the original or a rerun) has its own parent
//! lease, which waits at a scheduling gate while its tasks run. All runs share one record.
#![doc(hidden)]

use std::sync::Arc;

use holdfast_proto::array::{ArrayProgress, ArraySpec, TaskId};
use holdfast_proto::checkpoint::{CheckpointSet, RETENTION_DEFAULT, Shard};
use holdfast_proto::condition::Condition;
use holdfast_proto::event::LeaseRequested;
use holdfast_proto::fields::Fields;
use holdfast_proto::id::{Cursor, LeaseId, TenantId};
use holdfast_proto::lease::{EndReason, LeaseKind};
use holdfast_proto::time::{Span, Timestamp};
use rkyv::with::Unshare;

use super::State;
use super::state::{ENDED_LEASES_MAX, Lease};

/// Minimum retention of an ended array's record: long enough to check it against the month's invoice.
const RECORD_RETENTION: Span = Span::seconds(45 * 86_400);

/// Sorts before every lease.
pub(super) const FIRST: LeaseId = LeaseId { cell: 0, index: 0 };

/// The request of an array's latest run.
#[derive(Debug, Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub struct Template {
    pub requested: LeaseRequested,
    pub conditions: Vec<Condition>,
    /// The optional fields as submitted.
    pub fields: Fields,
    pub currency: String,
}

/// An array.
#[derive(Debug, Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub struct Array {
    pub id: LeaseId,
    #[rkyv(with = Unshare)]
    pub template: Arc<Template>,
    /// The lease of each run, oldest first.
    pub runs: Vec<LeaseId>,
    /// How and when the latest run ended.
    pub ended: Option<(EndReason, Timestamp)>,
    /// Its owner has deleted its files.
    pub is_purged: bool,
    /// The leases of the tasks that have not ended.
    pub live: Vec<LeaseId>,
    /// The charges of ended tasks: in all runs, and in the latest, whose cap they count against.
    pub(super) charged_micros: u64,
    pub(super) run_micros: u64,
    /// The index of the next task to get a lease.
    pub(super) next: Option<u32>,
    pub(super) succeeded: u32,
    /// `failed` and `cancelled` count only the latest run.
    pub(super) failed: u32,
    pub(super) cancelled: u32,
    /// A task of the latest run has started.
    pub(super) has_started: bool,
    /// Estimated memory for this record and all its task records, including future ones.
    pub(super) bytes: u64,
}

/// The record of one lease of a task. If the task was released before it got a lease, `lease` is the run's parent
/// lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub struct Task {
    pub index: u32,
    pub lease: LeaseId,
    /// This field and the following ones are set when the task ends.
    pub end_reason: Option<EndReason>,
    pub exit_code: Option<i32>,
    pub charged_micros: u64,
    pub has_outputs: bool,
}

impl Task {
    #[must_use]
    pub fn has_succeeded(&self) -> bool {
        self.end_reason == Some(EndReason::Completed)
    }
}

impl Array {
    /// The lease of the latest run.
    #[must_use]
    pub fn run(&self) -> LeaseId {
        self.template.requested.lease
    }

    /// # Panics
    /// Never: a record is made only from a request for an array.
    #[must_use]
    pub fn spec(&self) -> &ArraySpec {
        self.template
            .fields
            .array
            .as_deref()
            .expect("an array's request has its tasks")
    }

    /// Returns the number of tasks that have no lease yet in the latest run.
    #[must_use]
    pub fn unstarted(&self) -> u32 {
        let accounted_for = self.succeeded + self.failed + self.cancelled + self.live.len() as u32;
        self.spec().count().saturating_sub(accounted_for)
    }

    /// Whether a record stands for its task in the latest run.
    fn is_current(&self, task: &Task) -> bool {
        task.has_succeeded() || task.lease >= self.run()
    }

    fn retention(&self) -> Span {
        self.template.fields.keep_checkpoints.unwrap_or(RETENTION_DEFAULT)
    }

    /// When the outputs of its tasks expire; unset while it runs.
    #[must_use]
    pub fn expires(&self) -> Option<Timestamp> {
        self.ended.map(|(_, at)| at.plus(self.retention()))
    }
}

/// Whether a lease gets the next quota that a task frees. Workspaces and service instances do, because they cannot wait
/// at a scheduling gate.
pub(super) fn precedes_tasks(kind: LeaseKind, fields: &Fields) -> bool {
    kind == LeaseKind::Service
        || fields
            .mounts
            .iter()
            .flatten()
            .any(|mount| mount.is_root() && mount.writable)
}

#[doc(hidden)]
impl State {
    /// Returns all arrays on record, oldest first.
    pub fn arrays(&self) -> impl Iterator<Item = &Array> {
        // Arrays are stored with the scheduling gates, in the billing state (`books`).
        self.books.gates.arrays.values().map(|array| &**array)
    }

    /// Returns the array of which a lease is a run.
    #[must_use]
    pub fn array(&self, run: LeaseId) -> Option<&Array> {
        self.enclosing_array(run).filter(|_| self.task_id(run).is_none())
    }

    /// Returns the array of which a lease is a run or a task.
    #[must_use]
    pub fn enclosing_array(&self, lease: LeaseId) -> Option<&Array> {
        let (id, _) = self.books.gates.members.get(&lease)?;
        Some(self.books.gates.arrays.get(id)?)
    }

    /// Returns the task that a lease runs or has run.
    #[must_use]
    pub fn task_id(&self, lease: LeaseId) -> Option<TaskId> {
        let (array, index) = *self.books.gates.members.get(&lease)?;
        Some(TaskId::new(array, index?))
    }

    /// Returns the records of all runs from an index on, by index and then by age.
    pub fn task_history(&self, array: LeaseId, from: u32) -> impl Iterator<Item = &Task> {
        let records = self.books.gates.tasks.iter_from(&(array, from, FIRST));
        records.map_while(move |((of, ..), task)| (*of == array).then_some(task))
    }

    /// Returns a task's current record; `None` if the latest run has not reached it.
    #[must_use]
    pub fn task(&self, array: &Array, index: u32) -> Option<&Task> {
        let history = self
            .task_history(array.id, index)
            .take_while(|task| task.index == index);
        history.last().filter(|task| array.is_current(task))
    }

    /// Returns the indexes in a range that the latest run has not reached.
    pub(super) fn unstarted_in<'a>(&'a self, array: &'a Array, range: &'a ArraySpec) -> impl Iterator<Item = u32> {
        // One pass over the records: a lookup for each index would stall every replica for a large range.
        let indexes = array.next.into_iter().flat_map(move |next| range.indexes_from(next));
        let mut indexes = indexes.filter(|index| array.spec().contains(*index)).peekable();
        let history = self.task_history(array.id, indexes.peek().copied().unwrap_or_default());
        let mut history = history.peekable();
        indexes.filter(move |index| {
            let earlier = std::iter::from_fn(|| history.next_if(|task| task.index <= *index));
            !earlier
                .last()
                .is_some_and(|task| task.index == *index && array.is_current(task))
        })
    }

    /// Returns the results of the tasks of an ended array that have not succeeded. One without a record was cancelled.
    pub fn unsuccessful_tasks<'a>(&'a self, array: &'a Array) -> impl Iterator<Item = Task> {
        let cancelled = |index| Task {
            index,
            lease: array.run(),
            end_reason: Some(EndReason::Released),
            exit_code: None,
            charged_micros: 0,
            has_outputs: false,
        };
        let all = array.spec().indexes_from(0);
        all.map(move |index| self.task(array, index).copied().unwrap_or_else(|| cancelled(index)))
            .filter(|task| !task.has_succeeded())
    }

    /// Returns the lease whose fields have a lease's secret environment and token: for a task, its run.
    #[must_use]
    pub fn holder_of_secrets(&self, lease: LeaseId) -> LeaseId {
        self.enclosing_array(lease).map_or(lease, Array::run)
    }

    /// Returns the last ended lease of each task that has one, in index order. These leases hold the array's outputs.
    #[must_use]
    pub fn ended_tasks(&self, array: &Array) -> Vec<&Task> {
        let mut latest: Vec<&Task> = Vec::new();
        for task in self.task_history(array.id, 0) {
            let is_first = latest.last().is_none_or(|last| last.index != task.index);
            // A rerun that was released in the queue must not hide what an earlier one saved.
            let counts = is_first || task.has_succeeded() || task.has_outputs;
            if counts && task.end_reason.is_some() && !array.runs.contains(&task.lease) {
                latest.pop_if(|_| !is_first);
                latest.push(task);
            }
        }
        latest
    }

    pub(super) fn live_tasks<'a>(&'a self, array: &'a Array) -> impl Iterator<Item = &'a Lease> {
        array.live.iter().filter_map(|id| Some(&**self.leases.get(id)?))
    }

    /// Counts an array's tasks and their cost.
    #[must_use]
    pub fn array_progress(&self, array: &Array, now: Timestamp) -> ArrayProgress {
        let mut progress = ArrayProgress::default();
        (progress.tasks, progress.cost_micros) = (array.spec().count(), array.charged_micros);
        (progress.succeeded, progress.failed, progress.cancelled) = (array.succeeded, array.failed, array.cancelled);
        match self
            .leases
            .get(&array.run())
            .is_some_and(|run| run.end_reason().is_none())
        {
            true => progress.waiting += array.unstarted(),
            false => progress.cancelled += array.unstarted(),
        }
        for task in self.live_tasks(array) {
            progress.cost_micros = progress.cost_micros.saturating_add(self.bill(task, now).total_micros);
            match task.queue_key() {
                Some(_) => progress.waiting += 1,
                None => progress.running += 1,
            }
        }
        progress
    }

    /// Returns an array's remaining cap after subtracting the caps of its live tasks.
    pub(super) fn uncommitted(&self, array: &Array) -> Option<u64> {
        let left = array
            .template
            .requested
            .terms
            .cap_micros?
            .saturating_sub(array.run_micros);
        let caps = self
            .live_tasks(array)
            .filter_map(|task| task.requested.terms.cap_micros);
        Some(caps.fold(left, u64::saturating_sub))
    }

    /// Returns a lease's uploads, and the lease that stores them. Tasks share those of their run.
    #[must_use]
    pub fn uploads_of(&self, lease: LeaseId) -> (LeaseId, &[Shard]) {
        let holder = self.enclosing_array(lease).map_or(lease, Array::run);
        (holder, self.checkpoints_of(holder).map_or(&[], |set| &set.uploads))
    }

    /// Whether a lease has outputs, and nodes of the cluster hold them all.
    #[must_use]
    pub fn stores_outputs(&self, lease: LeaseId) -> bool {
        self.checkpoints_of(lease)
            .is_some_and(|set| !set.outputs.is_empty() && set.outputs.iter().all(|shard| self.is_stored(shard)))
    }

    /// Returns the end cursor of the oldest ended task still in the state. `None` until the retention limit is reached,
    /// from which point tasks may be evicted before older leases.
    #[must_use]
    pub fn oldest_task_end(&self) -> Option<Cursor> {
        let tasks = &self.books.gates.ended;
        tasks
            .first()
            .map(|(end, _)| *end)
            .filter(|_| tasks.len() >= ENDED_LEASES_MAX)
    }

    /// Returns the lease under which `lease`'s storage is metered. Tasks share their run's meter, because every funds
    /// check reads all meters.
    pub(super) fn metered_as(&self, lease: LeaseId) -> LeaseId {
        let mut runs = self.enclosing_array(lease).into_iter().flat_map(|array| &array.runs);
        runs.rfind(|run| **run <= lease).copied().unwrap_or(lease)
    }

    /// Whether a storage meter (a `Store`) has no files left to meter.
    pub(super) fn is_store_finished(&self, id: LeaseId) -> bool {
        let is_used = |array: &Array| {
            (array.run() == id && array.ended.is_none())
                || self.books.stores.get(&id).is_some_and(|store| store.bytes > 0)
        };
        self.checkpoints_of(id).is_none() && !self.array(id).is_some_and(is_used)
    }

    /// Returns how much of a tenant's quota its tasks take.
    pub(super) fn task_devices(&self, tenant: &TenantId) -> u32 {
        let arrays = self.gates_of(tenant).filter_map(|(id, _)| self.array(id));
        arrays
            .flat_map(|array| self.live_tasks(array))
            .map(|task| task.devices)
            .fold(0, u32::saturating_add)
    }

    /// Whether a workspace or service instance waits for quota that tasks still use. No task is added meanwhile.
    #[must_use]
    pub fn awaits_tasks(&self, lease: &Lease) -> bool {
        let (id, tenant) = (lease.id(), &lease.requested.tenant);
        let reserved = || self.unclaimed(tenant, self.claim_of(id), self.applied.stamp);
        let is_queued_ahead_of_tasks = |candidate: &Lease| {
            candidate.placement.is_none()
                && candidate.devices > 0
                && precedes_tasks(candidate.requested.kind, self.lease_fields(candidate.id()))
        };
        let later_devices = || {
            let later_leases = self.waiting().filter(|other| {
                other.id() > id && other.requested.tenant == *tenant && is_queued_ahead_of_tasks(other)
            });
            later_leases.map(|other| other.devices).fold(0, u32::saturating_add)
        };
        is_queued_ahead_of_tasks(lease)
            && self.task_devices(tenant) > 0
            && self.tenants.get(tenant).is_some_and(|usage| {
                usage.held.saturating_sub(later_devices()).saturating_add(reserved()) > usage.quota.devices_max
            })
    }

    /// Like `reader_of`, but ignores readers of the enclosing array.
    pub(super) fn direct_reader(&self, source: LeaseId) -> Option<LeaseId> {
        let ((read, reader), ()) = self.books.gates.readers.iter_from(&(source, FIRST)).next()?;
        (*read == source).then_some(*reader)
    }

    /// Returns a live lease that reads the files of a lease, or of its array.
    #[must_use]
    pub fn reader_of(&self, source: LeaseId) -> Option<LeaseId> {
        self.direct_reader(source)
            .or_else(|| self.direct_reader(self.enclosing_array(source)?.id))
    }

    /// Whether a lease's uploads and outputs are kept past its retention, for a reader or for the rest of its array.
    #[must_use]
    pub fn keeps_outputs(&self, lease: LeaseId, now: Timestamp) -> bool {
        let keeps = |array: &Array| !array.is_purged && array.expires().is_none_or(|at| now < at);
        self.reader_of(lease).is_some() || self.enclosing_array(lease).is_some_and(keeps)
    }

    /// Whether any of an ended lease's files are due for deletion. A failed task keeps its checkpoints for a rerun.
    #[must_use]
    pub fn has_expired(&self, lease: LeaseId, set: &CheckpointSet, now: Timestamp) -> bool {
        let is_purged = || self.enclosing_array(lease).is_some_and(|array| array.is_purged);
        let may_resume = || {
            self.task_id(lease)
                .and(self.outcome_of(lease))
                .is_some_and(|(.., end)| end != Some(EndReason::Completed))
        };
        set.expires.is_some_and(|at| at <= now || is_purged())
            && self.direct_reader(lease).is_none()
            && !((set.list.is_empty() || may_resume()) && self.keeps_outputs(lease, now))
    }

    /// Whether an array's record is due for removal. Its files must be deleted first, because the record identifies
    /// their owner.
    #[must_use]
    pub fn is_forgettable(&self, array: &Array, now: Timestamp) -> bool {
        let tasks = self.task_history(array.id, 0).map(|task| task.lease);
        let mut leases = array.runs.iter().copied().chain(tasks);
        array
            .ended
            .is_some_and(|(_, at)| array.is_purged || at.plus(RECORD_RETENTION.max(array.retention())) <= now)
            && self.direct_reader(array.id).is_none()
            && leases.all(|lease| self.checkpoints_of(lease).is_none())
    }
}
