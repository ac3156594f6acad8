//! Scheduling gates: a gated lease is pending outside the queue and the quota, until its dependencies and the quota
//! admit it. An array's parent lease is never admitted; only its tasks are. To release a lease or task is to cancel it,
//! and a cap is a limit on total cost.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::id::{LeaseId, Name};
use crate::json_archive::{self, archive_as_json};
use crate::lease::EndReason;

/// Maximum leases that one lease waits for. An array counts as one.
pub const DEPENDENCIES_MAX: usize = 256;
/// Maximum gated leases per tenant. The leader checks each whenever the state changes.
pub const GATED_MAX: usize = 1_000;

/// Names a task.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct TaskId {
    /// The lease that first requested the array.
    pub array: LeaseId,
    /// Its `HOLDFAST_ARRAY_INDEX`.
    pub index: u32,
}

impl TaskId {
    /// The task of an array with this index.
    #[must_use]
    pub fn new(array: LeaseId, index: u32) -> Self {
        Self { array, index }
    }
}

/// A saved output of another lease, or of each task of an array.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct LeaseInput {
    /// The lease or array.
    pub lease: LeaseId,
    /// One of its outputs, or a path inside or above one; `.` for all.
    pub path: String,
    /// Relative to the working directory. A task's output goes to `DESTINATION/INDEX`.
    pub destination: String,
}

impl LeaseInput {
    /// Reads `path` of a lease's outputs into `destination`.
    #[must_use]
    pub fn new(lease: LeaseId, path: String, destination: String) -> Self {
        Self {
            lease,
            path,
            destination,
        }
    }
}

/// A command about a gate or an array.
#[doc(hidden)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum GateAction {
    /// The leader admits a gated lease, starts an array's next task, or ends either. Does nothing if it must wait.
    Advance(LeaseId),
    /// The leader removes the record of an ended array, once it is purged or past retention, and no longer in use.
    Forget(LeaseId),
    /// The owner cancels a task, whether or not it has a lease yet.
    ReleaseTask(TaskId),
}

/// A change to a gate or an array.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum GateChange {
    /// The lease has entered the queue.
    Admitted,
    /// The task with this index was released before it had a lease.
    Skipped(u32),
    /// The files of the array's tasks are being deleted.
    Purged,
    /// The array's record was removed.
    Forgotten,
}

/// Why a gated lease can never start, or an array starts no more tasks.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum GateFailure {
    /// A lease that had to succeed did not, or one that had to fail succeeded.
    Dependency {
        /// Which one.
        lease: LeaseId,
        /// Its name.
        label: Option<Name>,
        /// How it ended.
        reason: EndReason,
    },
    /// The dependency from which it resumes has left no checkpoint.
    NoCheckpoint(LeaseId),
    /// The currency has changed, or whether prices include tax.
    TariffChanged,
}
archive_as_json!(GateFailure, json_archive::exact);

impl fmt::Display for GateFailure {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Dependency { lease, label, reason } => {
                let how = match reason {
                    EndReason::Released => "was released",
                    EndReason::Expired => "ran out of time",
                    EndReason::Preempted => "was preempted",
                    EndReason::Capped => "reached its cost cap",
                    EndReason::NotStarted => "never started",
                    EndReason::Completed => "succeeded",
                    EndReason::Failed => "failed",
                };
                match label {
                    Some(label) => write!(out, "its dependency {label} ({lease}) {how}"),
                    None => write!(out, "its dependency {lease} {how}"),
                }
            }
            Self::NoCheckpoint(lease) => write!(out, "{lease} left no checkpoint to resume from"),
            Self::TariffChanged => {
                out.write_str("its quote no longer holds, because the currency or tax mode has changed")
            }
        }
    }
}

/// Why a request about an array or a dependency was rejected.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum GateProblem {
    /// See [`GATED_MAX`].
    #[error("the tenant already has {GATED_MAX} leases that wait for quota or dependencies; use an array")]
    TooManyGated,
    /// The records take too much memory.
    #[error("the tenant has too many arrays on record; delete ended ones with `holdfast storage delete`")]
    TooManyRecords,
    /// The lease is no array, or its record is gone.
    #[error("{0} is not an array, or its record was deleted")]
    NoArray(LeaseId),
    /// The array has no such index.
    #[error("{} has no task {}", .0.array, .0.index)]
    NoTask(TaskId),
    /// The task cannot be released.
    #[error("task {} of {} has already ended", .0.index, .0.array)]
    TaskEnded(TaskId),
    /// A rerun must wait.
    #[error("{0} is still running; wait for it, or release it")]
    StillRuns(LeaseId),
    /// There is nothing to rerun.
    #[error("every task of {0} has succeeded")]
    NothingFailed(LeaseId),
    /// The terms of an array are fixed.
    #[error("an array, and a task under an array's cap, cannot be changed; rerun the failed tasks with a longer --for")]
    Fixed,
    /// An input names something that is not saved in the cluster.
    #[error(
        "{lease} has no saved output at {path:?}; it must keep that path with --output, and its files must not have expired"
    )]
    NoOutput {
        /// The source.
        lease: LeaseId,
        /// The path.
        path: String,
    },
    /// The files cannot be deleted yet.
    #[error("the files of {lease} are an input of {reader}; wait for that lease, or release it")]
    InUse {
        /// The lease that owns the files.
        lease: LeaseId,
        /// A live lease that reads them.
        reader: LeaseId,
    },
}

archive_as_json!(GateProblem, json_archive::exact);

impl GateProblem {
    /// Returns the API's error code.
    #[must_use]
    pub fn code(&self) -> &'static str {
        match self {
            Self::TooManyGated | Self::TooManyRecords => "backlog-full",
            Self::NoArray(_) => "array-unknown",
            Self::NoTask(_) => "task-unknown",
            Self::TaskEnded(_) | Self::StillRuns(_) | Self::NothingFailed(_) | Self::Fixed => "array-state",
            Self::NoOutput { .. } => "output-unknown",
            Self::InUse { .. } => "outputs-in-use",
        }
    }
}
