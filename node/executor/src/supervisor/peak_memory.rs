//! Measures the most memory that a run uses. The page cache is left out, because it grows to any limit.

use std::path::Path;

use super::record;
use crate::cgroup::Group;

const FILE: &str = "peak-memory.json";
/// Minimum time between two samples while the workload runs.
const SAMPLE_EVERY_MS: u64 = 1_000;

#[derive(Debug, Default)]
pub(super) struct PeakMemory {
    /// The largest samples, in bytes.
    used: u64,
    cached: u64,
    next_ms: u64,
}

impl PeakMemory {
    pub(super) fn sample(&mut self, group: &Group, now_ms: u64) {
        if now_ms >= self.next_ms {
            self.next_ms = now_ms.saturating_add(SAMPLE_EVERY_MS);
            let (used, cached) = group.memory_in_use();
            (self.used, self.cached) = (self.used.max(used), self.cached.max(cached));
        }
    }

    /// Call it once the processes have exited, and before the cgroup is removed.
    pub(super) fn record(&mut self, group: &Group, run_dir: &Path) {
        self.sample(group, u64::MAX);
        // The kernel's own peak has the spikes between samples, but includes the cache.
        let bytes = self.used.max(group.memory_peak().saturating_sub(self.cached));
        if bytes > 0 {
            // Only a statistic is lost.
            let _ = record::write_atomic(run_dir, FILE, &bytes.div_ceil(1 << 20));
        }
    }
}

/// Returns an ended run's peak in MiB.
pub(crate) fn read(run_dir: &Path) -> Option<u32> {
    record::read(run_dir, FILE).ok()?
}
