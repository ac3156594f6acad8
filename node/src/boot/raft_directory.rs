//! Keeps the Raft log on a disk of its own.
//!
//! `DATA/raft` is the log, or a symlink to it, which earlier releases follow too. The link's target is named after the node and
//! a random number, so no empty mount point, other node's disk or leftover of an earlier move can pass for the log.
//!
//! A move copies the log to `DATA/raft.moving`, a directory or a link, and exchanges the two names atomically. So after any
//! crash `raft` is the complete log, and `raft.moving` is garbage.

use std::ffi::OsString;
use std::fs::{self, DirBuilder, File, TryLockError};
use std::io;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, symlink};
use std::path::{Path, PathBuf};

use holdfast_base::env::{Entropy, OsEntropy};
use holdfast_base::identity::data_dir::{DataDir, DataDirError, NodeFile, write_durably};
use holdfast_proto::id::NodeId;
use rustix::fs::{Access, CWD, RenameFlags, access, renameat_with};

use super::disk;
use crate::cli::daemon::DaemonError;
use crate::config::Config;

const LOG: &str = "raft";
const MOVING: &str = "raft.moving";
const PREFIX: &str = "holdfast-raft-";
/// A file in an external log directory that holds the path of the owning data directory.
const OWNER: &str = "owner";

#[derive(Debug, thiserror::Error)]
enum Error {
    #[error(
        "this node's Raft log is missing from {0:?}; mount its disk there. If the log was moved while the disk was unmounted, \
         it is hidden underneath the mount point. If the disk is lost, run `holdfast node delete` on a \
         healthy node, then `holdfast join` here with an empty data directory"
    )]
    Missing(PathBuf),
    #[error("this data directory is a copy: the Raft log in {0:?} belongs to {1:?}; start that one instead")]
    Copied(PathBuf, PathBuf),
    #[error("another daemon is using the Raft log in {0:?}; stop it first")]
    InUse(PathBuf),
    #[error("cannot open the Raft log in {0:?}")]
    Open(PathBuf, #[source] io::Error),
    #[error("storage.raft_directory {0:?} must be an existing, writable directory")]
    Unusable(PathBuf, #[source] io::Error),
    #[error(
        "storage.raft_directory already holds the log of another node or data directory ({0:?}); choose another directory"
    )]
    Occupied(PathBuf),
    #[error("storage.raft_directory {0:?} is inside the Raft log; choose another directory")]
    Nested(PathBuf),
    #[error("storage.raft_directory is on {0:?}, which is in /etc/fstab but not mounted; mount it first")]
    Unmounted(PathBuf),
    #[error("cannot move the Raft log to {0:?}")]
    Move(PathBuf, #[source] io::Error),
}

fn rejected(error: Error) -> DaemonError {
    DaemonError::rejected(&error)
}

/// Where the log is, if it is outside the data directory.
pub(super) fn external(data: &Path) -> Option<PathBuf> {
    data.join(LOG).read_link().ok().map(|target| data.join(target))
}

/// Opens the data directory of an existing node whose log is present.
pub(super) fn open(data: &Path) -> Result<(DataDir, NodeFile), DaemonError> {
    let has_segments = |log: &Path| entries(log).is_ok_and(|files| files.iter().any(|file| is_segment(file)));
    match (DataDir::open(data), external(data)) {
        (Err(DataDirError::Wiped { .. }), Some(log)) => Err(rejected(Error::Missing(log))),
        (Ok((_, node)), Some(log)) if !log.is_dir() || (node.established && !has_segments(&log)) => {
            Err(rejected(Error::Missing(log)))
        }
        (opened, _) => opened.map_err(|error| DaemonError::rejected(&error)),
    }
}

/// Locks an external log. The data directory's lock is not enough: a copy of that directory has the same symlink but
/// its own lock file.
pub(super) fn claim(data: &Path) -> Result<Option<File>, DaemonError> {
    let Some(log) = external(data) else { return Ok(None) };
    let failed = |error| rejected(Error::Open(log.clone(), error));
    let owner = fs::read(log.join(OWNER)).map(|path| PathBuf::from(OsString::from_vec(path)));
    let is_ours = owner.as_ref().is_ok_and(|owner| is_same(owner, data));
    // If the owner no longer links here, the data directory was moved, not copied.
    if let Some(owner) = owner.ok().filter(|owner| !is_ours && is_same(&owner.join(LOG), &log)) {
        return Err(rejected(Error::Copied(log, owner)));
    }
    let lock = File::open(&log).map_err(failed)?;
    if matches!(lock.try_lock(), Err(TryLockError::WouldBlock)) {
        return Err(rejected(Error::InUse(log)));
    }
    if !is_ours {
        let path = data.canonicalize().map_err(failed)?;
        write_durably(&log.join(OWNER), path.as_os_str().as_bytes(), 0o600).map_err(failed)?;
    }
    Ok(Some(lock))
}

/// Rejects a bad setting before a new node gets its identity.
pub(super) fn check(config: &Config) -> Result<(), DaemonError> {
    destination(config).map(drop).map_err(rejected)
}

/// Moves the log to where the configuration wants it, and claims it. The caller holds the data directory's lock.
pub(super) fn place(config: &Config, node: NodeId) -> Result<Option<File>, DaemonError> {
    let data = &config.data;
    let lock = claim(data)?;
    discard(data);
    let Some(directory) = destination(config).map_err(rejected)? else {
        return Ok(lock);
    };
    let moved = stage(data, &directory, node).and_then(|()| exchange(data));
    let _ = lock.map(|lock| lock.unlock());
    discard(data);
    moved.map_err(|error| rejected(Error::Move(directory.clone(), error)))?;
    tracing::info!(?directory, "moved the Raft log");
    if directory != *data && disk::log_disk(data).is_none() {
        tracing::warn!(
            ?directory,
            "the Raft log shares the data directory's filesystem; check that its disk is mounted"
        );
    }
    claim(data)
}

/// The directory into which the log must move, if any.
fn destination(config: &Config) -> Result<Option<PathBuf>, Error> {
    let (data, Some(wanted)) = (&config.data, &config.storage.raft_directory) else {
        return Ok(None);
    };
    let names_default = wanted.ends_with(LOG) && wanted.parent().is_some_and(|parent| is_same(parent, data));
    if names_default || is_same(wanted, data) {
        return Ok(external(data).map(|_| data.clone()));
    }
    let log = data.join(LOG);
    if is_same(wanted, &log) || is_same(wanted, &log.join("..")) {
        return Ok(None);
    }
    if wanted.ancestors().any(|ancestor| is_same(ancestor, &log)) {
        return Err(Error::Nested(wanted.clone()));
    }
    if let (Ok(fstab), Ok(mounts)) = (fs::read("/etc/fstab"), fs::read("/proc/self/mounts"))
        && let Some(point) = unmounted(wanted, &fstab, &mounts)
    {
        return Err(Error::Unmounted(point));
    }
    let unusable = |error| Error::Unusable(wanted.clone(), error);
    let present = entries(wanted).map_err(unusable)?;
    access(wanted, Access::WRITE_OK).map_err(|error| unusable(error.into()))?;
    let is_log = |path: &PathBuf| is_segment(path) || is_generated(path) || path.ends_with("node.toml");
    match present.into_iter().find(is_log) {
        Some(other) => Err(Error::Occupied(other)),
        None => Ok(Some(wanted.clone())),
    }
}

/// Returns the innermost `fstab` mount point at or above `directory`, unless something is mounted there or between
/// there and `directory`.
fn unmounted(directory: &Path, fstab: &[u8], mounts: &[u8]) -> Option<PathBuf> {
    // Resolve only the directory's ancestors: an unrelated mount point may hang.
    let resolve = |path: &Path| path.canonicalize().unwrap_or_else(|_| path.to_owned());
    let real = resolve(directory);
    let innermost = |table: &[u8]| {
        let points = mount_points(table).into_iter();
        let named = points.filter(|point| directory.starts_with(point) || real.starts_with(point));
        named
            .map(|point| resolve(&point))
            .filter(|point| real.starts_with(point) && point.parent().is_some())
            .max()
    };
    innermost(fstab).filter(|listed| innermost(mounts).is_none_or(|mounted| !mounted.starts_with(listed)))
}

/// The second column of a table in the format of fstab(5).
fn mount_points(table: &[u8]) -> Vec<PathBuf> {
    let text = String::from_utf8_lossy(table);
    text.lines()
        .filter(|line| !line.trim_start().starts_with('#'))
        .filter_map(|line| line.split_ascii_whitespace().nth(1))
        .map(|point| {
            PathBuf::from(
                point
                    .replace(r"\040", " ")
                    .replace(r"\011", "\t")
                    .replace(r"\134", "\\"),
            )
        })
        .collect()
}

/// Makes `raft.moving` a durable copy of the log.
fn stage(data: &Path, directory: &Path, node: NodeId) -> io::Result<()> {
    let mut copy = data.join(MOVING);
    if copy.is_symlink() && !copy.exists() {
        fs::remove_file(&copy)?;
    }
    if directory != data {
        copy = directory.join(format!("{PREFIX}{node}-{:016x}", OsEntropy.random_u64()));
        // Create the symlink first, so that the next start can find and delete a partial copy.
        symlink(&copy, data.join(MOVING))?;
        sync(data)?;
    }
    DirBuilder::new().mode(0o700).create(&copy)?;
    for segment in entries(&data.join(LOG))?.iter().filter(|file| is_segment(file)) {
        let target = copy.join(segment.file_name().unwrap_or_default());
        fs::copy(segment, &target)?;
        sync(&target)?;
    }
    sync(&copy)?;
    sync(directory)
}

fn exchange(data: &Path) -> io::Result<()> {
    renameat_with(CWD, data.join(MOVING), CWD, data.join(LOG), RenameFlags::EXCHANGE)?;
    sync(data)
}

/// Deletes a partial copy, or the log's former files. A dangling link stays until the next move: its disk may be mounted later.
fn discard(data: &Path) {
    let moving = data.join(MOVING);
    // Fsync first: the previous process may have been killed before its rename was durable.
    if moving.exists()
        && let Err(error) = sync(data).and_then(|()| delete(&moving))
    {
        tracing::warn!(%error, path = ?moving, "cannot delete an unused copy of the Raft log");
    }
}

fn delete(moving: &Path) -> io::Result<()> {
    if let Ok(directory) = moving.canonicalize() {
        let lock = File::open(&directory)?;
        lock.try_lock()?;
        disk::release_reserve(&directory);
        // Only the log's own files: an operator may have linked `raft` to a directory that holds more.
        for file in entries(&directory)? {
            if is_segment(&file) || file.ends_with(OWNER) {
                fs::remove_file(file)?;
            }
        }
        if is_generated(&directory) {
            fs::remove_dir_all(&directory)?;
            directory.parent().map_or(Ok(()), sync)?;
        }
    }
    // If `moving` is a symlink, this removes only the link.
    fs::remove_dir_all(moving)
}

fn entries(directory: &Path) -> io::Result<Vec<PathBuf>> {
    fs::read_dir(directory)?.map(|entry| Ok(entry?.path())).collect()
}

fn is_segment(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "seg")
}

/// Whether `path` is named like the external log directories that `stage` creates.
fn is_generated(path: &Path) -> bool {
    path.file_name()
        .is_some_and(|name| name.as_bytes().starts_with(PREFIX.as_bytes()))
}

fn is_same(one: &Path, other: &Path) -> bool {
    let inode = |path: &Path| path.metadata().ok().map(|found| (found.dev(), found.ino()));
    inode(one).is_some_and(|one| Some(one) == inode(other))
}

fn sync(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODE: NodeId = NodeId(7);

    #[test]
    fn a_move_can_be_interrupted_at_any_step_and_then_finished_or_abandoned() {
        let moves = [("data", "a"), ("a", "b"), ("a", "data")];
        let cases = moves
            .into_iter()
            .flat_map(|(from, to)| [(from, to, to), (from, to, from)]);
        for ((from, to, restart_in), step) in cases.flat_map(|case| (0..4).map(move |step| (case, step))) {
            let root = tempfile::tempdir().unwrap();
            let at = |name: &str| root.path().join(name);
            for name in ["data/raft", "a", "b"] {
                fs::create_dir_all(at(name)).unwrap();
            }
            fs::write(at("data/raft/1.seg"), "vote").unwrap();
            let start = |directory: &str| {
                let mut config = Config {
                    data: at("data"),
                    ..Config::default()
                };
                config.storage.raft_directory = Some(at(directory));
                // Explicitly, because another test's fork may share the descriptor.
                if let Some(lock) = place(&config, NODE).unwrap() {
                    lock.unlock().unwrap();
                }
            };
            start(from);
            stage(&at("data"), &at(to), NODE).unwrap();
            // Simulate a crash: 0 after the symlink, 1 during the copy, 2 before the exchange, 3 after it.
            match step {
                0 => fs::remove_dir_all(at("data/raft.moving").canonicalize().unwrap()).unwrap(),
                1 => fs::write(at("data/raft.moving/1.seg"), "vo").unwrap(),
                2 => {}
                _ => exchange(&at("data")).unwrap(),
            }
            start(restart_in);
            assert_eq!(fs::read(at("data/raft/1.seg")).unwrap(), b"vote");
            assert!(is_same(&at("data/raft/.."), &at(restart_in)));
            if step == 0 && to != "data" && restart_in == from {
                // The dangling link stays.
                fs::remove_file(at("data/raft.moving")).unwrap();
            }
            for name in ["data", "a", "b"] {
                assert_eq!(
                    entries(&at(name)).unwrap().len(),
                    usize::from(name == "data" || name == restart_in)
                );
            }
        }
    }

    #[test]
    fn a_partial_copy_is_still_discarded_after_a_start_without_its_disk() {
        let root = tempfile::tempdir().unwrap();
        let at = |name: &str| root.path().join(name);
        for name in ["data/raft", "disk"] {
            fs::create_dir_all(at(name)).unwrap();
        }
        fs::write(at("data/raft/1.seg"), "vote").unwrap();
        let mut config = Config {
            data: at("data"),
            ..Config::default()
        };
        config.storage.raft_directory = Some(at("disk"));
        stage(&at("data"), &at("disk"), NODE).unwrap();
        fs::rename(at("disk"), at("unmounted")).unwrap();
        assert!(place(&config, NODE).is_err());
        fs::rename(at("unmounted"), at("disk")).unwrap();
        assert!(place(&config, NODE).unwrap().is_some());
        assert_eq!(entries(&at("disk")).unwrap().len(), 1);
        assert_eq!(fs::read(at("data/raft/1.seg")).unwrap(), b"vote");
    }

    #[test]
    fn a_destination_under_an_unmounted_mount_point_is_detected() {
        let fstab = b"a / ext4\n #b /old-disk ext4\nc none swap\n\nLABEL=raft\t/raft\\040disk/ xfs nofail\n";
        let find = |directory: &str, mounts: &str| unmounted(Path::new(directory), fstab, mounts.as_bytes());
        for directory in ["/raft disk", "/raft disk/holdfast"] {
            assert_eq!(find(directory, "a / ext4"), Some(PathBuf::from("/raft disk")));
            assert_eq!(find(directory, "a / ext4\nd /raft\\040disk xfs"), None);
        }
        assert_eq!(find("/raft disk2", ""), None);
        assert_eq!(find("/old-disk", ""), None);
    }
}
