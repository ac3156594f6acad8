//! The bodies of the routes for tasks and reruns.

use std::collections::BTreeMap;

use crate::wire::array::TaskView;
use holdfast_proto::checkpoint::Shard;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// A page of an array's tasks.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TaskList {
    /// In index order.
    pub tasks: Vec<TaskView>,
    /// The `from` of the next page, if there is one.
    pub next: Option<u32>,
}

/// Overrides for a rerun. Omitted fields keep their values from the latest run.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct Rerun {
    /// The time limit of each task.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub duration_ms: Option<u64>,
    /// The most that this run may cost.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cap_micros: Option<u64>,
    /// Host memory for each GPU, in MiB.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub memory_mib_per_device: Option<u32>,
    /// Most tasks that run at once.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub running_max: Option<u32>,
    /// A new project directory, from `POST /v1/uploads`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub upload: Option<Shard>,
    /// Variables to add or replace. Matrix variables override them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub environment: Option<BTreeMap<String, String>>,
    /// Whether tasks ignore the checkpoints of their earlier runs. The next rerun does not inherit it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub fresh: Option<bool>,
}
