//! Stores, expires and evicts the logs of leases that the state has forgotten.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::sync::Mutex;
use std::time::SystemTime;

use holdfast_executor::assignment::RunKey;
use holdfast_executor::log_store::{self, RETIRED_DIR};
use holdfast_proto::time::Timestamp;

use super::{delete, discard, du_each, usage};
use crate::context::Parts;
use crate::lock;

/// Runs whose logs one `rm` deletes.
const RUNS_PER_RM: usize = 32;

/// When the lease of each run on disk ended, noted before the state forgets it. Held while a bucket is filled or removed.
static ENDS: Mutex<BTreeMap<RunKey, Timestamp>> = Mutex::new(BTreeMap::new());

/// The size of each bucket, and its modification time when it was measured. Stored runs never change.
static SIZES: Mutex<BTreeMap<PathBuf, (u64, SystemTime)>> = Mutex::new(BTreeMap::new());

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
    // A copy from a drained node may arrive long before its lease ends.
    for (run, directory) in log_store::runs_in(&bucket) {
        if let Some(lease) = state.leases.get(&run.lease) {
            let ended = if lease.status.is_ended() { lease.since } else { now };
            let _ = log_store::copies::set_end(&directory, ended);
        }
    }
    let expired = log_store::expired(&bucket, now, |lease| state.keeps_outputs(lease, now));
    expired.chunks(RUNS_PER_RM).for_each(delete);
    let _filling = lock(&ENDS);
    // Fails unless it is empty.
    let _ = fs::remove_dir(bucket);
}

/// Returns each bucket with its size. Only those that have changed are measured.
fn measure(parts: &Parts) -> Vec<(PathBuf, u64)> {
    let mut sizes = lock(&SIZES);
    let known = std::mem::take(&mut *sizes);
    for bucket in log_store::buckets(&parts.runs) {
        if let Ok(modified) = bucket.metadata().and_then(|found| found.modified()) {
            let unchanged = known.get(&bucket).filter(|(_, then)| *then == modified);
            let bytes = unchanged.map_or_else(|| usage(&bucket), |(bytes, _)| *bytes);
            sizes.insert(bucket, (bytes, modified));
        }
    }
    sizes
        .iter()
        .map(|(bucket, (bytes, _))| (bucket.clone(), *bytes))
        .collect()
}

/// The disk space of all stored logs.
pub(super) fn bytes(parts: &Parts) -> u64 {
    measure(parts).iter().map(|(_, bytes)| *bytes).sum()
}

/// Deletes stored logs, from the largest run of the largest bucket on, while the disk `is_short` of space.
pub(super) fn evict(parts: &Parts, is_short: impl Fn() -> bool) {
    let mut buckets = measure(parts);
    buckets.sort_by_key(|(_, bytes)| Reverse(*bytes));
    for (bucket, _) in buckets.iter().take_while(|_| is_short()) {
        let mut runs = Vec::from_iter(log_store::runs_in(bucket).into_values());
        if runs.len() > RUNS_PER_RM {
            let paths: Vec<_> = runs.iter().map(PathBuf::as_path).collect();
            let sizes: BTreeMap<PathBuf, u64> = du_each("-k", &paths).into_iter().collect();
            runs.sort_by_cached_key(|run| Reverse(sizes.get(run).copied()));
        }
        for batch in runs.chunks(RUNS_PER_RM).take_while(|_| is_short()) {
            delete(batch);
            tracing::info!(path = %bucket.display(), runs = batch.len(), "evicted logs to free disk space");
        }
    }
}
