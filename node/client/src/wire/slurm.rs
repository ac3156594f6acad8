//! The cluster and its jobs in Slurm's terms.

use std::collections::BTreeMap;

use holdfast_proto::id::Name;
use holdfast_proto::slurm::SlurmJob;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::lease::is_default;

/// What a caller can submit to.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct SlurmSite {
    /// The GPU models of each partition alias; none stands for any.
    #[schema(value_type = BTreeMap<String, Vec<String>>)]
    pub aliases: BTreeMap<Name, Vec<Name>>,
    /// The nodes that can run leases.
    pub nodes: Vec<SlurmNode>,
    /// The caller's tenant runs outside sandboxes.
    pub is_trusted: bool,
    /// The paths of the shared roots, if it is trusted and so can use them directly.
    pub roots: Vec<String>,
}

/// A node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct SlurmNode {
    /// Its name.
    pub name: String,
    /// `idle`, `mixed`, `allocated`, `draining`, `drained` or `down`.
    pub state: String,
    /// How many GPUs it has of each model.
    #[schema(value_type = BTreeMap<String, u32>)]
    pub gpus: BTreeMap<Name, u32>,
    /// How many of them leases hold.
    #[serde(default)]
    pub used_gpus: u32,
    /// How much of its CPU they reserve.
    #[serde(default)]
    pub used_cpu_milli: u32,
    /// Its CPU, in thousandths of a core.
    pub cpu_milli: u32,
    /// Its memory.
    pub memory_mib: u32,
    /// How much of the CPU the tenant's leases without GPUs may hold.
    pub spare_cpu_milli: u32,
    /// The same for its memory.
    pub spare_memory_mib: u32,
    /// The host paths that the tenant may mount.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub paths: Vec<String>,
}

/// The GPU models of a partition alias.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct PartitionAlias {
    /// None stands for any.
    #[schema(value_type = Vec<String>)]
    #[serde(deserialize_with = "holdfast_base::gpus::deserialize_models")]
    pub models: Vec<Name>,
}

/// Jobs, oldest first.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct SlurmJobs {
    /// The jobs.
    pub jobs: Vec<SlurmJobView>,
    /// Older jobs match too, but one request reads no further.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_partial: bool,
}

/// A job, a task of an array, or the tasks of an array that have not started.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
#[non_exhaustive]
pub struct SlurmJobView {
    /// The number of its lease, or of its array's.
    pub id: u64,
    /// The number of its array's first lease.
    #[serde(skip_serializing_if = "is_default")]
    pub array: Option<u64>,
    /// The number of that array's latest rerun.
    #[serde(skip_serializing_if = "is_default")]
    pub rerun: Option<u64>,
    /// Its indexes in that array, such as `3` or `4-9,12%2`.
    #[serde(skip_serializing_if = "is_default")]
    pub indexes: String,
    /// Such as `PENDING`, `RUNNING` or `TIMEOUT`.
    pub state: String,
    /// It has ended, but its processes have not.
    #[serde(skip_serializing_if = "is_default")]
    pub is_completing: bool,
    /// It was cancelled on request, and not for a dependency, a deadline or lack of funds.
    #[serde(skip_serializing_if = "is_default")]
    pub is_released: bool,
    /// Why it is pending, such as `Dependency`.
    #[serde(skip_serializing_if = "is_default")]
    pub reason: String,
    /// Its owner, or else its tenant; absent if that is the caller.
    #[serde(skip_serializing_if = "is_default")]
    pub other_owner: Option<String>,
    /// Its owner, if that is the caller.
    #[serde(skip_serializing_if = "is_default")]
    pub own_name: Option<String>,
    /// It has no owner, so that only the login name tells its submitter from others.
    #[serde(skip_serializing_if = "is_default")]
    pub is_ownerless: bool,
    /// Its project.
    #[serde(skip_serializing_if = "is_default")]
    pub project: Option<Name>,
    /// What was submitted. For another job, only the name and the partition are set.
    pub job: SlurmJob,
    /// Its script or program.
    #[serde(skip_serializing_if = "is_default")]
    pub command: String,
    /// The number of nodes.
    pub nodes: u32,
    /// The number of GPUs.
    pub gpus: u32,
    /// The nodes of its latest start.
    #[serde(skip_serializing_if = "is_default")]
    pub hosts: Vec<String>,
    /// Its exit code.
    #[serde(skip_serializing_if = "is_default")]
    pub exit_code: i32,
    /// The signal that killed its script.
    #[serde(skip_serializing_if = "is_default")]
    pub signal: i32,
    /// When it was submitted.
    pub submitted_ms: u64,
    /// Its latest start or, while it is pending, its `--begin`.
    #[serde(skip_serializing_if = "is_default")]
    pub started_ms: Option<u64>,
    /// When it ended or will expire.
    #[serde(skip_serializing_if = "is_default")]
    pub ended_ms: Option<u64>,
    /// For how long it has run since its latest start.
    #[serde(skip_serializing_if = "is_default")]
    pub elapsed_ms: u64,
    /// Its time limit.
    pub limit_ms: u64,
    /// How often it has restarted.
    #[serde(skip_serializing_if = "is_default")]
    pub restarts: u32,
    /// An interruption ends it.
    #[serde(skip_serializing_if = "is_default")]
    pub no_requeue: bool,
    /// The most memory that one of its nodes has used.
    #[serde(skip_serializing_if = "is_default")]
    pub peak_memory_mib: Option<u32>,
    /// The dependencies that have not ended, such as `afterok:12`.
    #[serde(skip_serializing_if = "is_default")]
    pub dependency: String,
}
