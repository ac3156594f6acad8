//! Stores, expires and evicts the logs of ended runs. A bucket here is a directory of the local log store.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::SystemTime;

use holdfast_executor::assignment::RunKey;
use holdfast_executor::log_store::{self, RETIRED_DIR};
use holdfast_executor::supervisor::output::output_end;
use holdfast_proto::time::Timestamp;

use super::{Disk, children, delete, discard, du_each, usage};
use crate::context::JobContext;
use crate::lock;

/// Runs whose logs one `rm` deletes.
const RUNS_PER_RM: usize = 32;
/// Evicting a log up to this size frees next to nothing, and may lose the traceback that explains a failure.
const SMALL_LOG_BYTES: u64 = 256 << 10;
/// The part of the disk that small logs may keep under pressure, so that many short runs cannot fill it.
const SMALL_LOGS_PERCENT: u64 = 1;
/// The least disk space that a file with data takes.
const BLOCK_BYTES: u64 = 4_096;

/// The end time of each run's lease, recorded before the state drops the lease. The lock also serializes adding to a
/// bucket and removing it.
static LEASE_END_TIMES: Mutex<BTreeMap<RunKey, Timestamp>> = Mutex::new(BTreeMap::new());

/// The size of each bucket, and its modification time when it was measured. Only eviction changes a stored run.
static SIZES: Mutex<BTreeMap<PathBuf, (u64, SystemTime)>> = Mutex::new(BTreeMap::new());

/// Stores the logs of retired runs, and moves their scratch to the trash. The state must be current.
pub(super) fn store_retired(context: &JobContext) {
    let (mut ends, on_disk) = (lock(&LEASE_END_TIMES), context.runs_on_disk());
    let (retired, state) = (log_store::runs_in(&context.runs.join(RETIRED_DIR)), (context.state)());
    for (run, directory) in retired {
        let ended = ends.get(&run).copied().unwrap_or(state.applied.stamp);
        if let Err(error) = log_store::store(&context.runs, run, ended, |path| discard(context, path)) {
            tracing::warn!(%run, %error, "cannot keep the logs of an ended run");
            discard(context, &directory);
        }
    }
    ends.retain(|run, _| on_disk.binary_search(run).is_ok());
    ends.extend(on_disk.into_iter().filter_map(|run| {
        let lease = state.leases.get(&run.lease)?;
        lease.status.is_ended().then_some((run, lease.since))
    }));
}

/// Stores new logs, and deletes the expired ones of a single bucket. `unswept` holds the other buckets of this pass.
pub(super) fn sweep(context: &JobContext, unswept: &mut Vec<PathBuf>) {
    if super::runs(context).is_none() {
        return;
    }
    store_retired(context);
    if unswept.is_empty() {
        *unswept = log_store::buckets(&context.runs);
    }
    let Some(bucket) = unswept.pop() else { return };
    let state = (context.state)();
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
    let _bucket_lock = lock(&LEASE_END_TIMES);
    // Fails unless it is empty.
    let _ = fs::remove_dir(bucket);
}

/// Returns each bucket with its size. Only those that have changed are measured.
fn measure(context: &JobContext) -> Vec<(PathBuf, u64)> {
    let mut sizes = lock(&SIZES);
    let known = std::mem::take(&mut *sizes);
    for bucket in log_store::buckets(&context.runs) {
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
pub(super) fn bytes(context: &JobContext) -> u64 {
    measure(context).iter().map(|(_, bytes)| *bytes).sum()
}

/// Deletes the logs of leases that are no longer in the state, largest bucket and run first, while the disk `is_short`
/// of space.
pub(super) fn evict(context: &JobContext, is_short: impl Fn() -> bool) {
    let mut buckets = measure(context);
    buckets.sort_by_key(|(_, bytes)| Reverse(*bytes));
    for (bucket, _) in buckets.iter().take_while(|_| is_short()) {
        let (mut runs, state) = (log_store::runs_in(bucket), (context.state)());
        runs.retain(|run, _| !state.leases.contains_key(&run.lease));
        let mut runs = Vec::from_iter(runs.into_values());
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

/// The log of an ended run.
struct Candidate {
    directory: PathBuf,
    /// Its lease has not ended.
    is_live: bool,
    bytes: u64,
    files: u64,
}

/// Evicts drain copies and the logs of `ended` runs, given oldest first, while the disk `is_short` of space.
pub(super) fn evict_recent(context: &JobContext, ended: Vec<(RunKey, PathBuf)>, is_short: impl Fn() -> bool) {
    if !is_short() {
        return;
    }
    let (state, buckets) = ((context.state)(), log_store::buckets(&context.runs));
    let copies = buckets.iter().flat_map(|bucket| log_store::runs_in(bucket));
    let logs = copies.chain(ended).filter_map(|(run, directory)| {
        let names = log_store::copies::files(&directory).ok()?;
        let files = names.iter().filter_map(|name| directory.join(name).metadata().ok());
        let bytes: u64 = files.map(|file| file.len()).sum();
        let is_live = state
            .leases
            .get(&run.lease)
            .is_some_and(|lease| !lease.status.is_ended());
        (bytes > 0).then_some(Candidate {
            directory,
            is_live,
            bytes,
            files: names.len() as u64,
        })
    });
    for directory in eviction_order(logs.collect(), Disk::of(context))
        .iter()
        .take_while(|_| is_short())
    {
        let streams = log_store::copies::STREAM_DIRS.map(|name| directory.join(name));
        for stream in streams.iter().chain([directory]).filter(|path| path.exists()) {
            if let Err(error) = truncate(stream) {
                tracing::warn!(path = %stream.display(), %error, "cannot truncate a log");
            }
        }
        lock(&SIZES).retain(|bucket, _| !directory.starts_with(bucket));
        tracing::info!(path = %directory.display(), "evicted logs to free disk space");
    }
}

/// Orders logs for eviction, live leases last. The last small logs are exempt, up to `SMALL_LOGS_PERCENT` of the disk.
fn eviction_order(mut logs: Vec<Candidate>, disk: Disk) -> Vec<PathBuf> {
    logs.sort_by_key(|log| log.is_live);
    let (mut budget, mut order) = (disk.total / 100 * SMALL_LOGS_PERCENT, Vec::new());
    for log in logs.into_iter().rev() {
        match budget.checked_sub(log.bytes + log.files * disk.inode_bytes.max(BLOCK_BYTES)) {
            Some(left) if log.bytes <= SMALL_LOG_BYTES => budget = left,
            _ => order.push(log.directory),
        }
    }
    order.reverse();
    order
}

/// Replaces a stream with an empty segment at its end offset, so readers see a gap and later attempts keep their positions.
fn truncate(stream: &Path) -> io::Result<()> {
    let mut files = children(stream);
    files.retain(|path| log_store::is_log(path) && path.is_file());
    let segments = files
        .iter()
        .filter(|path| path.extension().is_some_and(|suffix| suffix == "log"));
    let Some(last) = segments.max() else {
        return files.iter().try_for_each(fs::remove_file);
    };
    let (end, modified) = (output_end(stream)?, last.metadata()?.modified()?);
    files
        .iter()
        .filter(|path| *path != last)
        .try_for_each(fs::remove_file)?;
    let marker = stream.join(format!("out.{end:020}.log"));
    // Create the marker first, so that the end offset survives a crash. Without a free inode, rely on the rename alone.
    let _ = File::create(&marker);
    let emptied = File::create(last)?;
    fs::rename(last, marker)?;
    // `--since` falls back on this time.
    emptied.set_modified(modified)
}

#[cfg(test)]
mod tests {
    use holdfast_executor::supervisor::output::read_output;

    use super::*;

    #[test]
    fn live_leases_go_last_and_small_logs_are_spared_within_a_budget() {
        for (total, expected) in [
            (1 << 30, vec!["large", "live-large"]),
            (500_000, vec!["large", "small", "live-large"]),
            (0, vec!["large", "small", "live-small", "live-large"]),
        ] {
            let logs = ["live-small", "live-large", "large", "small"].map(|name| Candidate {
                directory: name.into(),
                is_live: name.starts_with("live"),
                bytes: if name.ends_with("small") { 150 } else { 1 << 20 },
                files: 1,
            });
            let disk = Disk {
                total,
                free: 0,
                inode_bytes: 0,
                bytes_per_inode: 0,
                free_inodes: 0,
            };
            let expected: Vec<PathBuf> = expected.into_iter().map(PathBuf::from).collect();
            assert_eq!(eviction_order(logs.into(), disk), expected);
        }
    }

    #[test]
    fn a_truncated_stream_keeps_only_its_end_offset() -> io::Result<()> {
        let stream = tempfile::tempdir()?;
        for start in [0, 3] {
            fs::write(stream.path().join(format!("out.{start:020}.log")), "abc")?;
        }
        for _ in 0..2 {
            truncate(stream.path())?;
            assert_eq!(output_end(stream.path())?, 6);
            assert!(read_output(stream.path(), 0, 10)?.bytes.is_empty());
        }
        Ok(())
    }
}
