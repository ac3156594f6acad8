//! Copies of drained nodes' logs. Their buckets are `logs/ERA-N-ORIGIN`, because the ranks of a gang share a run's name.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use holdfast_proto::id::{Epoch, Era, LeaseId, NodeId};
use holdfast_proto::time::Timestamp;
use serde::{Deserialize, Serialize};

use super::{LOGS_DIR, RETIRED_DIR, bucket, bucket_key, era_of, file_time, is_log, list, runs_in};
use crate::assignment::{RUN_DIR_PREFIX, RunKey};
use crate::supervisor::setup::{STDERR_DIR, STDOUT_DIR};

/// The subdirectories of a log.
pub const STREAM_DIRS: [&str; 2] = [STDOUT_DIR, STDERR_DIR];

/// The log of one run on one node.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct Log {
    /// The node that ran it.
    pub origin: NodeId,
    /// The run.
    pub run: RunKey,
    /// When its retention starts.
    pub ended: Timestamp,
}

impl Log {
    /// Where a copy from `sender` is staged, and where it is stored. Both are in buckets, so an abandoned copy expires too.
    pub fn directories(&self, root: &Path, era: Era, sender: NodeId) -> (PathBuf, PathBuf) {
        let stored = bucket_of(root, era, self.origin, self.run.lease);
        let name = format!("{RUN_DIR_PREFIX}{}", self.run);
        (
            stored.with_extension(format!("from-{sender}")).join(&name),
            stored.join(name),
        )
    }
}

fn bucket_of(root: &Path, era: Era, origin: NodeId, lease: LeaseId) -> PathBuf {
    let mut path = bucket(root, era, lease).into_os_string();
    path.push(format!("-{origin}"));
    path.into()
}

/// Returns the copies of a placement's attempts on `origin`, oldest first.
pub fn attempts(root: &Path, era: Era, origin: NodeId, lease: LeaseId, epoch: Epoch) -> Vec<PathBuf> {
    let mut runs = runs_in(&bucket_of(root, era, origin, lease));
    runs.retain(|run, _| (run.lease, run.epoch) == (lease, epoch));
    runs.into_values().collect()
}

/// Lists every readable log on node `me`, including copies, with its directory.
pub fn all(root: &Path, era: Era, me: NodeId, now: Timestamp) -> Vec<(Log, PathBuf)> {
    // Search in the order in which directories move, so that a concurrent move hides none.
    let mut recent = runs_in(root);
    let retired = runs_in(&root.join(RETIRED_DIR)).into_iter();
    recent.extend(retired.filter(|(_, path)| era_of(path) == Some(era)));
    let log = |origin, run, ended| Log { origin, run, ended };
    let mut found = Vec::from_iter(recent.into_iter().map(|(run, path)| (log(me, run, now), path)));
    for ((stored_in, _, origin), directory) in list(&root.join(LOGS_DIR), bucket_key) {
        let origin = origin.map_or(Some(me), |name| name.parse().ok());
        if let Some(origin) = origin.filter(|_| stored_in == era) {
            let runs = runs_in(&directory).into_iter();
            found.extend(runs.map(|(run, path)| (log(origin, run, end_of(&path).unwrap_or(now)), path)));
        }
    }
    found
}

fn end_of(stored: &Path) -> Option<Timestamp> {
    let since = stored
        .metadata()
        .ok()?
        .modified()
        .ok()?
        .duration_since(UNIX_EPOCH)
        .ok()?;
    u64::try_from(since.as_millis()).ok().map(Timestamp)
}

/// Sets when the retention of a stored run starts.
pub fn set_end(stored: &Path, ended: Timestamp) -> io::Result<()> {
    File::open(stored)?.set_modified(file_time(ended.0))
}

/// Whether a relative path names a log file inside a run's directory.
pub fn is_file_name(name: &str) -> bool {
    let in_stream = name.split_once('/').filter(|(stream, _)| STREAM_DIRS.contains(stream));
    let file = in_stream.map_or(name, |(_, file)| file);
    !file.contains('/') && is_log(Path::new(file))
}

/// Lists a run's log files by relative path, following no symlink. Fails if the directory has moved.
pub fn files(directory: &Path) -> io::Result<Vec<String>> {
    let mut names = Vec::new();
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let (name, kind) = (entry.file_name().to_string_lossy().into_owned(), entry.file_type()?);
        if kind.is_dir() && STREAM_DIRS.contains(&name.as_str()) {
            names.extend(files(&entry.path())?.into_iter().map(|file| format!("{name}/{file}")));
        } else if kind.is_file() && is_file_name(&name) {
            names.push(name);
        }
    }
    Ok(names)
}

/// Makes a staged copy readable and durable, if it has all its `bytes`. Its files must be synced.
pub fn commit(staged: &Path, stored: &Path, bytes: u64, ended: Timestamp) -> io::Result<()> {
    let mut found = 0_u64;
    for name in files(staged)? {
        found = found.saturating_add(staged.join(name).metadata()?.len());
    }
    if found != bytes {
        return Err(io::Error::other(format!("the copy has {found} of {bytes} bytes")));
    }
    stored.parent().map_or(Ok(()), fs::create_dir_all)?;
    fs::rename(staged, stored)?;
    set_end(stored, ended)?;
    let sync = |path: &Path| -> io::Result<()> { File::open(path)?.sync_all() };
    STREAM_DIRS.iter().try_for_each(|name| sync(&stored.join(name)))?;
    // The run, its bucket, `logs` and the root.
    stored.ancestors().take(4).try_for_each(sync)
}

#[cfg(test)]
mod tests {
    use holdfast_storage::machine::state::ENDED_LEASE_MS;

    use super::super::{buckets, expired};
    use super::*;

    #[test]
    fn only_log_files_inside_the_run_are_accepted() {
        assert!(["out.0.log", "stderr/times.0"].into_iter().all(is_file_name));
        assert!(
            !["", "spec.json", "/out.0", "../out.0", "stdout/../../out.0"]
                .into_iter()
                .any(is_file_name)
        );
    }

    #[test]
    fn a_copy_is_listed_once_complete_and_keeps_its_origin_and_retention() {
        let root = tempfile::tempdir().unwrap();
        let (root, origin, ended) = (root.path(), NodeId(7), Timestamp(1_000));
        let run = "0-7-e1-a1".parse().unwrap();
        let (staged, stored) = Log { origin, run, ended }.directories(root, Era(1), NodeId(8));
        for name in STREAM_DIRS {
            fs::create_dir_all(staged.join(name)).unwrap();
        }
        fs::write(staged.join("stdout/out.0.log"), "abc").unwrap();
        let later = Timestamp(2_000 + ENDED_LEASE_MS);
        assert!(commit(&staged, &stored, 4, ended).is_err());
        assert!(all(root, Era(1), NodeId(9), later).is_empty());
        commit(&staged, &stored, 3, ended).unwrap();
        let log = all(root, Era(1), NodeId(9), later)[0].0;
        assert_eq!((log.origin, log.ended), (origin, ended));
        assert_eq!(expired(&buckets(root)[0], later, |_| false), [stored]);
    }
}
