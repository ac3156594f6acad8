//! Empties the cache of a tenant that fills the disk.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::END_WAIT_MS;
use crate::admission::Work;
use crate::context::JobContext;
use crate::scratch::{BUSY_TICK, Disk, children, delete, storage};

/// Empties a cache in place. Its tenant's other workloads may have it mounted, and would otherwise keep the disk full.
pub(super) fn empty_cache(cache: &Path) {
    children(cache).chunks(256).for_each(delete);
    storage::invalidate_size(cache);
}

/// Empties a cache now. Ordinary eviction waits for the run's exit to commit, and another writer could be killed
/// meanwhile.
pub(super) fn evict_cache(context: &Arc<JobContext>, cache: PathBuf) {
    let emptying = context.spawn(Work::Own, move |_| empty_cache(&cache));
    // Wait, or the next check would find the disk still full. Stop waiting if free space is about to run out.
    let (deadline_ms, disk) = (context.clock.boot_ms() + END_WAIT_MS, Disk::of(context));
    while (disk.hard_threshold() / 16..disk.soft_threshold()).contains(&Disk::of(context).free)
        && !emptying.is_finished()
        && context.clock.boot_ms() < deadline_ms
    {
        std::thread::sleep(BUSY_TICK / 10);
    }
}
