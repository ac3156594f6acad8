//! Arrays and their tasks.

use std::collections::BTreeMap;

use holdfast_proto::array::{ArrayProgress, MatrixAxis};
use holdfast_proto::id::LeaseId;
use holdfast_proto::lease::EndReason;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The array-specific part of a lease.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct ArrayView {
    /// Its indexes and limit, such as `0-99%8`.
    pub indexes: String,
    /// Its variables.
    pub matrix: Vec<MatrixAxis>,
    /// The lease that first requested it, and then that of each rerun. Any of them names the array.
    pub runs: Vec<LeaseId>,
    /// Its tasks by status, and their cost.
    #[serde(flatten)]
    pub progress: ArrayProgress,
}

/// The status of a task.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum TaskStatus {
    /// It waits for its turn, for quota or for GPUs.
    #[default]
    Waiting,
    /// It has GPUs.
    Running,
    /// It exited with code 0.
    Succeeded,
    /// It failed, expired or reached the cap.
    Failed,
    /// It was released, or had not started when the array ended.
    Cancelled,
}

/// A task of an array.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct TaskView {
    /// Its `HOLDFAST_ARRAY_INDEX`.
    pub index: u32,
    /// Its status.
    pub status: TaskStatus,
    /// Its lease, once it has one.
    pub lease: Option<LeaseId>,
    /// Its leases before a rerun, oldest first.
    pub earlier: Vec<LeaseId>,
    /// Why it ended.
    pub end_reason: Option<EndReason>,
    /// Its exit code.
    pub exit_code: Option<i32>,
    /// The GPU time of all its leases so far.
    pub cost_micros: u64,
    /// Its value of each matrix variable.
    pub variables: BTreeMap<String, String>,
}
