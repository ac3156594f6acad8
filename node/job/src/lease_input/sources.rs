//! Finds the leases that supply an input, and checks that their outputs are complete.

use std::{fmt, io};

use holdfast_proto::checkpoint::Shard;
use holdfast_proto::id::{Attempt, Epoch, LeaseId};
use holdfast_proto::lease::EndReason;
use holdfast_storage::machine::State;

use crate::bucket::summary;

/// The attempt that wrote a rank's outputs, if that is recorded.
pub(super) type Writer = Option<(Epoch, Attempt)>;

/// A lease that has ended.
pub(super) struct Source {
    lease: LeaseId,
    /// Set if its whole array is read.
    pub(super) index: Option<u32>,
    /// It is known to have saved something.
    has_outputs: bool,
    /// The reading lease depends on its outputs, so their loss is an error.
    pub(super) is_required: bool,
}

impl fmt::Display for Source {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.index {
            Some(index) => write!(out, "task {index}"),
            None => write!(out, "{}", self.lease),
        }
    }
}

fn lost(names: &[String]) -> io::Error {
    io::Error::other(format!("the outputs of {} are lost or were deleted", summary(names)))
}

impl Source {
    /// Returns the outputs of each rank of its last attempt.
    pub(super) fn shards(&self, state: &State) -> io::Result<Vec<(Writer, Shard)>> {
        match self.stored(state) {
            Err(name) if self.is_required => Err(lost(&[name])),
            stored => Ok(stored.unwrap_or_default()),
        }
    }

    /// The error names what is missing.
    fn stored(&self, state: &State) -> Result<Vec<(Writer, Shard)>, String> {
        let outputs = state.checkpoints_of(self.lease).map_or(&[][..], |set| &set.outputs);
        let history = state.output_history(self.lease).unwrap_or_default();
        if outputs.is_empty() && history.writers.is_empty() && !self.has_outputs {
            return Ok(Vec::new());
        }
        let ranks = match history.ranks {
            0 => outputs.last().map_or(1, |shard| shard.rank + 1),
            ranks => ranks,
        };
        // A rank of a gang that wrote nothing saves an empty list.
        let find = |rank| match outputs
            .iter()
            .find(|shard| shard.rank == rank && state.is_stored(shard))
        {
            Some(shard) => Ok((history.written_by(rank), shard.clone())),
            None if ranks == 1 => Err(self.to_string()),
            None => Err(format!("rank {rank} of {self}")),
        };
        (0..ranks).map(find).collect()
    }
}

/// The lease that an input names, or the tasks of its array.
#[derive(Default)]
pub(super) struct Sources {
    pub(super) readable: Vec<Source>,
    pub(super) unsuccessful: Vec<String>,
    /// Sources whose outcome was pruned from the replicated state, and may have been a failure.
    pub(super) unknown: Vec<String>,
    /// Those that are left out because they never ran, or because a rank's outputs are missing.
    pub(super) omitted: Vec<String>,
}

impl Sources {
    /// Finds the sources, and fails if required outputs are missing. Their outcomes were checked as dependencies before
    /// `reader` started.
    pub(super) fn of(state: &State, reader: LeaseId, lease: LeaseId) -> io::Result<Self> {
        let (mut sources, mut missing) = (Self::default(), Vec::new());
        for source in sources.list(state, reader, lease) {
            match source.stored(state) {
                Ok(_) => sources.readable.push(source),
                Err(name) if source.is_required => missing.push(name),
                Err(_) => sources.omitted.push(source.to_string()),
            }
        }
        if missing.is_empty() {
            Ok(sources)
        } else {
            Err(lost(&missing))
        }
    }

    /// Returns the ended leases, and notes their outcomes.
    fn list(&mut self, state: &State, reader: LeaseId, lease: LeaseId) -> Vec<Source> {
        let source = |lease, index, has_outputs, is_required| Source {
            lease,
            index,
            has_outputs,
            is_required,
        };
        let Some(array) = state.array(lease) else {
            let outcome = state.outcome_of(lease);
            let (is_required, names) = match outcome {
                Some((.., reason)) => (reason == Some(EndReason::Completed), &mut self.unsuccessful),
                None => (!runs_after_any(state, reader, lease), &mut self.unknown),
            };
            names.extend((!is_required).then(|| lease.to_string()));
            return vec![source(lease, None, outcome.is_none(), is_required)];
        };
        let (tasks, mut ended) = (state.ended_tasks(array), Vec::new());
        for index in array.spec().indexes_from(0) {
            let task = tasks
                .binary_search_by_key(&index, |task| task.index)
                .map(|at| tasks[at]);
            let has_succeeded = task.is_ok_and(|task| task.has_succeeded());
            self.unsuccessful
                .extend((!has_succeeded).then(|| format!("task {index}")));
            match task {
                Ok(task) => ended.push(source(task.lease, Some(index), task.has_outputs, has_succeeded)),
                Err(_) => self.omitted.push(format!("task {index}")),
            }
        }
        ended
    }
}

/// Whether `reader`, or its array, runs regardless of the outcome of `source`.
fn runs_after_any(state: &State, reader: LeaseId, source: LeaseId) -> bool {
    let fields = state
        .enclosing_array(reader)
        .map_or(state.lease_fields(reader), |array| &array.template.fields);
    fields.after_any.iter().flatten().any(|id| *id == source)
}
