//! Finds the leases that supply an input, and checks that their outputs are complete.

use std::{fmt, io};

use holdfast_proto::checkpoint::{OutputHistory, Shard};
use holdfast_proto::id::{Attempt, Epoch, LeaseId};
use holdfast_proto::lease::EndReason;
use holdfast_storage::machine::State;

use crate::bucket::summary;

/// The attempt that wrote a rank's outputs, if that is recorded.
pub(super) type Writer = Option<(Epoch, Attempt)>;

/// A lease that has succeeded.
pub(super) struct Source {
    lease: LeaseId,
    /// Set if its whole array is read.
    pub(super) index: Option<u32>,
    /// It is known to have saved something.
    has_outputs: bool,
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
        self.stored(state).map_err(|name| lost(&[name]))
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
    pub(super) succeeded: Vec<Source>,
    /// The names of those that are left out.
    pub(super) others: Vec<String>,
}

impl Sources {
    /// Fails if outputs are missing, or if nothing has succeeded and `reader` does not expect that.
    pub(super) fn of(state: &State, reader: LeaseId, lease: LeaseId) -> io::Result<Self> {
        let (mut sources, is_optional) = (Self::default(), runs_after_any(state, reader, lease));
        let source = |lease, index, has_outputs| Source {
            lease,
            index,
            has_outputs,
        };
        match (state.array(lease), state.outcome_of(lease)) {
            (Some(array), _) => {
                for index in array.spec().indexes_from(0) {
                    match state.task(array, index).filter(|task| task.has_succeeded()) {
                        Some(task) => sources
                            .succeeded
                            .push(source(task.lease, Some(index), task.has_outputs)),
                        None => sources.others.push(format!("task {index}")),
                    }
                }
            }
            (_, Some((.., Some(EndReason::Completed)))) => sources.succeeded.push(source(lease, None, false)),
            // Only its outputs tell how a forgotten lease ended.
            (_, None) if !is_optional || state.output_history(lease).is_some_and(is_saved) => {
                sources.succeeded.push(source(lease, None, true));
            }
            _ => sources.others.push(lease.to_string()),
        }
        if sources.succeeded.is_empty() && !is_optional {
            let names = summary(&sources.others);
            return Err(io::Error::other(format!(
                "{names} did not succeed; `holdfast cp` can fetch what was saved"
            )));
        }
        let missing = Vec::from_iter(sources.succeeded.iter().filter_map(|source| source.stored(state).err()));
        if missing.is_empty() {
            Ok(sources)
        } else {
            Err(lost(&missing))
        }
    }
}

fn is_saved(history: OutputHistory) -> bool {
    history.saved.len() == history.ranks as usize
}

/// Whether a lease, or its array, runs however `source` has ended.
fn runs_after_any(state: &State, reader: LeaseId, source: LeaseId) -> bool {
    let fields = state
        .enclosing_array(reader)
        .map_or(state.lease_fields(reader), |array| &array.template.fields);
    let array = state.enclosing_array(source);
    let mut named = fields.after_any.iter().flatten();
    named.any(|id| *id == source || array.is_some_and(|array| array.runs.contains(id)))
}
