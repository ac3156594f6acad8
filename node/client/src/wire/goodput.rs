//! Stalls, and the share of held GPU time that advanced a workload.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// A breakdown of leased GPU time. Times are in GPU milliseconds, and the last five add up to the first.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct Goodput {
    /// The productive share of the held time, in millionths.
    pub share_ppm: u32,
    /// From each placement until its GPUs were released.
    pub held_gpu_ms: u64,
    /// Time not lost to any of the following.
    pub productive_gpu_ms: u64,
    /// Before the first start.
    pub startup_gpu_ms: u64,
    /// Frozen, moving or restarting.
    pub failover_gpu_ms: u64,
    /// Work since the checkpoint that a restart resumed from.
    pub recomputation_gpu_ms: u64,
    /// From the last sign of progress to the end of a stall.
    pub stall_gpu_ms: u64,
}

impl Goodput {
    /// Returns the parts of the held time with their names, the productive one first.
    #[must_use]
    pub fn parts(&self) -> [(&'static str, u64); 5] {
        [
            ("productive", self.productive_gpu_ms),
            ("startup", self.startup_gpu_ms),
            ("failover", self.failover_gpu_ms),
            ("recomputation", self.recomputation_gpu_ms),
            ("stall", self.stall_gpu_ms),
        ]
    }
}

/// A job's stall timeout, and whether it has stalled.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct StallView {
    /// It is restarted or ended after this long without progress. Without a timeout it is only warned.
    pub timeout_ms: Option<u64>,
    /// Its last sign of progress, if its latest attempt has stalled.
    pub since_ms: Option<u64>,
    /// It has a MIG instance or a device other than a GPU, whose readings cannot show a stall.
    pub undetectable: bool,
}
