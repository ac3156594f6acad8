//! Stores, expires and evicts the logs of leases that the state has forgotten.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::sync::Mutex;

use holdfast_executor::assignment::RunKey;
use holdfast_executor::log_store::{self, RETIRED_DIR};
use holdfast_proto::time::Timestamp;

use super::{delete, discard};
use crate::context::Parts;
use crate::lock;

/// Runs whose logs one `rm` deletes.
const RUNS_PER_RM: usize = 32;

/// When the lease of each run on disk ended, noted before the state forgets it. Held while a bucket is filled or removed.
static ENDS: Mutex<BTreeMap<RunKey, Timestamp>> = Mutex::new(BTreeMap::new());

/// Stores the logs of retired runs, and moves their scratch to the trash. The state must be current.
pub(super) fn store_retired(parts: &Parts) {
    let (mut ends, on_disk) = (lock(&ENDS), parts.runs_on_disk());
    let (retired, state) = (log_store::runs_in(&parts.runs.join(RETIRED_DIR)), (parts.state)());
    for (run, directory) in retired {
        let ended = ends.get(&run).copied().unwrap_or(state.applied.stamp);
        if let Err(error) = log_store::store(&parts.runs, run, ended, |path| discard(parts, path)) {
            tracing::warn!(%run, %error, "cannot keep the logs of an ended run");
            discard(parts, &directory);
        }
    }
    ends.retain(|run, _| on_disk.binary_search(run).is_ok());
    ends.extend(on_disk.into_iter().filter_map(|run| {
        let lease = state.leases.get(&run.lease)?;
        lease.status.is_ended().then_some((run, lease.since))
    }));
}

/// Stores new logs, and deletes the expired ones of a single bucket. `unswept` holds the other buckets of this pass.
pub(super) fn tidy(parts: &Parts, unswept: &mut Vec<PathBuf>) {
    if super::runs(parts).is_none() {
        return;
    }
    store_retired(parts);
    if unswept.is_empty() {
        *unswept = log_store::buckets(&parts.runs);
    }
    let Some(bucket) = unswept.pop() else { return };
    let state = (parts.state)();
    let now = state.applied.stamp;
    let expired = log_store::expired(&bucket, now, |lease| state.keeps_outputs(lease, now));
    expired.chunks(RUNS_PER_RM).for_each(delete);
    let _filling = lock(&ENDS);
    // Fails unless it is empty.
    let _ = fs::remove_dir(bucket);
}

/// Deletes stored logs, oldest lease first, while the disk `is_short` of space.
pub(super) fn evict(parts: &Parts, is_short: impl Fn() -> bool) {
    for bucket in log_store::buckets(&parts.runs).iter().take_while(|_| is_short()) {
        let runs = Vec::from_iter(log_store::runs_in(bucket).into_values());
        for batch in runs.chunks(RUNS_PER_RM).take_while(|_| is_short()) {
            delete(batch);
            tracing::info!(path = %bucket.display(), runs = batch.len(), "evicted logs to free disk space");
        }
    }
}
