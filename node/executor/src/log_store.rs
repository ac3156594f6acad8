//! Locates a run's logs, including after its lease has left the state.
//!
//! When the state drops a lease, the executor moves the run's directory into [`RETIRED_DIR`]. Housekeeping deletes
//! everything but the logs and moves it to `logs/ERA-N`, a bucket of neighbouring lease IDs, so that neither a read nor
//! a sweep lists all logs.

pub mod copies;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use holdfast_proto::id::{Epoch, Era, LeaseId};
use holdfast_proto::time::Timestamp;
use holdfast_storage::machine::state::ENDED_LEASE_MS;
use serde::Deserialize;

use crate::assignment::{RUN_DIR_PREFIX, RunKey};
use crate::supervisor::record::{self, SPEC_FILE};
use crate::supervisor::setup::{STDERR_DIR, STDOUT_DIR};

/// Holds the run directories of leases that have left the state, until their logs are stored.
pub const RETIRED_DIR: &str = "retired";
const LOGS_DIR: &str = "logs";
/// Lease IDs are Raft indexes and a run takes several entries, so a bucket holds about a thousand runs at most.
const IDS_PER_BUCKET: u64 = 8_192;

/// Lists the runs in a directory.
pub fn runs_in(directory: &Path) -> BTreeMap<RunKey, PathBuf> {
    list(directory, |name| name.strip_prefix(RUN_DIR_PREFIX)?.parse().ok())
}

/// Lists the buckets, oldest leases first.
pub fn buckets(root: &Path) -> Vec<PathBuf> {
    list(&root.join(LOGS_DIR), bucket_key).into_values().collect()
}

/// Parses a bucket's era and number, and the suffix of a bucket of copies.
fn bucket_key(name: &str) -> Option<(Era, u64, Option<String>)> {
    let mut parts = name.splitn(3, '-');
    let (era, number) = (parts.next()?.parse().ok()?, parts.next()?.parse().ok()?);
    Some((Era(era), number, parts.next().map(str::to_owned)))
}

fn list<K: Ord>(directory: &Path, key: impl Fn(&str) -> Option<K>) -> BTreeMap<K, PathBuf> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries
        .filter_map(|entry| Some((key(entry.file_name().to_str()?)?, entry.path())))
        .collect()
}

fn bucket(root: &Path, era: Era, lease: LeaseId) -> PathBuf {
    root.join(format!("{LOGS_DIR}/{}-{}", era.0, lease.index / IDS_PER_BUCKET))
}

/// The era (cluster generation) in which a run was placed. Another era may reuse its lease ID.
fn era_of(directory: &Path) -> Option<Era> {
    #[derive(Deserialize)]
    struct Spec {
        env: BTreeMap<String, String>,
    }
    let spec: Spec = record::read(directory, SPEC_FILE).ok()??;
    let token = spec.env.get("HOLDFAST_FENCING_TOKEN")?;
    token.split_once('.')?.0.parse().ok().map(Era)
}

/// Returns the directories of a placement's attempts, oldest first. They may move at any time once the lease has left
/// the state.
pub fn attempts(root: &Path, era: Era, lease: LeaseId, epoch: Epoch) -> Vec<PathBuf> {
    let key = |name: &str| {
        let run: RunKey = name.strip_prefix(RUN_DIR_PREFIX)?.parse().ok()?;
        ((run.lease, run.epoch) == (lease, epoch)).then_some(run)
    };
    // Search in the order in which directories move, so that a concurrent move hides none.
    let mut found = list(root, key);
    let retired = list(&root.join(RETIRED_DIR), key).into_iter();
    found.extend(retired.filter(|(_, path)| era_of(path) == Some(era)));
    found.extend(list(&bucket(root, era, lease), key));
    found.into_values().collect()
}

/// Whether an entry of a run's directory belongs to its logs.
pub fn is_log(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    name.starts_with("out.") || name.starts_with("times.") || [STDOUT_DIR, STDERR_DIR].contains(&&*name)
}

/// Stores the logs of a retired run, with retention starting at `ended`. Deletes its other files, and passes non-empty
/// directories to `discard`.
pub fn store(root: &Path, run: RunKey, ended: Timestamp, discard: impl Fn(&Path)) -> io::Result<()> {
    let name = format!("{RUN_DIR_PREFIX}{run}");
    let retired = root.join(RETIRED_DIR).join(&name);
    let era = era_of(&retired).ok_or_else(|| io::Error::other("its spec is unreadable"))?;
    for entry in fs::read_dir(&retired)? {
        let path = entry?.path();
        // Readers need the spec until the move, and so does a retry after a crash.
        let is_kept = is_log(&path) || path.ends_with(SPEC_FILE);
        if !is_kept && fs::remove_file(&path).is_err() && fs::remove_dir(&path).is_err() {
            discard(&path);
        }
    }
    let bucket = bucket(root, era, run.lease);
    fs::create_dir_all(&bucket)?;
    let stored = bucket.join(name);
    fs::rename(retired, &stored)?;
    fs::remove_file(stored.join(SPEC_FILE))?;
    File::open(stored)?.set_modified(file_time(ended.0))
}

/// Returns the runs of a bucket whose leases ended more than 24 hours ago, except those that `is_held`.
pub fn expired(bucket: &Path, now: Timestamp, is_held: impl Fn(LeaseId) -> bool) -> Vec<PathBuf> {
    let cutoff = file_time(now.0.saturating_sub(ENDED_LEASE_MS));
    let is_old = |path: &Path| {
        path.metadata()
            .and_then(|found| found.modified())
            .is_ok_and(|ended| ended < cutoff)
    };
    let mut runs = runs_in(bucket);
    runs.retain(|run, path| !is_held(run.lease) && is_old(path));
    runs.into_values().collect()
}

fn file_time(ms: u64) -> SystemTime {
    UNIX_EPOCH + Duration::from_millis(ms)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    const ENDED: Timestamp = Timestamp(1_000_000);

    fn retire(root: &Path, run: &str) -> RunKey {
        let directory = root.join(format!("retired/lease-{run}"));
        for name in [
            "out.0.log",
            "times.0",
            "exit.json",
            "work/file",
            &format!("{STDERR_DIR}/out.0.log"),
        ] {
            fs::create_dir_all(directory.join(name).parent().unwrap()).unwrap();
            fs::write(directory.join(name), run).unwrap();
        }
        fs::write(
            directory.join(SPEC_FILE),
            r#"{"env": {"HOLDFAST_FENCING_TOKEN": "1.77"}}"#,
        )
        .unwrap();
        run.parse().unwrap()
    }

    fn store_logs(root: &Path, run: RunKey) {
        store(root, run, ENDED, |path| fs::remove_dir_all(path).unwrap()).unwrap();
    }

    #[test]
    fn attempts_are_found_in_order_at_every_stage_but_only_in_their_era() {
        let root = tempfile::tempdir().unwrap();
        let root = root.path();
        for run in ["0-7-e1-a10", "0-7-e1-a2", "0-7-e2-a1", "0-8-e1-a1"].map(|run| retire(root, run)) {
            store_logs(root, run);
            let found = |era| attempts(root, Era(era), LeaseId::from_index(7), Epoch(1));
            let logs = found(1)
                .into_iter()
                .map(|path| fs::read_to_string(path.join("out.0.log")).unwrap());
            assert_eq!(Vec::from_iter(logs), ["0-7-e1-a2", "0-7-e1-a10"]);
            assert!(found(2).is_empty());
        }
    }

    #[test]
    fn only_logs_are_stored_and_they_expire_after_a_day_unless_held() {
        let root = tempfile::tempdir().unwrap();
        store_logs(root.path(), retire(root.path(), "0-7-e1-a1"));
        let bucket = &buckets(root.path())[0];
        let due = |after_ms: u64, is_held: bool| expired(bucket, Timestamp(ENDED.0 + after_ms), |_| is_held);
        assert!(due(ENDED_LEASE_MS, false).is_empty());
        assert!(due(ENDED_LEASE_MS + 1, true).is_empty());
        let names = list(&due(ENDED_LEASE_MS + 1, false)[0], |name| Some(name.to_owned()));
        assert_eq!(Vec::from_iter(names.into_keys()), ["out.0.log", STDERR_DIR, "times.0"]);
    }
}
