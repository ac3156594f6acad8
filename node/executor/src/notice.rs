//! The notice file, which warns a workload of when and why it will be stopped.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};

use holdfast_proto::billing::account::Notice;
use holdfast_proto::slurm::REQUEUED_FILE;
use holdfast_proto::time::Span;
use holdfast_storage::machine::State;
use holdfast_storage::machine::state::{Lease, Member, Placement};
use rustix::fs::{AtFlags, CWD, Mode, OFlags, fchmod, mkdirat, openat, renameat, unlinkat};
use rustix::io::Errno;
use serde_json::json;

use crate::assignment::{RUN_DIR_PREFIX, RunKey};

/// The workload variable that carries the file's path.
pub(crate) const VARIABLE: &str = "HOLDFAST_NOTICE_FILE";
/// The path in a container, which mounts [`DIRECTORY`] read-only at `/holdfast`.
pub(crate) const CONTAINER_PATH: &str = "/holdfast/notice.json";

/// Below the run's directory.
const DIRECTORY: &str = "public";
const FILE: &str = "notice.json";
const TEMPORARY: &str = ".notice.tmp";

/// Returns the path for a workload that is not in a container.
pub(crate) fn path(run_directory: &Path) -> PathBuf {
    run_directory.join(DIRECTORY).join(FILE)
}

/// Keeps the notice files of a node's runs in line with the log.
#[derive(Debug)]
pub struct Notices {
    directory: PathBuf,
    /// Each run's latest notice, and whether its file shows it.
    published: BTreeMap<RunKey, (Notice, bool)>,
}

impl Notices {
    /// `directory` is the executor's.
    pub fn new(directory: PathBuf) -> Self {
        Self {
            directory,
            published: BTreeMap::new(),
        }
    }

    /// Updates the notice files. Call it before the executor acts on the same state, so that the file precedes SIGTERM.
    /// A failed write is retried at the next call and never delays a stop.
    pub fn follow(&mut self, state: &State, runs: &[RunKey]) {
        let before = std::mem::take(&mut self.published);
        for run in runs {
            if is_requeued(state, *run) {
                // Without it, the job gets SIGTERM in place of the signal that it has asked for.
                let _ = mark_requeued(&self.directory.join(format!("{RUN_DIR_PREFIX}{run}")));
            }
            // Not `notice_of`: a run that is still stopping keeps its notice when the lease is placed again.
            let notice = state.lease_fields(run.lease).notice;
            let notice = notice.filter(|notice| notice.epoch == run.epoch);
            let (Some(notice), Some(lease)) = (notice, state.leases.get(&run.lease)) else {
                continue;
            };
            let mut written = Ok(());
            if before.get(run) != Some(&(notice, true)) {
                let directory = self.directory.join(format!("{RUN_DIR_PREFIX}{run}"));
                written = publish(&directory, notice, state.granted_grace(lease));
            }
            if let Err(error) = &written
                && before.get(run) != Some(&(notice, false))
            {
                tracing::warn!(%run, %error, "cannot update a workload's notice file");
            }
            self.published.insert(*run, (notice, written.is_ok()));
        }
    }
}

/// Whether a run of a Slurm job is being stopped so that the job can start again, while all its ranks can still save.
fn is_requeued(state: &State, run: RunKey) -> bool {
    let is_leaving = |lease: &Lease| {
        let placement = lease.placements().find(|placement| placement.epoch == run.epoch);
        let runs = |placement: &Placement| {
            placement.members.iter().any(Member::may_run)
                && placement.members.iter().all(|member| member.lost.is_none())
        };
        lease.end_reason().is_none()
            && placement.is_some_and(|placement| runs(placement) && (placement.given_up || run.epoch < lease.epoch))
    };
    state.lease_fields(run.lease).slurm.is_some() && state.leases.get(&run.lease).is_some_and(|lease| is_leaving(lease))
}

fn mark_requeued(run_directory: &Path) -> Result<(), Errno> {
    let directory = open_directory(open_directory(CWD, run_directory)?, DIRECTORY.as_ref())?;
    let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
    openat(&directory, REQUEUED_FILE, flags, Mode::empty()).map(drop)
}

/// Replaces or removes the file. It follows no link, because a workload outside a sandbox can write to its run's directory.
fn publish(run_directory: &Path, notice: Notice, grace: Span) -> io::Result<()> {
    let run = match open_directory(CWD, run_directory) {
        // The run never started.
        Err(Errno::NOENT) => return Ok(()),
        opened => opened?,
    };
    ignore_errno(Errno::EXIST, mkdirat(&run, DIRECTORY, Mode::from_raw_mode(0o755)))?;
    let directory = open_directory(&run, DIRECTORY.as_ref())?;
    let remove = |name| ignore_errno(Errno::NOENT, unlinkat(&directory, name, AtFlags::empty()));
    let Some(cause) = notice.cause else {
        return remove(FILE);
    };
    let text =
        json!({ "cause": cause, "stop": notice.stop.to_string(), "stop_ms": notice.stop.0, "grace_ms": grace.0 });
    remove(TEMPORARY)?;
    let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
    let file = openat(&directory, TEMPORARY, flags, Mode::empty())?;
    // A sandbox's user must read it whatever the daemon's umask is.
    fchmod(&file, Mode::from_raw_mode(0o644))?;
    File::from(file).write_all(format!("{text}\n").as_bytes())?;
    Ok(renameat(&directory, TEMPORARY, &directory, FILE)?)
}

fn open_directory(parent: impl AsFd, path: &Path) -> Result<OwnedFd, Errno> {
    let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    openat(parent, path, flags, Mode::empty())
}

fn ignore_errno(harmless: Errno, result: Result<(), Errno>) -> io::Result<()> {
    match result {
        Err(error) if error != harmless => Err(error.into()),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use holdfast_proto::billing::account::Cause;
    use holdfast_proto::id::Epoch;
    use holdfast_proto::time::Timestamp;

    use super::*;

    fn notify(run: &Path, cause: Option<Cause>) -> io::Result<()> {
        let (epoch, stop) = (Epoch(1), Timestamp(1_800_000_000_250));
        publish(run, Notice { epoch, cause, stop }, Span(10_000))
    }

    #[test]
    fn the_file_is_written_replaced_and_removed() {
        let run = tempfile::tempdir().unwrap();
        notify(run.path(), Some(Cause::Funds)).unwrap();
        notify(run.path(), Some(Cause::PriceCeiling)).unwrap();
        assert_eq!(
            serde_json::from_slice::<serde_json::Value>(&fs::read(path(run.path())).unwrap()).unwrap(),
            json!({
                "cause": "price-ceiling", "stop": "2027-01-15T08:00:00.250Z", "stop_ms": 1_800_000_000_250_u64, "grace_ms": 10_000,
            })
        );
        for _ in 0..2 {
            notify(run.path(), None).unwrap();
            assert_eq!(fs::read_dir(run.path().join(DIRECTORY)).unwrap().count(), 0);
        }
    }

    #[test]
    fn links_in_the_runs_directory_are_not_followed() {
        let (run, outside) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let (public, victim) = (run.path().join(DIRECTORY), outside.path().join(FILE));
        fs::write(&victim, "precious").unwrap();

        symlink(outside.path(), &public).unwrap();
        assert!(notify(run.path(), Some(Cause::Funds)).is_err());
        assert!(notify(run.path(), None).is_err());

        fs::remove_file(&public).unwrap();
        fs::create_dir(&public).unwrap();
        symlink(&victim, public.join(FILE)).unwrap();
        fs::hard_link(&victim, public.join(TEMPORARY)).unwrap();
        notify(run.path(), Some(Cause::Funds)).unwrap();
        assert!(fs::read_to_string(path(run.path())).unwrap().contains("funds"));
        assert_eq!(fs::read_to_string(&victim).unwrap(), "precious");
    }
}
