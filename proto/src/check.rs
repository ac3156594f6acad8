//! Active checks: the results of the programs that a node runs on its idle GPUs.

use serde::{Deserialize, Serialize};

use crate::id::{DeviceId, Name};
use crate::time::Timestamp;

/// The name of the built-in check, which runs a small CUDA kernel.
pub const KERNEL: &str = "kernel";
/// Maximum results per node: 16 checks on 64 GPUs or MIG instances. Each change stores them all.
pub const RESULTS_MAX: usize = 1_024;
/// Maximum length of a result's detail. The full output stays on the node.
pub const DETAIL_BYTES_MAX: usize = 300;

/// How a check ended.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum CheckOutcome {
    /// It has yet to run. A GPU is out of service while its kernel check is pending.
    Pending,
    /// An operator's command is running.
    Running,
    /// The GPU passed.
    Passed,
    /// The GPU failed, and is out of service.
    Failed,
    /// The command failed, but may itself be at fault. The GPU keeps its grade.
    Inconclusive,
    /// The check does not apply to the GPU. Reporting this deletes its result.
    Skipped,
}

/// The latest result of one check on one GPU.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct CheckResult {
    /// The check's name.
    pub check: Name,
    /// The GPU.
    pub device: DeviceId,
    /// A hash of the check's command and timeout.
    pub revision: u32,
    /// How it ended.
    pub outcome: CheckOutcome,
    /// The evidence, or why it is pending.
    pub detail: String,
    /// When it was recorded; absent in a node's report.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub at: Option<Timestamp>,
    /// When the GPU last passed this revision; absent in a node's report.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub passed: Option<Timestamp>,
    /// One run covers all GPUs of the node.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub whole_node: bool,
    /// The GPU has failed this command before, and is out of service until it passes; unset in a node's report.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub retest: bool,
}

impl CheckResult {
    /// Builds a result for a node's report, truncating the detail.
    #[must_use]
    pub fn new(check: Name, revision: u32, device: DeviceId, outcome: CheckOutcome, detail: &str) -> Self {
        Self {
            check,
            device,
            revision,
            outcome,
            detail: truncate(detail),
            at: None,
            passed: None,
            whole_node: false,
            retest: false,
        }
    }

    /// Replaces the outcome and the detail, which it truncates.
    pub fn set(&mut self, outcome: CheckOutcome, detail: &str) {
        (self.outcome, self.detail) = (outcome, truncate(detail));
    }

    /// Whether it is a result of the built-in check.
    #[must_use]
    pub fn is_kernel(&self) -> bool {
        self.check.as_str() == KERNEL
    }
}

fn truncate(detail: &str) -> String {
    detail[..detail.floor_char_boundary(DETAIL_BYTES_MAX)].to_owned()
}
