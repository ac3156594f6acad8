//! Checks that a job array runs each task once, within its concurrency limit and cost cap, and costs the sum of its
//! tasks. Also checks that leases wait for their dependencies and their time, that a job which may not restart starts once, and
//! that no lease's token outlives it.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_executor::assignment::RunKey;
use holdfast_proto::array::{ArrayProgress, ArraySpec, TaskId};
use holdfast_proto::event::Event;
use holdfast_proto::fields::Fields;
use holdfast_proto::gate::{GateChange, GateFailure};
use holdfast_proto::id::{LeaseId, NodeId, TokenId};
use holdfast_proto::lease::EndReason;
use holdfast_proto::restart::Restart;
use holdfast_proto::time::Timestamp;

use super::{Checker, Observation};

/// Fails the enclosing check with a message, unless a condition holds.
macro_rules! require {
    ($holds:expr, $($message:tt)+) => {
        $holds.then_some(()).ok_or_else(|| format!($($message)+))?
    };
}

#[derive(Debug, Default)]
struct Lease {
    cap_micros: Option<u64>,
    charged_micros: u64,
    /// It is waiting for admission. An array's own lease stays gated, because only its tasks run.
    is_gated: bool,
    /// Its dependencies, and whether each must succeed or must not.
    dependencies: Vec<(LeaseId, Option<bool>)>,
    begin: Timestamp,
    /// How many more times it may start, if that is limited.
    starts_left: Option<u32>,
    token: Option<TokenId>,
    /// The array run that this task belongs to.
    run: Option<LeaseId>,
    has_executed: bool,
    /// Admission failed because the tariff changed.
    is_repriced: bool,
    end: Option<EndReason>,
}

/// An array's first request, or a rerun.
#[derive(Debug)]
struct Run {
    array: LeaseId,
    spec: ArraySpec,
    /// Each task's lease, by task index. A task that was released early has no lease.
    tasks: BTreeMap<u32, Option<LeaseId>>,
    result: Option<ArrayProgress>,
    /// The tasks that a rerun leaves out.
    spared: BTreeSet<u32>,
    is_narrowed: bool,
}

impl Run {
    fn allows(&self, tasks: usize) -> bool {
        self.spec.running_max.is_none_or(|most| tasks <= most as usize)
    }
}

#[derive(Debug, Default)]
pub(crate) struct Sweeps {
    leases: BTreeMap<LeaseId, Lease>,
    runs: BTreeMap<LeaseId, Run>,
    /// The processes of tasks that execute now.
    executing: BTreeSet<(NodeId, RunKey)>,
    /// Suspended VMs, whose processes can outlive their leases.
    suspended: BTreeSet<NodeId>,
    now: Timestamp,
}

impl Sweeps {
    fn lease(&mut self, id: LeaseId) -> &mut Lease {
        self.leases.entry(id).or_default()
    }

    /// Returns the latest run of an array. Any other lease ID is returned unchanged.
    fn latest(&self, id: LeaseId) -> LeaseId {
        let array = self.runs.get(&id).map(|run| run.array);
        let latest = self.runs.iter().rfind(|(_, run)| Some(run.array) == array);
        latest.map_or(id, |(latest, _)| *latest)
    }

    fn tasks(&self, run: &Run) -> Vec<(u32, &Lease)> {
        let tasks = run.tasks.iter();
        Vec::from_iter(tasks.filter_map(|(index, id)| Some((*index, self.leases.get(id.as_ref()?)?))))
    }

    /// Returns the tasks of all runs.
    fn history(&self, array: LeaseId) -> Vec<(u32, &Lease)> {
        let runs = self.runs.values().filter(|run| run.array == array);
        runs.flat_map(|run| self.tasks(run)).collect()
    }

    fn succeeded(&self, array: LeaseId) -> BTreeSet<u32> {
        let tasks = self.history(array).into_iter();
        let succeeded = tasks.filter(|(_, task)| task.end == Some(EndReason::Completed));
        succeeded.map(|(index, _)| index).collect()
    }

    fn gate(&mut self, id: LeaseId, fields: &Fields) {
        let strict = fields.after.iter().flatten().map(|id| (self.latest(*id), Some(true)));
        let must_fail = |id| fields.after_failure.iter().flatten().any(|other| other == id);
        let any = fields
            .after_any
            .iter()
            .flatten()
            .map(|id| (self.latest(*id), must_fail(id).then_some(false)));
        let dependencies = Vec::from_iter(strict.chain(any));
        let lease = self.lease(id);
        (lease.is_gated, lease.dependencies) = (true, dependencies);
        lease.begin = fields.begin.unwrap_or_default();
        if let Some(spec) = fields.array.as_deref() {
            let before = fields.rerun.and_then(|id| self.runs.get(&id));
            let history = before.map(|run| self.history(run.array)).unwrap_or_default();
            let is_spared = |index: &u32| {
                let last = history
                    .iter()
                    .rfind(|(other, _)| other == index)
                    .and_then(|(_, task)| task.end);
                fields.rerun_tasks.as_ref().is_some_and(|tasks| {
                    tasks.indexes.as_ref().is_some_and(|chosen| !chosen.contains(*index))
                        || (tasks.failed && last.is_none_or(|end| end == EndReason::Released))
                })
            };
            let run = Run {
                spared: spec.indexes_from(0).filter(is_spared).collect(),
                is_narrowed: fields.rerun_tasks.is_some(),
                array: before.map_or(id, |run| run.array),
                spec: spec.clone(),
                tasks: BTreeMap::new(),
                result: None,
            };
            self.runs.insert(id, run);
        }
    }

    fn check_dependencies(&self, id: LeaseId) -> Result<(), String> {
        let begin = self.leases[&id].begin;
        require!(self.now >= begin, "{id} is admitted at {}, before {begin}", self.now);
        for (other, must_succeed) in &self.leases[&id].dependencies {
            let end = self.leases[other].end;
            let is_met =
                end.is_some_and(|reason| must_succeed.is_none_or(|must| must == (reason == EndReason::Completed)));
            require!(
                is_met,
                "{id} is admitted, but the outcome of its dependency {other} is {end:?}"
            );
        }
        Ok(())
    }

    fn add_task(&mut self, id: LeaseId, index: u32, lease: Option<LeaseId>) -> Result<(), String> {
        require!(self.leases[&id].end.is_none(), "{id} has ended, but gets task {index}");
        let run = self.runs.get_mut(&id).ok_or_else(|| format!("{id} is not an array"))?;
        require!(run.spec.contains(index), "{id} has no task {index}");
        require!(
            lease.is_none() || !run.spared.contains(&index),
            "{id} repeats task {index}, which it must spare"
        );
        require!(run.tasks.insert(index, lease).is_none(), "{id} has task {index} twice");
        let run = &self.runs[&id];
        let is_open = !self.succeeded(run.array).contains(&index);
        require!(is_open, "{id} repeats task {index}, which has succeeded");
        let live = self.tasks(run).iter().filter(|(_, task)| task.end.is_none()).count();
        require!(run.allows(live), "{id} is {}, and has {live} live tasks", run.spec);
        Ok(())
    }

    fn replay_fields(&mut self, id: LeaseId, fields: &Fields) -> Result<(), String> {
        if fields.is_gated() {
            self.gate(id, fields);
        }
        if fields.restart == Some(Restart::Never) {
            self.lease(id).starts_left = Some(1);
        }
        if let Some(token) = &fields.token {
            self.lease(id).token = Some(token.id);
        }
        if let Some(TaskId { array, index, .. }) = fields.task {
            let run = self.latest(array);
            self.lease(id).run = Some(run);
            self.check_dependencies(run)?;
            self.add_task(run, index, Some(id))?;
        }
        if let Some((run, result)) = self.runs.get_mut(&id).zip(fields.array_result.as_deref()) {
            run.result = Some(result.clone());
        }
        self.lease(id).is_repriced |= fields.gate_failure.as_deref() == Some(&GateFailure::TariffChanged);
        match fields.gate {
            Some(GateChange::Admitted) => {
                self.lease(id).is_gated = self.runs.contains_key(&id);
                self.check_dependencies(id)
            }
            Some(GateChange::Skipped(index)) => self.add_task(id, index, None),
            _ if let Some(range) = &fields.skipped_tasks => {
                let run = self.runs.get(&id).ok_or_else(|| format!("{id} is not an array"))?;
                let succeeded = self.succeeded(run.array);
                let waits = |index: &u32| {
                    run.spec.contains(*index) && !run.tasks.contains_key(index) && !succeeded.contains(index)
                };
                let waiting = Vec::from_iter(range.indexes_from(0).filter(waits));
                require!(!waiting.is_empty(), "{id} skips {range}, where no task waits");
                waiting.into_iter().try_for_each(|index| self.add_task(id, index, None))
            }
            _ => Ok(()),
        }
    }

    fn charge(&mut self, id: LeaseId, micros: u64) -> Result<(), String> {
        let lease = self.lease(id);
        require!(!lease.is_gated, "{id} is charged before admission");
        lease.charged_micros += micros;
        let Some(id) = lease.run else { return Ok(()) };
        let run = self.lease(id);
        run.charged_micros += micros;
        let (cost, cap) = (run.charged_micros, run.cap_micros.unwrap_or(u64::MAX));
        require!(cost <= cap, "the tasks of {id} cost {cost}, but its cap is {cap}");
        Ok(())
    }

    fn end(&mut self, id: LeaseId, reason: EndReason) -> Result<(), String> {
        self.lease(id).end = Some(reason);
        let lease = &self.leases[&id];
        require!(lease.token.is_none(), "{id} ends, but its token stays valid");
        if lease.run.is_some() && reason == EndReason::Completed {
            require!(lease.has_executed, "{id} succeeds without a process");
        }
        if lease.is_gated && reason == EndReason::NotStarted && !lease.is_repriced {
            let succeeded = |id: &LeaseId| self.leases[id].end.map(|end| end == EndReason::Completed);
            let is_unmet =
                |(id, must): &(LeaseId, Option<bool>)| must.zip(succeeded(id)).is_some_and(|(must, has)| must != has);
            let dependency_failed = lease.dependencies.iter().any(is_unmet);
            require!(
                dependency_failed,
                "{id} never starts, although no dependency has failed"
            );
        }
        let Some(run) = self.runs.get(&id) else { return Ok(()) };
        let (tasks, succeeded) = (self.history(run.array), self.succeeded(run.array));
        require!(
            tasks.iter().all(|(_, task)| task.end.is_some()),
            "{id} ends before its tasks"
        );
        let unfinished = Vec::from_iter(run.spec.indexes_from(0).filter(|index| !succeeded.contains(index)));
        let is_consistent = match reason {
            EndReason::Completed => unfinished.is_empty(),
            EndReason::Capped => !unfinished.is_empty() && lease.cap_micros.is_some(),
            EndReason::Failed if lease.is_repriced || run.is_narrowed => !unfinished.is_empty(),
            EndReason::Failed => !unfinished.is_empty() && unfinished.iter().all(|index| run.tasks.contains_key(index)),
            _ => true,
        };
        require!(
            is_consistent,
            "{id} ends as {reason:?}, but tasks {unfinished:?} have not succeeded"
        );
        let cost: u64 = tasks.iter().map(|(_, task)| task.charged_micros).sum();
        let agrees = run.result.as_ref().is_some_and(|result| {
            let counts = [result.succeeded, result.failed + result.cancelled].map(|count| count as usize);
            result.cost_micros == cost && counts == [succeeded.len(), unfinished.len()]
        });
        require!(
            agrees,
            "{id} reports {:?}; its tasks cost {cost}, and {succeeded:?} succeeded",
            run.result
        );
        Ok(())
    }

    fn replay(&mut self, event: &Event) -> Result<(), String> {
        match event {
            Event::LeaseRequested(requested) => self.lease(requested.lease).cap_micros = requested.terms.cap_micros,
            Event::FieldsSet(set) if let Some(id) = set.lease() => self.replay_fields(id, &set.fields)?,
            Event::PlacementCommitted { lease, .. } => {
                require!(!self.lease(*lease).is_gated, "{lease} is placed before admission");
            }
            Event::LeaseActivated { lease, .. } => {
                let left = &mut self.lease(*lease).starts_left;
                require!(*left != Some(0), "{lease} may not restart, but starts again");
                *left = left.map(|left| left - 1);
            }
            Event::TokenRevoked { token } => self
                .leases
                .values_mut()
                .for_each(|lease| lease.token = lease.token.filter(|own| own != token)),
            Event::LeaseCharged(line) => self.charge(line.lease, line.amount_micros)?,
            Event::LeaseEnded { lease, reason, .. } => self.end(*lease, *reason)?,
            _ => {}
        }
        Ok(())
    }

    fn execute(&mut self, node: NodeId, key: RunKey) -> Result<(), String> {
        let lease = self.lease(key.lease);
        lease.has_executed = true;
        require!(!lease.is_gated, "{key} executes before admission");
        let Some(id) = lease.run else { return Ok(()) };
        self.executing.insert((node, key));
        let fenced = self.executing.iter().filter(|(node, _)| !self.suspended.contains(node));
        let leases = fenced.map(|(_, key)| key.lease);
        let tasks = BTreeSet::from_iter(leases.filter(|lease| self.leases[lease].run == Some(id)));
        require!(
            self.runs[&id].allows(tasks.len()),
            "{tasks:?} execute at once, over the limit of {id}"
        );
        Ok(())
    }
}

impl Checker for Sweeps {
    fn name(&self) -> &'static str {
        "sweeps"
    }

    fn observe(&mut self, observation: &Observation) -> Result<(), String> {
        match observation {
            Observation::Decided { events, .. } => {
                // Keep replaying after a violation, because later events refer to these.
                let results = Vec::from_iter(events.iter().map(|record| {
                    self.now = record.at;
                    self.replay(&record.event)
                }));
                return results.into_iter().collect();
            }
            Observation::Executes {
                node, run, executes, ..
            } if *executes => self.execute(*node, *run)?,
            Observation::Executes { node, run, .. } => drop(self.executing.remove(&(*node, *run))),
            Observation::Suspended { node } => drop(self.suspended.insert(*node)),
            _ => {}
        }
        Ok(())
    }
}
